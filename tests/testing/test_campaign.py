"""Whole nodes in the simulated world: campaigns, single schedules, and a check that a seed determines everything."""

import os
import subprocess
import sys
from collections import Counter
from contextlib import closing
from random import Random

import pytest
from model_checking._memory_disk import MemoryDisk

from calls import Call, leader_of
from marks import long_cases, nightly
from model_checking._sim_access import is_sealed
from paxos import Leader
from paxos.errors import ConfigError, StorageError
from paxos.group.checkpoints.manifest import Manifest
from paxos.testing._sim import World
from paxos.testing.cluster import MS, SECOND, Cluster, Diverged, SimReplica, Violation
from paxos.testing.faults import ENDS, GROUPS, KINDS, Fault, Faults
from simulation import logs
from simulation.runner import Outcome, Plan, run, schedule_of, shrink
from simulation.workload import Probe, Registers, Workload
from sources import TOP

pytestmark = pytest.mark.slow

# The checked build is many times slower.
CHECKED = bool(os.environ.get("PAXOS_DEBUG"))


# ---- campaigns ----


@pytest.mark.parametrize(("first", "seeds"), [(0, 1), *long_cases((1, 9), (10, 100)), *nightly((110, 100), (210, 100))])
def test_random_faults_violate_no_guarantee(first: int, seeds: int) -> None:
    """Runs clusters under random faults. ``make simulate`` runs more of them."""
    plan = Plan(nodes=0)
    total = Outcome()
    for seed in range(first, first + seeds):
        outcome = run(plan, seed)
        assert outcome.violation is None, f"make simulate ARGS='--seeds {seed} --nodes mixed': {outcome.violation}"
        total.add(outcome)
    # Otherwise nothing was tested.
    assert total.seconds > 29 * seeds
    assert total.chosen > 300 * seeds
    assert total.elections > 5 * seeds
    assert total.world["overlapped"] > 100 * seeds
    assert total.operations["answered"] > 200 * seeds
    if seeds >= 100:
        assert set(total.faults) == set(KINDS)
        assert min(total.faults.values()) > seeds // 5
        assert all(total.operations[name] for name in ("unknown", "refused", "of bursts"))
        assert all(
            total.world[name]
            for name in ("torn", "dropped", "lost", "duplicated", "corrupted", "late", "refused", "silenced")
        )


@pytest.mark.long
@pytest.mark.parametrize("seed", [18, 31, 36])
def test_a_checkpoint_that_hangs_holds_up_no_writes(seed: int) -> None:
    """The leader's log has reached its budget in these seeds."""
    outcome = run(Plan(nodes=0, seconds=10, kinds=GROUPS["checkpoint"]), seed)
    assert outcome.violation is None
    assert outcome.faults["checkpoint-hangs"]


@pytest.mark.long
def test_the_campaign_makes_no_group_without_a_majority_of_logs() -> None:
    """With this seed, one of three voters loses its log, and then another one begins to leave."""
    plan = Plan(nodes=0, seconds=9, spares=3, groups=None, workload="mixed", links=None, archive=None)
    assert run(plan, 140832036).violation is None


@pytest.mark.long
@pytest.mark.parametrize("kind", GROUPS["configuration"])
def test_a_wrong_configuration_of_some_nodes_violates_no_guarantee(kind: str) -> None:
    outcome = run(Plan(nodes=0, seconds=10, kinds=(kind,)), 3)
    assert outcome.violation is None
    assert outcome.faults[kind]
    assert outcome.world["astray"] or kind == "clone"


@pytest.mark.long
@pytest.mark.parametrize(
    ("first", "seeds"), [(0, 20 if CHECKED else 50), pytest.param(50, 550, marks=pytest.mark.long)]
)
def test_simulated_logs_survive_crashes_and_corruption(first: int, seeds: int) -> None:
    happened: Counter[str] = Counter()
    for seed in range(first, first + seeds):
        outcome = logs.run(seed)
        assert outcome.violation is None, f"seed {seed}: {outcome.violation}"
        happened += outcome.happened
    assert all(
        happened[what] > seeds // 10
        for what in (
            "started",
            "killed",
            "power lost",
            "ended in start",
            "recycled",
            "flipped",
            "corruption found",
            "read back",
        )
    )


# ---- a seed determines everything ----

PRINT_HASHES = """
import sys
from simulation.runner import Plan, run
for seed in (3, 4):
    outcome = run(Plan(nodes=0, seconds=8), seed)
    print(f"{outcome.hash:016x}", outcome.events, outcome.chosen, sorted(outcome.faults.items()))
"""


@pytest.mark.long
def test_a_seed_gives_the_same_run_under_any_hash_seed() -> None:
    seen = set()
    for hash_seed in ("0", "1", "4242"):
        environment = dict(os.environ, PYTHONHASHSEED=hash_seed)
        child = subprocess.run(
            [sys.executable, "-c", PRINT_HASHES],
            env=environment,
            cwd=TOP / "tests",
            capture_output=True,
            text=True,
            check=True,
        )
        seen.add(child.stdout)
    (printed,) = seen
    one, other = printed.splitlines()
    assert one != other


def test_a_seed_gives_the_same_timeline_twice() -> None:
    from paxos.testing.trace import events

    def trace() -> list[object]:
        kept: list[object] = []
        run(Plan(seconds=3), 5, inspect=lambda cluster, faults: kept.extend(events(cluster, faults)))
        return kept

    first = trace()
    assert len(first) > 500
    assert first == trace()


def test_schedules_contain_only_the_requested_faults() -> None:
    assert schedule_of(Plan(kinds=()), 1) == []
    quiet = run(Plan(kinds=(), seconds=5), 1)
    assert quiet.violation is None
    assert quiet.faults == {}
    assert quiet.operations["unknown"] == 0  # a small queue may still refuse a burst
    assert quiet.operations["answered"] + quiet.operations["read"] > 50


# ---- single schedules ----


@pytest.fixture
def make_registers(request: pytest.FixtureRequest) -> object:
    def make(seed: int, nodes: int = 3, **options: object) -> Cluster:
        cluster = Cluster(lambda node, before: Registers(), nodes=nodes, seed=seed, **options)
        request.addfinalizer(cluster.close)
        return cluster

    return make


def write(replica: SimReplica, value: bytes, seconds: float) -> None:
    call = Call(replica, value, seconds)
    assert replica.cluster.run_until(call.done, seconds)
    assert call.error is None


def test_a_round_trip_longer_than_the_resend_time_still_elects_a_leader(make_registers) -> None:  # type: ignore[no-untyped-def]
    """A Prepare is sent again every 100 ms. Answers that take 140 to 280 ms must still count."""
    cluster = make_registers(5)
    cluster.world.network(delay=(70 * MS, 140 * MS))
    assert cluster.run_until(lambda: cluster.leader() is not None, 60)
    write(cluster.replicas[0], b"set:k:v:", 20)


def test_a_node_without_a_link_to_the_leader_gets_its_value_chosen(make_registers) -> None:  # type: ignore[no-untyped-def]
    """Rule 6, with a partial partition: the third node reaches both others. While the cut-off node has nothing to
    propose, it starts no election."""
    cluster = make_registers(6)
    leader = leader_of(cluster)
    cut = cluster.replicas[leader.id % 3]
    cluster.run(1)
    cluster.cut([leader], [cut])
    ballots = cluster.world.ballots
    cluster.run(5)
    assert cluster.world.ballots == ballots
    assert cluster.leader() is leader
    write(cut, b"set:k:mine:", 8)
    # Now the first leader is the node without a link to the leader, as soon as it has learned of the new one.
    assert cluster.run_until(lambda: leader.status().role != "leader", 2)
    write(leader, b"set:k:mine,too:", 8)


def test_a_cluster_works_without_a_minority_of_its_nodes(make_registers) -> None:  # type: ignore[no-untyped-def]
    cluster = make_registers(7, 5)
    leader = leader_of(cluster)
    cluster.crash(leader)
    cluster.crash(cluster.replicas[leader.id % 5], power=True)
    assert cluster.run_until(lambda: cluster.leader() is not None, 3)
    write(next(replica for replica in cluster.replicas if replica.up), b"set:k:on we go:", 5)


def test_no_answered_value_is_lost_when_all_nodes_lose_power(make_registers) -> None:  # type: ignore[no-untyped-def]
    cluster = make_registers(8)
    leader_of(cluster)
    answered = []
    for turn in range(30):
        calls = [Call(replica, b"set:k%d:%d:" % (replica.id, turn)) for replica in cluster.replicas]
        cluster.run((turn * 37 % 400 + 20) / 1000)
        answered += [call.result for call in calls if call.result is not None]
        for replica in cluster.replicas:
            cluster.crash(replica, power=True)
        for replica in cluster.replicas:
            assert replica.start()
    assert len(answered) > 20
    assert cluster.run_until(cluster.level, 20)
    applied = [result for _, results in cluster.history for result in results]
    assert all(result in applied for result in answered)


def test_a_leader_with_a_hanging_disk_is_replaced(make_registers) -> None:  # type: ignore[no-untyped-def]
    cluster = make_registers(9)
    leader = leader_of(cluster)
    cluster.world.disk(leader.index, hang=20 * SECOND)
    others = [replica for replica in cluster.replicas if replica is not leader]
    Call(leader, b"set:k:stuck:")
    assert cluster.run_until(lambda: any(replica.status().role == "leader" for replica in others), 5)
    write(others[0], b"set:k:goes on:", 5)


def test_a_leader_with_stuck_python_steps_down_only_above_stuck_limit(make_registers) -> None:  # type: ignore[no-untyped-def]
    """Below stuck_limit (15 s) nothing happens. Above it the leader steps down."""
    cluster = make_registers(10)
    leader = leader_of(cluster)
    cluster.run(1)
    ballots = cluster.world.ballots
    cluster.world.pause_python(leader.index, True)
    cluster.run(14)
    assert cluster.world.ballots == ballots
    assert leader.status().role == "leader"
    cluster.run(5)
    assert leader.status().role != "leader"
    write(cluster.replicas[leader.id % 3], b"set:k:v:", 5)


def test_a_follower_ahead_of_the_cluster_stops_when_its_proposal_is_chosen() -> None:
    """Rule 16: node 3 was given the state of another cluster, which claims 40 instances that were never chosen here.
    Its own proposal is chosen in one of them, which is proof."""

    def machine(node: int, before: Registers | None) -> Registers:
        registers = Registers()
        if node == 3:
            registers.instance = 40
        return registers

    with closing(Cluster(machine, seed=5)) as cluster:
        assert leader_of(cluster).id != 3, "as leader it would have noticed by itself"
        cluster.run(2)
        Call(cluster.replicas[2], b"set:k:v:")
        with pytest.raises(Violation, match=r"node 3 stopped applying: .*has applied instance 40"):
            cluster.run(10)


# ---- rare cases ----


@pytest.mark.long
def test_a_log_opens_after_a_crash_while_its_torn_end_was_erased() -> None:
    """The write that ends a segment is torn: its records are on disk, but its padding is what the recycled file held before.
    Recovery erases the torn write, but the power fails after only the padding is zeroed. The write then looks complete, so the
    next segment must still be there."""
    from paxos.errors import CorruptLog, StorageError
    from paxos.native.log._segments import LogStore

    torn_twice = 0
    for seed in range(40 if CHECKED else 400):
        dice = Random(seed)
        disk = MemoryDisk(seed * 7919 + 1)
        log = LogStore(disk.folder(), 1, segment_size=65536)
        number = 0
        while log.position[0] < 8:
            number += 1
            log.append(6, 0, number, dice.randbytes(dice.randrange(3500)))
            if dice.random() < 0.5:
                log.flush()
            if log.counters()["segments"] > 2:
                log.recycle(log.position[0] - log.counters()["segments"] + 1)
        while log.position[1] < 65536 - 2 * 4096:
            number += 1
            log.append(6, 0, number, dice.randbytes(100))
            log.flush()
        log.append(6, 0, number + 1, dice.randbytes(300))
        disk.die(3)  # the new segment is ready, and the process ends in the write that closes the old one
        with pytest.raises(StorageError):
            log.append(6, 0, number + 2, bytes(40000))
        log.close()
        disk.ended(True)
        disk.die(6 if seed % 2 else 5)
        try:
            LogStore(disk.folder(), 1, segment_size=65536).close()
        except CorruptLog:
            raise
        except StorageError:
            torn_twice += 1
        disk.ended(True)
        LogStore(disk.folder(), 1, segment_size=65536).close()
    assert torn_twice > 10


def test_a_spare_segment_whose_sync_failed_is_not_used() -> None:
    """The sync of a spare segment fails, so its zeros do not reach the disk. The process ends before it can remove the file.
    The next start finds the file complete in the page cache, and another sync has no effect. As a segment, it would be too
    short after a power loss, which counts as corruption."""
    from paxos.errors import StorageError
    from paxos.native.log._segments import LogStore

    disk = MemoryDisk(3)
    log = LogStore(disk.folder(), 1, segment_size=65536)
    disk.fail()
    disk.die(2)  # the process ends with the failing sync, so the file is not removed
    assert not log.make_spare()
    log.close()
    disk.ended(False)
    log = LogStore(disk.folder(), 1, segment_size=65536)
    for number in range(1, 30):
        log.append(6, 0, number, bytes(3000))
        log.flush()
    assert log.position[0] > 1
    log.close()
    disk.ended(True)
    log = LogStore(disk.folder(), 1, segment_size=65536)
    assert [instance for _, kind, _, instance, _ in log.replay if kind == 6] == list(range(1, 30))
    log.close()
    with pytest.raises(StorageError, match="closed"):
        log.flush()


# ---- the checks find what they look for ----


def test_the_checkers_of_state_machines_and_leaders_object(make_registers) -> None:  # type: ignore[no-untyped-def]
    cluster = make_registers(1, own={3: {"priority": 0}})
    write(leader := leader_of(cluster), b"set:k:v:", 10)
    machine = leader.group.checkpoints._state.by_id[0]
    last, version = machine.applied, leader.leaders[0].version
    machine.restored(last - 1)
    machine._pinned(print)
    for words, check, *arguments in (
        (
            f"Registers: replicas differ at instance {last}.*results",
            cluster.compare,
            machine,
            last,
            cluster.history[last][0],
            [],
        ),
        ("differ.*values", cluster.compare, machine, last, [], []),
        ("no node has applied", cluster.compare, machine, last + 2, [], []),
        ("after instance", machine.apply_batch, last + 1, []),
        ("into a checkpoint that ends", machine.snapshot, None),
        ("during its snapshot", machine.restore, None),
        ("priority=0", cluster._reigns, leader, 0, Leader(3, version + 1)),
        ("another node has named", cluster._reigns, leader, 0, Leader(3 - leader.id, version)),
        ("goes back", cluster._reigns, leader, 0, Leader(1, 0)),
    ):
        with pytest.raises((Violation, Diverged), match=words):
            check(*arguments)


def test_wrong_answers_to_clients_are_found(make_registers) -> None:  # type: ignore[no-untyped-def]
    cluster = make_registers(3)
    workload = Workload(cluster, Random(1), clients=1, keys=1, rate=10)
    call = Call(leader_of(cluster), b"set:k:1:")
    assert cluster.run_until(call.done, 10)
    instance = call.result[0]  # type: ignore[index]
    workload.told.append((b"set:k:1:", (instance, None)))
    workload.applied.append(b"set:k:1:")
    workload.reads[0, instance].append((b"k", b"1"))
    workload.check()
    for noted, wrong, words in (
        (workload.told, (b"set:k:1:", (instance + 1, None)), "was reported for"),
        (workload.told, (b"set:k:2:", (instance, None)), "whose only result was None"),
        (workload.applied, b"set:k:2:", "never applied"),
        (workload.refused, b"set:k:1:", "reported as refused, but applied"),
        (workload.reads[0, instance], (b"k", None), "returned None, but after instance"),
    ):
        noted.append(wrong)  # type: ignore[attr-defined]
        with pytest.raises(Violation, match=words):
            workload.check()
        noted.pop()  # type: ignore[attr-defined]
    assert cluster.run_until(Call(leader_of(cluster), b"set:k:1:").done, 10)
    with pytest.raises(Violation, match="applied twice"):
        workload.check()


def test_a_value_acknowledged_without_a_majority_is_found(make_registers) -> None:  # type: ignore[no-untyped-def]
    cluster = make_registers(2)
    leader_of(cluster)
    cluster.world.acknowledged(cluster.world.chosen + 5)
    with pytest.raises(Violation, match="no node knows to be chosen"):
        cluster.run(1)


def test_a_schedule_is_shrunk_to_the_faults_that_matter(monkeypatch: pytest.MonkeyPatch) -> None:
    from simulation import runner

    def fake_run(plan: Plan, seed: int, schedule: object = None, inspect: object = None) -> Outcome:
        faults = list(schedule or [])  # type: ignore[call-overload]
        wrong = {f.number for f in faults} >= {3, 11}
        return Outcome(seed, violation="both are in it" if wrong else None, schedule=faults)

    monkeypatch.setattr(runner, "run", fake_run)
    full = [Fault(n * SECOND, "kill", 1, MS, n) for n in range(20)]
    best = shrink(Plan(), Outcome(1, violation="both are in it", schedule=full))
    assert [fault.number for fault in best.schedule] == [3, 11]


def test_a_node_that_gets_no_answers_is_found(make_registers) -> None:  # type: ignore[no-untyped-def]
    """The other nodes continue, but this node gets no answers."""
    cluster = make_registers(4)
    leader_of(cluster)
    workload = Workload(cluster, Random(1), clients=1, keys=1, rate=10)
    probes = [Probe(workload, replica) for replica in cluster.replicas]
    cluster.cut([cluster.replicas[2]], cluster.replicas[:2])
    assert not cluster.run_until(lambda: all(probe.answered for probe in probes), 5)
    cluster.world.heal()
    assert cluster.run_until(lambda: all(probe.answered for probe in probes), 10)


def test_a_process_may_end_itself_only_if_a_fault_permits_it(  # type: ignore[no-untyped-def]
    make_registers, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = make_registers(15)
    cluster.on_ended = Faults(cluster).ended
    leader = leader_of(cluster)
    cluster.world.disk(leader.index, fails=True)
    Call(leader, b"set:k:1:")
    cluster.run(3)
    assert leader.up, "the node was started again"
    assert cluster.world.run_number(leader.index) == 2
    monkeypatch.setitem(ENDS, "writing the log failed", ())
    cluster.world.disk(leader.index, fails=True)
    Call(leader, b"set:k:2:")
    with pytest.raises(Violation, match=f"node {leader.id} ended, but no fault permits this: writing the log failed"):
        cluster.run(3)


def test_checkpoints_are_fast_again_after_the_last_fault(make_registers) -> None:  # type: ignore[no-untyped-def]
    """A leader whose log is full takes no values during a checkpoint. So a slow one would delay calls in the calm phase."""
    cluster = make_registers(3)
    assert cluster.run_until(Call(leader_of(cluster), b"set:k:v:").done, 10)
    faults = Faults(cluster)
    faults.play([Fault(0, "checkpoint-slow", 1, 2000 * MS)])
    cluster.run(0.1)
    maker = cluster.replicas[0].maker
    assert maker.takes
    faults.stop()
    assert not maker.takes


def test_faults_restart_the_nodes_that_they_stop(make_registers) -> None:  # type: ignore[no-untyped-def]
    cluster = make_registers(12)
    faults = Faults(cluster)
    cluster.on_ended = faults.ended
    faults.play(
        [
            Fault(SECOND, "kill-all", 1, 100 * MS),
            Fault(3 * SECOND, "wipe", 2, MS),
            Fault(3 * SECOND + 20 * MS, "flip", 3, MS),
        ]
    )
    cluster.run(2)
    assert all(replica.up and cluster.world.run_number(replica.index) == 2 for replica in cluster.replicas)
    cluster.run(8)
    assert faults.hits == {"kill-all": 1, "wipe": 1}, "a minority may lose its data at a time, and no more"
    assert cluster.run_until(lambda: cluster.level() and cluster.world.votes(1), 20), (
        "the node with the emptied disk recovers"
    )
    faults.play([Fault(SECOND, "flip", 3, MS)])
    cluster.run(2)
    assert faults.hits["flip"] == 1, "after that another node may lose its data"


def test_the_simulation_refuses_impossible_arguments() -> None:
    with pytest.raises(ValueError, match="1 to 31 nodes"):
        World(0, 1)
    world = World(2, 1)
    with pytest.raises(IndexError, match="no node with index 4"):
        world.crash(4)  # two more machines are for copies
    with pytest.raises(ValueError, match="never goes back"):
        world.clock(0, jump=-1)
    world.close()
    with pytest.raises(ConfigError, match="window"):
        Cluster(lambda node, before: Registers(), window=0)


def test_no_checkpoint_is_made_while_one_state_machine_is_ahead(request: pytest.FixtureRequest) -> None:
    """A durable state machine starts with more instances than the log knows to be chosen. Another one in the same group starts
    empty. After the restore of a checkpoint of both, the first one would get an instance twice."""

    def machines(node: int, before: dict[int, Registers] | None) -> dict[int, Registers]:
        return {0: before[0] if before else Registers(), 1: Registers()}

    cluster = Cluster(machines, seed=11)
    request.addfinalizer(cluster.close)
    node = next(r for r in cluster.replicas if r is not leader_of(cluster))
    for number in range(20):  # one by one, so that each write of the log says what was chosen before
        assert cluster.run_until(Call(leader_of(cluster), b"add:k:%d:" % number).done, 10)
    assert cluster.run_until(cluster.level, 10)
    for replica in cluster.replicas:
        cluster.crash(replica)
    # Alone the node cannot know that the last instances are chosen.
    assert node.start()
    durable = node.machine[0].instance  # type: ignore[index]
    assert cluster.run_until(lambda: node.group.applied >= 0 and node.group.applier.chain is not None, 10)  # type: ignore[union-attr]
    assert node.group is not None
    assert node.group.applied < durable

    def checkpoint() -> tuple[object, BaseException | None]:
        told: list[tuple[object, BaseException | None]] = []
        assert node.group is not None
        node.group.checkpoints.make(lambda manifest, error: told.append((manifest, error)))
        assert cluster.run_until(lambda: bool(told), 10)
        return told[0]

    manifest, error = checkpoint()
    assert manifest is None
    assert isinstance(error, StorageError)
    assert "no common state yet" in str(error)
    for replica in cluster.replicas:
        if replica is not node:
            replica.start()
    assert cluster.run_until(lambda: cluster.level() and node.group is not None and node.group.applied >= durable, 30)
    manifest, error = checkpoint()
    assert error is None
    assert manifest is not None


def test_the_first_write_after_a_start_is_sealed(make_registers) -> None:  # type: ignore[no-untyped-def]
    """A start writes an IDENTITY record, which may be the last write of the log. Without a seal, corruption there would look
    like a torn write, and the restart count would be used again."""
    cluster = make_registers(13)
    assert cluster.run_until(Call(leader_of(cluster), b"add:k:1:").done, 10)

    def sealed() -> bool:
        return all(is_sealed(cluster.world, replica.index) for replica in cluster.replicas)

    assert cluster.run_until(lambda: cluster.level() and sealed(), 10)
    node = next(replica for replica in cluster.replicas if replica is not leader_of(cluster))
    cluster.cut([node], [replica for replica in cluster.replicas if replica is not node])
    cluster.crash(node)
    assert node.start()
    assert not sealed()
    assert cluster.run_until(sealed, 10)


def test_an_installed_checkpoint_drops_older_values_from_memory(make_registers) -> None:  # type: ignore[no-untyped-def]
    """A node that waits for a checkpoint keeps newly chosen values in memory. Then it is cut off until only a much later
    checkpoint helps. It must not take the next value for the successor of those in memory."""
    cluster = make_registers(14)

    def write(values: int) -> None:
        for number in range(values):
            assert cluster.run_until(Call(leader_of(cluster), b"add:k:%d:" % number).done, 10)

    def checkpoint(replica: SimReplica) -> int:
        told: list[Manifest] = []
        assert replica.group is not None
        replica.group.checkpoints.make(lambda manifest, error: told.append(manifest))
        assert cluster.run_until(lambda: bool(told), 10)
        assert cluster.run_until(lambda: replica.status().first_instance == told[0].instance, 10)
        return told[0].instance

    write(5)
    assert cluster.run_until(cluster.level, 10)
    node = next(replica for replica in cluster.replicas if replica is not leader_of(cluster))
    others = [replica for replica in cluster.replicas if replica is not node]
    node.group.checkpoints.store.remove(checkpoint(node))
    cluster.crash(node)
    for other in others:
        other.group.checkpoints.supported = False
    assert node.start()
    write(5)
    assert cluster.run_until(lambda: node.status().chosen == leader_of(cluster).status().chosen, 10)
    assert node.group.state.needs_checkpoint
    cluster.cut([node], others)
    write(20)
    assert cluster.run_until(lambda: cluster.level(others), 10)
    for other in others:
        other.group.checkpoints.supported = True
        assert checkpoint(other) > node.status().chosen
    cluster.world.heal()
    assert cluster.run_until(lambda: node.group.checkpoints.installed == 1, 30)
    write(5)
    assert cluster.run_until(cluster.level, 10)


def test_faults_hit_the_bootstrap() -> None:
    outcomes = [run(Plan(nodes=0, seconds=0.5), seed) for seed in (8, 18, 28)]
    assert [outcome.violation for outcome in outcomes] == [None] * 3
    assert sum(outcome.operations["faults during the bootstrap"] for outcome in outcomes) > 0
