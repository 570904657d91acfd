"""Builds the state of a group from a checkpoint and the log, with the code that the caller names. It changes no directory.

A :class:`GroupSource` supplies the checkpoints and the chosen values: from a stopped node (here), or from a backup, a running
node or an archive (backups/). An :class:`OfflineReplica` applies them, with the same code as a node.

The *first group* has the name and the kind "". Its system state lists the other groups, each in a ``row``. A *kind* says which
state machines a group has. A *typed* group runs a ``Replicated`` class. Its log has *write sets*, the changed rows, which apply
without that class. ``skips`` are the chosen values that an operator has told all nodes to leave out.
"""

import difflib
import tempfile
from abc import ABC, abstractmethod
from collections.abc import Collection, Container, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

from paxos.errors import (
    ConfigError,
    CorruptCheckpoint,
    CorruptLog,
    PaxosError,
    StateMachineFailed,
    StorageError,
    UnknownGroup,
    group_title,
    raised_at,
)
from paxos.group.checkpoints.checkpoint_store import CheckpointStore, Manifest
from paxos.group.checkpoints.chosen import ChosenLog, usable_checkpoints
from paxos.group.checkpoints.snapshot import Cut, Writing, restore_machines, table_in
from paxos.group.system.agreed import FIRST
from paxos.group.system.answers import Runs
from paxos.group.system.group_table import GroupRow, GroupTable
from paxos.group.system.machines import Machines
from paxos.group.system.recorded_schemas import DROPS_FILE, NO_SCHEMAS, RecordedSchemas, other_machines, read_schemas
from paxos.group.system.records import SKIPS_ID, SYSTEM_ID, Check, Tombstone, decode
from paxos.group.system.results import Results
from paxos.group.system.skip_list import SkipList
from paxos.group.system.system_machine import SystemMachine
from paxos.machine.statemachine import (
    NoMachine,
    StateMachine,
    StateMachineFactory,
    has_marks,
    make_machines,
)
from paxos.native.log._data_dir import DataDir
from paxos.native.log._python_files import Files
from paxos.node.backups.excerpt import earliest_state
from paxos.offline.stopped_node import Progress, StoppedNode, silent
from paxos.typed.bookkeeping import applied_state
from paxos.typed.releases.fitting import recorded_with
from paxos.typed.state_without_class import StateWithoutClass
from paxos.typed.tables.applied_state import AppliedState
from paxos.typed.tables.stored import StoredState


@contextmanager
def scratch_files() -> Iterator[Files]:
    """Yields a temporary folder for checkpoints."""
    with tempfile.TemporaryDirectory(prefix="paxos-copy-") as path, closing(DataDir(path)) as folder:
        folder.open()
        yield folder.files()


@contextmanager
def _users_code(error_type: type[PaxosError], failure: str, advice: str = "") -> Iterator[None]:
    """Wraps exceptions of the user's code in ``error_type``. A ``sys.exit(0)`` in that code must not look like a success."""
    try:
        yield
    except PaxosError, KeyboardInterrupt:
        raise
    except BaseException as error:
        if isinstance(error, SystemExit) and isinstance(error.code, int) and error.code > 128:  # from a signal
            raise
        raise error_type(f"{failure}: {raised_at(error)}{advice}") from error


class OfflineReplica:
    """A copy of the state of one group, outside of any node. :func:`replica` makes it. Not thread-safe."""

    def __init__(self, state: Machines) -> None:
        self.state = state
        #: The user's state machines by id.
        self.machines = {id_: machine for id_, machine in state.machines.items() if id_ != SYSTEM_ID}
        #: The next instance to apply.
        self.next = 0

    def restore(self, store: CheckpointStore, manifest: Manifest, what: str = "") -> None:
        """Restores a checkpoint. ``what`` names it in error messages. Raises PaxosError."""
        with self._blaming(f"restore {what or f'checkpoint {manifest.instance}'}"):
            restore_machines(store, manifest, self.state.machines)
            self._commit(manifest.instance - 1)
        self.next = manifest.instance

    def apply(self, instance: int, runs: Runs) -> None:
        """Applies the next instance. Raises PaxosError."""
        with self._blaming(f"apply instance {instance}"):
            self.state.apply(instance, runs)
            self._commit(instance)
        self.next = instance + 1

    def stored_states(self) -> dict[int, StoredState]:
        """Returns the states of a typed group by id. It is empty before the group's first write set."""
        states = {id_: applied_state(each) for id_, each in self.machines.items()}
        return {id_: each.pinned() for id_, each in states.items() if each.has_layout}

    def show_in(self, machines: Mapping[int, StateMachine]) -> None:
        """Lets new objects of any class that fits show the states of a typed group. Raises SchemaDiffers."""
        for id_, state in self.stored_states().items():
            AppliedState(recorded_with(state, type(machines[id_]), "")).show_in(machines[id_])

    def upgrade(self) -> None:
        """Gives state machines of bytes their newest version. The log cannot be applied afterwards. Raises PaxosError."""
        self.state.agreed.raise_version(self.state.agreed.known[1])
        self.apply(self.next, [])

    def move(self, version: int, start: int) -> None:
        """Makes this the state of a new group before its instance ``start``; see ``Agreed.move``. Raises PaxosError."""
        self.state.agreed.move(version)
        self.apply(start - 1, [])
        self.state.system.leave_log(start - 1)

    def write(self, writing: Writing) -> None:
        """Adds the user's state machines to a checkpoint. Raises PaxosError."""
        with self._blaming("write a checkpoint"):
            writing.take(self.machines)
            writing.fill()

    def checkpoint(self, store: CheckpointStore) -> Manifest:
        """Writes a checkpoint that is not tied to any log. Raises PaxosError."""
        cut = Cut(self.next, 0, bytes(16), b"")
        with self._blaming("write a checkpoint"), Writing(store, cut) as writing:
            writing.take(self.state.machines)
            return writing.commit()

    def _commit(self, instance: int) -> None:
        """Tells the state machines that keep their state in files that this instance is complete."""
        for machine in filter(has_marks, self.machines.values()):
            machine.commit_instance(instance, b"replay", instance)  # nothing reads these marks

    def _blaming(self, what: str) -> AbstractContextManager[None]:
        names = " and ".join(type(machine).__name__ for machine in self.machines.values())
        who = "this process" if any(isinstance(each, StateWithoutClass) for each in self.machines.values()) else names
        return _users_code(StateMachineFailed, f"{who} cannot {what}")


@contextmanager
def replica(factory: StateMachineFactory, source: GroupSource, revision: int | None = None) -> Iterator[OfflineReplica]:
    """Yields new state machines for the group of ``source``. A state on disk gets a temporary folder.

    With ``revision``, ``apply`` compares the results with the checksums in the log, and raises OtherResults.

    :raises ConfigError: the factory is not valid, or its state machines store their state in a location of their own.
    :raises SchemaDiffers: the state machines are not those of the group.
    """
    machines, row = machines_of(factory), source.row
    if not all(isinstance(each, StateWithoutClass) for each in machines.values()):
        source.check_machines(machines)
    table, epoch = (GroupTable(), 0) if row is None else (None, row.first_epoch)
    state = Machines(machines, {}, source.skips, Results(machines, revision), table, epoch)
    with tempfile.TemporaryDirectory(prefix="paxos-replay-") as work, ExitStack() as opened:
        for id_, machine in machines.items():
            if has_marks(machine):
                (folder := Path(work, str(id_))).mkdir()
                with _users_code(StateMachineFailed, f"{type(machine).__name__} cannot open its files"):
                    machine.open_files(folder)
                opened.callback(machine.close_files)
        yield OfflineReplica(state)


def machines_of(factory: StateMachineFactory) -> Mapping[int, StateMachine]:
    """Returns new state machines that own no files. Raises ConfigError."""
    for make in factory.values() if isinstance(factory, Mapping) else [factory]:
        _refuse_own_storage(make)  # check the class first, because even its __init__ may open a node's files
    with _users_code(
        ConfigError, "the state machine cannot be made", ". Name a function without arguments that makes it"
    ):
        machines = make_machines(factory)
    for machine in machines.values():
        _refuse_own_storage(type(machine))
    return machines


def _refuse_own_storage(cls: object) -> None:
    if isinstance(cls, type) and issubclass(cls, StateMachine) and cls.last_applied is not StateMachine.last_applied:
        raise ConfigError(
            f"{cls.__name__} has last_applied(), so it stores its state itself, and a second object could overwrite that "
            "state. Use the tools of its own storage"
        )


def cluster_state(store: CheckpointStore, manifest: Manifest | None) -> SystemMachine:
    """Returns the system state in a checkpoint of the first group. It has the table of groups, and the classes."""
    system = SystemMachine({0: NoMachine()}, {}, GroupTable() if manifest is None else table_in(store, manifest))
    if manifest is not None:
        with store.open_stream(manifest, SYSTEM_ID) as stream:
            try:
                system.restore(stream)
            except (ValueError, OverflowError, RecursionError, LookupError) as error:
                why = f"checkpoint {manifest.instance} has a system state that this release cannot read: {error}"
                raise CorruptCheckpoint(f"{why}. Use another copy, or the release that wrote it") from error
    return system


def classes_of(cluster: SystemMachine, members: list[dict[str, Any]]) -> dict[str, RecordedSchemas]:
    """Returns the classes in the system state of the first group. As at a node, only the present ``members`` count."""
    nodes = [each["node"] for each in members]
    return {kind: known.of_members(nodes) for kind, known in cluster.agreed.versions.classes.items()}


def rows_by_name(cluster: SystemMachine) -> dict[str, GroupRow]:
    """Returns the named groups in the system state of the first group."""
    assert cluster.table is not None
    return {
        name: cluster.table.rows[id_] for name, id_ in cluster.table.names.items() if id_ not in cluster.table.restoring
    }


def known_name(names: Collection[str], name: str) -> str:
    """Returns ``name``. Raises UnknownGroup if it is not in ``names``."""
    if name not in names:
        near = difflib.get_close_matches(name, names, 1)
        raise UnknownGroup(f"there is no group {name!r}" + (f". Is {near[0]!r} meant?" if near else ""))
    return name


class GroupSource(ABC):
    """The checkpoints and the chosen values of one group. Not thread-safe."""

    name: str
    """Empty for the first group."""
    row: GroupRow | None = None
    """None for the first group."""
    classes: Mapping[str, RecordedSchemas]
    """By kind. An archive knows only the ids of their state machines."""
    ordered: Mapping[str, RecordedSchemas] = {}
    """By kind: the drops that a stopped node records at its next start (rule 90)."""
    store: CheckpointStore
    skips: SkipList
    checkpoints: list[Manifest]
    """The checkpoints from which a replay can begin, newest first."""
    first: int
    """The oldest instance whose values are still available."""
    end: int
    """One past the last instance that is known to be chosen."""
    tail: Check | None = None
    """The checksums that the node has stored for its last instances."""
    kinds: Mapping[str, str] = {}
    """Only for the first group: the kinds of all named groups, by name."""
    held: Container[str] = ()
    """The names in ``kinds`` whose groups may be stored at the same location as the first group."""
    progress: Progress

    @property
    def kind(self) -> str:
        """Empty for the first group."""
        return "" if self.row is None else self.row.kind

    @property
    def is_typed(self) -> bool:
        """Whether the log has write sets."""
        return self.kind in self.classes

    def without_code(self) -> StateMachineFactory:
        """Returns state machines that can apply the write sets of a typed group."""
        return dict.fromkeys(self.classes[self.kind].machines, StateWithoutClass)

    def check_machines(self, machines: Mapping[int, StateMachine], *, used: bool = False) -> None:
        """Raises SchemaDiffers if other state machines are typed than in this group.

        A new cluster may still wait for its first class. So a first group without one counts as a group of bytes only if it
        is known to be ``used``. A replay finds that out by itself, as a node does; see ``Agreed.note_use``.
        """
        used = used or self.row is not None or bool(self.kinds)
        typed = [id_ for id_, each in machines.items() if each.commands_of is not None]
        if refusal := other_machines(self.kind, self.classes.get(self.kind, NO_SCHEMAS), typed, used=used):
            raise refusal

    def checkpoint_at(self, instance: int) -> Manifest | None:
        """Returns the checkpoint in ``store`` with the state before this instance, if there is one."""
        return next((each for each in self.checkpoints if each.instance == instance), None)

    def earliest(self) -> tuple[int, int] | None:
        """Returns the instance and the wall time in ns of the earliest state that this source can build, or None."""
        return earliest_state(self.store, self.checkpoints, self.first)

    def limit(self, start: int, end: int) -> None:
        """Keeps only the checkpoint of the instance ``start``, if there is one, and the instances below ``end``."""
        self.end, self.checkpoints = end, [each for each in self.checkpoints if each.instance == start]

    @abstractmethod
    def _chosen(self, first: int) -> Iterator[tuple[int, Runs]]: ...

    def instances(self, first: int) -> Iterator[tuple[int, Runs]]:
        """Yields the chosen instances from ``first`` on, with their values. Raises StorageError."""
        if first < min(self.first, self.end):
            raise StorageError(
                f"the values of {group_title(self.name)} before instance {self.first} are gone, and no usable checkpoint takes "
                "their place. Use a later instance, or another node"
            )
        tombstone = Tombstone(0 if self.row is None else self.row.id)
        for instance, runs in self._chosen(first):
            if instance >= self.end:  # the source was cut at a moment
                return
            if any(id_ == SKIPS_ID and tombstone in map(decode, values) for id_, values in runs):
                self.end = instance  # no node applies this instance, or a later one (rule 41)
                return
            self.progress(f"reading {group_title(self.name)}", instance - first, self.end - first)
            yield instance, runs


class StoredGroup(GroupSource):
    """The group ``name`` in the directory of a stopped node. Pass ``first`` to reuse a first group that is already read.

    A node that is ``alone`` has chosen all that it has accepted, but after a kill its log does not say so for the last values.

    :raises StorageError: the log is corrupt.
    :raises UnknownGroup: the cluster has no such group, or this node does not hold it.
    """

    def __init__(
        self,
        node: StoppedNode,
        name: str = "",
        progress: Progress = silent,
        first: StoredGroup | None = None,
        *,
        alone: bool = False,
    ) -> None:
        self.node, self.name, self.progress = node, name, progress
        if name:
            first = first or StoredGroup(node, FIRST, progress)
            self.row, self.classes = first._rows[known_name(first.kinds, name)], first.classes
            self.ordered = first.ordered
            if name not in first.held:
                nodes = list(self.row.voters if self.row.everywhere else self.row.hosts)
                raise UnknownGroup(f"{node.path} does not hold {group_title(name)}. Use one of the nodes {nodes}")
        self.id = 0 if self.row is None else self.row.id
        corruption = node.read(progress).where
        system = node.system(progress, self.id)
        if corruption is not None or system.contradiction is not None:
            raise CorruptLog(f"the log in {node.path} is corrupt. `paxos inspect verify` says where, and what to do")
        start = 0 if self.row is None else self.row.start
        files = node.checkpoint_files(self.id)
        if not system.bootstrapped or system.chosen < start or files is None or node.has_freed(self.id):
            raise UnknownGroup(f"{node.path} does not hold {group_title(name)}. Use the directory of a node that does")
        self.store, self.skips = CheckpointStore(files), SkipList(files)
        self.cluster_token = system.cluster_token or ""
        self.tail = node.shutdown_checksums.get(self.id)
        self.checkpoints = usable_checkpoints(self.store, self.skips, system.cluster_token, start)
        self._log = ChosenLog(node.path, system.node, system.incarnation, self.id, files, system.chosen, system.chain)
        self.first, self.end = self._log.oldest(system.first_instance), system.chosen
        self._accepted: dict[int, Runs] = {}
        while alone and len(self._accepted) < system.accepted and (found := node.values(self.end, self.id)):
            value = found[0].record.value
            self._accepted[self.end] = [(machine, [data]) for _, machine, data in value.values()] if value else []
            self.end += 1
        if not name:  # the first group: replay its system records, to learn the other groups and their classes
            newest = next(iter(self.checkpoints), None)
            cluster = cluster_state(self.store, newest)
            for instance, runs in self.instances(0 if newest is None else newest.instance):
                cluster.apply_cluster_records(instance, runs)
            self._rows: dict[str, GroupRow] = rows_by_name(cluster)
            self.classes, ids = classes_of(cluster, system.members), set(node.groups())
            self.ordered = read_schemas(files, self.cluster_token, DROPS_FILE)
            self.kinds = {name: row.kind for name, row in self._rows.items()}
            kept = {id_ for id_ in ids if not node.has_freed(id_)}
            self.held = {name for name, row in self._rows.items() if row.id in kept and row.is_on(system.node)}

    def _chosen(self, first: int) -> Iterator[tuple[int, Runs]]:
        yield from self._log.since(first, self.first, self.checkpoints)
        yield from (each for each in self._accepted.items() if each[0] >= first)
