"""Accepts reads, and answers them.

:class:`paxos.group.calls.reads.Reads` adds the questions to the leader, and the time limits.
"""

import threading
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any, final

from typing_extensions import disjoint_base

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
    def local(self) -> bool:
        """Whether the read waits for no other node."""
    @property
    def moment(self) -> int:
        """When the engine had the read index and all its instances; see ``Meter.unpack``. 0: not known."""
    @property
    def taken(self) -> int:
        """When Python took the read index from the engine."""

@disjoint_base
class WaitingReads:
    """A subclass defines ``_ask()``, ``_ask_soon()``, ``_hold()`` and ``_expire_at(deadline)``. Their caller holds the lock."""

    _engine: GroupEngine
    _state: GroupState
    #: Protects the queues of reads.
    _lock: threading.Lock
    #: The reads that wait for the next question to the leader.
    _new: list[Read]
    #: The questions under way, the oldest first. Each entry is (time of the question, token, reads).
    _asked: list[tuple[int, int, list[Read]]]
    #: The reads that wait until this node has applied all instances below their read index. Each entry is (time of the
    #: question, read index, reads). Groups share one object while it is empty, so replace an empty queue before you add to it.
    _ready: deque[tuple[int, int, deque[Read]]]
    #: The stale reads, which the present state can answer.
    _now: deque[Read]
    _waiting: int
    running: RunningCall
    _timer_at: int | None

    def __init__(
        self,
        engine: GroupEngine,
        state: GroupState,
        machines: Mapping[int, StateMachine],
        known: Callable[[], int],
        unproven: Callable[[], bool],
        callers: Callers,
    ) -> None: ...
    @property
    def _callers(self) -> Callers: ...
    def _note_index(self, reads: list[Read]) -> None:
        """Gives ``reads`` the times of the newest read index."""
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
        count: Callable[[Sequence[object]], None] | None = None,
    ) -> None:
        """Accepts a read. ``completion`` later receives the answer or an error.

        ``timeout`` and ``max_staleness`` are in seconds. ``at_once`` allows an answer within this call. Set it only on
        the applying thread, between two instances. Raises the same errors as :meth:`paxos.Node.read`.

        ``count`` gets the answers in parts, as they are made. It may end the read with an error before they fill the memory.
        """

    def ready(self) -> bool:
        """Whether ``answer`` may have something to do."""

    def answer(self) -> None:
        """Answers reads that the present state can answer, up to a limit. Do not call this while ``apply`` runs.

        One callback of the event loop wakes all their tasks.
        """
