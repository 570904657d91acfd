"""``paxos demo``: runs a class on three nodes, writes, kills the leader, and checks that no write was lost."""

import asyncio
import contextlib
import inspect
import itertools
import json
import shutil
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import click
from rich.console import Console
from rich.live import Live
from rich.syntax import Syntax
from rich.table import Table

import paxos
from paxos.cli.demo_app import Shop
from paxos.cli.demo_processes import NodeProcess, cancel_on_sigterm, write_settings
from paxos.cli.params import json_option

NODE_COUNT: Final = 3
APP: Final = f"{Shop.__module__}:{Shop.__name__}"
#: Time limit for each step, in seconds. Normally a step takes much less time.
_STEP_SECONDS: Final = 15.0
_POLL_SECONDS: Final = 0.1
#: Number of orders that the demo reads with one query when it checks the writes.
_ORDERS_PER_QUERY: Final = 500


@dataclass(frozen=True)
class DemoOptions:
    """The options of ``paxos demo``. ``seconds`` is the length of each of the three phases of writing."""

    as_json: bool
    keep: bool
    seconds: float
    writers: int
    data: Path | None


class DemoFailed(paxos.PaxosError):
    """A step of the demo has failed."""


@dataclass
class DemoReport:
    """The results. The names of the fields are the keys in the output of ``--json``."""

    ok: bool = False
    acknowledged: int = 0
    missing: int = 0
    repeated: int = 0
    killed_node: int = 0
    new_leader: int = 0
    writes_resumed_s: float = 0.0
    aligned_s: float = 0.0
    writes_per_s: int = 0
    applied: dict[int, int] = field(default_factory=dict)
    checksums: dict[int, str] = field(default_factory=dict)
    seconds: float = 0.0


class Load:
    """Runs several writers, and records each acknowledged order. The clients of the writers are spread over the nodes.

    The writers never retry: ``execute`` itself fails over to another node, and applies each command exactly once.
    """

    def __init__(self, addresses: list[str], writers: int) -> None:
        self.acknowledged: list[str] = []
        self._addresses = addresses
        self._writers = writers
        self._tasks: list[asyncio.Task[None]] = []
        self._stopping = False
        self._times: list[tuple[float, float]] = []  # when each write was sent and acknowledged

    def start(self) -> None:
        """Starts the writers."""
        self._tasks = [asyncio.create_task(self._write(number)) for number in range(self._writers)]

    async def stop(self) -> None:
        """Stops the writers after their present write. Raises the error of a writer that has failed."""
        self._stopping = True
        for result in await asyncio.gather(*self._tasks, return_exceptions=True):  # each write has a time limit
            if isinstance(result, Exception):
                raise result

    def first_after(self, since: float) -> float | None:
        """Returns the earliest acknowledgement time among the writes sent after ``since``, or None if there is none yet. All
        times are from ``time.monotonic()``."""
        later = itertools.takewhile(lambda times: times[1] >= since, reversed(self._times))
        return min((acknowledged for sent, acknowledged in later if sent >= since), default=None)

    async def _write(self, writer: int) -> None:
        first = writer % len(self._addresses)
        async with paxos.connect(self._addresses[first:] + self._addresses[:first], timeout=_STEP_SECONDS) as client:
            for number in itertools.count():
                if self._stopping:
                    return
                name, sent = f"order {number} of writer {writer}", time.monotonic()
                await client.execute(Shop.order(name), timeout=_STEP_SECONDS)
                self.acknowledged.append(name)
                self._times.append((sent, time.monotonic()))


def nodes_table(status: dict[int, paxos.NodeStatus]) -> Table:
    """Returns a table of the nodes. A node without an entry in ``status`` is down."""
    table = Table()
    for name in ("node", "role", "leader", "chosen", "applied", "commits", "log writes"):
        table.add_column(name, justify="left" if name == "role" else "right", no_wrap=True)
    for number in range(1, NODE_COUNT + 1):
        own = status.get(number)
        if own is None:
            table.add_row(str(number), "down", style="red")
            continue
        counts = [f"{count:,}" for count in (own.chosen, own.applied, own.commits, own.log_writes)]
        table.add_row(str(number), own.role, str(own.leader_id), *counts, style="green" if own.role == "leader" else "")
    return table


class Demo:
    """One run of the demonstration, with its nodes and the connections that watch them.

    It prints each step. On a terminal, a table of the nodes stays below the steps.
    """

    def __init__(self, options: DemoOptions, directory: Path) -> None:
        self.options = options
        self.report = DemoReport()
        self.file = write_settings(directory, NODE_COUNT, f'state_machine = "{APP}"\n')
        self.nodes = {number: NodeProcess(self.file, number) for number in range(1, NODE_COUNT + 1)}
        self.load = Load([node.address for node in self.nodes.values()], options.writers)
        console = Console(quiet=options.as_json, highlight=False)
        self.live = Live(console=console, auto_refresh=False, transient=True)
        self.status: dict[int, paxos.NodeStatus] = {}
        self._watching: dict[int, paxos.Client] = {}
        self._down = 0  # the node that the demo has killed, until it is restarted
        self._began = time.monotonic()

    def _say(self, text: str) -> None:
        self.live.console.print(f"{time.monotonic() - self._began:5.1f} s  {text}", soft_wrap=True)

    async def run(self) -> None:
        """Runs all steps. Raises :class:`DemoFailed`, or the error of a call."""
        report, load = self.report, self.load
        for text, language in (inspect.getsource(Shop), "python"), (f"# node.toml\n{self.file.read_text()}", "toml"):
            self.live.console.print(Syntax(text, language, theme="ansi_dark"), soft_wrap=True)
        self._say("starting three nodes: paxos run node.toml --node-id ID")
        for node in self.nodes.values():
            node.start(detached=self.options.keep)
        leader = await self._until("a leader is elected", self._leader)
        self._say(f"node {leader} is leader; {self.options.writers} clients call execute(Shop.order(name))")
        load.start()
        try:
            before = await self._until("a write is acknowledged", lambda: len(load.acknowledged))
            await self._phase()
            report.writes_per_s = round((len(load.acknowledged) - before) / self.options.seconds)
            leader = await self._until("a leader is known", self._leader)
            self._down = report.killed_node = leader
            killed = time.monotonic()
            self.nodes[leader].kill()
            self._say(f"killed the leader, node {leader}, after {len(load.acknowledged):,} writes")
            resumed = await self._until("writes go on", lambda: load.first_after(killed))
            report.writes_resumed_s = round(resumed - killed, 3)
            self._say(f"writes continue after {report.writes_resumed_s:.3f} s")
            await self._phase()
            report.new_leader = await self._until("the others name their leader", self._leader)
            applied = max(self._applied(number) for number in self.nodes if number != leader)
            started = time.monotonic()
            self.nodes[leader].start(detached=self.options.keep)
            self._down = 0
            self._say(f"node {report.new_leader} is leader; restarting node {leader}")
            await self._until(f"node {leader} has caught up", lambda: self._applied(leader) >= applied)
            report.aligned_s = round(time.monotonic() - started, 3)
            self._say(f"node {leader} has caught up with {applied:,} instances after {report.aligned_s:.3f} s")
            await self._phase()
        finally:
            await load.stop()
        report.acknowledged = len(load.acknowledged)
        self._say(f"reading {report.acknowledged:,} acknowledged writes back at node {report.killed_node}")
        await self._read_back()
        await self._until("all nodes have applied the same instances", self._have_applied_same)
        report.applied = {number: status.applied for number, status in sorted(self.status.items())}
        report.checksums = {number: str(status.checksum) for number, status in sorted(self.status.items())}
        report.ok = not report.missing and not report.repeated and len(set(report.checksums.values())) == 1
        report.seconds = round(time.monotonic() - self._began, 1)

    async def close(self, keep: bool) -> None:
        """Closes the connections, and ends the nodes if ``keep`` is False."""
        if not keep:
            for node in self.nodes.values():
                node.kill()
        await asyncio.gather(*(client.close() for client in self._watching.values()))

    # -- watching

    async def _read_statuses(self) -> None:
        """Asks every node for its status. A node that does not answer has no entry in ``status``."""

        async def ask(number: int) -> None:
            self.status.pop(number, None)
            if number == self._down:
                return
            with contextlib.suppress(paxos.NotAvailable):  # the node is still starting
                if number not in self._watching:
                    self._watching[number] = await paxos.connect(self.nodes[number].address, timeout=2.0)
                self.status[number] = await self._watching[number].status(timeout=2.0)

        await asyncio.gather(*(ask(number) for number in self.nodes))
        self.live.update(nodes_table(self.status), refresh=True)
        for number, node in self.nodes.items():
            if not node.running and number != self._down:
                raise DemoFailed(f"node {number} has ended: {node.tail()}")

    async def _phase(self) -> None:
        """Lets the load run for some seconds."""
        end = time.monotonic() + self.options.seconds
        while time.monotonic() < end:
            await self._read_statuses()
            await asyncio.sleep(_POLL_SECONDS)

    async def _until[T](self, what: str, condition: Callable[[], T | None]) -> T:
        """Asks the nodes for their status until ``condition`` returns a true value. Returns this value.

        ``what`` describes the condition, for the error message.
        """
        end = time.monotonic() + _STEP_SECONDS
        while True:
            await self._read_statuses()
            found = condition()
            if found:
                return found
            if time.monotonic() > end:
                state = {number: status.leader_id for number, status in sorted(self.status.items())}
                raise DemoFailed(
                    f"not within {_STEP_SECONDS:.0f} s: {what} (the leader that each answering node names: {state})"
                )
            await asyncio.sleep(0.02)

    def _applied(self, number: int) -> int:
        return self.status[number].applied if number in self.status else 0

    def _leader(self) -> int | None:
        """Returns the leader if all running nodes report the same one, and otherwise None."""
        running = [number for number, node in self.nodes.items() if node.running]
        named = {self.status[number].leader_id if number in self.status else 0 for number in running}
        if len(named) != 1:
            return None
        return named.pop() or None  # 0: no leader

    def _have_applied_same(self) -> bool:
        return len(self.status) == NODE_COUNT and len({status.applied for status in self.status.values()}) == 1

    # -- checking the writes

    async def _read_back(self) -> None:
        """Checks at the node that was killed and restarted that every acknowledged order was applied exactly once."""
        client, names = self._watching[self.report.killed_node], self.load.acknowledged
        for at in range(0, len(names), _ORDERS_PER_QUERY):
            for count in await client.read(Shop.counts(names[at : at + _ORDERS_PER_QUERY]), timeout=_STEP_SECONDS):
                self.report.missing += count == 0
                self.report.repeated += count > 1


async def demo(options: DemoOptions) -> bool:
    """Runs the demo and prints the results. Returns True if no write was lost."""
    cancel_on_sigterm()
    directory = _directory(options)
    run = Demo(options, directory)
    problem: str | None = None
    keep = False
    try:
        with run.live:
            await run.run()
        keep = options.keep and run.report.ok
        if not run.report.ok:
            problem = "a write is missing or repeated, or the nodes differ"
    except paxos.PaxosError as error:
        problem = str(error)
    finally:
        await run.close(keep)
        if options.data is None and problem is None and not keep:
            shutil.rmtree(directory)
    _print_result(run, directory, problem)
    return run.report.ok


def _directory(options: DemoOptions) -> Path:
    if options.data is None:
        return Path(tempfile.mkdtemp(prefix="paxos-demo-"))
    options.data.mkdir(parents=True, exist_ok=True)
    if any(options.data.iterdir()):
        raise paxos.ConfigError(f"--data {options.data}: the directory is not empty; give an empty one")
    return options.data


def _print_result(run: Demo, directory: Path, problem: str | None) -> None:
    report, options = run.report, run.options
    kept = options.keep and report.ok
    nodes = {number: {"address": node.address, "pid": node.process.pid} for number, node in run.nodes.items()
             if node.process is not None}  # fmt: skip
    if options.as_json:
        result: dict[str, object] = dict(vars(report))
        if problem is not None:
            result["error"] = problem
        if kept:
            result["nodes"] = nodes
        if kept or problem is not None:
            result["directory"] = str(directory)
        print(json.dumps(result))
    elif report.applied:
        conclusion = "all were applied exactly once" if not report.missing and not report.repeated else (
            f"{report.missing:,} MISSING, {report.repeated:,} REPEATED"
        )  # fmt: skip
        same = "equal" if len(set(report.checksums.values())) == 1 else "DIFFERENT"
        print(f"acknowledged writes: {report.acknowledged:,}: {conclusion}")
        print(f"checksums of the log over {max(report.applied.values()):,} instances on three nodes: {same}", end=" ")
        print(f"({', '.join(report.checksums.values())})")
        print(f"no writes for {report.writes_resumed_s:.3f} s after the leader was killed")
        print(f"{'passed' if report.ok else 'FAILED'} in {report.seconds} s")
    if problem is not None:
        print(f"paxos demo: {problem}; the nodes' logs are in {directory}", file=sys.stderr)
    if kept and not options.as_json:
        print(f"the nodes still run. Try: paxos status --at {run.nodes[1].address}")
        print(f"to stop them: kill {' '.join(str(node['pid']) for node in nodes.values())}; then remove {directory}")


@click.command(
    "demo",
    epilog="""\b
Examples:
  paxos demo
  paxos demo --json
  paxos demo --keep        # then: paxos status --at ADDRESS
""",
)
@json_option
@click.option("--keep", is_flag=True, help="Do not stop the three nodes at the end, and print how to connect to them.")
@click.option("--seconds", type=click.FloatRange(0.5, 60), default=2.5, show_default=True,
              help="Length of each of the three phases of writing.")  # fmt: skip
@click.option(
    "--writers", type=click.IntRange(1, 256), default=16, show_default=True, help="Number of clients that write."
)
@click.option("--data", type=click.Path(file_okay=False, path_type=Path),
              help="An empty directory for the three nodes.  [default: a temporary one]")  # fmt: skip
def command(**given: Any) -> None:
    """Kill the leader of three nodes, and check that no write is lost. The nodes run a class, and the leader restarts.

    The exit status is 0 only if every acknowledged write was applied once, and all three nodes have the same values.
    """
    if not asyncio.run(demo(DemoOptions(**given))):
        raise SystemExit(1)
