# cython: language_level=3
cimport cython
from libc.stdint cimport uint32_t, uint64_t


@cython.final
cdef class RequestHeader:
    cdef readonly double timeout, extension
    cdef readonly object group_id, after
    cdef readonly bint mixed, begun

    cdef int read(self, bytes text) except -1


@cython.final
cdef class Limits:
    cdef public uint64_t now, key_expiry
    cdef public uint32_t size, values, advised_values
    cdef readonly bint refused
    cdef readonly double at
    cdef readonly Py_ssize_t moves


cdef Limits read_limits(data, double at, Py_ssize_t moves)
cpdef bytes header_text(double timeout, double extension=*, group_id=*, after=*, bint mixed=*, bint begun=*)
cpdef Py_ssize_t size_if_bytes(items) except? -2
cpdef bytes packed(items)
cdef bytes packed_list(list texts)
cdef bytes packed_reply(bytes number, bytes answer, tuple numbers)
