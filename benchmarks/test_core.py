"""Steps of the core, called from Python as tests and the simulator do. The engine makes the same steps from C.

So Python has a large share in the time per value: a call, a list, and for each effect a tuple with a copy of the bytes.
``empty_call_ns`` is the time of a step without effects, the least that each of ``calls_per_value`` costs.
"""

import gc
import time
import timeit
from typing import Any

import pytest

from harness.cores import Call, Step, Trio, replay
from harness.report import Report

VALUE = b"v" * 100

RECORD_ACCEPT = 6
LEADER, ACCEPTOR = 1, 2


def timed(steps: list[Step]) -> float:
    """Makes the steps, and returns their seconds."""
    # The recorded run consists of tens of thousands of objects. A garbage collection would take most of the time.
    gc.disable()
    try:
        began = time.perf_counter()
        for step, args in steps:
            step(*args)
        return time.perf_counter() - began
    finally:
        gc.enable()


def run(report: Report, node: int, batch: int, tiny: bool) -> list[tuple[Any, ...]]:
    """Times the calls on one core of a trio through which 500 proposals went (20 if tiny). Returns its effects."""
    values = 20 if tiny else 500
    trio = Trio()
    before: list[Call] = list(trio.calls[node])
    first = trio.cores[node].state()["chosen"]
    since = len(trio.effects[node])
    for _ in range(values):
        trio.propose([VALUE] * batch)
    then = trio.calls[node][len(before) :]
    times = []
    for _ in range(2 if tiny else 40):
        core, steps = replay(node, before, then)
        times.append(timed(steps) / (values * batch))
    state = core.state()
    recorded = trio.cores[node].state()
    assert (state["chosen"], state["chain"]) == (recorded["chosen"], recorded["chain"]), "the replay differs"
    # An acceptor learns that a value is chosen from the next message of the leader.
    assert state["chosen"] - first >= values - 1

    now, count = trio.now, 1000 if tiny else 100_000
    figures = {
        "calls_per_value": len(then) / values,
        "empty_call_ns": timeit.timeit(lambda: core.pump(now), number=count) / count * 1e9,
    }
    effects = trio.effects[node][since:]
    accepts = [effect for effect in effects if effect[0] == "log" and effect[2] == RECORD_ACCEPT]
    assert len(accepts) == values, "not one record per node and instance"
    figures["records_per_value"] = len(accepts) / (values * batch)
    if node == LEADER:
        assert state["rounds"] == state["proposed"], "not one message round per value"
        figures["rtts_per_value"] = state["rounds"] / state["proposed"]
    report.times("core", times, figures)
    return effects


def test_accept_on_an_acceptor(report: Report, tiny: bool) -> None:
    """An Accept arrives, is checked and logged. Its record becomes durable, and the answer leaves."""
    effects = run(report, ACCEPTOR, 1, tiny)
    sends = [effect for effect in effects if effect[0] == "send"]
    logs = [effect for effect in effects if effect[0] == "log"]
    assert len(sends) == len(logs)
    assert [send[2] for send in sends] == [log[1] for log in logs], "an answer does not wait for its own record"


@pytest.mark.parametrize("batch", [1, 100])
def test_value_through_a_leader(report: Report, tiny: bool, batch: int) -> None:
    """From the proposal until the values are chosen, at a leader whose followers answer at once."""
    effects = run(report, LEADER, batch, tiny)
    chosen = [effect for effect in effects if effect[0] == "chosen"]
    sends = [effect for effect in effects if effect[0] == "send"]
    assert [effect[3] for effect in chosen] == [batch] * len(chosen)
    assert len(sends) == len(chosen), "not one send, to both followers, per value"
