# cython: language_level=3
cimport cython
from libc.stdint cimport int64_t


@cython.final
cdef class Claims:
    cdef set batches                # the id of a caller, and the number of a batch that has run
    cdef dict watermarks            # by caller: its highest watermark, and the number of the last write set with a batch of it
    cdef dict keys                  # the steady time in ns until which each key is kept
    cdef Py_ssize_t new_keys


@cython.final
cdef class Admission:
    cdef object _system
    cdef readonly Claims _all       # of all unapplied write sets
    cdef Claims _open               # of the write set that is being made
    cdef int64_t _write_sets

    cpdef Claims end_write_set(self)
    cpdef release(self, Claims claims)
    cpdef batch(self, bytes data, time)
    cdef bint _extend(self, kept_until, bytes key, time, until) except -1
    cdef bint _add(self, bytes key, until, Py_ssize_t keys_left) except -1
