"""A simulated cluster, with checks of everything that its nodes apply.

Only time, the network, the disks and process exits are simulated (in ``_world`` and ``simfolders``). All other layers below
:class:`paxos.Node` run as in production, and the same function builds them: see :mod:`paxos.node.assemble`. The
whole cluster runs in one thread, and no call blocks.

A :class:`SimReplica` is one node, with all its groups. A *side* is the runtime of one group on one node. A *copy* is a second
process that runs on a copy of a node's disk. Replicas are *level* if they have applied the same chosen instances.

State machines of bytes are compared by their values and results; see :class:`Watched`. With a *typed* class (``Replicated``),
only the leader runs commands, and logs their changes as a *write set*. So those replicas are compared by state checksums. A
write set is *void*, and has no effect, unless it is applied to its *base*, the state from which it was computed.
"""

import logging
import random
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import is_dataclass, replace
from functools import cache, partial
from pathlib import Path
from typing import Any, Final, cast

from paxos.alarm import Alarm, Alarms
from paxos.config import MAX_MEMBERS, ArchiveUrl, Options, Tuning
from paxos.errors import CorruptLog, PaxosError, StorageError, error_parts
from paxos.group.checkpoints.checkpoint_manager import CheckpointManager
from paxos.group.checkpoints.checkpoint_store import CheckpointStore
from paxos.group.checkpoints.files import freed_at
from paxos.group.checkpoints.maker import AppliedMachines
from paxos.group.checkpoints.manifest import Manifest
from paxos.group.checkpoints.schedule import CheckpointPolicy
from paxos.group.group_runtime import GroupRuntime
from paxos.group.members.leadership import Leader
from paxos.group.members.member_table import MembershipTable
from paxos.group.system.group_table import GroupRow
from paxos.group.system.records import WriteSet
from paxos.group.tasks.background import Background
from paxos.group.tasks.completion import Completion
from paxos.machine.context import copy_decimal_context
from paxos.machine.statemachine import (
    FIRST_RESERVED_ID,
    Consistency,
    NoMachine,
    SnapshotReader,
    SnapshotWriter,
    StateMachine,
    StateMachineFactory,
    has_snapshot,
)
from paxos.native.engine._node_engine import GroupEngine
from paxos.native.engine._running import SIZE
from paxos.native.engine.engine_status import EngineStatus
from paxos.node.archive.archive_format import Archive
from paxos.node.assemble import assemble
from paxos.node.cluster.groups import Groups
from paxos.node.cluster.kinds import Kinds
from paxos.node.node_runtime import NodeRuntime
from paxos.node.platform import Platform
from paxos.testing._sim import SimEngine, Violation, World
from paxos.testing.simarchive import REQUEST_SECONDS, SimStore
from paxos.testing.simbackground import SimBackground, SimMaker, SimWorkers
from paxos.testing.simfolders import SimFolder, TemporaryFolder, image_of
from paxos.testing.simlinks import Link, Links, each_direction
from paxos.typed._call_limit import CallClock
from paxos.typed.replicated import Replicated
from paxos.typed.write_sets._write_set_applier import write_sets_of

__all__ = ["MS", "SECOND", "Cluster", "Disk", "Diverged", "SimReplica", "Violation", "quiet"]

MS = 1_000_000
SECOND = 1_000_000_000

#: The time that correct wall clocks show at the simulated time 0, in ns since the epoch.
EPOCH_NS: Final = 1_800_000_000 * SECOND

#: How long the scrub of each node pauses between two passes, in simulated seconds.
SCRUB_PAUSE_SECONDS: Final = 0.5

#: Bytes after which a mark includes the whole system state. The seed picks one value, so that short runs have such marks too.
MARK_SNAPSHOT_AFTER_BYTES: Final = (1 << 12, 1 << 15, 1 << 22)

#: The options that both the engine and the Python side of a node use, with their defaults in a simulation.
SHARED_OPTIONS: Final = {"max_value": 1 << 16, "batch_bytes": 1 << 16, "batch_values": 4096}

#: One state machine, or a mapping from ids to state machines.
type Machines = StateMachine | Mapping[int, StateMachine]
#: A function that returns the state machines for a node that is starting. Its arguments are the id of the node and the
#: state machines that the node had before the restart (None at the first start).
type Factory = Callable[[int, Any], Machines]
#: The files of a simulated disk: (name, content).
type Disk = list[tuple[str, bytes]]


class Diverged(Violation):
    """Two replicas gave different results, or got different values, for the same instance."""

    __reduce__ = error_parts

    def __init__(self, machine: str, instance: int, what: str) -> None:
        super().__init__(f"{machine}: replicas differ at instance {instance}: {what}")
        self.instance = instance


#: A restored group begins with a checkpoint at a multiple of this instance number.
RESTORE_STRIDE_INSTANCES: Final = 2000


class Watched(StateMachine):
    """Wraps a state machine of bytes. Checks the values that the state machine gets, and the results that it gives.

    The node detects optional methods on the class. So :func:`watched` mixes in one subclass per method that is implemented.
    """

    def __init__(self, replica: SimReplica, key: tuple[int, int], inner: StateMachine) -> None:
        self.replica = replica
        self.node = replica.id
        self.key = key  # the ids of the group and of its state machine
        self.inner = self.__wrapped__ = inner
        self.applied = -1
        self.directory: Path | None = None  # the folder of the state machine, while it is open
        self.pins = 0  # functions returned by `snapshot` that the node has not called yet
        self.own_thread = inner.own_thread  # type: ignore[misc]

    def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
        if instance != self.applied + 1:
            raise Violation(f"node {self.node} applied instance {instance} after instance {self.applied}")
        self.applied = instance
        results = self.inner.apply_batch(instance, values)
        self._changed()
        if not self.replica.copy:
            self.replica.cluster.compare(self, instance, values, results)
        return results

    def restored(self, instance: int) -> None:
        """Notes that the state machine has restored a checkpoint that ends with this instance."""
        self.applied = instance

    def _changed(self) -> None:
        """Lets a loss of power revert the files to this moment before the commit. That exposes data that was committed early."""
        if self.directory is not None:
            self.replica.folder.changed(self.directory)

    def _check_snapshot(self) -> None:
        group = self.replica.side(self.key[0])
        if group is not None and self.applied != group.applied:
            raise Violation(
                f"node {self.node} puts state machine {self.key}, which has applied instance {self.applied}, into a "
                f"checkpoint that ends at instance {group.applied}"
            )

    def _pinned(self, function: Callable[[], object] | None) -> Callable[[], object] | None:
        if not callable(function):
            return None
        self.pins += 1

        def call() -> object:
            self.pins -= 1
            return function()

        return call

    def _check_pins(self) -> None:
        if self.pins:
            raise Violation(f"node {self.node} closes or restores state machine {self.key} during its snapshot")

    def read(self, query: Any) -> object:
        return self.inner.read(query)

    def validate(self, value: bytes) -> object:
        return self.inner.validate(value)

    def _paxos_refuse(self, values: Sequence[bytes]) -> None:
        self.inner._paxos_refuse(values)

    def local_status(self) -> tuple[Mapping[str, float], str | None]:
        return self.inner.local_status()

    @property
    def digest(self) -> Any:
        return getattr(self.inner, "digest", None)


class _WithStream(Watched):
    def snapshot(self, writer: SnapshotWriter) -> Any:
        self._check_snapshot()
        return self._pinned(self.inner.snapshot(writer))

    def restore(self, reader: SnapshotReader) -> None:
        self._check_pins()
        self.inner.restore(reader)  # _Manager then calls ``restored``
        self._changed()


class _WithLastApplied(Watched):
    def last_applied(self) -> int:
        self.applied = self.inner.last_applied()
        return self.applied


class _WithFolder(Watched):
    def open_files(self, directory: Path) -> None:
        if directory in self.replica.folder.in_use:
            raise Violation(f"node {self.node} opens state machine {self.key} in a folder that is open")
        self.directory, self.applied = directory, -1
        self.replica.folder.opened(directory, self._close)
        self.inner.open_files(directory)
        self._changed()

    def close_files(self) -> None:
        if self.directory is not None:  # None: the process has ended
            self._check_pins()
            self.replica.folder.closed(self.directory)
            self._close()

    def _close(self) -> None:
        self.directory = None
        self.inner.close_files()

    def commit_instance(self, instance: int, mark: bytes, oldest: int) -> None:
        self.inner.commit_instance(instance, mark, oldest)

    def marks(self) -> Iterator[tuple[int, bytes]]:
        for instance, mark in self.inner.marks():
            self.applied = instance
            yield instance, mark


#: The subclass for each optional method.
_OPTIONAL: Final = {"snapshot": _WithStream, "last_applied": _WithLastApplied, "open_files": _WithFolder}


@cache
def _class_with(bases: tuple[type[Watched], ...]) -> type[Watched]:
    return type("Watched", (*bases, Watched), {})


def watched(replica: SimReplica, key: tuple[int, int], machine: StateMachine) -> StateMachine:
    """Returns a :class:`Watched` with the same optional methods as ``machine``."""
    if isinstance(machine, Replicated):
        return machine  # it applies no values; see `Cluster.compare_write_set`
    has_snapshot(machine)  # raises if only one of `snapshot` and `restore` is defined
    own = [name for name in _OPTIONAL if getattr(type(machine), name) is not getattr(StateMachine, name)]
    return _class_with(tuple(_OPTIONAL[name] for name in own))(replica, key, machine)


class _Manager(CheckpointManager):
    """A checkpoint manager for watched state machines. If a checkpoint fails with a Violation, the manager raises this
    error, so that the run fails. It also checks rule 80, and shows the write sets of its group to the cluster."""

    def __init__(self, replica: SimReplica, engine: GroupEngine, *others: Any) -> None:
        self._replica = replica
        self._verified = replica.cluster.verified.setdefault(engine.id, {})
        self._returned_at: int | None = None  # the watermark of a freed group, until it has a checkpoint again
        super().__init__(engine, *others)
        if self._state.machines.agreed.typed_ids() and not replica.copy:
            write_sets_of(self._state.machines.system).watchers.append(self._on_write_set)

    def _on_write_set(self, instance: int, write_set: WriteSet, is_valid: bool) -> None:
        states = write_sets_of(self._state.machines.system).states
        checksums = {id_: each.checksum() for id_, each in states.items()} if is_valid else None
        self._replica.cluster.compare_write_set(self._replica.id, self._engine.id, instance, write_set, checksums)

    def _note_verified(self) -> None:
        node = self._engine.node.node_id
        self._verified[node] = max(self._verified.get(node, 0), self.newest)

    def open(self, last: Mapping[int, int], restore: bool) -> int:
        first_instance = super().open(last, restore)
        self._note_verified()
        if self._engine.id and freed_at(self.store.files) is not None:
            self._returned_at = self._engine.chosen()
        return first_instance

    def _register(self, manifest: Manifest) -> None:
        if self._returned_at not in (None, self._engine.chosen()):
            raise Violation(f"node {self._engine.node.node_id} took part in group {self._engine.id} without a state")
        self._returned_at = None
        super()._register(manifest)
        self._note_verified()

    def on_group_moved_away(self) -> None:
        node, members = self._engine.node.node_id, MembershipTable.decode(self._engine.membership())
        have = [
            each for each in members.voters if self._verified.get(each, 0) >= max(self.newest, self._engine.chosen())
        ]
        if members.find(node) is not None or 2 * len(have) <= len(members.voters):
            raise Violation(
                f"node {node} deletes group {self._engine.id} too early: only {have} of {members} have its state"
            )
        super().on_group_moved_away()

    def restore(self, manifest: Manifest, machines: list[int]) -> None:
        super().restore(manifest, machines)
        self._replica.restored += sum(id_ < FIRST_RESERVED_ID for id_ in machines)
        for machine in map(self._state.by_id.__getitem__, machines):
            if isinstance(machine, Watched):
                machine.restored(manifest.instance - 1)

    def _on_attempt_ended(
        self, openings: int, busy: int, manifest: Manifest | None, error: BaseException | None
    ) -> None:
        if isinstance(error, Violation):
            raise error
        super()._on_attempt_ended(openings, busy, manifest, error)


@contextmanager
def quiet() -> Iterator[None]:
    """Silences the library's log messages, which would report every fault."""
    logger = logging.getLogger("paxos")
    level = logger.level
    logger.setLevel(logging.CRITICAL + 1)
    try:
        yield
    finally:
        logger.setLevel(level)


class _Kinds(Kinds):
    """The code of a simulated node. Its state machines are watched, and may survive a restart."""

    def __init__(self, replica: SimReplica) -> None:
        # The factories of a simulated cluster take arguments, so only `make` can call them.
        kinds = replica.cluster.kinds_of(replica.id)
        super().__init__(cast("Any", replica.cluster.factory), cast("Any", kinds))
        self._replica = replica
        self.decimal_context = replica.decimal_context  # any task or fault may restart a node

    def _source(self, kind: str) -> StateMachineFactory:
        # A factory without `source` makes untyped state machines. Do not call it here: its side effects could affect a test.
        return cast("StateMachineFactory", getattr(self._factories[kind], "source", NoMachine))

    def stand_in(self, kind: str) -> StateMachineFactory:
        return cast("StateMachineFactory", lambda node, before: NoMachine())

    def make(self, group: int, kind: str, factory: StateMachineFactory) -> dict[int, StateMachine]:
        replica = self._replica
        made = replica.machines[group] = cast("Factory", factory)(replica.id, replica.machines.get(group))
        bare = {0: made} if isinstance(made, StateMachine) else dict(made)
        self.check_versions(kind, factory, bare)
        return {id_: watched(replica, (group, id_), machine) for id_, machine in bare.items()}


class SimReplica:
    """One node of the cluster. After its process has ended, this object still has its state machines and its last
    error."""

    def __init__(self, cluster: Cluster, index: int) -> None:
        self.cluster = cluster
        self.store = SimStore(cluster.archived if index < cluster.nodes else {})  # copies may fork the history
        self.index = index
        self.copy = index >= cluster.nodes  # whether this process runs on a copy of the node's directory, elsewhere
        self.id = index - cluster.nodes + 1 if self.copy else index + 1
        self.folder = SimFolder(
            cluster.files.path / f"machine-{index}", random.Random(f"folder {cluster.seed} {index}")
        )
        self.handle: SimEngine | None = None
        self.runtime: NodeRuntime  # the node of the newest process
        self.group: GroupRuntime | None = None  # its first group, while the process runs
        self.machines: dict[int, Machines] = {}  # by group: the state machines, as their factory has made them
        self.maker: SimMaker | None = None  # makes the checkpoints of the first group
        self.error: PaxosError | OSError | None = None
        self.leaders: dict[int, Leader] = {}  # by group: the newest leadership that this process has seen
        self.restored = 0  # how often state machines were restored from a checkpoint
        self.tick_at = 0
        self.call_slots = bytearray(SIZE)
        self.call_clock = CallClock()  # a test raises its `line_seconds` to make the calls of this node late
        self.decimal_context = copy_decimal_context()
        self.skew = 0  # ns by which this machine's wall clock runs ahead

    @property
    def machine(self) -> Machines | None:
        """The state machines of the first group."""
        return self.machines.get(0)

    @property
    def groups(self) -> Groups:
        """The groups of the newest process."""
        return self.runtime.groups

    @property
    def sides(self) -> dict[int, GroupRuntime]:
        """The named groups that this node runs now, by id."""
        return {id_: group for id_, group in self.groups.running.items() if id_} if self.up else {}

    @property
    def log_corruption(self) -> CorruptLog | None:
        """The error with which the node refused to start, if its log is corrupt."""
        return self.error if isinstance(self.error, CorruptLog) else None

    @property
    def up(self) -> bool:
        """Whether the process runs."""
        return self.group is not None

    def set_wall_clock(self, ahead: int) -> None:
        """Sets the wall clock of this machine ``ahead`` ns ahead of the right time."""
        self.skew = ahead

    def start(self) -> bool:
        """Starts the process. Returns False if the process ended at once or refused to start: see ``error``."""
        cluster = self.cluster
        assert not self.up, f"node {self.id} runs already"
        options = cluster.options | cluster.own.get(self.id, {})
        zone = options.pop("zone", None)
        try:
            handle = SimEngine(cluster.world, self.index, **options)
        except (StorageError, OSError) as error:
            self.error = error
            return False
        self.leaders, self.tick_at = {}, 0
        alarms = Alarms(self.id, None if self.copy else cluster.on_alarm, now=handle.now)
        node_options = cluster.node_options
        shared = {name: options.get(name, default) for name, default in SHARED_OPTIONS.items()}
        max_value, tuning = shared.pop("max_value"), node_options.tuning
        if max_value != node_options.max_value or any(getattr(tuning, name) != shared[name] for name in shared):
            node_options = replace(node_options, max_value=max_value, tuning=tuning | Tuning(**shared))
        if options.get("priority", 1) != node_options.priority:
            node_options = replace(node_options, priority=options.get("priority", 1))
        if zone is not None:
            node_options = replace(node_options, zone=zone)
        try:
            self.runtime = assemble(self._platform(handle, node_options), node_options, _Kinds(self), alarms)
            self.handle, self.group = handle, self.runtime.first
            self.runtime.start()
        except BaseException as error:
            # Clean up here: the simulated world only ends a process whose engine has started.
            if self.handle is None or self.group is not None:
                handle.leave()
                self.ended()
            if not isinstance(error, StorageError | OSError):
                raise
            self.error = error
        return self.up

    def _platform(self, handle: SimEngine, options: Options) -> Platform:
        cluster = self.cluster
        threads = SimBackground(cluster.world, handle)

        def new_maker(
            engine: GroupEngine,
            store: CheckpointStore,
            background: Background,
            applied: AppliedMachines,
            directory: Path,
            factory: StateMachineFactory,
        ) -> SimMaker:
            maker = SimMaker(threads, options, engine, store, background, applied, directory)
            if engine.id == 0:
                self.maker = maker
            return maker

        archive = None if options.archive is None else Archive(self.store, ArchiveUrl.parse(options.archive).days)
        return Platform(
            archive=None if archive is None else (archive, SimWorkers(threads, REQUEST_SECONDS).run),
            engine=handle, background=threads, workers=SimWorkers(threads),
            wall_clock=lambda: EPOCH_NS + cluster.now + self.skew, new_maker=new_maker, policy=cluster.policy,
            directory=self.folder.path, addresses={}, simulated=True, strict=not self.copy,
            manager=partial(_Manager, self),
            scrub_pause=SCRUB_PAUSE_SECONDS, parts=cluster.parts, free_space=lambda: cluster.free_bytes,
            mark_snapshot_after=MARK_SNAPSHOT_AFTER_BYTES[cluster.seed % len(MARK_SNAPSHOT_AFTER_BYTES)],
            restore_stride=RESTORE_STRIDE_INSTANCES, call_clock=lambda _: self.call_clock, call_slots=self.call_slots,
        )  # fmt: skip

    def side(self, group: int) -> GroupRuntime | None:
        """A group, or None if this node does not run it now."""
        return None if self.group is None else self.groups.running.get(group)

    def drain(self) -> None:
        """Handles the events of the engine, and runs the node's periodic work once a second."""
        self.runtime.drain()
        if self.handle is not None and (now := self.handle.now()) >= self.tick_at:
            self.tick_at = now + SECOND
            self.runtime.do_regular_work()

    def ended(self) -> None:
        """Cleans up after the process has ended. Calls that were in flight at this node get no answer."""
        self.folder.process_ended()
        group, self.group, self.handle = self.group, None, None
        if group is not None:
            self.runtime.abandon()

    def submit(
        self, completion: Completion, value: bytes, timeout: float = 5.0, machine: int = 0, group: int = 0
    ) -> None:
        """Proposes a value at this node. Raises the same errors as ``Node.propose``."""
        side = self.side(group)
        assert side is not None, f"node {self.id} is down, or does not run group {group}"
        side.proposals.submit(completion, value, timeout, machine)

    def read(
        self,
        completion: Completion,
        query: object,
        timeout: float = 5.0,
        machine: int = 0,
        consistency: Consistency = "linearizable",
        group: int = 0,
    ) -> None:
        """Reads at this node. Raises the same errors as ``Node.read``."""
        side = self.side(group)
        assert side is not None, f"node {self.id} is down, or does not run group {group}"
        side.reads.submit(
            completion, (query,), single=True, machine=machine, consistency=consistency, max_staleness=None,
            timeout=timeout, at_once=consistency == "lease",
        )  # fmt: skip

    def status(self, group: int = 0) -> EngineStatus:
        """The status of the node and one of its groups after the last round."""
        assert self.handle is not None, f"node {self.id} is down"
        return self.handle.group(group).status()


class Cluster:
    """A simulated world with ``nodes`` nodes. Each node has a replica of the state machine.

    At first, the cluster consists of the ``first`` nodes with the lowest ids. The other nodes may join later. ``own`` contains
    the options of individual nodes, by node id. They override the common ``options``.
    ``kinds`` contains the kinds of groups that the nodes know, with a factory for the state machines of each kind.
    A node may stop applying values only because of an error in ``may_raise``. With ``parts=(a, b)``, values of more than ``a``
    bytes are sent in parts of ``b`` bytes.
    ``disks`` maps node ids to their initial files, and turns off the safety checker.
    With ``links``, the network behaves like TCP; see :class:`paxos.testing.SimCluster`.
    ``options`` are those of the engine, and ``node_options`` are those of the Python side; see :class:`paxos.Options`.
    """

    def __init__(
        self,
        factory: Factory,
        *,
        nodes: int = 3,
        first: int | None = None,
        seed: int = 0,
        direct: Sequence[bool] = (),
        policy: CheckpointPolicy | None = None,
        node_options: Options | None = None,
        on_alarm: Callable[[Alarm], object] | None = None,
        own: Mapping[int, dict[str, Any]] | None = None,
        may_raise: tuple[type[BaseException], ...] = (),
        kinds: Mapping[str, Factory] | None = None,
        parts: tuple[int, int] | None = None,
        disks: Mapping[int, Disk] | None = None,
        links: Links | None = None,
        **options: Any,
    ) -> None:
        self.factory = factory
        self.parts = parts
        self.may_raise = may_raise
        #: The free space that the disks report. Without it, a leader whose log is at its budget waits for each checkpoint.
        self.free_bytes = 0
        self.kinds = kinds or {}
        self.node_options = node_options or Options(tuning=Tuning(scrub_rate=0))
        self.policy = policy or CheckpointPolicy(budget=options.get("log_budget", 1 << 22))
        self.on_alarm = on_alarm
        self.options = options
        self.own = own or {}
        self.nodes = nodes
        self.seed = seed
        self.files = TemporaryFolder()
        self.world = World(nodes, seed, first)
        self.links: dict[tuple[int, int], Link] = {}  # by the ids of sender and receiver; empty without ``links``
        if links is not None:
            self._install_links(links)
        #: The objects in the archive, by name.
        self.archived: dict[str, bytes] = {}
        self.replicas = [SimReplica(self, index) for index in range(nodes)]
        self.copies: dict[int, SimReplica] = {}  # copies that run beside their nodes, by the index of their machine
        self.world.on_python = self._on_python
        self.world.on_ended = self._on_ended
        self.on_ended: Callable[[SimReplica], None] | None = None
        #: for each group and state machine: (values, results) of each applied instance. The results come from the replica
        #: that was the first to apply the instance. A typed class has the changes and the outcomes of the valid write sets.
        self.histories: dict[tuple[int, int], list[tuple[Sequence[bytes], Sequence[object]]]] = {}
        #: by group, instance and id of a write set: the checksum of each state after it, or None if the write set is void
        self.write_sets: dict[tuple[int, int, bytes], Mapping[int, int] | None] = {}
        self._used_bases: set[tuple[int, bytes]] = set()  # (group, base) of each valid write set
        #: for each group and version of its leadership: the id of the leader
        self.leaders: dict[tuple[int, int], int] = {}
        #: for each group and node: the instance of the newest checkpoint that the node has ever verified
        self.verified: dict[int, dict[int, int]] = {}
        self._restored = bool(disks)
        for node, files in (disks or {}).items():
            self.world.disable_checker()
            self.world.restore(node - 1, (0, files, (0, 0, 0, 0)))
        for index, works in enumerate(direct):
            self.world.disk(index, direct=works)
        for replica in self.replicas:
            replica.start()

    def when_ended(self, call: Callable[[SimReplica], None] | None) -> None:
        """Calls ``call`` whenever a process has ended. None removes the callback."""
        self.on_ended = call

    def tolerate(self, error: type[BaseException]) -> None:
        """Adds an error to ``may_raise``."""
        self.may_raise += (error,)

    def kinds_of(self, node: int) -> Mapping[str, Factory]:
        """Returns the kinds of groups that a node knows."""
        return self.kinds

    def close(self) -> None:
        """Frees the world. The cluster cannot be used afterwards."""
        for replica in (*self.replicas, *self.copies.values()):
            replica.ended()
        self.world.close()
        self.files.remove()

    # -- callbacks of the world

    def _on_python(self, index: int) -> None:
        if index in self.copies:
            if self.copies[index].up:
                self.copies[index].drain()
            return
        replica = self.replicas[index]
        if replica.group is None:
            return
        replica.drain()
        for id_, group in replica.groups.running.items():
            leader = group.leadership.now
            if leader is not None and leader is not replica.leaders.get(id_):
                self._reigns(replica, id_, leader)
            if group.error is not None and not isinstance(group.error, self.may_raise):
                if isinstance(group.error, Violation):
                    raise group.error
                where = f" in group {id_}" if id_ else ""
                raise Violation(f"node {replica.id} stopped applying{where}: {group.error!r}") from group.error

    def leads(self, node: int) -> bool:
        """Whether the options of a node allow it to lead."""
        return (self.options | self.own.get(node, {})).get("priority") != 0

    def _reigns(self, replica: SimReplica, group: int, leader: Leader) -> None:
        """Checks that each version of the leadership has one leader, and that a process never sees a lower version."""
        if not self.leads(leader.node_id):
            raise Violation(f"node {leader.node_id} leads, although it has priority=0")
        if (known := self.leaders.setdefault((group, leader.version), leader.node_id)) != leader.node_id:
            raise Violation(
                f"for version {leader.version} of the leadership of group {group}, node {replica.id} names node "
                f"{leader.node_id} as leader, but another node has named node {known}"
            )
        before = replica.leaders.get(group, leader)
        if leader.version < before.version:
            raise Violation(
                f"node {replica.id} goes back from version {before.version} of the leadership of group {group} to "
                f"{leader.version}"
            )
        replica.leaders[group] = leader

    def _on_ended(self, index: int) -> None:
        if index in self.copies:
            self.copies[index].ended()
            return
        replica = self.replicas[index]
        replica.ended()
        if self.on_ended is not None:
            self.on_ended(replica)

    def compare(self, machine: Watched, instance: int, values: Sequence[bytes], results: Sequence[object]) -> None:
        """Checks that every replica gets the same values and gives the same results."""
        history = self.histories.setdefault(machine.key, [])
        if self._restored and not history:
            history += [((), ())] * instance  # no node applies the instances of the backup
        if instance > len(history) and machine.key[0] and instance % RESTORE_STRIDE_INSTANCES == 0:
            history += [([], []) for _ in range(len(history), instance)]  # covered by an initial checkpoint
        if instance == len(history):
            history.append((values, results))
            return
        name = type(machine.inner).__name__ + (f" of group {machine.key[0]}" if machine.key[0] else "")
        if instance > len(history):
            raise Violation(
                f"node {machine.node} applied instance {instance}, but no node has applied instance {len(history)}"
            )
        first_values, first_results = history[instance]
        if values != first_values:
            raise Diverged(name, instance, f"values {values!r} on node {machine.node}, {first_values!r} before")
        if not _are_alike(results, first_results):
            raise Diverged(name, instance, f"results {results!r} on node {machine.node}, {first_results!r} before")

    def compare_write_set(
        self, node: int, group: int, instance: int, write_set: WriteSet, checksums: Mapping[int, int] | None
    ) -> None:
        """Checks that all replicas apply one chain of write sets, and get equal states. A void write set has no ``checksums``."""
        key = group, instance, write_set.id
        if key not in self.write_sets and checksums is not None:
            if (group, write_set.base) in self._used_bases:
                raise Violation(f"node {node} applied a second write set on one base, at instance {instance} (rule 86)")
            self._used_bases.add((group, write_set.base))
            for machine in checksums:
                self._record(group, machine, instance, write_set)
        first = self.write_sets.setdefault(key, checksums)
        if checksums != first:
            here, before = (f"the checksums {each}" if each else "a void write set" for each in (checksums, first))
            raise Diverged(f"group {group}", instance, f"{here} on node {node}, {before} before")

    def _record(self, group: int, machine: int, instance: int, write_set: WriteSet) -> None:
        history = self.histories.setdefault((group, machine), [])
        history += [((), ())] * (instance + 1 - len(history))
        changes = [write_set.changes[machine]] if machine in write_set.changes else []
        outcomes = [each for request in write_set.requests if request.machine == machine for each in request.outcomes]
        values, results = history[instance]
        history[instance] = [*values, *changes], [*results, *(each for each in outcomes if isinstance(each, bytes))]

    @property
    def history(self) -> list[tuple[Sequence[bytes], Sequence[object]]]:
        """The applied instances of the first state machine. ``histories`` describes the entries."""
        return self.histories.setdefault(min(self.histories, default=(0, 0)), [])

    # -- methods for scenarios

    @property
    def now(self) -> int:
        """Simulated time in ns."""
        return self.world.now

    def run(self, seconds: float) -> None:
        """Runs the cluster for this many simulated seconds."""
        self.world.run(self.world.now + int(seconds * SECOND))

    def run_until(self, condition: Callable[[], bool], seconds: float) -> bool:
        """Runs until the condition holds. Returns False if this takes longer than ``seconds`` simulated seconds.

        The condition is checked after each event that runs Python code.
        """
        return self.world.run(self.world.now + int(seconds * SECOND), condition)

    def crash(self, replica: SimReplica, *, power: bool = False, within: int = -1) -> None:
        """Ends a process. :meth:`paxos.testing._sim.World.crash` explains the parameters."""
        replica.folder.will_lose_power(power)
        self.world.crash(replica.index, power=power, within=within)

    def wipe(self, replica: SimReplica) -> None:
        """Gives an empty disk to a node that is down."""
        self.world.wipe(replica.index)
        replica.folder.replace({})

    def clone(self, nodes: Sequence[int], *, together: bool) -> bool:
        """Copies the directories of running nodes, and starts the copies on other machines.

        The copies try to connect to the members of the cluster. With ``together``, they also connect to each other, as if an
        operator had put their new addresses in ``cluster=``. Returns whether any copy runs.
        """
        running = [
            self.copies.setdefault(self.nodes + node - 1, SimReplica(self, self.nodes + node - 1))
            for node in nodes
            if self.replicas[node - 1].up and 2 * self.nodes <= MAX_MEMBERS
        ]
        for copy in running:
            if copy.up:
                self.crash(copy)
            self.world.restore(copy.index, self.world.snapshot(copy.id - 1))
            copy.folder.replace(image_of(self.replicas[copy.id - 1].folder.path))
            self.world.addresses(copy.index, {other.id: other.index for other in running} if together else {})
        return any([copy.start() for copy in running])

    def end_copies(self) -> None:
        """Ends all copies that ``clone`` has started."""
        for copy in self.copies.values():
            if copy.up:
                self.crash(copy)

    def set_links(self, links: Links) -> None:
        """Replaces all links. Bytes that are already in flight keep their arrival time."""
        assert self.links, "this cluster was made without links"
        self._install_links(links)

    def _install_links(self, links: Links) -> None:
        self.links = each_direction(links, self.nodes)
        for (a, b), link in self.links.items():
            self.world.link(a - 1, b - 1, int(link.round_trip * SECOND / 2), int(link.rate), link.loss)

    def carried(self) -> Counter[tuple[int, int]]:
        """The bytes that each link has carried so far, by the ids of sender and receiver."""
        return Counter({(a, b): self.world.carried(a - 1, b - 1) for a, b in self.links})

    def cut(self, sources: Sequence[SimReplica], targets: Sequence[SimReplica], both: bool = True) -> None:
        """Drops all frames from the sources to the targets. With ``both``, also drops frames in the other direction."""
        for a in sources:
            for b in targets:
                if a is not b:
                    self.world.cut(a.index, b.index)
                    if both:
                        self.world.cut(b.index, a.index)

    def leader(self, group: int = 0) -> SimReplica | None:
        """Returns a running node that believes it is leader of a group and has completed its takeover, or None.

        For a short time, two nodes may believe that they are leader.
        """
        for replica in self.replicas:
            side = replica.side(group)
            if side is not None and side.leadership.settled and side.leadership.leader_id == replica.id:
                return replica
        return None

    def newest(self) -> SimReplica | None:
        """The running node that has applied the most instances of the first group."""
        up = [replica for replica in self.replicas if replica.group is not None]
        return max(up, key=lambda replica: replica.group.applied if replica.group else -1, default=None)

    def rows(self) -> dict[int, GroupRow]:
        """The groups besides the first one, by id."""
        newest = self.newest()
        return {} if newest is None else newest.groups.table.rows

    def votes(self, replica: SimReplica) -> bool:
        """Whether a node can vote in the first group, and in every other group that lists it as a voter."""
        return self.world.votes(replica.index) and all(
            replica.side(id_) is not None and replica.status(id_).votes
            for id_, row in self.rows().items()
            if replica.id in row.voters
        )

    def level(self, replicas: Sequence[SimReplica] | None = None, group: int = 0) -> bool:
        """Whether all ``replicas`` run the group and have applied every chosen instance. The default is to check all
        nodes."""
        states = set()
        for replica in self.replicas if replicas is None else replicas:
            side = replica.side(group)
            if side is None:
                return False
            status = replica.status(group)
            states.add((status.chosen, status.chain, side.applied + 1, side.applier.chain or 0))
        return len(states) == 1 and all(chosen == applied for chosen, _, applied, _ in states)


def _are_alike(first: object, second: object) -> bool:
    """Like ``==``, but it also knows exceptions, NaN, objects that equal only themselves, and cycles of references."""
    with suppress(RecursionError):
        if first == second:
            return True
    pairs = [(first, second)]
    seen: dict[tuple[int, int], object] = {}  # it keeps the pairs, so that their ids are not used again
    while pairs:
        one, other = pair = pairs.pop()
        if one is other or (id(one), id(other)) in seen:
            continue
        seen[id(one), id(other)] = pair
        (label, parts), (other_label, other_parts) = map(_take_apart, pair)
        try:
            if label != other_label or parts.keys() != other_parts.keys():
                return False
        except RecursionError:  # the class's own __eq__ has run into a cycle
            pairs.append((_reduced(one), _reduced(other)))
        pairs += ((parts[key], other_parts[key]) for key in parts)
    return True


def _take_apart(value: object) -> tuple[object, Mapping[Any, object]]:
    """Returns what ``==`` can compare, and the parts that need a closer look."""
    cls = type(value)
    if isinstance(value, BaseException):
        return (cls, str(value)), {"args": value.args, "state": object.__getstate__(value)}
    if isinstance(value, list | tuple):
        return cls, dict(enumerate(value))
    if isinstance(value, dict):
        return dict, value
    if isinstance(value, float):
        return repr(value), {}  # for NaN
    has_fields = not callable(value) and (is_dataclass(cls) or cls.__eq__ is object.__eq__)
    return (cls, {"state": state}) if has_fields and (state := object.__getstate__(value)) else ([value], {})


def _reduced(value: object) -> list[object]:
    """Returns the parts from which ``copy.copy`` would rebuild a value."""
    return [[*part] if isinstance(part, Iterator) else part for part in value.__reduce_ex__(4)]
