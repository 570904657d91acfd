"""Threads that call ``execute`` at the same time share a batch. The tests decide when the pause of a thread ends."""

import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import paxos
from nodes import DEADLINE, PATIENT, Journal, book

pytestmark = pytest.mark.slow

TOO_LONG = bytes(1 << 15)  # for a batch that has another value


class Crowd:
    """Makes calls with or without keys at a node."""

    def __init__(self, node: paxos.SyncNode, pool: ThreadPoolExecutor, keyed: bool) -> None:
        self.node, self.pool, self.keyed = node, pool, keyed
        self.paused, self.resume = threading.Event(), threading.Event()
        self.pauses = 0

    def pause(self, seconds: float) -> None:
        self.pauses += 1
        self.paused.set()
        assert self.resume.wait(DEADLINE)

    def execute(self, value: bytes) -> Any:
        return self.node.execute(value, key=value if self.keyed else None, timeout=DEADLINE)

    def begin(self, value: bytes, timeout: float = DEADLINE) -> Future[Any]:
        done: Future[Any] = Future()
        self.node._calls.execute(done, value, value[:99] if self.keyed else None, timeout, None)
        return done

    def answer_many(self) -> None:
        """Makes 20 calls, which all begin before the first one ends."""
        begun = threading.Event()
        blocked = threading.Event()
        self.node._runtime.tasks.background.soon(lambda: (blocked.set(), begun.wait(DEADLINE)))
        assert blocked.wait(DEADLINE)
        calls = [self.begin(b"early %d" % i) for i in range(20)]
        begun.set()
        for call in calls:
            call.result(DEADLINE)

    def open_batch(self) -> Future[Any]:
        first = self.pool.submit(self.execute, b"first")
        assert self.paused.wait(DEADLINE)
        return first


@pytest.fixture(params=[False, True], ids=["no keys", "keys"])
def crowd(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Crowd]:
    monkeypatch.setattr("paxos.group.calls.proposals.FREE_THREADED", False)
    node = paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), state_machine=Journal, **PATIENT)
    with node, ThreadPoolExecutor(1) as pool:
        made = Crowd(node, pool, request.param)
        monkeypatch.setattr("paxos.group.calls._batches.sleep", made.pause)
        made.answer_many()
        yield made
        made.resume.set()


def test_calls_join_the_batch_of_a_pausing_thread(crowd: Crowd) -> None:
    calls = [crowd.open_batch(), *(crowd.begin(b"%d" % i, DEADLINE + i) for i in range(5))]
    other = crowd.begin(TOO_LONG)
    assert other.result(DEADLINE) == 20, "a call that does not fit neither waits for the batch, nor sends it"
    crowd.resume.set()
    assert [call.result(DEADLINE) for call in calls] == list(range(21, 27))


def test_a_thread_that_fills_a_batch_sends_it(crowd: Crowd) -> None:
    first, joined = crowd.open_batch(), [crowd.begin(b"%d" % i) for i in range(40)]
    assert crowd.begin(TOO_LONG).result(DEADLINE) == 20, "the main thread has not sent it"
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(crowd.execute, b"last").result(DEADLINE) == 62
    crowd.resume.set()
    assert [call.result(DEADLINE) for call in (first, *joined)] == list(range(21, 62))


def test_a_thread_that_is_left_alone_pauses_once(crowd: Crowd) -> None:
    crowd.resume.set()
    assert list(crowd.pool.map(crowd.execute, [b"%d" % i for i in range(20)])) == list(range(20, 40))
    assert crowd.pauses == 1


def test_few_threads_do_not_pause_for_a_while_after_a_long_pause(crowd: Crowd) -> None:
    first = crowd.open_batch()
    time.sleep(0.005)  # as if another thread had kept the GIL
    crowd.resume.set()
    first.result(DEADLINE)
    for rounds, pauses in ((1, 1), (13, 2)):
        for _ in range(rounds):
            crowd.answer_many()
        crowd.pool.submit(crowd.execute, b"%d" % pauses).result(DEADLINE)
        assert crowd.pauses == pauses


def test_the_main_thread_opens_no_batch_for_others(crowd: Crowd) -> None:
    """Ctrl-C could keep it from sending their calls."""
    crowd.resume.set()
    assert crowd.execute(b"main") == 20
    assert crowd.pauses == 0


def test_a_close_refuses_the_calls_of_an_open_batch(crowd: Crowd) -> None:
    first, second = crowd.open_batch(), crowd.begin(b"second")
    crowd.node.close()
    assert isinstance(second.exception(DEADLINE), paxos.NodeClosed)
    crowd.resume.set()
    assert isinstance(first.exception(DEADLINE), paxos.NodeClosed)


def test_each_of_many_threads_gets_its_own_result(tmp_path: Path) -> None:
    journal, values = Journal(), [b"%d" % i for i in range(1000)]
    node = paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), state_machine=lambda: journal, **PATIENT)
    with node, ThreadPoolExecutor(50) as pool:
        places = list(pool.map(lambda value: node.execute(value, timeout=DEADLINE), values))
    assert [journal.values[place] for place in places] == values
    assert len(journal.values) == len(values)
