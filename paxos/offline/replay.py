"""Builds the state of a group from a checkpoint and the log, with the code that the caller names. It changes no directory."""

from __future__ import annotations

import difflib
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path

from paxos.checkpoints.checkpoint import CheckpointStore, Manifest
from paxos.checkpoints.snapshot import restore_machines, table_in
from paxos.checkpoints.unapplied import reach, unapplied_in, values_in
from paxos.errors import (
    ConfigError,
    DamagedLog,
    PaxosError,
    StateMachineFailed,
    StorageError,
    UnknownGroup,
    error_repr,
    group_title,
)
from paxos.log._logreader import LogReader
from paxos.machine.statemachine import (
    NoMachine,
    StateMachine,
    StateMachineFactory,
    has_marks,
    make_machines,
    stores_state,
)
from paxos.offline.log import Progress, StoppedNode, silent
from paxos.system.agreed import FIRST
from paxos.system.answers import Runs
from paxos.system.group_table import GroupRow, GroupTable
from paxos.system.machines import Machines
from paxos.system.records import SKIPS, SYSTEM, Seal, decode
from paxos.system.results import Results
from paxos.system.schemas import NO_SCHEMAS, Schemas
from paxos.system.skip_list import SkipList
from paxos.system.system_machine import SystemMachine

__all__ = ["Replica", "StoredGroup", "cluster_state", "replica", "row_named"]


class Replica:
    """A copy of the state of one group, outside of any node. :func:`replica` makes it. Not thread-safe."""

    def __init__(self, state: Machines, work: Path) -> None:
        self.state = state
        #: The user's state machines by id.
        self.machines = {id_: machine for id_, machine in state.machines.items() if id_ != SYSTEM}
        #: The next instance to apply.
        self.next = 0
        self._work = work

    def restore(self, store: CheckpointStore, manifest: Manifest) -> None:
        """Restores a checkpoint. Raises PaxosError."""
        with self._blaming(f"restore checkpoint {manifest.instance}"):
            restore_machines(store, manifest, self.state.machines, self._work / "snapshot")
            self._commit(manifest.instance - 1)
        self.next = manifest.instance

    def apply(self, instance: int, runs: Runs) -> None:
        """Applies the next instance. Raises PaxosError."""
        with self._blaming(f"apply instance {instance}"):
            self.state.apply(instance, runs)
            self._commit(instance)
        self.next = instance + 1

    def upgrade(self) -> None:
        """Converts the state to the newest version of the code. No instance of the log fits afterwards. Raises PaxosError."""
        with self._blaming(f"convert the state of version {self.state.agreed.in_force}"):
            self.state.agreed.rehearse_upgrade(self.next)
            self._commit(self.next)

    def _commit(self, instance: int) -> None:
        for machine in filter(has_marks, self.machines.values()):
            machine.commit_instance(instance, b"replay", instance)  # nothing reads these marks

    @contextmanager
    def _blaming(self, what: str) -> Iterator[None]:
        try:
            yield
        except PaxosError:
            raise
        except Exception as error:  # the user's code may raise any exception
            names = " and ".join(type(machine).__name__ for machine in self.machines.values())
            raise StateMachineFailed(f"{names} cannot {what}: {error_repr(error)}") from error


@contextmanager
def replica(
    factory: StateMachineFactory,
    row: GroupRow | None,
    schemas: Schemas,
    skips: SkipList | None = None,
    revision: int | None = None,
) -> Iterator[Replica]:
    """Yields new state machines for the group in ``row``, or for the first group. A state on disk gets a temporary folder.

    With ``revision``, ``apply`` compares the results with the checksums in the log, and raises OtherResults.

    :raises ConfigError: the factory is not valid, or its state machines store their state in a place of their own.
    :raises SchemaDiffers: the state machines do not fit ``schemas``.
    """
    machines = _made(factory)
    table, epoch = (GroupTable(), 0) if row is None else (None, row.first_epoch)
    state = Machines(machines, {}, skips or SkipList(), Results(machines, revision), table, epoch)
    # The first group has its schemas in its own state, and checks them there.
    if row is not None and (refusal := schemas.refusal(row.kind, state.agreed.code, used=True)) is not None:
        raise refusal
    with tempfile.TemporaryDirectory(prefix="paxos-replay-") as work, ExitStack() as opened:
        for id_, machine in machines.items():
            if has_marks(machine):
                (folder := Path(work, str(id_))).mkdir()
                machine.open_files(folder)
                opened.callback(machine.close_files)
        yield Replica(state, Path(work))


def _made(factory: StateMachineFactory) -> Mapping[int, StateMachine]:
    try:
        machines = make_machines(factory)
    except PaxosError:
        raise
    except Exception as error:  # the user's code may raise any exception
        raise ConfigError(
            f"the state machine cannot be made: {error_repr(error)}. Name a function without arguments that makes it"
        ) from error
    for machine in machines.values():
        if stores_state(machine) and not has_marks(machine):
            raise ConfigError(
                f"{type(machine).__name__} has last_applied(), so it stores its state itself. A replay would overwrite that "
                "state. Use the tools of its own storage"
            )
    return machines


def cluster_state(store: CheckpointStore, manifest: Manifest | None) -> SystemMachine:
    """Returns the system state in a checkpoint of the first group. It has the table of groups, and the schemas."""
    system = SystemMachine({0: NoMachine()}, {}, GroupTable() if manifest is None else table_in(store, manifest))
    if manifest is not None:
        with store.open_stream(manifest, SYSTEM) as stream:
            system.restore(stream)
    return system


def row_named(cluster: SystemMachine, name: str) -> GroupRow:
    """Returns the row of a named group. Raises UnknownGroup."""
    assert cluster.table is not None
    if name not in (names := cluster.table.names):
        near = difflib.get_close_matches(name, names, 1)
        raise UnknownGroup(f"there is no group {name!r}" + (f". Is {near[0]!r} meant?" if near else ""))
    return cluster.table.rows[names[name]]


class StoredGroup:
    """The checkpoints and the log of the group ``name`` in the directory of a stopped node. The first group has no name.

    :raises DamagedLog: the log is damaged.
    :raises UnknownGroup: the cluster has no such group, or this node does not hold it.
    """

    def __init__(
        self, node: StoppedNode, name: str = "", progress: Progress = silent, cluster: SystemMachine | None = None
    ) -> None:
        self._node, self._progress, self.name = node, progress, name
        #: The row of a named group, and the schemas of the cluster.
        self.row: GroupRow | None = None
        self.schemas = NO_SCHEMAS
        if name:
            cluster = cluster or StoredGroup(node, FIRST, progress).cluster()
            self.row, self.schemas = row_named(cluster, name), cluster.agreed.schemas
        self.id = 0 if self.row is None else self.row.id
        damage = node.read(progress).where
        self._system = system = node.system(progress, self.id)
        if damage is not None or system.contradiction is not None:
            raise DamagedLog(f"the log in {node.path} is damaged. `paxos verify` says where, and what to do")
        if not system.formed or (files := node.checkpoint_files(self.id)) is None:
            raise UnknownGroup(f"{node.path} does not hold {group_title(name)}. Use the directory of a node that does")
        self.store, self.skips = CheckpointStore(files), SkipList(files)
        self._copies = unapplied_in(files, system.incarnation)[0]
        #: The checkpoints from which a replay can begin, newest first.
        self.checkpoints = [
            each
            for each in self.store.list()
            if each.signature.hex() == system.signature and not self.skips.contains_skipped(each.instance)
        ]
        #: One past the last instance that this node knows to be chosen.
        self.end = system.chosen

    def cluster(self) -> SystemMachine:
        """Returns the table of groups and the schemas, if this is the first group. Named groups may share the result."""
        newest = next(iter(self.checkpoints), None)
        cluster = cluster_state(self.store, newest)
        for instance, runs in self.instances(0 if newest is None else newest.instance):
            cluster.apply_cluster_records(instance, runs)
        return cluster

    @property
    def first(self) -> int:
        """The oldest instance that :meth:`instances` can yield."""
        return reach(self._copies, self._system.first_kept)

    def instances(self, first: int) -> Iterator[tuple[int, Runs]]:
        """Yields the chosen instances from ``first`` on, with their values. Raises StorageError if some are missing."""
        for instance, runs in self._chosen(first):
            if any(id_ == SKIPS and Seal(self.id) in map(decode, values) for id_, values in runs):
                return  # no node applies this instance, or a later one (rule 41)
            self._progress(f"replaying {group_title(self.name)}", instance - first, self.end - first)
            yield instance, runs

    def _chosen(self, first: int) -> Iterator[tuple[int, Runs]]:
        system = self._system
        if first < self.first:
            raise StorageError(
                f"{self._node.path} lacks the instances {first} to {self.first - 1} of {group_title(self.name)}, and has no "
                "usable checkpoint with them. Use the directory of another node"
            )
        for instance, _, runs in values_in(self.store.files, self._copies, first):
            yield instance, runs
            first = instance + 1
        if first >= self.end:
            return
        # The reader needs the chain checksum before its first instance. A checkpoint has one, and so has a base record.
        chains = {0: 0} | {each.instance: each.chain for each in self.checkpoints}
        chains.update(each.known for _, each in self._node.numbered(self.id) if each.type == "base" and each.known)
        start = max(each for each in chains if each <= first)
        with LogReader(
            self._node.path, system.node, system.incarnation, first=start, chain=chains[start], end=self.end,
            end_chain=system.chain, group=self.id,
        ) as log:  # fmt: skip
            while part := log.read():
                yield from (each for each in part if each[0] >= first)
            if not log.done:
                raise DamagedLog(f"the log in {self._node.path} ends at instance {log.chosen}. Run `paxos verify`")

    @contextmanager
    def replayed(self, factory: StateMachineFactory, end: int | None = None) -> Iterator[Replica]:
        """Yields the state after the instances below ``end``. By default, these are all. For errors, see :func:`replica`."""
        start = next((each for each in self.checkpoints if end is None or each.instance <= end), None)
        with replica(factory, self.row, self.schemas, self.skips) as copy:
            if start is not None:
                copy.restore(self.store, start)
            if copy.next != end:
                for instance, runs in self.instances(copy.next):
                    copy.apply(instance, runs)
                    if copy.next == end:
                        break
            yield copy
