"""Real nodes acknowledge nothing while the disks of their majority hang (rules 1 and 93).

The simulator replaces the thread that writes the log, so only real processes show whether the engine waits for it.
"""

from contextlib import ExitStack, closing
from pathlib import Path

import pytest

import shim
from ports import free_port
from process_cluster import wait_until
from worker import Worker

pytestmark = [pytest.mark.slow, pytest.mark.processes]

#: Several election timeouts. After the first, the engine stops its rounds and waits for the write.
HANG_SECONDS = 2.5


@pytest.mark.parametrize(
    ("voters", "in_background"),
    [(1, True), *(pytest.param(*case, marks=pytest.mark.long) for case in [(1, False), (3, True), (3, False)])],
)
def test_no_write_is_acknowledged_while_the_disks_hang(
    tmp_path: Path, shim_library: Path, voters: int, in_background: bool
) -> None:
    addresses = {id_: f"127.0.0.1:{free_port()}" for id_ in range(1, voters + 1)}
    with ExitStack() as stack:
        nodes = {}
        for id_ in addresses:
            (data := tmp_path / str(id_)).mkdir()
            disk = shim.environment(shim_library, data, hang=tmp_path / f"hang{id_}", slow=in_background)
            nodes[id_] = stack.enter_context(closing(Worker(data, id_, addresses, environment=disk)))
        nodes[1].call("ready", 60)
        for _ in range(20):  # a node learns from its writes that its disk is slow
            wait_until(lambda: nodes[1].call("try", [5, 100])[0] == "", "a write succeeds")
        leader = wait_until(lambda: nodes[1].call("status")["leader_id"], "a leader")
        # Of three nodes, the leader keeps its disk. So it would need only one false answer.
        flags = [tmp_path / f"hang{id_}" for id_ in addresses if id_ != leader or voters == 1]
        for flag in flags:
            flag.touch()
        assert nodes[leader].call("try", [HANG_SECONDS, 100])[0] in ("OutcomeUnknown", "NotAvailable")
        for flag in flags:
            flag.unlink()
        wait_until(lambda: nodes[leader].call("try", [5, 100])[0] == "", "writes succeed again")
