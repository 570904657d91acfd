# cython: language_level=3
cimport cython


@cython.final
cdef class TaskFuture:
    cdef object loop
    cdef object outcome             # the result, the exception, or the message of the cancellation
    cdef object callback, context   # these wake the task. None: it does not wait yet, or its wake-up is in progress
    cdef list others                # further callbacks with their contexts, such as those of a tracer; or None
    cdef int state
    cdef public bint _asyncio_future_blocking

    cdef int end(self, int state, object outcome) except -1


cdef class Wakeups:
    cdef object loop
    cdef object gather              # NodeEngine.gather, or None
    cdef list calls                 # three items for each future: its callback, the context of the callback, the future
    cdef Py_ssize_t next            # index of the first call that has not begun

    cdef int run(self) except -1


cdef TaskFuture new_task_future(object loop)
# Gives a caller its result, unless the call was cancelled.
cpdef complete(object caller, object result)
# Like complete(), for a series of callers. Pass None as `wakeups` for the first caller, and the previous return value for each
# later caller. Nothing else may be scheduled on the event loop between these calls.
cdef Wakeups complete_in_row(Wakeups wakeups, object caller, object result, object gather)
