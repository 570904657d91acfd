"""Compares nine nodes of ``paxos run`` with three: calls, memory and disk. Clients know only the first three nodes."""

import asyncio
import contextlib
import itertools
import statistics
import sys
import time
import timeit
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import psutil
import pytest

import paxos
from harness.probes import counters
from harness.quota import limited, processor_time
from harness.report import Report
from harness.tenants import Tenant
from paxos.cli.demo_processes import NodeProcess
from paxos.group.tasks.garbage import CLEAN_UP_SECONDS
from ports import free_ports

pytestmark = pytest.mark.long

NAMES = [f"t{number}" for number in range(27)]
COMMAND_SECONDS = 0.0003
#: The share of a core for each node. Nine of them and the client fit on two cores.
CORES = 0.12
DEADLINE = 120.0  # seconds


@pytest.fixture(autouse=True)
def importable_tenants(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parent), prepend=":")


@pytest.fixture
def steps() -> int:
    """The argument with which a command computes for COMMAND_SECONDS on this machine."""
    times = timeit.repeat("sum(step * step for step in range(5000))", timer=time.thread_time, number=10)
    return round(50_000 * COMMAND_SECONDS / statistics.median(times))


async def until(holds: Callable[[], Awaitable[bool]]) -> None:
    async with asyncio.timeout(DEADLINE):
        while not await holds():
            await asyncio.sleep(0.2)


class Fleet:
    """Up to nine nodes in three zones, with default options."""

    def __init__(self, folder: Path, stack: contextlib.AsyncExitStack) -> None:
        self.folder, self._stack = folder, stack
        self.peers, self.serves = ({n: f"127.0.0.1:{port}" for n, port in enumerate(free_ports(9), 1)} for _ in "ab")
        self.pids: list[int] = []
        self.at: dict[int, paxos.Client] = {}
        self.answered = 0
        folder.mkdir()

    async def start(self, size: int) -> None:
        """Starts the nodes up to this id."""
        members = ", ".join(f'{n} = "{self.peers[n]}"' for n in range(1, size + 1))
        file = self.folder / "node.toml"
        file.write_text(f'cluster = {{ {members} }}\npath = "{{node_id}}"\nkinds.tenant = "harness.tenants:Tenant"')
        for n in (new := range(len(self.pids) + 1, size + 1)):
            node = NodeProcess(file, n, f"--set=serve={self.serves[n]}", f"--set=zone=z{n % 3}")
            self._stack.callback(node.kill)
            node.start(detached=False)
            self.pids.append(node.process.pid)
        for n in new:
            self.at[n] = await self._connect(n)

    async def _connect(self, *nodes: int) -> paxos.Client:
        return await self._stack.enter_async_context(
            await paxos.connect([self.serves[n] for n in nodes], timeout=DEADLINE)
        )

    async def bootstrap(self, size: int, replicas: int | None) -> None:
        await self.start(size)
        self.client = await self._connect(1, 2, 3)
        if replicas:
            await self.client.admin.set_replicas(replicas, timeout=DEADLINE)
        # A client stays at its first node if that has all groups. With only one client, this node would limit a cluster of three.
        clients = itertools.cycle([self.client, await self._connect(2, 3, 1), await self._connect(3, 1, 2)])
        self.groups = [await next(clients).create_group(name, kind="tenant", timeout=DEADLINE) for name in NAMES]

    async def held(self, node: int) -> list[str]:
        return [group.name for group in await self.client.groups() if node in group.voters]

    @contextlib.asynccontextmanager
    async def load(self, steps: int, callers: int, pause: float = 0) -> AsyncIterator[list[float]]:
        """Runs so many ``callers`` for each tenant, and yields the times of their calls. A failed call fails the benchmark."""
        times, ended = [], asyncio.Event()

        async def call(group: paxos.Group) -> None:
            while not ended.is_set():
                began = time.perf_counter()
                await group.execute(Tenant.work(steps))
                times.append(time.perf_counter() - began)
                await asyncio.sleep(pause)

        async with asyncio.TaskGroup() as tasks:
            for group in self.groups * callers:
                tasks.create_task(call(group))
            yield times
            ended.set()
        self.answered += len(times)

    async def check_counts(self) -> None:
        assert sum([await group.read(Tenant.count(), timeout=DEADLINE) for group in self.groups]) == self.answered

    async def _counters(self) -> Counter[str]:
        total: Counter[str] = Counter()
        for node, client in self.at.items():
            total.update(await counters(client, await self.held(node)))
        return total

    async def window(self, steps: int, seconds: float) -> dict[str, float]:
        """Measures the full load. The time ends when each voter has applied all calls, so none can hide a backlog."""
        held = [client.group(name) for node, client in self.at.items() for name in await self.held(node)]
        before, used, began = await self._counters(), [*map(processor_time, self.pids)], time.perf_counter()
        with limited(self.pids, CORES):
            async with self.load(steps, 8) as times:
                await asyncio.sleep(seconds)
            await asyncio.gather(*(group.read(Tenant.count(), timeout=DEADLINE) for group in held))
        took, calls = time.perf_counter() - began, len(times)
        busiest = max(processor_time(pid) - then for pid, then in zip(self.pids, used, strict=True))
        grown = await self._counters() - before
        return {
            "calls_per_s": calls / took,
            "calls_per_processor_s": calls / busiest,
            "busiest_cores": busiest / took,
            "p50_ms": 1000 * statistics.median(times),
            "rtts_per_value": grown["rounds"] / grown["proposed_values"],
            "syncs_per_value": grown["log_writes"] / len(self.pids) / calls,
            "messages_per_value": grown["frames_sent"] / calls,
            "elections": grown["elections"],
        }

    def memory_mb(self) -> list[float]:
        return [psutil.Process(pid).memory_info().rss / 1e6 for pid in self.pids]

    async def checkpoints_mb(self) -> float:
        """Returns the most of any node. Each group first makes checkpoints, until it has as many as a node keeps."""
        for _ in range(2):
            await asyncio.gather(*(group.execute(Tenant.fill(0, 1), timeout=DEADLINE) for group in self.groups))
            held = [client.group(name) for node, client in self.at.items() for name in await self.held(node)]
            await asyncio.gather(*(group.read(Tenant.count(), timeout=DEADLINE) for group in held))
            await asyncio.gather(*(group.admin.checkpoint() for group in held))
        return max(map(self._checkpoint_bytes, self.at)) / 1e6

    def _checkpoint_bytes(self, node: int) -> int:
        size = 0
        for file in (self.folder / str(node) / "checkpoints").iterdir():
            with contextlib.suppress(FileNotFoundError):
                size += file.stat().st_size
        return size

    async def grow(self) -> None:
        await self.start(9)
        for node in range(4, 10):
            await self.client.admin.add(node, self.peers[node], timeout=DEADLINE)
        command = f"-m paxos member rebalance --replicas 3 --yes --at {self.serves[1]}"
        assert await (await asyncio.create_subprocess_exec(sys.executable, *command.split())).wait() == 0

    async def has_freed(self) -> bool:
        known = [(node, group) for node, client in self.at.items() for group in await client.groups()]
        return all(node in group.voters or group.instance is None for node, group in known)


def test_nine_nodes_against_three(report: Report, tmp_path: Path, steps: int, tiny: bool) -> None:
    """SIGSTOP limits each node to the same share of a core. The windows of the two clusters take turns."""
    windows: dict[int, list[dict[str, float]]] = {3: [], 9: []}

    async def main() -> None:
        async with contextlib.AsyncExitStack() as stack:
            fleets = {size: Fleet(tmp_path / str(size), stack) for size in windows}
            for size, fleet in fleets.items():
                await fleet.bootstrap(size, 3 if size > 3 else None)
                async with fleet.load(steps, 1):
                    await asyncio.sleep(0.1 if tiny else 2)
            for size in [*fleets] * (1 if tiny else 3):
                windows[size].append(await fleets[size].window(steps, 0.2 if tiny else 4))
                await fleets[size].check_counts()

    asyncio.run(main())
    figures = {
        f"{name}_of_{size}": statistics.median(window[name] for window in windows[size])
        for name in windows[3][0]
        for size in windows
    }
    ratios = {
        f"{name}_ratio": figures[f"{name}_of_9"] / figures[f"{name}_of_3"]
        for name in ("calls_per_s", "calls_per_processor_s")
    }
    report.times("a call at nine limited nodes", (1 / window["calls_per_s"] for window in windows[9]), ratios | figures)


@pytest.mark.parametrize("order", ["replicas_first", "replicas_last"])
def test_growing_from_three_to_nine(report: Report, tmp_path: Path, steps: int, tiny: bool, order: str) -> None:
    """The memory for states is the resident memory of the fullest node, less that of a node with empty groups.

    If the replicas are set last, each new node begins to fetch all groups.
    """

    async def main() -> None:
        async with contextlib.AsyncExitStack() as stack:
            fleet = Fleet(tmp_path / "nodes", stack)
            await fleet.bootstrap(3, 3 if order == "replicas_first" else None)
            await fleet.checkpoints_mb()
            empty = statistics.median(fleet.memory_mb())
            for start in range(0, 1000 if tiny else 20_000, 1000):
                await asyncio.gather(
                    *(group.execute(Tenant.fill(start, 1000), timeout=DEADLINE) for group in fleet.groups)
                )
            disk, memory = await fleet.checkpoints_mb(), max(fleet.memory_mb()) - empty
            async with fleet.load(steps, 1, pause=0.25) as times:
                began = time.perf_counter()
                await fleet.grow()
                took = time.perf_counter() - began
                await until(fleet.has_freed)
            # Only then is the memory freed.
            waited = asyncio.create_task(asyncio.sleep(0 if tiny else CLEAN_UP_SECONDS + 2))
            await fleet.check_counts()
            assert [len(await fleet.held(node)) for node in fleet.at] == [9] * 9
            disk_after, _ = await asyncio.gather(fleet.checkpoints_mb(), waited)
            figures = {
                "checkpoints_mb_before": disk,
                "checkpoints_ratio": disk_after / disk,
                "memory_mb_before": memory,
                "memory_ratio": (max(fleet.memory_mb()) - empty) / memory,
                "memory_mb_by_node": [round(each - empty) for each in fleet.memory_mb()],
                "calls_without_a_failure": len(times),
                "slowest_call_ms": 1000 * max(times),
            }
            report.times("growing from three nodes to nine", [took], figures)

    asyncio.run(main())


def test_moving_all_copies(report: Report, tmp_path: Path, steps: int, tiny: bool) -> None:
    """A busy tenant moves to three other nodes, and back."""

    async def main() -> None:
        async with contextlib.AsyncExitStack() as stack:
            fleet = Fleet(tmp_path / "nodes", stack)
            await fleet.bootstrap(6, 3)
            group = await fleet.client.create_group("busy", kind="tenant", voters=[1, 2, 3], timeout=DEADLINE)
            fleet.groups, moves = [group], []
            for start in range(0, 1000 if tiny else 100_000, 1000):
                await group.execute(Tenant.fill(start, 1000), timeout=DEADLINE)
            async with fleet.load(steps, 8) as times:
                for voters in [4, 5, 6], [1, 2, 3]:
                    began = time.perf_counter()
                    await fleet.client.admin.set_voters("busy", voters, timeout=DEADLINE)
                    moves.append(time.perf_counter() - began)
            await fleet.check_counts()
            figures = {"calls_without_a_failure": len(times), "slowest_call_ms": 1000 * max(times)}
            report.times("moving all copies of a busy group", moves, figures)

    asyncio.run(main())
