"""Turns a client's writes and typed reads into requests, and gives each caller its own outcome.

:mod:`paxos.remote.client.remote` posts the public functions, such as ``execute`` and ``read``, to the event loop of the link.
Calls that begin in the same iteration of that loop share a request, if they have the same group, class and options. A call does
not wait for others if the last few calls have come one after the other.

Compiled code makes the usual first attempt of a batch. All others go through the loop of :mod:`paxos.group.calls.retry`, which
explains name, expiry and doubt. The client chooses these, and not its node, so they survive a failover. A write never follows the
client to a restored cluster, which may have lost the record of an earlier attempt.

**Where the expiry comes from.** Each reply has the group's *limits*: its time, and the largest batch that it accepts. The client
caches them, and extrapolates the time with its own clock. It sends the RPC LIMITS only if it has no usable limits. A wrong clock
at the client is safe: a write that has expired has no effect, and a node refuses an expiry that is too far away.

A *handle* is the user's object for a group. A new one has only the group's name, until its first result *binds* it to the group's
id (rule 41). The name may mean another group by now, or another call may have bound the handle meanwhile.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from itertools import pairwise, repeat
from time import time
from typing import Any, Final

from paxos.errors import (
    NotAvailable,
    OutcomeUnknown,
    Overloaded,
    PartialOutcome,
    Refused,
    UnknownGroup,
    ValueTooLarge,
    VersionRefused,
)
from paxos.group.calls._caller import Ticket, has_cancelled
from paxos.group.calls.retry import SOME_FAILED, OneCall, RetriedWrite, unanswered
from paxos.group.system.caller_table import MARGIN_NS, MOST_BYTES, MOST_VALUES
from paxos.group.tasks.completion import (
    BatchRefused,
    Completion,
    Uncancellable,
    complete_with,
    copied,
    cuts,
    in_batches,
    nanoseconds,
)
from paxos.group.tasks.retry import LONGEST_PAUSE_SECONDS
from paxos.group.tasks.runner import Future, run_call
from paxos.group.tasks.verdict import Verdict, verdict_of
from paxos.machine.calls import Outcome
from paxos.remote.client import _attempts
from paxos.remote.client._attempts import FirstWrite, bad_reply, batch_call, batch_limits, note_limits, usable_limits
from paxos.remote.client._collector import CallList, collecting_reads, collecting_writes
from paxos.remote.client._session import Call
from paxos.remote.client.failures import GRACE_SECONDS, Kind, read_way
from paxos.remote.client.handles import Arg, TargetGroup
from paxos.remote.client.link import ClientLink
from paxos.remote.rpc._packing import Limits, size_if_bytes
from paxos.remote.rpc.replies import MAX_VALUE_BYTES, listed
from paxos.typed.codec.classes import type_name

#: A write is refused if its limits arrive so many seconds after its deadline. Its attempt would get a second grace period.
_LATE_LIMITS_SECONDS: Final = GRACE_SECONDS / 2
#: The maximum number of queries in one request. The node answers them all without yielding.
_MOST_QUERIES: Final = 256
#: Tells the node that the queries of a READ belong to separate calls. The reply is a list with an outcome for each.
_SEPARATE_CALLS_FORMAT: Final = 2


def _deadline_after(link: ClientLink, timeout: float) -> float:
    return link.loop.time() + nanoseconds(timeout) / 1e9


def _cut(indexes: Sequence[int], values: list[bytes], size: int, count: int) -> list[Sequence[int]]:
    """Divides the ``indexes`` of ``values`` into parts of at most ``count`` values and ``size`` bytes."""
    return [indexes[start:end] for start, end in pairwise([0, *cuts(values, size, count, size)])]


def _each_alone(calls: CallList, indexes: Iterable[int]) -> list[CallList]:
    """Gives each call for which somebody waits a list of its own. If its handle is bound by now, it goes to that group."""
    parts = [calls.part([at]) for at in indexes if not calls.completions[at].done()]
    for part in parts:
        if part.handles and part.handles[0].id:
            part.group, part.name = part.handles.pop(), ""
    return parts


class _AttemptReply(Future[Any]):
    """The completion of an attempt. Its session withdraws the attempt when ``is_cancelled`` returns True."""

    def __init__(self, is_cancelled: Callable[[], bool]) -> None:
        self.is_cancelled = is_cancelled


class _ClientWrite(RetriedWrite):
    """A batch that a client sends, in the event loop of the link. ``args`` name the state machine and the ``owners``."""

    ERROR = Exception
    #: The limits from which the expiry comes.
    limits: Limits

    def __init__(
        self, link: ClientLink, group: TargetGroup, calls: CallList | OneCall, args: tuple[Arg, ...], owners: Sequence[type],
        moves: int | None = None, *, is_rest: bool = False, is_ordered: bool = True,
    ) -> None:  # fmt: skip
        self.link, self.group, self.moves, self._args, self._owners = link, group, moves, args, owners
        self._timeout = _attempts.FIRST_ATTEMPT_SECONDS  # of the next attempt
        self._was_cut_short = False  # whether the last attempt had to end with the first deadline
        super().__init__(calls, link.numbers if is_ordered else None, group.name, link.deadlines, is_rest)

    def now(self) -> float:
        return self.link.loop.time()

    async def pause(self, seconds: float) -> None:
        await self.link.pause(seconds)

    def advised_calls(self) -> int:
        return self.group.reported.advised_values if self.group.reported else MOST_VALUES

    def owners(self) -> Sequence[type]:
        return self._owners

    def open_ticket(self) -> Ticket:
        return _attempts.open_ticket(self.link.numbers, self.link.loop, bool(self.calls.keys), self.now())

    def _close(self) -> None:
        if self.ticket and self.retry.doubt and (left := self.retry.until - self.now()) <= LONGEST_PAUSE_SECONDS:
            wall = self.now() if hasattr(self.link.loop, "random_bytes") else time()  # a simulated loop has one clock
            self.link.numbers.keep_id(self.ticket, wall + left + MARGIN_NS / 1e9)
        super()._close()

    def verdict(self, error: BaseException) -> Verdict:
        if self.moves is not None and self.moves != self.link.cluster_identity.moves:
            return Verdict.FINAL
        if self._was_cut_short and isinstance(error, NotAvailable | Overloaded):
            return Verdict.AGAIN  # other calls of the batch have more time
        return Verdict.RENEW if isinstance(error, ValueTooLarge) else verdict_of(error)

    async def choose_expiry(self) -> int:
        has_keys = bool(self.calls.keys)
        # Without a connection, ask for new limits: the next node may be in a restored cluster, where an unsent write can run.
        may_reuse = self.may_renew and self.link.router.own(self.group.name) is not None
        reported = usable_limits(self.link, self.group, has_keys, self.moves, self.now()) if may_reuse else None
        if reported is None:
            await self._request("LIMITS", (), changes=False)
            if self.now() > self.retry.until + _LATE_LIMITS_SECONDS:
                raise unanswered()
            reported = self.group.reported
            assert reported is not None
        self.limits, self.moves = reported, reported.moves
        return _attempts.expiry_for(reported, has_keys, self.retry.until, self.now())

    def cuts(self) -> Sequence[Sequence[int]]:
        calls = self.calls
        if calls.handles and not self.group.fits(self.of_left(calls.handles)):
            parts, self.left = _each_alone(calls, self.left), ()
            for part in parts:
                self._begin_afresh(part)
            return ()
        size, count = batch_limits(self.limits, bool(calls.keys), len(self.left))
        parts_that_fit = _cut(self.left, self.of_left(calls.values), size, count)
        return parts_that_fit if len(parts_that_fit) > 1 else ()

    def set_exception(self, error: BaseException, /) -> None:
        """Resends the calls of unbound handles if their group was dropped: a new group may have the name (rule 42)."""
        name = self.calls.name
        if name and isinstance(error, UnknownGroup):  # a refusal, so nothing was executed (rule 18)
            self.link.known.forget(name, self.group)
            if self.group.id:  # otherwise the node has already looked the name up in the first group
                if self.now() < self.retry.until:
                    calls, self.left = self.calls.part(self.left), ()
                    calls.group = self.link.known.of_name(name)
                    self._begin_afresh(calls)
                    return
                error = NotAvailable(f"the client has not found the present group {name!r} in time: try again")
        super().set_exception(error)

    def _begin_afresh(self, calls: CallList) -> None:
        _ClientWrite(self.link, calls.group, calls, self._args, self._owners).start()

    # -- an attempt

    def _times(self, now: float) -> tuple[float, float]:
        """Returns the timeout of an attempt, and the seconds up to which progress extends it."""
        until = self.retry.until
        if self.retry.doubt:  # the node must not repeat a call whose caller has given up (rule 64)
            until = min([each for each in self.deadlines if each > now], default=until)
        self._was_cut_short, left = until < self.retry.until, max(until - now, 0)
        return min(left, self._timeout), left

    def _request(self, rpc: str, args: tuple[Arg, ...], changes: bool) -> Awaitable[tuple[Limits, list[Any]]]:
        reply, (timeout, left) = Future[Any](), self._times(now := self.now())
        kind = Kind.ATTEMPT if timeout > _attempts.FIRST_ATTEMPT_SECONDS else Kind.FIRST_ATTEMPT
        kind = kind if changes else Kind.READ
        self.link.begin(Call(reply, self.group, rpc, timeout, args, kind, self.moves, left - timeout))
        return self._answer(reply, now)

    async def _answer(self, reply: Future[Any], begun: float) -> tuple[Limits, list[Any]]:
        try:
            answer = await reply
        except Exception:
            if self.now() >= begun + self._timeout / 2:  # the value may need more time than an attempt has
                self._timeout *= 2
            raise
        return note_limits(self.link, self.group, answer, begun, self.moves), answer[1:]

    def attempt(self, values: list[bytes], keys: list[bytes] | None) -> Awaitable[list[object]]:
        reply, now, has_begun = _AttemptReply(self.is_cancelled), self.now(), self.is_rest or self.retry.doubt
        head = reply, self.group, self._args, self.ticket, keys, values, self.expiry, self.moves
        self.link.begin(batch_call(*head, *self._times(now), min(self.deadlines) - now, self.is_mixed, has_begun))
        return self.results_of(reply, now)

    async def results_of(self, reply: Future[Any], begun: float) -> list[object]:
        limits, outcomes = await self._answer(reply, begun)
        if len(outcomes) != len(self.left) and (limits.refused or len(outcomes) not in self.earlier):
            raise bad_reply(f"it has {len(outcomes)} results for {len(self.left)} values")
        if limits.refused:
            errors = [each for each in outcomes if each is not None]
            if self.calls.keys or not errors or not all(isinstance(each, Exception) for each in errors):
                raise bad_reply("its refusal does not fit the request")
            raise BatchRefused(*outcomes)
        if size_if_bytes(outcomes) < 0 and any(map(isinstance, outcomes, repeat(Exception))):
            raise PartialOutcome(SOME_FAILED, outcomes)
        return outcomes

    async def abandon(self, key: bytes) -> Outcome:
        """The step of ``abandon``, for ``repeat``."""
        if self.expiry is None:
            await self.prepare()
        limits, outcomes = await self._request("ABANDON", (self.expiry, key), changes=True)
        if limits.refused or len(outcomes) != 1 or type(outcomes[0]) is not bool:
            raise bad_reply("it does not say whether the value was applied")
        return Outcome(outcomes[0])


# ---- execute, execute_many and abandon ----


class LoneWrite(FirstWrite):
    """Hands a batch of ``execute`` to the retry loop."""

    __slots__ = ()

    def _write(self, moves: int | None) -> _ClientWrite:
        owners = [] if self.owner is None else [self.owner]
        return _ClientWrite(self.link, self.calls.group, self.calls, self.args, owners, moves)

    def start(self) -> None:
        calls, known = self.calls, self.link.known
        if calls.name:
            calls.group = known.of_name(calls.name)
        elif not calls.group.reported:
            calls.group = known.of_handle(calls.group)
        self._write(None).start()  # nothing was sent, so the write may go to any cluster

    def resume(self) -> Future[Any]:
        write, first = self._write(self.moves), Future[Any]()
        write.adopt(write.results_of(first, self.begun), self.ticket, self.expiry)
        write.start()
        return first


execute: Final = collecting_writes(LoneWrite)


def execute_many(
    link: ClientLink, completion: Completion, group: TargetGroup, values: list[bytes], timeout: float, args: tuple[Arg, ...],
    owners: Sequence[type],
) -> None:  # fmt: skip
    """Begins a call of ``execute_many``. ``args`` name the state machine and the ``owners``, the classes of the commands."""
    until = _deadline_after(link, timeout)
    first = _ClientWrite(link, group, OneCall(completion, until, []), args, owners)

    def send(batch: list[bytes], is_rest: bool) -> Awaitable[list[object]]:
        call = OneCall(completion, until, batch)  # later batches must go to the cluster that has executed the first one
        return _ClientWrite(link, group, call, args, owners, first.moves, is_rest=is_rest).results()

    async def send_all() -> list[object]:
        await first.repeat(first.prepare)
        return await in_batches(values, first.limits.size, first.limits.values, send)

    run_call(send_all(), Uncancellable(completion))


def abandon(link: ClientLink, completion: Completion, group: TargetGroup, key: bytes, timeout: float) -> None:
    """Begins a call of ``abandon``."""
    call = OneCall(completion, _deadline_after(link, timeout), [], [key])
    write = _ClientWrite(link, group, call, (), (), is_ordered=False)
    run_call(write.repeat(partial(write.abandon, key)), completion)


# ---- propose_many ----


def proposed_results(count: int, answer: object) -> list[object]:
    """Returns the results of ``count`` proposed values. Raises PartialOutcome if there are errors among them."""
    outcomes = listed(answer, count, OutcomeUnknown)
    failed = sum([isinstance(outcome, Exception) for outcome in outcomes])
    if failed:
        text = f"{failed} of {len(outcomes)} values are not known to be applied; .outcomes has each result"
        raise PartialOutcome(text, outcomes)
    return outcomes


def propose_in_batches(
    link: ClientLink, completion: Completion, group: TargetGroup, values: list[bytes], timeout: float, args: tuple[Arg, ...]
) -> None:  # fmt: skip
    """Begins a call of ``propose_many`` that has too many values for one request. No batch is retried after a lost answer."""
    until = _deadline_after(link, timeout)
    moves = None

    async def send(batch: list[bytes], is_rest: bool) -> list[object]:
        nonlocal moves
        left = max(until - link.loop.time(), 0)
        if is_rest and not left:
            raise unanswered()
        reply: Future[list[object]] = Future()
        link.begin(Call(reply, group, "PROPOSEMANY", left, (*args, *batch), Kind.ONCE, moves=moves))
        outcomes = await reply
        moves = link.cluster_identity.moves  # later batches must go to the same cluster
        return proposed_results(len(batch), outcomes)

    run_call(in_batches(values, MAX_VALUE_BYTES, MOST_VALUES, send), Uncancellable(completion))


# ---- typed reads ----


def _new_read(
    link: ClientLink, group: TargetGroup, owner: type, machine: Arg, consistency: str, staleness: Arg
) -> tuple[CallList, Callable[[], None]]:
    """Returns an empty batch of reads, and the function that sends it."""
    callers = CallList(group, "" if group.id else group.name)
    return callers, partial(_send_reads, link, callers, (machine, type_name(owner), consistency, staleness))


read: Final = collecting_reads(_new_read)


def _send_reads(link: ClientLink, callers: CallList, args: tuple[Arg, ...]) -> None:
    parts = [callers]
    if has_cancelled(callers.completions) or not callers.fits(MOST_BYTES, _MOST_QUERIES):
        wanted = [at for at, completion in enumerate(callers.completions) if not completion.done()]
        values = [callers.values[at] for at in wanted]
        parts = [callers.part(each) for each in _cut(wanted, values, MOST_BYTES, _MOST_QUERIES) if each]
    for part in parts:
        run_call(_read(link, part, args), part)


async def _read(link: ClientLink, callers: CallList, args: tuple[Arg, ...], moves: int | None = None) -> list[object]:
    """Sends queries in one request. Sends them singly if one may have failed the others, or now belongs to another group."""
    reply: Future[object] = Future()
    until = min(callers.deadlines)  # so the client leaves a bad node as early as for that call alone
    left = max(until - link.loop.time(), 0)
    if callers.name:
        callers.group = TargetGroup(callers.name)  # a read needs no cached limits, so let the node resolve the name
    arguments, way = (*args, _SEPARATE_CALLS_FORMAT, *callers.values), read_way(args[2])
    link.begin(Call(reply, callers.group, "READ", left, arguments, Kind.QUERY, moves, way=way, forms=callers.forms))
    try:
        answers = await reply
    except Exception as error:
        # One query can cause ValueTooLarge or VersionRefused for the whole request. Other refusals hold for each query.
        concerns_all = isinstance(error, Refused) and not isinstance(error, ValueTooLarge | VersionRefused)
        if concerns_all and until < max(callers.deadlines):
            # Only the calls with the first deadline, or without time left, end here. The others are sent again below.
            for completion, deadline in zip(callers.completions, callers.deadlines, strict=True):
                if deadline <= max(until, link.loop.time()):
                    complete_with(completion, copied(error))
        elif concerns_all or (len(callers.values) == 1 and callers.group.fits(callers.handles)):
            raise
    else:
        answers = listed(answers, len(callers.values), NotAvailable)
        if not callers.handles or callers.group.fits(callers.handles):
            return answers
    parts = _each_alone(callers, range(len(callers.values)))
    callers.completions.clear()
    for part in parts:
        run_call(_read(link, part, args, link.cluster_identity.moves), part)
    return []
