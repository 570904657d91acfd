"""A link on a thread of its own, for clients in programs with threads."""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

from paxos.errors import NodeClosed, OutcomeUnknown
from paxos.group.tasks._forks import ProcessBound
from paxos.group.tasks.completion import Completion, complete_with
from paxos.group.tasks.loop_thread import LoopThread
from paxos.remote.client._session import Call
from paxos.remote.client.direct import Direct
from paxos.remote.client.link import ClientLink
from paxos.remote.rpc.addresses import give_up

# The link threads of the parent process. A forked child keeps them here, so that their finalizers do not run.
_inherited: set[LinkThread] = set()


async def _end_tasks() -> None:
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


class LinkThread(ProcessBound):
    """Runs the link that ``connecting`` returns. Its methods may be called on any thread, even during ``close``."""

    def __init__(self, connecting: Coroutine[Any, Any, ClientLink]) -> None:
        self._runner = LoopThread("paxos-client")
        self.thread = self._runner.thread
        try:
            self.link = self._runner.run(connecting)
        except BaseException:
            self._runner.run(_end_tasks())  # after Ctrl-C, `connecting` still runs
            self._runner.close()
            raise
        # A closed loop drops its callbacks. So calls wait in this queue, until either `_take` or `_refuse` removes them.
        self._posted: deque[tuple[Callable[..., None], tuple[Any, ...], Completion, bool]] = deque()
        self._woken = False  # whether `_take` will be called
        self._closed = False
        self.direct = Direct(self.link, self.resume)

    def begin(self, call: Call) -> None:
        """Sends a call. Its completion receives the result or an error."""
        self._post(self.link.begin, (call,), call.completion)

    def post(self, begin: Callable[..., None], completion: Completion, *arguments: object) -> None:
        """The same as ``post`` of the link."""
        self._post(self.link.post, (begin, completion, *arguments), completion)

    def resume(self, call: Call, go_on: Callable[..., None], *arguments: object) -> None:
        """Calls ``go_on(*arguments)`` in the loop, for a call that was sent already."""
        self._post(go_on, arguments, call.completion, call.changes)

    def _post(
        self, begin: Callable[..., None], arguments: tuple[Any, ...], completion: Completion, doubt: bool = False
    ) -> None:
        """Queues a call for the loop. ``doubt``: a write was sent already, so a close must report an unknown outcome."""
        self._posted.append((begin, arguments, completion, doubt))
        try:
            if not self._woken:
                self._woken = True
                self.link.loop.call_soon_threadsafe(self._take)
        except BaseException as error:
            self._woken = False  # after Ctrl-C, the next call must wake the loop
            if not (self._closed and isinstance(error, RuntimeError)):
                raise
        if self._closed:
            self._refuse()

    def _take(self) -> None:
        self._woken = False  # reset before draining, so that no wake-up is lost
        for _ in range(0 if self.link.closed else len(self._posted)):
            try:
                begin, arguments, _completion, _doubt = self._posted.popleft()
            except IndexError:
                return  # `_refuse` has taken the call
            begin(*arguments)

    def _refuse(self) -> None:
        with suppress(IndexError):
            while True:
                completion, doubt = self._posted.popleft()[2:]
                complete_with(completion, (OutcomeUnknown if doubt else NodeClosed)("this client was closed"))

    def leave_if_forked(self) -> bool:
        """Returns whether this process is a forked child, which lacks the thread. If so, releases the inherited sockets."""
        if self.link.leave_if_forked() and self not in _inherited:
            _inherited.add(self)
            give_up(self.direct.sockets())
        return self.forked

    def close(self) -> None:
        """Ends all calls, the connections and the thread. Call this once, and not on the link's thread."""
        if self.leave_if_forked():
            return
        self._closed = True
        self._runner.run(self.link.close())
        self.direct.close()
        self._runner.close()
        self._refuse()

    def release(self) -> None:
        """Lets the connections and the thread end after the last call. Never waits, so a finalizer may call this."""
        if self.leave_if_forked():
            return
        loop = self.link.loop

        def end() -> None:
            self._ending = loop.create_task(self.link.close())
            self._ending.add_done_callback(lambda _: self.direct.close())
            self._ending.add_done_callback(lambda _: loop.stop())

        loop.call_soon_threadsafe(self.link.when_idle, end)
