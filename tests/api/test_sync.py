"""The API for threads."""

import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import paxos
from handles import leads, submit
from nodes import DEADLINE, PATIENT, Journal, book
from paxos.group.tasks.completion import NOBODY

pytestmark = pytest.mark.slow


def test_concurrent_proposals_of_threads_are_applied_once(tmp_path: Path) -> None:
    made: list[Journal] = []

    def make() -> Journal:
        made.append(Journal())
        return made[-1]

    addresses = book()
    nodes = [
        paxos.SyncNode.open(tmp_path / str(i), node_id=i, cluster=addresses, state_machine=make, **PATIENT)
        for i in addresses
    ]
    try:
        for node in nodes:
            node.wait_ready(DEADLINE)
        with ThreadPoolExecutor(16) as pool:
            results = list(pool.map(lambda i: nodes[i % 3].propose(b"%d" % i, timeout=DEADLINE), range(300)))
        assert sorted(results) == list(range(300)), "each value was applied once"
        assert nodes[0].propose_many([b"a", b"b"], timeout=DEADLINE) == [300, 301]
        assert sum(leads(node) for node in nodes) == 1
    finally:
        for node in nodes:
            node.close()
    assert sorted(made[0].values) == sorted([*(b"%d" % i for i in range(300)), b"a", b"b"])


def test_a_result_waits_for_a_caller_that_has_lost_the_gil(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """On free-threaded Python, any access to a dict may give up the GIL. A key with a slow comparison does the same here."""
    monkeypatch.setattr("paxos.group.calls.proposals.FREE_THREADED", True)
    caller, sought = threading.current_thread(), threading.Event()

    class Slow(int):
        __hash__ = int.__hash__

        def __eq__(self, other: object) -> bool:
            if threading.current_thread() is caller:
                sought.wait(DEADLINE)
            else:
                sought.set()
            return False

    with paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), state_machine=Journal, **PATIENT) as node:
        node.propose(b"first", timeout=DEADLINE)
        node._calls.group.proposals.waiting.update({Slow(seq): (NOBODY, 1 << 62, None, 0) for seq in range(100)})
        assert node.propose(b"second", timeout=DEADLINE) == 1
        assert sought.is_set()


class Register(Journal):
    def read(self, query: bytes) -> bool:
        return query in self.values


def test_threads_read_values_written_by_other_threads(tmp_path: Path) -> None:
    addresses = book()
    nodes = [
        paxos.SyncNode.open(tmp_path / str(i), node_id=i, cluster=addresses, state_machine=Register, **PATIENT)
        for i in addresses
    ]

    def write_and_read(i: int) -> list[bool]:
        nodes[i % 3].propose(b"%d" % i, timeout=DEADLINE)
        reader = nodes[(i + 1) % 3]
        return [reader.read(b"%d" % i, timeout=DEADLINE), *reader.read_many([b"%d" % i, b"x"], timeout=DEADLINE)]

    try:
        for (
            node
        ) in nodes:  # the first leader may lose its place at once, and its proposals would end with OutcomeUnknown
            node.wait_ready(DEADLINE)
        with ThreadPoolExecutor(16) as pool:
            assert list(pool.map(write_and_read, range(150))) == [[True, True, False]] * 150
        assert nodes[1].read(b"x", consistency="stale") is False
        with pytest.raises(paxos.ConfigError):
            nodes[1].read(b"x", consistency="now")  # type: ignore[arg-type]
    finally:
        for node in nodes:
            node.close()
    with pytest.raises(paxos.NodeClosed):
        nodes[1].read(b"x")


def test_a_read_without_a_cluster_ends_at_its_timeout_or_close(tmp_path: Path) -> None:
    with paxos.SyncNode.open(tmp_path / "1", node_id=1, cluster=book(3), state_machine=Register) as node:
        with pytest.raises(paxos.NotAvailable):
            node.read(b"x", timeout=0.05)
        assert node.read_many([b"x"], consistency="stale") == [False]
        begun = threading.Event()

        def wait() -> None:
            begun.set()
            with pytest.raises(paxos.NodeClosed):
                node.read(b"x", timeout=DEADLINE)

        thread = threading.Thread(target=wait)
        thread.start()
        assert begun.wait(DEADLINE)
    thread.join(DEADLINE)
    assert not thread.is_alive()


def test_leaders_yields_the_present_leader_and_ends_at_close(tmp_path: Path) -> None:
    with paxos.SyncNode.open(tmp_path / "1", node_id=1, cluster=book(1), state_machine=Journal) as node:
        assert next(leader for leader in node.leaders() if leader is not None) == paxos.Leader(1, 1)
        closed = node.leaders()
    assert list(closed) == []


def test_close_ends_all_waiting_calls(tmp_path: Path) -> None:
    with paxos.SyncNode.open(tmp_path / "1", node_id=1, cluster=book(3), state_machine=Journal) as node:
        with pytest.raises(paxos.NotAvailable):
            node.wait_ready(0.05)
        waiting = submit(node, b"x", timeout=DEADLINE)
        started = threading.Event()

        def wait() -> None:
            started.set()
            with pytest.raises(paxos.NodeClosed):
                node.wait_ready(DEADLINE)

        thread = threading.Thread(target=wait)
        thread.start()
        assert started.wait(DEADLINE)
    thread.join(DEADLINE)
    assert not thread.is_alive()
    with pytest.raises(paxos.OutcomeUnknown):
        waiting.result(DEADLINE)
    with pytest.raises(paxos.NodeClosed):
        node.propose(b"x")
    node.close()
