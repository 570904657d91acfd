"""Large values on slow disks, with real processes."""

from contextlib import ExitStack, closing
from pathlib import Path

import pytest

import shim
from ports import free_ports
from worker import Worker

pytestmark = pytest.mark.processes

MIB = 1 << 20


@pytest.mark.long
def test_large_values_on_slow_disks_cost_no_election(tmp_path: Path, shim_library: Path) -> None:
    """Each log write takes twice as long as an election timeout."""
    addresses = {i + 1: f"127.0.0.1:{port}" for i, port in enumerate(free_ports(3))}
    with ExitStack() as stack:
        nodes = {}
        for node in addresses:
            data = tmp_path / str(node)
            data.mkdir()
            worker = Worker(
                data,
                node,
                addresses,
                environment=shim.environment(shim_library, data, rate=20 * MIB),
                max_value=12 * MIB,
                tuning={"segment_bytes": 13 * MIB},
                election_timeout=0.3,
            )
            nodes[node] = stack.enter_context(closing(worker))
        for worker in nodes.values():
            worker.call("ready", 60)
        before = [worker.call("status")["leadership"] for worker in nodes.values()]
        for worker in nodes.values():
            assert worker.call("try", [60, 12 * MIB]) == ["", 12 * MIB]
        assert [worker.call("status")["leadership"] for worker in nodes.values()] == before
