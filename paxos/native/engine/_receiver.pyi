"""The fast path: from the caller of a proposal to the engine, and from the engine to the state machine."""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from typing_extensions import disjoint_base

from paxos.machine._checksums import Tally
from paxos.native.engine._meter import Meter
from paxos.native.engine._running import RunningCall
from paxos.native.engine._timeline import Timeline
from paxos.native.engine.engine_events import GivenRequest, Intake, Settled

__test__: dict[str, str]
type _AfterValues = Callable[[int, int, list[bytes], list[object]], object]

def json_records(runs: Sequence[tuple[int, list[bytes]]]) -> list[tuple[int, bytes]]:
    """Returns the library's rare records in an instance, each with its reserved id. Most instances have none."""

def raw_size(values: list[Any]) -> int:
    """Returns the number of bytes that the values take in a chunk, or -1 unless they all have the type ``bytes``."""

@disjoint_base
class Callers:
    """The callers that wait for the proposals of one group. This is the native part of ``Proposals``."""

    def __init__(self, meter: Meter = ...) -> None: ...
    #: Values for ``machine`` of up to this many bytes take the fast path. -1: no value takes it.
    fast_limit: int
    #: The same limit for a batch of ``execute``, including its record. Its values were checked, and may be for any state machine.
    batch_limit: int
    #: The id of the first state machine.
    machine: int
    #: The engine's ``submit_one``. None: the first state machine takes only commands, so its values need a check.
    submit_one: Callable[[Callers, Any, bytes, float, int], bool] | None
    #: The engine's ``gather``.
    gather: Callable[[bool], None]
    #: By the number of the chunk: its caller, the deadline in ns, the time of the call if the meter times it, and its calls.
    #: While the instance waits on the general path, its first entry also has two fields of ``Course``.
    waiting: dict[int, tuple[Any, int, int | None, int, *tuple[int, ...]]]
    #: A thread holds this lock while it adds a caller to ``waiting``.
    lock: Any
    #: The option in ns, and the engine's ``distance``.
    max_wait: int
    distance: int
    #: The ``AdmissionQueue`` while calls must pass through it, else None.
    queue: Any
    @property
    def in_flight(self) -> int:
        """The number of the user's calls in ``waiting``."""
    @property
    def call_ns(self) -> float:
        """The mean time of this node's recent commands at the leader, or of its values in ``apply``. 0: not known."""
    @property
    def batch_calls(self) -> int:
        """The number of such calls that a batch should have."""
    def note_work(self, calls: int, ns: int) -> None:
        """Notes that calls of this node have taken so long. Those of other nodes may be of quite another kind."""
    def window_ns(self, timeout_ns: float) -> float:
        """Returns how much work may be in flight ahead of a call with this timeout."""
    def may_skip_queue(self, timeout_ns: float) -> bool: ...
    def add_waiting(self, seq: int, caller: Any, deadline: int, begun: int | None = None, calls: int = 0) -> None: ...
    def pop_waiting(self, seq: int) -> tuple[Any, int, int | None, int, *tuple[int, ...]] | None: ...
    @property
    def meter(self) -> Meter:
        """If the meter has limits, a subclass needs ``slow_apply``, ``slow_write``, ``slow_queries`` and ``slow_read``."""
    def counted[E: BaseException](self, error: E) -> E:
        """Counts a proposal that ends with this error. Returns the error."""
    def submit_fast_path(self, completion: Any, value: object, timeout: float, machine: int) -> bool:
        """Proposes bytes that need no check. Returns False if the value needs checks. Raises Overloaded."""
    def answer_all(
        self, results: Sequence[Sequence[object]], settled: Settled, receiver: Receiver | None = None
    ) -> None:
        """Answers the callers whose proposals an instance contains. ``receiver`` has just applied the instance with ``timed``."""

@disjoint_base
class CallAccounting:
    """Counts, times and checksums the calls of a group. This is the native part of ``Replication``: each value is one call."""

    def add_results(self, tally: Tally, instance: int, machine: int, results: list[object]) -> None:
        """Adds the results of ``apply_batch`` to the checksum that the nodes compare."""

@disjoint_base
class Receiver:
    """Applies chosen values without calls of Python code of this library. This is the native part of ``Applier``.

    Only the applying thread may change the fields.
    """

    def __init__(
        self, callers: Callers, timeline: Timeline, tally: Tally, accounting: CallAccounting, machine: int,
        after_values: _AfterValues | None, running: RunningCall,
    ) -> None:  # fmt: skip
        """``tally`` gets all results. The fast path takes only values with the id ``machine``."""
    intake: Intake
    @property
    def fast_path(self) -> bool: ...
    @property
    def suspended(self) -> bool: ...
    def close_fast_path(self) -> None:
        """Makes the next instances arrive as events."""
    #: True while a method of the state machines is running.
    applying: bool
    #: The last instance that all state machines have applied.
    applied: int
    #: The chain checksum after the instance ``applied``, or None if it is not known.
    chain: int | None
    #: A state machine may have applied this instance before the process started, but no later one.
    since: int
    #: For how many ns this process has applied instances of the group.
    busy: int
    #: The id of the first state machine.
    machine: int
    #: The method of the only state machine. None: all values take the general path.
    apply_batch: Callable[[int, Sequence[bytes]], Sequence[object]] | None
    callers: Callers
    running: RunningCall
    #: The table of callers, with the methods ``enter`` and ``leave``. None: batches of ``execute`` take the general path.
    calls: Any
    #: Called with the steady time of each timestamped instance, before its values are applied. None: no keys and no timer.
    after_stamp: Callable[[int], object] | None
    #: Called after each instance with its number, chain checksum, values and results. None: no timer, and no marks.
    after_values: _AfterValues | None
    def timed[R, T](self, apply: Callable[[int, R], T], instance: int, runs: R, on_worker: bool = False) -> T:
        """Returns ``apply(instance, runs)``, and tells the meter how long it took. ``on_worker``: on another thread."""
    def give_requests_to(self, inbox: deque[GivenRequest], ask_for_turn: Callable[[], object]) -> None:
        """Lets the fast path append requests to ``inbox``, and call ``ask_for_turn`` while some wait."""
    def timed_calls[R, T](self, work: Callable[[R], T], argument: R) -> T:
        """Returns ``work(argument)``, which runs calls at the leader. Tells the meter of slow commands."""
    def raised(
        self, instance: int, values: list[bytes], position: int | None, error: BaseException, settled: Settled
    ) -> None:
        """Called after the state machine could not apply an instance on the fast path.

        ``values`` includes the records. ``position`` is the index of the value that caused the error, if it is known.
        ``settled`` lists the callers that still wait.
        """
