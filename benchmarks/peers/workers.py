"""Two systems for ``harness.orders``. Each caller has a process of its own, whose processor time counts."""

from __future__ import annotations

import asyncio
import ipaddress
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from cryptography import x509

from harness import orders
from harness.load import percentile
from harness.worker import client_settings
from paxos.cli.bench import STEP_SECONDS
from paxos.offline.authority import Authority

from .clusters import NODES, Cluster, Harness, addresses
from .loads import Load
from .postgresql import PostgreSQL

FILL_SECONDS = 600
Process = asyncio.subprocess.Process


async def run_workers(
    cluster: Cluster, workers: Sequence[Process], rows: int, seconds: float, warmup: float
) -> dict[str, float]:
    """Lets the workers make calls, and ends them."""
    before, _ = cluster.usage()
    begin, limit = time.monotonic() + warmup, warmup + seconds + STEP_SECONDS
    found = await asyncio.gather(
        *(cluster.call(worker, limit, orders.work, rows=rows, begin=begin, end=begin + seconds) for worker in workers)
    )
    took = time.monotonic() - begin
    after, _ = cluster.usage()  # no memory, because each process of PostgreSQL would count the shared buffers again
    await asyncio.gather(*map(cluster.end, workers))
    latencies = sorted(latency for each in found for latency in each["latencies"])
    return {
        "values_per_s": len(latencies) / took,
        "cpu_s": (after - before) / sum(each["all_calls"] for each in found) * 100_000,
        **{f"p{share}_ms": 1000 * percentile(latencies, share / 100) for share in (50, 95, 99)},
    }


class WorkerNodes(Harness):
    """Each worker knows all nodes, and they begin at different ones. With ``tls``, all connections are TCP with TLS."""

    def __init__(self, command: Sequence[str], directory: Path, *, tls: bool = False, **options: object) -> None:
        super().__init__(command, directory, typed=True, loop="uvloop", **options)
        self._machine, self._rows = orders.Orders, 0
        self._ports = addresses() if tls else {}
        self._certificates: dict[int, Path] = {}
        if tls:
            authority, host = Authority(directory / "certificates"), x509.IPAddress(ipaddress.ip_address("127.0.0.1"))
            self._certificates = {number: authority.issue(number, 1, [host]) for number in self._ports}

    def _address(self, number: int) -> str:
        return self._ports.get(number) or super()._address(number)

    def _options_of(self, number: int) -> dict[str, Any]:
        options = super()._options_of(number)
        if folder := self._certificates.get(number):
            options |= {"tls": str(folder), "access": {"tls": str(folder)}}
        return options

    async def _checkpoint(self, at: float = 0) -> None:
        await asyncio.gather(
            *(self.call(node, FILL_SECONDS, orders.checkpoint, at=at) for node in self._nodes.values())
        )

    async def _start_worker(self, number: int, threads: bool) -> Process:
        known = [self._address((number + at) % NODES + 1) for at in range(NODES)]
        credentials = {"tls_ca": str(self._certificates[1] / "ca.crt")} if self._certificates else {}
        return await self.spawn(client_settings(known, threads, "uvloop", **credentials))

    async def window(self, load: Load, seconds: float, warmup: float) -> dict[str, float]:
        if self._rows != load.rows:
            self._rows = load.rows
            await self.call(self._nodes[await self._leader()], FILL_SECONDS, orders.fill, rows=load.rows)
            await self._checkpoint()  # so none is due during a window
        workers = [await self._start_worker(number, load.threads) for number in range(load.clients)]
        await asyncio.gather(*(self.result(worker, STEP_SECONDS) for worker in workers))
        window = run_workers(self, workers, load.rows, seconds, warmup)
        if not load.checkpoint:
            return await window
        figures, _ = await asyncio.gather(window, self._checkpoint(time.monotonic() + warmup))
        return figures


class WorkerPostgreSQL(PostgreSQL):
    """Each worker has one connection to the primary."""

    _rows = 0

    async def _start_worker(self, threads: bool) -> Process:
        options = ["--threads"] if threads else []
        return await self.spawn(self._sockets.name, *options, command=[sys.executable, "-m", orders.__name__])

    async def window(self, load: Load, seconds: float, warmup: float) -> dict[str, float]:
        workers = [await self._start_worker(load.threads) for _ in range(load.clients)]
        await asyncio.gather(*(self.result(worker, STEP_SECONDS) for worker in workers))
        if self._rows != load.rows:
            self._rows = load.rows
            await self.call(workers[0], FILL_SECONDS, orders.create_table, rows=load.rows)
        return await run_workers(self, workers, load.rows, seconds, warmup)
