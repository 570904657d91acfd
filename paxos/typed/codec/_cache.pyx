# cython: language_level=3, overflowcheck=False
"""A cache whose lookups make no object, unlike those of a dict. Hashes wrap around on purpose."""
cimport cython
from libc.stdint cimport uint8_t, uint64_t
from libc.string cimport memcmp, memcpy

cdef enum:
    MOST_PROBES = 8     # the slots that a key may use. So keys with equal hashes cause no long search
    MOST_SLOTS = 1024


cdef inline uint64_t _hash(const uint8_t *data, Py_ssize_t size) noexcept:
    cdef uint64_t total = 0, word
    while size >= 8:
        memcpy(&word, data, 8)
        total, data, size = 33 * total + word + (word >> 32), data + 8, size - 8
    for index in range(size):
        total = 33 * total + data[index]
    return total


cdef inline size_t _slot(list slots, uint64_t hashed, size_t probe) noexcept:
    return ((hashed * 0x9E3779B97F4A7C15ULL >> 40) + probe) & <size_t>(len(slots) - 1)


@cython.final
cdef class Cache:
    """Compares bytes by their content, and other keys by their identity. It may forget any key. Any thread may use it."""

    def __cinit__(self):
        self.slots = [None] * MOST_PROBES

    cdef object get(self, object key):
        for probe in range(<size_t>MOST_PROBES):
            entry = <tuple>self.slots[_slot(self.slots, <size_t><void *>key, probe)]
            if entry is not None and entry[0] is key:
                return entry[1]

    cdef object get_bytes(self, const uint8_t *data, Py_ssize_t size):
        cdef uint64_t hashed = _hash(data, size)
        for probe in range(<size_t>MOST_PROBES):
            entry = <tuple>self.slots[_slot(self.slots, hashed, probe)]
            key = None if entry is None else entry[0]
            if type(key) is bytes and len(<bytes>key) == size and memcmp(<char *><bytes>key, data, <size_t>size) == 0:
                return entry[1]

    cdef object add(self, object key, object value):
        """Adds a key that is missing, and returns the value. A cache that grows begins anew."""
        cdef uint64_t hashed = _hash(key, len(key)) if type(key) is bytes else <size_t><void *>key
        for probe in range(<size_t>MOST_PROBES):
            if self.slots[_slot(self.slots, hashed, probe)] is None:
                break
        else:
            if len(self.slots) < MOST_SLOTS:
                self.slots, probe = [None] * (2 * len(self.slots)), 0
        self.slots[_slot(self.slots, hashed, probe)] = key, value
        return value
