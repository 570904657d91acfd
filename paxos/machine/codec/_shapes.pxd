# cython: language_level=3

cpdef first_misfit(tuple shapes, values)
