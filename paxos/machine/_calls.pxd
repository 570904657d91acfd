# cython: language_level=3
cimport cython

cdef class EncodedCall:
    cdef readonly object method
    cdef readonly bytes data


@cython.final
cdef class Query(EncodedCall):
    pass


cdef void **running_call() noexcept
