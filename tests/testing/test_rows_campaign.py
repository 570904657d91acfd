"""The workload ``rows`` and its checker."""

import pytest

from paxos.testing.cluster import Violation
from simulation.row_changes import Write, check
from simulation.runner import Outcome, Plan, run

FEATURES = (
    "changes by Desk", "changes by NewDesk", "changes while releases differ", "stamps kept", "ended with RowChanged",
    "ended with DuplicateKey", "changes with a key in doubt", "clients killed", "fail-overs",
)  # fmt: skip


def play(seed: int, spares: int = 0) -> Outcome:
    outcome = run(Plan(seconds=3, spares=spares, groups=None, workload="rows"), seed)
    command = f"make simulate ARGS='--seeds {seed} --minutes 0.05 --spares {spares} --workload rows'"
    assert outcome.violation is None, f"{command}: {outcome.violation}"
    return outcome


def test_a_seed_gives_the_same_run_twice() -> None:
    first, second = play(1), play(1)
    assert (first.hash, first.operations) == (second.hash, second.operations)


@pytest.mark.long
def test_changes_of_rows_keep_their_promises_under_all_faults() -> None:
    total = Outcome()
    for seed in range(30):
        total.add(play(seed, spares=2 * (seed % 10 == 0)))
    assert [name for name in FEATURES if not total.operations[name]] == []


@pytest.mark.parametrize(
    ("write", "seen", "text"),
    [
        (Write(7, [0]), (), "twice"),
        (Write(6, [0, 1]), (), "in part"),
        (Write(9, [0], True), (), "was lost"),
        (Write(5, [0, 1], False), (), "refused, but applied"),
        (Write(5, [0, 1], True), (5, 8), "a read has seen"),
    ],
)
def test_the_checker_notices(write: Write, seen: tuple[int, ...], text: str) -> None:
    with pytest.raises(Violation, match=text):
        check([write], [(1, seen)], {0: (5, 7, 7), 1: (5, 6)})
