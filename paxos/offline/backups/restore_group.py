"""Restores one group under a new name, in a running cluster (rule 73).

:mod:`paxos.node.cluster.group_restorer` is the node's side.

This tool replays the old state, writes it as the *initial checkpoint* of a new group, and sends that to one node:

    PLANRESTORE               the node reports the code of the group's kind; the tool checks the state against it
    BEGINRESTORE              makes the group, which takes no calls yet. A random *ticket* names this restore
    SEEDMANIFEST, SEEDPIECE   send the checkpoint
    ENDRESTORE                waits until a majority has it, and opens the group
    CANCELRESTORE             drops the group after an error

The new group is *paused*: its timers, outbox and queues wait for ``paxos admin resume``. Its *epoch*, a number that rises with
each new history, is above that of the old state.
"""

import secrets
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future
from contextlib import closing
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from paxos.errors import (
    ChangeRefused,
    ConfigError,
    NotAvailable,
    PaxosError,
    Refused,
    SchemaDiffers,
    group_title,
    shell_command,
)
from paxos.group.checkpoints.checkpoint_store import CheckpointStore, Manifest
from paxos.group.checkpoints.snapshot import Cut, Writing, has_checkpoints
from paxos.group.system.recorded_schemas import RecordedSchemas
from paxos.group.system.records import SYSTEM_ID, NewEpoch
from paxos.machine.statemachine import StateMachineFactory
from paxos.node.cluster.group_restorer import SeedPlan
from paxos.offline.rehearsal import Rehearsal, replayed
from paxos.offline.replay import GroupSource, OfflineReplica, machines_of, scratch_files
from paxos.remote.client.admin_calls import ask
from paxos.remote.client.handles import TargetGroup
from paxos.remote.client.link import ClientLink
from paxos.remote.client.link_thread import LinkThread
from paxos.remote.rpc.cluster_identity import ClusterIdentity
from paxos.remote.rpc.rpcs import RPCS
from paxos.remote.rpc.user_credentials import UserCredentials
from paxos.typed.releases.fitting import check_fit, is_unrelated, revived_names
from paxos.typed.releases.schema import schema_of
from paxos.typed.releases.verdict import Candidate
from paxos.typed.tables.recorded_backfills import BACKFILLS_FORMAT, roles_in, why_unfilled

#: The timeout of one call, in seconds.
CALL_SECONDS: Final = 10.0
_OTHER_KIND: Final = (
    "Add a kind with the code of that time to kinds= on all nodes, and name it with --kind or kind=. "
    "Or restore a new cluster"
)


@dataclass(frozen=True, slots=True)
class RestoredGroup:
    """Describes the group that :func:`restore_group` has made."""

    name: str
    kind: str
    epoch: int
    instances: int
    """The number of instances of the old group that the state includes."""
    unconfirmed: int
    """The number of replayed instances whose results no checksum confirms."""
    warning: str | None
    """The warnings that the nodes give for their class in this group, one in each line."""


def restore_group(
    source: GroupSource,
    factory: StateMachineFactory | None,
    name: str,
    *,
    at: str,
    kind: str | None = None,
    voters: Sequence[int] | None = None,
    results_revision: int = 0,
    timeout: float = 3600.0,
    **credentials: Any,
) -> RestoredGroup:
    """Makes the group ``name`` in a running cluster, with the last state of ``source``. The group is paused.

    ``factory`` is the code of the nodes. A typed group needs it only if its class has changed since. ``at`` is the address of one
    node, and ``credentials`` has the keywords of :func:`paxos.connect`. After an error or an interrupt, the unfinished group is
    dropped. If that fails, the error has a note.

    :param kind: the kind of the new group. Default: the kind of the old group. The first group has the empty kind.
    :param voters: the nodes of the new group. Default: those of the old one if it was pinned, or else as for a new group.
    :param timeout: how many seconds to wait until a majority of the voters has fetched the state.
    :raises ChangeRefused: the name is taken.
    :raises ConfigError: the code does not fit, or has no checkpoints.
    :raises UnknownVersion: the code of a version is missing.
    """
    with closing(LinkThread(_linked(at, UserCredentials(**credentials)))) as thread:

        async def call(rpc: str, seconds: float, /, **arguments: object) -> Any:
            done: Future[Any] = Future()
            thread.post(ask, done, TargetGroup(), rpc, seconds, RPCS[rpc].encode(arguments))
            return done.result()

        # No await suspends, so no event loop is needed. Under a loop, Ctrl-C would wait for the end of the replay.
        try:
            GroupRestore(call, source, name, kind, voters).run(factory, results_revision, timeout).send(None)
        except StopIteration as ended:
            made: RestoredGroup = ended.value
    return made


async def _linked(address: str, credentials: UserCredentials) -> ClientLink:
    return await ClientLink(address, ClusterIdentity(), credentials, CALL_SECONDS).reached(CALL_SECONDS)


class GroupRestore:
    """One restore. ``call(rpc, seconds, **arguments)`` makes a call of ``RPCS``, always at the same real or simulated node."""

    def __init__(
        self,
        call: Callable[..., Awaitable[Any]],
        source: GroupSource,
        name: str,
        kind: str | None = None,
        voters: Sequence[int] | None = None,
    ) -> None:
        self._call, self._source, self._name, self._kind = call, source, name, kind or source.kind
        if voters is None and source.row is not None and source.row.pinned and not source.row.everywhere:
            voters = source.row.hosts  # the data may have to stay on these nodes
        self._target: dict[str, object] = {
            "name": name,
            "kind": self._kind,
            "voters": None if voters is None else list(voters),
        }
        self._ticket = secrets.token_hex(8)
        self._group = 0  # the id of the new group, after BEGINRESTORE has answered

    async def run(
        self, factory: StateMachineFactory | None = None, revision: int = 0, timeout: float = 3600
    ) -> RestoredGroup:
        """See :func:`restore_group`."""
        source, report = self._source, Rehearsal(self._source.name)
        replaying = source.without_code() if source.is_typed else factory
        if replaying is None:
            raise ConfigError(f"{group_title(source.name)} takes bytes, so give its class as the factory")
        plan = msgspec.json.decode(await self._call("PLANRESTORE", CALL_SECONDS, **self._target), type=SeedPlan)
        if not has_checkpoints(machines_of(replaying)):  # after the plan, because the node may forbid a second object
            raise ConfigError(f"{group_title(source.name)} cannot be brought back: give it snapshot() and restore()")
        with scratch_files() as files, replayed(source, replaying, revision, None, report) as copy:
            store, end = CheckpointStore(files), copy.next
            if not copy.state.agreed.has_begun or (source.row is not None and end < source.row.start):
                raise ConfigError(f"{group_title(source.name)} had no state yet. Use a later moment, or another node")
            # The checkpoint gets a round instance above the old ones, far above any that the empty new group chooses.
            start = ((end + 1) // plan.stride + 1) * plan.stride
            self._check_kind(plan, copy)
            warnings = self._check_schema(plan.classes, copy, factory) if source.is_typed else []
            warnings += self._revived_names(plan.classes, copy) if source.is_typed else []
            copy.move(plan.version, start)
            with Writing(store, Cut(start, 0, bytes(16), b"")) as writing:
                source.progress("writing the checkpoint", 0, 1)
                copy.write(writing)
                source.progress("writing the checkpoint", 1, 1)
                try:  # nothing has changed up to here
                    epoch = await self._begin(plan, start, copy.state.agreed.epoch + 1)
                    # The table of groups assigns the epoch. So the system state, which holds the epoch, is written last.
                    copy.state.agreed.begin_again(NewEpoch(epoch, paused=True))
                    writing.take({SYSTEM_ID: copy.state.system})
                    await self._send(store, writing.commit())
                    await self._finish(timeout)
                except BaseException as error:
                    group_may_exist = self._group != 0 or not isinstance(error, Refused | ConfigError)
                    if group_may_exist:
                        await self._cancel(error)
                    raise
        unconfirmed = report.replayed - report.compared
        return RestoredGroup(self._name, self._kind, epoch, end, unconfirmed, "\n".join(warnings) or None)

    def _check_kind(self, plan: SeedPlan, copy: OfflineReplica) -> None:
        """Raises ConfigError if the new group's kind has other state machines, or an earlier version."""
        title, version = group_title(self._source.name), copy.state.agreed.in_force
        typed = {*copy.machines} if self._source.is_typed else set()
        if typed != {*plan.classes.machines} or (typed and is_unrelated(copy.stored_states(), plan.classes.union)):
            raise ConfigError(f"the kind {self._kind!r} has other state machines than {title}. {_OTHER_KIND}")
        if typed and plan.format < BACKFILLS_FORMAT and any(each.records for each in copy.stored_states().values()):
            raise ConfigError(
                f"{title} has a backfill, which needs format {BACKFILLS_FORMAT}. Run `paxos admin upgrade` first"
            )
        if version > plan.version:
            raise ConfigError(
                f"the state has version {version} of {title}, but the kind {self._kind!r} has only {plan.version}. {_OTHER_KIND}"
            )

    def _check_schema(
        self, known: RecordedSchemas, copy: OfflineReplica, factory: StateMachineFactory | None
    ) -> list[str]:
        """Raises ConfigError if no member's schema is known to fit the state. Returns the warnings."""
        states, seen, running = copy.stored_states(), copy.state.agreed.schemas_seen, {*known.members.values()}

        def has_served(checksum: str) -> bool:
            """Whether this schema has its indexes and backfills in the state, and needs no check of the rows."""
            is_recorded = all(state.index_state(checksum).is_complete for state in states.values())
            roles = roles_in(known.schemas[checksum].description)
            is_filled = not any(why_unfilled(states[id_], roles[id_]) for id_ in roles)
            return is_recorded and is_filled and not Candidate(checksum, known, seen).needs_fitting_rows()

        own = None if factory is None else schema_of(machines_of(factory))
        if own is not None and known.is_in_use(own.checksum):
            try:
                return check_fit(states, own, known, seen)
            except SchemaDiffers as error:
                raise ConfigError(f"{error}. Nothing was changed. {_OTHER_KIND}") from error
        if not any(map(has_served, running)):
            raise ConfigError(
                f"the nodes run another schema than {group_title(self._source.name)} had, so its data need a check. Give the "
                "class that the nodes run, with --app or as the factory. Nothing was changed"
            )
        if not (majority := known.of_majority()):
            return []
        return [*Candidate(majority, known, seen).history_warnings(states, known.schemas[majority].description)]

    def _revived_names(self, known: RecordedSchemas, copy: OfflineReplica) -> list[str]:
        group = 0 if self._source.row is None else self._source.row.id
        return [
            f"{name} was dropped after this state, and the nodes use that name again. So the group shows the dropped values "
            "there. If they have another meaning, replace them with a command before you use the group"
            for name in revived_names(copy.stored_states(), known, group)
        ]

    async def _begin(self, plan: SeedPlan, start: int, epoch: int) -> int:
        self._group, epoch, version = await self._call(
            "BEGINRESTORE", CALL_SECONDS, ticket=self._ticket, **self._target, start=start, epoch=epoch
        )
        if version != plan.version:  # after a later upgrade, the group switches like any other
            raise ChangeRefused(f"the kind {self._kind!r} has got other code meanwhile. Repeat the restore")
        return int(epoch)

    async def _send(self, store: CheckpointStore, manifest: Manifest) -> None:
        await self._call("SEEDMANIFEST", CALL_SECONDS, ticket=self._ticket, data=manifest.encode())
        pieces = manifest.pieces()
        for done, (entry, piece) in enumerate(pieces, 1):
            data = store.piece(manifest, entry, piece)
            await self._call("SEEDPIECE", CALL_SECONDS, ticket=self._ticket, entry=entry, piece=piece, data=data)
            self._source.progress("sending the checkpoint", done, len(pieces))

    async def _finish(self, timeout: float) -> None:
        self._source.progress("waiting for a majority of the nodes", 0, 1)
        while not await self._call("ENDRESTORE", min(timeout, CALL_SECONDS), ticket=self._ticket, group=self._group):
            if (timeout := timeout - CALL_SECONDS) <= 0:
                raise NotAvailable("no majority of the nodes has fetched the state in time. `paxos status` says why")

    async def _cancel(self, error: BaseException) -> None:
        try:
            if await self._call("CANCELRESTORE", CALL_SECONDS, ticket=self._ticket, group=self._group):
                return
        except PaxosError as again:
            error.add_note(f"The restore could not be taken back: {again}.")
        error.add_note(
            f"The group {self._name!r} may exist. If `paxos status` says that it is being restored, drop it with "
            f"`{shell_command('paxos admin drop', self._name)}`, and repeat the restore."
        )
