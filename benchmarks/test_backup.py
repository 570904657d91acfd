"""Measures how much `paxos backup create` delays writes.

Three nodes of the key-value service hold data that cannot be compressed. Clients write to the leader at a fixed rate. Each
latency counts from the time at which the write was due. Phases without and with a backup take turns. A backup includes a
checkpoint. The goal: a backup at most doubles the p99.

The machine still frees memory and files for some seconds after a backup. That would raise the p99 without a backup, and
so flatter the ratio. So each round begins with a phase "recovery", which does not count. This may not be enough:
distrust a round whose phase "nothing" has a much higher p99 than in the other rounds.
"""

import asyncio
import os
import statistics
import subprocess
import sys
import time
from collections import deque
from collections.abc import Awaitable
from pathlib import Path

import pytest

from harness.load import percentile
from harness.report import Report
from harness.service import Service

pytestmark = pytest.mark.long

RATE = 5000  # writes in a second
CLIENTS = 16
VALUE = 100_000  # bytes in each value of the stored data
WRITE = b"*3\r\n$3\r\nSET\r\n$4\r\n%04d\r\n$100\r\n" + bytes(100) + b"\r\n"


async def paxos(*arguments: object) -> None:
    command = [sys.executable, "-m", "paxos", *map(str, arguments)]
    await asyncio.to_thread(subprocess.run, command, stdout=subprocess.DEVNULL, check=True)


async def measure(port: int, work: Awaitable[None]) -> dict[str, float]:
    """Writes until ``work`` has ended. Returns the figures of these writes."""
    links = [(*await asyncio.open_connection("127.0.0.1", port), deque[float]()) for _ in range(CLIENTS)]
    latencies: list[float] = []
    failed = sent = 0

    async def take(reader: asyncio.StreamReader, due: deque[float]) -> None:
        nonlocal failed
        async for line in reader:
            latencies.append(1000 * (time.monotonic() - due.popleft()))
            failed += line != b"+OK\r\n"

    consumers = asyncio.gather(*(take(reader, due) for reader, _, due in links))
    working, began = asyncio.ensure_future(work), time.monotonic()
    while not (sent and working.done()):
        while (at := began + sent / RATE) <= time.monotonic():
            _, writer, due = links[sent % CLIENTS]
            due.append(at)
            writer.write(WRITE % (sent % 10_000))
            sent += 1
        await asyncio.sleep(0.001)
    await working
    for _, writer, _ in links:
        writer.write_eof()
    await consumers
    for _, writer, _ in links:
        writer.close()
    latencies.sort()
    return {
        "s": sent / RATE,
        "p50 ms": percentile(latencies, 0.5),
        "p99 ms": percentile(latencies, 0.99),
        "max ms": latencies[-1],
        "failed writes": failed + sent - len(latencies),
    }


def test_backup_beside_writes(report: Report, service: Service, tmp_path: Path, tiny: bool) -> None:
    """A node that is not the leader makes the backup. The reported time is the p99 of the writes during it."""
    megabytes, seconds, rounds = (1, 0.02, 1) if tiny else (1000, 10.0, 3)
    file = tmp_path / "backup"
    figures: dict[str, float] = {}

    async def fill() -> None:
        leader = await service.leader()
        for number in range(megabytes * 10**6 // VALUE):
            await service.call(leader, "SET", f"data {number}", os.urandom(VALUE))
        if not tiny:
            for at in [*service.addresses.values()] * 2:  # the first call may only wait for a checkpoint of the filling
                await paxos("admin", "checkpoint", "--at", at)

    async def one_round(number: int) -> tuple[float, float]:
        """Returns the p99 without and with a backup."""
        leader, follower = service.ports[await service.leader()], service.addresses[await service.follower()]
        await measure(leader, asyncio.sleep(seconds * 2))  # recovery
        nothing = await measure(leader, asyncio.sleep(seconds))
        backup = await measure(leader, paxos("backup", "create", "--at", follower, file))
        figures["bytes of the backup"] = file.stat().st_size
        file.unlink()
        for phase, found in (("nothing", nothing), ("backup", backup)):
            figures.update({f"round {number}, {phase}: {name}": value for name, value in found.items()})
        return nothing["p99 ms"], backup["p99 ms"]

    asyncio.run(fill())
    pairs = [asyncio.run(one_round(number)) for number in range(1, rounds + 1)]
    figures["p99 with a backup / without"] = statistics.median(backup / nothing for nothing, backup in pairs)
    report.times("backups", (backup / 1000 for _, backup in pairs), figures)
