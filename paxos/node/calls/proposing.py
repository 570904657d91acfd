"""The steps of an exactly-once write at a node: choose its expiry, propose it, and back off before a retry.

execute.py, keyed.py and remote/server/repeated_writes.py build their retry loops from these steps:

    choose_expiry --> propose --> answer --> the group's answer, or the error for the caller
                         ^          |
                         +-- None --+  a transient error, after an exponential back-off

A retry is safe even if an earlier attempt may have been chosen, because the group removes duplicates when it applies the log.
It cannot remember each write for ever. So all attempts of a write carry the same *expiry*. The group remembers the write until
then, and an attempt that is chosen later has no effect (rule 39). The expiry is a *steady time*: a time of the group's replicated
clock, which never advances more than real time did. So all replicas agree on whether an attempt has expired.

A *record* is a log value that the library itself applies. Here it carries the identity and the expiry of the user's values.
"""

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
    """Makes the attempts of one call of ``execute`` or ``abandon``, on any thread.

    The coroutines raise the error for the caller if the call has failed.

    :param deadline: a time of the engine in ns.
    :param proposed_at: the time of a first attempt that compiled code has made.
    :param more: the seconds by which the call may exceed the deadline, if the group has a leader. Without this extension, a
        remote client would resend a value that is merely delayed by a slow link.
    :param mixed: whether this is a client's batch of calls with different deadlines. Only the client knows which calls are due
        first. So the batch gets no extension for retries, and never waits in the admission queue.
    :param has_begun: whether the calls are the rest of a split batch, or may already have been executed. The admission queue
        then does not treat them as new calls.
    """

    __slots__ = ("_extension_seconds", "_has_begun", "_mixed", "_proposed_at", "group", "node", "retry")

    def __init__(
        self, node: NodeRuntime, group: GroupRuntime, deadline: int, proposed_at: int = 0, more: float = 0,
        mixed: bool = False, has_begun: bool = False,
    ) -> None:  # fmt: skip
        self.node, self.group = node, group
        self.retry = Retry(deadline / 1e9)
        self._proposed_at, self._extension_seconds, self._mixed = proposed_at, more, mixed
        self._has_begun = has_begun

    def _extension(self) -> float:
        return self._extension_seconds if self.group.leadership.leader_id else 0

    async def choose_expiry(self, length: int) -> Expiry:
        """Returns the expiry for a call that may take ``length`` ns.

        The first call of a process in a group proposes an empty record, to learn the steady time of the group. So does a call
        after the group was quiet for half the lifetime of keys.
        """
        group, agreed, versions = self.group, self.group.agreed, self.node.cluster.versions
        has_time = False  # whether the empty record of this call was applied
        while True:
            refusal = group.state.refusal(None)
            if refusal is not None or not versions.bootstrapped:
                error = group.state.explain(NotAvailable(_NO_MAJORITY)) if refusal is None else refusal
                await self._back_off_or_raise(error, only_asks_time=True)
                continue
            # Read the time first. Then a lifetime that is replaced after these reads was still in force at the time `seen`.
            seen, lifetime = agreed.times.steady, agreed.keys.lifetime
            now = versions.timestamps.steady_bound(group)  # an upper bound; None: this process has had no answer yet
            if now is not None and (has_time or now <= seen + lifetime // 2):
                break
            has_time = await self.answer(self.propose([ASK_TIME]), only_asks_time=True) is not None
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
            elif self._extension_seconds and not extension and not proposals.may_skip_queue(left * 1e9):
                # Without a leader, `left` lacks the extension. The queue would mistake it for all the time that the client has.
                attempt.set_exception(NotAvailable(_NO_MAJORITY))
            else:
                priority = Priority.BEGUN if self._has_begun or self.retry.doubt else Priority.NEW
                proposals.submit_batch(attempt, chunk, left, machine, calls, priority)
        except Exception as error:
            attempt.set_exception(error)
        return attempt

    async def answer(self, attempt: Future[Answer], *, only_asks_time: bool = False) -> Answer | None:
        """Returns the answer to an attempt, or None if the attempt failed and a retry is now due."""
        try:
            answer = await attempt
        except Exception as error:
            await self._back_off_or_raise(error, only_asks_time)
            return None
        self.node.cluster.versions.timestamps.note_answer(self.group, self._proposed_at)
        return answer

    async def _back_off_or_raise(self, error: Exception, only_asks_time: bool) -> None:
        """Waits until it is time for the next attempt. Raises the error for the caller if there is to be none."""
        if only_asks_time and isinstance(error, OutcomeUnknown):
            # The call has proposed nothing but the empty record, so its values were certainly not executed.
            error = self.group.state.refusal(None) or NotAvailable(_NO_MAJORITY)
        group, tasks = self.group, self.node.tasks
        # Only these errors extend the deadline. After any other error, the client should try another node.
        extends = isinstance(error, OutcomeUnknown | Overloaded) and not self._mixed
        more = self._extension() if extends else 0
        final = group.state.refusal(None) is not None or is_hopeless(error)
        pause = self.retry.after(error, group.engine.now() / 1e9 - more, final=final)
        pause_ended: Future[None] = Future()
        tasks.start(tasks.sleep(pause), pause_ended)
        try:
            await pause_ended
        except PaxosError as closing:
            raise self.retry.for_caller(closing) from None
