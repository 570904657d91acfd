# cython: language_level=3

cpdef first_misfit(tuple shapes, values)
cdef misfit_in_row(shape, row)
