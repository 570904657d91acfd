cimport cython

@cython.final
cdef class CallLimit:
    cdef object clock           # None: there is no limit
    cdef double seconds
    cdef public bint replays
    cdef bint is_watched        # whether the clock's next tick looks at this limit

    # Of the present call:
    cdef void *thread           # its PyThreadState; NULL: no call with a limit runs
    cdef void *other_tracer     # the trace function of a debugger, or of coverage
    cdef double spent, line_seconds
    cdef int levels             # of recursion, which the thread has got in addition
    cdef object overtime        # None until the time is over
    cdef object error           # an exception that must not become an outcome without a vote
    cdef public bint leaves_trace
    cdef public dict draws

    cdef int start(self, bint is_limited) except -1
    cdef int stop(self) except -1
