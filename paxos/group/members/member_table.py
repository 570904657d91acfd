"""The table of members of a group (Raft's configuration), and the effect of each requested change on it.

A change is a value in the log that replaces the whole table. It names the version that it replaces, so a late change has no
effect. A change of the voters is *in force* ``ALPHA`` instances after it was chosen: see Lamport, "Paxos Made Simple", section 3.

    add ---------> learner -- has caught up --> voter -- remove --> leaving -- in force --> (free row)
                      ^
                      | promote
    add observer -> observer

The engine takes the steps "has caught up" and "in force" by itself. A member that is no voter loses its row at once when it is
removed. A *departing* member is a removed one that other groups still need: see :meth:`MembershipTable.with_departing`. An
*incarnation* is the random id of a node's log, so a node that has lost its disk is not mistaken for the old voter.

The functions have no side effects. Their results depend only on their arguments.
:mod:`paxos.group.members.membership_changes` proposes the changes. docs/internals/log-format.md describes the encoded table,
which ``native/protocol/_membership.pyx`` reads and writes, too.
"""

import enum
import functools
import struct
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Final, Literal

from msgspec import Struct
from msgspec.structs import replace

from paxos.config import MAX_MEMBERS, address_text, member_id, parse_address, reachable_from
from paxos.errors import WAS_REMOVED, ChangeRefused, ConfigError, shell_command
from paxos.machine.characters import is_printable

#: The role of a member: see :class:`Member`.
Role = Literal["voter", "learner", "observer", "leaving"]

ROLES: Final[tuple[Role, ...]] = ("voter", "learner", "observer", "leaving")
VOTER, LEARNER, OBSERVER, LEAVING = range(4)
#: No node has this id.
NO_NODE_ID: Final = 0xFFFF_FFFF

#: A change of the voters is in force after this many instances (rule 7).
ALPHA: Final = 64
#: The longest name of a group or kind, in bytes of UTF-8.
MAX_NAME_BYTES: Final = 128
#: The maximum number of groups in ``give_up=`` of one removal, so that the request fits into a message.
MOST_GROUPS_GIVEN_UP: Final = 4096

#: The fields of an encoded membership that come before its rows: version, number of rows, alpha (0: ALPHA),
#: leadership, leader_as_of, lease, in force, as of, leader, before.
HEAD: Final = struct.Struct("<IHHQQQQQII")
#: The fields of a row: node, role, incarnation (two halves), since, instead, size of the address. The address follows.
ROW: Final = struct.Struct("<IIQQQII")
#: The fields of an encoded change that come before its rows: version, number of rows.
CHANGE: Final = struct.Struct("<II")


@dataclass(frozen=True, slots=True)
class Member:
    """A member of the cluster."""

    node_id: int
    role: Role
    """One of these roles:

    - ``voter``: the member votes.
    - ``learner``: the member becomes a voter as soon as it has caught up.
    - ``observer``: the member learns all values, but never votes.
    - ``leaving``: the member is being removed. It votes in each group until that group has removed it, so keep the node
      and its data until it is no longer a member.
    """
    address: str
    """The address for connections from other nodes, ``HOST:PORT``, if ``add``, ``replace`` or ``move`` has named it.
    Empty: each node takes the address from its own option ``cluster``."""
    incarnation: str
    """The random number that identifies the member's log, as 32 hexadecimal digits. Empty: the node has not joined
    yet."""
    replaces: int | None
    """The id of the member that is removed when this member becomes a voter. None: no member is removed."""


@dataclass(frozen=True, slots=True)
class Members:
    """The members of the cluster at one moment, as far as one node knows them."""

    version: int
    """The number of changes since the cluster was bootstrapped. Nodes with the same version have the same members."""
    members: tuple[Member, ...]
    """The members, ordered by id. Empty: this node knows of no cluster yet."""
    pending: bool
    """Whether a change of the voters is chosen, but not in force yet. Such a change is in force 64 instances after it
    was chosen. Until then, other changes wait."""

    def get(self, node_id: int) -> Member | None:
        """Returns the member with this id, or None."""
        return next((member for member in self.members if member.node_id == node_id), None)

    def _of(self, *roles: Role) -> tuple[int, ...]:
        return tuple(member.node_id for member in self.members if member.role in roles)

    @property
    def ids(self) -> tuple[int, ...]:
        """The ids of all members."""
        return self._of(*ROLES)

    @property
    def voters(self) -> tuple[int, ...]:
        """The ids of the voters, without voters that are being removed."""
        return self._of("voter")

    @property
    def learners(self) -> tuple[int, ...]:
        """The ids of the learners, which become voters after they have caught up."""
        return self._of("learner")

    @property
    def observers(self) -> tuple[int, ...]:
        """The ids of the observers, which never vote."""
        return self._of("observer")

    @property
    def leaving(self) -> tuple[int, ...]:
        """The ids of the members that are being removed."""
        return self._of("leaving")


class MemberRow(Struct, frozen=True):
    """A row of the table, with its member. If ``node`` is 0, the row is free."""

    node: int = 0
    role: int = VOTER
    inc_hi: int = 0
    inc_lo: int = 0
    """The two halves of the incarnation."""
    since: int = 0
    """The first instance at which the votes of this incarnation count."""
    instead: int = 0
    """For a learner: the voter that it replaces. For a departing member: its own id. Otherwise 0."""
    address: str = ""

    @property
    def departing(self) -> bool:
        """Whether the member has given up its vote in this group, and stays only for other groups in which it still votes."""
        return self.role == OBSERVER and self.instead == self.node

    @property
    def incarnation(self) -> str:
        """The id of the member's data directory. It is empty until the member has joined."""
        return f"{self.inc_hi:016x}{self.inc_lo:016x}" if self.inc_hi or self.inc_lo else ""

    @property
    def public_role(self) -> Role:
        """The role that programs see."""
        return "leaving" if self.departing else ROLES[self.role]


FREE_ROW: Final = MemberRow()


class MembershipTable(Struct, frozen=True):
    """The chosen table of members, in the order of their indexes. The newest change is in force from instance ``in_force`` on."""

    version: int = 0
    in_force: int = 0
    rows: tuple[MemberRow, ...] = ()

    @classmethod
    @functools.lru_cache(maxsize=64)  # periodic work reads the same few tables again and again
    def decode(cls, data: bytes) -> MembershipTable:
        """Decodes the engine's membership. Raises ValueError if the bytes are not valid."""
        try:
            version, count, _, _, _, _, in_force, _, _, _ = HEAD.unpack_from(data)
            at = HEAD.size
            rows = []
            for _ in range(count):
                node, role, inc_hi, inc_lo, since, instead, size = ROW.unpack_from(data, at)
                at += ROW.size
                if role >= len(ROLES) or at + size > len(data):
                    raise ValueError("a row has an unknown role, or is cut off")
                address = data[at : at + size].decode("ascii")
                if not is_printable(address):
                    raise ValueError(f"the address {address!r} has control characters")
                rows.append(MemberRow(node, role, inc_hi, inc_lo, since, instead, address))
                at += size
        except (struct.error, ValueError) as error:
            raise ValueError(f"not a table of members: {error}") from error
        return cls(version, in_force, tuple(rows))

    def first(self, start: int = 0) -> bytes:
        """Encodes this table as the first members of a new group. All members must be voters.

        ``start`` is the instance of an initial checkpoint. Its leadership overrides any chosen in the empty group (rule 73).
        """
        voters = (1 << len(self.rows)) - 1
        return HEAD.pack(self.version, len(self.rows), 0, start, start, 0, 0, 0, 0, voters) + self._encoded()

    def change(self) -> bytes:
        """Encodes this table as a change that replaces the chosen table whose version is ``version``."""
        return CHANGE.pack(self.version, len(self.rows)) + self._encoded()

    def _encoded(self) -> bytes:
        data = bytearray()
        for row in self.rows:
            address = row.address.encode("ascii")
            data += ROW.pack(row.node, row.role, row.inc_hi, row.inc_lo, row.since, row.instead, len(address))
            data += address
        return bytes(data)

    def find(self, node: int) -> MemberRow | None:
        """Returns the row of the node with this id, or None if the node is not in the table."""
        return next((row for row in self.rows if row.node == node), None)

    @property
    def voters(self) -> frozenset[int]:
        """The ids of the voters, without voters that are being removed."""
        return frozenset(row.node for row in self.rows if row.node and row.role == VOTER)

    @property
    def learners(self) -> frozenset[int]:
        """The ids of the nodes that become voters as soon as they have caught up."""
        return frozenset(row.node for row in self.rows if row.node and row.role == LEARNER)

    @property
    def departing(self) -> frozenset[int]:
        """The ids of the members that stay only for other groups; see :meth:`with_departing`."""
        return frozenset(row.node for row in self.rows if row.departing)

    def pending(self, chosen: int) -> bool:
        """Returns whether the newest change is not in force yet. If so, the next change must wait.

        ``chosen`` is the chosen watermark.
        """
        return bool(self.in_force) and chosen <= self.in_force

    def members(self, chosen: int) -> Members:
        """Returns the members in the form of the public API. ``chosen`` is the chosen watermark."""
        found = [
            Member(
                row.node, row.public_role, row.address, row.incarnation, None if row.departing else row.instead or None
            )
            for row in self.rows
            if row.node
        ]
        return Members(self.version, tuple(sorted(found, key=lambda m: m.node_id)), self.pending(chosen))

    def put(self, row: MemberRow) -> MembershipTable:
        """Returns a copy of the table with this row.

        If the table already has a row for this node, the new row replaces the old one. Otherwise it replaces a free
        row, or is appended.
        """
        rows = list(self.rows)
        at = next((i for i, old in enumerate(rows) if old.node == row.node), None)
        if at is None:
            at = next((i for i, old in enumerate(rows) if old.node == 0), len(rows))
        rows[at : at + 1] = [row]
        return replace(self, rows=tuple(rows))

    def without(self, node: int) -> MembershipTable:
        """Returns the table that results from a request to remove ``node``.

        A voter is marked as leaving. Any other member loses its row at once. If a learner was going to replace
        ``node``, the learner stays, but replaces no node.
        """
        rows = []
        for row in self.rows:
            if row.node == node:
                row = replace(row, role=LEAVING, instead=0) if row.role == VOTER else FREE_ROW
            elif row.instead == node:
                row = replace(row, instead=0)
            rows.append(row)
        return replace(self, rows=tuple(rows))

    def with_departing(self, row: MemberRow) -> MembershipTable:
        """Returns the table in which a member has no vote, but stays connected, because other groups still need it.

        For the engine, the member is an observer. Setting ``instead`` to the member's own id marks it for removal.
        """
        return self.put(replace(row, role=OBSERVER, instead=row.node))


def true_from(data: bytes) -> int:
    """Returns the lowest chosen watermark at which the encoded membership ``data`` is valid.

    For a lower watermark, the membership may be too new.
    """
    as_of: int = HEAD.unpack_from(data)[7]  # the field "as of"
    return as_of


# ---- requested changes ----


class ChangeKind(enum.IntEnum):
    """The kinds of changes. Their numbers are part of the messages between nodes."""

    ADD = 1
    ADD_OBSERVER = 2
    REMOVE = 3
    REMOVE_FORCED = 4
    REPLACE = 5
    PROMOTE = 6
    MOVE = 7
    JOIN = 8


class MembershipChange(Struct, frozen=True):
    """A requested change. ``other`` is the node that ``node_id`` replaces, or 0.

    A removal does not wait for the groups named in ``given_up``.
    """

    kind: ChangeKind
    node_id: int
    other: int = 0
    address: str = ""
    given_up: frozenset[str] = frozenset()

    @classmethod
    def checked(
        cls, kind: ChangeKind, node_id: int, other: int, address: str, give_up: Iterable[str] = ()
    ) -> MembershipChange:
        """Creates a change. Raises ConfigError if an id, the address or the list of groups is not valid."""
        other = member_id(other) if kind is ChangeKind.REPLACE else 0
        needs_address = kind not in (ChangeKind.REMOVE, ChangeKind.REMOVE_FORCED, ChangeKind.PROMOTE)
        return cls(
            kind, member_id(node_id), other, member_address(address) if needs_address else "", _group_names(give_up)
        )

    def __str__(self) -> str:
        if self.kind is ChangeKind.REPLACE:
            return f"replacing node {self.other} by node {self.node_id}"
        word = {
            ChangeKind.PROMOTE: "promoting",
            ChangeKind.MOVE: "moving",
            ChangeKind.ADD: "adding",
            ChangeKind.JOIN: "adding",
            ChangeKind.ADD_OBSERVER: "adding",
        }
        return f"{word.get(self.kind, 'removing')} node {self.node_id}"

    @property
    def removes(self) -> bool:
        """Whether the change removes the node ``node_id``."""
        return self.kind in (ChangeKind.REMOVE, ChangeKind.REMOVE_FORCED)

    @property
    def outgoing_node(self) -> int:
        """The node that the change removes or replaces; 0: none."""
        return self.node_id if self.removes else self.other

    def done(self, table: MembershipTable) -> bool:
        """Whether a change that ``table`` already contains is also complete.

        A removal is complete after the node has left the table. Until then, a removed voter has the role ``leaving``.
        """
        return not self.removes or table.find(self.node_id) is None


def _group_names(give_up: Iterable[str]) -> frozenset[str]:
    names = list(give_up) if isinstance(give_up, Iterable) else [give_up]
    if isinstance(give_up, str) or not all(isinstance(name, str) and name and is_printable(name) for name in names):
        raise ConfigError(f"give_up={give_up!r:.200}: give a list with the names of groups")
    if len(names) > MOST_GROUPS_GIVEN_UP or any(len(name.encode()) > MAX_NAME_BYTES for name in names):
        raise ConfigError(
            f"give_up= takes at most {MOST_GROUPS_GIVEN_UP} names of at most {MAX_NAME_BYTES} bytes. Drop the other groups first"
        )
    return frozenset(names)


def member_address(address: str) -> str:
    """Returns the address of a member in its standard form. Raises ConfigError if the address is not valid."""
    host, port = parse_address(address)
    if reachable_from(host) == "nowhere":
        raise ConfigError(
            f"address {address!r}: a node can listen there, but others cannot find it there: give the address of its "
            "machine"
        )
    return address_text(host, port)


# ---- the effect of a change ----


class ClusterView(Struct, frozen=True):
    """The facts that the leader needs to validate a change, in addition to the table."""

    addresses: Mapping[int, str]
    """The addresses in the leader's own ``cluster=``, by node."""
    reached: Collection[int]
    """The leader itself, and all nodes that are connected to it."""
    seen: bool = False
    """True if the leader or the requesting node knows that the node to be removed was a member."""
    removed: Collection[int] = ()
    """The ids that were removed at any time."""

    def address(self, row: MemberRow) -> str:
        """Returns the address that the leader uses to connect to a member, or ""."""
        return row.address or self.addresses.get(row.node, "")


def validate_change(table: MembershipTable, change: MembershipChange, situation: ClusterView) -> MembershipTable | None:
    """Returns the table that must be chosen next, or None if ``table`` already contains the change.

    Raises ChangeRefused if the change is not possible, or would harm the cluster.
    """
    if change.removes:
        return _remove(table, change, situation)
    if change.kind is ChangeKind.PROMOTE:
        return _promote(table, change)
    _check_address_usable(table, change, situation)
    if change.kind is ChangeKind.JOIN:
        return _join(table, change, situation)
    if change.kind is ChangeKind.REPLACE:
        return _replace(table, change, situation)
    if change.kind is ChangeKind.MOVE:
        return _move(table, change, situation)
    return _add(table, change, situation)


def called(role: str) -> str:
    """Returns the phrase for a role in messages, such as "a voter"."""
    return role if role == "leaving" else f"{'an' if role == 'observer' else 'a'} {role}"


def node_names(nodes: Collection[int]) -> str:
    """Returns the phrase for some nodes in messages, such as "nodes 1, 2"."""
    return f"node {min(nodes)}" if len(nodes) == 1 else f"nodes {', '.join(map(str, sorted(nodes)))}"


def _not_a_member(table: MembershipTable, node: int) -> ChangeRefused:
    there = node_names([row.node for row in table.rows if row.node])
    return ChangeRefused(f"node {node} is not a member; there are {there}")


def _check_address_usable(table: MembershipTable, change: MembershipChange, situation: ClusterView) -> None:
    """Refuses an address that another member already uses, or that the other members cannot reach."""
    node, address = change.node_id, change.address
    for row in table.rows:
        there = situation.address(row)
        if row.node in (0, node) or not there:
            continue
        if there == address:
            raise ChangeRefused(
                f"node {row.node} is at {address} already: give node {node} an address of its own, or move node "
                f"{row.node} first"
            )
        if _reach(address) == "this machine" and _reach(there) == "anywhere":
            raise ChangeRefused(
                f"{address} leads each machine to itself, and node {row.node} is at {there}: it could not find node "
                f"{node}. Give the address at which the other machines find node {node}"
            )


def _reach(address: str) -> str:
    return reachable_from(address.rpartition(":")[0].strip("[]"))


def _check_same_address(row: MemberRow, address: str, situation: ClusterView) -> None:
    there = situation.address(row)
    if there != address:
        at = f"at {there}" if there else "at an address that the leader does not know"
        raise ChangeRefused(
            f"node {row.node} is a member already, {at}, not at {address}: use move to change its address. Another "
            "node needs another id"
        )


def _check_member_limit(table: MembershipTable) -> None:
    if len(table.rows) >= MAX_MEMBERS and all(row.node for row in table.rows):
        raise ChangeRefused(f"there are {MAX_MEMBERS} members already, which is the limit: remove one first")


def _add(table: MembershipTable, change: MembershipChange, situation: ClusterView) -> MembershipTable | None:
    observer = change.kind is ChangeKind.ADD_OBSERVER
    row = table.find(change.node_id)
    if row is None:
        _check_member_limit(table)
        return table.put(MemberRow(change.node_id, OBSERVER if observer else LEARNER, address=change.address))
    if row.departing:
        raise ChangeRefused(
            f"node {row.node} is leaving, but still votes in other groups: keep its data directory, and use promote to "
            "keep the node"
        )
    _check_same_address(row, change.address, situation)
    if row.role == LEAVING:
        return table  # the request waits until the node has left the table; then the node can be added again
    if observer and row.role != OBSERVER:
        raise ChangeRefused(
            f"node {row.node} is {called(ROLES[row.role])} already, no observer: remove it first, then add it again "
            "with a new directory, and keep the old one until the node votes"
        )
    if not observer and row.role == OBSERVER:
        raise ChangeRefused(f"node {row.node} is an observer: use promote to give it a vote")
    return None


def _join(table: MembershipTable, change: MembershipChange, situation: ClusterView) -> MembershipTable | None:
    """Handles a node's own request to join. The request changes no existing row, and does not undo a removal (rule 62)."""
    node, row = change.node_id, table.find(change.node_id)
    was_removed = node in situation.removed if row is None else row.role == LEAVING
    if was_removed:
        raise ChangeRefused(
            f"node {node} {WAS_REMOVED}, so it does not join by itself. To let it join again: "
            f"{shell_command('paxos member add', node, change.address)}"
        )
    if row is None:
        return _add(table, change, situation)
    _check_same_address(row, change.address, situation)
    return None


def _remove(table: MembershipTable, change: MembershipChange, situation: ClusterView) -> MembershipTable | None:
    row = table.find(change.node_id)
    if row is None:
        if situation.seen:
            return None
        raise _not_a_member(table, change.node_id)
    if row.role == LEAVING:
        return None
    if row.role == VOTER:
        left = table.voters - {row.node}
        if not left:
            raise ChangeRefused(
                f"node {row.node} is the only voter: without it, nothing could be chosen any more. Add a node, "
                "wait until it is a voter, and then remove this one"
            )
        missing = left - frozenset(situation.reached)
        majority_is_up = 2 * (len(left) - len(missing)) > len(left)
        if not majority_is_up and change.kind is not ChangeKind.REMOVE_FORCED:
            raise ChangeRefused(
                f"without node {row.node}, a majority of {node_names(left)} must be up, but the leader has no connection "
                f"to {node_names(missing)}: nothing could be chosen any more. Start the missing nodes, or remove them "
                f"first. Node {row.node} can be removed now only with force"
            )
    return table.without(row.node)


def _replace(table: MembershipTable, change: MembershipChange, situation: ClusterView) -> MembershipTable | None:
    new, old = table.find(change.node_id), table.find(change.other)
    if new is not None:
        _check_same_address(new, change.address, situation)
        old_is_gone = old.public_role == "leaving" if old is not None else situation.seen
        if new.instead == change.other or (old_is_gone and new.role in (VOTER, LEARNER)):
            return None
        if old_is_gone and new.role == OBSERVER:
            raise ChangeRefused(
                f"node {change.other} has no vote any more, and node {new.node} is an observer: use promote to give it "
                "a vote"
            )
    if old is None:
        raise _not_a_member(table, change.other)
    if old.role != VOTER:
        raise ChangeRefused(
            f"node {old.node} is {called(old.public_role)}, not a voter, so it has no vote to pass on: "
            f"add node {change.node_id}, and remove node {old.node}"
        )
    if new is None:
        _check_member_limit(table)
        return table.put(MemberRow(change.node_id, LEARNER, instead=old.node, address=change.address))
    if new.role == LEAVING:
        return table  # the request waits until the node has left the table, as in `_add`
    if new.departing:
        raise ChangeRefused(f"node {new.node} is leaving: use promote to keep it, and then remove node {old.node}")
    if new.role == VOTER:
        raise ChangeRefused(f"node {new.node} is a voter already: remove node {old.node}")
    if new.instead:
        raise ChangeRefused(f"node {new.node} is already replacing node {new.instead}")
    return table.put(replace(new, role=LEARNER, instead=old.node))


def _promote(table: MembershipTable, change: MembershipChange) -> MembershipTable | None:
    row = table.find(change.node_id)
    if row is None:
        raise _not_a_member(table, change.node_id)
    if row.role == LEAVING:
        raise ChangeRefused(
            f"node {row.node} is being removed: after it has left, add it again with a new directory, and keep the old "
            "one until the node votes"
        )
    return table.put(replace(row, role=LEARNER, instead=0)) if row.role == OBSERVER else None


def _move(table: MembershipTable, change: MembershipChange, situation: ClusterView) -> MembershipTable | None:
    row = table.find(change.node_id)
    if row is None:
        raise _not_a_member(table, change.node_id)
    if row.address == change.address:
        return None
    return table.put(replace(row, address=change.address))
