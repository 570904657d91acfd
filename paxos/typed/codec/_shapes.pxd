# cython: language_level=3

cpdef first_violation(tuple shapes, values, Py_ssize_t size)
cdef violation_in_row(shape, row)
