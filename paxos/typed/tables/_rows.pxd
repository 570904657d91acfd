cimport cython
from libc.stdint cimport uint8_t, uint64_t

cdef struct Entry:
    const uint8_t *start
    const uint8_t *key
    const uint8_t *row
    const uint8_t *end

# The stub _rows.pyi explains the class.
@cython.final
cdef class Rows:
    cdef list blocks
    cdef bytearray ranks                    # from the first search on: the rank of each block's first key, or 0 if unknown
    cdef readonly Py_ssize_t count, size
    cdef Py_ssize_t unshared                # about how many bytes of the blocks this object has made by changes
    cdef public tuple zones
    cdef readonly uint64_t checksum
    cdef bytes last_key                     # the last key that was searched or returned since the last change
    cdef Py_ssize_t last_block, last_start  # the position of last_key

    cdef Py_ssize_t block_for(self, bytes key, uint64_t rank) except -1
    cdef bint find(self, bytes key, Entry *entry) except -1
    cdef int split(self, Py_ssize_t index) except -1
    cpdef become(self, Rows other)
    cpdef bytes get(self, bytes key)
    cpdef bytes swap(self, bytes key, bytes row)
    cpdef tuple after(self, bytes key, bint inclusive)
    cpdef tuple before(self, bytes key)


cdef inline Py_ssize_t read_length(const uint8_t **at, const uint8_t *end) noexcept:
    cdef Py_ssize_t length = 0
    cdef int shift = 0
    if at[0] < end and at[0][0] < 0x80:
        at[0] += 1
        return (at[0] - 1)[0]
    while at[0] < end and shift < 42:
        length |= <Py_ssize_t>(at[0][0] & 0x7F) << shift
        at[0] += 1
        if (at[0] - 1)[0] < 0x80:
            return length
        shift += 7
    return -1


cdef inline uint8_t *write_length(uint8_t *at, Py_ssize_t length) noexcept:
    while length >= 0x80:
        at[0] = <uint8_t>length | 0x80
        at, length = at + 1, length >> 7
    at[0] = <uint8_t>length
    return at + 1
