"""How a caller waits: in an event loop, or on a thread. Only this differs between the asyncio and the thread classes.

A public method is written once, for asyncio. It asks its :class:`Waiter` for a completion, begins a call, and awaits the
completion. :func:`blocking` derives the method for threads: it runs the same code, and waits wherever that code awaits.
"""

import asyncio
import contextlib
import functools
import inspect
import io
import math
import os
import queue
import re
import threading
from annotationlib import Format
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterator
from typing import Any, BinaryIO, Concatenate, Final, Protocol

from paxos.errors import NotAvailable, OutcomeUnknown, PaxosError, VersionRefused
from paxos.group.tasks._pending import FutureMaker, of_write
from paxos.group.tasks.completion import complete, nanoseconds
from paxos.group.tasks.subscriptions import ENDED, NextChange
from paxos.machine._calls import is_in_call
from paxos.native.engine._wakeups import note_cancellation
from paxos.status import BackupInfo
from paxos.syscalls import monotonic

#: A thread waits this many seconds beyond its timeout, so that the node can report the call's actual outcome first.
GRACE_SECONDS: Final = 0.5
#: At a client, it waits this much longer. The link has the same grace, and must leave a silent node before the next call begins.
LINK_SECONDS: Final = 0.5
STUCK: Final = (
    "the thread that applies values did not answer in time. "
    "Perhaps a method of the state machine or a callback is blocked, or the network of a client needs a longer timeout="
)


class Waiter(Protocol):
    """Makes completions that a public method can await."""

    def expect(self, timeout: float, late: type[PaxosError] = OutcomeUnknown, /) -> Any:
        """Returns the completion for a call. Raises RuntimeError if the caller is on the wrong thread or event loop.

        If the node is stuck and does not answer within ``timeout`` seconds, the completion may fail with the error ``late``.
        Unless that is NotAvailable, the call counts as a write for :func:`paxos.request`.
        """

    def expect_awaited(self, timeout: float, /) -> Any:
        """Like ``expect``, but cheaper. The calling coroutine must await the completion, and do nothing else with it.

        Each exactly-once write needs this completion, because it reports its cancellation (rule 97).
        """

    def expect_fact(self, timeout: float, /) -> Any:
        """Like ``expect``, but for read-only calls such as ``status``, which a local node answers at once on any thread."""

    def expect_within(self, seconds: float, /) -> Any:
        """Returns a completion that gets the result None after ``seconds``. Call its ``cancel`` when the wait has ended."""

    def check(self) -> None:
        """Raises RuntimeError if the caller is not allowed to wait on this thread or event loop."""

    def now(self) -> float:
        """Returns the time of the caller's clock, in seconds."""

    async def save(self, open_: Callable[[], io.RawIOBase], to: str | os.PathLike[str] | BinaryIO) -> BackupInfo:
        """Opens a backup, copies it, and closes it."""


class LoopWaiter:
    """Lets the tasks of one event loop wait. The calls must end on the thread of this loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop, refuse_fork: Callable[[], None]) -> None:
        self._loop = loop
        futures = FutureMaker(loop, refuse_fork)
        self.expect: Callable[..., Any] = futures
        self.expect_awaited: Callable[..., Any] = futures.for_task

    def expect_fact(self, timeout: float, /) -> asyncio.Future[Any]:
        return self._loop.create_future()

    def expect_within(self, seconds: float, /) -> asyncio.Future[Any]:
        done: asyncio.Future[Any] = self.expect(seconds, NotAvailable)
        if seconds < math.inf:
            timer = self._loop.call_later(seconds, complete, done, None)
            done.add_done_callback(lambda _: timer.cancel())
        return done

    def check(self) -> None:
        self.expect(0.0, NotAvailable)

    def now(self) -> float:
        return self._loop.time()

    async def save(self, open_: Callable[[], io.RawIOBase], to: str | os.PathLike[str] | BinaryIO) -> BackupInfo:
        from paxos.group.backups.backup_file import save_in_thread  # lazy: most clients never need the backup formats

        return await save_in_thread(open_(), to)


class ThreadAnswer:
    """The completion of a call whose thread waits. It needs no condition variable, so it is much cheaper than a future."""

    __slots__ = ("_done", "_late", "_longer", "_outcomes", "_result", "_timeout", "unchecked")

    def __init__(self, timeout: float, late: type[PaxosError], longer: float = 0.0) -> None:
        """``wait`` raises ``late`` if there is no outcome after ``timeout + GRACE_SECONDS + longer`` seconds."""
        if timeout != timeout:  # reject a NaN timeout before the call begins
            nanoseconds(timeout)
        self._timeout, self._late, self._longer = timeout, late, longer
        self._done = False
        self._result: object = None
        self._outcomes: queue.SimpleQueue[tuple[Any, BaseException | None]] = queue.SimpleQueue()  # the first one wins
        #: A deferred check that this thread is allowed to block, or None. `wait` runs it only if there is no outcome yet.
        self.unchecked: Callable[[], None] | None = None

    def done(self) -> bool:
        return self._done

    def set_result(self, result: object, /) -> None:
        self._done = True
        self._outcomes.put((result, None))

    def set_exception(self, error: BaseException, /) -> None:
        self._done = True
        self._outcomes.put((None, error))

    set_raised = set_exception

    def cancel(self) -> None:
        self._done = True
        note_cancellation()

    def wait(self) -> None:
        """Waits for the result, or raises the error."""
        if self.unchecked is not None and not self._done:
            self.unchecked()
        try:
            seconds = min(max(self._timeout, 0) + GRACE_SECONDS + self._longer, threading.TIMEOUT_MAX / 2)
            self._result, error = self._outcomes.get(True, seconds)
        except queue.Empty:
            raise self._late(STUCK) from None
        except BaseException:  # Ctrl-C, a signal handler or a timeout of gevent
            self.cancel()
            raise
        if error is not None:
            try:
                raise error
            finally:
                del error  # break the reference cycle between the error and this frame

    def __await__(self) -> Generator[ThreadAnswer, None, object]:
        yield self  # to `finish`, which calls `wait`
        return self._result

    __iter__ = __await__


class _Pause(ThreadAnswer):
    """An answer whose ``wait`` returns on timeout instead of raising an error."""

    __slots__ = ()

    def wait(self) -> None:
        with contextlib.suppress(queue.Empty):
            self._outcomes.get(True, min(self._timeout, threading.TIMEOUT_MAX / 2))


class ThreadWaiter:
    """Lets threads wait. ``refuse_own_thread`` raises RuntimeError on a thread that must not block."""

    def __init__(self, refuse_own_thread: Callable[[], None], in_process: bool) -> None:
        self._refuse_own_thread, self._longer = refuse_own_thread, 0.0 if in_process else LINK_SECONDS

    def expect(self, timeout: float, late: type[PaxosError] = OutcomeUnknown, /) -> ThreadAnswer:
        self.check()
        if type(timeout) is not float:
            nanoseconds(timeout)  # a wrong timeout must fail before the call begins
        done = ThreadAnswer(timeout, late, self._longer)
        return done if late is NotAvailable else of_write(done)

    expect_awaited = expect

    def expect_fact(self, timeout: float, /) -> ThreadAnswer:
        answer = ThreadAnswer(timeout, NotAvailable, self._longer)
        answer.unchecked = self.check
        return answer

    def expect_within(self, seconds: float, /) -> ThreadAnswer:
        self.check()
        return _Pause(seconds, NotAvailable)

    def check(self) -> None:
        if is_in_call():
            raise RuntimeError(
                "a command or a query must not call a node or a client, because all groups of its node would wait. Call the "
                "method on self, or let the caller or a handler of the outbox make this call"
            )
        self._refuse_own_thread()

    now = staticmethod(monotonic)

    async def save(self, open_: Callable[[], io.RawIOBase], to: str | os.PathLike[str] | BinaryIO) -> BackupInfo:
        from paxos.group.backups.backup_file import save_backup  # lazy: most clients never need the backup formats

        self.check()
        with open_() as stream:
            return save_backup(stream.read, to)


def give_up(done: object) -> None:
    """Cancels the write of a thread that leaves before the outcome, so that later writes wait for it (rule 97).

    A signal can interrupt a thread before it waits, too. A task needs no help: it is cancelled only where it awaits.
    """
    if isinstance(done, ThreadAnswer) and not done.done():
        done.cancel()


def finish[T](call: Awaitable[T]) -> T:
    """Runs a call to its end on this thread. The call may await only the completions of a :class:`ThreadWaiter`.

    Errors are raised here, not thrown into the coroutine, which would replace exceptions such as a command's StopIteration.
    So the only error that the call can catch is VersionRefused.
    """
    steps, refusal = call.__await__(), None
    try:
        while True:
            try:
                answer = next(steps) if refusal is None else steps.throw(refusal)
            except StopIteration as end:
                result: T = end.value
                return result
            finally:
                refusal = None  # the error refers to this frame, which would be a cycle of references
            try:
                answer.wait()
            except VersionRefused as error:
                refusal = error
    except BaseException:
        steps.close()
        raise


def _describe(derived: Any, method: Any) -> None:
    """Gives a method for threads the name, the signature and the docstring of the method for asyncio."""
    functools.update_wrapper(derived, method)
    derived.__qualname__ = f"Sync{method.__qualname__.removeprefix('Async')}"
    signature = inspect.signature(method, annotation_format=Format.STRING)
    result = re.sub(r"^Pending\[(.*)\]$", r"\1", signature.return_annotation).removeprefix("Async")
    derived.__signature__ = signature.replace(
        return_annotation=f"Sync{result}" if result in ("Group", "Subscription") else result
    )


def blocking[S, **P, T](method: Callable[Concatenate[S, P], Awaitable[T]]) -> Callable[Concatenate[Any, P], T]:
    """Derives a method for threads from the method for asyncio. Without ``S``, pyright would lose the V of ``AsyncDict[V]``."""

    def derived(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return finish(method(self, *args, **kwargs))

    _describe(derived, method)
    return derived


def blocking_iterator[**P, T](
    method: Callable[Concatenate[Any, P], AsyncIterator[T]],
) -> Callable[Concatenate[Any, P], Iterator[T]]:
    """Like :func:`blocking`, for a method that returns :func:`changes`."""

    def each(changes: AsyncIterator[T]) -> Iterator[T]:
        while (value := finish(anext(changes, ENDED))) is not ENDED:
            yield value  # type: ignore[misc]

    def derived(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        return each(method(self, *args, **kwargs))

    _describe(derived, method)
    return derived


def then_blocking[**P, T](
    method: Callable[Concatenate[Any, P], T], begun: Callable[[T], Awaitable[T]]
) -> Callable[Concatenate[Any, P], T]:
    """Like :func:`blocking`, for a method that only begins something. The derived method waits for ``begun(result)``."""

    def derived(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return finish(begun(method(self, *args, **kwargs)))

    _describe(derived, method)
    return derived


def unchanged[**P, T](method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], T]:
    """Like :func:`blocking`, for a method that does not wait."""
    return method


class _Changes(AsyncIterator[Any]):
    """The iterator that :func:`changes` returns. It is a class, because closing an async generator needs an event loop."""

    def __init__(self, waiter: Waiter, next_: NextChange) -> None:
        self._waiter, self._next = waiter, next_
        self._last_value: object = self  # the last value yielded; `self` differs from every value

    async def __anext__(self) -> Any:
        if self._last_value is not ENDED:
            done = self._waiter.expect(math.inf, NotAvailable)
            stop = self._next(done, self._last_value)
            try:
                self._last_value = await done
            finally:
                stop()
        if self._last_value is ENDED:
            raise StopAsyncIteration
        return self._last_value

    async def aclose(self) -> None:
        """Ends the iteration, as for an async generator."""
        self._last_value = ENDED


def changes(waiter: Waiter, next_: NextChange) -> AsyncIterator[Any]:
    """Yields the current value, and then the new value after each change."""
    return _Changes(waiter, next_)
