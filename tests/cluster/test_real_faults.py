"""Histories of real nodes stay linearizable while nodes are killed and paused and while the network is partitioned.

Clients work all the time and record what they see. Whatever happens, one order must explain the whole history. As long
as a majority is connected, work must continue. After the faults, all nodes must catch up.

``PAXOS_FAULT_ROUNDS=50`` runs more rounds of each test. ``PAXOS_FAULT_SEED=123`` draws the same faults and commands
again, but the timing of three processes still differs. The tests with a network of their own need root and ``ip``.
Without them they are left out, and pytest says so in its first lines.
"""

from __future__ import annotations

import asyncio
import os
import random
import threading
from collections.abc import Callable, Iterator
from dataclasses import replace

import pytest
import redis

from kv_fakes import FakeNode
from netns import Network
from paxos import NotAvailable, OutcomeUnknown
from paxos.kv import KvServer
from ports import free_port
from process_cluster import Cluster, MakeCluster, Node, connect
from proof.linearizability import Register, check
from recorded import OPTIONS, Recorder, Workload

ROUNDS = int(os.environ.get("PAXOS_FAULT_ROUNDS", "1"))
FAULTS = 3  # of one kind in each round
SEED = int(os.environ.get("PAXOS_FAULT_SEED", "0")) or random.randrange(1, 1 << 32)


class Trial:
    """A cluster under a workload. ``choose`` draws the faults."""

    def __init__(self, cluster: Cluster) -> None:
        print(f"to repeat these faults: PAXOS_FAULT_SEED={SEED} PAXOS_FAULT_ROUNDS={ROUNDS}")
        self.cluster = cluster
        self.choose = random.Random(SEED)
        self.workload = Workload(list(cluster), SEED)

    def __enter__(self) -> Trial:
        self.cluster.wait_ready()
        self.workload.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        if kind is not None:
            self.workload.end()  # the error is raised already, and a client that hangs because of it would hide it
            return
        self.workload.stop()
        self.cluster.wait_ready()
        self.workload.read_all()
        for node in self.cluster:
            node.check_alive()
        infos = self.cluster.wait_level()
        assert len(infos) == len(self.cluster.nodes)
        self.workload.judge()
        print(self.workload)

    def victims(self) -> list[Node]:
        """One, two or all nodes. In half of the cases the leader is among them."""
        leader = self.cluster.wait_ready()
        others = [node for node in self.cluster if node is not leader]
        self.choose.shuffle(others)
        count = self.choose.choice([1, 1, 1, 2, 3])
        return [leader, *others][:count] if self.choose.random() < 0.5 else [*others, leader][:count]

    def wait_while_down(self, victims: list[Node], what: str) -> None:
        """Waits while ``victims`` are down: for completed work if the others are a majority, and otherwise for
        attempts."""
        names = ", ".join(str(node.id) for node in victims)
        if 2 * len(victims) < len(self.cluster.nodes):
            self.workload.wait(self.choose.randint(50, 200), f"{what}: node {names}")
        else:
            self.workload.wait(self.choose.randint(5, 30), f"{what}: nodes {names}", tried=True)


@pytest.mark.proof
@pytest.mark.processes
def test_histories_are_linearizable_while_nodes_are_killed(make_cluster: MakeCluster) -> None:
    with Trial(make_cluster(arguments=OPTIONS)) as trial:
        for _ in range(FAULTS * ROUNDS):
            trial.workload.wait(trial.choose.randint(10, 200), "before the next nodes are killed")
            victims = trial.victims()
            for node in victims:
                node.kill()
            trial.wait_while_down(victims, "killed")
            for node in victims:
                node.start()


@pytest.mark.proof
@pytest.mark.processes
def test_histories_are_linearizable_while_nodes_are_paused(make_cluster: MakeCluster) -> None:
    """A paused node does not notice that the others continue. After that it must not answer from its old state."""
    with Trial(make_cluster(arguments=OPTIONS)) as trial:
        for _ in range(FAULTS * ROUNDS):
            trial.workload.wait(trial.choose.randint(10, 200), "before the next nodes are paused")
            victims = trial.victims()
            for node in victims:
                node.pause()
            try:
                trial.wait_while_down(victims, "paused")
            finally:
                for node in victims:
                    node.resume()


# -- networks that break


def isolated(network: Network, one: int, other: int, third: int) -> str:
    network.split([one], [other, third])
    return f"node {one} is cut off"


def all_apart(network: Network, one: int, other: int, third: int) -> str:
    network.split([one], [other], [third])
    return "all are cut off"


def mute(network: Network, one: int, other: int, third: int) -> str:
    network.cut(one, other)
    network.cut(one, third)
    return f"node {one} is not heard"


def deaf(network: Network, one: int, other: int, third: int) -> str:
    network.cut(other, one)
    network.cut(third, one)
    return f"node {one} hears nothing"


def one_way(network: Network, one: int, other: int, third: int) -> str:
    network.cut(one, other)
    return f"node {one} is not heard by node {other}"


def partial(network: Network, one: int, other: int, third: int) -> str:
    network.split([one], [other])
    return f"nodes {one} and {other} are cut off from each other, both reach node {third}"


Partition = Callable[[Network, int, int, int], str]
PARTITIONS: dict[str, list[Partition]] = {
    "full": [isolated, all_apart],
    "one-way": [mute, deaf, one_way],
    "partial": [partial, partial],
}


@pytest.fixture
def network() -> Iterator[Network]:
    with Network(3) as made:
        yield made


@pytest.mark.proof  # `make test` has partitions in the simulator
@pytest.mark.processes
@pytest.mark.namespaces
@pytest.mark.parametrize("kind", ["full", "one-way", "partial"])
def test_histories_are_linearizable_while_the_network_is_partitioned(
    network: Network, make_cluster: MakeCluster, kind: str
) -> None:
    """Clients still reach every node, including a leader that the others have replaced."""
    cluster = make_cluster(arguments=OPTIONS, hosts=network.hosts, prefixes=network.prefixes)
    with Trial(cluster) as trial:
        hit_the_leader = trial.choose.random() < 0.5
        for _ in range(ROUNDS):
            for partition in trial.choose.sample(PARTITIONS[kind], k=len(PARTITIONS[kind])):
                trial.workload.wait(trial.choose.randint(10, 100), "before the next partition")
                leader = cluster.wait_ready()
                # The first node is the one that the partition hits hardest.
                nodes = trial.choose.sample(list(cluster.nodes), k=3)
                if hit_the_leader:
                    nodes.remove(leader.id)
                    nodes.insert(0, leader.id)
                hit_the_leader = not hit_the_leader
                what = f"{partition(network, *nodes)}, the leader was node {leader.id}"
                # This is enough work that the others must notice the partition and react to it.
                if partition is all_apart:
                    trial.workload.wait(trial.choose.randint(5, 30), what, tried=True)
                else:
                    trial.workload.wait(trial.choose.randint(300, 800), what)
                network.heal()


# -- the recording itself


class FakeServer:
    """The service in front of a fake node, in a thread of its own."""

    def __init__(self) -> None:
        self.node = FakeNode()
        self.kv = KvServer(self.node)
        self.loop = asyncio.new_event_loop()
        self.thread = threading.Thread(target=self.loop.run_forever)

    def __enter__(self) -> FakeServer:
        self.thread.start()
        asyncio.run_coroutine_threadsafe(self.kv.start("127.0.0.1", 0), self.loop).result()
        return self

    def __exit__(self, *_: object) -> None:
        asyncio.run_coroutine_threadsafe(self.kv.close(grace=0), self.loop).result()
        self.loop.call_soon_threadsafe(self.loop.stop)
        self.thread.join()
        self.loop.run_until_complete(self.loop.shutdown_default_executor())
        self.loop.close()

    def client(self, timeout: float = 30.0) -> redis.Redis:
        return connect(*self.kv.address, timeout)


@pytest.fixture
def server() -> Iterator[FakeServer]:
    with FakeServer() as made:
        yield made


def test_one_false_reply_in_a_recorded_history_is_found(server: FakeServer) -> None:
    workload = Workload([server, server], SEED, clients=3)
    workload.start()
    workload.wait(400, "a server without errors")
    workload.stop()
    workload.read_all()
    assert workload.outcomes.keys() == {"acknowledged"}
    workload.judge()
    reads = [one for one in workload.history if one.action == ("get",) and str(one.key).startswith("register")]
    for falsified in (b"nobody wrote this", next(one.result for one in reads if one.result != reads[-1].result)):
        true, reads[-1].result = reads[-1].result, falsified
        violation = check(workload.history, Register())
        assert violation is not None
        assert str(reads[-1].key) in str(violation)
        assert repr(falsified) in str(violation)
        reads[-1].result = true
    # An acknowledged write that has no effect later.
    counts = [one for one in workload.history if one.action == ("incr", 1)]
    assert counts
    workload.history.append(replace(counts[0], call=workload.history[-1].call + 1, end=workload.history[-1].call + 2))
    with pytest.raises(AssertionError, match="is not linearizable"):
        workload.judge()


def test_the_recorder_keeps_results_and_unknown_outcomes(server: FakeServer) -> None:
    recorder = Recorder()
    connection = server.client()
    commands = [
        ("register", ("set", b"a"), None),
        ("register", ("get",), b"a"),
        ("register", ("setnx", b"b"), False),
        ("register", ("delete",), True),
        ("register", ("delete",), False),
        ("register", ("setnx", b"c"), True),
        ("list", ("append", b"ab"), 2),
        ("counter", ("get",), None),
        ("counter", ("incr", 1), 1),
        ("counter", ("incr", 3), 4),
        ("counter", ("get",), 4),
    ]
    for key, action, _ in commands:
        assert recorder.perform(1, connection, key, action) == "acknowledged"
    assert [one.result for one in recorder.history] == [result for _, _, result in commands]
    recorder.judge()

    server.node.error = NotAvailable("no leader")
    assert recorder.perform(1, connection, "register", ("set", b"refused")) == "UNAVAILABLE"
    assert len(recorder.history) == len(commands)
    server.node.error = OutcomeUnknown("it left this node")
    assert recorder.perform(1, connection, "register", ("set", b"unknown")) == "UNKNOWN"
    server.node.error = None
    server.node.hold = True
    impatient = server.client(timeout=0.05)
    assert recorder.perform(1, impatient, "register", ("set", b"slow")) == "TimeoutError"
    impatient.close()
    assert [(one.action, one.end) for one in recorder.history[len(commands) :]] == [
        (("set", b"unknown"), None),
        (("set", b"slow"), None),
    ]
    server.loop.call_soon_threadsafe(server.node.release)
    assert recorder.perform(1, connection, "register", ("get",)) == "acknowledged"
    recorder.judge()
    with pytest.raises(redis.ResponseError, match="not an integer"):
        recorder.perform(1, connection, "list", ("incr", 1))
    connection.close()


def test_a_refused_connection_is_not_recorded_as_an_operation() -> None:
    class Nobody:
        def client(self, timeout: float = 30.0) -> redis.Redis:
            return connect("127.0.0.1", port, timeout)

    port = free_port()
    workload = Workload([Nobody()], SEED, clients=1)
    workload.start()
    workload.wait(3, "refused connections", tried=True)
    workload.stop()
    assert workload.history == []
    assert workload.outcomes.keys() == {"unreachable"}
