"""The calls of a client that carry no values: facts, groups, and those of ``admin``. Both sides read the table ``RPCS``.

Such a call has one argument, which is a JSON object. Its result is JSON, too. The server passes the call to the code that
serves the node's own process, so both get the same checks, results and errors.
"""

import enum
import math
from dataclasses import dataclass, field
from functools import cached_property
from typing import Annotated, Any, Final, Literal

import msgspec

from paxos.errors import ConfigError, NotAvailable, OutcomeUnknown
from paxos.group.members.member_table import ChangeKind, Members
from paxos.group.members.placement import GroupMove, RebalancePlan
from paxos.group.tasks.verdict import Verdict, judged
from paxos.remote.rpc.rights import ANY_USER, CREATE, STATUS
from paxos.status import FailedValue, GroupInfo, Leader, LocalReadOutcome, NodeStatus, UnusedData

BAD_REPLY: Final = "the client cannot use the reply of the node"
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


class RpcEffect(enum.Enum):
    """The effect of a call. It decides where a client may send the call."""

    NONE = enum.auto()
    """The call changes nothing, so the client may repeat it at any node."""
    REPEATABLE = enum.auto()
    """The client repeats the call at any node, because a late attempt cannot undo a later call (rule 92)."""
    CLUSTER = enum.auto()
    """The call has the same effect at every node. The client tries the next node only after a refusal."""
    NODE = enum.auto()
    """The effect depends on the node, so the client must not choose the node."""


@dataclass(frozen=True)
class Rpc:
    """A call. The server runs ``method(done, **arguments, timeout=...)``. ``arguments`` and ``result`` give the types."""

    method: str
    right: bytes
    scope: Scope
    effect: RpcEffect = RpcEffect.NONE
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
        """Returns the result in the reply of a node. Raises NotAvailable, or OutcomeUnknown if the call has an effect."""
        try:
            return msgspec.json.decode(result, type=self.result)
        except (msgspec.DecodeError, ValueError, TypeError, AttributeError, RecursionError) as error:
            error_type = NotAvailable if self.effect is RpcEffect.NONE else OutcomeUnknown
            raise judged(error_type(f"{BAD_REPLY}: {error}"), Verdict.FINAL) from error

    def parse(self, data: bytes) -> dict[str, Any]:
        """Decodes the arguments from the output of :meth:`encode`. Raises ConfigError."""
        try:
            parsed = msgspec.json.decode(data, type=self._struct)
        except (msgspec.DecodeError, ValueError) as error:
            raise ConfigError(f"the arguments {data!r:.300} are not valid: {error}") from None
        return {name: getattr(parsed, name) for name in self.arguments}


class Place(msgspec.Struct, frozen=True):
    """The result of LOCATE. ``nodes`` hold the group, and the best one comes first. An unknown group has no nodes."""

    nodes: list[int] = []
    addresses: dict[int, str] = {}
    everywhere: bool = False


class Created(msgspec.Struct, frozen=True):
    """The result of CREATEGROUP. If ``group`` is 0, the call has made none, and the client must send it again with ``since``."""

    group: int
    since: int


def _watch(method: str, scope: Scope, value: Any) -> Rpc:
    """Returns a call that answers as soon as a value is not in the list ``known``, or after ``HOLD_SECONDS``."""
    return Rpc(method, ANY_USER, scope, RpcEffect.NONE, {"known": list[value]}, value, HOLD_SECONDS)


def _restore_step(step: str, result: Any, hold: float = 0.0, /, **arguments: Any) -> Rpc:
    """Returns the call for a method of :class:`paxos.node.cluster.group_restorer.GroupRestorer`."""
    return Rpc(f"restore_{step}", b"PAXOS.RESTORE", Scope.NODE, RpcEffect.NODE, arguments, result, hold)


_NODE, _GROUP, _KNOWN = Scope.NODE, Scope.GROUP, Scope.KNOWN_GROUP
_CHANGE: Final = {
    "kind": Literal[*ChangeKind.__members__],
    "node_id": int,
    "other": int,
    "address": str,
    "give_up": list[str],
}
_VOTERS: Final = list[int] | None
_ID: Final = Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)]
_COUNTS: Final = {"counts": dict[LocalReadOutcome, Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)]]}
_CREATE: Final = {"name": str, "kind": str, "voters": _VOTERS, "since": _ID}
_PLAN: Final = {"replicas": int | None, "unpin": list[str]}
_MOVES: Final = {"replicas": int, "moves": list[GroupMove]}

RPCS: Final[dict[str, Rpc]] = {
    "READY": Rpc("wait_ready", ANY_USER, _GROUP),
    "STATUS": Rpc("status", ANY_USER, _KNOWN, result=NodeStatus),
    "LEADER": Rpc("leader", ANY_USER, _KNOWN, result=Leader | None),
    "MEMBERS": Rpc("members", ANY_USER, _NODE, result=Members),
    "GROUPS": Rpc("groups", ANY_USER, _NODE, result=list[GroupInfo]),
    "LOCATE": Rpc("locate", ANY_USER, _NODE, RpcEffect.NONE, {"name": str}, Place),
    "LOCALREADS": Rpc("count_local_reads", ANY_USER, _NODE, RpcEffect.NONE, _COUNTS),
    "NEXTLEADER": _watch("leaders", _GROUP, Leader | None),
    "NEXTMEMBERS": _watch("memberships", _NODE, Members),
    "NEXTGROUPS": _watch("group_changes", _NODE, int),
    "CREATEGROUP": Rpc("create_group", CREATE, _NODE, RpcEffect.REPEATABLE, _CREATE, Created),
    "FINDGROUP": Rpc("find_group", b"PAXOS.DROP", _NODE, RpcEffect.NONE, {"name": str}, int),
    "DROPGROUP": Rpc(
        "drop_group", b"PAXOS.DROP", _NODE, RpcEffect.REPEATABLE, {"name": str, "force": bool, "group": _ID}
    ),
    "CHANGEMEMBERS": Rpc("change_members", b"PAXOS.MEMBER", _NODE, RpcEffect.CLUSTER, _CHANGE, Members),
    "SETVOTERS": Rpc(
        "set_voters", b"PAXOS.MEMBER", _NODE, RpcEffect.CLUSTER, {"name": str, "voters": _VOTERS}, GroupInfo
    ),
    "SETREPLICAS": Rpc("set_replicas", b"PAXOS.MEMBER", _NODE, RpcEffect.CLUSTER, {"replicas": int}),
    "PLANMOVES": Rpc("plan_moves", b"PAXOS.MEMBER", _NODE, RpcEffect.NONE, _PLAN, RebalancePlan, math.inf),
    "MOVEGROUPS": Rpc("move_groups", b"PAXOS.MEMBER", _NODE, RpcEffect.CLUSTER, _MOVES, list[int]),
    "UPGRADE": Rpc("upgrade", b"PAXOS.UPGRADE", _NODE, RpcEffect.CLUSTER, {"kind": str | None}, int, math.inf),
    "UNUSEDDATA": Rpc("unused_data", b"PAXOS.DROPDATA", _NODE, RpcEffect.NONE, {}, list[UnusedData], math.inf),
    "DROPDATA": Rpc("drop_data", b"PAXOS.DROPDATA", _NODE, RpcEffect.REPEATABLE, {"tickets": list[bytes]}),
    "TABLESLEFT": Rpc("tables_left", b"PAXOS.DROPDATA", _NODE, RpcEffect.NONE, {}, dict[str, int], math.inf),
    "PURGE": Rpc("purge", b"PAXOS.PURGE", _NODE, RpcEffect.CLUSTER, {}, list[str], math.inf),
    "SETEVENTLIMIT": Rpc("set_event_limit", b"PAXOS.EVENTLIMIT", _GROUP, RpcEffect.CLUSTER, {"size": int}),
    "SETQUOTA": Rpc("set_quota", b"PAXOS.QUOTA", _GROUP, RpcEffect.CLUSTER, {"size": int}),
    "SETKEYLIMIT": Rpc("set_key_limit", b"PAXOS.KEYS", _GROUP, RpcEffect.CLUSTER, {"keys": int}),
    "SETKEYLIFETIME": Rpc("set_key_lifetime", b"PAXOS.KEYS", _GROUP, RpcEffect.CLUSTER, {"seconds": float}),
    "RESUME": Rpc("resume", b"PAXOS.RESUME", _GROUP, RpcEffect.CLUSTER),
    "RESETTIME": Rpc("reset_time", b"PAXOS.RESETTIME", _GROUP, RpcEffect.CLUSTER),
    "CHECKPOINT": Rpc("checkpoint", b"PAXOS.CHECKPOINT", _GROUP, RpcEffect.NODE, {}, int, math.inf),
    "SKIP": Rpc("skip", b"PAXOS.SKIP", _KNOWN, RpcEffect.NODE, {"instance": int, "index": int, "checksum": str}),
    "TRANSFER": Rpc("transfer", b"PAXOS.TRANSFER", _GROUP, RpcEffect.NODE, {"node_id": int}, Leader),
    "TRANSFERALL": Rpc("transfer_all", b"PAXOS.TRANSFER", _NODE, RpcEffect.NODE, {"node_id": int}),
    "SETLEASE": Rpc("set_lease", b"PAXOS.LEASE", _GROUP, RpcEffect.NODE, {"seconds": float, "shared": bool}),
    # for the command line
    "OVERVIEW": Rpc("overview", STATUS, _NODE, RpcEffect.NONE, {"every_group": bool}, dict[str, Any]),
    "NEXTFAILURE": Rpc(
        "next_failure", b"PAXOS.SKIP", _NODE, RpcEffect.NODE, {"name": str, "before": int}, FailedValue | None
    ),
    "ARCHIVED": Rpc("archived", STATUS, _NODE, result=list[tuple[int, int]]),
    "WAITING": Rpc("waiting", ANY_USER, _NODE, result=list[str]),
    "CATCHUP": Rpc("catch_up", ANY_USER, _NODE),
    "PLANRESTORE": _restore_step("plan", msgspec.Raw, name=str, kind=str, voters=_VOTERS),
    "BEGINRESTORE": _restore_step(
        "begin", tuple[int, int, int], ticket=str, name=str, kind=str, voters=_VOTERS, start=int, epoch=int
    ),
    "SEEDMANIFEST": _restore_step("offer", None, math.inf, ticket=str, data=bytes),
    "SEEDPIECE": _restore_step("put", None, math.inf, ticket=str, entry=int, piece=int, data=bytes),
    "ENDRESTORE": _restore_step("finish", bool, ticket=str, group=int),
    "CANCELRESTORE": _restore_step("cancel", bool, ticket=str, group=int),
}
