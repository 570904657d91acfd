"""Measures how long a sample of a large state holds up writes. A node applies nothing while it chooses or takes a sample.

The times are processor time, so that other work on the machine does not count. The reported time is choosing plus taking. Only
the leader of an idle group does both at once.
"""

from __future__ import annotations

import gc
import time

import pytest

from harness.report import Report
from large_states import SHAPES, holding
from paxos.machine.samples import choose, take


@pytest.mark.long
@pytest.mark.parametrize("shape", SHAPES)
def test_sample(report: Report, tiny: bool, shape: str) -> None:
    """Samples of a state with a million keys or items, or with 100,000 objects."""
    machine = holding(SHAPES[shape](10_000 if tiny else 1_000_000))
    gc.collect()  # the first collection after making the state is no cost of a sample
    choosing, taking, sizes = [], [], []
    for seed in range(2 if tiny else 50):
        begun = time.thread_time()
        chosen = choose(machine, seed) or b""
        between = time.thread_time()
        assert take(machine, chosen) is not None
        choosing.append(between - begun)
        taking.append(time.thread_time() - between)
        sizes.append(len(chosen))
    both = [first + second for first, second in zip(choosing, taking, strict=True)]
    figures = {"longest_ms": 1e3 * max(both), "choose_ms": 1e3 * max(choosing), "take_ms": 1e3 * max(taking)}
    report.times("samples", both, {**figures, "most_bytes": max(sizes)})
