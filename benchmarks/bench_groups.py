"""Measures what many groups cost: ``python benchmarks/bench_groups.py``.

Each row of the output is a cluster of three nodes with another number of groups. 1,000 clients at one node share the
groups. The clusters take turns, so other work on this machine slows down all of them.

To compare with the single group of another revision, name a folder with a built checkout of it. Its row has -1 groups.
"""

from __future__ import annotations

import asyncio
import shutil
import statistics
import sys
import tempfile
from pathlib import Path
from typing import Any, Final
from unittest import mock

from paxos.cli.bench import Worker, find_master, make_groups, run_window, summarise
from paxos.cli.bench_load import LoadOptions
from paxos.cli.processes import free_ports

GROUPS: Final = (0, 1, 20, 100, 1000)
ROUNDS: Final = 7
#: The second load has one client. It shows how long a single call takes in a node with many groups.
LOADS: Final = (LoadOptions(1000, 100, 1, seconds=2, warmup=0.5), LoadOptions(1, 100, 1, seconds=1, warmup=0.7))
#: One client, while another group takes values of 10 MiB.
BESIDE: Final = LoadOptions(1, 100, 1, seconds=2, warmup=0.5, beside=10 << 20)


async def start(directory: Path, groups: int) -> tuple[dict[int, Worker], int]:
    """Starts three nodes that have ``groups`` groups besides the first one. Returns them, and the node for the load."""
    cluster = {number: f"127.0.0.1:{port}" for number, port in enumerate(free_ports(3), 1)}
    workers = {number: await Worker.start(number, cluster, directory) for number in cluster}
    for worker in workers.values():
        await worker.hear("open")
    master = await find_master(workers)
    if groups:
        await make_groups(workers, master, groups)
    return workers, master


async def start_other(directory: Path, checkout: Path) -> tuple[dict[int, Worker], int]:
    """Starts three nodes with the library in ``checkout``, which may be so old that it has no groups."""
    shutil.copytree(checkout / "paxos", directory / "paxos")
    worker = directory / "paxos/cli/bench_worker.py"
    text = worker.read_text().replace('window=options["window"],', "")
    worker.write_text(text.replace('**message["options"]', '*list(message["options"].values())[:5]'))
    with mock.patch("sys.path", [str(directory), *sys.path]):
        return await start(directory, 0)


async def main() -> None:
    """Runs all loads on all clusters, and prints the medians."""
    with tempfile.TemporaryDirectory(prefix="paxos-bench-") as directory:
        clusters = {-1: await start_other(Path(directory, "other"), Path(sys.argv[1]))} if sys.argv[1:] else {}
        for groups in GROUPS:
            Path(directory, str(groups)).mkdir()
            clusters[groups] = await start(Path(directory, str(groups)), groups)
        found: dict[tuple[int, int, int], list[dict[str, Any]]] = {}
        for _ in range(ROUNDS):
            for groups, (workers, master) in clusters.items():
                for load in (*LOADS, BESIDE) if groups == 20 else LOADS:
                    result = summarise(*await run_window(workers, master, load), master)
                    found.setdefault((load.beside, load.clients, groups), []).append(result)
        await asyncio.gather(*(worker.stop() for workers, _ in clusters.values() for worker in workers.values()))
    print("clients  groups  values/s  p50 ms  p99 ms  log writes per value  MiB beside")
    for (beside, clients, groups), results in sorted(found.items()):
        rate, p50, p99, writes = (
            statistics.median(result[name] for result in results)
            for name in ("values_per_s", "p50_ms", "p99_ms", "log_writes_per_value_per_node")
        )
        print(f"{clients:7}  {groups:6}  {rate:8,.0f}  {p50:6.3f}  {p99:6.3f}  {writes:20.4f}  {beside >> 20:10}")


if __name__ == "__main__":
    asyncio.run(main())
