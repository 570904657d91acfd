# cython: language_level=3
"""Completes many asyncio futures with one callback of the event loop.

``set_result`` schedules the callback that wakes the waiting task. In asyncio, this takes six calls of Python functions,
and costs more than the replication of a small value. So this module takes the callbacks from the futures of an instance,
and schedules a single callback that runs them all.

A task sees no difference: it awaits an ordinary future, and it wakes in the same turn of the loop, in the same order, and
in its own context. In debug mode, each future schedules its own callback, so that the loop can name a slow task.
"""
import asyncio
from concurrent.futures import InvalidStateError

cdef object Future = asyncio.Future


cdef class Wakeups:
    """The callbacks of futures that were completed consecutively."""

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
            try:
                context.run(callback, future)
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


cdef Wakeups complete_in_row(Wakeups wakeups, object caller, object result, object gather):
    # For a typed command, `caller` is a wrapper that decodes the result and passes it on to a future.
    future = caller if type(caller) is Future else getattr(caller, "passes_to", None)
    # asyncio has no public way to read the callbacks. If `_callbacks` is missing, futures are completed in the usual way. A
    # future that is done has no callbacks. If a callback has None as its context, the loop must choose one.
    callbacks = getattr(future, "_callbacks", None) if type(future) is Future else None
    if type(callbacks) is not list or len(<list>callbacks) != 1 or (<list>callbacks)[0][1] is None:
        complete(caller, result)
        return None                 # complete() may have scheduled callbacks, and later tasks must wake after those
    loop = future.get_loop()
    if wakeups is None or wakeups.loop is not loop:
        if loop.get_debug():
            complete(caller, result)
            return None
        wakeups = Wakeups.__new__(Wakeups)
        wakeups.loop = loop
        wakeups.gather = gather
        wakeups.calls = []
        loop.call_soon(wakeups)
    callback, context = (<list>callbacks)[0]
    future.remove_done_callback(callback)
    try:
        caller.set_result(result)
    except BaseException:
        future.add_done_callback(callback, context=context)
        raise
    wakeups.calls.append(callback)
    wakeups.calls.append(context)
    wakeups.calls.append(future)
    return wakeups
