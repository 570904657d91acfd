"""The attempts of a write at a client. The node retries the proposal, and the client retries the call if the node is gone.

All attempts that may have an effect have the same expiry (rule 39). The expiry is a steady time of the group. Replies report
that time, and the client extrapolates it with its own clock. So only the first write in a group needs the call LIMITS.

A wrong clock is harmless. The group applies nothing after the expiry, and a node refuses an expiry that is too far away. After
such a refusal, the client asks for the time.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from typing import Any

from paxos.errors import NotAvailable, NotHere, OutcomeUnknown, PaxosError, Refused, ValueTooLarge
from paxos.group.calls.deadlines import not_run_in_time
from paxos.group.tasks.completion import BatchRefused
from paxos.group.tasks.runner import Future
from paxos.remote.client._attempts import BAD_REPLY, AttemptState
from paxos.remote.client.link import Arg, TargetGroup
from paxos.remote.rpc.replies import BEGUN, Limits


class Attempts(AttemptState):
    """Makes the attempts of a write, in the loop of the link. If the write fails, the coroutines raise the caller's error."""

    __slots__ = ()

    def for_part(self) -> Attempts:
        """Returns the attempts for one part of this write, which was split just after its expiry was chosen."""
        part = Attempts(self.link, self.group, self.retry.until, self._keyed, self.moves, self._is_rest)
        part.expiry, part._renewed = self.expiry, self._renewed
        return part

    def for_rest(self) -> Attempts:
        """Returns the attempts for calls that the leader has not run. Without keys, they get a new number (rule 88)."""
        rest = Attempts(self.link, self.group, self.retry.until, self._keyed, self.moves, is_rest=True)
        rest.expiry = self.expiry
        if self._keyed:  # an earlier attempt may still run them
            rest._renewed = True
            rest.retry.inherit_doubt(self.retry)
        return rest

    def anew(self, group: TargetGroup) -> Attempts:
        """Returns the attempts in another group, for a write that was certainly not executed."""
        return Attempts(self.link, group, self.retry.until, self._keyed)

    async def choose_expiry(self) -> Limits:
        """Sets ``expiry``, and returns the limits of the group. Asks a node for them if necessary."""
        reported = self.group.reported
        if reported is not None and (self._renewed or not self._is_current(reported, self.link.loop.time())):
            reported = None
        while reported is None:
            try:
                reply = await self._request("LIMITS", (), False)
            except Exception as error:
                await self.failed(error)
            else:
                reported = self._note_limits(reply)
        return self._set_expiry(reported, self.link.loop.time())

    async def send(self, name: str, args: Sequence[Arg], count: int, earlier: Container[int] = ()) -> list[Any] | None:
        """Makes one attempt, and returns the outcomes of its ``count`` values. None: the caller should retry now.

        The node may answer with the outcomes of an attempt whose length is in ``earlier``. Raises BatchRefused.
        """
        if self.expiry is None:
            await self.choose_expiry()
        assert self.expiry is not None
        if self._is_rest and self.link.loop.time() >= self.retry.until:
            raise self.retry.for_caller(not_run_in_time())
        has_begun = (self._is_rest or self.retry.doubt) and name != "ABANDON"
        try:
            reply = await self._request(
                name, (b"%d%b" % (self.expiry, BEGUN) if has_begun else self.expiry, *args), True
            )
        except Exception as error:
            await self.failed(error)
            return None
        refused, outcomes = self._note_limits(reply).limits.refused, reply[1:]
        if len(outcomes) != count and (refused or len(outcomes) not in earlier):
            raise OutcomeUnknown(f"{BAD_REPLY}: it has {len(outcomes)} results for {count} values")
        if refused:
            raise BatchRefused(*outcomes)
        return outcomes

    def _request(self, name: str, args: tuple[Arg, ...], changes: bool) -> Future[list[Any]]:
        reply, self._made = self._made, None
        if reply is None:
            reply = Future()
            self.link.begin(self.call(reply, name, args, changes, self.link.loop.time()))
        return reply

    def go_on_after(self, reply: Any, error: BaseException | None) -> None:
        """Makes the next ``send`` use this outcome of an attempt, instead of making a new attempt."""
        self._made = Future()
        self._made.settle(reply, error)

    async def failed(self, error: BaseException) -> None:
        """Handles the error of an attempt, and waits until the next attempt is due."""
        if self.mixed and isinstance(error, Refused):
            raise error
        self.mixed = False
        now = self.link.loop.time()
        late = now >= self._begun + self._length / 2
        self._length *= 2 if late else 1
        moved = self.moves not in (None, self.link.cluster_identity.moves)
        unexpected = type(error.__cause__) is PaxosError  # the next attempt would meet the same fault
        broken = isinstance(error.__cause__, ConnectionError)  # no node has refused the call
        # The node retries internally. So an early refusal means that waiting does not help.
        early = not (late or self._cut_short or broken or isinstance(error, OutcomeUnknown | NotHere))
        outdated = isinstance(error, ValueTooLarge) or (early and isinstance(error, NotAvailable))
        if outdated and not (moved or unexpected) and self._may_renew(now):
            self.close()
            self._renewed, self.expiry = True, None
        else:
            await self.link.pause(self.retry.after(error, now, final=moved or unexpected or early))

    def _may_renew(self, now: float) -> bool:
        """Returns whether the write may begin again with new limits. The old ones may have caused a refusal."""
        return not self.retry.doubt and not self._renewed and self.expiry is not None and now < self.retry.until
