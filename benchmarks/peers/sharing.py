"""``make peers ARGS="--sharing --checkout OTHER"``: what a node of ``paxos run`` pays for a worker that maps its rows.

One node of each checkout has one worker. They take turns. The results are bytes and processor times, so other work disturbs
them little.
"""

import asyncio
import contextlib
import tempfile
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil

from harness import groups, orders, shared_rows
from harness.worker import client_settings
from paxos.cli.bench import STEP_SECONDS, BenchFailed
from paxos.cli.demo_processes import cancel_on_sigterm, free_ports
from paxos.cli.run_process import raise_file_limit

from . import programs, tables
from .clusters import Cluster
from .loads import WORKER_ROWS
from .results import median
from .rounds import console
from .worker_servers import FILL_SECONDS

GROUPS, ROWS_IN_A_GROUP = 1000, 10
WRITES, IN_FLIGHT = 20_000, 1000
#: A node that has just begun checks its rows. If they move meanwhile, it has them twice for some seconds.
CHECKED_ROWS_PER_SECOND = 200_000


class NodeAndWorker(Cluster):
    def __init__(self, checkout: Path, directory: Path) -> None:
        super().__init__(programs.harness(checkout)[0], directory)
        self._run, (self._port,) = programs.harness(checkout, "paxos")[0], free_ports(1)
        self.figures: dict[str, list[float]] = defaultdict(list)

    async def start(self) -> None:
        await asyncio.gather(*map(self.end, [*self._processes]))
        address, cls = f"unix:{self._sockets.name}/node", "harness.orders:Orders"
        node = await self.spawn(
            *f"run --app {cls} --node-id 1 --cluster 1=127.0.0.1:{self._port} --until-stdin-ends".split(),
            *(f"--path={self.directory / 'data'}", f"--set=serve={address}", f"--set=kinds={groups.KIND}={cls}"),
            command=self._run,
        )
        self._node, self._worker = psutil.Process(node.pid), await self.spawn(client_settings(address, timeout=60))
        await self.result(self._worker, 2 * STEP_SECONDS)

    async def ask(self, function: Callable[..., object], **arguments: object) -> Any:
        return await self.call(self._worker, FILL_SECONDS, function, **arguments)

    def _seconds(self) -> float:
        """The processor time of the node, without that of its checkpoints, which fall into only some windows."""
        return sum(self._node.cpu_times()[:2])

    async def fill(self, rows: int) -> None:
        await self.start()
        await self.ask(orders.fill, rows=rows)
        await self.ask(orders.checkpoint)

    async def restart(self, subject: str, rows: int) -> None:
        await self.start()
        await self.ask(orders.catch_up)
        self.figures[f"{subject}: a restart until the first read, processor s"].append(self._seconds())
        await self.share(subject, 0, rows)
        self.figures[f"{subject}: a restart until the rows are shared, processor s"].append(self._seconds())

    async def share(self, subject: str, count: int, rows: int) -> None:
        await self.ask(shared_rows.read, count=count)
        await self.rest()
        await asyncio.sleep(rows / CHECKED_ROWS_PER_SECOND)
        self.figures[f"{subject}: local reads, %"].append(100 * await self.ask(shared_rows.read, count=count))
        self.figures[f"{subject}: resident MB"].append(self._node.memory_info().rss / 1e6)

    async def write(self, subject: str, count: int, rows: int, writes: int) -> None:
        before, in_flight = self._seconds(), min(IN_FLIGHT, writes)
        await self.ask(shared_rows.write, count=count, rows=rows, writes=writes, in_flight=in_flight)
        took = (self._seconds() - before) / (writes - writes % in_flight)
        self.figures[f"{subject}: one of many writes, processor µs"].append(1e6 * took)
        self.figures[f"{subject}: resident MB after writes"].append(self._node.memory_info().rss / 1e6)


async def _measure(both: list[NodeAndWorker], scale: float, windows: int) -> None:
    rows, count, writes = (max(round(scale * each), 1) for each in (WORKER_ROWS, GROUPS, WRITES))
    turns = [node for number in range(windows) for node in both[:: -1 if number % 2 else 1]]
    console.print("The import begins.")
    await asyncio.gather(*(node.fill(rows) for node in both))
    for node in turns:
        await node.restart(f"{rows:,} rows", rows)
    for node in turns:
        await node.write(f"{rows:,} rows", 0, rows, writes)
    console.print("The groups follow.")
    for node in both:
        node.directory /= "groups"  # a new node, without the large table
        await node.start()
        await node.ask(groups.make, count=count)
        await node.ask(shared_rows.write, count=count, rows=ROWS_IN_A_GROUP, writes=count, in_flight=count)
        await node.share(f"{count:,} groups", count, count * ROWS_IN_A_GROUP)
    for node in turns:
        await node.write(f"{count:,} groups", count, ROWS_IN_A_GROUP, writes // 4 + 1)


async def compare(checkout: Path, scale: float, windows: int, data: Path) -> str:
    """Returns the table."""
    cancel_on_sigterm()
    raise_file_limit()  # the worker has descriptors for each group
    async with contextlib.AsyncExitStack() as stack:
        both = []
        for each in programs.TOP, checkout:
            directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="paxos-peers-", dir=data))
            both.append(NodeAndWorker(each, Path(directory).resolve()))
            stack.push_async_callback(both[-1].stop)
        try:
            await _measure(both, scale, windows)
        except BenchFailed:
            console.print(*(node.tail() for node in both), sep="\n")
            raise
    rows = [["one node", "this checkout", "the other", "ratio"]]
    for name in both[0].figures:
        ours, theirs = (median(node.figures[name]) for node in both)
        rows.append([name, f"{ours:.4g}", f"{theirs:.4g}", f"{ours / theirs:.2f}" if theirs else "-"])
    return tables.table(rows)
