cimport cython

@cython.final
cdef class CallLimit:
    cdef object clock           # None: there is no limit
    cdef double seconds
    cdef bint is_watched        # whether the clock's next tick looks at this limit

    # Of the present call:
    cdef void *thread           # its PyThreadState; NULL: no call with a limit runs
    cdef void *other_tracer     # the trace function of a debugger, or of coverage
    cdef double spent, line_seconds
    cdef object overtime        # None until the time is over
    cdef object error           # the TimeoutError, once the call was interrupted

    cdef int start(self) except -1
    cdef int stop(self) except -1
