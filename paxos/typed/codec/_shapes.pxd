# cython: language_level=3

cpdef first_misfit(tuple shapes, values, Py_ssize_t size)
cdef misfit_in_row(shape, row)
