cimport cython
from libc.stdint cimport uint8_t

@cython.final
cdef class Cache:
    cdef list slots     # each is None, or a key with its value

    cdef object get(self, object key)
    cdef object get_bytes(self, const uint8_t *data, Py_ssize_t size)
    cdef object add(self, object key, object value)
