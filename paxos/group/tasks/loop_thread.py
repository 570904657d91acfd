"""An event loop on a thread of its own, for programs that use threads, and threads for the steps of a client that block."""

import asyncio
import concurrent.futures
import threading
from collections.abc import Callable, Coroutine
from typing import Any

from paxos.group.tasks.greenlets import greenlet_loop
from paxos.syscalls import has_greenlets, monotonic


def on_daemon_thread[T](name: str, work: Callable[[], T]) -> concurrent.futures.Future[T]:
    """Runs work that must not delay the exit. Nobody can cancel the future. It gets an OSError if threads have run out."""

    def run() -> None:
        try:
            outcome.set_result(work())
        except Exception as error:
            outcome.set_exception(error)

    outcome = concurrent.futures.Future[T]()
    outcome.set_running_or_notify_cancel()
    try:
        threading.Thread(target=run, name=name, daemon=True).start()
    except RuntimeError as error:
        outcome.set_exception(OSError(str(error)))
    return outcome


def _new_loop() -> asyncio.AbstractEventLoop:
    loop = greenlet_loop() if has_greenlets() else asyncio.new_event_loop()
    loop.time = monotonic  # type: ignore[method-assign]  # freezegun would stop the timers
    return loop


class LoopThread:
    """Runs ``loop`` until ``close`` is called. The thread does not keep the process alive. Under gevent it is a greenlet."""

    def __init__(self, name: str) -> None:
        self.loop = _new_loop()
        self._running: set[concurrent.futures.Future[Any]] = set()
        self.thread = threading.Thread(target=self._run, name=name, daemon=True)
        self.thread.start()

    def _run(self) -> None:
        try:
            self.loop.run_forever()
        finally:
            self.loop.close()

    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Runs a coroutine in the loop, and returns its result. Call this on another thread."""
        future = asyncio.run_coroutine_threadsafe(coroutine, self.loop)
        self._running.add(future)
        try:
            return future.result()
        finally:
            self._running.discard(future)

    def close(self) -> None:
        """Stops the thread. First waits for the coroutines passed to ``run``, whose callers would otherwise hang."""
        concurrent.futures.wait(self._running.copy())
        self.loop.call_soon_threadsafe(self.loop.stop)
        self.thread.join()
