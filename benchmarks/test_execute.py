"""The cost of ``execute`` where calls fail. The loads take turns, so other work slows down all of them."""

import statistics
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import pytest

from harness.nodes import Nodes
from harness.report import Report
from harness.store import Store

pytestmark = pytest.mark.long

Compare = Callable[[Mapping[str, Callable[..., dict[str, Any]]]], None]


@pytest.fixture
def compare(report: Report, tiny: bool) -> Compare:
    """Gives a function that reports the medians of some loads, and their ratios to those of the first load."""
    turns, window = (1, {"seconds": 0.03, "warmup": 0.0}) if tiny else (5, {"seconds": 2.0, "warmup": 0.5})

    def in_turns(loads: Mapping[str, Callable[..., dict[str, Any]]]) -> None:
        rounds = [[load(**window) for load in loads.values()] for _ in range(turns)]
        figures = {}
        for figure in ("values_per_s", "p50_ms"):
            medians = [statistics.median(found[figure] for found in column) for column in zip(*rounds, strict=True)]
            for name, median in zip(loads, medians, strict=True):
                figures |= {f"{name}: {figure}": median, f"{name}: {figure} ratio": median / medians[0]}
        report.times("execute", (1 / found[-1]["values_per_s"] for found in rounds), figures)

    return in_turns


@pytest.mark.parametrize(
    ("clients", "call"), [(1000, "1 % fail"), (1, "failing command")], ids=["1,000 tasks", "one task"]
)
def test_with_failing_calls(compare: Compare, start_nodes: Callable[..., Nodes], clients: int, call: str) -> None:
    """The leader undoes a call with an undeclared exception, and logs a copy of the exception."""
    nodes = start_nodes(Store)
    compare({each: partial(nodes.steady_window, f"execute({each})", clients=clients) for each in ("command", call)})
