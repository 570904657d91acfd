"""``make peers ARGS=--workers``: worker processes beside PostgreSQL. The import takes long, so all rounds share it."""

import asyncio
import contextlib
import os
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import asyncpg

from paxos.cli.bench import BenchFailed
from paxos.cli.demo_processes import cancel_on_sigterm

from . import programs
from .loads import MIXES, WORKER_ROWS
from .results import Measured, Results
from .rounds import add_floor, console, new_results
from .worker_servers import WorkerCluster, WorkerNodes, WorkerPostgreSQL

PEER = "postgresql-workers"
FAILURES = (BenchFailed, programs.Missing, OSError, asyncpg.PostgresError, asyncpg.InterfaceError)


@dataclass
class WorkerRun:
    """Measures the ``loads``, which are keys of ``MIXES``. With ``checkout``, its library gets them, too."""

    loads: Sequence[str]
    checkout: Path | None
    scale: float
    windows: int
    seconds: float
    warmup: float
    data: Path

    def measure(self) -> Results:
        self._results = new_results(self.seconds)
        self._results.rounds, self._results.scale = self.windows, self.scale
        self._clusters: dict[str, WorkerCluster] = {}
        self._began = time.monotonic()
        try:
            asyncio.run(self._run())
        except FAILURES as error:
            self._results.problems.append(f"--workers failed: {error!r}")
        return self._results

    def _say(self, text: str) -> None:
        console.print(f"{time.monotonic() - self._began:3.0f} s, --workers: {text}")

    async def _run(self) -> None:
        cancel_on_sigterm()
        postgres, version = programs.postgresql()
        systems = {"workers": ("this library", programs.harness(programs.TOP)[1], partial(WorkerNodes, programs.TOP))}
        if self.checkout:
            other = self.checkout.resolve()
            systems["other-workers"] = "other", programs.harness(other)[1], partial(WorkerNodes, other)
        systems[PEER] = "PostgreSQL", version, partial(WorkerPostgreSQL, postgres)
        async with contextlib.AsyncExitStack() as stack:
            for name, (title, version, make) in systems.items():
                self._results.systems[name] = Measured(title, version)
                directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="paxos-peers-", dir=self.data))
                self._clusters[name] = make(Path(directory).resolve(), round(self.scale * WORKER_ROWS))
                stack.push_async_callback(self._clusters[name].stop)
            try:
                for cluster in self._clusters.values():
                    await cluster.start()
                self._say("the import begins")
                await asyncio.gather(*(cluster.fill() for cluster in self._clusters.values()))
                os.sync()  # otherwise the kernel would write the import during the windows
                for network in "near", "far", "tls":
                    await self._rounds(network)
            except FAILURES:
                console.print(*(cluster.tail() for cluster in self._clusters.values()), sep="\n")
                raise

    async def _rounds(self, network: str) -> None:
        of_peer = {MIXES[load][1].peer or load for load in self.loads}
        order = [
            (system, load)
            for load, (_, mix) in MIXES.items()
            for system in self._clusters
            if mix.network == network and load in (of_peer if system == PEER else self.loads)
        ]
        for system in dict(order):
            await self._clusters[system].use_network(network)
        # Each connection has a window that does not count. It prepares its statements there, or maps the rows.
        for system, load in {
            (each[0], (mix := MIXES[each[1]][1]).tasks, mix.blocking): each for each in order
        }.values():
            await self._clusters[system].window(MIXES[load][1], self.seconds, 0)
        for number in range(1, self.windows + 1) if order else ():
            self._say(f"round {number} of {self.windows} begins, with the network {network}")
            add_floor(self._results, self.data)
            for system, load in order:
                found = await self._clusters[system].window(MIXES[load][1], self.seconds, self.warmup)
                self._results.systems[system].add(load, found)
            order.reverse()
