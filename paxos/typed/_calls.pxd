# cython: language_level=3

cdef class EncodedCall:
    cdef readonly object method
    cdef readonly bytes data
