"""The writes that this node makes in one group: checks them, hands them to the engine, and fails those that get no result.

This is etcd's ``Propose`` with its table of waiting callers. The engine forwards a proposal to the leader. This module never
retries after an error; paxos.node.calls.execute does.

    submit, submit_many --> hand_over --> _admit --+----------------------+--> _send --> engine; the caller is in ``waiting``
    submit_batch, submit_record ------------^      +--> AdmissionQueue ---+
                                                        only under load

A caller leaves ``waiting`` once: with its results (``answer_all`` of the compiled base class), with the engine's error
(``settle``), long after its deadline (``end_late``), or because the group has stopped (``end_all``). OutcomeUnknown and
StateMachineFailed mean that the value may still take effect. Most single values skip the steps of the chart: on the *fast path*,
``submit_one`` submits them in compiled code. Large values go through large_values.py, which splits them.

A *chunk* is a list of values that are chosen together or not at all. The engine numbers it (``seq``). ``into`` or ``machine`` is
the id of the state machine that gets it. A *record* is a value of the library itself, and a *piggyback* record waits for
another proposal. A *completion* is the caller's future. In a *typed* group only the leader runs the calls, and proposes their
changes as a *write set*; see :class:`RequestProposals`.
"""

import contextlib
import itertools
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, ClassVar, Final

from paxos.config import Options
from paxos.errors import (
    DiskFull,
    InvalidValue,
    NodeClosed,
    NotAvailable,
    OutcomeUnknown,
    Overloaded,
    PaxosError,
    ValueTooLarge,
)
from paxos.group.calls._batches import CallCollector
from paxos.group.calls._caller import Numbers
from paxos.group.calls._reads import Read
from paxos.group.calls.admission_queue import AdmissionQueue, Chunk, Priority
from paxos.group.calls.deadlines import not_run_in_time
from paxos.group.calls.large_values import InOrder, LargeValueBudget, LargeValues
from paxos.group.calls.slow_calls import Course, SlowCalls, SlowCommand
from paxos.group.life_cycle.group_state import GroupState, node_closed
from paxos.group.system.answers import AnswerCode
from paxos.group.system.caller_table import MOST_VALUES
from paxos.group.system.records import ASK_TIME, CALLS_ID, EMPTY, REQUESTS, SKIPS_ID, SYSTEM_ID, GiveBack, ValuePart
from paxos.group.tasks.background import Background
from paxos.group.tasks.completion import (
    FOREVER_NS,
    NOBODY,
    ChunkCompletion,
    Completion,
    Many,
    Uncancellable,
    cuts,
    fail,
    in_batches,
    nanoseconds,
)
from paxos.group.tasks.runner import Future, run_call
from paxos.machine.calls import label_of, validated
from paxos.machine.choice import Choice
from paxos.machine.statemachine import (
    FIRST_RESERVED_ID,
    StateMachine,
    command_check,
    stores_state,
    urgent_calls,
)
from paxos.native.engine._node_engine import GroupEngine
from paxos.native.engine._receiver import Callers, raw_size
from paxos.native.engine.engine_events import UNKNOWN_CODE

#: A write set waits as long as its node leads. If one gave up, all later ones would be void.
WRITE_SET_DEADLINE_NS: Final = 10 * FOREVER_NS
#: The code for a proposal with a skipped value. The engine itself never reports this code.
SKIPPED_CODE: Final = -1
#: The errors of proposals that have ended without results, by the code in their event.
SETTLED: Final[dict[int, tuple[type[PaxosError], str]]] = {
    1: (NotAvailable, "no leader was reached in time, or the leader was too busy; the value was not executed"),
    2: (Overloaded, "the leader's queue is full; the value was not executed"),
    4: (DiskFull, "the disks of too many nodes are full; the value was not executed"),
    UNKNOWN_CODE: (
        OutcomeUnknown,
        "the time limit passed, the leader changed or this node fetched a checkpoint during the call; "
        "it may have been applied, or may be applied later",
    ),
    SKIPPED_CODE: (
        OutcomeUnknown,
        "an operator has skipped this value, or one that was proposed together with it. Read the state before you try again",
    ),
}
#: If the engine has not ended a proposal this many ns after its deadline, the group ends it.
LATE_NS: Final = 10**9
#: The values of a chunk stay this far below the size limit of an instance, which leaves space for headers.
_HEADROOM_BYTES: Final = 64
_URGENT: Final = Priority.URGENT
_CLOSING: Final = "this node is closing"
#: On free-threaded Python, a thread gives up the GIL while it waits for the lock of a dict. So `submit_one` is not atomic there.
FREE_THREADED: Final = "t" in sys.abiflags


class Proposals(Callers):
    """The proposals that were made at this node for one group. The ``submit`` methods may be called on any thread.

    ``machines`` are the user's state machines. ``run_id`` is unique among all runs of all nodes. The timers of
    ``background`` must also run during a slow ``apply``.
    """

    _CALLS_ARE_REQUESTS: ClassVar[bool] = False

    # A node may have thousands of groups. Slots pack the attributes into few cache lines.
    __slots__ = (
        "_engine",
        "_names",
        "_next_scan_at",
        "_options",
        "_piggyback",
        "_state",
        "_urgent",
        "_why_refusing",
        "background",
        "choice",
        "collector",
        "keyed",
        "large",
        "machines",
        "numbers",
        "slow",
    )

    def __init__(
        self,
        engine: GroupEngine,
        state: GroupState,
        machines: Mapping[int, StateMachine],
        options: Options,
        run_id: str,
        budget: LargeValueBudget,
        background: Background,
        slow: SlowCalls,
    ) -> None:
        super().__init__(slow.meter)
        self.slow = slow
        self._engine = engine
        self._state = state
        self.background = background
        self.machines, self.choice = machines, Choice(machines)
        self._options = options
        self.max_wait = nanoseconds(options.max_wait)
        self._urgent = urgent_calls(machines.values())  # the prefixes of the calls that admission control never delays
        self._next_scan_at = 0  # the time of the next scan for overdue proposals
        self._why_refusing: str | None = None  # why this node refuses values for the user's state machines
        self._piggyback: tuple[Completion, bytes] | None = None  # a record to piggyback on the next proposal
        self._names = map(f"{run_id} {{}}".format, itertools.count())
        self.large = LargeValues(
            self, engine, state.node_id, run_id, budget, background, are_requests=self._CALLS_ARE_REQUESTS
        )
        #: The open batch of ``execute``, and the numbers of all batches; see :mod:`paxos.node.calls.execute`.
        self.collector, self.numbers = CallCollector(shared=not FREE_THREADED), Numbers()
        #: The open batch of calls with keys.
        self.keyed = CallCollector(shared=not FREE_THREADED)
        self.machine = next(iter(machines))  # the state machine whose values may take the fast path
        self.submit_one = engine.submit_one
        self.gather = engine.node.gather  # the submissions between gather(True) and gather(False) go out together
        # A thread holds the lock from the submission of a proposal until the proposal is in `waiting`. So the applying
        # thread always finds the proposal there.
        self.lock = threading.Lock()
        self.follow_state()

    @property
    def max_value(self) -> int:
        """The maximum size of a value in bytes."""
        return self._options.max_value

    @property
    def submit_calls(self) -> Callable[..., int]:
        """The method of the engine that takes a batch of calls."""
        return self._engine.submit

    def any_in_flight(self) -> bool:
        """Returns whether a proposal waits for its outcome. May be called on any thread."""
        return bool(self.waiting) or self.queue is not None

    def follow_state(self) -> None:
        """Enables or disables the fast path to match the group's state, which the fast path does not check itself."""
        fast = self._state.serves and self._why_refusing is None and self._piggyback is None
        limit = min(self.max_value, self.large.above) if fast else -1  # the largest size in bytes; -1: no fast path
        self.batch_limit = limit
        self.fast_limit = -1 if FREE_THREADED or self.machine in self.choice.validating else limit

    def refuse_values(self, why: str | None) -> None:
        """Makes new values fail with DiskFull; the library's own records still pass. ``why=None`` accepts values again."""
        self._why_refusing = _CLOSING if self.closing else why
        self.follow_state()

    def begin_close(self) -> None:
        """Refuses new values and records. Proposals in flight still get their results."""
        self.refuse_values(_CLOSING)

    @property
    def closing(self) -> bool:
        return self._why_refusing is _CLOSING

    def _refusal(self, machine: int | None) -> PaxosError | None:
        """Returns the error that refuses a new value for ``machine`` (None: a library record), or None if it is accepted."""
        refusal, why = self._state.refusal(machine), self._why_refusing
        if refusal is None and why is _CLOSING:  # the library's own tasks still run, and do not expect NodeClosed
            return NotAvailable(_CLOSING) if machine is None else node_closed()
        if refusal is None and machine is not None and why is not None:
            return self._state.explain(DiskFull(why))
        return refusal

    def unique(self) -> str:
        """Returns a text that no other call of this method returns in this group, on any node."""
        return next(self._names)

    def check_commands(self, values: Sequence[bytes], machine: int) -> None:
        """Raises an error if the state machine takes only commands, and one of the values is not a command."""
        if (target := self.machines.get(machine)) is not None and target.commands_of is not None:
            command_check(target)(values)

    def takes_all(self, values: Sequence[bytes], machine: int, head_bytes: int) -> bool:
        """Whether all values of a batch are acceptable as they are. If so, the caller need not check them one by one."""
        try:
            self.check_commands(values, machine)
        except InvalidValue:
            return False
        return not self.validates(machine) and max(map(len, values)) <= self.max_value - head_bytes

    def submit(self, completion: Completion, value: bytes, timeout: float, machine: int) -> None:
        """Hands one value to the engine. ``completion`` receives the result of the value, or an error.

        ``timeout`` is in seconds. Raises an error if the proposal is refused at once.
        """
        engine = self._engine
        try:
            if self.submit_one is not None and engine.submit_one(self, completion, value, timeout, machine):
                return
        except PaxosError as error:
            self.counted(error)
            raise
        if len(value) > self._options.max_value:
            raise self._too_large(value)
        if machine in self.choice.validating:
            (value,) = self.validate((value,), machine)
        if (refusal := self._refusal(machine)) is not None:
            raise self.counted(refusal)
        if self.large.splits(value):
            self.large.add(completion, bytes(value), engine.now() + nanoseconds(timeout), machine)
        else:
            self.hand_over(completion, (value,), engine.now() + nanoseconds(timeout), machine)

    def submit_many(self, completion: Completion, values: Sequence[bytes], timeout: float, machine: int) -> None:
        """Hands values to the engine, in chunks that fit into an instance.

        ``completion`` gets its result when the outcome of every value is known. ``timeout`` is in seconds.
        """
        if (refusal := self._refusal(machine)) is not None:
            raise self.counted(refusal)
        if values:
            try:
                self._engine.admit()  # raises an error at once if the engine takes no proposals now
            except PaxosError as error:
                self.counted(error)
                raise
        values = list(values)  # another thread may change the caller's list
        if machine in self.choice.validating:
            values = list(self.validate(self._checked_bytes(values), machine))
        self._submit_values(completion, values, timeout, machine)

    def _submit_values(self, completion: Completion, values: list[bytes], timeout: float, machine: int) -> None:
        count = len(values)
        most_bytes = min(self.max_value, self._options.tuning.batch_bytes - _HEADROOM_BYTES, self.large.above)
        # If all values fit into one chunk, no loop over them is needed.
        if count <= self._options.tuning.batch_values and 0 < raw_size(values) <= most_bytes:
            self.hand_over(
                ChunkCompletion(Many(completion, count), 0, count),
                values,
                self._engine.now() + nanoseconds(timeout),
                machine,
            )
            return
        values = self._checked_bytes(values)
        many = Many(completion, len(values))
        if not values:
            completion.set_result([])
            return
        ends = cuts(
            values,
            self._options.tuning.batch_bytes - _HEADROOM_BYTES,
            self._options.tuning.batch_values,
            self.large.above,
        )
        InOrder(self, many, values, ends, self._engine.now() + nanoseconds(timeout), machine).propose_next()

    def _checked_bytes(self, values: Sequence[bytes]) -> list[bytes]:
        """Returns the values as bytes. Checks all sizes first, so that the call cannot fail after a partial submission."""
        values = [value if type(value) is bytes else memoryview(value).tobytes() for value in values]
        for value in values:
            if len(value) > self._options.max_value:
                raise self._too_large(value)
        return values

    def hand_over(self, entry: Completion | ChunkCompletion, values: Sequence[bytes], deadline: int, into: int) -> None:
        """Hands values to the engine. ``deadline`` is on the engine's clock, in ns. ``entry`` receives the results."""
        if into != SYSTEM_ID:
            self._admit(entry, values, deadline, into, values, Priority.SINGLE_ATTEMPT)
        else:
            # Admission control counts no call for the parts of a large value. Only the record that joins them makes work.
            calls = () if values[0].startswith(ValuePart.PREFIX) else values
            self._admit(entry, values, deadline, into, calls, Priority.NEW)

    def _admit(
        self, entry: Completion | ChunkCompletion, values: Sequence[bytes], deadline: int, into: int, calls: Sequence[bytes],
        priority: Priority, is_cancelled: Callable[[], bool] = bool,
    ) -> None:  # fmt: skip
        """Sends a chunk, or lets it wait for capacity. For the parameters, see :class:`Chunk`."""
        if self._urgent and calls and all(map(self._is_urgent, calls)):
            priority = Priority.URGENT
        now, is_urgent = self._engine.now(), priority is _URGENT
        chunk = Chunk(entry, values, deadline, into, calls, priority, now, is_cancelled)
        with self.lock:
            try:
                if is_urgent or not calls or self.may_skip_queue(deadline - now):
                    self._send(chunk, is_urgent)
                else:
                    self._enqueue(chunk)
            except PaxosError as error:
                self.counted(error)
                raise

    def _is_urgent(self, call: bytes) -> bool:
        return call.startswith(self._urgent)

    def _enqueue(self, chunk: Chunk) -> None:
        chunk.values = list(map(bytes, chunk.values))  # the caller may change a bytearray
        if self._urgent and any(map(self._is_urgent, chunk.calls)):
            chunk.priority = Priority.BEGUN  # some of its calls are urgent, so the chunk may wait, but is not shed
        if self.queue is None:
            self.queue = AdmissionQueue(
                self, self._engine, self.background, self._options.tuning, self._send_queued, self._CALLS_ARE_REQUESTS
            )
        self.queue.add(chunk)

    def _send_queued(self, chunk: Chunk) -> None:
        if (refusal := self._refusal(self.machine)) is not None:  # the node may have begun to close since
            raise refusal
        self._send(chunk, is_admitted=True)

    def _send(self, chunk: Chunk, is_admitted: bool) -> None:
        """Submits a chunk, and registers its caller. Hold the lock. ``is_admitted``: the engine must not refuse it for load."""
        if (refusal := self._state.refusal(chunk.into if chunk.into < FIRST_RESERVED_ID else None)) is not None:
            raise refusal
        begun = self.meter.call_begins(chunk.arrived_at)
        seq = (self._submit if self._piggyback is None else self._submit_with_piggyback)(chunk, is_admitted)
        self.add_waiting(seq, chunk.entry, chunk.deadline, begun, len(chunk.calls))

    def _submit(self, chunk: Chunk, is_admitted: bool) -> int:
        return self._engine.submit(chunk.into, chunk.values, chunk.deadline, is_admitted)

    def _submit_with_piggyback(self, chunk: Chunk, is_admitted: bool) -> int:
        assert self._piggyback is not None
        (completion, record), deadline = self._piggyback, chunk.deadline
        self.gather(True)
        try:
            seq = self._submit(chunk, is_admitted)
            with contextlib.suppress(PaxosError):  # the record then waits for another proposal
                self.add_waiting(
                    self._engine.submit(SYSTEM_ID, (record,), deadline, is_admitted=True), completion, deadline
                )
                self._piggyback = None
                self.background.soon(self.follow_state)
        finally:
            self.gather(False)
        return seq

    def add_piggyback(self, completion: Completion, record: bytes) -> None:
        """Proposes a record together with the next proposal of this node, so that it needs no log write of its own."""
        self._piggyback = completion, record
        self.follow_state()

    def withdraw_piggyback(self) -> bytes | None:
        """Withdraws and returns the record of ``add_piggyback``. Returns None if no record is waiting."""
        if self._piggyback is None:
            return None
        with self.lock:
            piggyback, self._piggyback = self._piggyback, None
        self.follow_state()
        return None if piggyback is None else piggyback[1]

    def validate(self, values: Sequence[bytes], machine: int, head: int = 0) -> Sequence[bytes]:
        """Returns the values to propose: the state machine may replace them. Raises InvalidValue if it refuses one.

        The record of ``execute`` will add ``head`` bytes to each value. Raises ValueTooLarge if a value is then too large.
        """
        if machine not in self.choice.validating:
            return values
        values = validated(self.machines[machine], values)
        if (size := max(map(len, values), default=0)) > self.max_value - head:
            less = f", less {head} bytes for the record of execute()" if head else ""
            raise ValueTooLarge(
                f"validate() has returned a value of {size} bytes, which is above the limit of {self.max_value - head} "
                f"(option max_value{less}). Nothing was written"
            )
        return values

    def submit_record(self, completion: Completion, record: bytes, timeout: float) -> None:
        """Proposes a record of the library, which load never refuses. ``completion`` receives its answer."""
        if (refusal := self._refusal(None)) is not None:
            raise self.counted(refusal)
        self._admit(completion, (record,), self._engine.now() + nanoseconds(timeout), SYSTEM_ID, (), Priority.URGENT)

    def submit_batch(
        self, completion: Completion, batch: list[bytes], timeout: float, machine: int, calls: Sequence[bytes],
        priority: Priority, is_cancelled: Callable[[], bool],
    ) -> None:  # fmt: skip
        """Proposes a record with its only call, or a record and then its ``calls``. The completion needs ``set_results``."""
        if (refusal := self._refusal(machine)) is not None:
            raise self.counted(refusal)
        deadline = self._engine.now() + nanoseconds(timeout)
        if len(batch) == 1 and self.large.splits(batch[0]):
            self.large.add(completion, batch[0], deadline, SYSTEM_ID)
        else:
            into = SYSTEM_ID if len(batch) == 1 else CALLS_ID
            self._admit(completion, batch, deadline, into, calls, priority, is_cancelled)

    @property
    def chunk_limits(self) -> tuple[int, int]:
        """The maximum numbers of bytes and of values that one submission should have."""
        tuning = self._options.tuning
        return min(tuning.batch_bytes - _HEADROOM_BYTES, self.large.above), tuning.batch_values

    def validates(self, machine: int) -> bool:
        """Returns whether a state machine has a method ``validate``."""
        return machine in self.choice.validating

    def submit_cluster_record(self, completion: Completion, record: bytes, timeout: float) -> None:
        """Like ``submit_record``, for a record about the cluster. The first group applies these even after it has failed."""
        if self._state.follows_cluster:
            self._submit_unchecked(completion, record, self._engine.now() + nanoseconds(timeout), SYSTEM_ID)
        else:
            self.submit_record(completion, record, timeout)

    async def commit(self, record: bytes, deadline: int) -> Any:
        """Proposes a record about the cluster, and returns its answer. ``deadline`` is on the engine's clock, in ns."""
        answer: Future[Any] = Future()
        self.submit_cluster_record(answer, record, max(deadline - self._engine.now(), 0) / 1e9)
        try:
            await answer.wait()
        except PaxosError as closing:
            if not answer.done():
                raise OutcomeUnknown(f"{closing}, while a call was in flight") from closing
        return answer.result()

    def _too_large(self, value: bytes) -> ValueTooLarge:
        return ValueTooLarge(f"value of {len(value)} bytes is above the limit of {self.max_value} (option max_value)")

    def propose_unapplied(self, completion: Completion, record: bytes, deadline: int) -> None:
        """Proposes a skip or a tombstone. These records bypass the state machines, so even a failed node may propose them."""
        self._submit_unchecked(completion, record, deadline, SKIPS_ID)

    def _submit_unchecked(self, completion: Completion, record: bytes, deadline: int, into: int) -> None:
        """Proposes a record in any state of the group, even while the node closes."""
        with self.lock:
            seq = self._engine.submit(into, (record,), deadline, is_admitted=True)
            self.add_waiting(seq, completion, deadline)

    def propose_timestamp(self, timeout: float) -> None:
        """Proposes an empty record, so that the leader adds a timestamp to the log. Nobody waits for the result."""
        self.submit_cluster_record(NOBODY, EMPTY, timeout)

    def request_write_set(self, completion: Completion, timeout: float, record: bytes = ASK_TIME) -> None:
        """Asks the leader of a typed group for a write set, which advances the time and runs the timers that are due."""
        if (refusal := self._refusal(None)) is not None:
            raise refusal
        deadline = self._engine.now() + nanoseconds(timeout)
        with self.lock:
            seq = self._engine.submit_request(SYSTEM_ID, (record,), deadline, is_admitted=True)
            self.add_waiting(seq, completion, deadline)

    def begin_scan_if_due(self, now: int) -> bool:
        """Returns whether it is time for :meth:`end_late`. If so, schedules the next scan."""
        if due := now >= self._next_scan_at:
            self._next_scan_at = now + LATE_NS
        return due

    def end_late(self, now: int) -> None:
        """Fails proposals that are long past their deadline. Normally the engine times them out, but not if its disk hangs."""
        # The copy is needed because `submit_one` adds callers without the lock. On free-threaded Python 3.14, the method
        # `copy` of a dict with many deleted keys waits for its own lock, and all callers would queue behind it.
        late = [seq for seq, entry in dict(self.waiting).items() if entry[1] + LATE_NS <= now]  # [1]: the deadline
        for seq in late:
            self.settle(seq, UNKNOWN_CODE)

    def settle(self, seq: int, code: int) -> None:
        """Fails the proposal ``seq``. ``code`` comes from the engine's event, and selects the error."""
        error_type, text = SETTLED[code]
        with self.lock:
            entry = self.pop_waiting(seq)
        if entry is not None:
            caller, _, called_at = entry[:3]  # `called_at` is None if the call is not timed
            fail(caller, self.counted(self._state.explain(error_type(text))))
            if called_at is not None and _is_call(caller):
                self.call_failed("write", called_at, getattr(caller, "values", ()))

    def end_all(self, make: Callable[[], PaxosError]) -> None:
        """Ends each waiting proposal with a new error."""
        with self.lock:
            waiting = [self.pop_waiting(seq) for seq in list(self.waiting)]
        for entry, *_ in filter(None, waiting):
            fail(entry, self.counted(make()))
        if (queue := self.queue) is not None:
            queue.end(lambda: self._state.refusal(self.machine) or make())

    def close(self) -> None:
        """Ends all waiting proposals, because the group was closed."""
        self.end_all(lambda: OutcomeUnknown(f"{self._state.gone()} while the call was in flight"))
        self.large.close(self._state.gone)
        self.collector.close()
        self.keyed.close()

    # -- slow calls. The compiled code calls these methods only if a duration exceeds a threshold of the meter.

    def _own_thread(self) -> bool:
        return any(machine.own_thread for machine in self.machines.values())

    def slow_apply(
        self, begun: int, ended: int, name: str = "", calls: int = 0, time: int = 0, row: tuple[int, str] | None = None
    ) -> None:
        if 2 * time < ended - begun:  # no single command dominates, as with a disk commit or many different commands
            name, calls, time, row = "apply", 1, ended - begun, None
        self.slow.ran(SlowCommand(self._state.name, name, calls, time / 1e9, row), ended, on_worker=self._own_thread())

    def note_run(self, begun: int, ended: int) -> None:
        """Notes when this node has made the write set whose callers it answers next."""
        self.slow.note_run(self._state.name, begun, ended)

    def slow_write(
        self, caller: object, called: int, moment: int, taken: int, begun: int, ended: int, now: int
    ) -> None:
        if _is_call(caller):
            ran = self.slow.run_since(self._state.name, called)
            course = Course(
                moment, taken, begun, ended, getattr(caller, "gathered", 0), ran, getattr(caller, "values", ())
            )
            self.slow.answered(self._state.name, "write", called, course, now, alone=self._engine.alone)

    def slow_queries(self, machine: int, queries: Sequence[object], begun: int, ended: int) -> None:
        owner = self.machines[machine].commands_of
        names = {label_of(owner, query) for query in queries}
        name = (len(names) == 1 and names.pop()) or "read"
        self.slow.ran(SlowCommand(self._state.name, name, len(queries), (ended - begun) / 1e9), ended, on_worker=False)

    def slow_read(self, read: Read, begun: int, ended: int) -> None:
        course = Course(read.moment, read.taken, begun, ended, calls=read.queries)
        if read.local:  # even a local read must wait while another thread uses the state machines
            shared = self._own_thread() or any(map(stores_state, self.machines.values()))
            course = Course(None, read.begun if shared else begun, begun, ended, calls=read.queries)
        self.slow.answered(self._state.name, "read", read.begun, course, ended, alone=self._engine.alone)

    def call_failed(self, kind: str, called: int, calls: Sequence[object]) -> None:
        """Notes that a "write" or a "read" has ended without a result."""
        self.slow.failed(self._state.name, kind, called, calls, on_worker=self._own_thread())


class RequestProposals(Proposals):
    """The proposals of a typed group. Its calls go as *requests* to the Python code of the leader, and not into the log."""

    _CALLS_ARE_REQUESTS = True

    __slots__ = ()

    def __init__(self, *parts: Any) -> None:
        super().__init__(*parts)
        self.submit_one = None

    @property
    def submit_calls(self) -> Callable[..., int]:
        return self._engine.submit_request

    def _submit(self, chunk: Chunk, is_admitted: bool) -> int:
        into, values = chunk.into, chunk.values
        if into != SYSTEM_ID or values[0].startswith(REQUESTS):
            return self._engine.submit_request(into, values, chunk.deadline, is_admitted)
        return self._engine.submit(into, values, chunk.deadline, is_admitted)  # another record of the library

    def _submit_values(self, completion: Completion, values: list[bytes], timeout: float, machine: int) -> None:
        size, count = self.chunk_limits
        send = partial(self._propose_commands, self._engine.now() + nanoseconds(timeout), machine)
        run_call(
            in_batches(self._checked_bytes(values), size, min(count, MOST_VALUES), send), Uncancellable(completion)
        )

    async def _propose_commands(self, deadline: int, machine: int, values: list[bytes], is_rest: bool) -> list[object]:
        """Sends one batch, and returns the results of the commands that the leader has run.

        The leader may run only a prefix. ``in_batches`` then sends the others again. ``is_rest``: this is not the first batch.
        """
        if is_rest and self._engine.now() >= deadline:
            raise self.counted(not_run_in_time())
        answer: Future[list[object]] = Future()
        entry = ChunkCompletion(Many(answer, len(values)), 0, len(values))
        self._admit(entry, values, deadline, machine, values, Priority.BEGUN if is_rest else Priority.SINGLE_ATTEMPT)
        return [each for each in await answer if each is not AnswerCode.NOT_RUN]

    def propose_timestamp(self, timeout: float) -> None:
        self.request_write_set(NOBODY, timeout)


def _is_call(caller: object) -> bool:
    """Returns whether an application call waits for this proposal, rather than only the library itself."""
    return caller.caller is not None if isinstance(caller, Future) else caller is not NOBODY


def give_back(engine: GroupEngine, receipts: list[bytes], *, has_run: bool) -> None:
    """At the leader: ends requests without a write set. Each receipt identifies a request to the node that has sent it."""
    if receipts:
        with contextlib.suppress(NodeClosed):  # the next leader ends them
            engine.submit_write_set(GiveBack(0 if has_run else len(receipts)).encode(), receipts, WRITE_SET_DEADLINE_NS)
