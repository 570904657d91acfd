"""How long writes stop when a leader hands over, when it closes, when it is killed, and when it falls silent.

For a handover and a close, the figure is the longest time between two acknowledged writes of a steady load at all
nodes. It is measured from just before the change until all nodes know the new leader. For a killed leader, it is the
time from the kill until a write that was sent after it is acknowledged.
"""

import asyncio
import contextlib
import itertools
import signal
import statistics
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

import pytest

import paxos
from harness.report import Report
from paxos.cli.demo import APP, Load
from paxos.cli.demo_app import Shop
from paxos.cli.demo_processes import NodeProcess, free_ports, write_settings

pytestmark = pytest.mark.long

CLIENTS = 4  # at each node


class Counting(paxos.StateMachine):
    def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
        return values


class Live:
    """Three nodes in this process, and a steady load on them."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.addresses = {i + 1: f"127.0.0.1:{port}" for i, port in enumerate(free_ports(3))}
        self.nodes: dict[int, paxos.Node] = {}
        self.acknowledged: list[float] = []
        self.failed = 0
        self.loads: dict[int, list[asyncio.Task[None]]] = {}

    async def open(self, i: int) -> None:
        self.nodes[i] = await paxos.Node.open(
            self.path / str(i),
            node_id=i,
            cluster=self.addresses,
            state_machine=Counting,
            tuning=paxos.Tuning(segment_bytes=16 << 20),
        )
        await self.nodes[i].wait_ready(30)
        self.loads[i] = [asyncio.create_task(self.client(self.nodes[i])) for _ in range(CLIENTS)]

    async def start(self) -> None:
        await asyncio.gather(*(self.open(i) for i in self.addresses))

    async def client(self, node: paxos.Node) -> None:
        while True:
            try:
                await node.propose(b"x" * 100, timeout=5)
                self.acknowledged.append(time.perf_counter())
            except paxos.NodeClosed:
                return
            except paxos.PaxosError:
                self.failed += 1

    async def stop(self, i: int) -> None:
        for task in self.loads.pop(i):
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task
        await self.nodes.pop(i).close()

    async def settled(self, not_node: int = 0) -> int:
        """Waits until all nodes know the same leader, which is not ``not_node``. Returns its id."""
        while True:
            known = {await node.leader() for node in self.nodes.values()}
            if len(known) == 1 and (leader := known.pop()) is not None and leader.node_id != not_node:
                return leader.node_id
            await asyncio.sleep(0.002)

    def longest(self, begun: float) -> float:
        """The longest time between two acknowledged writes, from just before ``begun`` on."""
        times = [at for at in self.acknowledged if at > begun - 0.1]
        return max(b - a for a, b in itertools.pairwise(times))


def _figures(gaps: list[float], name: str) -> dict[str, float]:
    return {"times": len(gaps), f"{name} p50 ms": 1000 * statistics.median(gaps), f"{name} max ms": 1000 * max(gaps)}


@pytest.mark.parametrize("how", ["transfer", "resign", "close"])
def test_hand_over(report: Report, tmp_path: Path, tiny: bool, how: str) -> None:
    """The leader hands over or closes while 12 clients write. No proposal at another node fails."""

    async def main() -> tuple[list[float], int]:
        live = Live(tmp_path)
        await live.start()
        gaps = []
        try:
            for _ in range(2 if tiny else 20):
                leader = await live.settled()
                await asyncio.sleep(0.05 if tiny else 0.5)
                leader = await live.settled()
                begun = time.perf_counter()
                if how == "transfer":
                    await live.nodes[leader].admin.transfer(next(i for i in live.nodes if i != leader), timeout=10)
                elif how == "resign":
                    await live.nodes[leader].admin.resign(timeout=10)
                else:
                    await live.stop(leader)
                await live.settled(leader)
                await asyncio.sleep(0.1)
                gaps.append(live.longest(begun))
                if how == "close":
                    await live.open(leader)
        finally:
            for i in list(live.nodes):
                await live.stop(i)
        return gaps, live.failed

    gaps, failed = asyncio.run(main())
    report.times("pauses of writes", gaps, _figures(gaps, "gap") | {"failed proposals": failed})
    assert failed == 0


async def _agreed(nodes: dict[int, NodeProcess]) -> int:
    """Waits until all nodes run, know the same leader, and have nearly the same watermark. Returns the leader."""

    async def info(node: NodeProcess) -> paxos.NodeStatus:
        async with paxos.connect(node.address, timeout=60) as client:
            return await client.status(timeout=60)

    while True:
        found = [await info(node) for node in nodes.values()]
        leaders = {status.leader_id for status in found}
        applied = [status.applied for status in found]
        if len(leaders) == 1 and leaders != {0} and max(applied) - min(applied) < 1000:
            return leaders.pop()
        await asyncio.sleep(0.05)


def test_killed(report: Report, tmp_path: Path, tiny: bool) -> None:
    """The leader's process is killed (``kill -9``) several times, under the load of ``paxos demo``."""
    file = write_settings(tmp_path, 3, f'state_machine = "{APP}"')
    nodes = {i: NodeProcess(file, i) for i in (1, 2, 3)}

    async def main() -> list[float]:
        pauses = []
        load = Load([node.address for node in nodes.values()], 8)
        for node in nodes.values():
            node.start(detached=False)
        try:
            leader = await _agreed(nodes)
            load.start()
            for _ in range(2 if tiny else 20):
                await asyncio.sleep(0.1 if tiny else 1.0)
                leader = await _agreed(nodes)
                killed = time.monotonic()
                nodes[leader].kill()
                while (resumed := load.first_after(killed)) is None:
                    await asyncio.sleep(0.005)
                pauses.append(resumed - killed)
                nodes[leader].start(detached=False)
            await load.stop()
        finally:
            for node in nodes.values():
                node.kill()
        return pauses

    pauses = asyncio.run(main())
    report.times("pauses of writes", pauses, _figures(pauses, "pause"))


def test_silent(report: Report, tmp_path: Path, tiny: bool) -> None:
    """The leader's process is stopped (SIGSTOP), so no connection breaks. Each call has a client that knows all nodes."""
    file = write_settings(tmp_path, 3, f'state_machine = "{APP}"')
    nodes = {i: NodeProcess(file, i) for i in (1, 2, 3)}
    calls: dict[str, Callable[[paxos.Client], Awaitable[object]]] = {
        "write": lambda client: client.execute(Shop.order("tea")),
        "read": lambda client: client.read(Shop.counts(["tea"]), timeout=30),
    }
    seconds: dict[str, list[float]] = {
        f"{call} at {node}": [] for node in ("the leader", "a follower") for call in calls
    }

    async def timed(name: str, client: paxos.Client) -> None:
        begun = time.monotonic()
        await calls[name.split()[0]](client)
        seconds[name].append(time.monotonic() - begun)

    async def stop_leader() -> None:
        leader = await _agreed(nodes)
        process = nodes[leader].process
        assert process is not None
        leader_first = [nodes[i].address for i in sorted(nodes, key=lambda i: i != leader)]
        async with contextlib.AsyncExitStack() as stack:
            clients = {}
            for name in seconds:
                addresses = leader_first if name.endswith("leader") else leader_first[::-1]
                clients[name] = await stack.enter_async_context(paxos.connect(addresses, timeout=60))
                await calls["write"](clients[name])
            process.send_signal(signal.SIGSTOP)
            await asyncio.gather(*itertools.starmap(timed, clients.items()))
            process.send_signal(signal.SIGCONT)

    for node in nodes.values():
        node.start(detached=False)
    try:
        for _ in range(1 if tiny else 20):
            asyncio.run(stop_leader())
    finally:
        for node in nodes.values():
            node.kill()
    figures = {key: figure for name, times in seconds.items() for key, figure in _figures(times, name).items()}
    report.times("failover", seconds["read at the leader"], figures)
