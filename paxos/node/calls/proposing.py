"""The expiry and the retries of ``execute`` and ``abandon`` (rule 39)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from paxos.errors import NotAvailable, OutcomeUnknown, Overloaded, PaxosError
from paxos.group.calls.admission_queue import Priority, is_hopeless
from paxos.group.group_runtime import GroupRuntime
from paxos.group.system.answers import Answer
from paxos.group.system.caller_table import MARGIN_NS
from paxos.group.system.records import ASK_TIME
from paxos.group.tasks.retry import Retry
from paxos.group.tasks.runner import Future
from paxos.node.node_runtime import NodeRuntime

_NO_MAJORITY: Final = "this node has not reached a majority in time; the value was not executed"


class Expiry(NamedTuple):
    """The steady times in ns that all attempts of one call share; see :mod:`paxos.group.system.key_table`."""

    lifetime_start: int
    expiry: int


class Proposing:
    """Makes the attempts of one call of ``execute`` or ``abandon``, on any thread. ``deadline`` is a time of the engine in ns.

    The coroutines raise the error for the caller if the call has failed. ``proposed_at`` is the time of a first attempt that
    compiled code has made. If the group has a leader, the call may take ``more`` seconds after the deadline. Without this
    extension, the client would resend a value that is merely delayed by a slow link. A ``mixed`` batch gets no
    extension for retries, because only its client knows which calls are due first. For the same reason, it never waits
    in the admission queue. ``has_begun``: the calls are the rest of a split batch, or their client is in doubt about them.
    """

    __slots__ = ("_has_begun", "_mixed", "_more", "_proposed_at", "group", "node", "retry")

    def __init__(
        self, node: NodeRuntime, group: GroupRuntime, deadline: int, proposed_at: int = 0, more: float = 0,
        mixed: bool = False, has_begun: bool = False,
    ) -> None:  # fmt: skip
        self.node, self.group = node, group
        self.retry = Retry(deadline / 1e9)
        self._proposed_at, self._more, self._mixed = proposed_at, more, mixed
        self._has_begun = has_begun

    def _extension(self) -> float:
        return self._more if self.group.leadership.leader_id else 0

    async def choose_expiry(self, length: int) -> Expiry:
        """Returns the expiry for a call that may take ``length`` ns.

        The first call of a process in a group proposes an empty record, to learn the steady time of the group. So does a call
        after the group was quiet for half the lifetime of keys.
        """
        group, agreed, versions = self.group, self.group.agreed, self.node.cluster.versions
        has_time = False  # whether the empty record of this call was applied
        while True:
            if (refusal := group.state.refusal(None)) is not None or not versions.bootstrapped:
                await self._failed(refusal or group.state.explain(NotAvailable(_NO_MAJORITY)), empty=True)
                continue
            # Read the time first. Then a lifetime that is replaced after these reads was still in force at the time `seen`.
            seen, lifetime = agreed.times.steady, agreed.keys.lifetime
            now = versions.timestamps.steady_bound(group)
            if now is not None and (has_time or now <= seen + lifetime // 2):
                break
            has_time = await self.answer(self.propose([ASK_TIME]), empty=True) is not None
        now = max(now, seen)  # the clock of this node may be slow
        # Cap the expiry, so that the record of a later abandon() outlives this call.
        return Expiry(max(now, 1), min(now + max(length, 0) + MARGIN_NS, seen + lifetime))

    def propose(self, chunk: list[bytes], machine: int = 0, calls: Sequence[bytes] = ()) -> Future[Answer]:
        """Begins an attempt. ``chunk`` is one record, or a record and its values. ``machine`` applies the ``calls``."""
        attempt: Future[Answer] = Future()
        self._proposed_at = self.group.engine.now()
        extension = self._extension()
        left = max(self.retry.until + extension - self._proposed_at / 1e9, 0)
        proposals = self.group.proposals
        try:
            if not calls:
                proposals.submit_record(attempt, chunk[0], left)
            elif self._mixed and not proposals.may_skip_queue(left * 1e9):
                attempt.set_exception(Overloaded("the group is busy, so the value was not executed: try again later"))
            elif self._more and not extension and not proposals.may_skip_queue(left * 1e9):
                # The queue would take `left` for all the client's time.
                attempt.set_exception(NotAvailable(_NO_MAJORITY))
            else:
                priority = Priority.BEGUN if self._has_begun or self.retry.doubt else Priority.NEW
                proposals.submit_batch(attempt, chunk, left, machine, calls, priority)
        except Exception as error:
            attempt.set_exception(error)
        return attempt

    async def answer(self, attempt: Future[Answer], *, empty: bool = False) -> Answer | None:
        """Returns the answer to an attempt, or None if the attempt failed and a retry is now due."""
        try:
            answer = await attempt
        except Exception as error:
            await self._failed(error, empty)
            return None
        self.node.cluster.versions.timestamps.note_answer(self.group, self._proposed_at)
        return answer

    async def _failed(self, error: Exception, empty: bool) -> None:
        """Waits until it is time for the next attempt. ``empty``: the call has proposed nothing but the empty record."""
        if empty and isinstance(error, OutcomeUnknown):
            error = self.group.state.refusal(None) or NotAvailable(_NO_MAJORITY)
        group, tasks = self.group, self.node.tasks
        # Only these errors extend the deadline. After any other error, the client should try another node.
        extends = isinstance(error, OutcomeUnknown | Overloaded) and not self._mixed
        more = self._extension() if extends else 0
        final = group.state.refusal(None) is not None or is_hopeless(error)
        pause = self.retry.after(error, group.engine.now() / 1e9 - more, final=final)
        over: Future[None] = Future()
        tasks.start(tasks.sleep(pause), over)
        try:
            await over
        except PaxosError as closing:
            raise self.retry.for_caller(closing) from None
