"""The threads behind the recipes: jobs, locks and effects share them, also after a fork and under gevent."""

import contextlib
import contextvars
import queue
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest

import paxos
from nodes import DEADLINE, book
from paxos.recipes import Effect, Lock, LockLost, Outbox, Queue, run_outbox

pytestmark = pytest.mark.slow


class Shop(Outbox[int], Lock, Queue):
    @paxos.command
    def order(self, number: int) -> None:
        self.add_effect(number)


@pytest.fixture
def node(tmp_path: Path) -> Iterator[paxos.SyncNode]:
    serve = f"unix:{tmp_path}/socket"
    with paxos.SyncNode.open(tmp_path / "1", node_id=1, cluster=book(1), state_machine=Shop, serve=serve) as node:
        node.wait_ready(DEADLINE)
        yield node


@pytest.fixture
def started() -> Iterator[Mock]:
    with patch.object(threading.Thread, "start", autospec=True, side_effect=threading.Thread.start) as start:
        yield start


def test_jobs_and_locks_start_no_threads_of_their_own(node: paxos.SyncNode, started: Mock) -> None:
    jobs = Queue.on(node, "q", visibility=1000)
    node.execute_many([Queue.put("q", number) for number in range(100)])
    for _ in range(50):
        with jobs.job(), Lock.on(node, "a", lease=1000):
            pass
    with contextlib.ExitStack() as held:
        for number in range(50):
            held.enter_context(jobs.job())
            held.enter_context(Lock.on(node, str(number), lease=1000))
    assert started.call_count < 25


def test_effects_share_threads_but_no_context(node: paxos.SyncNode, started: Mock) -> None:
    earlier, seen = contextvars.ContextVar[int | None]("earlier", default=None), queue.SimpleQueue[int | None]()

    def handle(effect: Effect[int]) -> None:
        seen.put(earlier.get())
        earlier.set(effect.item)

    node.execute_many([Shop.order(number) for number in range(400)])
    threading.Thread(target=run_outbox, args=(node, Shop, handle)).start()
    assert {seen.get(timeout=DEADLINE) for _ in range(400)} == {None}
    assert started.call_count < 100


def test_a_renewal_waits_for_no_other_lease(node: Any) -> None:
    execute, hangs, free, renewed = node.execute, threading.Event(), threading.Event(), threading.Semaphore(0)

    def hang_at_one_lock(call: Any, **options: Any) -> Any:
        if "renew" in repr(call) and "hangs" in repr(call):
            hangs.set()
            free.wait()
        elif "extend_job" in repr(call):
            renewed.release()
            return True
        return execute(call, **options)

    jobs = Queue.on(node, "q", visibility=0.1)
    jobs.put(0)
    with patch.object(node, "execute", hang_at_one_lock), Lock.on(node, "long", lease=1e6):
        try:
            with contextlib.suppress(LockLost), Lock.on(node, "hangs", lease=2):
                assert hangs.wait(DEADLINE)
                with jobs.job():
                    assert all(renewed.acquire(timeout=DEADLINE) for _ in range(3))
        finally:
            free.set()


FORKS = """
import os, sys, threading, paxos
from paxos.recipes import Queue

client = paxos.connect_sync(sys.argv[1], timeout=30)
execute, renewed = client.execute, threading.Semaphore(0)

def count_renewals(call, **options):
    if "extend_job" not in repr(call):
        return execute(call, **options)
    renewed.release()
    return True

def work(jobs):
    jobs.put(0, delay=0.2)
    with jobs.job():
        assert all(renewed.acquire(timeout=30) for _ in range(2))

client.execute = count_renewals
jobs, long = Queue.on(client, "q", visibility=0.1), Queue.on(client, "long", visibility=1000)
long.put(0)
with long.job():  # the child inherits a timer, idle threads and a subscription
    work(jobs)
    if (child := os.fork()) == 0:
        work(jobs)
        threading.Event().wait(1)  # the inherited greenlets wake up
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
    work(jobs)
"""


@pytest.mark.parametrize("head", ["", "from gevent import monkey; monkey.patch_all()"], ids=["threads", "gevent"])
def test_a_forked_child_waits_and_renews(node: paxos.SyncNode, tmp_path: Path, head: str) -> None:
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", head + FORKS, f"unix:{tmp_path}/socket"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stderr) == (0, "")
