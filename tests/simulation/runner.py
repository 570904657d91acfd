"""Runs one simulated cluster for each seed: first with faults and a workload, then for a while without faults.

    outcome = run(Plan(), seed=7)
    assert outcome.violation is None

``paxos.testing._checker`` checks every step. All replicas must get the same values and give the same results. After the
last fault, each node must get a value chosen and all nodes must catch up, both within a limited time. At the end,
``Workload.check`` checks all answers to clients.

There are twelve workloads. ``registers`` proposes bytes below the public API, and checks the protocol and its time limits.
``service`` uses the features above the protocol together, through the public API: see :mod:`simulation.service`.
``clients`` makes every call that writes over connections that break: see :mod:`simulation.client_calls`.
``events`` runs subscriptions and the recipes over such connections: see :mod:`simulation.events`.
``rows`` has operators who change rows with ``tables``, while releases differ: see :mod:`simulation.row_changes`.
``reads`` has workers that run queries on older versions of the rows: see :mod:`simulation.local_reads`.
``purges`` deletes the history while callers write, and searches the disks: see :mod:`simulation.purges`.
``files`` is the service with its state on disk: see :mod:`simulation.disk_ledgers`.
``sql`` has writers of a replicated database: see :mod:`simulation.sql_writers`.
``traffic`` is ``registers`` with large values on thin and long links, and ends with a burst: see :mod:`simulation.traffic`.
``archives`` is ``registers`` with an archive, and without the slow checks of the calm cluster: see :mod:`simulation.archives`.
``zones`` is the service on nine nodes in three zones, with groups that move: see :mod:`simulation.zones`.

A run in which nothing happens proves nothing, so an outcome also reports what happened.

**After the faults,** the simulator only starts the nodes that are down, as a service manager does. Then these things must
happen, each within its time limit below:

- Every node answers a proposal, all nodes have the same values, and all voters get their votes back.
- In the calm cluster, each node answers proposals and reads at once, also in a group that has slept.
- Each voter can take over the leadership, unless it has priority 0. Proposals during the hand-over get their answers.
- Each node makes a checkpoint again. It gives up one that hangs, and raises an alarm.
- Each log gets a seal and returns within its budget, and none is corrupt. Clones of nodes have changed nothing.

At all times, a node ends its own process only for a reason in ``ENDS`` of :mod:`paxos.testing.faults`. A node with a full disk
gives up the leadership, and goes on running.
"""

import asyncio
import gc
import random
import traceback
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from time import perf_counter
from typing import Any, Final

from model_checking import _rare_states
from model_checking._sim_access import is_sealed, log_bytes
from paxos import Tuning
from paxos.alarm import Alarm
from paxos.config import Options
from paxos.errors import OutcomeUnknown, PaxosError, Refused
from paxos.group.checkpoints.checkpoint_manager import MAKE_AGAIN_SECONDS
from paxos.group.checkpoints.progress import HANG_SECONDS
from paxos.group.checkpoints.schedule import CheckpointPolicy
from paxos.group.leader_calls import hand_over
from paxos.native.log._recovery import recover
from paxos.testing.cluster import MS, SECOND, Cluster, SimReplica, Violation, quiet
from paxos.testing.faults import GROUPS, KINDS, Fault, Faults, draw, fewest
from paxos.testing.simlinks import Links
from simulation.all_faults import AllFaults
from simulation.archives import Archives, archiving, has_archive
from simulation.callback import Callback
from simulation.client_calls import (
    ClientCalls,
    ClientsCluster,
    eager_clients,
    few_places,
    has_busy_tenants,
    has_eager_clients,
)
from simulation.events import Events, EventsCluster
from simulation.inits import Inits
from simulation.key_clients import KeyClient, check_tables
from simulation.leases import Leases, lease_of
from simulation.local_reads import LocalReads, ReadsCluster
from simulation.long_logs import TRIMMED_WITHIN_SECONDS, logs_over_budget
from simulation.many_groups import KIND, ManyGroups, groups_of, least_window
from simulation.member_changes import Moves, Operator
from simulation.poisoned_values import poisoning_write_sets
from simulation.purges import Purges, PurgesCluster
from simulation.restarts import small_pages
from simulation.restored_states import RestoredRegisters
from simulation.restores import restore_archive, run_with_restore
from simulation.row_changes import RowChanges, RowsCluster
from simulation.service import Service, ServiceCluster
from simulation.sites import has_links, links_of, round_trips
from simulation.sql_writers import SqlCluster, SqlWriters
from simulation.traffic import Meter, check_burst
from simulation.undone_calls import straining_hosts
from simulation.workload import Probe, Registers, Workload, machine_for
from simulation.zones import ZONES, ZonedService, with_lost_zones

__all__ = ["Outcome", "Plan", "run", "schedule_of", "shrink", "workload_of"]

#: A function that gets the cluster and its faults at the end of a run.
type Inspect = Callable[[Cluster, Faults], None]

#: Time limits in simulated seconds. CHOSEN_WITHIN_SECONDS: after the last fault, each node must get a value chosen within this
#: time. LEVEL_WITHIN_SECONDS: then, all nodes must catch up within this time.
CHOSEN_WITHIN_SECONDS: Final = 10
LEVEL_WITHIN_SECONDS: Final = 30
#: When all is calm, each voter must be able to take over the leadership within this many simulated seconds.
LED_WITHIN_SECONDS: Final = 5
#: Proposals that were made during a hand-over must end this many simulated seconds after it. Usually this takes 20 ms.
MOVED_WITHIN_SECONDS: Final = 0.1
#: ``CALM_SECONDS`` simulated seconds after the last fault, its last delayed frames have arrived, and all broken connections are
#: open again. From then on, each of ``CALLS`` rounds of calls must end within SERVED_WITHIN_SECONDS. Usually this takes 1 to 4
#: ms.
SERVED_WITHIN_SECONDS: Final = 0.01
#: Time limit if nodes must ask several others for a value, and some of them do not have it.
REPEATED_WITHIN_SECONDS: Final = 1
CALLS: Final = 24
CALM_SECONDS: Final = 4.5
#: After a failure, a node makes the next checkpoint after MAKE_AGAIN_SECONDS by its own clock. A fault may cause this
#: failure late, because it ends the next child process.
MADE_WITHIN_SECONDS: Final = 2 * MAKE_AGAIN_SECONDS
#: An idle log must be sealed within this many simulated seconds.
SEALED_WITHIN_SECONDS: Final = 10
#: The scrub of a node must find and repair all corruption within this many simulated seconds.
SCRUBBED_WITHIN_SECONDS: Final = 60


@dataclass(frozen=True, slots=True)
class Plan:
    """The parameters that all seeds of a campaign share."""

    nodes: int = 3
    """The number of nodes that bootstrap the cluster. 0: three or five nodes, depending on the seed."""
    seconds: float = 30.0
    """The simulated seconds with faults in each run. A period without faults follows."""
    kinds: tuple[str, ...] = KINDS
    """The kinds of faults that may occur."""
    rate: float = 30.0
    """The number of operations that the workload starts per simulated second."""
    spares: int = 0
    """The number of additional nodes that are not members at first. With such nodes, the members change
    often."""
    groups: int | None = 0
    """The number of groups besides the first one. None: a part of the seeds has 2 to 20, a service has 1
    to 3, and the workloads "clients", "events" and "sql" have 0 to 2."""
    workload: str = "registers"
    """One of the workloads above, or "mixed": the seed chooses one."""
    links: bool | None = False
    """Whether the nodes have links with a rate and a delay. None: in a part of the seeds. "traffic" always has them."""
    archive: bool | None = False
    """Whether the nodes keep an archive: see :mod:`simulation.archives`. None: in a part of the seeds."""


@dataclass(slots=True)
class Outcome:
    """Counts and findings of one run, or the sum of several runs (see ``add``)."""

    seed: int = 0
    seconds: float = 0.0
    wall: float = 0.0
    events: int = 0
    chosen: int = 0
    elections: int = 0
    hash: int = 0
    violation: str | None = None
    faults: Counter[str] = field(default_factory=Counter)
    operations: Counter[str] = field(default_factory=Counter)
    world: Counter[str] = field(default_factory=Counter)
    rare_states: Counter[str] = field(default_factory=Counter)
    schedule: list[Fault] = field(default_factory=list)

    def add(self, other: Outcome) -> None:
        """Adds the counts of another run. ``violation`` stays as it is."""
        self.seconds += other.seconds
        self.wall += other.wall
        self.events += other.events
        self.chosen += other.chosen
        self.elections += other.elections
        self.faults.update(other.faults)
        self.operations.update(other.operations)
        self.world.update(other.world)
        self.rare_states.update(other.rare_states)

    def note_error(self, error: Exception) -> None:
        """Notes the error that has ended the run."""
        if isinstance(error, Violation):
            self.violation = str(error)
            return
        at = traceback.extract_tb(error.__traceback__)[-1]
        self.violation = f"unexpected error: {type(error).__name__} at {at.name} ({at.filename}:{at.lineno}): {error}"

    def note_end(self, cluster: Cluster, faults: Faults, start: int) -> None:
        """Takes the counts of a run that began at the simulated time ``start``, in ns."""
        self.world = Counter(cluster.world.counts())
        self.seconds = (cluster.now - start) / SECOND
        self.world["lives with links"] = int(bool(cluster.links))
        self.world["void write sets"] = sum(checksums is None for checksums in cluster.write_sets.values())
        self.events = self.world["events"]
        self.chosen = cluster.world.chosen
        self.elections = cluster.world.ballots
        self.hash = cluster.world.hash
        self.faults = faults.hits


@dataclass(frozen=True, slots=True)
class _Life:
    """The random choices of a seed that are made before the run begins."""

    nodes: int
    """The number of nodes that bootstrap the cluster."""
    options: dict[str, Any]
    direct: list[bool]
    modes: list[list[str]]
    """For each node and state machine: how much of its state survives a restart (see ``machine_for``)."""
    drifts: list[int]
    clients: int
    keys: int
    rate: float
    gap: int
    policy: CheckpointPolicy

    @property
    def scrub_rate(self) -> int:
        """Bytes per second that the scrub reads.

        The rate is computed from other random choices, because an additional draw would change all later choices of the
        seed.
        """
        return (0, 1 << 18, 1 << 22)[(self.clients + self.keys) % 3]


def _life(plan: Plan, dice: random.Random) -> _Life:
    first = plan.nodes or dice.choice([3, 3, 5])
    nodes = first + plan.spares
    machines = dice.choice([1, 1, 2])
    nervous = dice.random() < 0.35  # timeouts close to the delays of network and disk cause constant elections
    heartbeat = dice.choice([10, 20]) if nervous else 50
    options = {
        "window": dice.choice([1, 2, 8]),
        "heartbeat_ns": heartbeat * MS,
        "election_min_ns": heartbeat * 3 * MS,
        "election_max_ns": heartbeat * dice.choice([4, 6, 12]) * MS,
        "segment_size": dice.choice([1 << 17, 1 << 18, 1 << 20]),
        "least_segment": 0 if first == 3 else 1 << 20,  # 0: segments begin short and grow
        "max_value": 1 << 12,
        "batch_bytes": dice.choice([64, 1 << 12, 1 << 15]),
        # The smallest limit is so low that bursts of proposals exceed it, at the proposing node or at the leader.
        "max_pending_bytes": dice.choice([128 << 20, 128 << 20, 1 << 14]),
        "stuck_limit_ns": dice.choice([1, 3, 10]) * SECOND,
    }
    budget = options["segment_size"] * dice.choice([4, 8, 64])
    options["log_budget"], options["log_hold"] = budget, dice.choice([0, 0, 20, 1000])
    policy = CheckpointPolicy(
        budget=budget,
        instances=dice.choice([0, 0, 10, 100]),
        seconds=dice.choice([0.0, 0.0, 2.0]),
        kept=dice.choice([1, 2]),
    )
    return _Life(
        nodes=first,
        options=options,
        direct=[dice.random() < 0.7] * nodes if dice.random() < 0.8 else [dice.random() < 0.5 for _ in range(nodes)],
        modes=[[dice.choice(["memory", "durable", "rolled back"]) for _ in range(machines)] for _ in range(nodes)],
        drifts=[dice.randint(-200, 200) if dice.random() < 0.5 else 0 for _ in range(nodes)],
        clients=dice.choice([2, 4, 8]),
        keys=dice.choice([1, 3, 8]),
        rate=plan.rate * dice.choice([0.5, 1, 2]),
        gap=dice.choice([300, 1000, 4000]) * MS,
        policy=policy,
    )


def _own(seed: int, nodes: int, one_never_leads: bool) -> dict[int, dict[str, Any]]:
    """Draws the options of single nodes, by node id. In half of the seeds, all nodes have the same options.

    With ``one_never_leads``, one node has priority 0 in some of the other seeds.

    The nodes of a real cluster have different options at least while somebody changes an option on one node after the
    other.
    """
    dice = random.Random(f"options {seed}")
    if dice.random() < 0.5:
        return {}
    own: dict[int, dict[str, Any]] = {}
    for node in range(1, nodes + 1):
        heartbeat = dice.choice([10, 50, 50, 200])
        drawn = {
            "window": dice.choice([1, 2, 8, 64]),
            "heartbeat_ns": heartbeat * MS,
            "election_min_ns": heartbeat * 3 * MS,
            "election_max_ns": heartbeat * dice.choice([4, 6, 12]) * MS,
            "max_value": dice.choice([1 << 10, 1 << 12, 1 << 15]),
            "batch_bytes": dice.choice([64, 1 << 12, 1 << 15]),
            "max_pending_bytes": dice.choice([128 << 20, 1 << 14]),
            "log_hold": dice.choice([0, 1000]),
        }
        groups = (
            ("heartbeat_ns", "election_min_ns", "election_max_ns"),
            *((name,) for name in drawn if "_ns" not in name),
        )
        own[node] = {name: drawn[name] for group in groups if dice.random() < 0.5 for name in group}
    if one_never_leads and nodes > 2 and dice.random() < 0.5:
        own[dice.randint(1, nodes)]["priority"] = 0
    return own


def workload_of(plan: Plan, seed: int) -> str:
    """The workload of a seed. It is never "mixed"."""
    if plan.workload != "mixed":
        return plan.workload
    if seed % 50 == 47 and plan.nodes in (0, 3, len(ZONES)) and plan.groups != 0 and not plan.spares:
        return "zones"
    if seed % 25 == 21:
        return "rows"
    if seed % 25 == 23:
        return "reads"
    if seed % 25 == 24:
        return "purges"
    dice = random.Random(f"workload {seed}")
    workload = dice.choice(["registers", "service"])
    workload = "clients" if dice.random() < 0.2 else workload
    workload = "events" if dice.random() < 1 / 6 else workload
    if workload == "registers" and _has_links(plan, seed) and not plan.spares and dice.random() < 0.5:
        workload = "traffic"
    return {14: "files", 15: "sql"}.get(seed % 20, workload)


def _fitted(plan: Plan, seed: int) -> Plan:
    """Gives the workload "zones" its nodes. They cost three times as much, so a mixed campaign gives them less time."""
    if workload_of(plan, seed) != "zones":
        return plan
    return replace(
        plan, workload="zones", nodes=len(ZONES), seconds=plan.seconds / (3 if plan.workload == "mixed" else 1)
    )


def _has_links(plan: Plan, seed: int) -> bool:
    return has_links(seed) if plan.links is None else plan.links


def _links(plan: Plan, seed: int, first: int) -> Links | None:
    return links_of(seed, first + plan.spares, harsh=False) if _has_links(plan, seed) else None


#: Half of the seeds have one of these disks. With the first, a node often changes between its two ways to write (rule 93).
SLOWER_WRITES_NS: Final = [(100_000, 700_000), (500_000, 3_000_000)]

#: The groups of the faults that ``draw_for_bootstrap`` draws. Crashes come twice as often as the others.
DURING_BOOTSTRAP: Final = ("crash", "crash", "partition", "network", "disk")


def draw_for_bootstrap(dice: random.Random, nodes: int, kinds: Sequence[str]) -> list[Fault]:
    """Draws faults for the bootstrap of a cluster, which takes about 3 ms, and for its first election.

    Each fault delays the bootstrap. So the next fault comes soon after its beginning, or soon after its end.
    """
    groups = [[kind for kind in GROUPS[name] if kind in kinds] for name in DURING_BOOTSTRAP]
    groups = [group for group in groups if group]
    schedule, at = [], 0
    for _ in range(dice.randint(1, 4) if groups else 0):
        at += dice.randint(1, dice.choice([1, 3, 3, 100]) * MS)
        length = dice.randint(1, dice.choice([5, 200])) * MS
        kind = dice.choice(dice.choice(groups))
        schedule.append(Fault(at, kind, dice.randint(1, nodes), length, dice.getrandbits(16)))
        at += dice.choice([0, length])
    return schedule


def schedule_of(plan: Plan, seed: int) -> list[Fault]:
    """The faults of a seed."""
    plan, dice = _fitted(plan, seed), random.Random(seed)
    life = _life(plan, dice)
    faults = draw(random.Random(seed * 2 + 1), len(life.modes), int(plan.seconds * SECOND), plan.kinds, life.gap)
    # The faults of a service begin after the bootstrap.
    if seed % 10 == 8 and not plan.spares and workload_of(plan, seed) == "registers":
        early = draw_for_bootstrap(random.Random(f"bootstrap {seed}"), life.nodes, plan.kinds)
        faults = sorted(faults + [each for each in early if each.at < plan.seconds * SECOND], key=lambda each: each.at)
    if lease_of(seed) is not None:
        # Leases are not safe if a clock jumps ahead while no real time passes.
        faults = [fault for fault in faults if fault.kind != "jump"]
    return list(with_lost_zones(seed, faults)) if plan.workload == "zones" else faults


def run(
    plan: Plan,
    seed: int,
    schedule: Sequence[Fault] | None = None,
    inspect: Inspect | None = None,
) -> Outcome:
    """Runs one seed. ``schedule`` replaces the faults that follow from the seed.

    At the end of the run, ``inspect`` is called with the cluster and its faults, even if the run has failed. For example,
    ``inspect`` can write a timeline.
    """
    plan, begun = _fitted(plan, seed), perf_counter()
    outcome = Outcome(seed, schedule=list(schedule_of(plan, seed) if schedule is None else schedule))
    _rare_states.observe_simulations()
    reached_before = _rare_states.counts()
    collecting = gc.isenabled()
    if collecting:
        gc.collect(1)  # frees the previous run, whose objects have reached generation 1 of the collector
    gc.disable()  # during a run the collector would find little, because the cluster still needs nearly all objects
    archived = plan.workload == "archives" or (has_archive(seed) if plan.archive is None else plan.archive)
    try:
        with (
            quiet(),
            poisoning_write_sets(),
            archiving(seed) if archived else nullcontext() as archives,
        ):
            runs = {
                "registers": _run_registers,
                "archives": _run_registers,
                "traffic": _run_traffic,
                "service": _run_service,
                "files": _run_service,
                "zones": _run_service,
                "clients": _run_clients,
                "events": _run_clients,
                "sql": _run_clients,
                "rows": _run_clients,
                "reads": _run_clients,
                "purges": _run_clients,
            }
            runs[workload_of(plan, seed)](plan, outcome, inspect, archives)
            if archives is not None:
                outcome.operations.update({f"archive: {what}": count for what, count in archives.hits.items()})
    finally:
        if collecting:
            gc.enable()
    return replace(outcome, wall=perf_counter() - begun, rare_states=_rare_states.counts() - reached_before)


@contextmanager
def _recorded(outcome: Outcome, cluster: Cluster, faults: Faults, inspect: Inspect | None) -> Iterator[None]:
    """Draws the speed of the disks. Writes the counts of the run into ``outcome``, and also the error that ends the run."""
    start = cluster.now
    faults.write_ns = random.Random(f"disks {outcome.seed}").choice([faults.write_ns] * 2 + SLOWER_WRITES_NS)
    for replica in cluster.replicas:
        faults.reset_disk_speed(replica.index)
    try:
        if inspect is not None:
            cluster.world.record()
        yield
    except Exception as error:  # if an error ended the campaign, the findings of other seeds would be lost
        outcome.note_error(error)
    outcome.note_end(cluster, faults, start)
    if inspect is not None:
        inspect(cluster, faults)


def _url(archives: Archives | None) -> str | None:
    return None if archives is None else archives.url


def _count_changes(outcome: Outcome, moves: Moves | None, leases: Leases | None) -> None:
    """Adds the changes of the members and of the leases to the operations of a run."""
    if moves is not None:
        outcome.operations.update({f"membership: {what}": count for what, count in moves.hits.items()})
        outcome.operations["memberships"] += moves.versions()
    if leases is not None:
        outcome.operations["lengths of leases chosen"] += leases.chosen


def _run_service(plan: Plan, outcome: Outcome, inspect: Inspect | None, archives: Archives | None) -> None:
    seed = outcome.seed
    first = _life(plan, random.Random(seed)).nodes
    zoned = plan.workload == "zones"
    on_disk = workload_of(plan, seed) == "files" or (zoned and random.Random(f"zones on disk {seed}").random() < 0.2)
    links = _links(plan, seed, first)
    with ServiceCluster(
        seed,
        first + plan.spares,
        first,
        plan.seconds,
        outcome.schedule,
        on_disk=on_disk,
        links=links,
        archive=_url(archives),
        zones=ZONES if zoned else None,
    ) as sim:
        leases = lease_of(seed)
        moves = Operator(seed, sim.cluster, sim.faults) if plan.spares else None
        tenants = sim.random.choice([2, 3, 5] if zoned else [1, 2, 3]) if plan.groups is None else plan.groups
        service = (ZonedService if zoned else Service)(
            sim, tenants=tenants, rate=plan.rate, changing=moves is not None, leased=leases is not None
        )

        async def live() -> None:
            if archives is not None:
                archives.begin(sim.faults, plan.seconds)
            if leases is not None:
                leases.begin(sim.cluster, plan.seconds, changing=moves is not None)
            if moves is not None:
                moves.begin(plan.seconds)
            await service.run()

        with _recorded(outcome, sim.cluster, sim.faults, inspect), straining_hosts(sim.cluster), small_pages(seed):
            run_with_restore(sim, service, live())
            if archives is not None:
                archives.check(sim.replaying_code(), lambda seconds: sim.run(asyncio.sleep(seconds)))
                restore_archive(sim, service, archives)
        outcome.operations.update(service.hits + sim.connections.hits)
        _count_changes(outcome, moves, leases)


_WITH_CLIENTS: Final[dict[str, tuple[Any, type[ClientCalls | Events | SqlWriters | RowChanges | LocalReads | Purges]]]] = {
    "clients": (ClientsCluster, ClientCalls), "events": (EventsCluster, Events), "sql": (SqlCluster, SqlWriters),
    "rows": (RowsCluster, RowChanges), "reads": (ReadsCluster, LocalReads), "purges": (PurgesCluster, Purges),
}  # fmt: skip


def _run_clients(plan: Plan, outcome: Outcome, inspect: Inspect | None, archives: Archives | None) -> None:
    """Runs one of the workloads that have clients in each seed."""
    seed = outcome.seed
    first = _life(plan, random.Random(seed)).nodes
    cluster, workload = _WITH_CLIENTS[workload_of(plan, seed)]
    with (
        few_places(workload is ClientCalls and seed % 5 == 1),
        eager_clients(workload is ClientCalls and has_eager_clients(seed)),
        cluster(
            seed, first + plan.spares, first, plan.seconds, outcome.schedule, _links(plan, seed, first), _url(archives)
        ) as sim,
    ):
        moves = Operator(seed, sim.cluster, sim.faults) if plan.spares else None
        counts = [8, 12] if workload is ClientCalls and has_busy_tenants(seed) else [0, 1, 1, 2]
        groups = sim.random.choice(counts) if plan.groups is None else plan.groups
        calls = workload(sim, groups=groups, rate=plan.rate, changing=moves is not None)

        async def live() -> None:
            if archives is not None:
                archives.begin(sim.faults, plan.seconds)
            if moves is not None:
                moves.begin(plan.seconds)
            await calls.run()

        with _recorded(outcome, sim.cluster, sim.faults, inspect):
            sim.run(live())
            if archives is not None:
                archives.check(sim.replaying_code(), lambda seconds: sim.run(asyncio.sleep(seconds)))
        outcome.operations.update(calls.hits + sim.connections.hits)
        _count_changes(outcome, moves, None)


def _run_registers(plan: Plan, outcome: Outcome, inspect: Inspect | None, archives: Archives | None) -> None:
    seed = outcome.seed
    dice = random.Random(seed)
    life = _life(plan, dice)
    machines = random.Random(seed * 2 + 2)

    def factory(node: int, before: Any) -> dict[int, Registers]:
        return {
            number: machine_for(mode, machines, before[number] if before else None)
            for number, mode in enumerate(life.modes[node - 1])
        }

    brief = plan.workload == "archives"
    count = groups_of(seed) if plan.groups is None else plan.groups
    cluster = Cluster(
        factory,
        kinds={KIND: factory} if count else None,
        nodes=len(life.modes),
        first=life.nodes,
        seed=seed * 0x9E3779B1 + 1,
        direct=life.direct,
        policy=life.policy,
        node_options=Options(tuning=Tuning(scrub_rate=0 if brief else life.scrub_rate), archive=_url(archives)),
        own=_own(seed, len(life.modes), plan.spares == 0),
        on_alarm=lambda alarm: _reopen_if_asked(faults, alarm),
        parts=random.Random(f"parts {seed}").choice([None, (600, 300)]),
        links=_links(plan, seed, life.nodes),
        **life.options,
    )
    faults: Faults = AllFaults(cluster)
    workload = Workload(
        cluster, dice, clients=life.clients, keys=life.keys, rate=life.rate, machines=len(life.modes[0])
    )
    if seed % 2 == 0:
        chance = random.Random(seed * 2 + 3)
        workload.clients.extend(KeyClient(workload, number, chance) for number in range(chance.choice([1, 2, 3])))
    leases = lease_of(seed)
    if leases is not None:
        leases.begin(cluster, plan.seconds, changing=plan.spares > 0)
        workload.use_leases(leases.dice)
    moves = (Operator if count else Moves)(seed, cluster, faults) if plan.spares else None
    if moves is not None:
        moves.begin(plan.seconds)
    groups = None
    if count:
        groups = ManyGroups(
            seed,
            cluster,
            faults,
            count=count,
            machines=len(life.modes[0]),
            leased=leases is not None,
            changing=moves is not None,
        )
        groups.begin(plan.seconds)

    def ended(replica: SimReplica) -> None:
        workload.process_ended(replica)
        if groups is not None:
            groups.process_ended(replica)
        faults.ended(replica)

    cluster.when_ended(ended)
    with closing(cluster):
        with _recorded(outcome, cluster, faults, inspect):
            drifts = life.drifts if leases is None else leases.drifts(len(life.modes))
            for replica, drift in zip(cluster.replicas, drifts, strict=True):
                cluster.world.clock(replica.index, ppm=drift)
                if not replica.up:
                    faults.revive(replica)
            faults.play(outcome.schedule)
            if archives is not None:
                archives.begin(faults, plan.seconds)
            workload.start()
            cluster.run(plan.seconds)
            members = (_recovers if brief else _peace)(cluster, faults, workload, moves, groups)
            workload.check()
            if groups is not None:
                groups.check(members)
            if brief:  # parts of a large value may still be on their way
                cluster.run_until(lambda: cluster.level(members), LEVEL_WITHIN_SECONDS)
            check_tables(members)
            if archives is not None:
                code = dict.fromkeys(range(len(life.modes[0])), RestoredRegisters)
                archives.check({"": code, KIND: code}, cluster.run)
            if seed % 10 == 8 and "wipe" in plan.kinds and not brief:
                outcome.operations.update(Inits(seed).run())
        outcome.operations.update(workload.outcomes)
        outcome.operations["faults during the bootstrap"] += faults.during_bootstrap
        _count_changes(outcome, moves, leases)
        if groups is not None:
            outcome.operations.update({f"groups {what}": number for what, number in groups.hits.items()})
            for load in groups.loads.values():
                outcome.operations.update({f"in groups: {what}": n for what, n in load.outcomes.items()})


def _run_traffic(plan: Plan, outcome: Outcome, inspect: Inspect | None, archives: Archives | None) -> None:
    seed = outcome.seed
    dice = random.Random(seed)
    life = _life(plan, dice)
    nodes = len(life.modes)
    cluster = Cluster(
        lambda node, before: Registers(), nodes=nodes, seed=seed * 0x9E3779B1 + 1, direct=life.direct,
        links=links_of(seed, nodes, harsh=True), on_alarm=lambda alarm: _reopen_if_asked(faults, alarm),
        max_value=400_000, batch_bytes=400_000, segment_size=1 << 19, least_segment=0, log_budget=1 << 26, log_hold=10_000,
        node_options=Options(tuning=Tuning(scrub_rate=0), archive=_url(archives)),
    )  # fmt: skip
    faults: Faults = AllFaults(cluster)
    workload = Workload(cluster, dice, clients=life.clients, keys=life.keys, rate=life.rate)
    workload.bursts, workload.timeouts = 0, (5.0,)
    workload.paddings = 0, 0, 5000, dice.choice([20_000, 150_000])

    def ended(replica: SimReplica) -> None:
        workload.process_ended(replica)
        faults.ended(replica)

    cluster.when_ended(ended)
    with closing(cluster), _recorded(outcome, cluster, faults, inspect):
        if not cluster.run_until(lambda: cluster.leader() is not None, LEVEL_WITHIN_SECONDS):
            raise Violation(f"no first leader within {LEVEL_WITHIN_SECONDS} s: {_states(cluster.replicas)}")
        if (leases := lease_of(seed)) is not None:
            leases.begin(cluster, plan.seconds, changing=False)
            workload.use_leases(leases.dice)
        faults.play(outcome.schedule)
        if archives is not None:
            archives.begin(faults, plan.seconds)
        workload.start()
        cluster.run(plan.seconds)
        workload.stop()  # its load may be more than the thinnest link can ever carry
        living = _recovers(cluster, faults, workload, None, None)
        # A voter that has lost its log ignores proposals until it has its vote. It then fetches their values again.
        if not cluster.run_until(lambda: all(map(cluster.votes, living)), LEVEL_WITHIN_SECONDS):
            raise Violation(f"a node has no vote {LEVEL_WITHIN_SECONDS} s after all had caught up: {_states(living)}")
        cluster.run(CALM_SECONDS + round_trips(cluster, 10))
        if cluster.links:  # a single node has none
            outcome.operations.update(check_burst(cluster, dice, living))
        workload.check()
        if archives is not None:
            archives.check({"": RestoredRegisters}, cluster.run)
    outcome.operations.update(workload.outcomes)


def _reopen_if_asked(faults: Faults, alarm: Alarm) -> None:
    """Opens a node again if its alarm asks for it, as ``paxos run`` does."""
    cluster = faults.cluster
    if alarm.cause == "place-taken":
        cluster.world.call_at(cluster.now + 10 * MS, lambda: faults.reopen(cluster.replicas[alarm.node_id - 1]))


def _recovers(
    cluster: Cluster, faults: Faults, workload: Workload, moves: Moves | None, groups: ManyGroups | None
) -> list[SimReplica]:
    """Ends the faults and checks that the cluster recovers. Returns the members whose logs are not corrupt.

    Each of these members must get a result for a proposal. All of them must apply the same instances.
    """
    faults.stop()
    before = cluster.world.chosen
    if groups is not None and moves is not None:
        groups.follow()
    members = cluster.replicas if moves is None else moves.peace()
    living = [replica for replica in members if replica.log_corruption is None]
    # Nodes that have lost data get no proposal yet, because they vote only after they have caught up.
    probes = [Probe(workload, replica) for replica in living if replica.id not in faults.rotten]
    within = CHOSEN_WITHIN_SECONDS + round_trips(cluster, 30) + _backlog(cluster, living)
    if cluster.links and least_window(cluster, cluster.replicas) == 1:
        workload.stop()  # its load may be more than one instance in each round trip can carry
    if not cluster.run_until(lambda: all(p.answered or p.replica.log_corruption for p in probes), within):
        silent = ", ".join(str(probe.replica.id) for probe in probes if not probe.answered)
        chosen = cluster.world.chosen - before
        raise Violation(
            f"no proposal of node {silent} was answered within {within:g} s after the last fault "
            f"({chosen} chosen): {_states(living)}"
        )
    workload.stop()
    living = [
        replica for replica in living if replica.log_corruption is None
    ]  # a node may have found corruption in the meantime
    if not cluster.run_until(lambda: cluster.level(living), LEVEL_WITHIN_SECONDS):
        raise Violation(
            f"the nodes have not caught up {LEVEL_WITHIN_SECONDS} s after the last fault: {_states(living)}"
        )
    workload.finish()
    if groups is not None:
        groups.peace(living)
    return living


def _peace(
    cluster: Cluster, faults: Faults, workload: Workload, moves: Moves | None, groups: ManyGroups | None
) -> list[SimReplica]:
    """Like ``_recovers``. Then checks that each node can again do all that it could before the faults."""
    living = _recovers(cluster, faults, workload, moves, groups)
    _reported(cluster, living)
    _scrubbed(cluster, faults, living)

    def voters() -> list[SimReplica]:
        return living if moves is None else [replica for replica in moves.voters() if replica in living]

    def voiceless() -> list[int]:
        return [replica.id for replica in voters() if not cluster.world.votes(replica.index)]

    if not cluster.run_until(lambda: not voiceless(), LEVEL_WITHIN_SECONDS):
        raise Violation(
            f"nodes {voiceless()} have no vote {LEVEL_WITHIN_SECONDS} s after all had caught up: {_states(living)}"
        )
    healthy = [replica for replica in living if replica.log_corruption is None]
    _serves(cluster, workload, healthy)
    _makes_checkpoints(cluster, healthy)
    if groups is not None:
        groups.serve(healthy)
    for replica in voters():
        if cluster.leads(replica.id) and not _is_too_far(cluster, replica, healthy):
            # A node whose log has reached its budget begins a checkpoint at the next value. Until it has ended, this
            # node takes no proposals.
            _makes_checkpoints(cluster, healthy)
            _takes_over(cluster, workload, replica, healthy)

    if logs_over_budget(cluster, healthy) and not cluster.run_until(
        lambda: not logs_over_budget(cluster, healthy), TRIMMED_WITHIN_SECONDS
    ):
        raise Violation(logs_over_budget(cluster, healthy))

    # A node must seal its log when the log is idle. The seal is one more write, which proves that the last write with
    # records is durable (rule 13). The seal may come some seconds later, because delayed frames may still arrive and be
    # logged.
    def unsealed() -> list[int]:
        return [replica.id for replica in living if replica.up and not is_sealed(cluster.world, replica.index)]

    if not cluster.run_until(lambda: not unsealed(), SEALED_WITHIN_SECONDS):
        raise Violation(
            f"the logs of nodes {unsealed()} are not sealed {SEALED_WITHIN_SECONDS} s after the last proposal"
        )
    return [replica for replica in living if replica.log_corruption is None]


def _backlog(cluster: Cluster, replicas: Sequence[SimReplica]) -> float:
    """The seconds that the thinnest link needs for the values that some node has not applied. 0 without links."""
    if not cluster.links:
        return 0
    size = 0
    for (group, _), history in cluster.histories.items():
        applied = min((side.applied if (side := each.side(group)) else -1 for each in replicas), default=-1)
        size += sum(len(value) for values, _ in history[applied + 1 :] for value in values)
    return size / min(link.rate for link in cluster.links.values())


def _reported(cluster: Cluster, replicas: Sequence[SimReplica]) -> None:
    """Checks that each node gives up a checkpoint that hangs, and raises an alarm."""
    makers = [(replica, replica.maker, replica.group) for replica in replicas if replica.maker]
    hanging = [each for each in makers if each[1].hanging]
    for _, maker, _ in makers:  # cancel the faults that have found no child process
        maker.dies = False
        if not maker.hanging:
            maker.hangs_since = None
    if not cluster.run_until(lambda: not any(maker.hanging for _, maker, _ in hanging), HANG_SECONDS + 10):
        raise Violation(f"a checkpoint still hangs {HANG_SECONDS + 10:g} s after the last fault")
    for replica, _, group in hanging:
        # A node whose log is corrupt breaks off each other checkpoint, because it needs one for the repair.
        expected = {"checkpoint-failed", "log-corrupt"}
        if group is not None and group is replica.group and expected.isdisjoint(group.alarms.by_cause):
            raise Violation(f"a checkpoint of node {replica.id} has hung, but the node has raised no alarm")


class _Calls:
    """Calls that the nodes must answer soon, and must not refuse. ``when`` says when they are made."""

    def __init__(self, cluster: Cluster, workload: Workload, when: str) -> None:
        self._cluster = cluster
        self._workload = workload
        self._when = when
        self._waiting: list[tuple[str, SimReplica, int]] = []

    @property
    def open(self) -> int:
        return len(self._waiting)

    @staticmethod
    def _lost(call: tuple[str, SimReplica, int]) -> bool:
        """Whether the node has restored a checkpoint since the call. It then does not learn the results before it."""
        _, replica, restored = call
        return replica.restored != restored

    def begin(self, replica: SimReplica, reads: bool = False) -> None:
        name = f"a {'read' if reads else 'proposal'} at node {replica.id}"
        entry = name, replica, replica.restored

        def refused(error: PaxosError) -> None:
            if not isinstance(error, OutcomeUnknown) or not self._lost(entry):
                raise Violation(f"{name} was refused {self._when}: {error!r}")

        def done(result: object) -> None:
            if entry in self._waiting:
                self._waiting.remove(entry)

        call = Callback(done, refused)
        self._waiting.append(entry)
        value = self._workload.probe_value()
        try:
            if reads:
                replica.read(call, b"probe")
            else:
                replica.submit(call, value)
        except Refused as error:
            refused(error)

    def answered(self, seconds: float, replicas: Sequence[SimReplica]) -> None:
        """Checks that all calls end within this time from now on."""
        begun = self._cluster.now
        if self._cluster.run_until(lambda: not self._waiting, seconds):
            return
        if _truncated(replicas) and self._cluster.run_until(lambda: not self._waiting, REPEATED_WITHIN_SECONDS):
            return
        late = list(self._waiting)
        self._cluster.run_until(lambda: all(map(self._lost, self._waiting)), CHOSEN_WITHIN_SECONDS)
        took = (self._cluster.now - begun) / MS
        self._waiting.clear()
        if names := sorted({call[0] for call in late if not self._lost(call)}):
            raise Violation(f"{self._when}, {', '.join(names)} took {took:.0f} ms: {_states(replicas)}")


def _truncated(replicas: Sequence[SimReplica]) -> bool:
    """Whether a node still has to learn values that another node has deleted already, because of log_hold=0."""
    statuses = [replica.status() for replica in replicas if replica.group is not None]
    return bool(min(status.chosen for status in statuses) < max(status.first_instance for status in statuses))


def _serves(cluster: Cluster, workload: Workload, replicas: Sequence[SimReplica]) -> None:
    """Checks that each node answers proposals and reads at once while all is calm, and refuses nothing."""
    cluster.run(CALM_SECONDS)
    calls = _Calls(cluster, workload, "while all was calm")
    meter = Meter(cluster)
    for turn in range(CALLS):
        # In every other round only one node is called, because calls at the others could hide that this node sleeps.
        for replica in replicas if turn % 2 else [replicas[turn // 2 % len(replicas)]]:
            calls.begin(replica, reads=(turn // 2 // len(replicas) + replica.id) % 2 == 1)
        calls.answered(SERVED_WITHIN_SECONDS + round_trips(cluster, 2 + calls.open), replicas)
        cluster.run(turn % 8 / 500)  # the next calls begin at another time between two heartbeats
    if cluster.links:
        meter.check_elections()


def _makes_checkpoints(cluster: Cluster, replicas: Sequence[SimReplica]) -> None:
    """Checks that no earlier fault still keeps a node from making checkpoints. Its log would fill the disk."""

    def unable() -> list[int]:
        return [r.id for r in replicas if r.group is not None and not r.group.checkpoints.may_make()]

    end = cluster.now + int(MADE_WITHIN_SECONDS * SECOND)
    while unable():
        if cluster.now >= end:
            raise Violation(f"nodes {unable()} can make no checkpoints {MADE_WITHIN_SECONDS:g} s after the last fault")
        cluster.run(0.1)  # to look after each event would take longer than the events


def _is_too_far(cluster: Cluster, candidate: SimReplica, replicas: Sequence[SimReplica]) -> bool:
    """Whether a node times out before the Prepare of this candidate can reach it. Then that node may win each hand-over."""
    for each in replicas:
        link = cluster.links.get((candidate.id, each.id))
        timeout = (cluster.options | cluster.own.get(each.id, {})).get("election_min_ns", SECOND)
        if link is not None and timeout < link.round_trip / 2 * SECOND:
            return True
    return False


def _takes_over(cluster: Cluster, workload: Workload, replica: SimReplica, replicas: Sequence[SimReplica]) -> None:
    """Checks that a node can still lead. The other nodes would hide a node that never leads again.

    The nodes must also answer the proposals that are made while the leadership moves.
    """
    calls = _Calls(cluster, workload, "during a hand-over")
    for _ in range(LED_WITHIN_SECONDS * 10):
        leader = cluster.leader()
        if leader is not None and leader is not replica and leader.group is not None:
            with suppress(PaxosError):  # the node is no longer leader
                hand_over(leader.group, replica.id, Callback())
            for _ in range(4):
                for each in replicas:
                    calls.begin(each)
                cluster.run(0.001)
        if cluster.run_until(lambda: cluster.leader() is replica, 0.1 + round_trips(cluster, 8)):
            # With the smallest window and batches, each proposal needs a round trip of its own.
            calls.answered(MOVED_WITHIN_SECONDS + round_trips(cluster, 4 + calls.open), replicas)
            return
    raise Violation(f"node {replica.id} cannot take over the leadership within {LED_WITHIN_SECONDS} s when all is calm")


def _scrubbed(cluster: Cluster, faults: Faults, replicas: Sequence[SimReplica]) -> None:
    """Checks that the scrubs have found and repaired all corruption on running nodes, and have raised no false alarms."""
    if not cluster.node_options.tuning.scrub_rate:
        return
    for replica in replicas:
        corruption = replica.runtime.status(replica.group).scrub_corruptions if replica.group is not None else 0
        if corruption and replica.id not in faults.rotten and not faults.hits["read-fails"]:
            raise Violation(f"the scrub of node {replica.id} reports corruption, but no fault has corrupted this node")

    def rotten() -> list[int]:
        found = [replica for replica in replicas if replica.id in faults.rotten and replica.up]
        return [r.id for r in found if recover(log_bytes(cluster.world, r.index)).outcome not in ("good", "torn")]

    for _ in range(SCRUBBED_WITHIN_SECONDS):
        if not rotten():
            return
        cluster.run(1.0)
    raise Violation(
        f"the logs of nodes {rotten()} are still corrupt on disk {SCRUBBED_WITHIN_SECONDS} s after the last fault"
    )


def _states(replicas: Sequence[SimReplica]) -> str:
    return "; ".join(
        f"node {r.id} is down ({r.error})"
        if r.group is None
        else f"node {r.id}: {r.status().role}, leader {r.group.leadership.leader_id}, chosen {r.status().chosen}, "
        f"applied {r.group.applied}"
        for r in replicas
    )


def shrink(plan: Plan, outcome: Outcome) -> Outcome:
    """Looks for a run of the same seed that fails with fewer faults in less time."""

    def fails(schedule: Sequence[Fault], plan: Plan = plan) -> Outcome | None:
        found = run(plan, outcome.seed, schedule)
        return found if found.violation is not None else None

    best = fewest(outcome.schedule, fails) or outcome
    # Try a shorter run, which ends soon after the last fault.
    last = max((fault.at + fault.length for fault in best.schedule), default=0) / SECOND + 1
    return (fails(best.schedule, replace(plan, seconds=last)) if last < plan.seconds else None) or best
