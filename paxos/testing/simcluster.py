"""A simulated cluster for tests of your own state machine: real :class:`paxos.Node` objects in a simulated world.

    with SimCluster(Counter, seed=7, faults="crash,partition") as cluster:
        cluster.run(body(cluster))

Time, the network, the disks and process exits are simulated. All other code is the same as in production. Two runs with
the same seed are equal, unless the test or a command uses real clocks, real chance or threads, or depends on the order of a set.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Self, Unpack, cast

from paxos.alarm import Alarm
from paxos.api.backend import use_context
from paxos.api.client import Client
from paxos.api.node import Node, end_killed
from paxos.config import NodeOptions, Options, Tuning, check_function, engine_options
from paxos.errors import (
    ConfigError,
    Fenced,
    InvalidValue,
    KeyReused,
    NotAvailable,
    OutcomeUnknown,
    PaxosError,
    Refused,
    StorageError,
    UnknownGroup,
    error_repr,
)
from paxos.group.checkpoints.schedule import CheckpointPolicy
from paxos.machine.calls import Command
from paxos.machine.inspection import known_versions
from paxos.machine.statemachine import NoMachine, StateMachine, StateMachineFactory, make_machines
from paxos.node.archive.archive_format import Archive
from paxos.node.cluster.kinds import Kinds
from paxos.testing.cluster import MS, SECOND, Cluster, Diverged, Factory, Machines, SimReplica, Violation, quiet
from paxos.testing.connections import Connections
from paxos.testing.faults import CAMPAIGN_ONLY, GROUPS, KINDS, Fault, Faults, draw
from paxos.testing.loop import Blocking, SimLoop
from paxos.testing.simarchive import SimStore
from paxos.testing.simlinks import Link, Links, each_direction
from paxos.testing.simthread import SimThread
from paxos.typed.bookkeeping import applied_state
from paxos.typed.replicated import Replicated

if TYPE_CHECKING:
    from paxos.group.system.records import WriteSet
    from paxos.testing._sim import SimEngine
    from paxos.testing.cluster import Watched

#: A function that is called with the cluster and the id of a node that has just applied an instance. It raises an error
#: or returns False if the invariant does not hold.
Invariant = Callable[["SimCluster", int], object]

#: Limits in simulated seconds. BOOTSTRAP_WITHIN_SECONDS: until the cluster is bootstrapped and has a leader.
#: LEVEL_WITHIN_SECONDS: from the last fault until all nodes have caught up.
#: RUN_LIMIT_SECONDS: from the last fault until the test must end.
BOOTSTRAP_WITHIN_SECONDS: Final = 60.0
LEVEL_WITHIN_SECONDS: Final = 60.0
RUN_LIMIT_SECONDS: Final = 600.0
#: Options whose defaults differ from those of a real node. The sizes are much smaller, because each node of each seed writes a
#: new log. A node that was down often needs a checkpoint, because no log is retained for lagging nodes.
DEFAULTS: Final[NodeOptions] = {"max_value": 1 << 16, "max_wait": 0}
TUNING: Final = Tuning(batch_bytes=1 << 16, segment_bytes=1 << 18, log_hold=0, scrub_rate=0)


def fault_kinds(faults: str | Sequence[str]) -> tuple[str, ...]:
    """Returns the kinds of faults that ``faults`` selects: "all", "none", or names of groups and kinds ("crash,loss").

    Raises ConfigError if a name is unknown. The error lists all known names.
    """
    names = [name.strip() for name in faults.split(",")] if isinstance(faults, str) else list(faults)
    known = [kind for kind in KINDS if kind not in CAMPAIGN_ONLY]
    kinds: dict[str, None] = {}
    for name in names:
        if name == "all":
            found: Sequence[str] = KINDS
        elif name == "none":
            found = ()
        elif name in GROUPS:
            found = GROUPS[name]
        elif name in known:
            found = (name,)
        else:
            raise ConfigError(
                f"unknown fault {name!r}; there are: all, none, the groups {', '.join(GROUPS)}, "
                f"and the kinds {', '.join(known)}"
            )
        kinds.update(dict.fromkeys(found))
    return tuple(kind for kind in KINDS if kind in kinds)


def schedule_for(seed: int, nodes: int, seconds: float, kinds: Sequence[str]) -> list[Fault]:
    """Returns the schedule of faults for a seed."""
    if not kinds:
        return []
    dice = random.Random(seed * 2 + 1)
    drawn = draw(dice, nodes, int(seconds * SECOND), kinds, dice.choice([300, 1000, 3000]) * MS)
    return [fault for fault in drawn if fault.kind not in CAMPAIGN_ONLY]


def _options(options: NodeOptions, defaults: Tuning) -> Options:
    """Checks the options, and adds the defaults of a simulation. If ``log_budget`` is missing, the log is small."""
    if options.get("require_mount") is not None:
        raise ConfigError(
            f"option require_mount={options['require_mount']!r}: simulated disks are not volumes that can be mounted, so "
            "omit this option in a simulation"
        )
    for name in ("serve", "access", "share", "metrics", "stop_delay", "tls", "secret", "insecure"):
        if options.get(name):
            raise ConfigError(
                f"option {name}=: other processes cannot reach a simulated node, so omit this option in a simulation. "
                "cluster.connect() returns a client"
            )
    if options.get("auto_init") is False:
        raise ConfigError("option auto_init=: a simulated cluster bootstraps itself, so omit this option")
    if options.get("join"):
        raise ConfigError(
            "option join=: simulated nodes have no addresses to ask at, so omit this option. Add the node with admin.add()"
        )
    options = DEFAULTS | options
    if isinstance(tuning := options.get("tuning", defaults), Tuning):  # Options refuses anything else
        options["tuning"] = defaults | tuning
    checked = Options.make(**options)
    if "log_budget" in options:
        return checked
    largest = max(checked.tuning.segment_bytes, checked.tuning.batch_bytes, checked.max_value)
    return replace(checked, log_budget=max(1 << 22, 4 * (largest + (1 << 17))))


def _by_id(machines: Machines) -> Mapping[int, StateMachine]:
    return {0: machines} if isinstance(machines, StateMachine) else machines


class _Process:
    """Takes the place of the engine in a simulated :class:`paxos.Node`."""

    def __init__(self, owner: SimCluster, replica: SimReplica, handle: SimEngine) -> None:
        self.owner = owner
        self.replica = replica
        self.handle = handle
        self.number = owner.loop.descriptor()
        self.thread = SimThread(owner.cluster.world, replica.index)
        self.stopping: Blocking | None = None
        self.gone = False

    def fileno(self) -> int:
        return self.number

    def stop(self) -> Blocking | None:
        """Stops the node. ``Faults`` does not start the node again, because the test itself has stopped it."""
        if self.gone:
            return None
        if self.stopping is None:
            self.stopping = Blocking(loop=self.owner.loop)
            self.owner.faults.held.add(self.replica.id)
            self.handle.stop()
        return self.stopping


class _Factory:
    """Makes the user's state machines for one group of a starting node."""

    def __init__(self, factory: StateMachineFactory) -> None:
        self.source = factory
        low, high = known_versions(factory)
        self.versions = tuple(range(low, high + 1))

    def __call__(self, node: int, before: Machines | None) -> Machines:
        made = make_machines(self.source)
        return made[0] if callable(self.source) else made


class _Cluster(Cluster):
    """A cluster whose nodes handle their events in the simulated event loop."""

    def __init__(self, owner: SimCluster, **options: Any) -> None:
        self.owner = owner
        super().__init__(self._first_group, **options)

    def _first_group(self, node: int, before: Machines | None) -> Machines:
        factory = self.owner._factories[node]
        return NoMachine() if factory is None else _Factory(factory)(node, before)

    def kinds_of(self, node: int) -> Mapping[str, Factory]:
        return {kind: _Factory(make) for kind, make in self.owner._kinds[node].items()}

    def _on_python(self, index: int) -> None:
        process = self.owner._processes.get(index + 1)
        if process is not None:
            self.owner.loop.resume(process.thread)
            self.owner.loop.mark_ready(process.number)
        elif index in self.copies:
            super()._on_python(index)

    def _on_ended(self, index: int) -> None:
        if index in self.copies:
            super()._on_ended(index)
            return
        replica = self.replicas[index]
        replica.folder.process_ended()  # before the Node object closes its state machines properly
        self.owner._note_failure([replica])
        self.owner._cut_off(replica)  # first, because the waiting calls must get their errors
        super()._on_ended(index)

    def compare(self, machine: Watched, instance: int, values: Sequence[bytes], results: Sequence[object]) -> None:
        super().compare(machine, instance, values, results)
        self.owner._check(machine.node)

    def compare_write_set(
        self, node: int, group: int, instance: int, write_set: WriteSet, checksums: Mapping[int, int] | None
    ) -> None:
        super().compare_write_set(node, group, instance, write_set, checksums)
        machines = _by_id(self.replicas[node - 1].machines[group]).values()
        has_code = all(isinstance(each, Replicated) and applied_state(each).is_shown for each in machines)
        if checksums is not None and has_code:
            self.owner._check(node)


class SimCluster:
    """A cluster of ``nodes`` simulated nodes, with ids from 1 on. The nodes and the test share one event loop.

    A node makes new state machines at each start. Those with ``open_files`` get a temporary folder, which outlasts a crash. A
    loss of power may revert this folder to an earlier state. :meth:`close` removes the folder.

    :param machine: a :class:`paxos.StateMachine` class or factory, or ``{id: factory}``, as for
        :meth:`paxos.Node.open`. It may be omitted if you use only groups.
    :param kinds: the kinds of groups that the nodes know, as for :meth:`paxos.Node.open`.
    :param seed: decides the faults, the delays and the order of events.
    :param faults: "all", "none", or names of groups and kinds of faults, such as "crash,loss"; see
        ``paxos help testing``. Faults occur during the first ``seconds`` simulated seconds.
    :param invariant: a function that is called after each write set or each instance of bytes that a node has applied, and
        for all nodes after :meth:`settle`.
    :param limit: the maximum number of simulated seconds for one :meth:`run`.
    :param schedule: faults that replace the faults of the seed.
    :param links: a :class:`Link` for all pairs of nodes, or links by pairs of ids, such as ``{(1, 3): Link(rate=250_000)}``.
        A pair applies to both directions, unless the reverse pair is also listed. Other pairs get ``Link()``. Without ``links``,
        bandwidth is unlimited, and faults lose, duplicate and reorder single frames.
    :param zones: the option ``zone`` by node id. Each other node is a zone of its own.
    :param options: as for :meth:`paxos.Node.open`, except ``require_mount`` and those for ports and TLS.
        If ``tuning`` does not name ``window``, ``batch_bytes`` or ``direct_io``, the seed decides them. By default, values
        and the log are small, and ``tuning.log_hold``, ``tuning.scrub_rate`` and ``max_wait`` are 0.
    :raises ConfigError: a parameter is invalid.
    """

    _faults_class = Faults

    def __init__(
        self,
        machine: StateMachineFactory | None = None,
        *,
        kinds: Mapping[str, StateMachineFactory] | None = None,
        nodes: int = 3,
        seed: int = 0,
        faults: str | Sequence[str] = "none",
        seconds: float = 10.0,
        invariant: Invariant | None = None,
        limit: float | None = None,
        schedule: Sequence[Fault] | None = None,
        links: Links | None = None,
        zones: Mapping[int, str] | None = None,
        **options: Unpack[NodeOptions],
    ) -> None:
        if not isinstance(seed, int) or isinstance(seed, bool) or seed < 0:
            raise ConfigError(f"seed={seed!r} must be a whole number, 0 or more")
        self.check(machine, nodes=nodes, seconds=seconds, options=options, kinds=kinds, links=links)
        self.seed = seed
        self.seconds = seconds
        self.limit = seconds + RUN_LIMIT_SECONDS if limit is None else limit
        #: A random generator for the test's own choices. Its numbers depend only on the seed.
        self.random = random.Random(seed * 4 + 3)
        self.schedule = list(schedule_for(seed, nodes, seconds, fault_kinds(faults)) if schedule is None else schedule)
        self._factories: dict[int, StateMachineFactory | None] = dict.fromkeys(range(1, nodes + 1), machine)
        self._kinds = {node: dict(kinds or {}) for node in self._factories}
        self._invariant = invariant
        self._dice = random.Random(seed * 4 + 1)
        self._global_random = random.Random(seed).getstate()
        self._failure: BaseException | None = None
        self._nodes: dict[int, Node] = {}
        self._processes: dict[int, _Process] = {}
        self._began = 0
        self.closed = False
        direct, drifts, below = self._below(nodes, options)
        for node, zone in (zones or {}).items():
            below.setdefault("own", {}).setdefault(node, {})["zone"] = Options(zone=zone).zone
        self.cluster = _Cluster(self, nodes=nodes, seed=seed * 0x9E3779B1 + 1, direct=direct, links=links, **below)
        self.loop = SimLoop(self.cluster.world)
        self.loop.on_iteration(self._raise_failure)
        self.faults = self._faults_class(self.cluster, self._started)
        self.connections = Connections(self.loop, seed, lambda: not self.faults.over and self.now < seconds)
        self.cluster.when_ended(self.faults.ended)
        for replica, drift in zip(self.cluster.replicas, drifts, strict=True):
            self.cluster.world.clock(replica.index, ppm=drift)
            self._started(replica)

    @staticmethod
    def check(
        machine: StateMachineFactory | None,
        *,
        nodes: int,
        seconds: float,
        options: NodeOptions,
        kinds: Mapping[str, StateMachineFactory] | None = None,
        links: Links | None = None,
    ) -> None:
        """Raises ConfigError if one of these parameters is invalid."""
        Kinds.check_mapping(kinds)
        for factory in [*([] if machine is None and kinds else [machine]), *(kinds or {}).values()]:
            if not callable(factory) and not (isinstance(factory, Mapping) and factory):
                raise ConfigError(f"the state machine must be a class, a factory or {{id: factory}}, not {factory!r}")
        Kinds(machine, kinds)
        if not isinstance(nodes, int) or isinstance(nodes, bool) or not 1 <= nodes <= 31:
            raise ConfigError(f"nodes={nodes!r}: a simulated cluster has 1 to 31 nodes")
        if not isinstance(seconds, int | float) or not 0 <= seconds <= 86400:
            raise ConfigError(f"seconds={seconds!r} must be from 0 to 86400 simulated seconds")
        if links is not None:
            each_direction(links, nodes)
        _options(options, TUNING)

    def _below(self, nodes: int, options: NodeOptions) -> tuple[list[bool], list[int], dict[str, Any]]:
        """Returns two lists with an entry for each node (whether it uses O_DIRECT, and its clock drift in ppm), and the
        options for ``_Cluster``."""
        dice = random.Random(self.seed * 4 + 2)
        drawn = Tuning(
            window=dice.choice([1, 2, 8]),
            batch_bytes=dice.choice([64, 1 << 12, 1 << 16]),
            direct_io=dice.random() < 0.7,
        )
        drifts = [dice.randint(-200, 200) if dice.random() < 0.5 else 0 for _ in range(nodes)]
        checked = _options(options, TUNING | drawn)
        below = engine_options(checked)
        direct = [below.pop("direct")] * nodes
        below |= {
            "policy": CheckpointPolicy.of(checked), "node_options": checked,
            "on_alarm": self._fail_at_bugs if checked.on_alarm is None else partial(self._alarmed, checked.on_alarm),
        }  # fmt: skip
        return direct, drifts, below

    # -- running

    def run[T](self, work: Coroutine[Any, Any, T], *, limit: float | None = None) -> T:
        """Runs a coroutine to its end in simulated time, and returns its result.

        Before the first coroutine begins, the cluster is bootstrapped and elects a leader. Then the faults begin.

        Errors of the coroutine are passed on. Other errors are:

        :raises Violation: a node has broken a rule of the protocol.
        :raises NotEnded: ``limit`` simulated seconds have passed.
        """
        if self.closed:
            work.close()
            raise RuntimeError("this simulated cluster has been closed")
        with self._undisturbed():
            try:
                if not self._began:
                    self.loop.run_for(self.loop.create_task(self._bootstrapped()), 2 * BOOTSTRAP_WITHIN_SECONDS)
                    self._began = self.cluster.now
                    self.faults.play(self.schedule)
            except BaseException:
                work.close()
                raise
            result = self.loop.run_for(self.loop.create_task(work), self.limit if limit is None else limit)
            self._raise_failure()
        return cast(T, result)

    @contextmanager
    def _undisturbed(self) -> Iterator[None]:
        """Seeds the global ``random`` from the cluster's seed, and silences log messages about intended faults."""
        state = random.getstate()
        random.setstate(self._global_random)
        try:
            with quiet():
                yield
        finally:
            self._global_random = random.getstate()
            random.setstate(state)

    def close(self) -> None:
        """Ends all nodes, cancels all tasks of the event loop, and frees the world. Further calls do nothing."""
        if self.closed:
            return
        self.closed = True
        self.cluster.when_ended(None)
        for replica in self.cluster.replicas:
            self._cut_off(replica)
        self.loop.abandon()
        self._nodes.clear()
        self.cluster.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    # -- when the process of a node starts or ends

    def _started(self, replica: SimReplica) -> None:
        if replica.group is None or replica.handle is None:
            return
        process = _Process(self, replica, replica.handle)
        self._processes[replica.id] = process
        self._nodes[replica.id] = process.thread.new_context().run(Node, process, replica.runtime, self.loop)
        use_context(self._nodes[replica.id], replica.cluster.node_options.context)
        self.connections.started(replica.id, self._nodes[replica.id], process.thread)
        self.loop.wake()

    def _cut_off(self, replica: SimReplica) -> None:
        """Closes the Node object of an ended process. If the test is still waiting for calls at this node, these calls
        fail."""
        process, node = self._processes.pop(replica.id, None), self._nodes.pop(replica.id, None)
        if process is None or node is None:
            return
        process.gone = True
        process.thread.end()
        self.loop.resume(process.thread)
        self.loop.remove_reader(process.number)
        self.connections.ended(replica.id, partial(end_killed, node), killed=process.stopping is None)
        if process.stopping is not None and not process.stopping.done():
            process.stopping.set_result(None)
        self.loop.wake()

    def _alarmed(self, on_alarm: Callable[[Alarm], object], alarm: Alarm) -> None:
        """Calls ``on_alarm`` on the loop, as real nodes do. An exception in ``on_alarm`` fails the test."""
        self.loop.call_soon(on_alarm, alarm)
        self.loop.wake()

    # -- the checks

    def _fail_at_bugs(self, alarm: Alarm) -> None:
        """A group survives these bugs, and only raises an alarm. A test without ``on_alarm`` would miss them."""
        if alarm.kind in ("command-failed", "bug"):
            self._fail(self._replica(alarm.node_id), alarm.error or Violation(alarm.text))
            self.loop.wake()

    def _check(self, node: int) -> None:
        if self._invariant is not None and self._invariant(self, node) is False:
            raise AssertionError(f"the invariant does not hold on node {node}")

    def _note_failure(self, replicas: Sequence[SimReplica]) -> None:
        """Records the first error of a state machine. Avoids function calls, because it runs twice per event loop iteration."""
        for replica in replicas:
            for group in replica.runtime.groups.running.values() if replica.group is not None else ():
                if (error := group.state.cause.error) is not None and not isinstance(error, self.cluster.may_raise):
                    self._fail(replica, error)

    def _fail(self, replica: SimReplica, error: BaseException) -> None:
        if self._failure is not None:
            return
        if isinstance(error, AssertionError):
            self._failure = error
        else:
            self._failure = Violation(f"the state machine of node {replica.id} raised: {error_repr(error)}")
            self._failure.__cause__ = error

    def _raise_failure(self) -> None:
        self._note_failure(self.cluster.replicas)
        error = self._failure or self.loop.failure
        if error is not None:
            raise error

    def _holders(self, group: int) -> list[SimReplica]:
        """The nodes that must have the state of a group."""
        living = self._living()
        if group == 0:
            return living
        return [r for r in living if (side := r.side(group)) and side.state.serves and side.members.now.get(r.id)]

    def _compare_if_level(self, group: int) -> bool:
        """Returns whether the nodes of a group have applied the same instances. If so, compares their ``digest()``."""
        holders = self._holders(group)
        if (holders or group == 0) and not self.cluster.level(holders, group):
            return False
        first: dict[int, tuple[int, object]] = {}
        for replica in holders:
            side = replica.groups.running[group]
            for number, machine in _by_id(replica.machines[group]).items():
                digest = getattr(machine, "digest", None)
                if digest is None:
                    continue
                state = digest()
                node, other = first.setdefault(number, (replica.id, state))
                if state != other:
                    raise Diverged(
                        type(machine).__name__ + (f" of group {side.name!r}" if group else ""),
                        side.applied,
                        f"digest {state!r} on node {replica.id}, {other!r} on node {node}",
                    )
        return True

    # -- the state of the cluster, for tests

    @property
    def now(self) -> float:
        """Simulated seconds since the cluster had its first leader. The start times of faults are relative to the same
        moment."""
        return (self.cluster.now - self._began) / SECOND if self._began else 0.0

    @property
    def hash(self) -> int:
        """A hash of everything that has happened, in order. Two equal runs have the same hash."""
        return self.cluster.world.hash

    @property
    def history(self) -> list[list[bytes]]:
        """The values of each instance so far, for :func:`check_determinism`.

        If there are several state machines, these are the values of the first one. The values of a typed class are the
        encoded changes of its write sets.
        """
        return [list(values) for values, _ in self.cluster.history]

    @property
    def archive(self) -> Archive:
        """The archive of the nodes. The functions of :mod:`paxos.offline` take it in place of a URL."""
        return Archive(SimStore(self.cluster.archived), 0)

    def history_of(self, group: str) -> list[list[bytes]]:
        """Like :attr:`history`, for a named group. Raises UnknownGroup if no running node knows the group."""
        rows = [row for replica in self._up() if (row := replica.groups.table.find(group)) is not None]
        if not rows:
            raise UnknownGroup(f"no running node knows a group {group!r}")
        id_ = max(row.id for row in rows)  # a node may still know a dropped group of this name
        keys = sorted(key for key in self.cluster.histories if key[0] == id_)
        return [list(values) for values, _ in self.cluster.histories[keys[0]]] if keys else []

    @property
    def values(self) -> int:
        """The number of values and calls applied so far, in all state machines together. Each counts once, not once for
        each node."""
        return sum(len(results) for history in self.cluster.histories.values() for _, results in history)

    def _up(self) -> list[SimReplica]:
        return [replica for replica in self.cluster.replicas if replica.id in self._nodes]

    def _replica(self, node: int) -> SimReplica:
        if node not in range(1, len(self.cluster.replicas) + 1):
            raise ConfigError(f"there is no node {node}; there are 1 to {len(self.cluster.replicas)}")
        return self.cluster.replicas[node - 1]

    @property
    def nodes(self) -> list[Node]:
        """The running nodes, in the order of their ids."""
        return [self._nodes[replica.id] for replica in self._up()]

    def node(self, node: int) -> Node:
        """The running node with this id. Raises NotAvailable if this node is down."""
        self._replica(node)
        if node not in self._nodes:
            raise NotAvailable(f"node {node} is down")
        return self._nodes[node]

    def machine(self, node: int, machine: int = 0, *, group: str = "") -> Any:
        """The state machine object of a running node, as the factory made it.

        :param machine: the id of the state machine, if there are several.
        :param group: the name of a group. The default is the first group.
        :raises NotAvailable: the node is down, or does not run the group.
        :raises UnknownGroup: the node does not know the group.
        :raises ConfigError: the group has no such state machine.
        """
        replica = self._replica(node)
        if not replica.up:
            raise NotAvailable(f"node {node} is down")
        if not group and self._factories[node] is None:
            raise ConfigError("this cluster has only kinds=, so name a group: machine(node, group=NAME)")
        machines = _by_id(replica.machines[replica.groups.get(group).id if group else 0])
        if machine not in machines:
            raise ConfigError(
                f"there is no state machine {machine!r}, only {sorted(machines)}. For a group, use group="
            )
        return machines[machine]

    def leader(self) -> Node | None:
        """A running node that believes it is leader. For a short time, there may be two such nodes, or none."""
        replica = self.cluster.leader()
        return None if replica is None else self._nodes.get(replica.id)

    async def connect(
        self, *nodes: int, breaks: float = 0.0, link: Link | None = None, timeout: float = 5.0,
        context: Callable[[], dict[str, str]] | None = None,
    ) -> Client:  # fmt: skip
        """Returns a real client with simulated connections, as :func:`paxos.connect` does. It closes with the cluster.

        :param nodes: the ids of the nodes that the client knows, in the order in which it tries them. Default: all nodes.
        :param breaks: the chance that a request or a reply meets a fault, from 0 to 1. The connection then breaks at any
            byte, stalls, loses all further bytes, or delivers its requests up to 20 seconds after the client has disconnected.
            These faults end after the first ``seconds`` simulated seconds, or at :meth:`settle`.
        :param link: the link that all connections of this client share. Without it, bandwidth is unlimited.
        :raises ConfigError: there is no such node, ``breaks`` is not a probability, or ``link`` is not a :class:`Link`.
        :raises NotAvailable: no node could be reached within ``timeout`` seconds.
        """
        if not isinstance(breaks, int | float) or not 0 <= breaks <= 1:
            raise ConfigError(f"breaks={breaks!r} must be a chance from 0 to 1, such as 0.1")
        if not isinstance(link, Link | None):
            raise ConfigError(f"link={link!r} must be a Link, such as Link(round_trip=0.1)")
        check_function("context", context)
        ids = [replica.id for replica in map(self._replica, nodes or self._factories)]
        return use_context(await self.connections.new_client(ids, breaks, timeout, link), context)

    async def sleep(self, seconds: float) -> None:
        """Waits for this many simulated seconds, like ``asyncio.sleep``."""
        await asyncio.sleep(seconds)

    async def propose(self, value: bytes, *, timeout: float = 5.0, machine: int | None = None) -> Any:
        """Proposes a value at a random running node. If the node refuses the proposal, tries again at a random node.

        :raises OutcomeUnknown: the value may have been executed, or may still be executed later.
        :raises Refused: no node accepted the proposal within ``timeout`` seconds.
        """
        return await self._write(lambda node, left: node.propose(value, timeout=left, machine=machine), timeout, False)

    async def execute(
        self,
        value: bytes | Command[Any],
        *,
        key: str | bytes | None = None,
        timeout: float = 30.0,
        machine: int | None = None,
    ) -> Any:
        """Like :meth:`propose`, but calls :meth:`paxos.Group.execute`.

        With a key, this method also tries again after an unknown outcome, for example after a crash of the node.
        """
        return await self._write(
            lambda node, left: node.execute(value, key=key, timeout=left, machine=machine), timeout, key is not None
        )

    async def _write(self, write: Callable[[Node, float], Awaitable[Any]], timeout: float, repeatable: bool) -> Any:
        until = self.loop.time() + timeout
        unknown: OutcomeUnknown | None = None  # a later refusal does not resolve an unknown outcome
        while True:
            refusal: PaxosError = NotAvailable("all nodes are down")
            left = until - self.loop.time()
            if self._nodes and left > 0:
                try:
                    return await write(self._dice.choice(self.nodes), left)
                except InvalidValue, Fenced, KeyReused:
                    raise
                except OutcomeUnknown as error:
                    if not repeatable:
                        raise
                    unknown = error
                except Refused as error:
                    refusal = error
            if self.loop.time() + 0.02 >= until:
                raise unknown or refusal
            await asyncio.sleep(0.02)

    # -- actions of a test

    async def crash(self, node: int, *, power: bool = False) -> None:
        """Ends the process of a node like kill -9. The node stays down until :meth:`start` or :meth:`settle`.

        Calls in flight at this node end with OutcomeUnknown. With ``power``, all data that was not synced may be lost,
        in whole or in part. Without ``power``, all written data stays.
        """
        replica = self._replica(node)
        self.faults.held.add(node)
        if replica.up:
            self.cluster.crash(replica, power=power)
        await asyncio.sleep(0)

    async def start(self, node: int, *, timeout: float = 30.0) -> Node:
        """Starts a node that is down, and returns it. If the node already runs, only returns it.

        Raises StorageError if the log of the node is corrupt, or if the node cannot start within ``timeout`` seconds
        because of errors of its disk.
        """
        replica = self._replica(node)
        self.faults.held.discard(node)
        until = self.loop.time() + timeout
        while node not in self._nodes:
            if replica.log_corruption is not None:
                raise replica.log_corruption
            if self.loop.time() >= until:
                raise StorageError(f"node {node} did not start within {timeout:g} s") from replica.error
            if replica.start():
                self._started(replica)
            else:
                await asyncio.sleep(0.05)
        started, cluster = self._nodes[node], replica.runtime.cluster
        try:
            while cluster.is_opening() and self._nodes.get(node) is started:
                await asyncio.sleep(0.01)
        except PaxosError:
            await started.close()
            raise
        return started

    async def deploy(
        self,
        node: int,
        machine: StateMachineFactory | None = None,
        *,
        kinds: Mapping[str, StateMachineFactory] | None = None,
    ) -> Node:
        """Restarts a node with different code, and returns the node. Use this to test a deployment, or its way back.

        If ``machine`` or ``kinds`` is omitted, the node keeps that part of its code.
        Call :meth:`paxos.Node.wait_ready` before you restart the next node.
        """
        await self.crash(node)
        if machine is not None:
            self._factories[node] = machine
        if kinds is not None:
            self._kinds[node] = dict(kinds)
        return await self.start(node)

    def set_clock(self, node: int, ahead: float) -> None:
        """Sets the wall clock of a node ``ahead`` seconds ahead of the right time. The number may be negative."""
        self._replica(node).set_wall_clock(int(ahead * SECOND))

    def partition(self, *groups: Sequence[int], both: bool = True) -> None:
        """Cuts groups of nodes off from one another, as in ``partition([1], [2, 3])``.

        Nodes without a group still reach all other nodes. With ``both=False``, each group can no longer send to the
        groups that follow in the list of arguments, but still receives frames from them. :meth:`heal` and
        :meth:`settle` heal all partitions. So does the end of a simulated fault of the group "partition".
        """
        parts = [[self._replica(node) for node in group] for group in groups]
        names = [node for group in groups for node in group]
        if len(groups) < 2 or len(set(names)) != len(names):
            raise ConfigError(f"partition() needs two groups or more, and no node in two of them, not {groups!r}")
        for i, part in enumerate(parts):
            for other in parts[i + 1 :]:
                self.cluster.cut(part, other, both=both)

    def heal(self) -> None:
        """Connects all nodes again, whether the test or a fault has cut them off."""
        self.cluster.world.heal()

    async def _bootstrapped(self) -> None:
        until = self.loop.time() + BOOTSTRAP_WITHIN_SECONDS
        while self.leader() is None:
            if self.loop.time() > until:
                raise Violation(f"no leader within {BOOTSTRAP_WITHIN_SECONDS:g} s: {self._states()}")
            await asyncio.sleep(0.01)

    async def settle(self, within: float = LEVEL_WITHIN_SECONDS) -> list[int]:
        """Ends all faults, starts nodes that are down, and waits until all nodes have applied the same instances. Then
        compares the states of the nodes, in each group.

        Returns the ids of the nodes that were compared. By then, a node that lost data on its disk has recovered from
        the other nodes. If the cluster has only one node and that node lost data, the node stays down and the list is
        empty.

        :raises Violation: the nodes have not caught up after ``within`` simulated seconds.
        :raises Diverged: digests differ.
        """
        self.faults.held.clear()
        self.faults.stop()
        until = self.loop.time() + within
        # Busy groups are rarely all caught up at once, so compare each group as soon as it has caught up.
        compared: set[int] = set()
        while True:
            behind = {0: ""}
            if self.leader() is not None and self._compare_if_level(0):
                named = {id_: side.name for replica in self._living() for id_, side in replica.sides.items()}
                compared |= {id_ for id_ in named if id_ not in compared and self._compare_if_level(id_)}
                behind = {id_: name for id_, name in named.items() if id_ not in compared}
            if not behind:
                break
            if self.loop.time() > until:
                states = self._states() if 0 in behind else f"in the groups {sorted(behind.values())}"
                raise Violation(f"the nodes have not caught up {within:g} s after the last fault: {states}")
            await asyncio.sleep(0.01)
        living = [replica.id for replica in self._living()]
        for node in living:
            self._check(node)
        return living

    def _living(self) -> list[SimReplica]:
        """All nodes except those that cannot start because their log is corrupt. This happens only in a cluster of one
        node."""
        return [r for r in self.cluster.replicas if r.log_corruption is None]

    def _states(self) -> str:
        return "; ".join(
            f"node {r.id}: "
            + (f"chosen {r.status().chosen}, applied {r.group.applied + 1}" if r.group else f"down ({r.error})")
            for r in self.cluster.replicas
        )
