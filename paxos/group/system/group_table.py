"""The table of groups: the replicated catalog of all Paxos groups of the cluster, and of the nodes that hold them.

The *first group* runs on every node, and is not listed. The table is a part of its system state machine. Its records make, move
and drop groups, and say which *kinds* (named types of state machines) each node knows. The effect of a record depends only on
this record and the earlier ones. So the table is the same on every node that has applied the same instances.

    CreateGroup -------------------------------> exists -- BeginDrop --> dropping -- DropGroup --> dropped
    RestoreGroup --> restoring -- EndRestore --> exists, or dropped

The table only records decisions. :mod:`paxos.node.cluster.groups` starts and closes the replicas on each node.
:mod:`paxos.node.cluster.member_steps` changes the members of a group until its ``voters`` (the reported state) match its
``hosts`` (the wanted state). That module also explains ``leaving`` and ``joining``.

Each group gets the next free number as its id. No id is used twice: the log of a node may still have records of a dropped
group, and these records must never belong to a new group.

The nodes compare a checksum of their tables (rule 19); see :mod:`paxos.node.checks.table_comparison`.
"""

import re
from collections import Counter, deque
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, Protocol

import msgspec
from msgspec.structs import replace

from paxos.errors import ConfigError, shell_command
from paxos.group.members.member_table import VOTER, MemberRow, MembershipTable
from paxos.group.members.placement import Placement
from paxos.group.system import records as r
from paxos.group.system.group_names import checked_name
from paxos.machine._checksums import checksum_of
from paxos.machine.statemachine import SnapshotReader, SnapshotWriter
from paxos.native.log._python_files import Files

#: The version of the snapshot.
VERSION: Final = 4
#: The largest number of groups of a cluster.
MAX_GROUPS: Final = 65_536
#: Users other than operators share this many groups. They never get the last ``RESERVED_GROUPS`` groups of the cluster.
USER_GROUPS: Final = 16_384
RESERVED_GROUPS: Final = 1024
#: The table remembers its checksums after this many changes.
REMEMBERED_CHANGES: Final = 4096


class GroupRow(msgspec.Struct, frozen=True):
    """One group of the table."""

    id: int
    name: str
    kind: str
    made: int
    """The instance of the first group at which this group was created."""
    members: tuple[tuple[int, str], ...]
    """The first voters of the group: node id and incarnation (32 hexadecimal digits), ordered by id."""
    everywhere: bool
    """Whether all voters of the cluster should vote in the group. If not, the group aims for ``wanted`` voters."""
    hosts: tuple[int, ...]
    """The nodes that hold the group, if it is not on all of them."""
    voters: tuple[int, ...]
    """The voters as the leader of the group has last reported them."""
    epoch: int = 0
    """The present epoch of the group. It rises when a restore, a recovery or a re-creation begins a new history (rule 43)."""
    first_epoch: int = 0
    """The epoch at instance 0. After a restore or a recovery, a record in the log of the group raises it to ``epoch``."""
    wanted: int = 0
    """The number of voters that the group wants, if it is not on all nodes. It has fewer hosts while nodes are missing."""
    placement: int = 0
    """Counts the changes of the hosts, so that a late proposal of a leader cannot undo the choice of an operator."""
    owner: str = ""
    """The user to whose share the group is charged. Empty: an operator or the process of a node has made the group."""
    start: int = 0
    """The instance of the checkpoint from which the group was restored. Earlier instances are ignored (rule 73)."""
    restoring: bool = False
    """Whether the group still refuses calls, because a majority may lack its initial checkpoint."""
    pinned: bool = False
    """Whether a rebalancing leaves the group where it is."""

    @property
    def selected(self) -> tuple[int, ...]:
        """The hosts, or nothing if the group is on all nodes."""
        return () if self.everywhere else self.hosts

    @property
    def checksum(self) -> int:
        """Covers what decides which data a call reaches. It is a part of the wire format."""
        return checksum_of((self.id, self.name, self.kind, self.everywhere, self.hosts))

    def taken(self) -> str:
        """Returns the error text for a restore that would reuse this group's name, or for a call during its restore."""
        if self.restoring:
            return f"it is being restored. If that restore was broken off, use `{shell_command('paxos admin drop', self.name)}`"
        return "it exists already, and a restore overwrites nothing. Choose another name"

    def is_on(self, *nodes: int) -> bool:
        """Whether one of these nodes should hold the group. Other nodes have at most an old copy, once a move is complete."""
        return self.everywhere or any(node in self.hosts for node in nodes)

    def awaits(self, node: int) -> bool:
        """Whether this voter of the cluster should vote in the group, but is not among its reported voters."""
        return (self.everywhere or node in self.hosts) and node not in self.voters

    def first_members(self, start: int = 0) -> bytes:
        """Returns the first table of members of the group, as the engine encodes it. Only a restored group has a ``start``."""
        rows = [MemberRow(node, VOTER, int(inc[:16], 16), int(inc[16:], 16)) for node, inc in self.members]
        return MembershipTable(1, 0, tuple(rows)).first(start)


class Site(NamedTuple):
    """The settings of a node that decide which groups it gets. An empty ``zone`` is not known."""

    zone: str = ""
    never_leads: bool = False


class GroupAnswer(msgspec.Struct, frozen=True):
    """The result of a record: the group, or the reason why nothing was changed."""

    group: GroupRow | None = None
    refusal: str = ""
    missing: tuple[int, ...] = ()
    """The nodes that do not know the kind yet, are leaving, or must finish a drop. The same call may succeed later."""


def files_of_group(files: Files, group: int) -> Files:
    """Returns the part of ``checkpoints/`` that belongs to a group."""
    return files.part(f"g{group}-") if group else files


def group_of_file(name: str) -> int:
    """Returns the id of the group that a file in ``checkpoints/`` belongs to. The names of the first group have no id."""
    match = re.match(r"g([1-9][0-9]{0,9})-", name)
    return int(match[1]) if match else 0


class _Saved(msgspec.Struct):
    """The table in a checkpoint. The fields are those of :class:`GroupTable`."""

    next_id: int
    left: int  # `_candidates_changed_at`
    kinds: dict[int, tuple[str, ...]]
    leaving: dict[int, int]
    versions: dict[int, int]
    joining: dict[int, dict[int, int]]
    rows: list[GroupRow]
    dropping: list[int]
    dropped_epoch: int
    removed: list[int]
    replicas: int
    sites: dict[int, Site]


#: Called before a kind gets its first group, with the kind, the group's voters, and all nodes that know the kind.
BeginKind = Callable[[str, Sequence[r.Incarnation], Sequence[int]], None]


class TableListener(Protocol):
    """Is notified of each change as the table of groups applies it. Restoring a checkpoint causes no calls."""

    def made(self, row: GroupRow, /) -> None:
        """The group is new, or it has other hosts now."""

    def dropped(self, row: GroupRow, /) -> None:
        """The group was removed from the table."""


class GroupTable:
    """All groups besides the first one. Use it on the applying thread only."""

    def __init__(self, listener: TableListener | None = None) -> None:
        self.listener = listener
        self.rows: dict[int, GroupRow] = {}
        self.names: dict[str, int] = {}
        #: The kinds that each node knows, as the node has last reported them.
        self.kinds: dict[int, tuple[str, ...]] = {}
        self.sites: dict[int, Site] = {}
        #: The number of voters that a new group gets. 0: all voters of the cluster.
        self.replicas = 0
        #: The nodes that are to leave the cluster, each with the node that takes its place (0: none).
        self.leaving: dict[int, int] = {}
        #: The ids of all nodes whose removal has ever begun. Only an operator can add these ids again.
        self.removed: set[int] = set()
        #: The id of the next group. All groups with lower ids were made, and perhaps dropped.
        self.next_id = 1
        #: For each group whose voters have changed: the version of its table of members, as its leader has last reported.
        self.versions: dict[int, int] = {}
        #: By group: the joining nodes, which may become voters before the leader reports them. Each node maps to the version of
        #: the group's membership to which it may be added.
        self.joining: dict[int, dict[int, int]] = {}
        #: The ids of the groups that are being dropped, as an ordered set.
        self.dropping: dict[int, None] = {}
        #: The ``start`` of each group that is being restored, by id.
        self.restoring: dict[int, int] = {}
        #: Rises with each record and each restore in this process. An unchanged revision means an unchanged table.
        self.revision = 0
        self._owned: Counter[str] = Counter()  # the number of groups, by owner
        self._of_kind: Counter[str] = Counter()  # the number of groups, by kind
        self._load: Counter[int] = Counter()  # the number of groups that have selected each node
        self._dropped_epoch = 0  # the highest epoch of all dropped groups
        # The last instance at which a node has stopped leaving, or `replicas` has changed. Voters chosen before it are stale.
        self._candidates_changed_at = -1
        self._sum_of_rows = 0  # of their checksums
        self._checksums: deque[tuple[int, int]] = deque(maxlen=REMEMBERED_CHANGES)  # each with its first instance
        self._note_checksum(-1)

    def find(self, name: str) -> GroupRow | None:
        """Returns the group with this name, or None."""
        return self.rows.get(self.names.get(name, 0))

    def has_groups(self, kind: str) -> bool:
        """Returns whether any group has this kind. The first group and its restored copies have the empty kind."""
        return not kind or self._of_kind[kind] > 0

    def why_full(self, owner: str) -> str:
        """Returns why this owner may not create another group, or an empty string."""
        count, own = len(self.rows), self._owned[owner]
        if count >= MAX_GROUPS:
            return f"there are {MAX_GROUPS} groups already, which is the limit"
        if owner and not self._groups_left_for_user(own):
            return (
                f"the user {owner} has its share of {own} groups. Ask an operator to make this group, or to drop others"
            )
        return ""

    def _groups_left_for_user(self, own: int) -> int:
        """Returns how many more groups a user with ``own`` groups may make."""
        free = min(USER_GROUPS + self._owned[""], MAX_GROUPS - RESERVED_GROUPS) - len(self.rows)
        return max(free - (free + own) // 4, 0)  # a user must leave a quarter of its available slots to other users

    def limits(self) -> list[tuple[str, int, int]]:
        """Returns (name, used, allowed) for each limit. The users' limit is reached as soon as any user would be refused."""
        of_users = len(self.rows) - self._owned[""]
        left = self._groups_left_for_user(max([own for owner, own in self._owned.items() if owner], default=0))
        return [("groups", len(self.rows), MAX_GROUPS), ("user-groups", of_users, of_users + left)]

    def nodes_with(self, kind: str) -> list[int]:
        """Returns the nodes that have reported this kind."""
        return [node for node, kinds in self.kinds.items() if kind in kinds]

    def placement(self) -> Placement:
        """Returns a copy of the facts that decide where groups go. May be called on any thread."""
        sites = self.sites.copy()
        zones = {node: site.zone for node, site in sites.items() if site.zone}
        return Placement(zones, {node for node, site in sites.items() if site.never_leads}, self._load.copy())

    @property
    def newest(self) -> int:
        """The highest id that a group has had so far, or 0."""
        return self.next_id - 1

    @property
    def unused(self) -> bool:
        """Whether no record about groups has ever changed the table."""
        return self.next_id == 1 and not self.kinds and not self.leaving and not self.replicas

    def was_dropped(self, group: int) -> bool:
        """Returns whether a group with this id once existed, and was dropped.

        A group that is not in the table may also be newer than the table, for example after the restore of a checkpoint.
        """
        return 0 < group <= self.newest and group not in self.rows

    def may_revive(self, name: str, since: int) -> bool:
        """Returns whether a request for this group may be a late attempt of a call whose group was dropped since (rule 92).

        The name was free when ``since`` was the newest id. So the group of that call would have had a higher id.
        """
        if name in self.names or len(self.rows) == self.newest:  # the second test only saves time
            return False
        return any(id_ not in self.rows for id_ in range(since + 1, self.next_id))

    def outdated(self, dropped: int) -> bool:
        """Returns whether the table lags behind the point at which all groups with ids up to ``dropped`` had been dropped."""
        return self.newest < dropped or (self.newest == dropped and bool(self.rows))

    def checksum_after(self, instance: int) -> int | None:
        """Returns the checksum that the table had after an instance that it has applied. None: that is too long ago."""
        return next((checksum for since, checksum in reversed(self._checksums) if since <= instance), None)

    def _note_checksum(self, instance: int) -> None:
        checksum = checksum_of((self.next_id, self._sum_of_rows))
        if not self._checksums or self._checksums[-1][1] != checksum:
            self._checksums.append((instance, checksum))

    def change(self, instance: int, record: r.TableRecord, begin_kind: BeginKind | None = None) -> GroupAnswer:
        """Applies a record. Calls ``begin_kind`` before it creates a group of a kind that has no groups."""
        self.revision += 1
        answer = self._apply(instance, record, begin_kind)
        self._note_checksum(instance)
        return answer

    def _apply(self, instance: int, record: r.TableRecord, begin_kind: BeginKind | None) -> GroupAnswer:
        match record:
            case r.CreateGroup():
                return self._create(instance, record, begin_kind)
            case r.EndRestore():
                return self._end_restore(record.group, record.keep)
            case r.BeginDrop():
                return self._begin_drop(record.name, record.group)
            case r.DropGroup():
                return self._drop(record.name, record.group)
            case r.KnownKinds():
                self.kinds[record.node] = record.kinds
                self.sites[record.node] = Site(record.zone, record.never_leads)
                return GroupAnswer()
            case r.SetReplicas():
                if record.replicas != self.replicas:
                    self.replicas = record.replicas
                    self._candidates_changed_at = instance
                return GroupAnswer()
            case r.NodeLeaving():
                return self._set_leaving(instance, record.node, record.instead)
            case r.NodeRemoved():
                self.removed.add(record.node)
                return GroupAnswer()
            case r.SetHosts():
                return self._set_hosts(record.group, record.hosts, record.placement)
            case r.SetVoters():
                return self._set_wanted_voters(record)
            case r.NodeJoining():
                return self._announce_learner(record.group, record.version, record.node)
            case r.ReportVoters():
                return self._set_reported_voters(record.group, record.version, record.voters, record.learners)
        raise TypeError(f"the table of groups has no rule for {record!r}")

    def _create(self, instance: int, record: r.CreateGroup, begin_kind: BeginKind | None) -> GroupAnswer:
        name, kind, seen = record.name, record.kind, record.seen
        there = self.find(name)
        if there is not None:
            if there.id in self.dropping:
                why = f"the old group is being dropped, which needs a majority of the nodes {list(there.voters)}"
                return GroupAnswer(refusal=why, missing=there.voters)
            if there.restoring or isinstance(record, r.RestoreGroup):
                return GroupAnswer(refusal=there.taken())
            if there.kind == kind:
                return GroupAnswer(there)
            return GroupAnswer(refusal=f"it exists already, with the kind {there.kind!r}")
        voters = tuple(sorted(record.members))
        if record.since is not None and self.may_revive(name, record.since):
            return GroupAnswer(refusal="a group was dropped meanwhile", missing=tuple(node for node, _ in voters))
        if not voters or not all(re.fullmatch("[0-9a-f]{32}", incarnation) for _, incarnation in voters):
            return GroupAnswer(refusal=f"the members {voters} are not valid")
        try:
            checked_name("group", name)
            if kind or not isinstance(record, r.RestoreGroup):
                checked_name("kind", kind)
        except ConfigError as error:
            return GroupAnswer(refusal=str(error))
        if (unknown := self._check_kind(kind, [node for node, _ in voters])) is not None:
            return unknown
        if leaving := tuple(node for node, _ in voters if self.leaving.get(node) == 0):
            # A node that awaits its successor may still host the group: its removal has not begun, and will wait for the group.
            return GroupAnswer(refusal=f"the nodes {list(leaving)} are leaving the cluster", missing=leaving)
        if seen is not None and seen < self._candidates_changed_at:
            # A voter may have left, and come back with another disk. The old incarnation of that voter would never vote.
            # Or the creator has chosen the voters for an old number of replicas.
            return GroupAnswer(refusal="the members have changed meanwhile", missing=tuple(node for node, _ in voters))
        # A restore (no creator) ignores the user quotas. Its groups fitted once, but might not fit if created in another order.
        if why := self.why_full(record.owner if record.creator else ""):
            return GroupAnswer(refusal=why)
        ids = tuple(node for node, _ in voters)
        row = GroupRow(self.next_id, name, kind, instance, voters, record.everywhere, ids, ids)
        epoch = max(record.epoch, self._dropped_epoch + 1)
        row = replace(row, epoch=epoch, first_epoch=epoch if record.first_epoch is None else record.first_epoch)
        row = replace(row, wanted=record.wanted or len(ids), owner=record.owner, pinned=record.pinned)
        if isinstance(record, r.RestoreGroup):
            row = replace(row, start=record.start, restoring=record.restoring)
        if row.restoring:
            self.restoring[row.id] = row.start
        if begin_kind is not None and not self.has_groups(kind):
            begin_kind(kind, voters, self.nodes_with(kind))
        self.rows[row.id] = row
        self.names[name] = row.id
        self._sum_of_rows += row.checksum
        self._owned[row.owner] += 1
        self._of_kind[kind] += 1
        self._load.update(row.selected)
        self.next_id += 1  # last, so that `was_dropped` is right on other threads, too
        if self.listener is not None:
            self.listener.made(row)
        return GroupAnswer(row)

    def _end_restore(self, group: int, keep: bool) -> GroupAnswer:
        if self.restoring.pop(group, None) is None:
            return GroupAnswer()
        row = self.rows[group]
        return self._set_placement(replace(row, restoring=False)) if keep else self._drop(row.name, group)

    def _begin_drop(self, name: str, group: int) -> GroupAnswer:
        row = self.find(name)
        if row is None or group not in (0, row.id):
            return GroupAnswer(refusal=f"there is no group {name!r}")
        if row.restoring:  # no call has reached the group, so it needs no tombstone
            return self._drop(name, row.id)
        self.dropping[row.id] = None
        return GroupAnswer(row)

    def _drop(self, name: str, group: int) -> GroupAnswer:
        row = self.find(name)
        if row is None or group not in (0, row.id):  # a late duplicate: every node of the group proposes the drop
            return GroupAnswer(refusal=f"there is no group {name!r}")
        del self.rows[row.id], self.names[name]
        self._sum_of_rows -= row.checksum
        self._owned[row.owner] -= 1
        self._of_kind[row.kind] -= 1
        self._load.subtract(row.selected)
        self.dropping.pop(row.id, None)
        self.restoring.pop(row.id, None)
        self._dropped_epoch = max(self._dropped_epoch, row.epoch)
        self.versions.pop(row.id, None)
        self.joining.pop(row.id, None)
        if self.listener is not None:
            self.listener.dropped(row)
        return GroupAnswer(row)

    def _set_leaving(self, instance: int, node: int, instead: int | None) -> GroupAnswer:
        """Begins the turn of a node to leave, with the successor ``instead`` (0: none). None ends the turn."""
        if instead is None:
            self._candidates_changed_at = instance
            self.leaving.pop(node, None)
            self.kinds.pop(node, None)  # so a lagging node cannot create groups on the node that has left
            self.sites.pop(node, None)
        elif self.leaving.keys() - {node}:
            # If several nodes left at once, a group could lose most of its voters, and then its data.
            return GroupAnswer(refusal=f"node {min(self.leaving)} leaves first")
        else:
            self.leaving[node] = instead
        return GroupAnswer()

    def _check_kind(self, kind: str, nodes: Sequence[int]) -> GroupAnswer | None:
        """Returns a refusal if some of the nodes do not know the kind."""
        if missing := [node for node in nodes if kind not in self.kinds.get(node, ())]:
            refusal = f"the nodes {missing} do not know the kind {kind!r}: add it to their kinds=, and restart them"
            if not self.kinds.keys() >= set(missing):
                refusal += ". If they have it already, they must run once to report it"
            return GroupAnswer(refusal=refusal, missing=tuple(missing))
        return None

    def _set_hosts(self, group: int, hosts: Sequence[int], placement: int) -> GroupAnswer:
        row = self.rows.get(group)
        if row is None or row.placement != placement:
            return GroupAnswer(row)
        return self._set_placement(replace(row, hosts=tuple(hosts)))

    def _set_wanted_voters(self, record: r.SetVoters) -> GroupAnswer:
        row, voters = self.rows.get(record.group), record.voters
        if row is None:
            return GroupAnswer(refusal="it has been dropped")
        if row.restoring:
            return GroupAnswer(refusal=row.taken())
        if record.placement not in (None, row.placement):
            return GroupAnswer(refusal="it was given other voters meanwhile")
        by_operator = record.placement is None  # else a rebalancing has chosen the voters
        row = replace(row, pinned=by_operator)
        if voters is None:
            return self._set_placement(replace(row, everywhere=True))
        if not (hosts := tuple(sorted(set(voters)))):
            return GroupAnswer(refusal="it needs at least one voter")
        if (refusal := self._check_kind(row.kind, hosts)) is not None:
            return refusal
        return self._set_placement(replace(row, everywhere=False, hosts=hosts, wanted=record.wanted or len(hosts)))

    def _set_placement(self, row: GroupRow) -> GroupAnswer:
        self._load.subtract(self.rows[row.id].selected)
        self._load.update(row.selected)
        self._sum_of_rows += row.checksum - self.rows[row.id].checksum
        row = self.rows[row.id] = replace(row, placement=row.placement + 1)
        if self.listener is not None:
            self.listener.made(row)
        return GroupAnswer(row)

    def _announce_learner(self, group: int, version: int, node: int) -> GroupAnswer:
        """Records that a group may add ``node`` to this ``version`` of its members. A late record has no effect."""
        if self.leaving.get(node) == 0:  # the removal of the node may be in progress, and would not wait for this group
            return GroupAnswer(refusal=f"node {node} is leaving the cluster")
        known = self.joining.get(group, {})
        if group in self.rows and version >= max(self.versions.get(group, 0), known.get(node, 0)):
            self.joining[group] = {**known, node: version}
        return GroupAnswer()

    def _set_reported_voters(
        self, group: int, version: int, voters: Sequence[int], learners: Sequence[int]
    ) -> GroupAnswer:
        row = self.rows.get(group)
        if row is None or version <= self.versions.get(group, 0):
            return GroupAnswer(row)
        self.versions[group] = version
        # An announcement stays if the report is too old to show its result, or if the node is still a learner.
        announced = self.joining.pop(group, {})
        still_joining = {node: at for node, at in announced.items() if at >= version or node in learners}
        if still_joining:
            self.joining[group] = still_joining
        self.rows[group] = replace(row, voters=tuple(voters))
        return GroupAnswer(self.rows[group])

    # -- checkpoints

    def snapshot(self, writer: SnapshotWriter) -> None:
        """Writes the table to a checkpoint."""
        rows = list(self.rows.values())
        saved = _Saved(
            self.next_id,
            self._candidates_changed_at,
            self.kinds,
            self.leaving,
            self.versions,
            self.joining,
            rows,
            list(self.dropping),
            self._dropped_epoch,
            sorted(self.removed),
            self.replicas,
            self.sites,
        )
        writer.write(bytes([VERSION]) + msgspec.json.encode(saved))

    def restore(self, reader: SnapshotReader, instance: int = -1) -> None:
        """Restores the table as it was after ``instance``, without calls of the listener. Raises ValueError for invalid data."""
        data = b"".join(iter(lambda: reader.read(1 << 20), b""))
        if data[:1] != bytes([VERSION]):
            raise ValueError(f"the table of groups has format {data[:1].hex()}; this release knows {VERSION}")
        saved = msgspec.json.decode(data[1:], type=_Saved)
        self.revision += 1
        self.rows = {row.id: row for row in saved.rows}
        self.names = {row.name: row.id for row in saved.rows}
        self.restoring = {row.id: row.start for row in saved.rows if row.restoring}
        self._owned = Counter(row.owner for row in saved.rows)
        self._of_kind = Counter(row.kind for row in saved.rows)
        self.dropping = dict.fromkeys(saved.dropping)
        self._dropped_epoch = saved.dropped_epoch
        self.kinds = saved.kinds
        self.leaving = saved.leaving
        self.versions = saved.versions
        self.joining = saved.joining
        self.next_id = saved.next_id
        self._candidates_changed_at = saved.left
        self.removed = set(saved.removed)
        self.replicas = saved.replicas
        self.sites = saved.sites
        self._load = Counter(node for row in saved.rows for node in row.selected)
        self._sum_of_rows = sum(row.checksum for row in saved.rows)
        self._checksums.clear()
        self._note_checksum(instance)
