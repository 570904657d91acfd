"""A node that catches up leaves the event loop to its host. Only the state machine and the test advance the clock."""

from collections.abc import Sequence
from typing import Any

import pytest

from nodes import Journal
from paxos.group.applying.applier import TURN_NS
from paxos.node.node_runtime import LONGEST_TURN_NS, VALUES_OF_MANY
from paxos.testing import SimCluster
from scripted_engine import Script, chosen, group

pytestmark = pytest.mark.slow


class Slow(Script):
    """A node on which each instance takes ``cost`` ns."""

    def __init__(self, cost: int) -> None:
        super().__init__()
        self.at, script = 1, self

        class Machine(Journal):
            def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
                script.at += cost
                return super().apply_batch(instance, values)

        self.first = group(self, Machine)

    def now(self) -> int:
        return self.at

    def deliver(self, instances: range) -> None:
        self.events.append([chosen(instance, b"v") for instance in instances])

    def turn(self, host: int = 0) -> int:
        """Lets the host work for some ns. Returns the number of instances in the next turn of the node."""
        assert self.events or self.poked, "nothing would wake the node"
        before, self.at = self.first.applied, self.at + host
        self.runtime.drain()
        return self.first.applied - before


@pytest.mark.parametrize(("cost", "turns"), [(0, [5]), (TURN_NS // 2, [2, 2, 1]), (100 * TURN_NS, [1] * 5)])
def test_a_turn_ends_by_time_between_instances(cost: int, turns: list[int]) -> None:
    node = Slow(cost)
    node.deliver(range(5))
    assert [node.turn() for _ in turns] == turns
    assert not node.runtime.behind


def test_later_events_stay_with_the_engine_until_the_earlier_ones_are_handled() -> None:
    node = Slow(TURN_NS)
    node.deliver(range(3))
    node.deliver(range(3, 4))
    for _ in range(2):
        assert (node.turn(), len(node.events), node.first.applier.fast_path) == (1, 1, False)
    node.drain_while_readable()
    assert (node.first.applied, node.first.applier.fast_path) == (3, True)


def test_a_busy_host_does_not_starve_the_node() -> None:
    node = Slow(TURN_NS)
    node.deliver(range(50))
    assert [node.turn(host * TURN_NS) for host in (5, 3, 1000, 0)] == [1, 3, LONGEST_TURN_NS // TURN_NS, 1]


def test_the_files_of_unapplied_values_are_applied_in_turns() -> None:
    node = Slow(TURN_NS // 2)
    files: Any = node.first.checkpoints.unapplied
    files.read_values = lambda first: [(instance, 7, [(0, [b"v"])]) for instance in range(first, 5)]
    node.first.applier.suspend()
    assert [node.turn() for _ in range(3)] == [2, 2, 1]


@pytest.mark.parametrize("behind", ["a", "ab"])
def test_other_groups_pass_the_groups_that_catch_up(behind: str) -> None:
    applied: list[bytes] = []

    class Noting(Journal):
        def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
            applied.extend(values if self in watched else ())
            return super().apply_batch(instance, values)

    async def story() -> None:
        for name in "abcd":
            await sim.node(1).create_group(name, kind="noting")
        await sim.settle()
        watched.extend(sim.machine(3, group=name) for name in "abcd")
        sim.cluster.world.pause_python(2, True)
        for name in (behind * 5 + "cd") * 2:
            values = [f"{name}{len(sent)}".encode()] * (VALUES_OF_MANY // 2 if name in behind else 1)
            sent.extend(values)
            await sim.node(1).group(name).propose_many(values)
        await sim.sleep(0.2)
        sim.cluster.world.pause_python(2, False)
        await sim.settle()

    watched, sent = list[Noting](), list[bytes]()
    with SimCluster(Journal, kinds={"noting": Noting}, seed=1) as sim:
        sim.run(story())
    assert sorted(applied, key=lambda value: value[0]) == sorted(sent, key=lambda value: value[0])
    assert applied[0] == sent[0], "the oldest values must not starve"
    assert max(at for at, value in enumerate(applied) if value[0] in b"cd") < 2 * VALUES_OF_MANY
