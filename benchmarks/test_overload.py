"""Ten times the peak load: how much of it is done, how long that takes, and how much is refused.

The peak is measured with the number of clients that completes most calls. Then ten times as many calls are made, at a
constant rate. Both take turns. The calls are made in the processes of the nodes, as in a service that embeds the
library. So making a call takes processor time from the node. A refusal costs a few microseconds. Ten times the peak can
therefore only be offered if a call carries 100 values, or if the disk is the limit. ``tests/native/engine/test_overload.py``
checks times in simulations.

The checks here hold at any speed:

- Accepted calls are completed.
- Each refused call would have waited too long.
- The waiting calls are limited by the time that a call may wait.
"""

import statistics
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest

from harness import overload
from harness.load import percentile, run
from harness.machines import LengthWithoutCheckpoints
from harness.nodes import NODES, TRIES, Nodes
from harness.report import Report
from harness.slow_disk import Delays

pytestmark = pytest.mark.long

SIZE = 100
TIMES = 10


@dataclass(frozen=True)
class Case:
    """``delay``: µs by which each durable write takes longer. ``clients``: numbers to try; the best makes the peak."""

    batch: int
    max_wait: float
    clients: tuple[int, ...]
    delay: int = 0
    everywhere: bool = False
    options: dict[str, Any] = field(default_factory=dict)


# 20 values an instance and two instances in flight: a few thousand values per second. One process can offer 10 times
# that.
SMALL = {"tuning": {"window": 2, "batch_values": 20}}
CASES = {
    "batches": Case(100, 0.2, (10, 40)),
    "batches_default": Case(100, 1.0, (10, 40)),
    "disk": Case(1, 0.2, (100, 400), 5000, options=SMALL),
    "disk_at_all_nodes": Case(1, 0.2, (40, 130), 5000, everywhere=True, options=SMALL),
}


class Turns:
    """Measures the peak and the overload in turns."""

    def __init__(self, nodes: Nodes, case: Case, tiny: bool) -> None:
        self.nodes = nodes
        self.case = case
        self.peak_seconds = 0.2 if tiny else 2.0
        self.seconds = 3 * case.max_wait if tiny else max(5.0, 8 * case.max_wait)
        call = "propose(bytes)" if case.batch == 1 else "propose_many(bytes)"
        self.calls = {"call": call, "size": SIZE, "batch": case.batch}
        self.found: list[dict[str, Any]] = []
        self.clients = case.clients[0] if tiny else max(case.clients, key=lambda clients: self.peak(clients)[0])

    def at(self) -> list[int]:
        return list(self.nodes.members) if self.case.everywhere else [self.nodes.leader()]

    def peak(self, clients: int) -> tuple[float, int]:
        """Values per second, and the number of refused calls."""
        found = self.nodes.call_at(
            self.at(), run, **self.calls, clients=clients, seconds=self.peak_seconds, warmup=self.peak_seconds / 4,
            timeout=overload.TIMEOUT_SECONDS,
        ).values()  # fmt: skip
        return sum(one["values_per_s"] for one in found), sum(sum(one["errors"].values()) for one in found)

    def measure_once(self) -> None:
        for _ in range(TRIES):
            before = self._elections()
            peak, refused = self.peak(self.clients)
            at = self.at()
            loads = self.nodes.call_at(
                at, overload.offer, **self.calls, rate=TIMES * peak / len(at), seconds=self.seconds
            )
            # If the leader changes, calls in flight may end with an unknown outcome. Such a turn does not count.
            if self._elections() == before and not refused:
                self.found.append(self._checked(peak, list(loads.values())))
                return
        pytest.fail(f"each of {TRIES} turns had an election, or a refusal at the peak")

    def _elections(self) -> int:
        return sum(counts["elections"] for counts in self.nodes.counters().values())

    def _checked(self, peak: float, loads: list[dict[str, Any]]) -> dict[str, Any]:
        case = self.case
        for load in loads:
            assert not load["ended"], f"accepted calls were not completed: {load['ended']}"
            assert load["pending"] == 0
            # However slow the node is, no more calls are in flight than arrive, or can be done, in twice max_wait.
            rate = max(load["offered"] / load["seconds"], peak / case.batch / len(loads))
            bound = 2 * case.max_wait * rate
            assert load["most"] <= bound, f"{load['most']} calls in flight, above the bound of 2 max_wait: {bound:.0f}"
            least = load["least_expected"]
            if least is not None:
                assert least > case.max_wait, f"refused for a wait of {least} s, with up to {load['most']} in flight"
        offered = sum(load["offered"] for load in loads)
        waits = sorted(wait for load in loads for wait in load["waits"])
        return {
            "peak": peak,
            "offered": sum(load["offered"] * case.batch / load["seconds"] for load in loads) / peak,
            "goodput": sum(load["done"] * case.batch / load["seconds"] for load in loads) / peak,
            "p50": percentile(waits, 0.5) / case.max_wait,
            "p99": percentile(waits, 0.99) / case.max_wait,
            "refused": sum(load["refused"] for load in loads) / offered,
            "most": max(load["most"] for load in loads),
        }


@pytest.mark.parametrize("name", CASES)
def test_ten_times_the_peak(report: Report, tmp_path: Path, tiny: bool, name: str) -> None:
    """The reported time is that of one completed value during the overload."""
    case = CASES[name]
    if tiny:
        case = replace(case, max_wait=min(case.max_wait, 0.2))
    delays = Delays(tmp_path, range(1, NODES + 1))
    options = {"max_wait": case.max_wait, **case.options}
    with Nodes(tmp_path, LengthWithoutCheckpoints, each=delays.settings, **options) as nodes:
        for node in nodes.members:
            delays.set(node, case.delay)
        turns = Turns(nodes, case, tiny)
        for _ in range(1 if tiny else 5):
            turns.measure_once()
    found = turns.found
    figures = dict(
        max_wait=case.max_wait,
        peak_per_s=statistics.median(one["peak"] for one in found),
        offered_over_peak=statistics.median(one["offered"] for one in found),
        goodput_over_peak=statistics.median(one["goodput"] for one in found),
        goodput_over_peak_worst=min(one["goodput"] for one in found),
        p50_over_max_wait=statistics.median(one["p50"] for one in found),
        p99_over_max_wait=statistics.median(one["p99"] for one in found),
        p99_over_max_wait_worst=max(one["p99"] for one in found),
        refused_share=statistics.median(one["refused"] for one in found),
        most_calls_in_flight=max(one["most"] for one in found),
        turns=len(found),
    )
    # On a very busy machine, no call may end within the short overload of a tiny run.
    report.times("overload", (1 / max(one["goodput"] * one["peak"], 1) for one in found), figures)
