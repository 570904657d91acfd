"""Proposes large values in parts, so that a log write of one group never delays the other groups for long.

All groups of a node share one log. ``Proposals`` passes each value above a size limit to :class:`LargeValues`. A group's large
values wait in a queue at the node, and only the first one is in flight:

    queued --> parts in flight, a window at a time --> all parts chosen --> JOIN record in flight --> result
       |                    |                                                      |
       +--------------------+--> an error: certainly not executed                  +--> an error: as for any other proposal

The whole value is applied at the position of the JOIN record, or not at all (rule 36). So if something fails before that record
is proposed, the value was certainly not executed. The JOIN record also carries the first slice of the value; the parts carry the
other slices. :mod:`paxos.group.system.part_table` explains how the nodes join them.

The window adapts to the latency of the parts, like a congestion window; see ``_adjust_window``.
"""

import contextlib
import hashlib
import threading
from collections import deque
from collections.abc import Callable, Sequence, Sized
from dataclasses import dataclass
from typing import Final, Protocol

from paxos.errors import NotAvailable, OutcomeUnknown, Overloaded, PaxosError, Refused
from paxos.group.system.answers import Answer, AnswerCode
from paxos.group.system.records import SYSTEM_ID, JoinParts, ValuePart
from paxos.group.tasks.background import Background
from paxos.group.tasks.completion import NOBODY, ChunkCompletion, Completion, Many, complete, fail
from paxos.group.tasks.runner import Future, run_call

#: Values of more than this many bytes are split into parts.
LARGE_VALUE_BYTES: Final = 1 << 20
#: The size of a part in bytes.
PART_BYTES: Final = 1 << 17
#: The number of parts that a node proposes at the same time. More parts make the log writes longer. So the number rises
#: only in two cases: to MORE_PARTS while parts take more than SLOW_PART_NS, and to MOST_PARTS while the value may miss its time
#: limit. A node with several groups uses PARTS_BESIDE_OTHERS instead of PARTS_AT_ONCE, because all its groups wait for these
#: writes.
PARTS_AT_ONCE: Final = 2
PARTS_BESIDE_OTHERS: Final = 1
MORE_PARTS: Final = 16
MOST_PARTS: Final = 64
SLOW_PART_NS: Final = 50_000_000
#: The link is saturated if a part takes this many ns longer than the fastest part. More parts would only delay other values.
QUEUED_NS: Final = 10**9
#: Seconds before the retry of a part that was refused because too many proposals were waiting.
RETRY_SECONDS: Final = 0.05
#: The time limit in ns of the record that removes the parts of an abandoned value.
CLEAN_UP_NS: Final = 5 * 10**9


class LargeValueBudget:
    """Limits the bytes and the pace of the large values of a node. All methods may be called on any thread.

    At most ``most`` bytes may wait. ``groups`` are the groups that run on the node. With ``parts=(a, b)``, values of more than
    ``a`` bytes travel in parts of ``b`` bytes.
    """

    def __init__(self, most: int, groups: Sized, parts: tuple[int, int] | None = None) -> None:
        self.above, self.part_size = parts or (LARGE_VALUE_BYTES, PART_BYTES)
        self._most = most
        self._groups = groups
        self._bytes = 0
        self._lock = threading.Lock()

    @property
    def at_once(self) -> int:
        """The number of parts that a group proposes at the same time, unless parts are slow or the deadline is near."""
        return PARTS_BESIDE_OTHERS if len(self._groups) > 1 else PARTS_AT_ONCE

    def for_write_sets(self) -> LargeValueBudget:
        """Returns a budget for a leader, which sends one large write set at a time."""
        return _WriteSetBudget(0, self._groups, (self.above, self.part_size))

    def reserve(self, size: int) -> None:
        """Reserves ``size`` bytes, or raises Overloaded. A value is always accepted if no other large value is waiting."""
        with self._lock:
            if self._bytes and self._bytes + size > self._most:
                raise Overloaded(f"large values of {self._bytes} bytes wait at this node already: try again later")
            self._bytes += size

    def release(self, size: int) -> None:
        with self._lock:
            self._bytes -= size


class _WriteSetBudget(LargeValueBudget):
    @property
    def at_once(self) -> int:
        """All writes of a group wait for its write set. So as many bytes travel together as in a write set without parts."""
        return max(self.above // self.part_size, PARTS_AT_ONCE)


class _Engine(Protocol):
    def admit(self) -> None: ...
    def now(self) -> int: ...


class _Proposals(Protocol):
    """The part of :class:`paxos.group.calls.proposals.Proposals` that this module needs."""

    large: LargeValues

    def counted(self, error: PaxosError) -> PaxosError: ...
    def hand_over(
        self, entry: Completion | ChunkCompletion, values: Sequence[bytes], deadline: int, into: int
    ) -> None: ...


class InOrder:
    """Proposes the values of a ``propose_many`` call in order. ``ends`` divides the values into chunks; see
    :func:`paxos.group.tasks.completion.cuts`."""

    def __init__(
        self,
        proposals: _Proposals,
        many: Many,
        values: Sequence[bytes],
        ends: Sequence[int],
        deadline: int,
        machine: int,
    ) -> None:
        self._proposals = proposals
        self._many = many
        self._values = values
        self._ends = deque(ends)
        self._deadline = deadline
        self._machine = machine
        self._proposed = 0

    def propose_next(self, error: PaxosError | None = None) -> None:
        """Proposes the next chunks, up to the next large value. Later chunks must wait until that value's parts are chosen.

        ``error`` is the error of the last large value. Raises an error if no value at all was proposed.
        """
        start = self._proposed
        try:
            while self._ends and error is None:
                start, self._proposed = self._proposed, self._ends.popleft()
                part = ChunkCompletion(self._many, start, self._proposed - start)
                if part.count == 1 and self._proposals.large.splits(self._values[start]):
                    self._proposals.large.add(
                        part, self._values[start], self._deadline, self._machine, self.propose_next
                    )
                    return
                self._proposals.hand_over(part, self._values[start : self._proposed], self._deadline, self._machine)
        except Refused as refusal:
            if start == 0:
                raise
            error = refusal
        if error is not None and start < len(self._values):
            self._many.fail(start, len(self._values) - start, error)


@dataclass(slots=True, eq=False)
class _Large:
    """A large value that this node proposes."""

    entry: Completion | ChunkCompletion  # receives the result or the error
    value: memoryview
    deadline: int
    machine: int
    on_join: Callable[[PaxosError | None], object] | None  # see `LargeValues.add`; None once it was called
    ordered: bool  # whether other values are proposed right after the JOIN record; if so, the JOIN must not be retried
    number: int  # with the node's id, it identifies the value in its records
    parts: int  # the number of parts, excluding the first slice of the value, which the JOIN record carries
    unproposed: deque[int]  # the indexes of the parts that must still be proposed
    window: int  # the largest number of parts in flight
    quickest: int = 1 << 63  # the latency of the fastest part so far, in ns
    in_flight: int = 0  # a number of records
    join_proposed: bool = False

    def may_miss(self, now: int, took: int) -> bool:
        """Whether the value may miss its deadline if each part continues to take ``took`` ns."""
        rounds = len(self.unproposed) // self.window + 1
        return now + 3 * took * rounds > self.deadline  # with a safety factor of 3


class LargeValues:
    """The large values that wait at this node for one group. The node proposes one after the other.

    All methods may be called on any thread. ``run_id`` is unique among all runs of all nodes. ``are_requests``: the values are
    requests to the leader of a typed group. In the methods, ``index`` names a record: a part, or the JOIN record if it is None.
    """

    def __init__(
        self,
        proposals: _Proposals,
        engine: _Engine,
        node_id: int,
        run_id: str,
        budget: LargeValueBudget,
        background: Background,
        *,
        are_requests: bool = False,
    ) -> None:
        self._are_requests = are_requests
        self._proposals = proposals
        self._engine = engine
        self._lock = threading.Lock()
        self._queue: list[_Large] = []  # only the first value is in flight
        # Parts that an earlier process has proposed may still arrive. So each run starts at a different number.
        self._number = int.from_bytes(hashlib.blake2b(run_id.encode(), digest_size=8).digest(), "little")
        self._node_id = node_id
        self.budget = budget
        self._background = background
        #: Values of more than ``above`` bytes are split into parts of ``part_size`` bytes.
        self.above, self.part_size = budget.above, budget.part_size

    def splits(self, value: bytes) -> bool:
        """Whether a value must travel in parts. A request does not, because it is never written to a log."""
        return len(value) > self.above and not self._are_requests

    def add(
        self,
        entry: Completion | ChunkCompletion,
        value: bytes,
        deadline: int,
        machine: int,
        on_join: Callable[[PaxosError | None], object] | None = None,
    ) -> None:
        """Proposes a value of more than ``part_size`` bytes. ``entry`` receives the result, or an error.

        ``deadline`` is on the engine's clock, in ns. ``on_join`` is called once: after the JOIN record was proposed, or with the
        error if the value fails earlier. Raises an error if the node accepts no proposals now.
        """
        self._engine.admit()
        try:
            self.budget.reserve(len(value))
        except Overloaded as error:
            self._proposals.counted(error)
            raise
        parts = (len(value) - 1) // self.part_size  # all slices except the first
        with self._lock:
            self._number = (self._number + 1) % (1 << 64)
            large = _Large(
                entry=entry, value=memoryview(value), deadline=deadline, machine=machine, on_join=on_join,
                ordered=on_join is not None, number=self._number, parts=parts, unproposed=deque(range(parts)),
                window=self.budget.at_once,
            )  # fmt: skip
            self._queue.append(large)
            waits = self._queue[0] is not large
        if waits:
            seconds = (deadline - self._engine.now()) / 1e9
            if seconds < 10**6:  # otherwise there is no time limit
                self._background.later(max(seconds, 0), lambda: self._expire(large))
        else:
            self._propose_next(large)

    def _expire(self, large: _Large) -> None:
        """Fails a value that is still queued at its deadline. The engine enforces the deadline of the value in flight."""
        with self._lock:
            waits = large in self._queue and self._queue[0] is not large
        if waits:
            self._finish_value(large, NotAvailable("other large values took too long, so the value was not executed"))

    def _propose_next(self, large: _Large | None) -> None:
        """Proposes the next records of a value. If the value fails, continues with the next queued value."""
        while large is not None:
            index, on_join = None, None
            with self._lock:
                if not self._queue or self._queue[0] is not large or large.join_proposed:
                    return
                if large.unproposed:
                    if large.in_flight >= large.window:
                        return
                    index = large.unproposed.popleft()
                else:
                    if large.in_flight > 0:  # the JOIN record waits until all parts are chosen
                        return
                    large.join_proposed = True
                    on_join, large.on_join = large.on_join, None
                large.in_flight += 1
            try:
                self._propose(large, index)
            except BaseException as error:
                with self._lock:
                    large.in_flight -= 1
                    if index is None:
                        large.join_proposed = False
                        large.on_join = on_join
                # If even the first part is refused, the caller gets Overloaded at once, as for a small value.
                if isinstance(error, Overloaded) and index != 0 and self._schedule_retry(large, index):
                    return
                if not isinstance(error, PaxosError):  # such as Ctrl-C
                    refusal = NotAvailable(f"{error!r} has ended the call, so the value was not executed")
                    self._propose_next(self._finish_value(large, refusal))
                    raise
                large = self._finish_value(large, error)
            else:
                if on_join is not None:
                    on_join(None)

    def _propose(self, large: _Large, index: int | None) -> None:
        node = self._node_id
        start = 0 if index is None else (index + 1) * self.part_size
        data = large.value[start : start + self.part_size]
        if index is None:
            record = JoinParts(node, large.number, large.parts, large.machine, data).encode()
        else:
            record = ValuePart(node, large.number, index, data).encode()
        answer: Future[object] = Future()
        waiter = self._await_outcome(large, index, answer)
        run_call(waiter, NOBODY)  # before submitting, so that the applying thread handles even an instant answer
        try:
            self._proposals.hand_over(answer, (record,), large.deadline, SYSTEM_ID)
        except PaxosError:
            waiter.close()
            raise

    def _schedule_retry(self, large: _Large, index: int | None) -> bool:
        """Schedules a retry of a record that was refused with Overloaded. Returns False if the deadline is too close."""
        if self._engine.now() + RETRY_SECONDS * 1e9 >= large.deadline:
            return False
        with self._lock:
            if index is not None:
                large.unproposed.appendleft(index)
            large.window = 1
        self._background.later(RETRY_SECONDS, lambda: self._propose_next(large))
        return True

    async def _await_outcome(self, large: _Large, index: int | None, outcome: Future[object]) -> None:
        """Handles the outcome of part ``index``, or of the JOIN record if ``index`` is None. The JOIN yields the result."""
        begun = self._engine.now()
        try:
            answer = await outcome
        except Exception as failure:
            # The traceback would keep the value in memory.
            self._handle_record_error(large, index, failure.with_traceback(None))
            return
        if isinstance(answer, Answer) and answer.code is AnswerCode.LOST:
            error = NotAvailable("parts of the value were lost, so it was not executed: try again")
            self._propose_next(self._finish_value(large, error))
        elif index is None:
            if isinstance(large.entry, ChunkCompletion):
                large.entry.many.put(large.entry.start, [answer])
            else:
                complete(large.entry, answer)
            self._propose_next(self._finish_value(large, None))
        else:
            now = self._engine.now()
            took = now - begun
            with self._lock:
                large.in_flight -= 1
                self._adjust_window(large, now, took)
            self._propose_next(large)

    def _adjust_window(self, large: _Large, now: int, took: int) -> None:
        """Changes the window by at most one, after a part has taken ``took`` ns. The caller holds the lock."""
        large.quickest = min(large.quickest, took)
        if took > large.quickest + QUEUED_NS:  # the link is saturated
            large.window = max(large.window - 1, 1)
        elif large.may_miss(now, took):
            large.window = min(large.window + 1, MOST_PARTS)
        elif took <= SLOW_PART_NS:  # all is well: move one step towards the normal size
            large.window = max(large.window - 1, min(large.window + 1, self.budget.at_once))
        elif large.window < MORE_PARTS:  # the latency is high, but the link is not saturated
            large.window += 1

    def _handle_record_error(self, large: _Large, index: int | None, error: BaseException) -> None:
        """Retries a record that was refused with Overloaded, if possible. Otherwise fails the value."""
        may_retry = index is not None or not large.ordered
        if isinstance(error, Overloaded) and may_retry:
            with self._lock:
                large.in_flight -= 1
                large.join_proposed = False
            if self._schedule_retry(large, index):
                return
        if index is not None and not isinstance(error, Refused):
            # The part may be chosen, but no JOIN record will follow.
            cause, error = error, NotAvailable("not all parts of the value were chosen in time, so it was not executed")
            error.__cause__ = cause
        self._propose_next(
            self._finish_value(large, error if isinstance(error, PaxosError) else OutcomeUnknown(repr(error)))
        )

    def _finish_value(self, large: _Large, error: PaxosError | None) -> _Large | None:
        """Removes a value from the queue, and reports ``error`` if there is one. If it was in flight, returns the next value."""
        with self._lock:
            if large not in self._queue:
                return None  # the outcome of another record has already removed the value
            first = self._queue[0] is large
            self._queue.remove(large)
            following = self._queue[0] if first and self._queue else None
            on_join, large.on_join = large.on_join, None
        self.budget.release(len(large.value))
        if error is not None:
            if first and not large.join_proposed:
                self._discard_parts(large)
            fail(large.entry, error)
            if on_join is not None:
                on_join(error)
        return following

    def _discard_parts(self, large: _Large) -> None:
        """Proposes a JOIN record that makes all nodes discard the parts of an abandoned value, even if some are missing."""
        record = JoinParts(self._node_id, large.number, 0, large.machine, large.value[:1]).encode()
        with contextlib.suppress(PaxosError):
            self._proposals.hand_over(NOBODY, (record,), self._engine.now() + CLEAN_UP_NS, SYSTEM_ID)

    def close(self, gone: Callable[[], PaxosError]) -> None:
        """Fails the remaining values when the group closes. They are waiting for timers that will never fire."""
        for large in self._queue.copy():
            self._finish_value(large, gone())
