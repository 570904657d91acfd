"""The calls of a client that carry no values: facts, groups, and those of ``admin``. Both sides read the table ``VERBS``.

Such a call has one argument, which is a JSON object. Its result is JSON, too. The server passes the call to the code that
serves the node's own process, so both get the same checks, results and errors.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import cached_property, partial
from operator import methodcaller
from typing import TYPE_CHECKING, Any, Final, Literal

import msgspec

from paxos.errors import ConfigError, PaxosError
from paxos.members.member_table import ChangeKind, Members, MembershipChange
from paxos.rpc.rights import ANY_USER, CREATE, EVENT_LIMIT, KEYS, LEASE, TRANSFER
from paxos.status import GroupInfo, Leader, NodeStatus
from paxos.tasks.completion import Completion, Then, complete, complete_raised, complete_with
from paxos.tasks.subscriptions import ENDED, NextChange

if TYPE_CHECKING:  # clients use this module, too, and must not load the engine
    from paxos.calls.local import LocalGroup, LocalNode

__all__ = ["HOLD", "VERBS", "Effect", "Scope", "Verb"]

#: Seconds for which a node keeps a call that waits for a change. Its answer then shows the client that the node still works.
HOLD: Final = 5.0


class Scope(enum.Enum):
    """The subject of a call."""

    NODE = enum.auto()
    """The whole node or cluster. The call names no group."""
    GROUP = enum.auto()
    """A group. The call sees all earlier creates and drops (rule 42)."""
    KNOWN_GROUP = enum.auto()
    """A group as the node knows it. The node asks no other node for it."""


class Effect(enum.Enum):
    """The effect of a call. It decides where a client may send the call."""

    NONE = enum.auto()
    """Nothing, so the client may repeat the call at any node."""
    CLUSTER = enum.auto()
    """The same at every node. The client tries the next node only after a refusal."""
    NODE = enum.auto()
    """Something else at each node, so the client must not choose the node."""


@dataclass(frozen=True)
class Verb:
    """A call. The server runs ``run(calls, done, **arguments, timeout=...)``. ``arguments`` and ``result`` give the types."""

    run: Callable[..., object]
    right: bytes
    scope: Scope
    effect: Effect = Effect.NONE
    arguments: dict[str, Any] = field(default_factory=dict)
    result: Any = None
    hold: float = 0.0
    """Seconds for which the node may keep the call after its time limit."""

    @cached_property
    def _struct(self) -> type[msgspec.Struct]:
        return msgspec.defstruct("Arguments", self.arguments.items(), forbid_unknown_fields=True)

    def encode(self, arguments: dict[str, object]) -> bytes:
        """Returns the argument of the call. Raises ConfigError if a value has a wrong type."""
        try:
            return msgspec.json.encode(msgspec.convert(arguments, self._struct))
        except (msgspec.ValidationError, ValueError) as error:
            raise ConfigError(f"the arguments {arguments!r:.300} are not valid: {error}") from None

    def decode(self, result: bytes) -> Any:
        """Returns the result in the reply of a node."""
        return msgspec.json.decode(result, type=self.result)

    def serve(self, calls: LocalGroup, reply: Completion, timeout: float, data: bytes) -> None:
        """Begins the call at a node. ``data`` is what :meth:`encode` has returned. Raises the errors that are certain at once."""
        if self.scope is Scope.NODE and not hasattr(calls, "named"):
            raise ConfigError("this call concerns all groups, so it must name none")
        try:
            arguments = msgspec.structs.asdict(msgspec.json.decode(data, type=self._struct))
        except (msgspec.DecodeError, ValueError) as error:
            raise ConfigError(f"the arguments {data!r:.300} are not valid: {error}") from None
        # Without a type, the backend may give any result, and the public method ignores it.
        encode = msgspec.json.encode if self.result is not None else lambda _: b"null"
        self.run(calls, _Encoding(reply, encode), **arguments, timeout=timeout)


class _Encoding(Then):
    """Also passes on a copy of an error of the user's code, such as one of ``snapshot``."""

    __slots__ = ()

    def set_exception(self, error: BaseException, /) -> None:
        (complete_with if isinstance(error, PaxosError) else complete_raised)(self.passes_to, error)


def _method(name: str) -> Callable[..., object]:
    """Returns a function that calls a method of the node's backend."""
    return lambda calls, done, **arguments: getattr(calls, name)(done, **arguments)


def _create_group(calls: LocalNode, done: Completion, **arguments: Any) -> None:
    calls.create_group(Then(done, lambda made: made.id), **arguments)


def _change_members(calls: LocalNode, done: Completion, kind: str, timeout: float, **arguments: Any) -> None:
    calls.change_members(done, MembershipChange.checked(ChangeKind[kind], **arguments), timeout)


def _watch(changes: Callable[[Any], NextChange], scope: Scope, value: Any) -> Verb:
    """Returns a call that answers as soon as a value is not in the list ``known``, or after ``HOLD`` seconds."""

    def run(calls: LocalGroup, done: Completion, known: list[object], timeout: float) -> None:
        group, last = calls.group, known[0] if known else object()
        first: Future[object] = Future()  # two threads may have an answer
        stop = changes(calls)(first, last)

        def answer(_: object) -> None:
            stop()
            if first.result() is ENDED:  # the error tells the client whether another node can go on
                complete_with(done, group.state.gone())
            else:
                complete(done, first.result())

        if not first.done():
            calls.runtime.tasks.background.later(HOLD, partial(complete, first, last))
        first.add_done_callback(answer)

    return Verb(run, ANY_USER, scope, Effect.NONE, {"known": list[value]}, value, HOLD)


_NODE, _GROUP, _KNOWN = Scope.NODE, Scope.GROUP, Scope.KNOWN_GROUP
_CHANGE: Final = {
    "kind": Literal[*ChangeKind.__members__],
    "node_id": int,
    "other": int,
    "address": str,
    "give_up": list[str],
}
_VOTERS: Final = list[int] | None

VERBS: Final[dict[str, Verb]] = {
    "READY": Verb(_method("wait_ready"), ANY_USER, _GROUP),
    "STATUS": Verb(_method("status"), ANY_USER, _KNOWN, result=NodeStatus),
    "LEADER": Verb(_method("leader"), ANY_USER, _KNOWN, result=Leader | None),
    "MEMBERS": Verb(_method("members"), ANY_USER, _NODE, result=Members),
    "GROUPS": Verb(_method("groups"), ANY_USER, _NODE, result=list[GroupInfo]),
    "NEXTLEADER": _watch(methodcaller("leaders"), _GROUP, Leader | None),
    "NEXTMEMBERS": _watch(methodcaller("memberships"), _NODE, Members),
    "NEXTGROUPS": _watch(methodcaller("group_changes"), _NODE, int),
    "CREATEGROUP": Verb(
        _create_group, CREATE, _NODE, Effect.CLUSTER, {"name": str, "kind": str, "voters": _VOTERS}, int
    ),
    "DROPGROUP": Verb(_method("drop_group"), b"PAXOS.DROP", _NODE, Effect.CLUSTER, {"name": str, "force": bool}),
    "CHANGEMEMBERS": Verb(_change_members, b"PAXOS.MEMBER", _NODE, Effect.CLUSTER, _CHANGE, Members),
    "SETVOTERS": Verb(
        _method("set_voters"), b"PAXOS.MEMBER", _NODE, Effect.CLUSTER, {"name": str, "voters": _VOTERS}, GroupInfo
    ),
    "UPGRADE": Verb(_method("upgrade"), b"PAXOS.UPGRADE", _NODE, Effect.CLUSTER, {"kind": str | None}, int),
    "SETEVENTLIMIT": Verb(_method("set_event_limit"), EVENT_LIMIT, _GROUP, Effect.CLUSTER, {"size": int}),
    "SETKEYLIMIT": Verb(_method("set_key_limit"), KEYS, _GROUP, Effect.CLUSTER, {"keys": int}),
    "SETKEYLIFETIME": Verb(_method("set_key_lifetime"), KEYS, _GROUP, Effect.CLUSTER, {"seconds": float}),
    "RESETTIME": Verb(_method("reset_time"), b"PAXOS.RESETTIME", _GROUP, Effect.CLUSTER),
    "CHECKPOINT": Verb(
        lambda calls, done, timeout: calls.checkpoint(done), b"PAXOS.CHECKPOINT", _GROUP, Effect.NODE, {}, int, math.inf
    ),
    "SKIP": Verb(_method("skip"), b"PAXOS.SKIP", _KNOWN, Effect.NODE, {"instance": int, "index": int, "checksum": str}),
    "TRANSFER": Verb(_method("transfer"), TRANSFER, _GROUP, Effect.NODE, {"node_id": int}, Leader),
    "TRANSFERALL": Verb(_method("transfer_all"), TRANSFER, _NODE, Effect.NODE, {"node_id": int}),
    "SETLEASE": Verb(_method("set_lease"), LEASE, _GROUP, Effect.NODE, {"seconds": float}),
}
