"""Durable writes take 2 or 10 ms longer, on all nodes or on one follower, which must not make the others slower."""

from collections.abc import Iterator

import pytest

from harness.nodes import NODES, Nodes
from harness.report import Report
from harness.slow_disk import Delays

pytestmark = pytest.mark.long


class SlowDisks:
    """Three nodes. The delay of each disk can be set while they run."""

    def __init__(self, nodes: Nodes, delays: Delays) -> None:
        self.nodes = nodes
        self._delays = delays

    def set(self, **microseconds: int) -> None:
        """``all=`` sets the delay of every disk. ``follower=`` sets it for one follower, and 0 for the other nodes."""
        slow = set(self._delays.files)
        if "follower" in microseconds:
            slow = {self.nodes.follower()}
        (delay,) = microseconds.values()
        for node in self._delays.files:
            self._delays.set(node, delay if node in slow else 0)

    def delays(self) -> dict[int, int]:
        return {node: self._delays.get(node) for node in self._delays.files}


@pytest.fixture(scope="module")
def slow_disks(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SlowDisks]:
    folder = tmp_path_factory.mktemp("slow")
    delays = Delays(folder, range(1, NODES + 1))
    with Nodes(folder, each=delays.settings) as nodes:
        yield SlowDisks(nodes, delays)


@pytest.mark.parametrize(("clients", "batch"), [(1, 1), (1000, 1), (10, 100)], ids=["1", "1000", "1000_by_100"])
@pytest.mark.parametrize("delay", [2000, 10_000], ids=["2ms", "10ms"])
@pytest.mark.parametrize("where", ["all", "follower"])
def test_slow_disk(
    report: Report, slow_disks: SlowDisks, tiny: bool, where: str, delay: int, clients: int, batch: int
) -> None:
    # A slow follower may lag behind the last load. Several of its writes with the old delay would then count in this window.
    slow_disks.nodes.wait_for_idle_logs()
    slow_disks.set(**{where: delay})
    seconds, warmup = (0.05, 0.0) if tiny else (1.5, 0.5)
    call = "propose(bytes)" if batch == 1 else "propose_many(bytes)"
    found = slow_disks.nodes.window(call, clients=clients, batch=batch, seconds=seconds, warmup=warmup)
    report.windows(f"disk of {delay // 1000} ms a sync, {where}", [found])
    at_leader = found["counts"][found["leader"]]
    assert at_leader["rounds"] == at_leader["proposed_values"] or found["elections"], "not one message round per value"
    for node, microseconds in slow_disks.delays().items():
        counts = found["counts"][node]
        if microseconds and counts["log_writes"] > 1:
            # The first write of the window may have begun under the previous delay. A sleep is never too short.
            assert counts["log_seconds"] >= (counts["log_writes"] - 1) * microseconds / 1e6, f"node {node}: {counts}"
