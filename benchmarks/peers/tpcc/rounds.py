"""Lets the systems take turns. An import takes long, so both clusters stay for all rounds."""

import asyncio
import contextlib
import os
import sqlite3
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import asyncpg

import paxos
from paxos.cli.bench import STEP_SECONDS, BenchFailed
from paxos.cli.demo_processes import cancel_on_sigterm

from .. import programs
from ..loads import ALONE, TPCC_CALLERS
from ..results import Measured, Results
from ..rounds import add_floor, console, new_results
from .alone import TURN_CALLS, Alone
from .callers import run
from .checks import check_consistent, check_equal
from .servers import OnPostgreSQL, OnTables
from .workload import Workload

Servers = OnTables | OnPostgreSQL
#: Both clusters must give the same results for so many calls.
COMPARED_CALLS = 300
#: The errors that end one part of the run.
FAILURES = (BenchFailed, programs.Missing, OSError, paxos.PaxosError, asyncpg.PostgresError, asyncpg.InterfaceError)


async def window(servers: Servers, system: str, count: int, seconds: float, **workload: Any) -> dict[str, float]:
    """A window lasts until all three servers have applied its calls. So no system gains by a replica that falls behind."""
    async with asyncio.timeout(seconds + 6 * STEP_SECONDS):
        callers, counted = await servers.callers(count), await servers.counters()
        used, own, began = servers.usage()[0], time.process_time(), time.perf_counter()
        if system == "node":
            found = await servers.run_at_leader(count, seconds, **workload)
        else:
            found = await run(callers, seconds, **workload)
        await servers.catch_up()
        seconds, own = time.perf_counter() - began, time.process_time() - own
        used = await servers.rest() - used + own
        grown = await servers.counters() - counted
    servers.acknowledged.orders += found.pop("orders")
    servers.acknowledged.paid += found.pop("paid")
    calls = found["values"]
    found |= {"seconds": seconds, "values_per_s": calls / seconds, "cpu_s": used / calls * 100_000}
    if grown["syncs"]:
        found["syncs_per_value"] = grown["syncs"] / calls
    if grown["proposed_values"]:
        found |= {"rtts_per_value": grown["rounds"] / grown["proposed_values"], "elections": grown["elections"]}
    return found


async def prepare(both: Sequence[Servers], work: Workload) -> None:
    """Gives both clusters the same rows, and compares their results for the same calls."""
    for table, rows in work.population():
        await asyncio.gather(*(servers.load(table, rows) for servers in both))
    await asyncio.gather(*(servers.end_load() for servers in both))
    callers = [(await servers.callers())[0] for servers in both]
    for _ in range(COMPARED_CALLS):
        call = work.call()
        ours, theirs = [await caller(*call) for caller in callers]
        check_equal(call, ours, theirs)
        for servers in both:
            servers.acknowledged.add(*call, ours)
    os.sync()  # otherwise the kernel would write the import during the windows


@dataclass
class TpccRun:
    """Each of the ``parts`` is a number of warehouses, or ``ALONE``."""

    parts: Sequence[str]
    scale: float
    windows: int
    seconds: float
    data: Path

    def measure(self) -> Results:
        self._results = new_results(self.seconds)
        self._results.rounds, self._results.scale = self.windows, self.scale
        self._command, self._version = programs.harness(programs.TOP)
        asyncio.run(self._parts())
        return self._results

    async def _parts(self) -> None:
        cancel_on_sigterm()
        self._began = time.monotonic()
        for part in self.parts:
            self._say(part, "the import begins")
            try:
                await (self._alone() if part == ALONE else self._replicated(int(part)))
                self._say(part, "both systems are consistent")
            except FAILURES as error:
                self._say(part, repr(error))
                self._results.problems.append(f"--tpcc {part} failed: {error!r}")

    def _say(self, part: object, text: str) -> None:
        console.print(f"{time.monotonic() - self._began:3.0f} s, --tpcc {part}: {text}")

    async def _alone(self) -> None:
        systems = self._results.systems
        systems["tables"] = Measured("this library, plain calls", self._version)
        systems["sqlite3"] = Measured("sqlite3, in memory", sqlite3.sqlite_version)
        add_floor(self._results, self.data)
        with contextlib.closing(Alone(Workload(1, self.scale))) as alone:
            alone.turn()  # the warm-up
            for _ in range(self.windows):
                used, calls = Counter(), 0
                while used.total() < self.seconds:
                    await asyncio.sleep(0)  # lets Ctrl-C end the run
                    used.update(alone.turn())
                    calls += TURN_CALLS
                for name, seconds in used.items():
                    systems[name].add(ALONE, {"values_per_s": calls / seconds, "cpu_s": seconds / calls * 100_000})
            alone.check()

    async def _replicated(self, warehouses: int) -> None:
        postgres, version = programs.postgresql()
        systems = self._results.systems
        systems.setdefault("client", Measured("this library, from a client", self._version))
        systems.setdefault("postgresql", Measured("PostgreSQL, from a client", version))
        systems.setdefault("node", Measured("this library, in the leader's process", self._version))
        async with contextlib.AsyncExitStack() as stack:
            both = []
            for cls, command in (OnTables, self._command), (OnPostgreSQL, postgres):
                directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="paxos-peers-", dir=self.data))
                both.append(cls(command, Path(directory).resolve()))
                stack.push_async_callback(both[-1].stop)
            try:
                for servers in both:
                    await servers.start()
                await prepare(both, work := Workload(warehouses, self.scale))
                await self._rounds(warehouses, *both)
                for servers in both:
                    check_consistent(servers.name, await servers.audits(work), work, servers.acknowledged)
            except FAILURES:
                console.print(*(servers.tail() for servers in both), sep="\n")
                raise

    async def _rounds(self, warehouses: int, ours: OnTables, theirs: OnPostgreSQL) -> None:
        size = {"warehouses": warehouses, "scale": self.scale}
        servers = {"client": ours, "node": ours, "postgresql": theirs}
        self._say(warehouses, "the warm-up begins")
        for system in "node", "postgresql":  # each connection to PostgreSQL plans each statement at its first use
            await window(servers[system], system, max(TPCC_CALLERS[system]), 2 * self.seconds, **size, seed=1)
        order = sorted((count, system) for system, counts in TPCC_CALLERS.items() for count in counts)
        for number in range(1, self.windows + 1):
            add_floor(self._results, self.data)
            for count, system in order:
                found = await window(servers[system], system, count, self.seconds, **size, seed=1000 * number + count)
                self._results.systems[system].add(f"{warehouses}x{count}", found)
            order.reverse()
            self._say(warehouses, f"round {number} of {self.windows} has ended")
