# cython: language_level=3


cdef class CallList:
    cdef public object group, name
    cdef readonly list completions, deadlines, forms, handles, keys, values
    cdef object collector           # None: no collector has numbered the request
    cdef Py_ssize_t number          # of the request
    cdef object timeout             # of the first call
    cdef dict untils                # the deadlines by each other timeout, or None. So equal timeouts make no mixed batch

    cdef int add(self, completion, handle, value, key, form, timeout, until) except -1
    cpdef bint fits(self, Py_ssize_t size, Py_ssize_t count) except -1
    cpdef CallList part(self, indexes)
    cpdef set_result(self, list results)


cdef double seconds_of(timeout) except? -1
