"""Nodes that were away, are new, or have lost their directory: how fast they catch up, and what that costs the clients.

The node that catches up has its own process, as in real use. The other nodes share this process with the clients.
The reported time is that of the recovery, or of the checkpoint. For ``test_soak``, it is the time of one value.
"""

import asyncio
import contextlib
import resource
import shutil
import statistics
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

import paxos
from harness.machines import MIB, Counting
from harness.nodes import Member
from harness.report import Report
from ports import free_ports

pytestmark = pytest.mark.long

#: The seconds that a benchmark reports, and its figures.
Found = tuple[float, dict[str, Any]]


class Cluster:
    def __init__(self, path: Path, **options: Any) -> None:
        self.path, self.options = path, options
        self.addresses = {id_: f"127.0.0.1:{port}" for id_, port in enumerate(free_ports(3), 1)}
        self.nodes: dict[int, paxos.Node] = {}
        self.latencies: list[float] = []

    async def start(self, *ids: int, **options: Any) -> None:
        for id_ in ids:
            self.nodes[id_] = await paxos.Node.open(
                self.path / str(id_), node_id=id_, cluster=self.addresses, state_machine=Counting,
                **(self.options | options),
            )  # fmt: skip

    @contextlib.asynccontextmanager
    async def in_own_process(self, id_: int, **options: Any) -> AsyncIterator[ChildNode]:
        """Runs a node in its own process."""
        member = Member(id_, self.addresses, self.path, Counting, **(self.options | options))
        member.spawn()
        try:
            yield ChildNode(member)
            await asyncio.to_thread(member.close)
        finally:
            member.kill()

    async def stop(self, *ids: int) -> None:
        for id_ in ids:
            await self.nodes.pop(id_).close()

    async def ready(self) -> None:
        for node in self.nodes.values():
            await node.wait_ready(30)

    def statuses(self) -> list[paxos.NodeStatus]:
        """The statuses of the nodes in this process."""
        return [node.status().result() for node in self.nodes.values()]

    def leader(self) -> int:
        return next((id_ for id_, node in self.nodes.items() if (m := node.leader().result()) and m.node_id == id_), 0)

    async def fill(self, values: int, size: int = 100) -> None:
        """Proposes ``values`` values of ``size`` bytes, in large batches."""
        batch = [bytes(size)] * 4000
        in_flight: set[asyncio.Future[Any]] = set()
        while values > 0 or in_flight:
            while values > 0 and len(in_flight) < 8:
                node = self.nodes[self.leader() or min(self.nodes)]
                try:
                    in_flight.add(node.propose_many(batch[:values], timeout=60))
                except paxos.Overloaded as error:
                    await asyncio.sleep(error.expected_wait or 0.01)
                    continue
                values -= len(batch)
            done, in_flight = await asyncio.wait(in_flight, return_when=asyncio.FIRST_COMPLETED)
            for future in done:
                error = future.exception()
                if isinstance(error, paxos.PaxosError):
                    values += len(batch)  # failed by an election: propose them again
                elif error is not None:
                    raise error

    async def clients(self, rate: int) -> None:
        """Proposes single values, ``rate`` a second, until the task is cancelled. Notes their latencies."""
        at = time.perf_counter()
        while True:
            at += 20 / rate
            await asyncio.sleep(max(0.0, at - time.perf_counter()))
            node = self.nodes[self.leader() or min(self.nodes)]
            for _ in range(20):
                begun = time.perf_counter()
                node.propose(bytes(100), timeout=30).add_done_callback(lambda f, b=begun: self._answered(f, b))

    def _answered(self, future: asyncio.Future[Any], begun: float) -> None:
        if not future.cancelled() and future.exception() is None:
            self.latencies.append(time.perf_counter() - begun)

    def p99(self) -> float:
        """The 99th percentile in ms of the latencies noted since the last call."""
        found, self.latencies = self.latencies, []
        return statistics.quantiles(found, n=100)[98] * 1e3 if len(found) > 100 else float("nan")


class ChildNode:
    """A node in its own process. Other threads wait for it, so that the nodes and clients of this process continue."""

    def __init__(self, member: Member) -> None:
        self._member = member

    async def opened(self) -> float:
        """Waits until the node is open. Returns the seconds that this took."""
        begun = time.perf_counter()
        await asyncio.to_thread(self._member.result)
        return time.perf_counter() - begun

    async def until(self, condition: Callable[[dict[str, int]], bool]) -> float:
        """Waits until the condition holds for the status. Returns the seconds that this took."""
        begun = time.perf_counter()
        names = ("installed", "votes", "commits", "applied", "checksum")
        async with asyncio.timeout(300):
            while not condition(await asyncio.to_thread(self._member.status, *names)):
                await asyncio.sleep(0.005)
        return time.perf_counter() - begun


def run(report: Report, path: Path, story: Callable[[Cluster], Awaitable[Found]], **options: Any) -> None:
    async def main() -> Found:
        cluster = Cluster(path, **options)
        await cluster.start(1, 2, 3)
        await cluster.ready()
        try:
            return await story(cluster)
        finally:
            await cluster.stop(*list(cluster.nodes))

    seconds, figures = asyncio.run(main())
    report.times("recovery", [seconds], figures)
    shutil.rmtree(path)


def follower(c: Cluster) -> int:
    return next(id_ for id_ in (3, 2, 1) if id_ != c.leader())


async def wiped(c: Cluster, path: Path) -> int:
    """Stops a follower and deletes its directory."""
    lost = follower(c)
    await c.stop(lost)
    shutil.rmtree(path / str(lost))
    return lost


def test_alignment(report: Report, tmp_path: Path, tiny: bool) -> None:
    """A node missed 1,000,000 values of 100 bytes. It catches up under 5,000 writes/s: goal 300,000 values/s."""
    values = 20_000 if tiny else 1_000_000

    async def story(c: Cluster) -> Found:
        away = follower(c)
        await c.stop(away)
        await c.fill(values)
        clients = asyncio.create_task(c.clients(5000))
        await asyncio.sleep(0.1 if tiny else 3)
        before = c.p99()
        async with c.in_own_process(away) as node:
            opened = await node.opened()
            aligned = await node.until(
                lambda status: (
                    status["commits"] >= values and status["applied"] + 50 >= max(s.applied for s in c.statuses())
                )
            )
            during = c.p99()
        clients.cancel()
        figures = {"open_s": opened, "align_s": aligned, "values_per_s": values / aligned}
        return aligned, figures | {"p99_ms_before": before, "p99_ms_during": during}

    run(report, tmp_path, story, log_budget=8 << 30)


def test_transfer(report: Report, tmp_path: Path, tiny: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """A checkpoint of 1 GB is sent over loopback to a node that lost its directory: goal 150 MB/s. Then the transfer is
    limited to 50 MB/s, beside clients: goal at most 3 times their p99 without a transfer."""
    size = 4 if tiny else 1024
    monkeypatch.setenv("PAXOS_BENCH_STATE_MIB", str(size))

    async def story(c: Cluster) -> Found:
        await c.fill(1000)
        made: list[float] = []
        for node in c.nodes.values():
            begun = time.perf_counter()
            await node.admin.checkpoint()
            made.append(time.perf_counter() - begun)
        figures: dict[str, Any] = {"checkpoint_MB_per_s": size * 1.048 / statistics.median(made)}
        for rate in (0, 50_000_000):
            lost = await wiped(c, tmp_path)
            clients = asyncio.create_task(c.clients(1000))
            await asyncio.sleep(0.1 if tiny else 3)
            before = c.p99()
            async with c.in_own_process(lost, checkpoint_rate=rate) as node:
                await node.opened()
                took = await node.until(lambda status: bool(status["installed"] and status["votes"]))
                during = c.p99()
            clients.cancel()
            name = "throttled_" if rate else ""
            figures |= {f"{name}MB_per_s": size * 1.048 / took, f"{name}p99_ms_before": before}
            figures[f"{name}p99_ms_during"] = during
            await c.start(lost)
        return size * 1.048 / figures["MB_per_s"], figures

    run(report, tmp_path, story, tuning=paxos.Tuning(log_hold=0))


def test_paced_checkpoint(report: Report, tmp_path: Path, tiny: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """A mirror makes a checkpoint of a 1 GB state at a limited rate: goal at most 3 times the clients' usual p99."""
    size = 4 if tiny else 1024
    monkeypatch.setenv("PAXOS_BENCH_STATE_MIB", str(size))

    async def story(c: Cluster) -> Found:
        clients = asyncio.create_task(c.clients(1000))
        await asyncio.sleep(0.1 if tiny else 5)
        before = c.p99()
        begun = time.perf_counter()
        await c.nodes[follower(c)].admin.checkpoint()
        took = time.perf_counter() - begun
        clients.cancel()
        return took, {"seconds": took, "p99_ms_before": before, "p99_ms_during": c.p99()}

    run(report, tmp_path, story, checkpoint_rate=50_000_000)


def test_restart(report: Report, tmp_path: Path, tiny: bool) -> None:
    """A node starts with a 2 GB log, most of it below the checkpoint: goal 2 s plus the time to apply the rest."""
    gigabytes = 0.02 if tiny else 2

    async def story(c: Cluster) -> Found:
        await c.fill(int(gigabytes * 1e9 / 1000), 980)
        node = follower(c)
        await c.nodes[node].admin.checkpoint()
        await c.fill(1000)
        log = sum(file.stat().st_size for file in (tmp_path / str(node) / "log").glob("*.seg"))
        await c.stop(node)
        begun = time.perf_counter()
        await c.start(node)
        took = time.perf_counter() - begun
        return took, {"log_MB": log / 1e6, "open_s": took}

    run(report, tmp_path, story, log_budget=16 << 30, tuning=paxos.Tuning(log_hold=1 << 40))


def test_soak(report: Report, tmp_path: Path, tiny: bool) -> None:
    """20 times the log budget is written: the log stays near its budget, and memory constant."""
    budget, segment = (32 * MIB, 4 * MIB) if tiny else (128 * MIB, 8 * MIB)

    async def story(c: Cluster) -> Found:
        most, memory, begun = 0.0, [], time.perf_counter()
        for _ in range(2 if tiny else 20):
            await c.fill(budget // 1000, 1000)
            for node in c.nodes.values():
                most = max(most, (await node.status()).log_segments * segment / budget)
            with open("/proc/self/statm", encoding="ascii") as file:
                memory.append(int(file.read().split()[1]) * resource.getpagesize() / MIB)
        each = (time.perf_counter() - begun) / (len(memory) * (budget // 1000))
        return each, {"most_of_budget": most, "rss_MiB_first": memory[len(memory) // 4], "rss_MiB_last": memory[-1]}

    run(report, tmp_path, story, log_budget=budget, tuning=paxos.Tuning(segment_bytes=segment), max_value=1 << 20)


def test_swap(report: Report, tmp_path: Path, tiny: bool) -> None:
    """A node that lost its directory, under 5,000 writes/s: seconds until it has caught up and has a vote."""

    async def story(c: Cluster) -> Found:
        await c.fill(20_000 if tiny else 500_000)
        for node in c.nodes.values():
            await node.admin.checkpoint()
        lost = await wiped(c, tmp_path)
        clients = asyncio.create_task(c.clients(5000))
        await asyncio.sleep(0.1 if tiny else 2)
        before = c.p99()
        async with c.in_own_process(lost) as node:
            await node.opened()
            took = await node.until(lambda status: bool(status["votes"]))
            during = c.p99()
            clients.cancel()
            await node.until(
                lambda status: (
                    {(status["applied"], status["checksum"])} == {(s.applied, s.checksum) for s in c.statuses()}
                )
            )
        return took, {"seconds": took, "p99_ms_before": before, "p99_ms_during": during}

    run(report, tmp_path, story, tuning=paxos.Tuning(log_hold=0))
