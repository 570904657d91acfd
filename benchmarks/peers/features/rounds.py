"""Measures the features. Each size has new processes. The windows of a feature and those of its peer take turns."""

import asyncio
import contextlib
import importlib.metadata
import sqlite3
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import paxos
from paxos.cli.bench import BenchFailed
from paxos.cli.demo_processes import cancel_on_sigterm

from .. import programs
from ..clusters import Redis
from ..results import Measured, Results
from ..rounds import add_floor, console, new_results
from . import caller, commands, with_library
from .catalog import ASYNCIO, BLOCKING, CLICK, COMMAND_LINE, FEATURES, REDIS, split
from .commands import Programs, Run
from .kinds import KINDS
from .meter import Meter
from .servers import Nodes, Peer, Side
from .shop import Shop

#: A figure has so many times the length of a window. After that time, it gets no further window.
WINDOW_FACTOR = 20
#: There are hundreds of figures, so each has fewer windows than those of other runs.
FEATURE_WINDOWS = 3
FAILURES = (BenchFailed, programs.Missing, OSError, paxos.PaxosError)


@dataclass
class FeatureRun:
    """Measures the features with these ``names``. A figure gets up to ``windows`` windows, or about ``seconds``."""

    names: Sequence[str]
    interfaces: Sequence[str]
    rows: int
    windows: int
    seconds: float
    data: Path

    def measure(self) -> Results:
        self._results = new_results(self.seconds / WINDOW_FACTOR)
        self._results.rounds, self._began = self.windows, time.monotonic()
        add_floor(self._results, self.data)
        asyncio.run(self._run())
        return self._results

    async def _run(self) -> None:
        cancel_on_sigterm()
        calls = [each for each in (*BLOCKING[:1], *ASYNCIO, *BLOCKING[1:]) if each in self.interfaces]  # clients first
        for size in "small", "large":
            for interfaces in calls, [each for each in self.interfaces if each == COMMAND_LINE]:
                if any(self._chosen(each, size) for each in interfaces):
                    await self._with_new_processes(interfaces, size)

    def _chosen(self, interface: str, size: str) -> dict[str, int]:
        sizes = {name: FEATURES[name].sizes(self.rows) for name in self.names if interface in FEATURES[name].interfaces}
        return {name: each[size] for name, each in sizes.items() if size in each}

    async def _with_new_processes(self, interfaces: Sequence[str], size: str) -> None:
        async with contextlib.AsyncExitStack() as self._stack:
            folder = self._stack.enter_context(tempfile.TemporaryDirectory(prefix="paxos-peers-", dir=self.data))
            self._folder, self._peers, self._redis = Path(folder).resolve(), dict[str, Peer](), None
            # The commands import the classes of the node, so they get only the one that they use.
            nodes = Nodes(self._folder / "nodes", {"shop": Shop} if COMMAND_LINE in interfaces else KINDS)
            self._stack.push_async_callback(nodes.stop)
            self._step = "the start"
            try:
                await nodes.start()
                for interface in interfaces:
                    if chosen := self._chosen(interface, size):
                        console.print(f"{time.monotonic() - self._began:3.0f} s, --features: {interface}, {size} size")
                        measure = self._commands if interface == COMMAND_LINE else self._calls
                        await measure(nodes, interface, size, chosen)
            except FAILURES as error:
                console.print(*(side.tail() for side in (nodes, *self._peers.values())), sep="\n")
                self._results.problems.append(f"--features failed at {self._step}: {error!r}")

    async def _peer(self, name: str, *, has_caller: bool) -> Peer:
        if name not in self._peers:
            if name.startswith(REDIS) and self._redis is None:
                self._redis = Redis(programs.redis()[0], self._folder)
                self._stack.push_async_callback(self._redis.stop)
                await self._redis.start()
            redis = self._redis if name.startswith(REDIS) else None
            peer = self._peers[name] = Peer(self._folder / name, name, redis)
            self._stack.push_async_callback(peer.stop)
            if has_caller:
                await peer.start_caller()
        return self._peers[name]

    def _system(self, name: str) -> Measured:
        if name not in self._results.systems:
            if name in self.interfaces:
                title, version = "this library", programs.harness(programs.TOP)[1]
            elif name.startswith(REDIS):
                title, version = REDIS, f"{programs.redis()[1]} with redis-py {importlib.metadata.version('redis')}"
            else:
                title, version = name, importlib.metadata.version(name) if name == CLICK else sqlite3.sqlite_version
            self._results.systems[name] = Measured(title, version)
        return self._results.systems[name]

    async def _calls(self, nodes: Nodes, interface: str, size: str, chosen: dict[str, int]) -> None:
        async with nodes.calls_through(interface):
            for name, count in chosen.items():
                self._step, feature = f"{name} through the {interface}", FEATURES[name]
                sides: dict[str, Side] = {interface: nodes}
                if not self._system(peer := feature.peer_of(interface)).windows.get(f"{name} {size}"):
                    sides[peer] = await self._peer(peer, has_caller=True)
                for side in sides.values():
                    await side.ask(caller.begin, name=name, size=count)
                    if not feature.is_bulk:  # a warm-up
                        await side.ask(caller.window, seconds=self._results.seconds / 2)
                runs = {system: (side, self._window(side, feature.groups(count))) for system, side in sides.items()}
                await self._take_turns(name, size, count, runs)
                for side in sides.values():
                    await side.ask(caller.end)

    def _window(self, side: Side, groups: Sequence[str]) -> Run:
        async def prepare() -> None:
            if await side.ask(caller.prepare):
                await Meter(side.pids()).settle()

        return Run(lambda _: side.ask(caller.window, seconds=self._results.seconds), prepare, groups=groups)

    async def _commands(self, nodes: Nodes, interface: str, size: str, chosen: dict[str, int]) -> None:
        self._step = "the filling of the table"
        await with_library.fill(nodes.client, max(chosen.values()))
        await nodes.checkpoint()
        for name, count in chosen.items():
            self._step, (function, arguments) = name, split(name)
            peer = await self._peer(FEATURES[name].peer, has_caller=False)
            ours, theirs = getattr(commands, function)(Programs(nodes, peer, count), *arguments)
            for run in () if FEATURES[name].is_bulk else (ours, theirs):
                await run.timed(Meter([]))  # the first run may write bytecode files
            await self._take_turns(name, size, count, {interface: (nodes, ours), peer.name: (peer, theirs)})

    async def _take_turns(self, name: str, size: str, count: int, runs: dict[str, tuple[Side, Run]]) -> None:
        left = dict.fromkeys(runs, self.seconds)
        await Meter(pid for side, _ in runs.values() for pid in side.pids()).settle()
        for number in range(self.windows):
            for system, (side, run) in runs.items():
                if left[system] > 0 and (run.can_repeat or not number):
                    figures = await _measure(side, run, count if FEATURES[name].is_bulk else 1)
                    left[system] -= figures["seconds"]
                    self._system(system).add(f"{name} {size}", figures | {"size": count})


async def _measure(side: Side, run: Run, items: int) -> dict[str, float]:
    """Returns the figures of a window. ``items`` are those of a program. A window of calls counts its own."""
    await run.before()
    meter, before = Meter(side.pids()), await side.counters(run.groups)
    meter.start()
    began = time.monotonic()
    items = await run.timed(meter) or items
    seconds, (used, peak) = time.monotonic() - began, await meter.stop()
    figures = {"seconds": seconds, "items": items, "cpu_us": 1e6 * used / items, "peak_bytes": peak}
    if before:
        grown = await side.counters(run.groups)
        grown.subtract(before)
        rounds = grown["rounds"] + grown["read_rounds"]
        figures |= {"rtts_per_1000": 1000 * rounds / items, "syncs_per_1000": 1000 * grown["syncs"] / items}
    await run.after()
    return figures
