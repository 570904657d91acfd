"""The attempts of a write at a client. The node retries the proposal, and the client retries the call if the node is gone.

All attempts that may have an effect have the same expiry (rule 39). The expiry is a steady time of the group. Replies report
that time, and the client extrapolates it with its own clock. So only the first write in a group needs the call LIMITS.

A wrong clock is harmless. The group applies nothing after the expiry, and a node refuses an expiry that is too far away. After
such a refusal, the client asks for the time.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Collection, Container, Sequence
from typing import Any, Final

from msgspec.structs import replace

from paxos.errors import NotAvailable, NotHere, OutcomeUnknown, PaxosError, Refused, ValueTooLarge, error_repr
from paxos.group.calls._caller import Ticket
from paxos.group.calls.deadlines import not_run_in_time
from paxos.group.system.caller_table import MARGIN_NS, MAX_EXPIRY_NS
from paxos.group.tasks.completion import BatchRefused, Completion
from paxos.group.tasks.retry import Retry
from paxos.group.tasks.runner import Future
from paxos.remote.client.link import Arg, Call, ClientLink, Heard, Sent, TargetGroup
from paxos.remote.rpc.replies import BEGUN, NAME, Limits

#: The first attempt times out after this many seconds without progress, so a hung node leaves time to try the others. After an
#: attempt that has taken long, the next attempt gets twice as much time.
FIRST_ATTEMPT_SECONDS: Final = 2.0

_BAD_REPLY: Final = "the client cannot use the reply of the node"


class Attempts:
    """The shared state of a write's attempts. ``until`` is a time of the link's loop, in which the coroutines run.

    A ``keyed`` write must expire within the lifetime of keys. With ``moves``, the write goes only to the cluster that the
    client used after that many cluster moves. If the write fails, the coroutines raise the error for the caller.
    ``is_rest``: the write continues a batch that was split.
    """

    __slots__ = (
        "_begun", "_cut_short", "_earlier", "_is_rest", "_keyed", "_length", "_made", "_renewed", "_ticket", "expiry", "group",
        "link", "mixed", "moves", "retry",
    )  # fmt: skip

    def __init__(
        self,
        link: ClientLink,
        group: TargetGroup,
        until: float,
        keyed: bool,
        moves: int | None = None,
        is_rest: bool = False,
    ) -> None:
        self.link, self.group, self._keyed, self.moves = link, group, keyed, moves
        self.retry, self._is_rest = Retry(until), is_rest
        #: None: no attempt can have an effect, and the next one needs ``choose_expiry``.
        self.expiry: int | None = None
        #: Whether the calls have different deadlines, and no attempt is in doubt. Each refusal is then raised at once.
        self.mixed = False
        self._ticket: Ticket | None = None
        self._renewed = False  # whether the write has discarded its first expiry for a new one
        self._length = FIRST_ATTEMPT_SECONDS
        self._begun = 0.0
        self._earlier: list[float] = []  # the deadlines of calls that end before this write
        self._cut_short = False  # whether the last attempt had to end with one of them
        self._made: tuple[Call, Sent] | None = None

    def span(self, deadlines: Collection[float]) -> None:
        """Sets the deadlines of the calls that share this write. Call this before ``send``."""
        *self._earlier, last = sorted(set(deadlines))
        self.retry.end_at(last)
        self.mixed = bool(self._earlier)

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
        heard = self.group.heard
        if heard is not None and (self._renewed or not self._is_current(heard)):
            heard = None
        while heard is None:
            try:
                reply = await self._request("LIMITS", (), False)
            except Exception as error:
                await self.failed(error)
            else:
                heard = self._hear(reply)
        return self._set_expiry(heard)

    def choose_expiry_now(self) -> bool:
        """Sets the first ``expiry`` from the cached limits. Returns False if the limits must be fetched from a node."""
        if (heard := self.group.heard) is None or not self._is_current(heard):
            return False
        self._set_expiry(heard)
        return True

    def _set_expiry(self, heard: Heard) -> Limits:
        limits, now = heard.limits, self.link.loop.time()
        lasts = min(int(max(self.retry.until - now, 0) * 1e9) + MARGIN_NS, MAX_EXPIRY_NS)
        expiry = limits.now + int((now - heard.at) * 1e9) + lasts
        self.expiry = min(expiry, limits.key_expiry) if self._keyed else expiry  # so a later abandon() expires later
        self.moves = heard.moves
        return limits

    def _is_current(self, heard: Heard) -> bool:
        link, limits = self.link, heard.limits
        # Without a connection, ask for new limits: the next node may be in a restored cluster, where an unsent write can run.
        up = link.reaches(self.group)
        if not up or heard.moves != link.cluster_identity.moves or self.moves not in (None, heard.moves):
            return False
        return not self._keyed or 2e9 * (link.loop.time() - heard.at) < limits.key_expiry - limits.now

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
        refused, outcomes = self._hear(reply).limits.refused, reply[1:]
        if len(outcomes) != count and (refused or len(outcomes) not in earlier):
            raise OutcomeUnknown(f"{_BAD_REPLY}: it has {len(outcomes)} results for {count} values")
        if refused:
            raise BatchRefused(*outcomes)
        return outcomes

    def _request(self, name: str, args: tuple[Arg, ...], changes: bool) -> Future[list[Any]]:
        reply: Future[list[Any]] = Future()
        if self._made is None:
            self.link.begin(self.call(reply, name, args, changes))
        else:
            (call, sent), self._made = self._made, None
            self.link.resume(replace(call, completion=reply), sent)
        return reply

    def call(self, reply: Completion, name: str, args: tuple[Arg, ...], changes: bool) -> Call:
        """Returns the call of an attempt that begins now."""
        self._begun = self.link.loop.time()
        until = self.retry.until
        if self.retry.doubt:  # the node must not repeat a call whose caller has given up (rule 64)
            until = next((each for each in self._earlier if each > self._begun), until)
        left, self._cut_short = max(until - self._begun, 0), until < self.retry.until
        timeout = min(left, self._length)
        more, mixed = left - timeout, self.mixed and changes
        return Call(reply, self.group, name, timeout, args, changes, moves=self.moves, more=more, mixed=mixed)

    def ends_with(self, reply: Any) -> bool:
        """If the reply has the result of this single-value write, closes the write and returns True."""
        try:
            ends = type(reply) is list and len(reply) == 2 and not isinstance(reply[1], Exception)
            if not ends or self._hear(reply).limits.refused:
                return False
        except OutcomeUnknown:
            return False  # `send` will raise this error again
        self.close()
        return True

    def go_on_after(self, call: Call, sent: Sent) -> None:
        """Makes the next ``send`` use the outcome of this attempt, instead of making a new attempt."""
        self._made = call, sent

    def _hear(self, reply: list[Any]) -> Heard:
        try:
            limits = Limits.of(reply[0])
        except (struct.error, TypeError, LookupError) as error:
            raise OutcomeUnknown(f"{_BAD_REPLY}: {error_repr(error)}") from None
        heard = Heard(limits, self._begun, self.link.cluster_identity.moves if self.moves is None else self.moves)
        self.group.hear(heard)
        return heard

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

    def name(self) -> bytes:
        """Returns the name of a batch without keys, with the present watermark. The batch then needs ``close``."""
        link = self.link
        if self._ticket is None:
            # A simulated loop derives its bytes from the seed.
            self._ticket = link.numbers.open(lambda: getattr(link.loop, "random_bytes", os.urandom)(16))
        return NAME.pack(*link.numbers.name(self._ticket))

    def close(self) -> None:
        """Call this when no more attempts follow. The group may then drop the results."""
        if self._ticket is not None:
            self.link.numbers.close(self._ticket)
            self._ticket = None
