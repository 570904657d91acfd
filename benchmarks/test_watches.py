"""What 10,000 watches of different keys cost the writes. They all wait at the leader: in its process, or at its client."""

import contextlib
import statistics
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness import watches
from harness.nodes import NODES, STEP_SECONDS, Member, Nodes
from harness.report import Report


@pytest.fixture
def places(tmp_path: Path, tiny: bool) -> Iterator[dict[str, Member]]:
    serve = {number: {"serve": f"unix:{tmp_path}/{number}.sock"} for number in range(1, NODES + 1)}
    with Nodes(tmp_path, watches.Accounts, each=serve) as nodes:
        leader = nodes.members[nodes.leader()]
        leader.call(watches.write, accounts=10_000, seconds=0.02 if tiny else 2.0, clients=100)
        with contextlib.closing(leader.client(serve[leader.node_id]["serve"])) as client:
            yield {"node": leader, "client": client}


@pytest.mark.long
@pytest.mark.parametrize("query", ["balance", "total"], ids=["keys", "ranges"])
@pytest.mark.parametrize("place", ["node", "client"])
def test_writes_beside_watches(report: Report, places: dict[str, Member], place: str, query: str, tiny: bool) -> None:
    """First, 1,000 writes a second go to half of the watched keys. Then 100 callers write to all of them, as fast as they can.

    The ratio compares that with the same load without watches. It needs a whole core for the node's thread, because the share
    of the watches is one of the clock's time.
    """
    leader, accounts, seconds = places["node"], 20 if tiny else 10_000, 0.02 if tiny else 3.0
    ratios, busy = [], []
    for _ in range(1 if tiny else 3):
        alone = leader.call(watches.write, accounts=accounts, seconds=seconds, clients=100)
        places[place].call(watches.watch, accounts=accounts, query=query)
        time.sleep(seconds)
        leader.call(watches.take_runs)
        steady = leader.call(watches.write, accounts=accounts // 2, seconds=seconds, clients=20, pause=0.02)
        runs = leader.call(watches.take_runs)
        if query == "balance" and not tiny:  # a scan also reads the next key
            assert runs["count"] <= steady["count"]
            assert runs["highest"] < accounts // 2
        leader.call(watches.write, accounts=accounts, seconds=seconds / 3, clients=100)  # this uses up the saved share
        beside = leader.call(watches.write, accounts=accounts, seconds=seconds, clients=100)
        places[place].call(watches.unwatch, timeout=STEP_SECONDS)
        time.sleep(seconds)  # the node notices that the watches are gone
        ratios.append([beside["per_s"] / alone["per_s"], 100 * (beside["busy"] - beside["per_s"] / alone["per_cpu_s"])])
        busy.append(100 * steady["busy"])
    ratio, taken = map(statistics.median, zip(*ratios, strict=True))
    figures = {
        "writes_per_s": alone["per_s"], "ratio": ratio, "% of a core for the watches": taken,
        "runs for a steady write": runs["count"] / steady["count"], "% of the thread, steady": statistics.median(busy),
    }  # fmt: skip
    report.times("watches", [1 / beside["per_s"]], figures)
