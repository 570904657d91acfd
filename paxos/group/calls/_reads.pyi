"""Accepts reads, and answers them.

:class:`paxos.group.calls.reads.Reads` adds the questions to the leader, and the time limits.
"""

import threading
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any, final

from typing_extensions import disjoint_base

from paxos.group.calls._run_queue import QueuedWork, RunQueue
from paxos.group.life_cycle.group_state import GroupState
from paxos.group.tasks.completion import Completion
from paxos.machine.statemachine import StateMachine
from paxos.native.engine._node_engine import GroupEngine
from paxos.native.engine._receiver import Callers
from paxos.native.engine._running import RunningCall

__test__: dict[str, str]

#: The largest number of waiting calls. Further calls are refused.
MAX_WAITING_READS: int
#: The largest number of queries to answer before the event loop can run other tasks.
#: The woken tasks then send the next question, while this node answers the other reads.
READS_AT_ONCE: int
#: The time slice for the queries of a group. After this many ns, the other groups and the event loop get their turn.
SLICE_NS: int

@final
class ReadProgress:
    """How far a read with several queries has come."""

    @property
    def position(self) -> int:
        """The number of instances that were applied when the read last paused."""
    @property
    def paused_at(self) -> int:
        """When the read paused for the first time."""
    def __iter__(self) -> ReadProgress: ...
    def __next__(self) -> object: ...
    def restart(self) -> None:
        """Forgets all answers."""

@final
class Read:
    """One call of ``read`` or ``read_many``."""

    @property
    def completion(self) -> Completion: ...
    @property
    def machine(self) -> int: ...
    @property
    def deadline(self) -> int: ...
    @property
    def begun(self) -> int: ...
    @property
    def queries(self) -> Sequence[object]: ...
    @property
    def same_state(self) -> bool: ...
    @property
    def progress(self) -> ReadProgress:
        """Use it only for a paused read."""
    @property
    def local(self) -> bool:
        """Whether the read waits for no other node."""
    @property
    def moment(self) -> int:
        """When the engine had the read index and all its instances; see ``Meter.unpack``. 0: not known."""
    @property
    def taken(self) -> int:
        """When Python took the read index from the engine."""

@disjoint_base
class WaitingReads(QueuedWork):
    """A subclass defines ``_ask()``, ``_ask_soon()``, ``_hold()`` and ``_expire_at(deadline)``. Their caller holds the lock.

    It also defines ``_resume(read)``, which returns whether the paused read goes on.
    """

    _engine: GroupEngine
    _state: GroupState
    #: Protects the queues of reads.
    _lock: threading.Lock
    #: The reads that wait for the next question to the leader.
    _new: list[Read]
    #: The questions in flight, the oldest first. Each entry is (time of the question, token, reads).
    _asked: list[tuple[int, int, list[Read]]]
    #: The reads that wait until this node has applied all instances below their read index. Each entry is (time of the
    #: question, read index, reads). Groups share one object while it is empty, so replace an empty queue before you add to it.
    _ready: deque[tuple[int, int, deque[Read]]]
    #: Like ``_ready``, for the linearizable reads without queries. Each entry has one read.
    _barriers: deque[tuple[int, int, deque[Read]]]
    #: The stale reads, which the present state can answer. A paused read is the first of them.
    _now: deque[Read]
    _waiting: int
    running: RunningCall
    _timer_at: int | None
    slice_ns: int
    known: Callable[[], int]
    unverified: Callable[[], bool]
    #: Called when the run queue gives the reads their turn. None: the group is closed.
    on_turn: Callable[[], object] | None

    def __init__(
        self,
        engine: GroupEngine,
        state: GroupState,
        machines: Mapping[int, StateMachine],
        known: Callable[[], int],
        unverified: Callable[[], bool],
        callers: Callers,
        run_queue: RunQueue,
    ) -> None: ...
    @property
    def _callers(self) -> Callers: ...
    def _note_index(self, asked_at: int, index: int, reads: list[Read]) -> None:
        """Lets ``reads`` wait for their read index, and gives them its times. The caller must hold the lock."""
    @property
    def answered(self) -> int:
        """The number of queries that were answered so far."""

    def submit(
        self,
        completion: Completion,
        queries: Sequence[Any],
        single: bool,
        machine: int,
        consistency: str,
        max_staleness: float | None,
        timeout: float,
        at_once: bool = False,
        count: Callable[[int, Sequence[object]], int] | None = None,
        same_state: bool = True,
        reader: Callable[[], object] | None = None,
    ) -> None:
        """Accepts a read. ``completion`` later receives the answer or an error.

        ``timeout`` and ``max_staleness`` are in seconds. ``at_once`` allows an answer within this call. Set it only on
        the applying thread, between two instances. Raises the same errors as :meth:`paxos.Node.read`.

        ``count`` gets the size of the answers so far and the next answers, and returns the new size. It may end the read with an
        error before they fill the memory. Without ``same_state``, later queries may see later instances.
        For a single query, ``reader`` may compute the answer in place of the state machine.
        """

    def paused(self) -> Read | None:
        """Returns the read that has run only some of its queries. There is at most one."""

    def ready(self) -> bool:
        """Whether ``answer`` may have something to do."""

    def answer_in_turn(self) -> None:
        """Like ``answer``. But if the node runs many queries, the reads first wait for their turn in the run queue."""

    def run(self, until: int) -> bool: ...
    def answer(self) -> None:
        """Answers reads that the present state can answer, for one time slice. Do not call this while ``apply`` runs.

        One callback of the event loop wakes all their tasks.
        """
