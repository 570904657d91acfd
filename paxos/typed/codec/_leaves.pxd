from libc.stdint cimport uint8_t

cpdef bytes encode_leaf(int code, object value)
cdef object decode_leaf(int code, const uint8_t *at, Py_ssize_t size)
