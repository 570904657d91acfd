"""Lets the systems take turns. Only one cluster runs at a time, so the background work of one cannot slow down another."""

import asyncio
import datetime
import importlib.metadata
import os
import platform
import re
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

import psutil
from rich.console import Console
from rich.progress import Progress

from harness.floor import measure_floor
from paxos.cli.bench import BenchFailed
from paxos.cli.demo_processes import cancel_on_sigterm

from .clusters import NODES
from .loads import LOADS, LONG
from .programs import Missing
from .results import Measured, Results
from .systems import System

console = Console(stderr=True, markup=False, highlight=False, soft_wrap=True)


def new_results(seconds: float) -> Results:
    model = re.search(r"model name\s*: (.+)", Path("/proc/cpuinfo").read_text())
    processor = re.sub(r"\((R|TM)\)", "", model[1]) if model else platform.machine()
    machine = (
        f"{len(os.sched_getaffinity(0))} cores ({processor}), {psutil.virtual_memory().total / 2**30:.0f} GiB, "
        f"Python {platform.python_version()} and uvloop {importlib.metadata.version('uvloop')}"
    )
    return Results(str(datetime.date.today()), machine, seconds)


async def measure_task_us(tasks: int = 1000, rounds: int = 50) -> float:
    """Returns the µs of processor time that asyncio takes for a call: its coroutine, its future, and the step of its task."""
    loop, waiting = asyncio.get_running_loop(), list[asyncio.Future[None]]()

    async def call() -> None:
        waiting.append(future := loop.create_future())
        await future

    async def caller() -> None:
        for _ in range(rounds):
            await call()

    begun, callers = time.thread_time(), asyncio.gather(*(caller() for _ in range(tasks)))
    while not callers.done():
        await asyncio.sleep(0)
        while waiting:
            waiting.pop().set_result(None)
    return (time.thread_time() - begun) / (tasks * rounds) * 1e6


def add_floor(results: Results, data: Path) -> None:
    with tempfile.TemporaryDirectory(prefix="paxos-peers-", dir=data) as directory:
        floor = measure_floor(Path(directory), NODES, results.seconds / 3)
    results.load_average.append(round(os.getloadavg()[0], 1))
    results.write_ms.append(floor["floor_write_ms"])
    results.round_trip_ms.append(floor["floor_rtt_ms"])


@dataclass
class Run:
    """A run of ``windows`` rounds. The results go to ``file`` after each round. The long run of ``long`` seconds follows."""

    systems: dict[str, System]
    windows: int
    seconds: float
    warmup: float
    long: float
    data: Path
    file: Path

    def measure(self) -> Results:
        self._results = new_results(self.seconds)
        self._commands = {}
        for name, system in self.systems.items():
            try:
                with console.status(f"Preparing {name}. The first build takes some minutes."):
                    self._commands[name], version = system.program()
                self._results.systems[name] = Measured(system.title, version)
            except Missing as error:
                self._problem(f"{name} is left out: {error}")
        if not self._commands:
            raise Missing("none of the systems can run")
        asyncio.run(self._rounds())
        return self._results

    def _problem(self, text: str) -> None:
        console.print(text)
        self._results.problems.append(text)

    async def _rounds(self) -> None:
        cancel_on_sigterm()
        # Systems that get the same loads run next to each other, because the speed of a machine drifts.
        loads = {name: [load for load in self.systems[name].loads if load != LONG] for name in self._commands}
        order = sorted(filter(loads.get, loads), key=lambda name: LOADS[loads[name][0]].pipeline)
        # The bar has no thread that draws during a window.
        with Progress(console=console, auto_refresh=False, transient=True, speed_estimate_period=600) as progress:
            bar = progress.add_task("", total=self.windows * sum(map(len, loads.values())))
            for number in range(1, self.windows + 1):
                add_floor(self._results, self.data)
                self._results.task_us.append(await measure_task_us())
                for name in order:
                    progress.update(bar, description=f"round {number}: {name}", refresh=True)
                    await self._measure_system(name, loads[name])
                    progress.advance(bar, len(loads[name]))
                order.reverse()
                self._results.rounds = number
                self._results.save(self.file)
                console.print(f"Round {number} of {self.windows} is in {self.file}.")
        for name in self._commands:
            if LONG in self.systems[name].loads:
                console.print(f"The long run of {name} takes {self.long:g} s.")
                await self._measure_system(name, [LONG])
                self._results.save(self.file)

    def _settle(self) -> None:
        """Makes the deletion of the logs durable. Otherwise the next system would pay for it."""
        descriptor = os.open(self.data, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)

    async def _measure_system(self, name: str, loads: list[str]) -> None:
        """Starts a new cluster, and measures one window of each load."""
        with tempfile.TemporaryDirectory(prefix="paxos-peers-", dir=self.data) as directory:
            await self._measure_cluster(name, loads, Path(directory).resolve())
        self._settle()

    async def _measure_cluster(self, name: str, loads: list[str], directory: Path) -> None:
        cluster = self.systems[name].cluster(self._commands[name], directory)
        step = "its start"
        try:
            await cluster.start()
            for load in loads:
                step = f"the load {load}"
                measure, seconds = (cluster.long_run, self.long) if load == LONG else (cluster.window, self.seconds)
                self._results.systems[name].add(load, await measure(LOADS[load], seconds, self.warmup))
        except (BenchFailed, OSError) as error:
            console.print(cluster.tail())
            self._problem(f"{name} failed in round {self._results.rounds + 1}, at {step}: {error}")
        finally:
            await cluster.stop()
