"""The links of the simulator: they cost the time that a user has asked for, and they behave like TCP."""

import random
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from marks import long_cases
from paxos import ConfigError
from paxos.testing import Link, SimCluster, Violation, simulate
from paxos.testing.cluster import Cluster
from paxos.testing.simlinks import each_direction
from simulation.runner import Plan, run
from simulation.sites import has_links
from simulation.traffic import Loop, Meter, check_burst
from simulation.workload import Registers

pytestmark = pytest.mark.slow


async def seconds_of_a_write(sim: SimCluster, size: int) -> float:
    await sim.sleep(3)
    leader, begun = sim.leader(), sim.now
    assert leader is not None
    await leader.propose(b"set:k:v:" + bytes(size))
    return sim.now - begun


@pytest.mark.parametrize(
    ("link", "size", "seconds"),
    [(Link(), 0, 0), (Link(round_trip=0.08), 0, 0.08), (Link(rate=1_000_000), 60_000, 0.06)],
)
def test_a_write_takes_a_round_trip_and_its_time_on_the_wire(link: Link, size: int, seconds: float) -> None:
    @simulate(Registers, seeds=1, faults="none", links=link)
    async def write(sim: SimCluster) -> None:
        assert seconds < await seconds_of_a_write(sim, size) < seconds + 0.005
        assert size < max(sim.cluster.carried().values()) < size + 30_000

    write()


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    links = Link(round_trip=0.02, rate=1_000_000)
    sizes: dict[str, Any] = {"max_value": 400_000, "segment_size": 1 << 19}
    with closing(Cluster(lambda node, before: Registers(), links=links, **sizes)) as cluster:
        cluster.run(3)
        yield cluster


@pytest.mark.parametrize(("seconds", "holds"), [(4.5, True), (5.5, False)])
def test_a_partition_stalls_a_connection_and_then_breaks_it(cluster: Cluster, seconds: float, holds: bool) -> None:
    leader = cluster.leader()
    assert leader is not None
    other = cluster.replicas[leader.index - 1]
    before = cluster.carried()[leader.id, other.id]
    cluster.cut([leader], [other], both=False)
    cluster.run(seconds)
    assert cluster.carried()[leader.id, other.id] == before
    assert leader.status().peers[other.id] == holds
    cluster.world.heal()
    assert Loop(other, size=100_000).finish().slowest() < 1.5


def test_lost_packets_delay_frames_and_keep_their_order(cluster: Cluster) -> None:
    before = cluster.world.counts()
    cluster.set_links(Link(round_trip=0.02, loss=0.05))
    assert Loop(cluster.replicas[0], size=300_000).finish().slowest() > 0.22
    assert all(cluster.world.counts()[name] == before[name] for name in ("lost", "refused"))


def test_the_checkers_find_copies_elections_and_slow_reads(cluster: Cluster) -> None:
    meter, leader = Meter(cluster), cluster.leader()
    assert leader is not None
    Loop(leader, size=50_000, callers=2).finish()
    with pytest.raises(Violation, match="needed only 75,000"):
        meter.check_bytes(75_000)
    cluster.world.network(delay=(30_000_000, 30_000_000))
    with pytest.raises(Violation, match="has held up calls"):
        check_burst(cluster, random.Random(0), cluster.replicas)
    cluster.crash(leader)
    cluster.run(2)
    with pytest.raises(Violation, match="has begun an election"):
        meter.check_elections()


@pytest.mark.parametrize("seeds", [2, *long_cases(40)])
def test_lives_with_traffic_pass_and_their_bursts_are_checked(seeds: int) -> None:
    plan = Plan(nodes=0, seconds=4, workload="traffic")
    outcomes = [run(plan, seed) for seed in range(seeds)]
    assert {each.seed: each.violation for each in outcomes if each.violation} == {}
    assert sum(each.operations["bursts checked"] for each in outcomes) >= 0.8 * seeds
    assert run(plan, 0).hash == outcomes[0].hash


@pytest.mark.parametrize("workload", ["registers", *long_cases("service", "clients", "events", "files", "sql")])
def test_each_workload_has_links_in_a_part_of_its_seeds(workload: str) -> None:
    outcome = run(Plan(seconds=2, workload=workload, links=None), next(filter(has_links, range(20))))
    assert outcome.violation is None
    assert outcome.world["lives with links"] == 1


def test_a_pair_holds_for_both_directions_unless_both_are_named() -> None:
    far, thin = Link(round_trip=0.1), Link(rate=10_000)
    assert each_direction({(1, 2): far, (1, 3): far, (3, 1): thin}, 3) == {
        (1, 2): far, (2, 1): far, (1, 3): far, (3, 1): thin, (2, 3): Link(), (3, 2): Link(),
    }  # fmt: skip


@pytest.mark.parametrize("links", [0.04, {(1, 4): Link()}, {(1, 1): Link()}, {1: Link()}, {(1, 2): 0.04}])
def test_wrong_links_are_refused_before_the_test_runs(links: Any) -> None:
    with pytest.raises(ConfigError, match="pairs of the nodes 1 to 3"):
        simulate(Registers, links=links)


@pytest.mark.parametrize(("name", "value"), [("round_trip", 40), ("rate", 10), ("loss", 2), ("rate", "1M")])
def test_numbers_in_other_units_are_refused(name: str, value: Any) -> None:
    with pytest.raises(ConfigError, match=f"{name}={value!r}"):
        Link(**{name: value})
