# cython: language_level=3, binding=False, auto_pickle=False
"""The futures of a call: the one that its caller awaits, and those that its own coroutine awaits. See the stub _pending.pyi.

An eagerly started call returns a future that ``asyncio.create_task`` also accepts. That function refuses a plain future with
TypeError, but by then the value is already proposed. A subclass of ``asyncio.Future`` would slow down every ``await``, because
tasks have a fast path for the exact class. So a small proxy stands in front of a plain future. ``await`` goes straight to that
future, and the rest of the library never sees the proxy.
"""
cimport cython
from cpython.contextvars cimport get_value
from cpython.object cimport PyObject, PyObject_Call, PyTypeObject
from cpython.ref cimport Py_DECREF
from paxos.group.tasks._forks cimport ProcessBound
from paxos.native.engine._wakeups cimport complete, new_task_future

import asyncio
from contextvars import ContextVar
from types import GenericAlias

from paxos.errors import NotAvailable, PaxosError
from paxos.group.tasks.completion import NOBODY, UserError, complete_with, nanoseconds

cdef extern from "Python.h":
    void Py_SET_TYPE(PyObject *, PyTypeObject *)
    int PyIter_Send(object coroutine, object value, PyObject **result) except -1    # 0: it has returned; 1: it waits

cdef object Future = asyncio.Future, running_loop = asyncio._get_running_loop, READ_IS_LATE = NotAvailable
cdef object blocks = ContextVar("paxos-request", default=None)
BLOCK = blocks


class _Seen(str):
    __slots__ = ()


SEEN = _Seen("stale")


@cython.freelist(8)
cdef class _Proxy:
    """Behaves like its future, and is equal to it. Callbacks get the future itself."""

    cdef object future
    cdef object __weakref__

    def __await__(self):
        return iter(self.future)

    def __iter__(self):
        return iter(self.future)

    def __hash__(self):
        # asyncio.wait rejects coroutines and create_task requires one; both check the class. But wait first hashes its arguments,
        # so hashing turns a Pending into a plain _Proxy. Both classes are static, and have the same fields.
        Py_SET_TYPE(<PyObject *>self, <PyTypeObject *>_Proxy)
        return hash(self.future)

    def __eq__(self, other):
        return self.future is ((<_Proxy>other).future if isinstance(other, _Proxy) else other)

    def __repr__(self):
        return repr(self.future)

    def __getattr__(self, name):
        if name in ("send", "throw", "close"):      # for a task created before __hash__ changed this object's class
            return getattr(pending(self.future), name)
        return getattr(self.future, name)

    def __setattr__(self, name, value):
        setattr(self.future, name, value)

    @property
    def __class__(self):
        return asyncio.Future

    # __getattr__ would find the following, too, but only after an AttributeError, which is slow.

    @property
    def _asyncio_future_blocking(self):
        return self.future._asyncio_future_blocking

    @property
    def add_done_callback(self):
        return self.future.add_done_callback

    def get_loop(self):
        return self.future.get_loop()

    def done(self):
        return self.future.done()

    def cancelled(self):
        return self.future.cancelled()

    def exception(self):
        return self.future.exception()

    def result(self):
        return self.future.result()


@cython.final
cdef class Pending(_Proxy):
    """See the stub _pending.pyi."""

    @classmethod
    def __class_getitem__(cls, item, /):
        return GenericAlias(cls, item)

    def send(self, value, /):
        return next(iter(self.future))

    def throw(self, *error):
        self.future.cancel()        # a task that is cancelled before its first step has not cancelled its future
        return iter(self.future).throw(*error)

    def close(self):
        self.future.cancel()


cpdef Pending pending(future):
    cdef Pending made = Pending.__new__(Pending)
    made.future = future
    return made


@cython.final
cdef class FutureMaker(ProcessBound):
    """See the stub _pending.pyi."""

    cdef object loop, refuse_fork
    cdef dict keywords          # None: the loop makes its futures itself

    def __init__(self, loop, refuse_fork):
        self.loop, self.refuse_fork = loop, refuse_fork
        if type(loop).create_future is asyncio.BaseEventLoop.create_future:
            self.keywords = {"loop": loop}

    def __call__(self, timeout, late=None, /):
        self.check(timeout)
        done = self.loop.create_future() if self.keywords is None else PyObject_Call(Future, (), self.keywords)
        return done if late is READ_IS_LATE else of_write(done)

    def for_task(self, timeout, /):
        self.check(timeout)
        return of_write(new_task_future(self.loop))

    cdef int check(self, timeout) except -1:
        if self.is_forked():
            self.refuse_fork()
        if type(timeout) is not float:
            nanoseconds(timeout)    # a wrong timeout must fail before the call begins
        if is_foreign(self.loop):
            raise RuntimeError(
                "this node or client belongs to another event loop, so the call has done nothing. Await it in an `async def` "
                "function, and give that to asyncio.run_coroutine_threadsafe(). Or use a SyncNode or a SyncClient"
            )
        return 0


cpdef of_write(done):
    if (block := get_value(blocks)) is not None:
        block.end_confirmations(done)
    return done


cpdef bint is_foreign(loop) except -1:
    running = running_loop()
    return running is not loop and (running is not None or loop.is_running() or loop.is_closed())


# ---- the coroutine of a call ----

cdef class CallFuture:
    """Threads share it. No Python code runs between a test of its fields and their change, so each change is atomic."""

    cdef readonly object caller
    cdef readonly list _waiters
    cdef readonly bint _has_outcome
    cdef readonly object _error
    cdef object value
    cdef object call        # the suspended coroutine of `run_call`, until a thread takes it

    def __cinit__(self):
        self._waiters = []

    @classmethod
    def __class_getitem__(cls, item, /):
        return GenericAlias(cls, item)

    cdef object take_call(self):
        call, self.call = self.call, None
        return call

    def done(self):
        if self._has_outcome or self.caller is None or not self.caller.done():
            return self._has_outcome
        if (call := self.take_call()) is not None:
            call.close()    # the caller of `done` will send no outcome
        return True

    def set_result(self, result, /):
        CallFuture.settle(self, result, None)

    def set_results(self, answers, /):
        complete(self, answers[0])

    def set_raised(self, error, /):
        CallFuture.settle(self, None, UserError(error))

    def set_exception(self, error, /):
        CallFuture.settle(self, None, error)

    cpdef settle(self, result, error):
        if not self._has_outcome:
            self._has_outcome, self.value, self._error = True, result, error
        if self._waiters:
            self._wake_tasks()
        if (call := self.take_call()) is not None:
            run_call(call, self.caller)

    cpdef result(self):
        if not self._has_outcome:
            raise RuntimeError("the future has no outcome yet")
        if self._error is not None:
            raise self._error
        return self.value

    def __await__(self):
        if not self._has_outcome:
            yield self
        return CallFuture.result(self)


cpdef run_call(call, completion):
    cdef PyObject *given = NULL
    cdef CallFuture future
    cdef bint waits
    try:
        while True:
            waits = PyIter_Send(call, None, &given)
            result = <object>given
            Py_DECREF(result)
            if not waits:
                break
            if not isinstance(result, CallFuture):
                raise TypeError(f"a call has awaited {result!r}, but it can await only a Future of paxos.group.tasks")
            future = <CallFuture>result
            future.caller = completion
            if not future._has_outcome:     # another thread may have completed it since the coroutine looked
                future.call = call
                return
    except Exception as error:
        if completion is NOBODY and not isinstance(error, PaxosError):
            raise       # a bug, which no caller would report
        # Drop the traceback of an expected error: its frames and futures form a reference cycle that keeps the node alive.
        complete_with(completion, error.with_traceback(None) if isinstance(error, (PaxosError, UserError)) else error)
        return
    complete(completion, result)
