"""The background work of a simulated node: timers, the threads of state machines, and the mirror."""

import itertools
from collections import deque
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from pathlib import Path
from typing import Any, Final

from paxos.config import Options
from paxos.errors import CheckpointFailed
from paxos.group.checkpoints.checkpoint_store import CheckpointStore
from paxos.group.checkpoints.maker import AppliedMachines, Made, Maker
from paxos.group.checkpoints.manifest import Manifest
from paxos.group.checkpoints.snapshot import Cut, Writing
from paxos.group.tasks.background import Background
from paxos.machine.statemachine import has_marks
from paxos.native.engine._node_engine import GroupEngine
from paxos.testing._sim import SimEngine, World

SECOND: Final = 1_000_000_000
#: The polling interval, in ns, while a method hangs.
HANG_CHECK_NS: Final = SECOND // 10

#: The seconds taken by successive functions that `snapshot` returns. The node applies later instances meanwhile.
FUNCTION_SECONDS: Final = (0.2, 0.002, 0.05, 1.0, 0.002)

#: While a simulated worker runs a method: the conditions that the method has given to ``hang_while``.
_hangs: Final[ContextVar[list[Callable[[], bool]]]] = ContextVar("hangs")


def hang_while(condition: Callable[[], bool]) -> None:
    """Call this in ``apply`` or ``snapshot`` of a simulated state machine with ``own_thread``.

    The rest of the method runs at once. But the node sees the method return only when ``condition()`` is false. Outside a
    simulated worker, this function does nothing.
    """
    _hangs.get([]).append(condition)


class SimBackground:
    """Does background work without threads: ``run`` calls each function immediately. Delays are in simulated time."""

    def __init__(self, world: World, handle: SimEngine) -> None:
        self.world = world
        self.handle = handle
        self.due: deque[Callable[[], object]] = deque()
        self.closed = False

    def run(self, work: Callable[[], Any], done: Callable[[Any, BaseException | None], object]) -> None:
        try:
            result, error = work(), None
        except Exception as caught:
            result, error = None, caught
        self.soon(lambda: done(result, error))

    def later(self, seconds: float, call: Callable[[], object]) -> None:
        self.world.call_at(self.handle.free_at() + int(seconds * SECOND), lambda: self.soon(call))

    def watch(self, seconds: float, call: Callable[[], object]) -> Callable[[], object]:
        return lambda: None  # no simulated call blocks

    def soon(self, call: Callable[[], object]) -> None:
        if not self.closed:
            self.due.append(call)
            self.handle.group(0).poke()

    def deliver(self) -> None:
        while self.due:
            self.due.popleft()()

    def close(self) -> None:
        self.closed = True
        self.due.clear()


class SimWorkers:
    """Runs the methods of state machines with ``own_thread``. Each takes simulated time, during which the node keeps running."""

    #: The durations of successive methods, in seconds. Some are long enough for timers and messages to interleave.
    WORK_SECONDS: Final = (0.0001, 0.0001, 0.001, 0.0001, 0.0001, 0.0001, 0.02)

    def __init__(self, background: SimBackground, takes: Sequence[float] = WORK_SECONDS) -> None:
        self._background = background
        self._takes = itertools.cycle(takes)

    def run(self, work: Callable[[], Any], done: Callable[[Any, BaseException | None], object]) -> None:
        # The state changes halfway through the method's duration, so a concurrent reader may see either state.
        half = next(self._takes) / 2
        hangs: list[Callable[[], bool]] = []
        background, world = self._background, self._background.world

        def call() -> object:
            token = _hangs.set(hangs)
            try:
                return work()
            finally:
                _hangs.reset(token)

        def worked(result: object, error: BaseException | None) -> None:
            if not background.closed and any(condition() for condition in hangs):
                world.call_at(world.now + HANG_CHECK_NS, lambda: worked(result, error))  # does not wake the node
            else:
                background.later(half, lambda: done(result, error))

        background.later(half, lambda: background.run(call, worked))

    def close(self, seconds: float) -> None:
        """Does nothing: no simulated method runs while other code does."""

    def run_all(self, calls: Sequence[Callable[[], object]], seconds: float) -> None:
        for call in calls:
            call()


class SimMaker(Maker):
    """Makes checkpoints in a simulated child process. Faults make the process slow down, hang or die.

    The state is written when the process starts, because a checkpoint must not include later instances. The rest of the work
    takes simulated time.
    """

    def __init__(
        self,
        node: SimBackground,
        options: Options,
        engine: GroupEngine,
        store: CheckpointStore,
        background: Background,
        applied: AppliedMachines,
        directory: Path,
    ) -> None:
        super().__init__(engine, store, background, SimWorkers(node, FUNCTION_SECONDS), applied, directory)
        self._node = node
        self._paced_rate, self._in_child = options.checkpoint_rate, options.mirror
        self._job: tuple[Writing, Made] | None = None
        self.takes = 0  # ns that the child process works for each checkpoint
        self.hangs_since: int | None = None  # from this time on, the child process does nothing
        self.dies = False  # whether the next child process ends before its work is done

    @property
    def hanging(self) -> bool:
        """Whether there is a child process that does nothing."""
        return self._job is not None and self.hangs_since is not None

    @property
    def in_child(self) -> bool:
        return self._job is not None

    def slow_down(self, takes: int) -> None:
        """Makes the child process work for ``takes`` ns on each checkpoint."""
        self.takes = takes

    def hang(self) -> None:
        """Makes the current child process hang, or the next one if none is running."""
        self.hangs_since = self._node.world.now

    def die(self) -> None:
        """Makes the current or next child process die before its work is done."""
        self.dies = True

    def needs_mirror(self, newest: Manifest | None) -> bool:
        calm = not (self.takes or self.dies or self._paced_rate) and self.hangs_since is None
        on_disk = any(has_marks(machine) for machine in self._applied.by_id.values())
        return self._in_child and not calm and not on_disk

    def make(self, cut: Cut, done: Made, newest: Manifest | None, *, in_process: bool) -> None:
        rate = self._paced_rate
        if in_process:
            super().make(cut, done, newest, in_process=in_process)
            return
        writing = Writing(self._store, cut)
        try:
            writing.take(self._applied.by_id)
            writing.fill()
        except BaseException:
            writing.abort()
            raise
        self._job = job = writing, done
        paced = newest.stored / rate if rate and newest is not None else 0.0
        self._background.later(self.takes / SECOND + paced, lambda: self._finish(job))

    def _finish(self, job: tuple[Writing, Made]) -> None:
        """Ends the checkpoint after the child process has worked long enough."""
        if self._job is not job or self.hangs_since is not None:
            return
        if self.dies:
            self.dies = False
            self.break_off("SIGKILL has ended the child process")
            return
        self._job = None
        writing, done = job

        def finish() -> Manifest:
            with writing:
                return self._store.verify_or_remove(writing.commit())

        self._background.run(finish, done)

    def progress(self) -> tuple[int, int]:
        if self._job is None:  # without a child process, a snapshot that hangs must stall as in a real node
            return super().progress()
        return self._node.world.now if self.hangs_since is None else self.hangs_since, 0

    def break_off(self, why: str) -> None:
        super().break_off(why)
        if self._job is None or self._node.closed:  # the child process ends with its node
            return
        (writing, done), self._job = self._job, None
        self.hangs_since = None

        def end() -> Manifest:
            writing.abort()
            raise CheckpointFailed(why)

        self._background.run(end, done)
