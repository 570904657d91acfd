"""An event loop for a process in which gevent has replaced the threads by greenlets.

asyncio tracks the running loop and task per OS thread, and all greenlets share one OS thread. So other greenlets would mistake
our loop for their own. Django would then refuse to work, and no second loop could start.
"""

import asyncio
import functools
import os
from asyncio import _enter_task, _get_running_loop, _leave_task, _set_running_loop  # exported for other event loops
from typing import Any

from paxos.errors import ConfigError
from paxos.syscalls import has_greenlets


def refuse_greenlets() -> None:
    """Raises ConfigError under gevent. The threads of a node wait in native code, which would stop all greenlets."""
    if has_greenlets():
        raise ConfigError(
            "a node needs real threads, but gevent has replaced the threads of this process. Open the node in a process "
            "without gevent, with the option serve=, and use paxos.connect_sync() here"
        )


def greenlet_loop() -> asyncio.AbstractEventLoop:
    """Returns a loop that lets other greenlets run while it waits, and that these greenlets do not see."""
    from gevent.event import Event  # type: ignore[import-untyped]
    from gevent.selectors import GeventSelector  # type: ignore[import-untyped]

    selector, pid = GeventSelector(), os.getpid()
    select = selector.select

    def select_in_this_process(timeout: float | None = None) -> Any:
        events = select(timeout)
        if os.getpid() != pid:
            # This greenlet survived a fork, and must not consume the parent's events. It cannot exit either, because the
            # threading module no longer tracks it. So it blocks forever.
            selector.close()
            Event().wait()
        return events

    selector.select = select_in_this_process
    return _Loop(selector)


class _Loop(asyncio.SelectorEventLoop):
    def run_forever(self) -> None:
        import gevent  # type: ignore[import-untyped]
        import greenlet  # type: ignore[import-untyped]

        others = _tracer(gevent.get_hub()).others
        others[greenlet.getcurrent()] = _exchange((None, None))
        try:
            super().run_forever()
        finally:
            _exchange(others.pop(greenlet.getcurrent()))


_Running = tuple[asyncio.AbstractEventLoop | None, asyncio.Task[Any] | None]


def _exchange(new: _Running) -> _Running:
    """Sets the running loop and task of this thread, and returns the old ones."""
    loop, task = _get_running_loop(), None
    if loop is not None and (task := asyncio.current_task(loop)) is not None:
        _leave_task(loop, task)
    _set_running_loop(new[0])
    if new[0] is not None and new[1] is not None:
        _enter_task(new[0], new[1])
    return loop, task


class _Tracer:
    """Runs at each greenlet switch in one thread. A loop's greenlet may be switched out anywhere, for example while logging."""

    def __init__(self) -> None:
        import greenlet

        #: For the greenlet of each loop: the loop and task that it has displaced, or its own while it is switched out.
        self.others: dict[object, _Running] = {}
        self._earlier = greenlet.settrace(self)

    def __call__(self, event: str, greenlets: tuple[object, object]) -> None:
        for one in greenlets:  # first the origin of the switch, then its target
            if one in self.others:
                self.others[one] = _exchange(self.others[one])
        if self._earlier is not None:
            self._earlier(event, greenlets)


@functools.cache
def _tracer(hub: object) -> _Tracer:
    """Returns the tracer of an OS thread. Each thread has one gevent hub, which is the cache key."""
    return _Tracer()
