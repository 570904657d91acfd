"""Runs the state machines of a group on worker threads instead of the applying thread; see :attr:`StateMachine.own_thread`.

Only ``apply_batch``, and the methods that write or restore a snapshot, run there. While such a method runs, the events and
callbacks of its group wait until it has returned. So no other code of the group uses its state machines, keys and
results at the same time. The other groups go on.

    idle --- run(work) ---> a method runs on a worker --- it returns ---> deferred callbacks, then deferred events ---> idle
                                 | stuck_limit has passed                        ^
                                 v                                               | it returns
                               it hangs: events that need no state machine are handled again

The *applying thread* is the one thread of a node that handles the events of all its groups. ``WorkerThreads`` is the node's pool.
``ThreadApplier`` and ``StoringApplier`` replace the plain :class:`paxos.group.applying.applier.Applier` of a group.

Calls still time out while a method runs. Only the applier notices that its state machine is slow. So the applier applies
back-pressure: it tells the engine when to pause the delivery of values.

After ``stuck_limit``, the method *hangs*. The group then behaves like a failed group until the method returns: it leads only as a
last resort, follows changes of the members, and lets the log be trimmed. See :mod:`paxos.group.applying.group_recovery` for how
it resumes. A restore counts as hung only after ``stuck_limit`` without progress.

A state on disk or in large tables may take minutes to restore. So its restores run on these threads even without ``own_thread``.
"""

import threading
import time
from collections import deque
from collections.abc import Callable, MutableMapping, Sequence
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue
from typing import Any, Final

from paxos.alarm import Alarms
from paxos.errors import group_title
from paxos.group.applying.applier import Applier
from paxos.group.calls.proposals import Proposals
from paxos.group.checkpoints.manifest import Manifest
from paxos.group.life_cycle.group_state import GroupState
from paxos.group.system.answers import Runs
from paxos.group.system.machines import Machines
from paxos.group.tasks.background import Background, Guard, Workers
from paxos.logger import logger
from paxos.native.engine._node_engine import GroupEngine
from paxos.native.engine.engine_events import Chosen, ChunkFailed, EngineEvent, Intake, Settled

#: The largest number of state machines that run at the same time. The methods of further ones wait for a thread.
MOST_THREADS: Final = 32
#: A method that has run for this many seconds no longer counts towards ``MOST_THREADS``, because it may never return.
LONG_SECONDS: Final = 0.1
#: The engine stops delivering values to a group once more than this many bytes wait to be applied.
DEFERRED_BYTES: Final = 16 << 20
#: Each event counts as this many bytes, in addition to its values.
EVENT_BYTES: Final = 4096
#: After a restore, the applying thread handles this number of waiting events before it does other work.
EVENTS_AFTER_RESTORE = 256
#: Tables are restored on the applying thread from a checkpoint of up to this many bytes, which takes less than a turn.
SMALL_TABLES_BYTES = 1 << 20
#: Within ``stuck_limit``, the progress of a restore is measured at most this many times.
PROGRESS_CHECKS: Final = 10


class WorkerThreads:
    """The threads of one node that run methods of state machines. ``background`` passes results to the applying thread.

    A method may hang forever. So these are daemon threads, and the pool grows so that a slow method does not block others.
    A group runs one method and one copy of its state at a time, so there are at most two threads for each group.
    """

    def __init__(self, background: Background) -> None:
        self._background = background
        self._work: SimpleQueue[tuple[Callable[[], Any], Callable[[Any, BaseException | None], object]] | None]
        self._work = SimpleQueue()
        self._lock = threading.Lock()  # protects the fields below
        self._threads: set[threading.Thread] = set()
        self._busy = 0  # how many calls run, or wait for a thread
        self._begun: dict[threading.Thread, float] = {}  # the time at which each running method began
        self._check_is_scheduled = False  # whether `_replace_slow_threads` is scheduled

    def run[T](self, work: Callable[[], T], done: Callable[[T | None, BaseException | None], object]) -> None:
        """Runs ``work`` on a thread. Then runs ``done(result, None)`` or ``done(None, error)`` on the applying thread.

        If the system refuses a new thread, ``work`` waits for an existing one. If none exists, ``done`` gets the error.
        """
        with self._lock:
            self._busy += 1
            if (error := self._add_threads(MOST_THREADS)) is not None and not self._threads:
                self._busy -= 1
                self._background.soon(partial(done, None, error))
                return
        self._work.put((work, done))

    def _add_threads(self, most: int) -> Exception | None:
        """Starts threads for the waiting calls, up to ``most`` in all. Returns the error if the system refuses one."""
        try:
            while len(self._threads) < min(self._busy, most):
                thread = threading.Thread(
                    target=copy_context().run, args=(self._run,), name="paxos-state-machine", daemon=True
                )
                thread.start()
                self._threads.add(thread)
        except Exception as error:
            return error
        finally:
            if 0 < len(self._threads) < self._busy and not self._check_is_scheduled:
                self._check_is_scheduled = True
                self._background.later(LONG_SECONDS, self._replace_slow_threads)
        return None

    def _replace_slow_threads(self) -> None:
        with self._lock:
            self._check_is_scheduled = False
            now = time.monotonic()
            if self._threads:  # otherwise the node has closed
                slow = sum([now - begun >= LONG_SECONDS for begun in self._begun.values()])
                self._add_threads(MOST_THREADS + slow)

    def _run(self) -> None:
        thread = threading.current_thread()
        while (task := self._work.get()) is not None:
            work, done = task
            result: object = None
            error: BaseException | None = None
            with self._lock:
                self._begun[thread] = time.monotonic()
            try:
                result = work()
            except BaseException as caught:
                error = caught
            with self._lock:
                self._busy -= 1
                del self._begun[thread]
                surplus = len(self._threads) > self._busy + MOST_THREADS
                if surplus:
                    self._threads.discard(thread)
            self._background.soon(partial(done, result, error))
            del task, work, done, result, error  # an idle thread must not keep a group in memory
            if surplus:
                return

    def close(self, seconds: float) -> None:
        """Ends the threads. Waits up to ``seconds`` for the methods that are running."""
        until = time.monotonic() + min(seconds, threading.TIMEOUT_MAX)
        with self._lock:
            threads, self._threads = self._threads, set()
        for _ in threads:
            self._work.put(None)
        for thread in threads:
            thread.join(max(until - time.monotonic(), 0))

    def run_all(self, calls: Sequence[Callable[[], object]], seconds: float) -> None:
        """Runs calls concurrently, even after ``close``. Waits up to ``seconds`` for them, and starts no call after that."""
        until = time.monotonic() + min(seconds, threading.TIMEOUT_MAX)
        waiting = deque(calls)
        threads = []

        def work() -> None:
            while time.monotonic() < until:
                with self._lock:
                    if not waiting:
                        return
                    call = waiting.popleft()
                call()

        with suppress(RuntimeError):  # starting a thread may fail, for example during interpreter shutdown
            for _ in calls[:MOST_THREADS]:
                thread = threading.Thread(target=copy_context().run, args=(work,), name="paxos-close", daemon=True)
                thread.start()
                threads.append(thread)
        if not threads:
            work()
        for thread in threads:
            thread.join(max(until - time.monotonic(), 0))


class ThreadApplier(Applier):
    """An applier whose state machines run on ``workers``. After ``stuck_limit`` seconds in one method, another node should
    lead the group. For the other parameters, see :class:`Applier`."""

    own_thread = restores_on_worker = True

    def __init__(
        self,
        engine: GroupEngine,
        state: GroupState,
        machines: Machines,
        last: MutableMapping[int, int],
        proposals: Proposals,
        alarms: Alarms,
        workers: Workers,
        guard: Guard,
        stuck_limit: float,
    ) -> None:
        super().__init__(engine, state, machines, last, proposals, alarms)
        if self.own_thread:
            self.apply_batch = None  # the fast path would use the applying thread
        self._workers = workers
        self._guard = guard
        self._stuck_ns = int(stuck_limit * 1e9)
        self._begun = 0  # time when the present method began, or last made progress
        self._progress: Callable[[], int] | None = None  # progress function of the running method; None while idle
        self._has_instance = False  # whether the present method applies an instance
        self._last_progress = 0  # the last result of `_progress`
        self._sampled_at = 0  # the time of that result
        self._deferred: list[EngineEvent] = []  # events that have arrived during the present method
        self._deferred_bytes = 0
        self._paused = False  # whether the engine's delivery of chosen values is paused
        self._callbacks: deque[Callable[[], object]] = deque()  # callbacks that wait for the end of the present method
        self._before_callbacks: Callable[[], object] | None = None  # runs before the callbacks in `_callbacks`
        self._after_callbacks: Callable[[], object] | None = None  # runs after the callbacks in `_callbacks`

    def run[T](self, work: Callable[[], T], done: Callable[[T | None, BaseException | None], object]) -> None:
        """Calls ``work``, which uses the state machines, on a worker. Then calls ``done`` on the applying thread.

        Until then the group does nothing else.
        """
        self.run_on_worker(work, done)

    def run_on_worker[T](
        self,
        work: Callable[[], T],
        done: Callable[[T | None, BaseException | None], object],
        progress: Callable[[], int] = int,
    ) -> None:
        self.close_fast_path()
        self.applying = True
        self._progress = progress
        self._begun = self._engine.now()

        def call() -> T:
            self.thread = threading.current_thread()
            try:
                with self.machines.keep_files_open():
                    return work()
            finally:
                self.thread = None

        def returned(result: T | None, error: BaseException | None) -> None:
            self.applying = False
            self._progress = None
            if self.state.closed:
                # The checksum may include an instance that `applied` will never reach, so no replay could reproduce it.
                self.machines.results.void()
                if self.state.needs_checkpoint:  # no last checkpoint may store a half restored state
                    self.intake = Intake.SUSPENDED
                return
            try:
                done(result, error)
            finally:
                self._run_deferred_callbacks()

        self._workers.run(call, returned)

    def when_idle(self, call: Callable[[], object]) -> None:
        if self._progress is None:
            call()
        elif call not in self._callbacks:
            self._callbacks.append(call)

    def before_next_instance(self, first: Callable[[], object], last: Callable[[], object]) -> None:
        self._before_callbacks = first
        self._after_callbacks = last

    def _run_deferred_callbacks(self) -> None:
        """Runs the work that was deferred while a state machine method was running."""
        if self.state.hangs:
            self.state.set_hanging(False)
        # This call lets the node see the applied instance before callers do. Run it now: a callback may start a long snapshot.
        if self._before_callbacks is not None and not self.applying:
            call, self._before_callbacks = self._before_callbacks, None
            call()
        # Apply the next values last. Otherwise a steady stream of values would starve reads and checkpoints.
        while self._callbacks and not self.applying:
            self._guard(self._callbacks.popleft())
        if self._after_callbacks is not None and not self.applying:
            call, self._after_callbacks = self._after_callbacks, None
            call()
        if not self.applying and not self.state.closed:
            self._resume_delivery()
            if self.suspended:
                self._engine.poke()

    def _resume_delivery(self) -> None:
        if self._paused:
            self._paused = False
            if self.stopped or self.suspended:  # the log may have been trimmed beyond the next instance
                self._engine.deliver_after(max(self.applied, self._engine.first_instance() - 1))
            else:
                self._engine.deliver_after(self.applied)

    def defer_event(self, event: EngineEvent) -> None:
        self._deferred.append(event)

    def admit(self, events: Sequence[EngineEvent]) -> Sequence[EngineEvent]:
        """Buffers the events while a method runs. Returns them after the method has returned, or when it begins to hang."""
        if self.state.hangs:
            return events
        if not self.applying or self._detect_hang():
            deferred, self._deferred = self._deferred, []
            self._deferred_bytes = 0
            return [*deferred, *events] if deferred else events
        for event in events:
            if type(event) is ChunkFailed:
                self._proposals.settle(event.number, event.code)  # the proposal has timed out
                continue
            self._deferred.append(event)
            self._deferred_bytes += EVENT_BYTES
            if type(event) is Chosen:
                self._deferred_bytes += sum([len(value) for _, values in event.runs for value in values])
        if self._deferred_bytes > DEFERRED_BYTES and not self._paused:
            self._paused = True
            self._engine.pause_delivery()
        return ()

    def _detect_hang(self) -> bool:
        """If the running method has exceeded ``stuck_limit``, marks the group as hanging and returns True."""
        now = self._engine.now()
        sample_is_due = now - max(self._begun, self._sampled_at) >= self._stuck_ns // PROGRESS_CHECKS
        if self._progress is not None and sample_is_due:
            previous = self._last_progress
            self._last_progress = self._progress()
            self._sampled_at = now
            if self._last_progress not in (0, previous):  # work that cannot measure its progress always reports 0
                self._begun = now
        if (waited := self._engine.now() - self._begun) <= self._stuck_ns:
            return False
        self._alarms.sound(
            "stuck",
            "a method of the state machine has not returned for %.1f s (stuck_limit): this node gives up the "
            "leadership of the group until it returns, unless no other node can lead. Other groups go on", waited / 1e9,
        )  # fmt: skip
        self.state.set_hanging(True)
        self.suspend()
        # Resume delivery: the group must see any tombstone, and the engine trims only delivered values.
        self._resume_delivery()
        return True

    def apply(self, instance: int, chain: int, runs: Runs, settled: Settled) -> None:
        if instance != self.applied + 1:  # there is nothing to apply
            super().apply(instance, chain, runs, settled)
            return

        def done(results: list[Sequence[object]] | None, error: BaseException | None) -> None:
            self._has_instance = False
            if self.state.error is not None:
                return  # the group has stopped in the meantime, and has ended all calls
            if results is not None:
                self._finish_instance(instance, chain, results, settled)
                return
            assert error is not None
            self._handle_apply_error(instance, error, settled)

        apply = self.machines.apply if self.marked is None else partial(self.marked.apply_marked, chain)
        self._has_instance = True
        self.run(partial(self.timed, apply, instance, runs, on_worker=True), done)

    def visible_instances(self) -> int:
        return self.applied + (2 if self._has_instance else 1)  # a read waits for the present method

    def report_left_behind(self, seconds: float) -> None:
        if self.thread is None:  # only the applying thread hangs
            super().report_left_behind(seconds)
            return
        logger.error(
            "the node closes, but a method of %s has not returned within %g s. It still runs in its thread: do "
            "not use this state machine again", group_title(self.state.name), seconds,
        )  # fmt: skip


class StoringApplier(ThreadApplier):
    """The applier of a state on disk or in tables, without ``own_thread``. Only its restores run on a worker thread."""

    own_thread = False
    run = Applier.run
    apply = Applier.apply
    _has_backlog = False  # whether `admit` is working off a backlog of events in batches

    def restores_here(self, manifest: Manifest) -> bool:
        return manifest.raw_size <= SMALL_TABLES_BYTES and not self.machines.stored()

    def admit(self, events: Sequence[EngineEvent]) -> Sequence[EngineEvent]:
        """Returns the buffered events in batches. Applying the whole backlog of a long restore would block the node."""
        if self._has_backlog and not (self._deferred or self.applying):
            self._has_backlog = False
            self._resume_delivery()
        limit = len(events) + EVENTS_AFTER_RESTORE  # more than have arrived, so that the backlog shrinks
        admitted = super().admit(events)
        if len(admitted) > limit and not (self.applying or self.suspended):
            self._deferred = [*admitted[limit:]]
            self._has_backlog = True
            admitted = admitted[:limit]
        if self._has_backlog and not self.applying:
            self._engine.poke()
        return admitted

    def open_fast_path(self) -> None:
        if not self._has_backlog:
            super().open_fast_path()

    def _resume_delivery(self) -> None:
        if not self._has_backlog or self.state.hangs:
            super()._resume_delivery()
