"""Overload: the leader at once refuses proposals that would wait too long, and handles the others as fast as before.

All times are simulated.
"""

import asyncio
from collections.abc import Iterator
from contextlib import closing

import pytest

import paxos
from archives import Notes
from marks import long_cases
from paxos import Tuning
from paxos.errors import NotAvailable
from paxos.testing import SimCluster
from paxos.testing.cluster import MS, SECOND, Cluster, SimReplica
from paxos.testing.simlinks import Link
from simulation.workload import Registers

pytestmark = pytest.mark.slow

MAX_WAIT = 200 * MS


class Load:
    """Proposes at the leader, and keeps the outcomes."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        leader = cluster.leader()
        assert leader is not None
        self.leader: SimReplica = leader
        self.number = 0
        self.waits: list[int] = []
        self.refused: list[float] = []
        self.again = False
        self.cut_off = False

    def propose(self) -> None:
        self.number += 1
        try:
            self.leader.submit(Call(self), b"set:k1:%d:" % self.number, 60.0)
        except paxos.Overloaded as error:
            self.refused.append(error.expected_wait or 0.0)

    def at_rate(self, rate: float, seconds: float) -> None:
        """Proposes so many values a second, whatever their outcome."""
        end = self.cluster.now + int(seconds * SECOND)
        due = 0.0

        def step() -> None:
            nonlocal due
            due += rate / 1000
            while due >= 1:
                due -= 1
                self.propose()
            if self.cluster.now < end:
                self.cluster.world.call_at(self.cluster.now + MS, step)

        step()
        self.cluster.run(seconds)


class Call:
    """One proposal."""

    def __init__(self, load: Load) -> None:
        self.load = load
        self.begun = load.cluster.now
        self.settled = False

    def done(self) -> bool:
        return self.settled

    def set_result(self, result: object, /) -> None:
        self.settled = True
        self.load.waits.append(self.load.cluster.now - self.begun)
        if self.load.again:
            self.load.propose()

    def set_exception(self, error: BaseException, /) -> None:
        self.settled = True
        assert self.load.cut_off, f"an accepted proposal must succeed: {error!r}"
        assert isinstance(error, paxos.OutcomeUnknown)


@pytest.fixture
def load() -> Iterator[Load]:
    """Three nodes whose disks take 10 ms for a write. An instance holds ten values, and one instance is in flight."""
    cluster = Cluster(lambda node, before: Registers(), seed=1, window=1, batch_values=10, max_wait_ns=MAX_WAIT)
    try:
        assert cluster.run_until(lambda: cluster.leader() is not None, 20)
        for replica in cluster.replicas:
            cluster.world.disk(replica.index, low=9 * MS, high=11 * MS)
        yield Load(cluster)
    finally:
        cluster.close()


def peak(load: Load) -> float:
    """Values per second while the leader always has as many proposals as it can finish within one max_wait."""
    load.again = True
    for _ in range(100):
        load.propose()
    load.cluster.run(1.0)
    before = len(load.waits)
    load.cluster.run(4.0)
    load.again = False
    found = (len(load.waits) - before) / 4.0
    load.cluster.run(2.0)
    assert not load.refused, "these proposals wait for less than max_wait"
    load.waits.clear()
    return found


def cut_off(load: Load) -> tuple[float, int]:
    """Cuts the leader off and proposes for a while at the peak rate. Returns that rate and the number of waiting
    proposals."""
    rate = peak(load)
    load.cluster.cut([load.leader], [replica for replica in load.cluster.replicas if replica is not load.leader])
    load.cut_off = True
    load.at_rate(rate, 3.0)
    return rate, int(load.leader.status().pending_chunks)


@pytest.mark.parametrize("times", [2, *long_cases(10)])
def test_an_overloaded_leader_refuses_the_excess_and_keeps_its_throughput(load: Load, times: int) -> None:
    rate = peak(load)
    load.at_rate(rate * times, 6.0)
    done = len(load.waits)
    assert done / 6.0 >= 0.8 * rate
    assert len(load.refused) >= (times - 1) * 0.8 * rate * 6.0
    assert min(load.refused) > MAX_WAIT / 1e9
    assert max(load.refused) < 10 * MAX_WAIT / 1e9
    load.cluster.run(2.0)
    assert sorted(load.waits)[int(len(load.waits) * 0.99)] <= 4 * MAX_WAIT


@pytest.mark.parametrize("at_leader", [True, False])
@pytest.mark.parametrize("thin", [False, *long_cases(True)])
def test_distance_is_no_overload_but_a_full_link_is(at_leader: bool, thin: bool) -> None:
    link = Link(round_trip=0.04, rate=250_000) if thin else Link(round_trip=0.6)
    with closing(Cluster(lambda node, before: Registers(), seed=1, links=link, max_wait_ns=SECOND)) as cluster:
        assert cluster.run_until(lambda: cluster.leader() is not None, 30)
        load = Load(cluster)
        if not at_leader:
            load.leader = cluster.replicas[load.leader.index - 1]
        load.at_rate(3, 3.0)
        load.at_rate(12_000 if thin else 200, 3.0)
        cluster.run(5.0)
        assert bool(load.refused) is thin
        assert len(load.waits) + len(load.refused) == load.number
        assert max(load.waits) <= 2 * SECOND


def test_the_limit_adapts_to_a_disk_that_becomes_slower(load: Load) -> None:
    rate = peak(load)
    for replica in load.cluster.replicas:
        load.cluster.world.disk(replica.index, low=39 * MS, high=41 * MS)
    load.at_rate(rate, 5.0)  # four times what the disks can do now
    load.waits.clear()
    load.refused.clear()
    load.at_rate(rate, 5.0)
    assert len(load.waits) / 5.0 >= 0.8 * rate / 4
    assert load.refused
    assert sorted(load.waits)[int(len(load.waits) * 0.99)] <= 4 * MAX_WAIT


def test_a_slow_large_value_does_not_refuse_small_ones(load: Load) -> None:
    """Going by bytes done so far, the value would take for ever. Going by values, it would take no time at all."""
    peak(load)
    for replica in load.cluster.replicas:
        load.cluster.world.disk(replica.index, low=900 * MS, high=1000 * MS)
    load.leader.submit(Call(load), b"set:k1:large:" + b"." * 60_000, 60.0)
    load.cluster.run(0.3)
    assert not load.waits, "the write takes longer than a quarter of max_wait"
    load.propose()
    assert not load.refused


def test_a_burst_after_a_calm_period_is_accepted(load: Load) -> None:
    """The throughput of a calm period says nothing about what is possible."""
    rate = peak(load)
    load.at_rate(10, 3.0)
    for _ in range(int(rate * 2 * MAX_WAIT / 1e9)):
        load.propose()
    assert not load.refused


def test_without_a_majority_proposals_for_about_one_max_wait_are_accepted(load: Load) -> None:
    """The leader does not know how long it will be cut off. It keeps the proposals that wait, but their number stays
    bounded."""
    rate, taken = cut_off(load)
    assert 0.2 * rate * MAX_WAIT / 1e9 <= taken <= 2 * rate * MAX_WAIT / 1e9
    load.cluster.world.heal()
    load.cluster.run(5.0)
    assert int(load.leader.status().pending_chunks) == 0


def test_an_admitted_chunk_passes_max_wait(load: Load) -> None:
    cut_off(load)
    assert load.leader.group is not None
    engine = load.leader.group.engine
    deadline, pending = engine.now() + SECOND, engine.status().pending_chunks
    with pytest.raises(paxos.Overloaded, match="max_wait"):
        engine.submit(0, [b"set:k1:new:"], deadline)
    engine.submit(0, [b"set:k1:admitted:"], deadline, is_admitted=True)
    assert engine.status().pending_chunks == pending + 1


@pytest.mark.parametrize("many", [False, True])
def test_a_stalled_leader_accepts_one_proposal_as_a_probe(load: Load, many: bool) -> None:
    _, taken = cut_off(load)
    load.cluster.run(2 * MAX_WAIT / 1e9)  # no proposals arrive

    def comes() -> bool:
        group = load.leader.group
        assert group is not None
        value = b"set:k1:asks:"
        try:
            if many:
                group.proposals.submit_many(Call(load), [value], 60.0, 0)
            else:
                group.proposals.submit(Call(load), value, 60.0, 0)
        except paxos.Overloaded:
            return False
        return True

    assert [comes(), comes()] == [True, False]
    assert int(load.leader.status().pending_chunks) == taken + 1


def test_a_call_that_waits_too_long_at_a_healthy_leader_names_the_load() -> None:
    async def story(sim: SimCluster) -> None:
        await sim.node(1).execute(Notes.add(0))
        leader = sim.node((await sim.node(1).status()).leader_id)
        first = asyncio.ensure_future(leader.execute(Notes.add(1)))
        await sim.sleep(0.01)  # the window is full now
        with pytest.raises(NotAvailable, match="the leader was too busy"):
            await leader.execute(Notes.add(2), timeout=0.05)
        await first

    with SimCluster(Notes, links=Link(round_trip=0.3), tuning=Tuning(window=1)) as sim:
        sim.run(story(sim))
