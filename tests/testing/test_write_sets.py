"""The simulator finds wrong write sets of a typed class, and says if real chance has caused a failure."""

import itertools
from typing import Any
from uuid import UUID, uuid4

import pytest
from msgspec.structs import replace

import paxos
from paxos.group.system.records import WriteSet
from paxos.testing import Diverged, SimCluster, SimulationFailed, Violation, check_determinism, simulate

pytestmark = pytest.mark.slow


class Orders(paxos.Replicated):
    ids: paxos.Table[int, UUID]

    @paxos.command
    def place(self) -> UUID:
        id_ = self.ids[len(self.ids)] = uuid4()
        return id_

    @paxos.command
    def fail(self) -> None:
        raise PermissionError("no such right")


def chain_of(sim: SimCluster, node: int) -> Any:
    return sim.cluster.replicas[node - 1].groups.first.applier.machines.system.replication


def follower_of(sim: SimCluster) -> int:
    return next(each.id for each in sim.cluster.replicas if each is not sim.cluster.leader())


async def order(sim: SimCluster) -> None:
    await sim.execute(Orders.place())
    await sim.settle()


def test_each_call_counts_once_and_the_invariant_sees_each_write_set() -> None:
    seen = set()
    with SimCluster(Orders, invariant=lambda sim, node: seen.add((node, len(sim.machine(node).ids)))) as sim:
        for _ in range(3):
            sim.run(sim.execute(Orders.place()))
        sim.run(sim.sleep(1))
        assert sim.values == 3
    assert seen == set(itertools.product([1, 2, 3], range(4)))


def test_an_undeclared_exception_fails_a_test_that_ignores_it() -> None:
    async def story() -> None:
        with pytest.raises(paxos.CommandFailed):
            await sim.execute(Orders.fail())
        await sim.settle()

    with SimCluster(Orders) as sim, pytest.raises(Violation, match="raised: PermissionError"):
        sim.run(story())


def test_a_node_that_loses_changes_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    with SimCluster(Orders) as sim:
        sim.run(order(sim))
        monkeypatch.setattr(chain_of(sim, follower_of(sim)).states[0], "apply_changes", lambda changes, emit: None)
        with pytest.raises(Diverged, match=r"the checksums .* on node \d, the checksums"):
            sim.run(order(sim))


def test_a_write_set_that_is_void_on_one_node_is_found() -> None:
    with SimCluster(Orders) as sim:
        sim.run(order(sim))
        system = sim.cluster.replicas[follower_of(sim) - 1].groups.first.applier.machines.system
        system.write_set_base = system.write_set_base[::-1]
        with pytest.raises(Diverged, match="a void write set"):
            sim.run(order(sim))


def test_a_journal_that_lacks_a_change_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    with SimCluster(Orders) as sim:
        sim.run(order(sim))
        encode = WriteSet.encode
        monkeypatch.setattr(WriteSet, "encode", lambda write_set: encode(replace(write_set, changes={})))
        with pytest.raises(Violation, match="differ from those that it has applied"):
            sim.run(order(sim))


def test_a_second_write_set_on_one_base_is_found() -> None:
    write_sets = []
    with SimCluster(Orders) as sim:
        chain_of(sim, 1).watchers.append(lambda instance, write_set, is_valid: write_sets.append(write_set))
        sim.run(order(sim))
        with pytest.raises(Violation, match="a second write set on one base"):
            sim.cluster.compare_write_set(1, 0, 99, replace(write_sets[-1], id=b"another"), {0: 0})


@pytest.mark.parametrize(
    ("delays", "repeats"), [([1] * 9, True), ([1], False), ([1, 1], False), ([*range(1, 10)], False)]
)
def test_the_report_says_if_a_failure_does_not_repeat(delays: list[int], repeats: bool) -> None:
    left = iter(delays)

    @simulate(Orders, seeds=1, faults="none")
    async def story(sim: SimCluster) -> None:
        id_ = await sim.execute(Orders.place())
        await sim.sleep(delay := next(left, 0) / 10)
        assert not delay, f"{id_} is unlucky"

    with pytest.raises(SimulationFailed, match="is unlucky") as caught:
        story()
    assert ("To repeat it" in str(caught.value)) == repeats
    assert ("uuid4() and secrets do not" in str(caught.value)) != repeats


def test_a_typed_class_needs_no_check_of_determinism() -> None:
    calls: Any = [Orders.place()]
    with pytest.raises(paxos.ConfigError, match="Orders need not be deterministic"):
        check_determinism(Orders, calls)
