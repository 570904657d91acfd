"""Subscriptions at real nodes and clients, with threads."""

import itertools
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from prometheus_client import CollectorRegistry

import paxos
from backups import SMALL
from emitting import Board, ThreadBoard, everywhere, number_of
from nodes import DEADLINE, book
from paxos.metrics import Collector
from process_cluster import wait_until
from sources import TOP

pytestmark = pytest.mark.slow


@pytest.fixture
def address() -> str:
    return book(1)[1]


@pytest.fixture
def node(tmp_path: Path, address: str) -> Iterator[paxos.SyncNode]:
    """The named group has ``own_thread``."""
    with paxos.SyncNode.open(
        tmp_path, node_id=1, cluster=book(1), state_machine=Board, kinds={"board": ThreadBoard}, serve=address, **SMALL
    ) as node:
        node.create_group("g", kind="board", timeout=DEADLINE)
        yield node


@pytest.fixture
def group(node: paxos.SyncNode, address: str, where: str) -> Iterator[paxos.SyncGroup]:
    with paxos.connect_sync(address, timeout=DEADLINE) as client:
        first = client if "client" in where else node
        yield first.group("g") if "named" in where else first


@pytest.mark.long
@everywhere
def test_threads_subscribe_again_and_again_while_others_write(group: paxos.SyncGroup, where: str) -> None:
    board: Any = ThreadBoard if "named" in where else Board
    _, first = group.read(board.said(), with_cursor=True, timeout=DEADLINE)

    def take(at_once: int) -> list[int]:
        got: list[int] = []
        cursor: str | None = first
        while len(got) < 200:
            with group.events(after=cursor, timeout=DEADLINE) as events:
                got += [number_of(event) for event in itertools.islice(events, at_once)]
            cursor = events.cursor
        return got

    with ThreadPoolExecutor(3) as pool:
        consumers = [pool.submit(take, at_once) for at_once in (5, 40, 200)]
        for _ in range(100):
            group.execute(board.say(times=2), timeout=DEADLINE)
        assert [each.result(DEADLINE) for each in consumers] == [[*range(1, 201)]] * 3


@everywhere
def test_another_thread_ends_a_wait(group: paxos.SyncGroup, node: paxos.SyncNode) -> None:
    closed, left = group.events(timeout=DEADLINE), group.events(timeout=DEADLINE)
    assert closed.get(0) is closed.get(0.01) is None
    with ThreadPoolExecutor(2) as pool:
        waits = [pool.submit(list, each) for each in (closed, left)]
        wait_until(lambda: closed._feed.waiters and left._feed.waiters, "both threads wait")
        closed.close()
        assert waits[0].result(DEADLINE) == []
        left._feed.timeout = 0.2  # a client would try other nodes for this time
        node.close()
        assert isinstance(waits[1].exception(DEADLINE), paxos.NodeClosed | paxos.NotAvailable)


@pytest.mark.parametrize("where", ["named client"])
def test_the_metrics_show_events_and_subscribers(group: paxos.SyncGroup, node: paxos.SyncNode) -> None:
    registry = CollectorRegistry()
    registry.register(Collector(node))
    with group.events(timeout=DEADLINE) as events:
        group.execute(ThreadBoard.say(size=1000), timeout=DEADLINE)
        assert next(events).value == b"1" + b" " * 1000
        names = "retained_events_bytes", "retained_events_limit_bytes", "subscribers"
        figures = [registry.get_sample_value(f"paxos_{name}", {"node_id": "1", "group": "g"}) for name in names]
    assert figures == [pytest.approx(1250, abs=49), 4 << 20, 1]


def run(program: str, address: str) -> None:
    head = f"import os, sys\nsys.path.insert(0, {str(TOP / 'tests/support')!r})\nADDRESS = {address!r}\n"
    done = subprocess.run(
        [sys.executable, "-c", head + program], capture_output=True, text=True, timeout=120, check=False
    )
    assert (done.returncode, done.stdout) == (0, "fine\n"), done.stdout + done.stderr


GEVENT = """
from gevent import monkey; monkey.patch_all()
import gevent, paxos
with paxos.connect_sync(ADDRESS, timeout=30) as client:
    subscriptions = [client.events(timeout=30) for _ in range(5)]
    consumers = [gevent.spawn(next, each) for each in subscriptions]
    assert subscriptions[0].get(0.01) is None
    from emitting import Board, Said
    client.execute(Board.say(), timeout=30)
    assert [consumer.get(timeout=30).value for consumer in consumers] == [Said(1)] * 5
print("fine")
"""

FORK = """
import paxos
with paxos.connect_sync(ADDRESS, timeout=30) as client, client.events(timeout=30) as events:
    if (child := os.fork()) == 0:
        try:
            events.get(30)
        except paxos.NodeClosed as error:
            assert "parent process" in str(error)
            from emitting import Board
            client.execute(Board.say(), timeout=30)
            assert client.events(after=events.cursor, timeout=30).get(30).value.number == 1
            events.close()
            os._exit(0)
        os._exit(1)
    assert os.waitpid(child, 0)[1] == 0
    event = events.get(30)
    try:
        event.value
    except TypeError as error:
        assert "has not loaded the class Board" in str(error) and "<unknown>" in repr(event)
        import emitting
        assert event.value.number == 1
        print("fine")
"""


@pytest.mark.processes
@pytest.mark.long
@pytest.mark.parametrize("program", [GEVENT, FORK], ids=["gevent", "fork"])
@pytest.mark.usefixtures("node")
def test_the_workers_of_a_web_server_subscribe(program: str, address: str) -> None:
    run(program, address)


def test_no_wait_outlasts_a_blocked_node(tmp_path: Path) -> None:
    blocked, free = threading.Event(), threading.Event()

    class Blocking(Board):
        @paxos.command
        def block(self) -> None:
            blocked.set()
            free.wait(DEADLINE)

    with (
        paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), state_machine=Blocking, **SMALL) as node,
        ThreadPoolExecutor(1) as pool,
    ):
        node.wait_ready(DEADLINE)
        begun = node.events(timeout=1.0)
        pool.submit(node.execute, Blocking.block(), timeout=DEADLINE)
        assert blocked.wait(DEADLINE)
        try:
            with pytest.raises(paxos.NotAvailable, match="is blocked"):
                node.events(timeout=0.01)
            with pytest.raises(paxos.NotAvailable, match="is blocked"):
                begun.get(DEADLINE / 2)
        finally:
            free.set()
        node.execute(Blocking.say())
        assert begun.get(DEADLINE) is not None
