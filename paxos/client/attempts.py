"""The attempts of a write at a client. The node repeats the proposal, and the client repeats the call if the node is gone.

All attempts that may have an effect have the same expiry (rule 39). The expiry is a steady time of the group. Each reply tells
that time, and the client counts on from there with its own clock. So only the first write of a handle needs the call LIMITS.

A wrong clock is harmless. The group applies nothing after the expiry, and a node refuses an expiry that is too far away. After
such a refusal, the client asks for the time.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from paxos.client.link import Call, Heard, Link, Target, Word
from paxos.errors import NotAvailable, OutcomeUnknown, Overloaded, PaxosError, ValueTooLarge, error_repr
from paxos.group.numbers import LONGEST, MARGIN, Ticket
from paxos.rpc.replies import NAME, Limits
from paxos.tasks.completion import Completion, complete_with
from paxos.tasks.retry import in_doubt

__all__ = ["Attempts"]

#: Seconds for the first attempt. A node that hangs must leave time for the other nodes. After an attempt that has taken
#: long, the next attempt gets twice as much time.
FIRST: Final = 2.0


class Attempts:
    """Sends a write until its outcome is known. ``attempt`` begins it, in the event loop of the link.

    ``completion`` gets the error if the write fails. ``until`` is a time of the loop. With ``moves``, the write goes only to the
    cluster in which the client was after that many moves. A subclass has the request, and takes the outcomes.
    """

    #: Whether the write names keys. It must then expire within their lifetime.
    keyed = False

    def __init__(
        self, link: Link, group: Target, completion: Completion, until: float, moves: int | None = None
    ) -> None:
        self._link, self._group, self._completion, self._until, self._moves = link, group, completion, until, moves
        self._expiry: int | None = None  # None: the present attempt only asks for the limits
        self._ticket: Ticket | None = None
        self._doubt = False  # whether an earlier attempt may have been executed
        self._renewed = False  # whether the limits were asked for again
        self._length = FIRST
        self._begun = 0.0

    def _request(self) -> tuple[str, Sequence[Word]]:
        """Returns the name of the call, and its words after the expiry."""
        raise NotImplementedError

    def _answered(self, outcomes: list[Any], refused: bool) -> None:
        """Takes the outcome of each value. ``refused``: nothing was proposed, and each bad value has its error."""
        raise NotImplementedError

    def attempt(self) -> None:
        """Makes the next attempt."""
        if self.done():
            return
        if self._expiry is not None:
            name, words = self._request()
            self._send(name, (self._expiry, *words), True)
        elif (heard := self._group.heard) is not None and self._is_current(heard):
            self._begin(heard)
        else:
            self._send("LIMITS", (), False)

    def _is_current(self, heard: Heard) -> bool:
        link, limits = self._link, heard.limits
        # The next connection may lead to a restored cluster. A write that was never sent can still be executed there.
        if not link.connected or heard.moves != link.cluster_identity.moves or self._moves not in (None, heard.moves):
            return False
        return not self.keyed or 2e9 * (link.loop.time() - heard.at) < limits.key_expiry - limits.now

    def _begin(self, heard: Heard) -> None:
        """Chooses the expiry, and sends the write."""
        limits, now = heard.limits, self._link.loop.time()
        lasts = min(int(max(self._until - now, 0) * 1e9) + MARGIN, LONGEST)
        expiry = limits.now + int((now - heard.at) * 1e9) + lasts
        self._expiry = min(expiry, limits.key_expiry) if self.keyed else expiry  # a later abandon() outlasts the limit
        self._moves = heard.moves
        self.attempt()

    def _send(self, name: str, words: tuple[Word, ...], changes: bool) -> None:
        self._begun = self._link.loop.time()
        timeout = min(max(self._until - self._begun, 0), self._length)
        self._link.begin(Call(self, self._group, name, timeout, words, changes, moves=self._moves))

    def _name(self) -> bytes:
        """Returns the name of a batch without keys, with the present watermark."""
        link = self._link
        if self._ticket is None:
            self._ticket = link.numbers.open(lambda: link.random_bytes(16))
        return NAME.pack(*link.numbers.name(self._ticket))

    def _close(self) -> None:
        """Call this when no more attempts follow. The group may then drop the results."""
        if self._ticket is not None:
            self._link.numbers.close(self._ticket)
            self._ticket = None

    # -- the completion of each attempt

    def done(self) -> bool:
        if cancelled := self._completion.done():
            self._close()  # the link tells a cancelled call nothing more
        return cancelled

    def set_result(self, reply: Any, /) -> None:
        asked = self._expiry is None
        try:
            limits = Limits.of(reply[0])
            moves = self._link.cluster_identity.moves if self._moves is None else self._moves
            heard = Heard(limits, self._begun, moves)
            self._group.hear(heard)
            if asked:
                self._begin(heard)
            else:
                self._answered(reply[1:], limits.refused)
        except Exception as error:  # this runs in a callback, so only the completion reaches the caller
            self._end(OutcomeUnknown(f"the client cannot use the reply of the node: {error_repr(error)}"))

    def set_exception(self, error: BaseException, /) -> None:
        now, unknown = self._link.loop.time(), isinstance(error, OutcomeUnknown)
        late = now >= self._begun + self._length / 2
        self._doubt |= unknown
        self._length *= 2 if late else 1
        moved = self._moves not in (None, self._link.cluster_identity.moves)
        unexpected = type(error.__cause__) is PaxosError  # the next attempt would meet the same fault
        broken = isinstance(error.__cause__, ConnectionError)  # no node has refused the call
        if now >= self._until or moved or unexpected:
            self._end(error)
        elif unknown or broken or (late and isinstance(error, NotAvailable | Overloaded)):
            self.attempt()
        elif isinstance(error, NotAvailable | ValueTooLarge) and self._may_renew():
            self._close()
            self._renewed, self._expiry = True, None
            self._send("LIMITS", (), False)
        else:
            self._end(error)

    def _may_renew(self) -> bool:
        """Returns whether the write may begin again with new limits. The old ones may have caused an early refusal."""
        return not self._doubt and not self._renewed and self._expiry is not None

    def _told(self, error: BaseException) -> BaseException:
        """Returns the error for the caller. An error of the node speaks only of the last attempt."""
        return in_doubt(error) if self._doubt else error

    def _end(self, error: BaseException) -> None:
        self._close()
        complete_with(self._completion, self._told(error))
