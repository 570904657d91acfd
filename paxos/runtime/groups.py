"""The groups of one node: makes and closes them as the table of groups says, and hands them their events.

The first group exists as long as the node. All others stand in its table; see :mod:`paxos.runtime.group_table`. All
groups of a node share its log, its connections, its native thread and the thread that applies values.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from paxos.alarm import ends_process
from paxos.engine._node_base import NodeBase
from paxos.errors import ConfigError, NotAvailable, PaxosError, UnknownGroup
from paxos.inspection import Span
from paxos.runtime.background import Background
from paxos.runtime.completion import NOBODY, Completion, nanoseconds
from paxos.runtime.group import Group
from paxos.runtime.group_calls import Answered, Away, Creating
from paxos.runtime.group_files import DroppedFiles
from paxos.runtime.group_members import dispensable, followers, next_members, wanted_hosts, wanted_voters
from paxos.runtime.group_saves import Saves
from paxos.runtime.group_status import group_infos
from paxos.runtime.group_table import (
    GROUPS,
    GroupRow,
    GroupTable,
    checked_alpha,
    checked_name,
    pack_drop,
    pack_hosts,
    pack_joining,
    pack_kinds,
    pack_leaving,
    pack_voters,
)
from paxos.runtime.membership import ALPHA, VOTER, Table
from paxos.runtime.spreading import Spreading
from paxos.runtime.versions import Versions
from paxos.status import GroupInfo

if TYPE_CHECKING:
    from paxos.checkpoints.manager import CheckpointManager
    from paxos.engine._node_base import _Event
    from paxos.runtime.own_thread import Workers

__all__ = ["Groups"]

logger = logging.getLogger("paxos")

#: Seconds between two attempts to report the own kinds.
AGAIN: Final = 0.25
#: Seconds until a record that was not chosen is proposed again.
ASK_AGAIN: Final = 2
#: The largest number of values that groups apply before the event loop can run other tasks. With more values, the state of
#: a group would have left the caches of the processor before its callers go on.
AT_ONCE: Final = 256
#: ns between two checks which group should make a checkpoint.
LOOK_EVERY: Final = 50_000_000
#: After this many ns, other tasks of the event loop get their turn.
SLICE: Final = 20_000_000
#: The largest number of events of one group that are handled at once. Each event of the first group may make groups.
PIECE: Final = 64
#: The largest number of groups whose values a node compares in one second, and whose members it changes.
MOST: Final = 50
#: The largest number of groups whose members a node looks at in one second.
LOOKS: Final = 500


class Groups:
    """All groups of a node. Use it on the applying thread only, except where a method says otherwise.

    ``make(row, engine, whole)`` returns the started Python side of a group. If ``whole`` is False, its state machines do
    nothing. ``kinds`` maps each kind to the versions that this node knows. The state machines of groups keep their files
    in ``directory``, which is None in the simulator. ``workers`` runs the state machines that have ``own_thread``.
    ``wall()`` reads the wall clock in ns.
    """

    def __init__(
        self,
        engine: NodeBase,
        first: Group,
        background: Background,
        kinds: Mapping[str, Span],
        make: Callable[[GroupRow, NodeBase, bool], Group],
        directory: Path | None = None,
        workers: Workers | None = None,
        wall: Callable[[], int] = time.time_ns,
    ) -> None:
        assert first.table is not None
        self.first = first
        self.table: GroupTable = first.table
        self._engine = engine
        self.background = background
        self._kinds = tuple(sorted(kinds))
        self._make = make
        self._files = DroppedFiles(engine, self.table, background, directory)
        self._workers = workers
        self._groups: dict[int, Group] = {}
        # The events that their groups have not handled yet. None: the group has no event, but must look at its calls.
        self._parts: deque[tuple[int, list[_Event] | None]] = deque()
        # The groups in a checkpoint whose Python side is not made yet. Meanwhile, the engine votes in them.
        self._unmade: dict[int, GroupRow] = {}
        self._thread = threading.get_ident()  # the applying thread
        #: Why the Python side of a group could not be made, by id.
        self._failed: dict[int, BaseException] = {}
        self._lock = threading.Lock()  # protects `_groups` and `_failed`, which other threads read
        self._logged = frozenset(engine.group_ids())  # the log may still need a checkpoint of these groups
        # Whether the engine may have events of other groups. It has the groups of the log before the table names them.
        self._many = bool(self._logged)
        self._moved: dict[int, None] = {}  # groups that have moved away, or never were here
        self._early = False  # whether the table has groups that could not be made yet
        self.old_below = 0  # until it has applied the instances below this one, the table may name dropped groups
        self._telling = False
        self._wanted_here = False  # whether the program has asked this node for a group
        self._look_at = 0
        self._saves = Saves(self._groups, lambda: engine.status()["holder"], engine.poke)
        # These have the ids of groups as keys. An idle group is in none of them, so a tick costs nothing for it.
        # Groups with events since the last tick. Values that have taken the short way do not count.
        self._stirred: dict[int, None] = {}
        self._uncompared: dict[int, None] = {}  # groups that may have values that no other node has confirmed
        self._comparing: list[int] = []  # groups whose comparison has begun in the last tick
        self._unfit: dict[int, None] = {}  # groups whose members may not be those that the cluster wants
        self._fitted: object = None  # the state of the cluster that all other groups fit
        self.spreading = Spreading(engine, first, self.table, self._groups)
        self._asked: dict[tuple[bytes, ...], int] = {}
        self._turns = 0  # counts the questions for the members of groups
        self.versions = Versions(engine, first, background, lambda: (first, *self._groups.values()), kinds, wall)
        first.changes.groups = self
        self.table.made = self._made
        self.table.dropped = self._dropped
        first.restored = self._align

    # -- events

    def drain(self) -> None:
        """Takes events from the engine, and hands them to their groups."""
        self._thread = threading.get_ident()
        if self._many:
            self._drain_all()
        elif self.first.short_way:
            self.first.drain_short()
        else:
            self.first.drain()
        if self._saves.waiting:
            self._saves.go_on()
        if self._groups and (now := self._engine.now()) >= self._look_at:
            self._look_at = now + LOOK_EVERY
            if (holder := self.holder()) is not None:
                holder.look()
        if self._early and self._engine.status()["formed"]:
            self._early = False
            self._unmade = self.table.rows.copy()
        if self._unmade:
            self.make_all(SLICE)
        if not self._telling and self.first.settled and self._untold():
            self._tell()

    def holder(self) -> CheckpointManager | None:
        """Returns the checkpoint manager of the group whose old values fill the log.

        Returns None if that is the first group, or if no group holds back the deletion of old log.
        """
        group = self._groups.get(self._engine.status()["holder"] or 0)
        return None if group is None else group.manager

    def _drain_all(self) -> None:
        if not self._parts:
            self._drain_engine()
        until = self._engine.now() + SLICE
        while self._parts:
            # Take one part at a time. If an exception such as Ctrl-C ends this method, the next call handles the rest.
            id_, part = self._parts.popleft()
            if part is not None and len(part) > PIECE:
                self._parts.appendleft((id_, part[PIECE:]))
                part = part[:PIECE]
            owner = self._groups.get(id_) if id_ else self.first
            if id_ and part is not None:
                self._stirred[id_] = None
            if owner is not None:  # else it was dropped, or its Python side could not be made
                owner.handle(part or ())
                if part is None and owner.manager.under_way:
                    owner.manager.look()
            self._engine.alive()
            if self._parts and self._engine.now() >= until:
                self._engine.poke()  # the next call handles the rest
                return

    def _drain_engine(self) -> None:
        """Takes events from the engine. Most chosen values are applied at once. All other events go to ``_parts``."""
        parts: dict[int, list[_Event]] = {0: []}  # the first group comes first, because it may make the other groups
        try:
            self._engine.drain_groups(AT_ONCE, parts, self._groups, self._uncompared)
        except MemoryError as error:
            for group in (self.first, *self._groups.values()):
                group.out_of_memory(error)
            return
        except BaseException:
            self._engine.poke()  # so that a later call handles the remaining events
            raise
        finally:
            while self._engine.poked:
                parts.setdefault(self._engine.poked.pop(), [])
            self._parts += parts.items()

    def tick(self) -> None:
        """Call this every second. Groups without events may have calls that are late, or the wrong members."""
        # This is the only loop over all groups. It takes about 2 ms for 10,000 idle groups.
        late: list[tuple[int, None]] = [
            (id_, None)
            for id_, group in self._groups.items()
            if group.waits() or (group.manager.under_way and id_ not in self._saves.waiting)
        ]
        if late and not any([part is None for _, part in self._parts]):
            self._parts += late
            self._drain_all()
        if self.first.manager.timed:
            self._saves.begin_timed()
        stirred, self._stirred = self._stirred, {}
        self._compare(stirred)
        self._find_members()
        self._leave()
        if self.table.rows or self.table.leaving:
            self._follow(stirred)
            self.spreading.tick(bool(stirred))

    def _compare(self, stirred: dict[int, None]) -> None:
        """Compares the values of some groups with those of other nodes. All groups with new values get their turn."""
        self._uncompared |= stirred
        begun, self._comparing = self._comparing, []
        for id_ in begun:
            if (group := self._groups.get(id_)) is not None and group.compare():
                self._uncompared[id_] = None
        for id_ in list(self._uncompared):
            if len(self._comparing) == MOST:
                break
            del self._uncompared[id_]
            if (group := self._groups.get(id_)) is not None and group.compare():
                self._comparing.append(id_)

    # -- making and closing groups

    def _lives_here(self, row: GroupRow) -> bool:
        return row.everywhere or self.first.node_id in row.hosts

    def make_all(self, limit: int = 1 << 62) -> None:
        """Makes the groups that a checkpoint has brought. After ``limit`` ns, leaves the rest to the next ``drain``."""
        until = self._engine.now() + limit
        while self._unmade:
            self._made(next(iter(self._unmade.values())))
            if self._unmade and self._engine.now() >= until:
                self._engine.poke()
                return

    def _made(self, row: GroupRow) -> None:
        """Makes the group if this node is to hold it. Called when the table gets the group."""
        self._unmade.pop(row.id, None)
        self._stirred[row.id] = None
        if not self._lives_here(row):
            self._moved[row.id] = None
            # A node that the group is leaving may still lead it, and then has to change its members.
            if self.first.node_id not in row.voters and row.id not in self._logged:
                return
        if row.id in self._groups:
            return
        self._many = True
        self._engine.alive()  # one record, or a checkpoint, may bring thousands of groups
        try:
            self._engine.make_group(row.id, row.first_members())
        except NotAvailable:  # this node knows the table from a checkpoint, but has not joined the cluster again yet
            self._early = True
            return
        try:
            group = self._make(row, self._engine.group(row.id), True)
        except BaseException as error:
            self._failed[row.id] = error
            self.first.alarms.sound(
                "group-failed",
                "group %r cannot run on this node: its kind %r raised %r. This node votes in the group, but cannot read it "
                "or apply its values. Correct the kind, and start the node again",
                row.name, row.kind, error, error=error,
            )  # fmt: skip
            if ends_process(error):
                raise
            if (stopped := self._stopped(row, error)) is None:
                return
            group = stopped
        group.kind = row.kind
        self.versions.add(group)
        self._saves.add(row.id, group)
        with self._lock:
            self._groups[row.id], group.meter = group, self.first.meter

    def running(self) -> dict[int, Group]:
        """Returns the groups that run on this node by id, with the first one. May be called on any thread."""
        with self._lock:
            return {0: self.first, **self._groups}

    def _stopped(self, row: GroupRow, error: BaseException) -> Group | None:
        """Makes a group that applies nothing, after its kind has raised ``error``.

        The group does all other work on this node. For example, it fetches checkpoints, so that old log can be deleted.
        """
        try:
            group = self._make(row, self._engine.group(row.id), False)
        except Exception as again:
            logger.error("group %r holds back the deletion of old log, because this node cannot use its files: %s",
                         row.name, again)  # fmt: skip
            return None
        group.halt(error, f"the kind {row.kind!r} of group {row.name!r} has raised {error!r} on this node")
        return group

    def _dropped(self, row: GroupRow, instance: int) -> None:
        """Ends the group. Called when the record in ``instance`` has removed it from the table."""
        self._unmade.pop(row.id, None)
        with self._lock:
            group = self._groups.pop(row.id, None)
            self._failed.pop(row.id, None)
        if group is not None:
            self._end(group, row.name)
        self._engine.drop_group(row.id)
        self._files.erase()

    def _end(self, group: Group, name: str) -> None:
        group.gone = lambda: UnknownGroup(f"group {name!r} has been dropped")
        group.close()

    def _align(self, last: int) -> None:
        """Makes and drops groups after the table was restored from a checkpoint that ends with instance ``last``.

        The log may have newer groups than the checkpoint. They stay, because they hold the votes of this node.
        """
        for id_ in [id_ for id_ in self._engine.group_ids() if self.table.was_dropped(id_)]:
            with self._lock:
                group = self._groups.pop(id_, None)
            if group is not None:
                self._end(group, group.name)
            self._engine.drop_group(id_)
        self._unmade = self.table.rows.copy()
        self._engine.poke()
        self._files.erase()

    def _leave(self) -> None:
        """Frees the groups that have moved away, as soon as a checkpoint has all their values that this node knows.

        If such a group returns, this node continues with the checkpoint.
        """
        for id_ in list(self._moved):
            row, group = self.table.rows.get(id_), self._groups.get(id_)
            if row is None or group is None or self._lives_here(row):
                del self._moved[id_]
            elif (
                self.first.node_id not in row.voters
                and group.changes.members.version >= self.table.versions.get(id_, 0)
                and not (group.leads() or group.applying)
                and group.manager.able
                and group.manager.may_make()
            ):
                if group.manager.newest <= group.applied:
                    group.manager.make(lambda manifest, error: None)
                    continue
                with self._lock:
                    del self._groups[id_], self._moved[id_]
                group.gone = partial(
                    NotAvailable,
                    f"group {row.name!r} has moved away from this node: propose at another node of the group",
                )
                group.close()
                self._engine.group(id_).pause()

    # -- members

    def _find_members(self) -> None:
        """Asks for the members of the groups whose members on this node are out of date.

        The group itself cannot tell them if all members that this node knows were replaced: while this node was away, or
        before it got the group. Then only the table of groups names nodes that know the group.
        """
        for id_, version in self.table.versions.items():
            group = self._groups.get(id_)
            if group is not None and group.changes.members.version < version:
                others = [node for node in self.table.rows[id_].voters if node != self.first.node_id]
                self._turns += 1
                if others:
                    group.changes.ask(others[self._turns % len(others)])  # another one each time: some may be down

    def _follow(self, stirred: dict[int, None]) -> None:
        """Does the next steps of the groups that this node leads, so that their members fit those of the cluster."""
        cluster, _ = self.first.changes.read()
        wish = (cluster.version, tuple(self.table.leaving.items()))
        self._unfit |= stirred if wish == self._fitted else dict.fromkeys(self._groups)
        self._unfit |= dict.fromkeys(self.table.joining)
        self._fitted = wish
        changes, down = 0, self._down()
        rows, groups = self.table.rows, self._groups
        # When this node becomes the master of another group, an event will say so. While a group applies, events wait.
        there = [id_ for id_ in self._unfit if id_ in rows and id_ in groups]
        self._unfit = {id_: None for id_ in there if groups[id_].leads() or groups[id_].applying}
        for id_ in [id_ for id_ in self._unfit if groups[id_].leads()][:LOOKS]:
            if changes == MOST:
                break
            row, group = rows[id_], groups[id_]
            del self._unfit[id_]
            self._unfit[id_] = None  # the others come first the next time
            members, chosen = group.changes.read()
            wanted = self._wanted(row, members, cluster)
            if wanted is None:
                changes += 1
                continue
            spare = dispensable(members.voters, self.table.leaving, down) if members.learners <= down else 0
            after = next_members(members, cluster, wanted, followers(cluster) if row.everywhere else (), spare)
            if members.pending(chosen):
                continue
            joining = self.table.joining.get(id_, {})
            if after is None and members.version in joining.values():
                # An announced node is not wanted any more. A new version cancels a change that may still add it.
                after = members
            if after is not None:
                if not self._announced(id_, members, after):
                    continue
                changes += 1
                with contextlib.suppress(PaxosError):  # the next call tries again
                    group.change_members(after.change())
            elif frozenset(row.voters) != members.voters or joining.keys() - members.learners:
                if not self.versions.format:
                    continue  # the format is not known yet, and a report without learners would erase their announcements
                learners = members.learners if self.versions.format > 1 else ()
                self._once(pack_voters(id_, members.version, members.voters, learners))
            elif members.voters == wanted:
                del self._unfit[id_]
        if self.first.leads():
            for node, instead in list(self.table.leaving.items()):
                self._let_go(cluster, node, instead)

    def _down(self) -> set[int]:
        """Returns the members to which this node has no connection."""
        return {node for node, up in self._engine.status()["peers"].items() if not up}

    def _announced(self, group: int, members: Table, after: Table) -> bool:
        """Whether the table of groups knows the learner that a change adds. If not, tells the table."""
        for node in after.learners - members.learners:
            if self.versions.format != 1 and self.table.joining.get(group, {}).get(node) != members.version:
                if self.versions.format:  # 0: this node does not know the format yet
                    self._once(pack_joining(group, members.version, node))
                return False
        return True

    def _wanted(self, row: GroupRow, members: Table, cluster: Table) -> frozenset[int] | None:
        """Returns the voters that a group should have. None: first, the table must name a new host."""
        if row.everywhere:
            return wanted_voters(members, cluster, self.table.leaving)
        if cluster.voters - self.table.leaving.keys() >= (hosts := frozenset(row.hosts)):
            return hosts
        load = Counter(node for each in self.table.rows.values() for node in each.hosts)
        wanted = wanted_hosts(cluster, self.table.leaving, row.hosts, load, self._down())
        if wanted == hosts:
            return hosts
        self._once(pack_hosts(row.id, wanted))  # the new host makes the group before it becomes a member
        return None

    def _let_go(self, cluster: Table, node: int, instead: int) -> None:
        """As the master of the first group, removes a node from the cluster after all other groups do without it."""
        successor = cluster.find(instead)
        if cluster.find(node) is None or (instead and successor is None):  # it has left, or it stays
            self._once(pack_leaving(node, None))
        elif instead and not self.held(node) and successor is not None and successor.role == VOTER:
            self._once(pack_leaving(node, 0))  # from now on the other groups are not asked again
        elif not instead and not self.held(node):
            self.first.changes.remove_as_master(node)

    def _once(self, *records: bytes) -> None:
        """Proposes records in this order, but not again within some seconds."""
        now = self.now()
        self._asked = {asked: at for asked, at in self._asked.items() if now - at < ASK_AGAIN * 10**9}
        if records not in self._asked:
            self._asked[records] = now
            with contextlib.suppress(PaxosError):  # the next call tries again
                for record in records:
                    self.propose(NOBODY, record, 5.0)

    def any(self) -> bool:
        """Whether the cluster has other groups, or a program has asked for one.

        A node reports its kinds only after this is true.
        """
        return self._wanted_here or not self.table.unused

    def held(self, node: int) -> list[str]:
        """Returns the names of the groups in which a node votes, or may have got a vote."""
        rows, joining = self.table.rows.copy(), self.table.joining
        return [row.name for row in rows.values() if node in row.voters or node in joining.get(row.id, ())]

    def hold(self, node: int) -> bool:
        """Whether a node votes in other groups, or may get a vote there. If so, asks the groups to do without it."""
        if not self.any():
            return False
        if node in self.table.leaving.values() and node not in self.first.changes.present().voters:
            # Nodes leave one at a time, but this node is to replace the one that is leaving. Each would wait for the other.
            return bool(self.held(node))
        if (other := self._waiting_for(node)) and not self.joining(node):
            # The records go together, so that a request to remove the other node cannot take the turn between them.
            self._once(pack_leaving(other, None), pack_leaving(node, 0))
            return True
        return not self.leave(node, 0) or bool(self.held(node))

    def _waiting_for(self, node: int) -> int:
        """Returns the leaving node that a group keeps until ``node`` votes there, or 0."""
        if node in self.first.changes.present().voters:
            leaving, down = self.table.leaving, self._down()
            for other in leaving.keys() - {node}:
                rows = (row for row in self.table.rows.values() if other in row.voters and row.awaits(node))
                if any(node not in down or not dispensable(row.voters, leaving, down) for row in rows):
                    return other
        return 0

    def leave(self, node: int, instead: int) -> bool:
        """Notes that ``instead`` takes the place of ``node`` in all groups. Returns whether this is chosen."""
        if self.table.leaving.get(node) == instead:
            return True
        if not self.joining(node):
            self._once(pack_leaving(node, instead))
        return False

    def joining(self, node: int) -> list[str]:
        """Returns the names of the groups that are giving a running node a vote, and have not announced it.

        The node may have this vote already: a learner that was added in format 1 is never announced.
        """
        runs = node == self.first.node_id or self._engine.status()["peers"].get(node)
        if not runs or node in self.table.leaving or node not in self.first.changes.present().voters:
            return []
        rows, announced = self.table.rows.values(), self.table.joining
        return [row.name for row in rows if row.awaits(node) and node not in announced.get(row.id, ())]

    def forgotten(self, node: int) -> bool:
        """Whether the groups have forgotten an earlier member with this id. If not, asks them to forget it."""
        if node not in self.table.leaving:
            return True
        self._once(pack_leaving(node, None))
        return False

    # -- what this node knows

    def _untold(self) -> bool:
        """Whether the table needs the kinds of this node.

        A cluster without groups needs none. So ``kinds=`` costs nothing there, and older releases can be in the cluster.
        """
        known = self.table.kinds.get(self.first.node_id) == self._kinds
        # The versions come first, because the first group of a kind begins with the highest one that its nodes know.
        return not known and self.any() and self.versions.reported

    def _tell(self) -> None:
        """Reports the kinds that this node knows, until the table has them."""
        self._telling = True

        def again() -> None:
            self._telling = False

        self._once(pack_kinds(self.first.node_id, self._kinds))
        self.background.later(AGAIN, again)

    # -- calls of the program: any thread

    def propose(self, completion: Completion, record: bytes, timeout: float) -> None:
        """Proposes a record for the table of groups. May be called on any thread."""
        self.first.submit_record(completion, record, timeout, into=GROUPS)

    def now(self) -> int:
        """Returns the present time of the node's clock in ns."""
        return self._engine.now()

    def create(
        self,
        completion: Completion,
        name: str,
        kind: str,
        voters: Iterable[int] | None,
        timeout: float,
        alpha: int = ALPHA,
    ) -> None:
        """Makes a group. ``completion`` gets its row after this node has applied the record. May be called on any thread.

        Waits until the cluster is formed, and until all nodes know the kind.
        """
        checked_name("group", name)
        checked_alpha(name, alpha)
        if kind not in self._kinds:
            raise ConfigError(
                f"group {name!r}: this node does not know the kind {kind!r}, only {list(self._kinds)}; add it to kinds="
            )
        self._wanted_here = True
        until = self._engine.now() + nanoseconds(timeout)
        Creating(self, completion, name, kind, None if voters is None else tuple(voters), until, alpha).attempt()

    def first_voters(self, name: str, voters: tuple[int, ...] | None) -> list[tuple[int, str]]:
        """Returns the first members of a new group. Raises ConfigError if they cannot be members."""
        members = self.first.changes.present()
        wanted = members.voters if voters is None else voters
        found = [(node, member.incarnation) for node in wanted if (member := members.get(node)) and member.incarnation]
        if not wanted or len(set(wanted)) != len(wanted) or len(found) != len(wanted):
            raise ConfigError(
                f"group {name!r}: voters={list(wanted)!r} must name different members of the cluster that have joined; "
                f"there are {list(members.voters)}"
            )
        return found

    def going(self, members: Iterable[tuple[int, str]]) -> tuple[int, ...]:
        """Returns those of the members that are being removed, or whose place in the cluster another node is taking."""
        present = self.first.changes.present()
        goes = {*present.leaving, *(member.replaces for member in present.members)}
        return tuple(node for node, _ in members if node in goes)

    def drop(self, completion: Completion, name: str, timeout: float) -> None:
        """Drops a group on all nodes. May be called on any thread."""
        self.row(name)
        self.propose(Answered(completion, name), pack_drop(name), timeout)

    def row(self, name: str) -> GroupRow:
        """Returns the group with this name. Raises UnknownGroup. May be called on any thread."""
        row = self.table.find(name)
        if row is None:
            raise UnknownGroup(
                f"there is no group {name!r} (known here: {len(self.table.rows)} groups). It was not created yet, or was "
                "dropped, or this node has not caught up"
            )
        return row

    def get(self, name: str) -> Group:
        """Returns the Python side of a group. May be called on any thread.

        Raises UnknownGroup, or NotAvailable if the group does not run on this node.
        """
        row = self.row(name)
        if row.id in self._unmade and threading.get_ident() == self._thread:
            self._made(row)
        with self._lock:
            group, failed = self._groups.get(row.id), self._failed.get(row.id)
        if group is not None and failed is None and self._lives_here(row):
            return group
        if failed is not None:
            error = NotAvailable(
                f"group {name!r} does not run on this node, because its kind raised {failed!r}. Use another node, or correct "
                "the kind and start this node again"
            )
            error.__cause__ = failed
            raise error
        if row.id in self._unmade:
            raise NotAvailable(
                f"group {name!r} does not run on this node yet, because the node has just got it: try again"
            )
        raise NotAvailable(f"group {name!r} is not on this node, but on the nodes {list(row.hosts)}: call them")

    def made(self, row: GroupRow) -> Group:
        """Returns the Python side of a group that was just made. May be called on any thread.

        If only other nodes hold the group, each use of the result raises NotAvailable.
        """
        away: Any = Away(self, row)
        return self.get(row.name) if self._lives_here(row) else away

    def all(self) -> list[GroupInfo]:
        """Returns all groups besides the first one, ordered by id. May be called on any thread."""
        return list(group_infos(self.table, self._groups, self.first.changes.members.voters))

    # -- the end

    def let_go(self) -> None:
        """Breaks the reference cycles between this object and the first group, after a simulated process has ended."""
        self.first.changes.groups = self.first.restored = None
        self.table.made = self.table.dropped = None
        self._groups.clear()
        self.first.receivers = {}

    def stop(self, seconds: float = 30.0) -> None:
        """Ends the background work of all groups. Waits up to ``seconds`` for state machines with their own thread."""
        for group in self._groups.values():
            group.stop()
        if self._workers is not None:
            self._workers.close(seconds)
        for group in self._groups.values():
            if group.thread is not None:
                group.leave_behind(seconds)
        self.first.stop()

    def close(self) -> None:
        """Ends all groups and their waiting calls. The caller must stop the engine first."""
        for group in self._groups.values():
            group.close()
        self.first.close()
