"""A node stops in steps: it is not ready, it serves for ``stop_delay``, it answers the calls in flight, and it hands over.

The delay is an hour here. So only a second signal, or its equivalent, ends it.
"""

import asyncio
import contextlib
import http.client
import signal
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import redis

import paxos
from nodes import DEADLINE, Journal, book, until
from paxos.metrics import Health, announce_stop
from paxos.recipes import Counter
from ports import free_port
from process_cluster import Cluster, Node, wait_until
from scraping import get
from sql_nodes import SqlNodes

HOUR = 3600
STOPPING = Health(True, False, "the node is stopping")


def arguments(**more: Any) -> dict[str, Any]:
    return {"node_id": 1, "cluster": book(1), "state_machine": Journal, "mirror": False, "stop_delay": HOUR, **more}


def test_a_closing_node_is_not_ready_and_serves_until_the_close_is_cancelled(tmp_path: Path) -> None:
    async def main() -> None:
        node = await paxos.Node.open(tmp_path, **arguments())
        closing = asyncio.create_task(node.close())
        try:
            await until(lambda: Health.of(node) == STOPPING, "the node is not ready")
            assert await node.propose(b"x", timeout=DEADLINE) == 0
        finally:
            closing.cancel()
            await asyncio.wait([closing])
        assert closing.cancelled()
        assert Health.of(node).reason == "the node was closed"
        await node.close()

    asyncio.run(main())


def test_ctrl_c_ends_the_delay_and_the_node_still_closes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    node = paxos.SyncNode.open(tmp_path, **arguments())

    def interrupted(seconds: float) -> None:
        assert (Health.of(node), node.propose(b"x", timeout=DEADLINE)) == (STOPPING, 0)
        raise KeyboardInterrupt

    monkeypatch.setattr("paxos.api.sync.time", type("Time", (), {"sleep": interrupted, "monotonic": lambda: 0.0}))
    with pytest.raises(KeyboardInterrupt):
        node.close()
    assert Health.of(node).reason == "the node was closed"


@pytest.mark.parametrize("kind", ["propose", "execute", "read"])
def test_calls_in_flight_are_answered(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str) -> None:
    """The call waits for a majority, which comes only after the delay has ended."""
    monkeypatch.setattr("paxos.node.stopping.GRACE_SECONDS", HOUR)
    given = arguments(cluster=book(2), state_machine=Counter)

    async def main() -> None:
        node = await paxos.Node.open(tmp_path / "1", **given)
        assert (announce_stop(node) > HOUR / 2, Health.of(node), announce_stop(node)) == (True, STOPPING, 0)
        what = Counter.total("a") if kind == "read" else Counter.add("a", 1)
        call = asyncio.ensure_future(getattr(node, kind)(what, timeout=DEADLINE))
        closing = asyncio.create_task(node.close())
        async with paxos.Node.open(tmp_path / "2", **given | {"node_id": 2, "stop_delay": 0}):
            await closing
            assert await call == (kind != "read")

    asyncio.run(main())


class WatchedNode(Node):
    """A node with health checks."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.metrics = f"127.0.0.1:{free_port()}"

    def arguments(self) -> list[str]:
        return [*super().arguments(), f"--set=metrics={self.metrics}"]


class WatchedCluster(Cluster):
    node_class = WatchedNode


class Balancer:
    """Polls ``/readyz`` of all nodes, and then sends a request to each node in its pool, again and again.

    Like other balancers, it takes a node out of the pool only after several failed checks.
    """

    FALL = 3

    def __init__(self, nodes: Sequence[WatchedNode]) -> None:
        self.checks: dict[WatchedNode, list[str]] = {node: [""] * self.FALL for node in nodes}  # the last answers
        self.answers: list[int] = []
        self.failures: list[str] = []
        self.ended = threading.Event()

    def run(self) -> None:
        while not self.ended.wait(0.01):
            for node, before in self.checks.items():
                answer = ""
                with contextlib.suppress(OSError, http.client.HTTPException):
                    answer = get(node.metrics, "/readyz")[1].strip()
                self.checks[node] = [*before[1:], answer]
            for node in [node for node, answers in self.checks.items() if "ok" in answers]:
                try:
                    with contextlib.closing(node.client(2 * DEADLINE)) as client:
                        self.answers.append(client.incr("requests"))
                except (redis.RedisError, OSError) as error:
                    self.failures.append(f"node {node.id}: {error}")

    def wait_for(self, condition: Callable[[], object], what: str) -> None:
        wait_until(lambda: condition() or self.failures, what)
        assert not self.failures

    def wait_checks(self, node: WatchedNode, answer: str) -> None:
        self.wait_for(lambda: self.checks[node] == [answer] * self.FALL, f"node {node.id} says: {answer}")


@pytest.mark.long
@pytest.mark.processes
def test_a_rolling_restart_behind_a_load_balancer_fails_no_request(tmp_path: Path) -> None:
    options = ["--set", f"stop_delay={HOUR}", "--set", "mirror=no", f"--set=redis.timeout={DEADLINE}"]
    with (
        contextlib.closing(WatchedCluster(tmp_path / "cluster", arguments=options)) as cluster,
        ThreadPoolExecutor() as pool,
    ):
        cluster.start()
        leader = cluster.wait_ready()
        nodes = sorted(cluster, key=lambda node: node is not leader)  # so at least one node must hand over
        balancer = Balancer(nodes)
        running = pool.submit(balancer.run)
        try:
            for node in nodes:
                for each in nodes:
                    balancer.wait_checks(each, "ok")
                node.process.terminate()
                balancer.wait_checks(node, STOPPING.reason)
                assert get(node.metrics, "/healthz")[0] == 200
                assert node.stop() == 0, "the second signal ends the delay"
                node.start()
                wait_until(node.info, "the node takes clients")
            balancer.wait_checks(nodes[-1], "ok")
        finally:
            balancer.ended.set()
        running.result()
    assert not balancer.failures
    assert balancer.answers == list(range(1, len(balancer.answers) + 1))


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize("delay", [0.2, HOUR])
def test_a_sql_node_stops_after_its_delay_or_at_the_second_signal(tmp_path: Path, delay: float) -> None:
    at = f"127.0.0.1:{free_port()}"
    with SqlNodes(tmp_path, "--set", f"stop_delay={delay}", f"--set=metrics={at}", size=1) as nodes:
        nodes.running[1].terminate()
        if delay == HOUR:
            wait_until(lambda: get(at, "/readyz") == (503, f"{STOPPING.reason}\n"), "the node is not ready")
            with paxos.connect_sync(nodes.address(1), timeout=DEADLINE) as client:
                client.create_group("late", kind="sql", timeout=DEADLINE)
            nodes.running[1].send_signal(signal.SIGINT)
        assert nodes.running[1].wait(DEADLINE) == 0
