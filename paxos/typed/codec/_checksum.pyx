# cython: language_level=3
"""A checksum of a value that is the same in all processes. See the stub _checksum.pyi.

The work is limited by a budget of *steps*, about one for each visited value. Parts beyond the budget do not count. The small
numbers that are mixed in are tags for the types. Schemas contain these checksums, so the tags must not change.
"""
cimport cython
from cpython.dict cimport PyDict_Next
from cpython.long cimport PyLong_AsLongLongAndOverflow
from cpython.object cimport PyObject
from cpython.unicode cimport PyUnicode_DATA, PyUnicode_KIND
from libc.stdint cimport uint8_t, uint64_t
from libc.string cimport memcpy
from paxos.typed.codec._leaves cimport encode_leaf
from paxos.typed.codec._objects cimport ContentAccess, access_of, int_bytes

from paxos.typed.codec import classes
from paxos.typed.codec.classes import OLD_MEMBER_NAMES, name_of_member, type_name
from paxos.typed.codec.errors import Unstorable
from paxos.typed.codec.sentinels import as_member

cdef dict RENAMED = OLD_MEMBER_NAMES

cdef enum:
    MOST_LEVELS = 128       # levels; this limits the stack
    STEP_BYTES = 128        # hashing this many bytes costs about as much as visiting a value
    OBJECT_STEPS = 8        # an object or a leaf needs allocations and calls of Python code


cdef class Checksum:
    """See the stub _checksum.pyi."""

    cdef readonly uint64_t value
    cdef Py_ssize_t left                # steps
    cdef PyObject *path[MOST_LEVELS]    # the containers and objects that lead to the present value

    def __init__(self, Py_ssize_t steps):
        self.left = steps

    def add(self, value):
        self.visit(value, 0)

    @cython.overflowcheck(False)
    cdef inline void mix(self, uint64_t word) noexcept:
        cdef uint64_t mixed = (self.value ^ word) + 0x9E3779B97F4A7C15ULL
        mixed = (mixed ^ (mixed >> 32)) * 0xD6E8FEB86659FD93ULL
        self.value = mixed ^ (mixed >> 29)

    cdef void mix_bytes(self, uint64_t tag, const void *data, Py_ssize_t size) noexcept:
        cdef uint64_t word
        cdef Py_ssize_t at
        self.mix(tag)
        self.mix(<uint64_t>size)
        if size // STEP_BYTES > self.left:
            size = max(self.left, 0) * STEP_BYTES
        self.left -= size // STEP_BYTES
        for at in range(0, size, 8):
            word = 0
            memcpy(&word, <const uint8_t *>data + at, <size_t>min(8, size - at))
            self.mix(word)

    cdef inline void mix_blob(self, uint64_t tag, bytes data) noexcept:
        self.mix_bytes(tag, <const char *>data, len(data))

    cdef int visit(self, object value, int depth) except -1:
        cdef int overflow = 0
        cdef long long number
        cdef double real
        cdef uint64_t word = 0
        cdef Py_ssize_t at = 0
        cdef PyObject *key
        cdef PyObject *item
        if self.left <= 0:
            return 0
        self.left -= 1
        cls = type(value)
        if cls is str:
            word = <uint64_t>PyUnicode_KIND(value)      # bytes of a character
            self.mix_bytes(word << 8 | 1, PyUnicode_DATA(value), len(<str>value) * <Py_ssize_t>word)
        elif cls is int:
            number = PyLong_AsLongLongAndOverflow(value, &overflow)
            if overflow:
                self.mix_blob(2, int_bytes(value))
            else:
                self.mix(3)
                self.mix(<uint64_t>number)
        elif cls is bytes:
            self.mix_blob(4, <bytes>value)
        elif cls is float:
            real = value
            memcpy(&word, &real, 8)
            self.mix(5)
            self.mix(word if real == real else 1)       # the sign of a computed NaN depends on the processor
        elif value is None or cls is bool:
            self.mix(6 if value is None else 7 if value else 8)
        elif not self.enters(value, depth):
            self.mix(9)
        elif cls is list or cls is tuple:
            self.mix(10 if cls is list else 11)
            self.mix(<uint64_t>len(value))
            self.visit_all(value, depth)
        elif cls is dict:
            self.mix(12)
            self.mix(<uint64_t>len(<dict>value))
            while self.left > 0 and PyDict_Next(value, &at, &key, &item):
                held = <object>item
                self.visit(<object>key, depth + 1)
                self.visit(held, depth + 1)
        elif isinstance(value, type):
            self.mix_blob(13, type_name(value).encode())
        else:
            self.left -= OBJECT_STEPS
            try:
                self.visit_object(value, depth)
            except Unstorable:
                self.mix(14)                            # its codec reports this value
        return 0

    cdef bint enters(self, object value, int depth) noexcept:
        """Adds a value to the path. Returns False instead if the value closes a cycle, or lies too deep."""
        cdef int level
        if depth >= MOST_LEVELS:
            return False
        for level in range(depth):
            if self.path[level] == <PyObject *>value:
                self.mix(<uint64_t>level)
                return False
        self.path[depth] = <PyObject *>value
        return True

    cdef int visit_all(self, object items, int depth) except -1:
        for each in items:
            if self.left <= 0:
                break
            self.visit(each, depth + 1)
        return 0

    cdef int visit_object(self, object value, int depth) except -1:
        cdef ContentAccess access = access_of(value)
        cdef list values = []
        if access.is_enum and (member := as_member(value)) is not value:
            return self.visit_object(member, depth)
        self.mix_blob(15, access.name)
        if access.leaf >= 0:
            if type(value) is complex:
                return self.visit_all((value.real, value.imag), depth)
            self.mix_blob(16, encode_leaf(access.leaf, value))
            return 0
        if access.is_enum:
            if access.is_flag:
                return self.visit(value._value_, depth + 1)
            name = value._name_
            return self.visit(name_of_member(value) if name in RENAMED or access.renames else name, depth + 1)
        if access.container is not None:
            if hasattr(access.container.cls, "__len__"):
                self.mix(<uint64_t>access.container.cls.__len__(value))
            if access.is_set:
                self.visit_set(value, access, depth)
            else:
                self.visit_all(access.container.items(value), depth)
        for name, each in zip(access.gather(value, values), values):
            if access.renames:
                name, each = _as_stored(access.renames, name, each)
            self.visit(name, depth + 1)
            self.visit(each, depth + 1)
        self.mix(17)                                    # marks the end of the attributes
        return 0

    cdef int visit_set(self, object value, ContentAccess access, int depth) except -1:
        """Hashes a set. Each item gets the same step budget, so the order of the items has no effect."""
        cdef Py_ssize_t size = access.container.cls.__len__(value), left = self.left, share
        cdef uint64_t before = self.value, total = 0
        if size == 0 or left < size:
            return 0
        share = left // size
        for each in access.container.items(value):
            self.value, self.left = 0, share
            self.visit(each, depth + 1)
            total ^= self.value
            left -= share - self.left
        self.value, self.left = before, left
        self.mix(total)
        return 0


cdef tuple _as_stored(dict renames, name, value):
    if name == classes.FIELDS_SET and type(value) is set:
        value = {renames.get(each, each) for each in value}
    return renames.get(name, name), value
