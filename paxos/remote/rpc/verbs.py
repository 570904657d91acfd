"""The calls of a client that carry no values: facts, groups, and those of ``admin``. Both sides read the table ``VERBS``.

Such a call has one argument, which is a JSON object. Its result is JSON, too. The server passes the call to the code that
serves the node's own process, so both get the same checks, results and errors.
"""

from __future__ import annotations

import enum
import math
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Final, Literal

import msgspec

from paxos.errors import ConfigError
from paxos.group.members.member_table import ChangeKind, Members
from paxos.group.members.placement import GroupMove, RebalancePlan
from paxos.remote.rpc.rights import ANY_USER, CREATE, STATUS
from paxos.status import FailedValue, GroupInfo, Leader, NodeStatus, UnusedData

#: Seconds for which a node holds a long poll for a change. The node then answers anyway, to show that it still works.
HOLD_SECONDS: Final = 5.0


class Scope(enum.Enum):
    """The subject of a call."""

    NODE = enum.auto()
    """The whole node or cluster. The call names no group."""
    GROUP = enum.auto()
    """A group. The call sees all earlier creates and drops (rule 42)."""
    KNOWN_GROUP = enum.auto()
    """A group as the node knows it. The node looks the group up without asking other nodes."""


class VerbEffect(enum.Enum):
    """The effect of a call. It decides where a client may send the call."""

    NONE = enum.auto()
    """The call changes nothing, so the client may repeat it at any node."""
    CLUSTER = enum.auto()
    """The call has the same effect at every node. The client tries the next node only after a refusal."""
    NODE = enum.auto()
    """The effect depends on the node, so the client must not choose the node."""


@dataclass(frozen=True)
class Verb:
    """A call. The server runs ``method(done, **arguments, timeout=...)``. ``arguments`` and ``result`` give the types."""

    method: str
    right: bytes
    scope: Scope
    effect: VerbEffect = VerbEffect.NONE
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

    def parse(self, data: bytes) -> dict[str, Any]:
        """Decodes the arguments from the output of :meth:`encode`. Raises ConfigError."""
        try:
            return msgspec.structs.asdict(msgspec.json.decode(data, type=self._struct))
        except (msgspec.DecodeError, ValueError) as error:
            raise ConfigError(f"the arguments {data!r:.300} are not valid: {error}") from None


class Place(msgspec.Struct, frozen=True):
    """The result of LOCATE. ``nodes`` hold the group, and the best one comes first. An unknown group has no nodes."""

    nodes: list[int] = []
    addresses: dict[int, str] = {}
    everywhere: bool = False


def _watch(method: str, scope: Scope, value: Any) -> Verb:
    """Returns a call that answers as soon as a value is not in the list ``known``, or after ``HOLD_SECONDS``."""
    return Verb(method, ANY_USER, scope, VerbEffect.NONE, {"known": list[value]}, value, HOLD_SECONDS)


def _restore_step(step: str, result: Any, hold: float = 0.0, /, **arguments: Any) -> Verb:
    """Returns the call for a method of :class:`paxos.node.cluster.group_restorer.GroupRestorer`."""
    return Verb(f"restore_{step}", b"PAXOS.RESTORE", Scope.NODE, VerbEffect.NODE, arguments, result, hold)


_NODE, _GROUP, _KNOWN = Scope.NODE, Scope.GROUP, Scope.KNOWN_GROUP
_CHANGE: Final = {
    "kind": Literal[*ChangeKind.__members__],
    "node_id": int,
    "other": int,
    "address": str,
    "give_up": list[str],
}
_VOTERS: Final = list[int] | None
_PLAN: Final = {"replicas": int | None, "unpin": list[str]}
_MOVES: Final = {"replicas": int, "moves": list[GroupMove]}

VERBS: Final[dict[str, Verb]] = {
    "READY": Verb("wait_ready", ANY_USER, _GROUP),
    "STATUS": Verb("status", ANY_USER, _KNOWN, result=NodeStatus),
    "LEADER": Verb("leader", ANY_USER, _KNOWN, result=Leader | None),
    "MEMBERS": Verb("members", ANY_USER, _NODE, result=Members),
    "GROUPS": Verb("groups", ANY_USER, _NODE, result=list[GroupInfo]),
    "LOCATE": Verb("locate", ANY_USER, _NODE, VerbEffect.NONE, {"name": str}, Place),
    "NEXTLEADER": _watch("leaders", _GROUP, Leader | None),
    "NEXTMEMBERS": _watch("memberships", _NODE, Members),
    "NEXTGROUPS": _watch("group_changes", _NODE, int),
    "CREATEGROUP": Verb(
        "create_group", CREATE, _NODE, VerbEffect.CLUSTER, {"name": str, "kind": str, "voters": _VOTERS}, int
    ),
    "DROPGROUP": Verb("drop_group", b"PAXOS.DROP", _NODE, VerbEffect.CLUSTER, {"name": str, "force": bool}),
    "CHANGEMEMBERS": Verb("change_members", b"PAXOS.MEMBER", _NODE, VerbEffect.CLUSTER, _CHANGE, Members),
    "SETVOTERS": Verb(
        "set_voters", b"PAXOS.MEMBER", _NODE, VerbEffect.CLUSTER, {"name": str, "voters": _VOTERS}, GroupInfo
    ),
    "SETREPLICAS": Verb("set_replicas", b"PAXOS.MEMBER", _NODE, VerbEffect.CLUSTER, {"replicas": int}),
    "PLANMOVES": Verb("plan_moves", b"PAXOS.MEMBER", _NODE, VerbEffect.NONE, _PLAN, RebalancePlan, math.inf),
    "MOVEGROUPS": Verb("move_groups", b"PAXOS.MEMBER", _NODE, VerbEffect.CLUSTER, _MOVES, list[int]),
    "UPGRADE": Verb("upgrade", b"PAXOS.UPGRADE", _NODE, VerbEffect.CLUSTER, {"kind": str | None}, int, math.inf),
    "UNUSEDDATA": Verb("unused_data", b"PAXOS.DROPDATA", _NODE, VerbEffect.NONE, {}, list[UnusedData], math.inf),
    "DROPDATA": Verb("drop_data", b"PAXOS.DROPDATA", _NODE, VerbEffect.CLUSTER, {"tickets": list[bytes]}),
    "TABLESLEFT": Verb("tables_left", b"PAXOS.DROPDATA", _NODE, VerbEffect.NONE, {}, dict[str, int], math.inf),
    "SETEVENTLIMIT": Verb("set_event_limit", b"PAXOS.EVENTLIMIT", _GROUP, VerbEffect.CLUSTER, {"size": int}),
    "SETQUOTA": Verb("set_quota", b"PAXOS.QUOTA", _GROUP, VerbEffect.CLUSTER, {"size": int}),
    "SETKEYLIMIT": Verb("set_key_limit", b"PAXOS.KEYS", _GROUP, VerbEffect.CLUSTER, {"keys": int}),
    "SETKEYLIFETIME": Verb("set_key_lifetime", b"PAXOS.KEYS", _GROUP, VerbEffect.CLUSTER, {"seconds": float}),
    "RESUME": Verb("resume", b"PAXOS.RESUME", _GROUP, VerbEffect.CLUSTER),
    "RESETTIME": Verb("reset_time", b"PAXOS.RESETTIME", _GROUP, VerbEffect.CLUSTER),
    "CHECKPOINT": Verb("checkpoint", b"PAXOS.CHECKPOINT", _GROUP, VerbEffect.NODE, {}, int, math.inf),
    "SKIP": Verb("skip", b"PAXOS.SKIP", _KNOWN, VerbEffect.NODE, {"instance": int, "index": int, "checksum": str}),
    "TRANSFER": Verb("transfer", b"PAXOS.TRANSFER", _GROUP, VerbEffect.NODE, {"node_id": int}, Leader),
    "TRANSFERALL": Verb("transfer_all", b"PAXOS.TRANSFER", _NODE, VerbEffect.NODE, {"node_id": int}),
    "SETLEASE": Verb("set_lease", b"PAXOS.LEASE", _GROUP, VerbEffect.NODE, {"seconds": float}),
    # for the command line
    "OVERVIEW": Verb("overview", STATUS, _NODE, VerbEffect.NONE, {"every_group": bool}, dict[str, Any]),
    "NEXTFAILURE": Verb(
        "next_failure", b"PAXOS.SKIP", _NODE, VerbEffect.NODE, {"name": str, "before": int}, FailedValue | None
    ),
    "ARCHIVED": Verb("archived", STATUS, _NODE, result=list[tuple[int, int]]),
    "WAITING": Verb("waiting", ANY_USER, _NODE, result=list[str]),
    "CATCHUP": Verb("catch_up", ANY_USER, _NODE),
    "PLANRESTORE": _restore_step("plan", msgspec.Raw, name=str, kind=str, voters=_VOTERS),
    "BEGINRESTORE": _restore_step(
        "begin", tuple[int, int, int], ticket=str, name=str, kind=str, voters=_VOTERS, start=int, epoch=int
    ),
    "SEEDMANIFEST": _restore_step("offer", None, math.inf, ticket=str, data=bytes),
    "SEEDPIECE": _restore_step("put", None, math.inf, ticket=str, entry=int, piece=int, data=bytes),
    "ENDRESTORE": _restore_step("finish", bool, ticket=str, group=int),
    "CANCELRESTORE": _restore_step("cancel", bool, ticket=str, group=int),
}
