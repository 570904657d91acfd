# cython: language_level=3, overflowcheck=False
"""Checksums of Python objects that are the same in each process. They are a part of the format of the log.

No code of the user runs here. So a result cannot raise an exception, or change while it is read.
All sums and products wrap around on purpose.

The nodes compare these checksums of the results of ``apply``, to detect a state machine that is not deterministic. A ``Tally``
sums them for one group, and remembers the totals after its last instances in a ring buffer.
"""
import re
from decimal import Decimal

from cpython.bytearray cimport PyByteArray_AS_STRING, PyByteArray_GET_SIZE
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from cpython.float cimport PyFloat_AS_DOUBLE
from cpython.long cimport PyLong_AsLongLongAndOverflow
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.string cimport memcpy

cdef extern from "Python.h":
    void *PyUnicode_DATA(object text)
    int PyUnicode_KIND(object text)
    Py_ssize_t PyUnicode_GET_LENGTH(object text)

cdef enum:
    OTHER = 1
    NONE = 2
    BOOL = 3
    INT = 4
    LARGE_INT = 5
    FLOAT = 6
    NAN = 7
    BYTES = 8
    TEXT = 9
    DECIMAL = 10
    ERROR = 11
    SEQUENCE = 12
    SET = 13
    DICT = 14

cdef enum:
    MOST_ITEMS = 4096               # the most items to hash in one result, because a result may be the whole state
    MOST_LEVELS = 32


cdef inline uint64_t _mix(uint64_t state, uint64_t word) noexcept nogil:
    state = (state ^ word) * 0x9E3779B97F4A7C15ULL
    return state ^ (state >> 29)


cdef inline uint64_t _pair(uint64_t kind, uint64_t word) noexcept nogil:
    return _mix(_mix(0, kind), word)


cdef inline uint32_t _fold(uint64_t state) noexcept nogil:
    return <uint32_t>(_mix(state, 0) >> 32)


cdef uint64_t _of_bytes(uint64_t kind, const void *data, size_t size) noexcept nogil:
    cdef const uint8_t *at = <const uint8_t *>data
    cdef uint64_t state = _pair(kind, size), word
    while size >= 8:
        memcpy(&word, at, 8)
        state = _mix(state, word)
        at += 8
        size -= 8
    word = 0
    while size:
        size -= 1
        word = word << 8 | at[size]
    return _mix(state, word)


cdef uint64_t checksum_of_bytes(const void *data, size_t size) noexcept nogil:
    return _pair(_of_bytes(BYTES, data, size), 0)       # mix the last word more, as these checksums are summed


cdef uint64_t joined_checksum(uint64_t first, uint64_t second) noexcept nogil:
    return _pair(first, second)


cdef uint64_t _of_text(uint64_t kind, object text) noexcept:
    cdef int width = PyUnicode_KIND(text)
    return _mix(_of_bytes(kind, PyUnicode_DATA(text), PyUnicode_GET_LENGTH(text) * width), width)


cdef uint64_t _of(object value, Py_ssize_t items, int depth) except? 0:
    cdef int overflow = 0
    cdef long long number
    cdef double real
    cdef uint64_t word = 0
    if isinstance(value, bytes):
        return _of_bytes(BYTES, PyBytes_AS_STRING(value), PyBytes_GET_SIZE(value))
    if value is None:
        return _pair(NONE, 0)
    if value is True or value is False:
        return _pair(BOOL, value is True)
    if isinstance(value, int):
        number = PyLong_AsLongLongAndOverflow(value, &overflow)
        if not overflow:
            return _pair(INT, <uint64_t>number)
        return _of_text(LARGE_INT, hex(value))
    if isinstance(value, str):
        return _of_text(TEXT, value)
    if isinstance(value, (list, tuple, dict, set, frozenset)):
        return _of_container(value, items, depth)
    if isinstance(value, float):
        real = PyFloat_AS_DOUBLE(value)
        memcpy(&word, &real, 8)
        return _pair(FLOAT, word) if real == real else _pair(NAN, 0)    # the bits of a NaN depend on the processor
    if isinstance(value, bytearray):
        return _of_bytes(BYTES, PyByteArray_AS_STRING(value), PyByteArray_GET_SIZE(value))
    if type(value) is Decimal:
        return _of_text(DECIMAL, str(value).upper())        # the thread's decimal context chooses between e and E
    if issubclass(type(value), BaseException):
        return _of_text(ERROR, "error" if type(value) is re.error else _name_of(type(value)))  # renamed in Python 3.13
    return _pair(OTHER, 0)


cdef object _name_of = type.__dict__["__name__"].__get__
cdef tuple _CONTAINERS = (list, tuple, dict, set, frozenset)


cdef uint64_t _of_container(object value, Py_ssize_t items, int depth) except? 0:
    """Splits the budget `items` evenly among the elements, so that a set's order cannot affect which ones are hashed."""
    for base in _CONTAINERS:
        if issubclass(type(value), base):
            break
    cdef uint64_t kind = SEQUENCE if base is list or base is tuple else DICT if base is dict else SET
    cdef Py_ssize_t count = base.__len__(value)     # a subclass may override __len__
    cdef uint64_t state = _pair(kind, count), unordered = 0
    if count == 0 or count > items or depth == MOST_LEVELS:
        return state
    items = (items - count) // count
    if kind == SEQUENCE:
        for item in base.__iter__(value):
            state = _mix(state, _of(item, items, depth + 1))
    elif kind == DICT:
        for key, item in dict.items(value):
            unordered += _mix(_mix(0, _of(key, items, depth + 1)), _of(item, items, depth + 1))
    else:
        for item in base.__iter__(value):
            unordered += _mix(0, _of(item, items, depth + 1))
    return _mix(state, unordered)


REMEMBERED_INSTANCES = <int>HISTORY_INSTANCES


def checksum_of(value):
    return _fold(_of(value, 1 << 24, 0))


cdef class Tally:
    """See the stub _checksums.pyi."""

    def __init__(self, bint enabled):
        self.enabled = self.known = enabled
        self.stop_at = -1

    cpdef int add(self, uint64_t instance, uint32_t machine, list results, uint64_t event=0) except -1:
        if not results:
            return 0
        self.used = True
        if not self.known:
            return 0
        cdef uint64_t state = _mix(_mix(1, event if event else instance), machine)
        for result in results:
            state = _mix(state, _of(result, MOST_ITEMS, 0))
        self.total += _fold(state)  # a sum, because nodes may call the state machines of an instance in another order
        if self.noted == 0 or self.instances[self.noted % HISTORY_INSTANCES] != instance:
            self.noted += 1
        self.instances[self.noted % HISTORY_INSTANCES], self.totals[self.noted % HISTORY_INSTANCES] = instance, self.total
        return 0

    def forget_totals(self):
        self.noted = 0

    def total_before(self, uint64_t end):
        cdef uint64_t back
        for back in range(min(self.noted, <uint64_t>HISTORY_INSTANCES) if self.known else 0):
            if self.instances[(self.noted - back) % HISTORY_INSTANCES] < end:
                return self.totals[(self.noted - back) % HISTORY_INSTANCES]
        return None
