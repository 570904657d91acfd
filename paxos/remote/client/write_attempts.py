"""Retries a client's write across timeouts and failovers, so that the group applies it at most once (rule 39).

:mod:`paxos.remote.client.writes` makes one :class:`Attempts` for each batch of values, and calls ``send`` until it has an
outcome. The fields, and the steps that every write needs, are compiled; ``_attempts.pyi`` explains them.

    no expiry --choose_expiry--> has an expiry --send--> attempt in flight --reply--> the outcomes
        ^                            ^                        | error
        |                            +-------- RETRY ---------+
        +------------------ RENEW_LIMITS (once) --------------+-- GIVE_UP --> the caller's error

**Why a retry is safe.** The group detects duplicates, as with Raft's client sessions (Ongaro, "Consensus: Bridging Theory and
Practice", 2014, section 6.3). It knows a write by the caller's idempotency keys, or else by the *name* of the batch: a client id
and a sequence number. The group cannot keep these for ever. So each attempt carries an *expiry*, a time on the group's own
monotonic clock. The group remembers the write at least until then, and applies no attempt after it.

So all attempts that may have an effect must have the same keys or name, and the same expiry. A write is *in doubt*
(``retry.doubt``) once an attempt has ended with OutcomeUnknown. From then on, it never gets a new name or a new expiry.
A write also never follows the client to a restored cluster, which may have lost the record of an earlier attempt.

**Where the expiry comes from.** Each reply begins with the group's *limits*: its time, and the largest batch that it accepts.
The client caches them, and extrapolates the time with its own clock. It sends the RPC LIMITS only if it has no usable limits.
A wrong clock at the client is safe: a write that has expired has no effect, and a node refuses an expiry that is too far away.
"""

import enum
from collections.abc import Container, Sequence
from typing import Any, Final

from paxos.errors import NotAvailable, NotHere, OutcomeUnknown, PaxosError, Refused, ValueTooLarge
from paxos.group.calls.deadlines import not_run_in_time
from paxos.group.tasks.completion import BatchRefused
from paxos.group.tasks.runner import Future
from paxos.remote.client._attempts import AttemptState
from paxos.remote.client.link import GRACE_SECONDS, Arg, TargetGroup
from paxos.remote.rpc.replies import BEGUN, Limits
from paxos.remote.rpc.rpcs import BAD_REPLY

#: A write is refused if its limits arrive so many seconds after its deadline. Its attempt would get a second grace period.
_LATE_LIMITS_SECONDS: Final = GRACE_SECONDS / 2


def unanswered() -> NotAvailable:
    """Returns the error of a write whose time is over before it was sent."""
    return NotAvailable("no node has answered in time, and the call was not executed: try again")


class _AfterFailure(enum.Enum):
    """The next step of a write after a failed attempt."""

    #: Send the same attempt again after a pause. ``Retry.after`` still ends the write at a permanent error, or at its deadline.
    RETRY = enum.auto()
    #: Fetch the limits from a node, and begin again with a new expiry and a new name.
    RENEW_LIMITS = enum.auto()
    #: End the write, although the error may be of a type that is usually retried.
    GIVE_UP = enum.auto()


class Attempts(AttemptState):
    """Makes the attempts of one write, in the event loop of the link. If the write fails, the coroutines raise its error."""

    __slots__ = ()

    # -- writes that take over calls of this one

    def for_part(self) -> Attempts:
        """Returns the attempts for one part of this write, which has got its expiry but is too large for one batch."""
        part = Attempts(self.link, self.group, self.retry.until, self._keyed, self.moves, self._is_rest)
        part.expiry = self.expiry
        part._renewed = self._renewed
        return part

    def for_rest(self) -> Attempts:
        """Returns the attempts for the *rest* of this batch: the calls that the leader has answered with "not run" (rule 88).

        Without keys, that answer holds for all attempts of the batch. So the rest is a new write, with a new name and no doubt.
        With keys, it holds only for one attempt, and an earlier attempt may still run the calls.
        """
        rest = Attempts(self.link, self.group, self.retry.until, self._keyed, self.moves, is_rest=True)
        rest.expiry = self.expiry
        if self._keyed:
            rest._renewed = True  # this forbids a new expiry
            rest.retry.inherit_doubt(self.retry)
        return rest

    def for_group(self, group: TargetGroup) -> Attempts:
        """Returns attempts that begin afresh in ``group``, with the same deadline. This write must not have been executed."""
        return Attempts(self.link, group, self.retry.until, self._keyed)

    # -- making an attempt

    async def choose_expiry(self) -> Limits:
        """Sets ``expiry``, and returns the limits of the group. Asks a node for them unless the cached ones are usable."""
        reported = self.group.reported
        if reported is not None and (self._renewed or not self._is_current(reported, self.link.loop.time())):
            reported = None
        while reported is None:
            try:
                reply = await self._request("LIMITS", (), changes=False)
            except Exception as error:
                await self.handle_failure(error)
            else:
                reported = self._note_limits(reply)
                if self.link.loop.time() > self.retry.until + _LATE_LIMITS_SECONDS:
                    raise self.retry.for_caller(unanswered())
        return self._set_expiry(reported, self.link.loop.time())

    async def send(
        self, rpc: str, args: Sequence[Arg], count: int, earlier_counts: Container[int] = ()
    ) -> list[Any] | None:
        """Makes one attempt with ``count`` values, and returns a result or an error for each of them.

        Returns None if the attempt has failed and the next one is due. Raises BatchRefused if the node has found bad values.

        If the group has applied an earlier attempt, the node answers with the outcomes of that one. It may have had more
        values. ``earlier_counts`` has the numbers of values of such attempts.
        """
        if self.expiry is None:
            await self.choose_expiry()
        assert self.expiry is not None
        # A new write gets one attempt even with timeout=0. A rest has had its attempt, and the leader would return it again.
        if self._is_rest and self.link.loop.time() >= self.retry.until:
            raise self.retry.for_caller(not_run_in_time())
        # The mark BEGUN keeps an overloaded node from refusing a write that is half done. ABANDON never waits in a queue.
        has_begun = (self._is_rest or self.retry.doubt) and rpc != "ABANDON"
        expiry_arg: Arg = b"%d%b" % (self.expiry, BEGUN) if has_begun else self.expiry
        try:
            reply = await self._request(rpc, (expiry_arg, *args), changes=True)
        except Exception as error:
            await self.handle_failure(error)
            return None
        is_refused = self._note_limits(reply).limits.refused
        outcomes = reply[1:]
        if len(outcomes) != count:
            is_from_earlier_attempt = not is_refused and len(outcomes) in earlier_counts
            if not is_from_earlier_attempt:
                raise OutcomeUnknown(f"{BAD_REPLY}: it has {len(outcomes)} results for {count} values")
        if is_refused:
            errors = [each for each in outcomes if each is not None]
            if rpc != "BATCH" or not errors or not all(isinstance(each, Exception) for each in errors):
                raise OutcomeUnknown(f"{BAD_REPLY}: its refusal does not fit the request")
            raise BatchRefused(*outcomes)
        return outcomes

    def adopt_attempt(self, reply: Any, error: BaseException | None) -> None:
        """Takes over a first attempt that was made without a coroutine; see ``_lone_calls.pyi``.

        The next ``send`` sends nothing. It handles this reply or error as that of its own attempt.
        """
        self._made = Future()
        self._made.settle(reply, error)

    def _request(self, rpc: str, args: tuple[Arg, ...], changes: bool) -> Future[list[Any]]:
        """Sends a request, and returns the future of its reply. An adopted attempt takes the place of one request."""
        reply = self._made
        self._made = None
        if reply is None:
            reply = Future()
            self.link.begin(self.call(reply, rpc, args, changes, self.link.loop.time()))
        return reply

    # -- after a failed attempt

    async def handle_failure(self, error: BaseException) -> None:
        """Returns when the next attempt is due. Raises the caller's error if there is no next attempt."""
        # A *mixed* batch has calls with different deadlines. If it is refused, writes.py sends a batch for each deadline.
        if self.mixed and isinstance(error, Refused):
            raise error
        self.mixed = False  # the batch may have been executed, so it must not be divided any more
        now = self.link.loop.time()
        was_slow = now >= self._begun + self._length / 2  # the attempt has used at least half of its timeout
        if was_slow:
            self._length *= 2
        decision = self._decide_after(error, now, was_slow)
        if decision is _AfterFailure.RENEW_LIMITS:
            self.close()  # this gives up the name of the batch
            self._renewed = True
            self.expiry = None
        else:
            await self.link.pause(self.retry.after(error, now, final=decision is _AfterFailure.GIVE_UP))

    def _decide_after(self, error: BaseException, now: float, was_slow: bool) -> _AfterFailure:
        has_changed_cluster = self.moves is not None and self.moves != self.link.cluster_identity.moves
        # `Call.end` gives this cause to an unexpected error at the node. The next attempt would meet the same fault.
        is_unexpected = type(error.__cause__) is PaxosError
        if has_changed_cluster or is_unexpected:
            return _AfterFailure.GIVE_UP

        # A node retries a write by itself until the attempt times out. If it refuses much earlier, waiting does not help.
        ran_out_of_time = was_slow or self._cut_short
        lost_connection = isinstance(error.__cause__, ConnectionError)
        may_work_elsewhere = lost_connection or isinstance(error, OutcomeUnknown | NotHere)
        is_early_refusal = not ran_out_of_time and not may_work_elsewhere

        # Outdated limits cause two errors: a batch that is too large, and an early NotAvailable for a wrong expiry.
        may_have_wrong_expiry = is_early_refusal and isinstance(error, NotAvailable)
        if (isinstance(error, ValueTooLarge) or may_have_wrong_expiry) and self._may_renew_limits(now):
            return _AfterFailure.RENEW_LIMITS
        return _AfterFailure.GIVE_UP if is_early_refusal else _AfterFailure.RETRY

    def _may_renew_limits(self, now: float) -> bool:
        """Returns whether the write may begin again. A write in doubt must not, because it could then be applied twice."""
        has_used_limits = self.expiry is not None  # otherwise the request that has failed was LIMITS itself
        return not self.retry.doubt and not self._renewed and has_used_limits and now < self.retry.until
