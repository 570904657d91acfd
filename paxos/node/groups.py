"""The groups of one node: makes and closes them as the table of groups says, and hands them their events.

The first group exists as long as the node. All others stand in its table; see :mod:`paxos.system.group_table`. All
groups of a node share its log, its connections, its native thread and the thread that applies values.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final

from paxos.alarm import ends_process
from paxos.engine._node_base import NodeBase
from paxos.errors import ConfigError, NotAvailable, UnknownGroup
from paxos.group.group import Group
from paxos.group.group_status import group_infos
from paxos.machine.inspection import Span
from paxos.node.balancing import Spreading
from paxos.node.checkpoint_turns import Saves
from paxos.node.dropped_files import DroppedFiles
from paxos.node.group_calls import Answered, Away, Creating
from paxos.node.member_steps import MOST, MemberSteps
from paxos.node.versions import Versions
from paxos.status import GroupInfo
from paxos.system.group_table import GroupRow, GroupTable, checked_name
from paxos.system.records import DropGroup, KnownKinds
from paxos.tasks.completion import Completion, nanoseconds
from paxos.tasks.runner import Tasks

if TYPE_CHECKING:
    from paxos.checkpoints.manager import CheckpointManager
    from paxos.engine._node_base import _Event
    from paxos.group.own_thread import Workers

__all__ = ["Groups"]

logger = logging.getLogger("paxos")

#: Seconds between two attempts to report the own kinds.
AGAIN: Final = 0.25
#: The largest number of values that groups apply before the event loop can run other tasks. With more values, the state of
#: a group would have left the caches of the processor before its callers go on.
AT_ONCE: Final = 256
#: ns between two checks which group should make a checkpoint.
LOOK_EVERY: Final = 50_000_000
#: After this many ns, other tasks of the event loop get their turn.
SLICE: Final = 20_000_000
#: The largest number of events of one group that are handled at once. Each event of the first group may make groups.
PIECE: Final = 64


class Groups(MemberSteps):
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
        tasks: Tasks,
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
        self.background = background = tasks.background
        self._kinds = tuple(sorted(kinds))
        self._make = make
        self._files = DroppedFiles(engine, self.table, tasks, directory)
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
        self.just_applied: dict[int, None] = {}  # groups whose values took the short way in the last `drain`
        self._comparing: list[int] = []  # groups whose comparison has begun in the last tick
        self._unfit: dict[int, None] = {}  # groups whose members may not be those that the cluster wants
        self._fitted: object = None  # the state of the cluster that all other groups fit
        self.spreading = Spreading(engine, first, self.table, self._groups)
        self._asked: dict[tuple[bytes, ...], int] = {}
        self._turns = 0  # counts the questions for the members of groups
        self.versions = Versions(engine, first, background, lambda: (first, *self._groups.values()), kinds, wall)
        first.changes.groups = self
        self.table.listener = SimpleNamespace(made=self._made, dropped=self._dropped)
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
        self.just_applied = {}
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
            self._engine.drain_groups(AT_ONCE, parts, self._groups, self.just_applied)
        except MemoryError as error:
            for group in (self.first, *self._groups.values()):
                group.out_of_memory(error)
            return
        except BaseException:
            self._engine.poke()  # so that a later call handles the remaining events
            raise
        finally:
            self._uncompared |= self.just_applied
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

    def _dropped(self, row: GroupRow) -> None:
        """Ends the group. Called when a record has removed the group from the table."""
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

    # -- what this node knows

    def _untold(self) -> bool:
        """Whether the table needs the kinds of this node.

        A cluster without groups needs none. So ``kinds=`` costs nothing there.
        """
        known = self.table.kinds.get(self.first.node_id) == self._kinds
        # The versions come first, because the first group of a kind begins with the highest one that its nodes know.
        return not known and self.any() and self.versions.reported

    def _tell(self) -> None:
        """Reports the kinds that this node knows, until the table has them."""
        self._telling = True

        def again() -> None:
            self._telling = False

        self._once(KnownKinds(self.first.node_id, self._kinds).encode())
        self.background.later(AGAIN, again)

    # -- calls of the program: any thread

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
    ) -> None:
        """Makes a group. ``completion`` gets its row after this node has applied the record. May be called on any thread.

        Waits until the cluster is formed, and until all nodes know the kind.
        """
        checked_name("group", name)
        if kind not in self._kinds:
            raise ConfigError(
                f"group {name!r}: this node does not know the kind {kind!r}, only {list(self._kinds)}; add it to kinds="
            )
        self._wanted_here = True
        until = self._engine.now() + nanoseconds(timeout)
        Creating(self, completion, name, kind, None if voters is None else tuple(voters), until).attempt()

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
        self.propose(Answered(completion, name), DropGroup(name).encode(), timeout)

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
        self.table.listener = None
        self._groups.clear()

    def stop(self, seconds: float = 30.0) -> None:
        """Ends the background work of all groups. Waits up to ``seconds`` for state machines with their own thread."""
        self.first.manager.store.files.hurried = True  # a master hands over only after this method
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
