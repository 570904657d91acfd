"""Simulated clusters whose members change all the time (``simulation.member_changes``)."""

import pytest

from marks import long_cases
from paxos.testing.faults import GROUPS
from simulation.runner import Outcome, Plan, run

pytestmark = pytest.mark.slow


def lives(plan: Plan, first: int, count: int) -> Outcome:
    total = Outcome()
    for seed in range(first, first + count):
        outcome = run(plan, seed)
        assert outcome.violation is None, f"seed {seed} of {plan}: {outcome.violation}"
        total.add(outcome)
    return total


@pytest.mark.parametrize("count", [3, *long_cases(20)])
def test_membership_changes_survive_all_faults(count: int) -> None:
    """Each step is checked for the voters and for what they have promised and accepted. At the end no acknowledged
    value may be lost."""
    total = lives(Plan(nodes=0, spares=3), 0, count)
    done = total.operations
    assert done["memberships"] > 15 * count
    assert done["answered"] > 50 * count
    for what in ("add", "remove", "set", "role", "replace", "address", "destroyed"):
        assert done[f"membership: {what}"] > count // 2, what
    if count >= 20:
        assert min(total.faults[kind] for kind in ("kill", "power", "isolate", "wipe", "transfer")) > 0


FEW = [1, *long_cases(20)]


@pytest.mark.parametrize("count", FEW)
@pytest.mark.parametrize(("nodes", "spares"), [(1, 3), *long_cases((2, 2), (5, 5))])
def test_clusters_of_other_sizes_change_their_members(nodes: int, spares: int, count: int) -> None:
    """A cluster of one node is its own quorum, and in a cluster of two both nodes are needed. In the largest one,
    hardly any of the first nodes remains."""
    lives(Plan(nodes=nodes, spares=spares, seconds=15), 100, count)


@pytest.mark.long
def test_many_changes_complete_without_faults() -> None:
    total = lives(Plan(nodes=3, spares=3, kinds=(), seconds=15), 200, 2)
    assert total.operations["memberships"] > 40
    assert not total.faults


@pytest.mark.long
@pytest.mark.parametrize("count", FEW)
def test_membership_changes_survive_partitions(count: int) -> None:
    lives(Plan(nodes=0, spares=3, kinds=GROUPS["partition"] + GROUPS["election"], seconds=15), 300, count)
