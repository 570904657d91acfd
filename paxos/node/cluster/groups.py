"""The replicas that run on one node. This module starts and closes them, and finds the replica for a call.

The *first group* exists as long as the node. Its state contains the *table of groups*, which lists all other groups, the *named*
ones, and their hosts: see :mod:`paxos.group.system.group_table`. ``ClusterRuntime`` calls ``follow_table`` after each batch of
events of the first group, and ``free_moved`` once a second. The replica of a named group goes through these states:

    in the table --> running ------------------------------> closed, files deleted      the group was dropped
         |              `--> moved away, but still running --> closed, state deleted    the new voters have the state (rule 80)
         `---------> failed: a *stand-in* runs

A replica fails if its *kind*, the program's factory of state machines, raises an exception. The stand-in still votes, so the
group keeps its quorum, but it applies nothing.

The table on this node may lag behind the cluster, or go back to an older checkpoint. So a group that the table lacks is not
deleted for that reason. It is dropped only if the table shows that its id was used and dropped (rule 35).
"""

import threading
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final, Protocol

from paxos.alarm import ends_process
from paxos.errors import Diverged, NotAvailable, NotHere, PaxosError, SchemaDiffers, UnknownGroup, error_repr
from paxos.group.applying.applier import TURN_NS, Applier
from paxos.group.calls._run_queue import RunQueue
from paxos.group.group_runtime import GroupRuntime
from paxos.group.life_cycle.group_state import StateChange, dropped, moved_from
from paxos.group.members.group_members import staying_voters, wanted_everywhere
from paxos.group.system.group_table import GroupRow, GroupTable
from paxos.logger import logger
from paxos.native.engine._node_engine import NodeEngine
from paxos.node.cluster.dropped_files import DroppedFiles
from paxos.node.cluster.learners import Learners
from paxos.node.cluster.moved_groups import MovedGroups
from paxos.node.cluster.versions import Versions
from paxos.status import GroupInfo

#: The largest number of groups that begin to leave a node, or are freed, in one second.
MOST_FREED_GROUPS: Final = 100


class TableChanges:
    """Remembers the changes of the table until :class:`Groups` acts on them. The table may run on another thread."""

    def __init__(self) -> None:
        #: Each changed row, and whether its group still exists.
        self.queue: deque[tuple[GroupRow, bool]] = deque()

    def made(self, row: GroupRow, /) -> None:
        self.queue.append((row, True))

    def dropped(self, row: GroupRow, /) -> None:
        self.queue.append((row, False))


class Builder(Protocol):
    """Returns groups that are not started yet."""

    #: The ids of the groups for which the user's factory has raised.
    unmade: set[int]

    def named(self, row: GroupRow) -> GroupRuntime: ...
    def stand_in(self, row: GroupRow) -> GroupRuntime: ...


class Groups:
    """All groups of a node. Use it on the applying thread only, except where a method says otherwise.

    Initially, ``running`` holds only the first group. ``changes`` listens to ``table``.
    """

    def __init__(
        self,
        engine: NodeEngine,
        running: dict[int, GroupRuntime],
        table: GroupTable,
        changes: TableChanges,
        builder: Builder,
        versions: Versions,
        files: DroppedFiles,
        moves: MovedGroups,
        learners: Learners,
        run_queue: RunQueue,
    ) -> None:
        self.run_queue, self.queued = run_queue, run_queue.waiting  # each turn tests the list, which is cheaper here
        self._engine = engine
        #: The groups that run on this node, by id.
        self.running = running
        self.first = running[0]
        #: The appliers of these groups, for the fast path of the engine.
        self.appliers: dict[int, Applier] = {0: self.first.applier}
        self.table = table
        self._changes = changes.queue
        self._builder = builder
        self._versions = versions
        self.files = files
        self._moves = moves
        self._learners = learners
        self._handling_change = False  # whether a change has left the queue, but is not carried out yet
        self._handled_restores = 0  # the number of restores of the first group that this object has handled
        # The groups in a checkpoint that are not started yet. Meanwhile, the engine votes in them.
        self._unstarted: dict[int, GroupRow] = {}
        #: Why the state machine of a group could not be made, by id.
        self.failed: dict[int, BaseException] = {}
        self.unmade = builder.unmade
        #: Why all groups have stopped: the table differs from that of other nodes. None: no difference is known.
        self.stopped_by: Diverged | None = None
        self._lock = threading.Lock()  # protects `running` and `failed`, which other threads use
        self._thread = threading.get_ident()  # the applying thread
        self._moved: dict[int, None] = {}  # groups that have moved away, never were here, or wait to return
        self._changed: dict[int, None] = {}  # groups whose rows have changed since `take_changed`
        # Whether the table has groups that must wait until this node has joined the cluster.
        self._waits_for_join = False
        self.first.state.watch(self._on_own_state_change)
        files.erase()  # an earlier process may have ended before it deleted the files

    def claim_thread(self) -> None:
        """Notes that the present thread is the applying thread. Another thread may have opened the node."""
        self._thread = threading.get_ident()

    # -- following the table

    def follow_table(self, limit: int = TURN_NS) -> None:
        """Starts and drops groups after the table has changed. The first group must not be applying.

        A checkpoint may bring thousands of groups. After ``limit`` ns, leaves the rest of them to the next call.
        """
        self._handle_table_changes()
        if self._waits_for_join and self._engine.bootstrapped():
            self._waits_for_join = False
            self._unstarted = self.table.rows.copy()
        until = self._engine.now() + limit if self._unstarted else 0
        while self._unstarted:
            self._start(next(iter(self._unstarted.values())))
            if self._unstarted and self._engine.now() >= until:
                self._engine.group(0).poke()
                return

    def _handle_table_changes(self) -> None:
        if self._handled_restores != self.first.applier.restores:
            self._handled_restores = self.first.applier.restores
            self._handle_restored_table()
        while self._changes:
            self._handling_change = True
            try:
                row, exists = self._changes.popleft()
                if not exists:
                    self._drop(row.id)
                elif not self.table.was_dropped(row.id):  # the code may no longer have the kind of an old group
                    self._start(row)
            finally:
                self._handling_change = False

    def _handle_restored_table(self) -> None:
        """Adapts the groups of this node to a table that was restored from a checkpoint.

        The log may have newer groups than the checkpoint. Those groups are kept, because they hold the votes of this node.
        """
        for id_ in [id_ for id_ in self._engine.group_ids() if self.table.was_dropped(id_)]:
            self._drop(id_)
        self._unstarted = self.table.rows.copy()
        self.files.erase()

    def take_changed(self) -> dict[int, None]:
        """Returns the ids of the groups that are new or have changed hosts since the last call."""
        changed, self._changed = self._changed, {}
        return changed

    @property
    def starting(self) -> bool:
        """Whether groups of the table wait to be started. May be read on any thread."""
        return (
            bool(self._unstarted or self._changes or self._handling_change)
            or self._handled_restores != self.first.applier.restores
        )

    def _is_host(self, row: GroupRow) -> bool:
        return row.everywhere or self.first.node_id in row.hosts

    def has_moved(self, id_: int) -> bool:
        """Returns whether a named group has left this node. It runs here until :meth:`free_moved` frees it."""
        row = self.table.rows.get(id_)
        return row is not None and not self._is_host(row) and self.first.node_id not in row.voters

    def _start(self, row: GroupRow) -> None:
        """Starts the group if this node should host it, or still has its data."""
        self._unstarted.pop(row.id, None)
        self._changed[row.id] = None
        # Keep running a group that is moving away: this node may still lead it, and must then change its members.
        wanted = self._is_host(row) or self.first.node_id in row.voters
        if not self._is_host(row) or row.id in self.files.freeing:
            self._moved[row.id] = None
        if row.id in self.running or not (wanted or row.id in self._moves.stored):
            return
        if row.id in self.files.freeing or self._moves.stays_away(row, wanted):
            return
        if row.restoring and (self.first.node_id, self._engine.incarnation) not in row.members:
            return  # after a lost disk, this node would rejoin the group, and the initial checkpoint would undo that (rule 73)
        self._engine.report_alive()  # one record, or a checkpoint, may bring thousands of groups
        try:
            self._engine.make_group(row.id, row.first_members())
        except NotAvailable:  # this node knows the table from a checkpoint, but has not joined the cluster again yet
            self._waits_for_join = True
            return
        try:
            self._run(self._builder.named(row))
        except SchemaDiffers as error:  # the kind has raised one alarm for all its groups
            self.failed[row.id] = error
            self._run_stand_in(row, error)
        except BaseException as error:
            self.failed[row.id] = error
            self.first.alarms.sound(
                "group-failed",
                "group %r cannot run on this node: its kind %r raised %r. This node votes in the group, but cannot read it "
                "or apply its values. Remove the cause, or correct the kind. Then start the node again",
                row.name, row.kind, error, error=error,
            )  # fmt: skip
            if ends_process(error):
                raise
            self._run_stand_in(row, error)

    def _run(self, group: GroupRuntime) -> None:
        try:
            self._versions.admit(group)
            group.start(self._versions.start_timestamps)
        except BaseException:
            group.close()
            raise
        group.members.after_each_read(partial(_check_membership, self, group))
        if self.first.state.outside is not None:
            _check_membership(self, group)
        with self._lock:
            self.running[group.id], self.appliers[group.id] = group, group.applier
        self._moves.admit(group)
        self._learners.admit(group)
        if self.stopped_by is not None:
            group.state.fail(self.stopped_by, str(self.stopped_by), differs=True)

    def stop_all(self, error: Diverged) -> None:
        """Stops all groups, also those that start later, because the table may have given them wrong names (rule 19)."""
        self.stopped_by = error
        for group in self.snapshot().values():
            group.state.fail(error, str(error), differs=True)

    def _on_own_state_change(self, change: StateChange) -> None:
        """Stops all groups after this node has been removed or replaced. Such a node never learns of a drop or a re-creation."""
        if change is StateChange.LEAVE:
            for group in self.snapshot().values():
                if group.id:
                    _check_membership(self, group)

    def _run_stand_in(self, row: GroupRow, error: BaseException) -> None:
        """Starts a group that applies nothing, after its kind has raised ``error``.

        The group does all other work on this node. For example, it fetches checkpoints, so that old log can be deleted.
        """
        try:
            group = self._builder.stand_in(row)
            group.state.fail(
                error, f"the kind {row.kind!r} of group {row.name!r} has raised {error_repr(error)} on this node"
            )
            self._run(group)
        except Exception as again:
            logger.error("group %r holds back the deletion of old log, because this node cannot use its files: %s",
                         row.name, again)  # fmt: skip

    def _drop(self, id_: int) -> None:
        self._unstarted.pop(id_, None)
        if (group := self.running.get(id_)) is not None:
            self._close(group, partial(dropped, group.name))
        with self._lock:
            self.failed.pop(id_, None)
        self._engine.drop_group(id_)
        self.files.erase()

    def _close(self, group: GroupRuntime, gone: Callable[[], PaxosError]) -> None:
        with self._lock:
            del self.running[group.id], self.appliers[group.id]
        self._versions.timestamps.forget(group)
        group.close(gone)
        self._learners.forget(group)
        self._moves.stop_asking(group)
        if (marked := group.applier.marked) is not None:
            self.files.wait_for(group.id, marked)

    def free_moved(self) -> None:
        """Frees the groups that have moved away (rule 80). Starts those that have returned during their deletion."""
        steps = 0  # limited by MOST_FREED_GROUPS
        for id_ in [id_ for id_ in self._moved if id_ not in self.files.freeing]:
            row, group = self.table.rows.get(id_), self.running.get(id_)
            if group is not None and not self.has_moved(id_):
                self._moves.stop_asking(group)
            if row is None or group is None or self._is_host(row):
                del self._moved[id_]  # there is nothing to free
                if row is not None and group is None and not self.has_moved(id_) and id_ not in self.failed:
                    self._start(row)  # the group has returned while its files were deleted
                continue
            if steps >= MOST_FREED_GROUPS or not self.has_moved(id_):
                continue
            knows_newest_members = group.members.now.version >= self.table.versions.get(id_, 0)
            if knows_newest_members:
                # `may_free` first asks the new voters for checkpoints. Beginning or ending that counts as a step.
                was_asking = id_ in self._moves.asking
                if self._moves.may_free(group):
                    self._free(row, group)
                if was_asking != (id_ in self._moves.asking):
                    steps += 1

    def _free(self, row: GroupRow, group: GroupRuntime) -> None:
        text = f"group {row.name!r} has moved away from this node: propose at another node of the group"
        group.checkpoints.on_group_moved_away()
        group.state.move_away()
        self._close(group, partial(NotHere, text))
        group.engine.pause_delivery()
        with self._lock:
            self.failed.pop(row.id, None)
        self._moves.free(row)

    # -- any thread

    def snapshot(self) -> dict[int, GroupRuntime]:
        """Returns a copy of ``running``."""
        with self._lock:
            return self.running.copy()

    def find(self, name: str, id_: int = 0) -> GroupRuntime | None:
        """Like :meth:`get`, but returns None if the answer may change when this node has caught up with the first group."""
        # This runs for each call. `id_` is the id in the caller's handle; 0 accepts any group with this name.
        row = self.table.find(name)
        is_common_case = row is not None and row.id == id_ and row.everywhere and id_ not in self.failed
        if (
            row is not None
            and row.start
            and id_ in (0, row.id)
            and (row.restoring or self._lacks_initial_checkpoint(row))
        ):
            return None  # the group comes from a backup, and this node lacks the restored state
        if is_common_case and (group := self.running.get(id_)) is not None:
            return group
        if not self.table.was_dropped(id_):
            if row is None or id_ not in (0, row.id) or not self.has_tried_to_start(name):
                return None  # the table may lag, or the group is about to start
            group = self.running.get(row.id)
            if not id_ and (row.id in self.table.dropping or (group is not None and group.state.tombstoned)):
                return None  # the group is being dropped, and the name may soon belong to a new one
        try:
            return self.get(name, id_)
        except UnknownGroup:
            if self.table.was_dropped(id_):
                raise
            return None  # the table has just changed on another thread

    def takes_calls(self, row: GroupRow) -> bool:
        """Whether a group's calls belong here. A voter serves until it is removed, because the new nodes may fail (rule 83)."""
        return self._is_host(row) or (row.id in self.running and self.first.node_id in self._voters(row))

    def is_arriving(self, row: GroupRow) -> bool:
        """Whether a group is moving to this node, which may still lack the state."""
        if row.everywhere and not row.placement:  # clients need no routes while groups have always been on all nodes
            return False
        hosts = self.first.members.now.voters if row.everywhere else row.hosts
        return self.first.node_id in hosts and self.first.node_id not in self._voters(row)

    def _voters(self, row: GroupRow) -> tuple[int, ...]:
        """Returns the newest voters that this node knows. The table learns of them only at the end of a move."""
        group = self.running.get(row.id)
        is_newer = group is not None and group.members.now.version > self.table.versions.get(row.id, 1)
        return group.members.now.voters if group is not None and is_newer else row.voters

    def has_tried_to_start(self, name: str) -> bool:
        """Whether this node has tried to start the group with this name, or does not need to."""
        row = self.table.find(name)
        if row is not None and (row.restoring or self._lacks_initial_checkpoint(row)):
            return row.restoring  # a call fails at once during a restore, but waits for a node that merely lags
        if row is None or row.id in self.running or not self._is_host(row):
            return True
        self._start_now(row)
        return row.id in self.running or row.id in self.failed

    def _lacks_initial_checkpoint(self, row: GroupRow) -> bool:
        """Whether a restored group still has its empty state here. Not even a stale read may see that state (rule 73)."""
        group = self.running.get(row.id)
        return group is not None and group.error is None and group.applied + 1 < row.start

    def _start_now(self, row: GroupRow) -> None:
        """Starts a group before its turn, if this thread may do so."""
        if row.id not in self.running and threading.get_ident() == self._thread and not self.first.applier.applying:
            self._handle_table_changes()
            if row.id in self._unstarted:
                self._start(row)

    def get(self, name: str, id_: int = 0) -> GroupRuntime:
        """Returns the group that has this name, as far as this node knows. With ``id_``, returns only the group with that id.

        Raises UnknownGroup, or NotAvailable if the group does not run on this node.
        """
        if self.stopped_by is not None:  # not even the absence of a group is sure
            raise NotAvailable(f"group {name!r}: use another node, because {self.stopped_by}") from self.stopped_by
        row = self.table.find(name)
        if row is not None and id_ not in (0, row.id):
            # A restore gives each group a new id, and the table does not say why an old id is gone.
            behind = "" if self.table.was_dropped(id_) else ", or this node has not caught up"
            raise UnknownGroup(
                f"this handle is out of date: group {name!r} has been dropped and created again, or the cluster was restored "
                f"or recovered{behind}. Call group({name!r}) for a new handle"
            )
        if self.table.was_dropped(id_):
            raise dropped(name)
        if row is None:
            raise UnknownGroup(
                f"there is no group {name!r} (groups known here: {len(self.table.rows)}). It was not created yet, or was "
                "dropped, or this node has not caught up"
            )
        if row.restoring:
            raise NotAvailable(f"group {name!r}: {row.taken()}")
        self._start_now(row)
        with self._lock:
            group, failed = self.running.get(row.id), self.failed.get(row.id)
        if not self.takes_calls(row):
            raise NotHere(
                f"group {name!r} is not on this node, but on the nodes {list(row.hosts)}: call them{NotHere.ADVICE}"
            )
        if failed is not None:
            error = NotAvailable(
                f"group {name!r} does not run on this node, because its kind raised {failed!r}. Use another node, or correct "
                "the kind and start this node again"
            )
            error.__cause__ = failed
            raise error
        if group is None or self._lacks_initial_checkpoint(row):
            raise NotAvailable(
                f"group {name!r} does not run on this node yet, because the node has just got it: try again"
            )
        return group

    def infos(self) -> list[GroupInfo]:
        """Describes all groups of the table, ordered by id."""
        return self.describe(row for _, row in sorted(self.table.rows.copy().items()))

    def describe(self, rows: Iterable[GroupRow]) -> list[GroupInfo]:
        """Describes the groups with these rows."""
        members, leaving = self.first.members.now, self.table.leaving.copy()
        staying = staying_voters(members, leaving).difference(leaving)
        everywhere = wanted_everywhere(members, leaving)
        return [self._info(row, staying, everywhere if row.everywhere else row.wanted) for row in rows]

    def _info(self, row: GroupRow, staying: Iterable[int], count: int) -> GroupInfo:
        leader = instance = size = None
        failed, hangs = row.id in self.failed, False
        if (group := self.running.get(row.id)) is not None:
            leader, instance, size = group.leadership.now, group.applied + 1, group.checkpoints.size
            failed, hangs = group.error is not None, group.state.hangs
        wanted = {node for node in staying if row.everywhere or node in row.hosts}
        joining = tuple(sorted(wanted.difference(row.voters)))
        leaving = tuple(sorted({*row.voters, *self.table.joining.get(row.id, ())} - wanted))
        dropping = row.id in self.table.dropping
        return GroupInfo(
            row.name, row.kind, row.id, row.voters, leader, instance, size, joining, leaving, dropping, count,
            failed, hangs, row.restoring,
        )  # fmt: skip


def _check_membership(groups: Groups, group: GroupRuntime) -> None:
    """Notes whether a named group has left this node. The group may come back, so this is no reason for an alarm."""
    # The engine may learn only much later that the removal is in force. Calls and subscribers must not wait for that.
    row = groups.table.rows.get(group.id)
    unwanted = row is not None and not groups._is_host(row)
    gone = group.members.now.get(group.node_id) is None and (unwanted or group.engine.replaced())
    moved = moved_from(group.node_id) if gone or group.node_id in group.members.now.leaving else None
    group.state.set_outside(groups.first.state.outside or moved)
