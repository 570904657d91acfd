"""Groups whose state machines run on other threads than the rest of the node; see :attr:`StateMachine.own_thread`.

Only ``apply_batch``, ``snapshot`` and ``snapshot_files`` run there. While such a method runs, its group does nothing else:
events and callbacks wait until it has returned. So no other code of the group uses its state machines, sessions and
results at the same time. The other groups go on.

Time limits hold meanwhile. The group also tells the engine when it must stop to send values, and when another node should
lead, because nobody else notices that this state machine is slow.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any, Final, TypeVar

from paxos.alarm import ends_process
from paxos.group.events import Event, Settled
from paxos.group.group import Group
from paxos.group.proposing import LATE
from paxos.system.answers import Runs
from paxos.tasks.background import Shared

if TYPE_CHECKING:
    from paxos.engine._node_base import _Event

__all__ = ["OwnThreadGroup", "Workers"]

logger = logging.getLogger("paxos")

T = TypeVar("T")

#: The largest number of state machines that run at the same time. The methods of further ones wait for a thread.
MOST: Final = 32
#: A group that has not applied this number of bytes gets no more values from the engine.
KEPT_BYTES: Final = 16 << 20
#: Each event counts as this many bytes, in addition to its values.
EVENT_BYTES: Final = 4096


class Workers:
    """The threads of one node that run methods of state machines. ``bring`` runs a function on the applying thread.

    A method may hang for ever. So these threads do not keep the process alive.
    """

    def __init__(self, bring: Callable[[Callable[[], object]], None]) -> None:
        self._bring = bring
        self._work: SimpleQueue[tuple[Callable[[], Any], Callable[[Any, BaseException | None], object]] | None]
        self._work = SimpleQueue()
        self._lock = threading.Lock()  # protects the fields below
        self._threads: list[threading.Thread] = []
        self._busy = 0  # how many calls run, or wait for a thread

    def run(self, work: Callable[[], T], done: Callable[[T | None, BaseException | None], object]) -> None:
        """Runs ``work`` on a thread. Then runs ``done(result, None)`` or ``done(None, error)`` on the applying thread.

        If the system refuses a new thread, ``work`` waits for another one. If there is none, ``done`` gets the error.
        """
        with self._lock:
            self._busy += 1
            if len(self._threads) < min(self._busy, MOST):
                thread = threading.Thread(
                    target=copy_context().run, args=(self._run,), name="paxos-state-machine", daemon=True
                )
                try:
                    thread.start()
                except Exception as error:
                    if not self._threads:
                        self._busy -= 1
                        self._bring(partial(done, None, error))
                        return
                else:
                    self._threads.append(thread)
        self._work.put((work, done))

    def _run(self) -> None:
        while (task := self._work.get()) is not None:
            work, done = task
            result: object = None
            error: BaseException | None = None
            try:
                result = work()
            except BaseException as caught:
                error = caught
            with self._lock:
                self._busy -= 1
            self._bring(partial(done, result, error))
            del task, work, done, result, error  # an idle thread must not keep a group alive

    def close(self, seconds: float) -> None:
        """Ends the threads. Waits up to ``seconds`` for the methods that are running."""
        until = time.monotonic() + min(seconds, threading.TIMEOUT_MAX)
        with self._lock:
            threads, self._threads = self._threads, []
        for _ in threads:
            self._work.put(None)
        for thread in threads:
            thread.join(max(until - time.monotonic(), 0))


class OwnThreadGroup(Group):
    """A group whose state machines run on the threads of :class:`Workers`. Call ``use`` after ``start``."""

    def use(self, workers: Workers, background: Shared, stuck_limit: float) -> None:
        """Sets the threads. After ``stuck_limit`` seconds in one method, another node should lead the group."""
        background.turn = self._turn
        self.manager.busy = lambda: self.applying
        self.later = self.reads.later = background.of_node.later  # time limits hold during a slow `apply`, too
        self._workers = workers
        self._stuck_ns = int(stuck_limit * 1e9)
        self._begun = 0  # time when the present method began
        self._stuck = False
        self._kept: list[_Event] = []  # events that have arrived during the present method
        self._kept_bytes = 0
        self._paused = False  # whether the engine keeps the chosen values back
        self._calls: deque[Callable[[], object]] = deque()  # callbacks that wait for the end of the present method

    def apart(self, work: Callable[[], T], done: Callable[[T | None, BaseException | None], object]) -> None:
        """Calls ``work``, which uses the state machines, on another thread. Then calls ``done`` on the applying thread.

        Until then the group does nothing else.
        """
        self.applying = True
        self._begun = self._engine.now()

        def call() -> T:
            self.thread = threading.current_thread()
            try:
                return work()
            finally:
                self.thread = None

        def returned(result: T | None, error: BaseException | None) -> None:
            self.applying = False
            if self.closed:
                return
            try:
                done(result, error)
            finally:
                self._after()

        self._workers.run(call, returned)

    def _turn(self, call: Callable[[], object]) -> None:
        """Runs a callback now, or after the present method of a state machine."""
        if self.applying:
            self._calls.append(call)
        else:
            call()

    def _after(self) -> None:
        """Does everything that had to wait for a method of a state machine."""
        if self._stuck:
            self._stuck = False
            if self.error is None and not self.hollow:
                self._engine.resign(True)
        # The next values come last. Otherwise reads and checkpoints would wait as long as there are new values.
        while self._calls and not self.applying:
            self._guarded(self._calls.popleft())
        self._go_on()
        self._guarded(self.manager.go_on)
        self.handle(())
        if self._paused and not (self.applying or self._events):
            self._paused = False
            self._engine.start(self.applied)

    # -- in place of the methods of Group

    def handle(self, new: Sequence[_Event]) -> None:
        if not self.applying:
            kept, self._kept, self._kept_bytes = self._kept, [], 0
            super().handle([*kept, *new] if kept else new)
            return
        try:
            for event in new:
                if event[0] == Event.SETTLED:
                    self._settle(event[2], event[3])  # a time limit has passed
                    continue
                self._kept.append(event)
                self._kept_bytes += EVENT_BYTES
                if event[0] == Event.CHOSEN:
                    self._kept_bytes += sum([len(value) for _, values in event[4] for value in values])
        except MemoryError as error:
            self.out_of_memory(error)
        if self._kept_bytes > KEPT_BYTES and not self._paused:
            self._paused = True
            self._engine.pause()
        now = self._engine.now()
        if now >= self._late_at:
            self._late_at = now + LATE
            self._end_late(now)
            self.reads.end_late(now)
        if now - self._begun > self._stuck_ns and not self._stuck:
            self._stuck = True
            logger.error(
                "group %r: a method of the state machine has not returned for %.1f s (stuck_limit): this node gives up the "
                "mastership of the group until it returns", self.name, (now - self._begun) / 1e9,
            )  # fmt: skip
            self._engine.resign(False)

    def _open_short_way(self) -> None:
        """Does nothing: the short way would use the thread of the node."""

    def _go_on(self) -> None:
        if not self.applying:
            super()._go_on()

    def _apply(self, instance: int, chain: int, runs: Runs, settled: Settled) -> None:
        if instance != self.applied + 1:  # there is nothing to apply
            super()._apply(instance, chain, runs, settled)
            return

        def done(results: list[Sequence[object]] | None, error: BaseException | None) -> None:
            if self.error is not None:
                return  # the group has stopped in the meantime, and has ended all calls
            if results is not None:
                self._applied(instance, chain, results, settled)
                return
            assert error is not None
            self._fail(instance, error, self._applier.failed)
            if ends_process(error):
                raise error

        self.apart(partial(self.timed, self._applier.apply, instance, runs), done)

    def leave_behind(self, seconds: float) -> None:
        logger.error(
            "the node closes, but the state machine of group %r has not returned within %g s. It still runs in its thread: do "
            "not use this state machine again", self.name, seconds,
        )  # fmt: skip

    def waits(self) -> bool:
        return self.applying or super().waits()

    def compare(self) -> bool:
        if not self.applying:
            return super().compare()
        if self.compare not in self._calls:
            self._calls.append(self.compare)
        return False
