"""The part of a group that takes proposals: it checks them, hands them to the engine, and ends those without a result."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Protocol

from paxos.engine._receiver import Receiver, plain_size
from paxos.errors import ConfigError, Diverged, NotAvailable, PaxosError, ValueTooLarge
from paxos.group.events import SETTLED, UNKNOWN
from paxos.group.group_status import in_group
from paxos.group.large_values import InOrder, LargeValues
from paxos.machine.statemachine import RESERVED, StateMachine, refuse_invalid
from paxos.system.records import SKIPS, SYSTEM
from paxos.tasks.completion import Completion, Many, Part, cuts, fail, nanoseconds

if TYPE_CHECKING:
    from paxos.engine._node_base import NodeBase
    from paxos.members.membership_changes import MembershipChanges
    from paxos.node.versions import Versions
    from paxos.system.agreed import Agreed

__all__ = ["LATE", "Proposing"]

LATE = 10**9  # if the engine has not ended a proposal this many ns after its time limit, the group does it


class Retried(Protocol):
    """A call with several attempts or steps."""

    def go(self) -> None: ...
    def end(self, error: PaxosError, /) -> None: ...


class Proposing(Receiver):
    """The base class of :class:`paxos.group.group.Group`, which sets the attributes. Any thread may call its methods."""

    __slots__ = (
        "_batch_bytes", "_batch_values", "_engine", "_machines", "_numbers", "_start", "_validating", "agreed",
        "changes", "closed", "error", "gone", "large", "later", "max_value", "name", "node_id", "retrying", "versions",
    )  # fmt: skip

    _batch_bytes: int
    _batch_values: int
    _engine: NodeBase
    _machines: dict[int, StateMachine]
    _numbers: itertools.count[int]
    _start: str
    _validating: set[int]
    agreed: Agreed
    changes: MembershipChanges
    closed: bool
    error: BaseException | None
    gone: Callable[[], PaxosError]
    large: LargeValues
    later: Callable[[float, Callable[[], object]], None]
    max_value: int
    name: str
    node_id: int
    retrying: dict[Retried, None]
    versions: Versions

    def now(self) -> int:
        """Returns the time of the node's steady clock in ns."""
        return self._engine.now()

    def unique(self) -> str:
        """Returns a text that no other call of this method returns in this group, on any node."""
        return f"{self._start} {next(self._numbers)}"

    def retry(self, call: Retried, seconds: float) -> None:
        """Continues a call later, on the applying thread. Ends it if the group is closed before."""

        def go() -> None:
            self.retrying.pop(call, None)
            call.go()

        self.retrying[call] = None
        self.later(seconds, go)
        if self.closed:  # `close` may have ended all calls before this one was added
            call.end(self.gone())

    def version_for(self, values: Sequence[bytes], machine: int) -> int:
        """Returns the version of the rules that values need. Raises an error if they must be commands, but are none."""
        taker = self._machines.get(machine)
        return 1 if taker is None or taker.commands_of is None else max(map(taker.refuse, values), default=1)

    def submit(self, completion: Completion, value: bytes, timeout: float, machine: int) -> None:
        """Hands one value to the engine. ``completion`` receives the result of the value, or an error.

        ``timeout`` is in seconds. Raises an error if the proposal is refused at once.
        """
        engine = self._engine
        try:
            if engine.submit_one(self, completion, value, timeout, machine):
                return
        except PaxosError as error:
            self.counted(error)
            raise
        if len(value) > self.max_value:
            raise self._too_large(value)
        if machine in self._validating:
            self.validate((value,), machine)
        if (refusal := self.refusal(machine)) is not None:
            raise self.counted(refusal)
        if len(value) > self.large.above:
            self.large.add(completion, bytes(value), engine.now() + nanoseconds(timeout), machine)
        else:
            self.hand_over(completion, (value,), engine.now() + nanoseconds(timeout), machine)

    def submit_many(self, completion: Completion, values: Sequence[bytes], timeout: float, machine: int) -> None:
        """Hands values to the engine, in chunks that fit into an instance.

        ``completion`` gets its result when the outcome of every value is known. ``timeout`` is in seconds.
        """
        if (refusal := self.refusal(machine)) is not None:
            raise self.counted(refusal)
        if values:
            try:
                self._engine.admit()  # raises an error at once if the engine takes no proposals now
            except PaxosError as error:
                self.counted(error)
                raise
        values = list(values)  # another thread may change the caller's list
        count, most = len(values), min(self.max_value, self._batch_bytes - 64, self.large.above)
        if (
            count <= self._batch_values and 0 < plain_size(values) <= most
        ):  # one chunk, so no loop over the values is needed
            self.validate(values, machine)
            self.hand_over(Part(Many(completion, count), 0, count), values, self.now() + nanoseconds(timeout), machine)
            return
        # Check all values before the first one is submitted. Otherwise an invalid value could end this call after other
        # values were submitted.
        values = [value if type(value) is bytes else memoryview(value).tobytes() for value in values]
        for value in values:
            if len(value) > self.max_value:
                raise self._too_large(value)
        self.validate(values, machine)
        many = Many(completion, len(values))
        if not values:
            completion.set_result([])
            return
        ends = cuts(values, self._batch_bytes - 64, self._batch_values, self.large.above)
        InOrder(self, many, values, ends, self._engine.now() + nanoseconds(timeout), machine).go_on()

    def hand_over(self, entry: Completion | Part, values: Sequence[bytes], deadline: int, into: int) -> None:
        """Hands values to the engine. ``deadline`` is a time of the engine in ns. ``entry`` receives the results."""
        with self.lock:
            if (refusal := self.refusal(into if into < RESERVED else None)) is not None:
                raise self.counted(refusal)
            begun = None if self.meter is None else self._engine.now()
            try:
                seq = self._engine.submit(into, values, deadline)
            except PaxosError as error:
                self.counted(error)
                raise
            self.waiting[seq] = entry, deadline, begun

    def validate(self, values: Sequence[bytes], machine: int) -> None:
        """Raises InvalidValue if the state machine refuses one of the values before they are proposed."""
        if machine in self._validating:
            refuse_invalid(self._machines[machine], values)

    def submit_record(self, completion: Completion, record: bytes, timeout: float, machine: int | None = None) -> None:
        """Hands a record for the system state machine to the engine. ``completion`` receives its answer.

        If the record contains a value, ``machine`` is the state machine for this value. ``timeout`` is in seconds.
        """
        if (refusal := self.refusal(machine)) is not None:
            raise self.counted(refusal)
        deadline = self._engine.now() + nanoseconds(timeout)
        if machine is not None and len(record) > self.large.above:
            self.large.add(completion, record, deadline, SYSTEM)
        else:
            self.hand_over(completion, (record,), deadline, SYSTEM)

    def mark(self) -> int:
        """Returns the part of the cluster's signature that each session id contains; 0: the cluster is not formed."""
        if self.closed:
            raise self.gone()
        return int(self._engine.status()["signature"][:8] or "0", 16)

    def _too_large(self, value: bytes) -> ValueTooLarge:
        return ValueTooLarge(f"value of {len(value)} bytes is above the limit of {self.max_value} (option max_value)")

    def refusal(self, machine: int | None, do: str = "propose") -> PaxosError | None:
        """Returns the error for proposals or reads if this node takes none for ``machine``, else None."""
        if self.closed:
            return self.gone()
        if self.changes.outside is not None:
            return self.changes.refusal(do)
        if self.error is not None:
            why = "differs from others" if isinstance(self.error, Diverged) else "has failed"
            error = NotAvailable(f"the state machine of this node {why} ({self.error!r}); {do} at another node")
            error.__cause__ = self.error
            return in_group(self, error)
        if machine is None or machine in self._machines:
            return None
        return ConfigError(f"there is no state machine {machine} in this group; it has {sorted(self._machines)}")

    def propose_skip(self, completion: Completion, record: bytes, deadline: int) -> None:
        """Proposes a record that decides to skip a value. A node with a failed state machine may do this, too."""
        with self.lock:
            seq = self._engine.submit(SKIPS, (record,), deadline)
            self.waiting[seq] = completion, deadline, None

    def _end_late(self, now: int) -> None:
        """Ends proposals whose time limit has passed long ago. The engine does this in time, unless its disk hangs."""
        # The copy is needed because `submit_one` adds callers without the lock.
        late = [seq for seq, (_, deadline, _) in self.waiting.copy().items() if deadline + LATE <= now]
        for seq in late:
            self._settle(seq, UNKNOWN)

    def _settle(self, seq: int, code: int) -> None:
        kind, text = SETTLED[code]
        with self.lock:
            entry = self.waiting.pop(seq, None)
        if entry is not None:
            fail(entry[0], self.counted(in_group(self, kind(text))))

    def _settle_all(self, make: Callable[[], PaxosError]) -> None:
        with self.lock:
            waiting, self.waiting = self.waiting, {}
        for entry, _, _ in waiting.values():
            fail(entry, self.counted(make()))
