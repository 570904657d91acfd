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
from paxos.recipes import Counts, Effect, Lock, LockLost, Outbox, Queue, run_outbox
from paxos.recipes.loop_or_thread import Runner
from paxos.recipes.thread_pool import ThreadPool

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


@pytest.fixture
def pool(monkeypatch: pytest.MonkeyPatch) -> ThreadPool:
    """The pool of the recipes, without the threads of earlier tests."""
    monkeypatch.setattr(Runner, "_pool", pool := ThreadPool())
    return pool


NO_THREAD = RuntimeError("can't start new thread")


@pytest.mark.usefixtures("pool")
@pytest.mark.parametrize("command", ["renew", "extend_job"])
def test_a_lease_is_renewed_after_threads_have_run_out(node: Any, started: Mock, command: str) -> None:
    execute, renewed, jobs = node.execute, threading.Semaphore(0), Queue.on(node, "q", visibility=2)

    def count_renewals(call: Any, **options: Any) -> Any:
        if f"{command}(" in repr(call):
            renewed.release()
        return execute(call, **options)

    jobs.put(0)
    with patch.object(node, "execute", count_renewals), Lock.on(node, "a") if command == "renew" else jobs.job():
        started.side_effect = NO_THREAD
        assert all(renewed.acquire(timeout=DEADLINE) for _ in range(2))


@pytest.mark.usefixtures("pool")
def test_a_worker_without_threads_hides_no_job(node: paxos.SyncNode, started: Mock) -> None:
    jobs, events = Queue.on(node, "q"), node.events
    started.side_effect = NO_THREAD
    with patch.object(node, "events", lambda *given, **more: jobs.put(0) and events(*given, **more)):
        with pytest.raises(RuntimeError, match="new thread"), jobs.job():
            pytest.fail("nothing would extend this job")
        assert jobs.counts() == Counts(ready=1)
        assert jobs.ack(jobs.get())
        assert jobs.get().attempt == 1


def test_an_outbox_goes_on_when_threads_are_back(node: paxos.SyncNode, pool: ThreadPool) -> None:
    seen, refused = queue.SimpleQueue[Effect[int]](), threading.Event()

    def refuse(work: object) -> None:
        refused.set()
        raise NO_THREAD

    node.execute(Shop.order(1))
    threading.Thread(target=run_outbox, args=(node, Shop, seen.put), kwargs={"visibility": 1000}).start()
    assert seen.get(timeout=DEADLINE).item == 1
    with patch.object(pool, "run", refuse):
        node.execute(Shop.order(2))
        assert refused.wait(DEADLINE)
    assert seen.get(timeout=DEADLINE).item == 2


def test_renewals_do_not_wait_for_one_thread_start_after_the_other(pool: ThreadPool, started: Mock) -> None:
    """A start takes long while other threads compute, because it needs the GIL twice."""
    start, starting, free = started.side_effect, threading.Semaphore(0), threading.Event()

    def start_slowly(thread: threading.Thread) -> None:
        start(thread)
        starting.release()
        free.wait()

    cancel = pool.later(1000, free.wait)
    started.side_effect = start_slowly
    with pool._lock:  # all are due at once
        for _ in range(20):
            pool.later(0, free.wait)
    try:
        assert all(starting.acquire(timeout=DEADLINE) for _ in range(4))
    finally:
        free.set()
        cancel()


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
