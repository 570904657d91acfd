"""The client's side of :mod:`paxos.rpc.verbs`: single calls, and the wait for changes of the leader or the members."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from paxos.alarm import ends_process
from paxos.client.link import Call, Link, Target
from paxos.errors import ConfigError, NodeClosed, NotAvailable, Overloaded, UnknownGroup
from paxos.logs import logger
from paxos.members.member_table import Members
from paxos.rpc.rights import FOR_PROGRAMS
from paxos.rpc.verbs import VERBS, Effect
from paxos.status import Leader
from paxos.tasks.completion import NOBODY, Completion, Then, complete, complete_with
from paxos.tasks.subscriptions import ENDED

__all__ = ["Post", "Watch", "ask"]

#: ``post(begin, done, *arguments)`` calls ``begin(link, done, *arguments)`` in the event loop of a link.
Post = Callable[..., None]

#: Seconds within which a watch must reach a node. Afterwards the client knows no leader.
_REACH: Final = 1.0
#: Seconds before a watch asks again, after no node could answer.
_PAUSE: Final = 0.25


def ask(link: Link, done: Completion, group: Target, name: str, timeout: float, arguments: bytes) -> None:
    """Sends the call ``VERBS[name]``. Raises ConfigError if the client cannot tell which node the caller means."""
    verb = VERBS[name]
    if verb.effect is Effect.NODE and len(link.addresses) > 1:
        raise ConfigError(
            f"this call concerns one node, but the client may use any of {link.addresses}. Nothing was sent. Connect "
            "another client with only the address of the node that you mean"
        )
    # An operator has decided by what was true in the old cluster, so even a first attempt must not follow a move (rule 47).
    moves = link.cluster_identity.moves if verb.right not in FOR_PROGRAMS else None
    changes = verb.effect is not Effect.NONE
    link.begin(Call(Then(done, verb.decode), group, name, timeout, (arguments,), changes, moves=moves, hold=verb.hold))


class Watch:
    """Follows the leader, the members or the groups, for one iteration or callback. The call ``name`` waits for a change.

    While no node answers, the leader is None, and the members stay as they are.
    """

    def __init__(self, group: Target, name: str) -> None:
        self._group, self._name = group, name
        self._newest = 0, 0  # the moves of the client, and the version of the value

    def next_change(self, post: Post, done: Completion, known: object) -> Callable[[], None]:
        """Is a :data:`paxos.tasks.subscriptions.NextChange`, once it has ``post``."""
        return _Wait(self, done, [known] if isinstance(known, Leader | Members | int | None) else []).start(post)

    def on_change(self, post: Post, call: Callable[[Any], object]) -> Callable[[], None]:
        """Calls ``call`` after each change, in the event loop of the link. Returns a function that ends these calls."""
        return _Callback(self, call).start(post)

    def call(self, done: Completion, heard: list[object]) -> Call:
        """Returns a call that the node answers as soon as its value is not in ``heard``."""
        verb = VERBS[self._name]
        words = (verb.encode({"known": heard}),)
        return Call(
            Then(done, verb.decode), self._group, self._name, _REACH, words, False, hold=verb.hold, watches=True
        )

    def taken(self, value: Leader | Members | int | None, moves: int) -> list[object]:
        """Returns a list with the value for the caller, or an empty one. ``value`` is None if no node has told one.

        The next node of a client may lag behind, but the versions of one cluster must not go back.
        """
        if isinstance(value, int):  # the marks of the groups have no order
            return [value]
        if value is not None and (moves, value.version) >= self._newest:
            self._newest = moves, value.version
            return [value]
        return [None] if self._name == "NEXTLEADER" else []


class _Wait:
    """Asks nodes until the value is not in ``known``, and gives it to ``done``. It is the completion of its own calls."""

    def __init__(self, watch: Watch, done: Completion, known: list[object]) -> None:
        self._watch, self._done, self._known = watch, done, known
        self._stopped = False
        self._link: Link | None = None
        self._call: Call | None = None

    def start(self, post: Post) -> Callable[[], None]:
        """Returns a function that ends the wait. It may be called on any thread."""

        def begin(link: Link, _: Completion) -> None:
            self._link = link
            self._ask(link, self._known)

        try:
            post(begin, self)
        except NodeClosed as error:
            self.set_exception(error)
        return self._stop

    def _stop(self) -> None:
        self._stopped = True

    def _ask(self, link: Link, heard: list[object]) -> None:
        if not self.done():
            self._call = self._watch.call(self, heard)
            link.begin(self._call)

    def done(self) -> bool:
        return self._stopped or self._done.done()

    def set_result(self, value: Any, /) -> None:
        assert self._link is not None
        self._hear(self._link, value)
        self._ask(self._link, [value])

    def set_exception(self, error: BaseException, /) -> None:
        link, call = self._link, self._call
        if link is None or call is None or link.closed or (self._known and isinstance(error, UnknownGroup)):
            self._end(None)
        elif not isinstance(error, NotAvailable | NodeClosed | Overloaded) or self._gives_up(call, error):
            self._end(error)
        else:
            self._hear(link, None)
            link.later(_PAUSE, lambda: self._ask(link, self._known))

    def _gives_up(self, call: Call, error: BaseException) -> bool:
        """Whether an iteration cannot begin, as at a node that does not hold the group."""
        return call.refused and not self._known and not isinstance(error, NodeClosed)

    def _hear(self, link: Link, value: Leader | Members | int | None) -> None:
        if (taken := self._watch.taken(value, link.cluster_identity.moves)) and taken != self._known:
            self._tell(taken[0])

    def _tell(self, value: object) -> None:
        self._stop()
        complete(self._done, value)

    def _end(self, error: BaseException | None) -> None:
        if error is None:
            complete(self._done, ENDED)
        else:
            complete_with(self._done, error)


class _Callback(_Wait):
    """Goes on after a change. As at a node, the first value is no change."""

    def __init__(self, watch: Watch, callback: Callable[[Any], object]) -> None:
        super().__init__(watch, NOBODY, [])
        self._callback = callback

    def _gives_up(self, call: Call, error: BaseException) -> bool:
        return False

    def _tell(self, value: object) -> None:
        before, self._known = self._known, [value]
        try:
            if before:
                self._callback(value)
        except BaseException as error:
            if ends_process(error):
                raise
            logger.exception("a callback for changes has raised an error. The client continues")

    def _end(self, error: BaseException | None) -> None:
        if error is not None:
            logger.error("a client no longer calls %r after changes: %s", self._callback, error)
