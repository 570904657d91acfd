# cython: language_level=3

cdef class Wakeups:
    cdef object loop
    cdef object gather              # NodeEngine.gather, or None
    cdef list calls                 # three items for each future: its callback, the context of the callback, the future
    cdef Py_ssize_t next            # index of the first call that has not begun

    cdef int run(self) except -1

# Gives a caller its result, unless the call was cancelled.
cpdef complete(object caller, object result)
# Like complete(), for a series of callers. Pass None as `wakeups` for the first caller, and the previous return value for each
# later caller. Nothing else may be scheduled on the event loop between these calls.
cdef Wakeups complete_in_row(Wakeups wakeups, object caller, object result, object gather)
