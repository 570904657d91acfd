"""The workload ``reads``. ``mutation/mutants_local_reads.py`` has the bugs that its checker must find."""

import pytest

from simulation.runner import Outcome, Plan, run

FEATURES = (
    "local reads of an older version", "local reads after a conflict", "local reads under a lease", "reads left to the node",
)  # fmt: skip


def play(seed: int, spares: int = 0) -> Outcome:
    outcome = run(Plan(seconds=3, spares=spares, groups=None, workload="reads"), seed)
    command = f"make simulate ARGS='--seeds {seed} --minutes 0.05 --spares {spares} --workload reads'"
    assert outcome.violation is None, f"{command}: {outcome.violation}"
    return outcome


def test_a_seed_gives_the_same_run_twice() -> None:
    first, second = play(1), play(1)
    assert (first.hash, first.operations) == (second.hash, second.operations)
    assert first.operations["local reads of an older version"]


@pytest.mark.long
@pytest.mark.parametrize(("spares", "first", "seeds"), [(0, 0, 30), (2, 100, 5)])
def test_local_reads_are_linearizable_under_all_faults(spares: int, first: int, seeds: int) -> None:
    total = Outcome()
    for seed in range(first, first + seeds):
        total.add(play(seed, spares))
    if not spares:
        assert [name for name in FEATURES if not total.operations[name]] == []
