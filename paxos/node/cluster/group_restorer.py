"""Restores an old state into a new group of a live cluster (rule 73). :mod:`paxos.offline.backups.restore_group` is the tool.

The old state comes as the *initial checkpoint*. Its instance ``start`` is far above any instance that the empty group chooses.

1. ``RestoreGroup`` makes the group. While it is ``restoring``, it takes no calls.
2. The process that has made the group receives the checkpoint, and installs it. The other nodes fetch it.
3. A node without the checkpoint cannot vote at ``start``. So a majority has the checkpoint when this instance is chosen.
4. ``EndRestore`` opens the group.

The tool calls ``plan``, ``begin``, ``offer``, ``put`` for each piece, and ``finish`` or ``cancel``, all as RPCs. The *first
group* has the table of groups, and a *kind* names the state machines of a group. Committing ``EMPTY`` is a no-op barrier.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from paxos.errors import ChangeRefused, ConfigError, NotAvailable, OutcomeUnknown, StorageError
from paxos.group.checkpoints.checkpoint_store import CheckpointReceiver, Manifest
from paxos.group.system.group_names import checked_name, format_for, needs_upgrade
from paxos.group.system.group_table import GroupRow
from paxos.group.system.recorded_schemas import NO_SCHEMAS, RecordedSchemas
from paxos.group.system.records import EMPTY, EndRestore
from paxos.group.system.version_table import VersionTable
from paxos.group.tasks.runner import Future, Tasks
from paxos.machine.statemachine import unwrapped

if TYPE_CHECKING:  # the tools import this module, and need no running group
    from paxos.group.group_runtime import GroupRuntime
    from paxos.node.cluster.groups import Groups
    from paxos.node.cluster.versions import Versions

#: The instance of an initial checkpoint is a multiple of this number.
STRIDE_INSTANCES: Final = 10**9
#: The chain checksum before that instance. testing/_checker.pyx repeats this number.
FIRST_CHAIN_CHECKSUM: Final = 0x5EED5EED


class SeedPlan(msgspec.Struct, frozen=True):
    """The facts that the tool needs for an initial checkpoint. A new group of the kind would get ``version``."""

    classes: RecordedSchemas
    version: int
    stride: int
    format: int = 0


@dataclass(slots=True)
class _Restore:
    made: Future[GroupRow] = field(default_factory=Future)
    group: int = 0
    offered: bool = False
    incoming: CheckpointReceiver | None = None
    """None while another thread uses the receiver."""


class GroupRestorer:
    """The restores of groups at one node. The coroutines run as ``tasks`` of the node, and deadlines are in ns.

    The tool names its restore with a ``ticket``. Only this process knows the ticket, so no other process can accept
    a second initial checkpoint.
    """

    def __init__(
        self,
        groups: Groups,
        versions: Versions,
        tasks: Tasks,
        kinds: tuple[str, ...],
        create: Callable[..., Awaitable[GroupRow | int | None]],
        stride: int,
    ) -> None:
        self._groups, self._first, self._table = groups, groups.first, groups.table
        self._tasks, self._kinds, self._create, self._stride = tasks, kinds, create, stride
        self._versions = versions
        self._restores: dict[str, _Restore] = {}
        self._lacking: list[GroupRuntime] = []

    def tend(self) -> None:
        """Call this every second. Looks for missing initial checkpoints, because no leader announces them."""
        for ticket, restore in list(self._restores.items()):
            if restore.made.done() and restore.group not in self._table.restoring:
                del self._restores[ticket]
                if restore.incoming is not None:
                    restore.incoming.close()
        before, self._lacking = self._lacking, []
        for id_, start in self._table.restoring.copy().items():
            if (group := self._groups.running.get(id_)) is not None and group.checkpoints.newest < start:
                group.fetcher.fetch_at_least(start)
                self._lacking.append(group)
        for group in before + self._lacking:
            group.state.await_initial_checkpoint(group in self._lacking)

    async def plan(self, name: str, kind: str, voters: list[int] | None, deadline: int) -> SeedPlan:
        """Returns the plan. Fails early if the restore cannot succeed, before the tool begins its long work."""
        first = self._first
        if kind not in self._kinds:
            raise ConfigError(f"this node does not know the kind {kind!r}, only {[*self._kinds[1:]]}; add it to kinds=")
        # Only classes in kinds= are required to keep their objects independent. The first group may have its state in a global,
        # or in a file.
        for machine in () if kind else map(unwrapped, first.applier.by_id.values()):
            if not machine.restore.__module__.startswith("paxos."):
                raise ConfigError(
                    f"{type(machine).__name__} has its own restore(), so a copy might overwrite the live state. If its objects "
                    "share no data and no files, add it to kinds=, and give --kind"
                )
        async for _ in self._tasks.attempts(deadline, first=0.02):
            if self._table.kinds.get(first.node_id) == self._kinds:  # a node reports its code before its kinds
                break
            await first.proposals.commit(EMPTY, deadline)  # an idle first group would report nothing
        else:
            raise NotAvailable("this node could not report its code in time. `paxos status` says why")
        await first.proposals.commit(EMPTY, deadline)  # afterwards this node knows the newest groups and versions
        if (there := self._table.find(checked_name("group", name))) is not None:
            raise ChangeRefused(f"group {name!r}: {there.taken()}")
        if not await self._versions.reach_format(format_for(name, kind), deadline):
            raise needs_upgrade(name, kind)
        members = first.members.present()
        if first.node_id not in (wanted := voters or members.voters) or not set(wanted) <= set(members.voters):
            raise ConfigError(
                f"group {name!r} would be on the nodes {list(wanted)}, but this is node {first.node_id}, and the cluster has "
                f"the voters {list(members.voters)}. Use one of these nodes, or name others with --voters or voters="
            )
        # `then` is a scratch copy, which shows the version that the kind will have once the group exists.
        now, then = first.agreed.versions, VersionTable(lambda: first.agreed.versions.version_of(kind))
        then.restore(now.entries, now.kinds, now.classes)
        if not self._table.has_groups(kind):  # its first group may raise the version
            first_members = [(each.node_id, each.incarnation) for each in members.members if each.node_id in wanted]
            then.begin_kind(kind, first_members, self._table.nodes_with(kind))
        classes = now.classes.get(kind, NO_SCHEMAS).of_members(members.ids)
        return SeedPlan(classes, then.version_of(kind), self._stride, first.agreed.format)

    async def begin(
        self, ticket: str, name: str, kind: str, voters: list[int] | None, start: int, epoch: int, deadline: int
    ) -> tuple[int, int, int]:
        """Makes the group. Returns its id and epoch, and the version that is in force for its kind."""
        if ticket in self._restores or start < self._stride or kind not in self._kinds:
            raise ConfigError("this restore does not follow the plan of the node")
        restore = self._restores[ticket] = _Restore()

        async def create() -> GroupRow:
            row = await self._create(name, kind, voters, deadline, "", start, epoch)
            assert isinstance(row, GroupRow)
            restore.group = row.id
            return row

        self._tasks.start(create(), restore.made)  # the task outlives its caller, so that `cancel` finds the group
        row, versions = await restore.made, self._first.agreed.versions
        return row.id, row.epoch, versions.version_of(kind)

    def _find(self, ticket: str) -> tuple[_Restore, GroupRuntime, int]:
        restore = self._restores.get(ticket)
        if restore is None or (start := self._table.restoring.get(restore.group)) is None:
            raise ChangeRefused("the node was restarted during the restore, or the new group was dropped")
        if (group := self._groups.running.get(restore.group)) is None:
            raise ChangeRefused("the new group does not run on this node: see the log of the node")
        if group.error is not None:
            raise ChangeRefused(f"the new group has failed: {group.state.failure()}") from group.error
        return restore, group, start

    async def offer(self, ticket: str, data: bytes, deadline: int) -> None:
        """Receives the manifest of the initial checkpoint."""
        restore, group, start = self._find(ticket)
        manifest, node = Manifest.decode(data), group.engine.node
        if restore.offered or manifest.instance != start:
            raise ChangeRefused(f"group {group.name!r} takes only one checkpoint, of instance {start}")
        if manifest.stored > (free := node.log_capacity() - node.log_used()):
            raise StorageError(
                f"the checkpoint needs {manifest.stored} bytes, but the node has only {free}: free some space"
            )
        restore.offered = True
        members = self._table.rows[group.id].first_members(start)
        initial = Manifest(start, FIRST_CHAIN_CHECKSUM, bytes.fromhex(node.cluster_token()), members, manifest.entries)
        restore.incoming = await self._tasks.submit(partial(group.checkpoints.store.incoming, initial))

    async def put(self, ticket: str, entry: int, piece: int, data: bytes, deadline: int) -> None:
        """Receives a piece of the initial checkpoint. Installs the checkpoint after its last piece."""
        restore, group, start = self._find(ticket)
        incoming, restore.incoming = restore.incoming, None
        if incoming is None:
            raise ChangeRefused(f"group {group.name!r} expects no piece of a checkpoint now")

        def write() -> Manifest | None:
            try:
                incoming.put(entry, piece, data)
                return None if any(incoming.missing()) else group.checkpoints.store.verify_or_remove(incoming.finish())
            except BaseException:
                incoming.close()
                raise

        if (initial := await self._tasks.submit(write)) is None:
            restore.incoming = incoming
            return
        self._find(ticket)  # the group may have ended meanwhile
        if 2 * group.engine.chosen() > start:
            raise ChangeRefused(f"group {group.name!r} has waited too long for its checkpoint")
        group.fetcher.install_initial(initial)

    async def finish(self, ticket: str, group: int, deadline: int) -> bool:
        """Opens the group as soon as a majority has the initial checkpoint. Returns False if the caller must ask again."""
        async for _ in self._tasks.attempts(deadline, first=0.02, most=0.1):
            with suppress(NotAvailable, OutcomeUnknown):  # the next attempt follows
                if (row := self._table.rows.get(group)) is not None and not row.restoring:
                    return True
                _, running, start = self._find(ticket)
                if running.applied < start - 1:
                    continue
                if running.applied < start:  # an idle group would choose nothing
                    await running.proposals.commit(EMPTY, min(deadline, running.peers.deadline(1.0, 4)))
                else:
                    await self._first.proposals.commit(EndRestore(running.id, keep=True).encode(), deadline)
        return False

    async def cancel(self, ticket: str, group: int, deadline: int) -> bool:
        """Drops the group, unless its restore has finished. Returns whether it is surely gone. ``group`` is 0 if unknown."""
        if not group and (restore := self._restores.get(ticket)) is not None:
            async for _ in self._tasks.attempts(deadline):
                if restore.made.done():
                    break
            group = restore.group
        await self._first.proposals.commit(EndRestore(group, keep=False).encode(), deadline)
        return self._table.was_dropped(group)
