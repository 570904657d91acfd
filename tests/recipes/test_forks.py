"""A fork in the block of a recipe."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

import paxos
from nodes import book
from paxos.recipes import Lock, Queue


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_child_that_leaves_a_block_takes_nothing_from_its_parent(tmp_path: Path) -> None:
    serve, machines = f"unix:{tmp_path}/socket", {0: Lock, 1: Queue}
    with (
        paxos.SyncNode.open(tmp_path / "1", node_id=1, cluster=book(1), state_machine=machines, serve=serve),
        paxos.connect_sync(serve, timeout=30) as client,
    ):
        lock, jobs = Lock.on(client, "report", lease=60), Queue.on(client, "reports")
        jobs.put("today")
        child, held = -1, False
        try:
            with lock as token, jobs.job():
                child = os.fork()
                held = lock.is_held()
                if child == 0:
                    sys.exit()
                status = os.waitpid(child, 0)[1]
                assert (status, client.read(Lock.holder("report")), jobs.counts().taken) == (0, token, 1)
        finally:
            if child == 0:
                os._exit(held)
        assert held


FORK_IN_THE_POOL = """
import os, queue, signal
from paxos.recipes.thread_pool import ThreadPool

def fork():
    children.put(os.fork())
    signal.alarm(60)

children = queue.SimpleQueue()
ThreadPool().run(fork)
assert os.waitpid(children.get(), 0)[1] == 0
"""


def test_a_child_that_returns_from_background_work_ends() -> None:
    """The handler of an effect may fork. Its thread is then the only one of the child."""
    subprocess.run([sys.executable, "-W", "ignore::DeprecationWarning", "-c", FORK_IN_THE_POOL], check=True)
