"""The logger ``paxos``: its records name the node, and other programs cannot silence it by accident."""

import asyncio
import logging
import os
import subprocess
import sys
from pathlib import Path

import pytest

import paxos
from nodes import DEADLINE, book, cluster, until
from paxos import recipes
from sources import TOP
from user_machines import Counter

pytestmark = pytest.mark.slow


def named(caplog: pytest.LogCaptureFixture, text: str) -> set[int]:
    """The nodes that have logged a text. Checks that the message names the same node."""
    found = [record for record in caplog.records if text in record.getMessage()]
    for record in found:
        assert record.getMessage().startswith(f"node {record.__dict__['node_id']}: ")
    return {record.__dict__["node_id"] for record in found}


@pytest.mark.long
def test_each_record_names_its_node_if_a_process_has_several(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "paxos")

    async def main() -> None:
        async with cluster(tmp_path, machine=recipes.Counter) as nodes:
            await nodes[2].propose(recipes.Counter.add("a", 1), timeout=DEADLINE)
            await nodes[2].admin.checkpoint()  # its files are written by other threads
            await until(lambda: named(caplog, "leader is node") == {1, 2, 3}, "all know the leader")

    asyncio.run(main())
    assert named(caplog, "this node belongs to a cluster") == {1, 2, 3}
    assert named(caplog, "a checkpoint of instance") == {2}


def test_the_thread_of_a_node_names_it(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "paxos")
    addresses = book(2)
    nodes = [
        paxos.SyncNode.open(tmp_path / str(i), node_id=i, cluster=addresses, state_machine=Counter) for i in addresses
    ]
    for node in nodes:
        node.wait_ready(DEADLINE)
    for node in nodes:
        node.close()
    assert named(caplog, "leader is node") == {1, 2}


def test_a_configuration_that_does_not_name_the_logger_leaves_it_on() -> None:
    """``dictConfig`` disables such loggers by default."""
    code = (
        "import logging, logging.config\n"
        "logger = logging.getLogger('paxos')\n"
        "from paxos.alarm import Alarms\n"
        "logging.config.dictConfig({'version': 1, 'root': {'level': 'INFO'}})\n"
        "Alarms(3).sound('bug', 'seen')\n"
        "logger.setLevel(logging.CRITICAL + 1)\n"
        "Alarms(3).sound('bug', 'hidden')\n"
    )
    environment = {**os.environ, "PYTHONPATH": str(TOP)}
    run = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True, check=True)
    assert run.stderr == "node 3: seen\n"
