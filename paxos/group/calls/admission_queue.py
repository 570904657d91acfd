"""Admission control: calls wait at their node while the state machine of their group has enough to do (rule 91).

    a call --> in flight: at the leader, or chosen and not applied yet --> its answer
       |           ^
       |           |  when half of the window is free
       +--> AdmissionQueue --> Overloaded, if the expected wait exceeds the time that is left

The *window* is the work that a node may have in flight: the number of calls times their recent cost. So the leader's queue stays
short, and each node gets an equal share of it. A call in this queue was certainly not executed.

The waiting calls may be much cheaper than the recent ones. So the estimate refuses nothing until some call has really waited for
half of the timeout. No burst that needs less can then fail, whatever its calls are.

The queue cannot know when a caller will cancel its call. If that is sooner than the wait, it would run each call just too late.
So it drops cancelled calls, and each of them lets some new calls go to the front.

A *chunk* is one submission, with one or more calls. The leader of a typed group runs calls for one time *slice* per write set. If
that splits a batch, its *rest* comes back here as a BEGUN chunk. So does the retry of a call *in doubt* (unknown outcome).

Slow disks and links are the subject of native/engine/_admission.pxd. They never fill the window, because waiting costs no work.
"""

import enum
import math
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final

import msgspec

from paxos.config import Tuning
from paxos.errors import NotAvailable, Overloaded, PaxosError, Refused
from paxos.group.calls.deadlines import batch_length, not_run_in_time
from paxos.group.system.answers import Answer, AnswerCode
from paxos.group.tasks.background import Background
from paxos.group.tasks.completion import ChunkCompletion, Completion, fail
from paxos.native.engine._node_engine import GroupEngine
from paxos.native.engine._receiver import Callers

#: Seconds between two looks at the deadlines.
POLL_SECONDS: Final = 0.05
#: A sample of the queue's speed ends after this many ns of work. The queue keeps so many samples.
SAMPLE_NS: Final = 200_000_000
KEPT_SAMPLES: Final = 5
#: An empty queue keeps what it has measured for this many ns after its last refusal.
LINGER_NS: Final = 10**9
#: The expected wait may take this share of the time that is left. Without a margin, every second call would be late.
WAIT_SHARE: Final = 0.75
#: After a new batch, begun calls get at most so many slices in a row.
DEBT_FACTOR: Final = 8
#: A new batch with more slices is a *list*. It waits for begun lists, until these have run so many times its own calls.
LIST_FACTOR: Final = 2
#: The rest of a list may need so many ns to come back from its client. A leader reads its sockets only between two slices.
REST_NS: Final = 500_000_000
#: Each cancelled call lets so many new calls pass the queue. So all of them pass while a tenth of the callers give up.
PASSING_FACTOR: Final = 10

_NO_PROGRESS: Final = "the calls before this one have got no answer in time; the value was not executed"


class Priority(enum.Enum):
    """What load may do to a chunk."""

    #: It neither waits here, nor is it refused: a record of the library, or the renewal of a lease.
    URGENT = enum.auto()
    #: It takes turns with new calls, until its deadline: the rest of a split batch, or a call in doubt.
    BEGUN = enum.auto()
    #: It is refused if it would miss its deadline.
    NEW = enum.auto()
    #: It is also refused if it would wait longer than ``max_wait``.
    SINGLE_ATTEMPT = enum.auto()


class Chunk(msgspec.Struct):
    """The ``values`` of one submission for the id ``into``. ``calls`` are the user's calls in them. Times are in ns."""

    entry: Completion | ChunkCompletion
    values: Sequence[bytes]
    deadline: int
    into: int
    calls: Sequence[bytes]
    priority: Priority
    arrived_at: int
    #: Whether the callers have given up, and no other attempt can run their calls.
    is_cancelled: Callable[[], bool] = bool
    size_class: int = 0  # of a list: the number of binary digits of its length


def is_hopeless(error: BaseException) -> bool:
    """Whether the queue has refused a call, so that a retry would not be in time either."""
    return hasattr(error, "_is_hopeless")


def _hopeless(error: PaxosError) -> PaxosError:
    vars(error)["_is_hopeless"] = True  # not a subclass, because callers and clients get this very error
    return error


class AdmissionQueue:
    """The waiting chunks of one group. It exists only under load, as ``callers.queue``. ``callers.lock`` protects it.

    ``send`` hands a chunk to the engine, or raises its error. ``splits``: the leader may run only a part of a batch.
    """

    def __init__(
        self,
        callers: Callers,
        engine: GroupEngine,
        background: Background,
        tuning: Tuning,
        send: Callable[[Chunk], None],
        splits: bool,
    ) -> None:
        self._callers = callers
        self._engine = engine
        self._background = background
        self._tuning = tuning
        self._send, self._splits = send, splits
        self._begun: deque[Chunk] = deque()
        self._new: deque[Chunk] = deque()
        self._lists: deque[Chunk] = deque()
        self._rest_due_at = self._credit_of_lists = 0  # the calls of split batches earn it, and each new list spends it
        self._calls = self._bytes = 0
        self._credit_of_new = 0  # so many new calls go before the next begun one
        self._may_pass = 0  # so many new calls go to the front
        self._longest_waits_ns: dict[int, int] = {}  # by `Chunk.size_class`
        self._lingers_until = 0
        self._samples: deque[float] = deque(maxlen=KEPT_SAMPLES)
        self._sample_begun_at = self._answered_at = 0
        self._sample_ns = 0.0
        #: The time that passes for each ns of work. Other nodes, groups and timers make it more than 1. 0: not measured yet.
        self._slowdown = 0.0
        self._will_advance = False
        background.later(POLL_SECONDS, self._poll)

    @property
    def batch_calls(self) -> int:
        """The number of calls that the next batch should have."""
        return batch_length(self._callers.batch_calls, self._calls)

    # -- arrivals

    def add(self, chunk: Chunk) -> None:
        """Sends or queues a chunk, or raises its error. The caller must hold the lock."""
        is_list, is_next = self._is_list(chunk), not (self._begun or self._next_queue())
        if is_list:
            chunk.size_class = len(chunk.calls).bit_length()
            is_next = is_next and not (self._lists or self._must_wait(chunk))
        if chunk.priority is Priority.BEGUN:
            self._rest_due_at = 0
        if is_next and self._has_capacity(chunk):
            if is_list:
                self._credit_of_lists = 0
            self._send(chunk)
            return
        if chunk.priority is Priority.BEGUN:
            self._begun.append(chunk)
        else:
            self._check_new(chunk)
            if self._may_pass > 0 and not is_list:
                self._may_pass -= len(chunk.calls)
                self._new.appendleft(chunk)
            else:
                (self._lists if is_list else self._new).append(chunk)
        self._count(chunk, 1)

    def _is_list(self, chunk: Chunk) -> bool:
        is_long = len(chunk.calls) > LIST_FACTOR * self._callers.batch_calls
        return is_long and chunk.priority is Priority.NEW and self._splits

    def _must_wait(self, new_list: Chunk) -> bool:
        """Whether a begun list goes first. Lists that took turns under overload would all end half done."""
        has_rest = bool(self._begun) or self._engine.now() < self._rest_due_at
        return has_rest and self._credit_of_lists < LIST_FACTOR * len(new_list.calls)

    def _longest_wait_ns(self, chunk: Chunk) -> int:
        """Returns the longest wait that says something about this chunk. A longer list waits longer on purpose."""
        return max([ns for size, ns in self._longest_waits_ns.items() if size <= chunk.size_class], default=0)

    def _check_new(self, chunk: Chunk) -> None:
        passed = 0 if self._is_list(chunk) else sum([len(each.calls) for each in self._lists])
        wait = self._expected_wait(self._calls - passed, chunk)
        if (error := self._refusal(chunk, wait, chunk.arrived_at)) is not None:
            raise error
        if chunk.priority is Priority.SINGLE_ATTEMPT:
            if wait > self._callers.max_wait and 2 * self._longest_wait_ns(chunk) > self._callers.max_wait:
                self._lingers_until = chunk.arrived_at + LINGER_NS
                raise _too_long(wait, f"max_wait={self._callers.max_wait / 1e9:g} s")
            if len(self._new) >= self._tuning.max_pending or self._bytes >= self._tuning.max_pending_bytes:
                raise Overloaded(f"{self._calls} writes are waiting already: try again later, or write less at once")

    def _expected_wait(self, ahead: int, chunk: Chunk) -> float:
        """Returns the ns until a call, or a whole list, behind so many queued calls has its answer. 0: not known."""
        # A list gets a second margin, because a late one wastes all its work.
        own = len(chunk.calls) / WAIT_SHARE if self._is_list(chunk) else 1
        return (self._callers.in_flight + ahead + own) * self._callers.call_ns * self._slowdown

    def _refusal(self, chunk: Chunk, wait_ns: float, now: int) -> PaxosError | None:
        """Refuses a chunk if it would be late, and some call has really waited for half of this chunk's timeout."""
        left_ns = max(chunk.deadline - now, 0)
        if wait_ns <= WAIT_SHARE * left_ns or 2 * self._longest_wait_ns(chunk) <= chunk.deadline - chunk.arrived_at:
            return None
        self._lingers_until = now + LINGER_NS
        return _hopeless(
            _too_long(wait_ns, f"{WAIT_SHARE:.0%} of the {left_ns / 1e9:.1f} s that are left of its timeout")
        )

    def _count(self, chunk: Chunk, sign: int) -> None:
        self._calls += sign * len(chunk.calls)
        self._bytes += sign * sum(map(len, chunk.values))

    def _has_capacity(self, chunk: Chunk | None, share: float = 1) -> bool:
        """Whether less than ``share`` of the window is in use. A short timeout needs a small window."""
        callers, timeout = self._callers, math.inf if chunk is None else chunk.deadline - chunk.arrived_at
        return callers.in_flight * callers.call_ns < share * callers.window_ns(timeout)

    # -- the applying thread

    def note_answer(self, calls: int, results: Sequence[Any]) -> None:
        """Takes the answer to a chunk that was in flight, with this number of calls."""
        if not calls:
            return
        outcomes = results[0].result or () if type(results[0]) is Answer else results
        not_run = sum([each is AnswerCode.NOT_RUN for each in outcomes])
        self._sample_ns += (calls - not_run) * self._callers.call_ns
        self._answered_at = self._engine.now()
        if 0 < not_run < calls:
            self._rest_due_at = self._answered_at + REST_NS
            self._credit_of_lists += calls - not_run
        if not self._will_advance:
            self._will_advance = True
            self._background.soon(self._after_answers)

    def _after_answers(self) -> None:
        """Runs when the node has given all answers that came together, and has queued their rests."""
        self._will_advance = False
        self._measure(self._answered_at)
        self._advance()

    def _measure(self, now: int) -> None:
        if not self._sample_begun_at:
            self._sample_begun_at, self._sample_ns = now, 0
        if self._sample_ns >= SAMPLE_NS:
            self._samples.append((now - self._sample_begun_at) / self._sample_ns)
            self._sample_begun_at, self._sample_ns = now, 0
            if usual := sorted(self._samples)[:-1]:  # the slowest sample may be an election, or a pause
                self._slowdown = sum(usual) / len(usual)

    def _advance(self) -> None:
        """Fills the window, if half of it is free. The calls then share instances, whose fixed cost would else stay high."""
        callers, failed = self._callers, []
        with callers.lock:
            if callers.queue is not self or not self._has_capacity(next(iter(self._next_queue()), None), share=0.5):
                return
            if not (self._begun or self._new or self._lists):
                self._sample_begun_at = 0  # idle time says nothing about the speed
                if self._engine.now() >= max(self._lingers_until, self._rest_due_at):
                    callers.queue = None
                return
            callers.gather(True)
            try:
                while (waiting := self._next_queue()) and self._has_capacity(waiting[0]):
                    chunk = waiting.popleft()
                    self._count(chunk, -1)
                    self._charge_turn(chunk)
                    if waiting is self._lists:
                        self._credit_of_lists = max(self._credit_of_lists - LIST_FACTOR * len(chunk.calls), 0)
                    if (error := self._release(chunk)) is not None:
                        failed.append((chunk, error))
            finally:
                callers.gather(False)
        self._fail(failed)

    def _next_queue(self) -> deque[Chunk]:
        """Begun and new calls get equal shares. Otherwise a few long lists would starve all other callers."""
        new, lists = self._new, self._lists
        at = next((at for at, each in enumerate(lists) if not self._must_wait(each)), None)
        if at is not None and not (new and new[0].arrived_at < lists[at].arrived_at):
            lists.appendleft(lists[at])  # a short list passes the long ones
            del lists[at + 1]
            new = lists
        return new if new and (self._credit_of_new > 0 or not self._begun) else self._begun

    def _charge_turn(self, chunk: Chunk) -> None:
        """Updates the credit of the new calls: a begun chunk earns them credit, and a new chunk spends it."""
        calls, per_slice = len(chunk.calls), self._callers.batch_calls
        if chunk.priority is Priority.BEGUN:
            self._credit_of_new = min(self._credit_of_new, 0) + min(calls, per_slice)
        elif chunk.size_class:  # a list has waited for its own credit, so single calls need not wait for it
            self._credit_of_new = max(self._credit_of_new, 0) - per_slice
        else:  # a long batch pays for several slices. Otherwise batches would begin faster than their rests can finish
            self._credit_of_new = max(self._credit_of_new, 0) - min(calls, DEBT_FACTOR * per_slice)

    def _release(self, chunk: Chunk) -> PaxosError | None:
        now = self._engine.now()
        if (error := self._reason_to_drop(chunk, 0, now)) is not None:
            return error
        # If each call left just before its deadline, none would get an answer, and the queue would never learn its speed.
        knows_speed = self._slowdown and self._answered_at > chunk.arrived_at
        reserve = min((chunk.deadline - chunk.arrived_at) / 2, self._callers.max_wait)
        if not knows_speed and chunk.priority is not Priority.BEGUN and chunk.deadline - now < reserve:
            return _hopeless(not_run_in_time())
        try:
            self._send(chunk)
        except PaxosError as refusal:
            return refusal
        return None

    def _poll(self) -> None:
        if self._callers.queue is self:
            self._background.later(POLL_SECONDS, self._poll)
            self._callers.distance = self._engine.distance()
            self._drop_late()
            self._advance()  # a chunk that fails frees its capacity without an answer

    def _drop_late(self) -> None:
        now, ahead, failed = self._engine.now(), 0, []
        with self._callers.lock:
            for waiting in self._begun, self._new, self._lists:
                for _ in range(len(waiting)):
                    chunk = waiting.popleft()
                    if (error := self._reason_to_drop(chunk, ahead, now)) is None:
                        waiting.append(chunk)
                        ahead += len(chunk.calls)
                    else:
                        self._count(chunk, -1)
                        failed.append((chunk, error))
        self._fail(failed)

    def _reason_to_drop(self, chunk: Chunk, ahead: int, now: int) -> PaxosError | None:
        """Returns the error for a chunk behind ``ahead`` queued calls, or None if it may stay.

        Only a share of these calls counts. So the test is milder than on arrival, and noise in the estimate drops no chunk.
        """
        waits = self._longest_waits_ns
        waits[chunk.size_class] = max(waits.get(chunk.size_class, 0), now - chunk.arrived_at)
        if chunk.is_cancelled():
            self._may_pass = min(self._may_pass + PASSING_FACTOR * len(chunk.calls), self._calls)
            return Refused("the call was cancelled while it waited for its turn, so it was not executed")
        if now >= chunk.deadline:
            return _hopeless(not_run_in_time()) if self._answered_at > chunk.arrived_at else NotAvailable(_NO_PROGRESS)
        if chunk.priority is Priority.BEGUN:
            return None
        return self._refusal(chunk, self._expected_wait(int(WAIT_SHARE * ahead), chunk), now)

    def _fail(self, failed: list[tuple[Chunk, PaxosError]]) -> None:
        """Call this without the lock, because a caller may go on at once."""
        for chunk, error in failed:
            fail(chunk.entry, self._callers.counted(error))

    def end(self, make_error: Callable[[], PaxosError]) -> None:
        """Refuses all chunks."""
        with self._callers.lock:
            self._callers.queue = None
        self._fail([(chunk, make_error()) for chunk in (*self._begun, *self._new, *self._lists)])


def _too_long(wait_ns: float, limit: str) -> Overloaded:
    return Overloaded(
        f"the group is busy, so the write was not executed. It would wait for about {wait_ns / 1e9:.1f} s, which is more than "
        f"{limit}: try again later, or write less",
        wait_ns / 1e9,
    )
