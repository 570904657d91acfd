# cython: language_level=3, binding=False
"""Wakes the tasks of many calls with one callback of the event loop. See the stub _wakeups.pyi.

``set_result`` schedules the callback that wakes the waiting task. In asyncio, this takes six calls of Python functions,
and costs more than the replication of a small value. So this module takes the callbacks from the futures of an instance,
and schedules a single callback that runs them all.

A task sees no difference: it wakes in the same turn of the loop, in the same order, and in its own context. In debug mode,
each future schedules its own callback, so that the loop can name a slow task.

Tasks could wake a turn earlier, inside the callback that has read their results. But uvloop swallows a KeyboardInterrupt or
SystemExit that passes a protocol, and a nested event loop cannot enter that callback again.
"""
cimport cython
from cpython.exc cimport PyErr_SetObject
from cpython.object cimport PyObject
from cpython.ref cimport Py_DECREF, Py_INCREF

import asyncio
from concurrent.futures import InvalidStateError
from types import SimpleNamespace

cdef extern from "Python.h":
    "#define paxos_set_next(type, function) (((PyTypeObject *)(type))->tp_iternext = (iternextfunc)(function))"
    void set_next "paxos_set_next"(object cls, void *function)

cdef extern from "Python.h":
    "#define paxos_set_send(type, function) (((PyTypeObject *)(type))->tp_as_async->am_send = (sendfunc)(function))"
    void set_send "paxos_set_send"(object cls, void *function)
    enum:
        PYGEN_RETURN
        PYGEN_NEXT

cdef object Future = asyncio.Future

cdef enum:
    PENDING, RETURNED, RAISED, CANCELLED

# A task that wakes only asks whether its future has failed. The result comes from `await`. A plain future answers much faster.
cdef object SUCCEEDED = Future(loop=SimpleNamespace(get_debug=bool))
SUCCEEDED.set_result(None)

cancellations = [0]


@cython.binding(True)       # otherwise its signature shows a parameter `self`
def note_cancellation():
    cancellations[0] += 1


# Objects from the free list do not trigger the garbage collector, which would otherwise run during each burst of calls.
@cython.final
@cython.freelist(2048)
cdef class TaskFuture:
    """See the stub _wakeups.pyi."""

    def __repr__(self):
        return "<the result of a call of paxos>"

    @property
    def __class__(self):
        return Future               # a cancel scope of anyio spares a task whose result has come, but only in a Future

    # -- for `await`

    def __await__(self):
        return self

    def __iter__(self):
        return self

    def __next__(self):
        if self.state != PENDING:
            raise StopIteration(self.result())
        self._asyncio_future_blocking = True
        return self

    # -- for the task

    def get_loop(self):
        return self.loop

    def add_done_callback(self, callback, /, *, context=None):
        if self.state != PENDING:
            self.loop.call_soon(callback, self, context=context)
        elif self.callback is None:
            self.callback, self.context = callback, context
        else:
            self.others = [*(self.others or ()), (callback, context)]

    def cancel(self, msg=None):
        if self.state != PENDING:
            return False
        note_cancellation()
        self.end(CANCELLED, msg)
        self.context = None if self.context is None else self.context.copy()
        return True

    def get_context(self):
        return self.context

    def cancelled(self):
        return self.state == CANCELLED

    def result(self):
        if self.state == RETURNED:
            return self.outcome
        if self.state == RAISED:
            raise self.outcome
        if self.state == CANCELLED:
            raise asyncio.CancelledError() if self.outcome is None else asyncio.CancelledError(self.outcome)
        raise asyncio.InvalidStateError("the call has not ended yet")

    # -- as a completion

    def done(self):
        return self.state != PENDING

    def set_result(self, result, /):
        self.end(RETURNED, result)

    def set_exception(self, error, /):
        self.end(RAISED, error)

    cdef int end(self, int state, object outcome) except -1:
        if self.state != PENDING:
            raise asyncio.InvalidStateError("the call has ended already")
        callback, self.callback = self.callback, None
        self.state, self.outcome = state, outcome
        if callback is not None:
            has_succeeded = state == RETURNED and self.others is None and self.context is not None
            self.loop.call_soon(callback, SUCCEEDED if has_succeeded else self, context=self.context)
        if self.others is not None:
            for callback, context in self.others:
                self.loop.call_soon(callback, self, context=context)
        return 0


cdef int _send(TaskFuture future, PyObject *ignored, PyObject **out) except -1:
    """Like `__next__`. Python prefers this slot, and a result then needs no StopIteration."""
    out[0] = NULL
    if future.state == PENDING:
        future._asyncio_future_blocking = True
        value = <object>future
    else:
        value = future.outcome if future.state == RETURNED else future.result()
    Py_INCREF(value)
    out[0] = <PyObject *>value
    return PYGEN_NEXT if future.state == PENDING else PYGEN_RETURN


cdef PyObject *_next(TaskFuture future) except? NULL:
    """Like `__next__`, but its StopIteration gets no traceback, which would double the cost."""
    cdef PyObject *given
    if _send(future, NULL, &given) == PYGEN_NEXT:
        return given
    result = <object>given
    Py_DECREF(result)
    PyErr_SetObject(StopIteration, StopIteration(result))
    return NULL


set_send(TaskFuture, <void *>_send)
set_next(TaskFuture, <void *>_next)


cdef TaskFuture new_task_future(object loop):
    cdef TaskFuture future = TaskFuture.__new__(TaskFuture)
    future.loop = loop
    return future


cdef class Wakeups:
    """The callbacks of futures that were completed consecutively. `calls` has three items for each: callback, context, future."""

    def __call__(self):
        if self.gather is None:
            self.run()
            return
        # Many of the woken tasks propose again, so gather their values into one burst. Otherwise the first value would get a log
        # write of its own, and all other values would wait for that write.
        self.gather(True)
        try:
            self.run()
        finally:
            self.gather(False)

    cdef int run(self) except -1:
        cdef Py_ssize_t i
        while self.next < len(self.calls):
            i = self.next
            self.next += 3
            callback, context, future = self.calls[i], self.calls[i + 1], self.calls[i + 2]
            # Drop the references now: if old objects stayed alive while the tasks allocate new ones, the GC would run often.
            self.calls[i] = self.calls[i + 2] = None
            has_succeeded = type(future) is TaskFuture and (<TaskFuture>future).state == RETURNED
            try:
                context.run(callback, SUCCEEDED if has_succeeded else future)
            except (SystemExit, KeyboardInterrupt):
                self.loop.call_soon(self)       # the other tasks wake when the loop runs again, for example to shut down
                raise
            except BaseException as error:
                self.loop.call_exception_handler({"message": f"Exception in callback {callback!r}", "exception": error})
        return 0


cpdef complete(object caller, object result):
    if not caller.done():
        try:
            caller.set_result(result)
        except InvalidStateError:
            return                  # another thread has just cancelled the call, so nobody needs the result


cdef Wakeups _wakeups_in(object loop, Wakeups wakeups, object gather):
    """Returns `wakeups` if it belongs to this loop. Otherwise schedules a new one. Returns None in debug mode."""
    if wakeups is None or wakeups.loop is not loop:
        if loop.get_debug():
            return None
        wakeups = Wakeups.__new__(Wakeups)
        wakeups.loop, wakeups.gather, wakeups.calls = loop, gather, []
        loop.call_soon(wakeups)
    return wakeups


cdef Wakeups complete_in_row(Wakeups wakeups, object caller, object result, object gather):
    # For a typed command, `caller` may be a wrapper that decodes the result and passes it on to a future.
    future = caller if type(caller) is TaskFuture or type(caller) is Future else getattr(caller, "passes_to", None)
    callback = context = None       # a future that is done has no callback
    if type(future) is TaskFuture and (<TaskFuture>future).others is None:
        callback, context, loop = (<TaskFuture>future).callback, (<TaskFuture>future).context, (<TaskFuture>future).loop
    elif type(future) is Future:
        # asyncio has no public way to read the callbacks. If `_callbacks` is missing, futures are completed in the usual way.
        callbacks, loop = getattr(future, "_callbacks", None), future.get_loop()
        if type(callbacks) is list and len(<list>callbacks) == 1:
            callback, context = (<list>callbacks)[0]
    # If a callback has None as its context, the loop must choose one.
    wakeups = None if callback is None or context is None else _wakeups_in(loop, wakeups, gather)
    if wakeups is None:
        complete(caller, result)
        return None                 # complete() may have scheduled callbacks, and later tasks must wake after those
    if type(future) is TaskFuture:
        (<TaskFuture>future).callback = None
    else:
        future.remove_done_callback(callback)
    cdef Py_ssize_t length = len(wakeups.calls)
    try:
        wakeups.calls.append(callback)
        wakeups.calls.append(context)
        wakeups.calls.append(future)
        caller.set_result(result)
    except BaseException:           # also MemoryError: the task must not lose its callback
        del wakeups.calls[length:]
        future.add_done_callback(callback, context=context)
        raise
    return wakeups
