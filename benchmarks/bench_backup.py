"""Measures how much `paxos backup` delays writes.

    python benchmarks/bench_backup.py                          # 1 GB under 5,000 writes/s
    python benchmarks/bench_backup.py --megabytes 100 --at-master

Three nodes of the key-value service hold data that cannot be compressed. Clients write to the master at a fixed rate. Each
latency counts from the time at which the write was due. Phases without and with a backup take turns. A backup includes a
checkpoint. The goal: a backup at most doubles the p99.

The machine still frees memory and files for some seconds after a backup. That would raise the p99 without a backup, and
so flatter the ratio. So each round begins with a phase "recovery", which does not count. This may not be enough:
distrust a round whose phase "nothing" has a much higher p99 than in the other rounds.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections import deque
from collections.abc import Awaitable
from pathlib import Path

from paxos.cli.processes import NodeProcess, free_ports
from paxos.cli.resp_client import ReplyError, RespClient

CLIENTS = 16
VALUE = 100_000  # bytes in each value of the stored data
WRITE = b"*3\r\n$3\r\nSET\r\n$4\r\n%04d\r\n$100\r\n" + bytes(100) + b"\r\n"


async def paxos(*arguments: object) -> None:
    command = [sys.executable, "-m", "paxos", *map(str, arguments)]
    await asyncio.to_thread(subprocess.run, command, stdout=subprocess.DEVNULL, check=True)


async def master_of(ports: list[int]) -> int:
    """Returns the port of the master."""
    async with asyncio.timeout(60):
        while True:
            with (
                contextlib.suppress(OSError, ReplyError),
                contextlib.closing(await RespClient.connect(ports[0])) as client,
            ):
                await client.call("SET", "ready", "yes")
                if master := int((await client.info())["paxos_master_id"]):
                    return ports[master - 1]
            await asyncio.sleep(0.1)


async def measure(name: str, port: int, rate: int, work: Awaitable[None]) -> float:
    """Writes until ``work`` has ended. Prints the latencies, and returns their p99."""
    links = [(*await asyncio.open_connection("127.0.0.1", port), deque[float]()) for _ in range(CLIENTS)]
    latencies: list[float] = []
    failed = sent = 0

    async def take(reader: asyncio.StreamReader, due: deque[float]) -> None:
        nonlocal failed
        async for line in reader:
            latencies.append(1000 * (time.monotonic() - due.popleft()))
            failed += line != b"+OK\r\n"

    takers = asyncio.gather(*(take(reader, due) for reader, _, due in links))
    working, began = asyncio.ensure_future(work), time.monotonic()
    while not working.done():
        while (at := began + sent / rate) <= time.monotonic():
            _, writer, due = links[sent % CLIENTS]
            due.append(at)
            writer.write(WRITE % (sent % 10_000))
            sent += 1
        await asyncio.sleep(0.001)
    await working
    for _, writer, _ in links:
        writer.write_eof()
    await takers
    for _, writer, _ in links:
        writer.close()
    cuts = statistics.quantiles(latencies, n=100)
    print(
        f"{name:10} {sent / rate:5.1f} s   p50 {cuts[49]:6.1f} ms   p99 {cuts[98]:6.1f} ms   max {max(latencies):6.1f} ms   "
        f"{failed + sent - len(latencies)} of {sent} writes failed", flush=True,
    )  # fmt: skip
    return cuts[98]


async def compare(given: argparse.Namespace, ports: list[int], file: Path) -> None:
    with contextlib.closing(await RespClient.connect(await master_of(ports))) as client:
        for number in range(given.megabytes * 10**6 // VALUE):
            await client.call("SET", f"data {number}", os.urandom(VALUE))
    for port in ports * 2:  # the first call may only wait for a checkpoint that the filling has caused
        await paxos("checkpoint", f"127.0.0.1:{port}")
    ratios, limit = [], ["--rate", given.limit] if given.limit else []
    for _ in range(given.rounds):
        master = await master_of(ports)
        at = f"127.0.0.1:{next(port for port in ports if (port == master) == given.at_master)}"
        await measure("recovery", master, given.rate, asyncio.sleep(given.seconds * 2))
        plain = await measure("nothing", master, given.rate, asyncio.sleep(given.seconds))
        ratios.append(await measure("backup", master, given.rate, paxos("backup", "--at", at, file, *limit)) / plain)
        size = file.stat().st_size
        file.unlink()
    each = ", ".join(f"{ratio:.2f}" for ratio in ratios)
    print(f"p99 with a backup of {size:,} bytes / without: median {statistics.median(ratios):.2f} ({each})")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--megabytes", type=int, default=1000, help="size of the data")
    parser.add_argument("--rate", type=int, default=5000, help="writes per second")
    parser.add_argument("--limit", type=float, help="MB per second for the copy: --rate of paxos backup")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=10, help="length of a phase without a backup")
    parser.add_argument("--at-master", action="store_true", help="ask the master for the backup, not another node")
    given = parser.parse_args()
    ports = free_ports(6)
    cluster = {id_: f"127.0.0.1:{port}" for id_, port in enumerate(ports[3:], 1)}
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        for id_ in cluster:
            node = NodeProcess(id_, cluster, ports[id_ - 1], Path(folder))
            node.start(detached=False)
            stack.callback(node.kill)
        asyncio.run(compare(given, ports[:3], Path(folder) / "backup"))


if __name__ == "__main__":
    main()
