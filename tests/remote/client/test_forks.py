"""A forked child connects again, or gets an error. It never uses the connection or the caller id of its parent."""

import subprocess
import sys
from pathlib import Path

import pytest

import paxos
from nodes import DEADLINE, book
from paxos.recipes import Counter, Dict, Queue


@pytest.mark.processes
@pytest.mark.parametrize("fork", ["no hooks", pytest.param("os.fork", marks=pytest.mark.long)])
@pytest.mark.parametrize("program", ["threads", "threads_end", "child_releases", "loop_refuses", "loop_runs_on"])
def test_a_child_and_its_parent_do_not_share_a_client(program: str, fork: str, tmp_path: Path) -> None:
    serve, machines = f"unix:{tmp_path}/socket", {0: Counter, 1: Dict, 2: Queue}
    with paxos.SyncNode.open(
        tmp_path / "1", node_id=1, cluster=book(1), state_machine=machines, kinds={"counter": Counter}, serve=serve
    ) as node:
        node.wait_ready(DEADLINE)
        command = [sys.executable, "-W", "ignore", str(Path(__file__).with_name("forking.py")), program, serve, fork]
        ended = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert (ended.returncode, ended.stderr) == (0, ""), ended.stderr
