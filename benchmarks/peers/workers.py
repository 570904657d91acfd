"""Two systems for ``harness.orders``. Each caller has a process of its own, whose processor time counts."""

import asyncio
import ipaddress
import itertools
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from cryptography import x509

from harness import orders
from harness.load import percentile
from harness.slow_disk import Delays
from harness.worker import client_settings
from paxos.cli.bench import STEP_SECONDS, BenchFailed
from paxos.offline.authority import Authority

from .clusters import NODES, Cluster, Harness, addresses
from .loads import Load
from .postgresql import PostgreSQL

FILL_SECONDS = 600
#: Half of the default election timeout, so the lease delays no election.
LEASE_SECONDS = 0.15
#: All servers of a cluster share one delay, which has this number.
DISK = 1
Process = asyncio.subprocess.Process


class WorkerCluster(Cluster):
    """Servers whose durable writes take as much longer as the load says."""

    def __init__(self, command: Sequence[str], directory: Path, **options: object) -> None:
        super().__init__(command, directory, **options)
        self._rows = 0
        self._delays = Delays(directory, [DISK])
        self.environment |= self._delays.settings[DISK]["environment"]

    async def _run_workers(
        self, workers: Sequence[Process], load: Load, seconds: float, warmup: float
    ) -> dict[str, float]:
        """Lets the workers make calls, and ends them."""
        self._delays.set(DISK, load.disk_delay_us)
        before, _ = self.usage()
        begin, limit = time.monotonic() + warmup, warmup + seconds + STEP_SECONDS
        arguments = {"rows": load.rows, "begin": begin, "end": begin + seconds, "lease": load.lease}
        found = await asyncio.gather(*(self.call(worker, limit, orders.work, **arguments) for worker in workers))
        took = time.monotonic() - begin
        after, _ = self.usage()  # no memory, because each process of PostgreSQL would count the shared buffers again
        self._delays.set(DISK, 0)
        await asyncio.gather(*map(self.end, workers))
        writes = [latency for each in found for latency in each["writes"]]
        reads = [latency for each in found for latency in each["reads"]]
        figures = {
            "values_per_s": len(writes + reads) / took,
            "cpu_s": (after - before) / sum(each["all_calls"] for each in found) * 100_000,
        }
        for prefix, latencies in ("", writes + reads), ("write_", writes), ("read_", reads):
            latencies.sort()
            figures |= {f"{prefix}p{share}_ms": 1000 * percentile(latencies, share / 100) for share in (50, 95, 99)}
        # The dynamic loader only warns if it cannot preload a library.
        if 1000 * figures["write_p50_ms"] < load.disk_delay_us:
            raise BenchFailed(f"a write took only {figures['write_p50_ms']:.2f} ms, so slow_disk.c has no effect")
        return figures


class WorkerNodes(WorkerCluster, Harness):
    """Each worker knows all nodes, and they begin at different ones. With ``tls``, all connections are TCP with TLS."""

    def __init__(self, command: Sequence[str], directory: Path, *, tls: bool = False, **options: object) -> None:
        super().__init__(command, directory, typed=True, loop="uvloop", **options)
        self._machine = orders.Orders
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

    async def _checkpoint_all(self) -> None:
        await asyncio.gather(*(self.call(node, FILL_SECONDS, orders.checkpoint) for node in self._nodes.values()))

    async def _checkpoint_in_turns(self, begin: float, end: float) -> None:
        """Keeps one node at a time busy with a checkpoint, because the nodes of a real cluster take turns, too."""
        await asyncio.sleep(begin - time.monotonic())
        nodes = itertools.cycle(self._nodes.values())
        while time.monotonic() < end:
            await self.call(next(nodes), FILL_SECONDS, orders.checkpoint)

    async def _start_worker(self, number: int, threads: bool) -> Process:
        known = [self._address((number + at) % NODES + 1) for at in range(NODES)]
        credentials = {"tls_ca": str(self._certificates[1] / "ca.crt")} if self._certificates else {}
        return await self.spawn(client_settings(known, threads, "uvloop", **credentials))

    async def window(self, load: Load, seconds: float, warmup: float) -> dict[str, float]:
        leader = self._nodes[await self._leader()]
        await self.call(leader, STEP_SECONDS, orders.set_lease, seconds=LEASE_SECONDS if load.lease else 0)
        if self._rows != load.rows:
            self._rows = load.rows
            await self.call(leader, FILL_SECONDS, orders.fill, rows=load.rows)
            await self._checkpoint_all()  # so none is due during a window
        workers = [await self._start_worker(number, load.threads) for number in range(load.clients)]
        await asyncio.gather(*(self.result(worker, STEP_SECONDS) for worker in workers))
        window = self._run_workers(workers, load, seconds, warmup)
        if not load.checkpoint:
            return await window
        begin = time.monotonic() + warmup
        figures, _ = await asyncio.gather(window, self._checkpoint_in_turns(begin, begin + seconds))
        return figures


class WorkerPostgreSQL(WorkerCluster, PostgreSQL):
    """Each worker has one connection to the primary."""

    async def _start_worker(self, threads: bool) -> Process:
        options = ["--threads"] if threads else []
        return await self.spawn(self._sockets.name, *options, command=[sys.executable, "-m", orders.__name__])

    async def window(self, load: Load, seconds: float, warmup: float) -> dict[str, float]:
        workers = [await self._start_worker(load.threads) for _ in range(load.clients)]
        await asyncio.gather(*(self.result(worker, STEP_SECONDS) for worker in workers))
        if self._rows != load.rows:
            self._rows = load.rows
            await self.call(workers[0], FILL_SECONDS, orders.create_table, rows=load.rows)
        return await self._run_workers(workers, load, seconds, warmup)
