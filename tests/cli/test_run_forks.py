"""The code of a user may fork inside ``paxos run``."""

import signal
from pathlib import Path

import pytest

import paxos
from process_cluster import DEADLINE
from sql_nodes import SqlNodes

pytestmark = [pytest.mark.slow, pytest.mark.processes]

APP = """
import os, signal, paxos

class Forker(paxos.StateMachine):
    def apply(self, instance, value):
        pass

    def read(self, query):
        if not (child := os.fork()):
            signal.raise_signal(signal.SIGTERM)
            os._exit(0)
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
"""


def test_sigterm_ends_a_forked_child(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A pool of ``multiprocessing`` ends its processes in this way, and waits for them."""
    (tmp_path / "forker.py").write_text(APP)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with (
        SqlNodes(tmp_path, "--set=state_machine=forker:Forker", size=1) as nodes,
        paxos.connect_sync(nodes.address(1), timeout=DEADLINE) as client,
    ):
        assert client.read(b"", timeout=DEADLINE) == -signal.SIGTERM
