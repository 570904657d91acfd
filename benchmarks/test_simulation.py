"""How much simulated time one real second covers. This decides how many seeds a campaign can afford."""

import pytest

from harness.report import Report
from simulation.runner import Outcome, Plan, run


@pytest.mark.long
@pytest.mark.parametrize("faults", ["all", "none"])
def test_campaign(report: Report, tiny: bool, faults: str) -> None:
    """Three nodes with the workload of ``make simulate``, on one core. All checks run, linearizability included.

    The reported time is that of one simulated second. Each round runs the same seeds.
    """
    plan = Plan(nodes=3) if faults == "all" else Plan(nodes=3, kinds=())
    rounds = [Outcome() for _ in range(1 if tiny else 5)]
    for total in rounds:
        for seed in range(1 if tiny else 10):
            outcome = run(plan, seed)
            assert outcome.violation is None
            total.add(outcome)
        assert total.chosen > 0
    middle = sorted(rounds, key=lambda total: total.wall)[len(rounds) // 2]
    figures = {
        "simulated_seconds_per_s": middle.seconds / middle.wall,
        "events_per_s": middle.events / middle.wall,
        "values_chosen_per_s": (middle.operations["answered"] + middle.operations["of bursts"]) / middle.wall,
    }
    report.times("simulation", (total.wall / total.seconds for total in rounds), figures)
