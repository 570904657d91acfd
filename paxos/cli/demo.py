"""``paxos demo``: starts three nodes, writes, kills the leader, and checks that no write was lost."""

from __future__ import annotations

import asyncio
import itertools
import json
import shutil
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, TypeVar

import click
from rich.console import Console
from rich.live import Live
from rich.table import Table

import paxos
from paxos.cli.params import json_option
from paxos.cli.processes import NodeProcess, cancel_on_sigterm, free_ports
from paxos.cli.resp_client import ReplyError, RespClient

T = TypeVar("T")

NODES: Final = 3
#: Time limit for each step, in seconds. Normally a step takes much less time.
_STEP: Final = 15.0
_PERIOD: Final = 0.1
#: Number of keys that the demo reads with one MGET command when it checks the writes.
_READ: Final = 500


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
class Report:
    """The results. The names of the fields are the keys in the output of ``--json``."""

    ok: bool = False
    acknowledged: int = 0
    unavailable: int = 0
    unknown: int = 0
    missing: int = 0
    wrong: int = 0
    killed_node: int = 0
    new_leader: int = 0
    writes_resumed_s: float = 0.0
    aligned_s: float = 0.0
    writes_per_s: int = 0
    applied: dict[int, int] = field(default_factory=dict)
    checksums: dict[int, str] = field(default_factory=dict)
    seconds: float = 0.0


class Load:
    """Runs several writers, and remembers each acknowledged write. Each writer has its own connection to one of the nodes.

    After an error, a writer repeats the write with the same key and value until the write is acknowledged. So a write
    with an unknown outcome may be executed twice, which does no harm.
    """

    def __init__(self, ports: dict[int, int], writers: int) -> None:
        self.acknowledged: dict[bytes, bytes] = {}
        self.unavailable = 0
        self.unknown = 0
        self._ports = list(ports.values())
        self._writers = writers
        self._tasks: list[asyncio.Task[None]] = []
        self._stopping = False
        self._mark: float | None = None
        self._first: float | None = None

    def start(self) -> None:
        """Starts the writers."""
        self._tasks = [asyncio.create_task(self._write(number)) for number in range(self._writers)]

    async def stop(self) -> None:
        """Stops the writers after their present write. Raises the error of a writer that has failed."""
        self._stopping = True
        if self._tasks:
            _, late = await asyncio.wait(self._tasks, timeout=12.0)
            for task in late:
                task.cancel()
            results = await asyncio.gather(*self._tasks, return_exceptions=True)
            for result in results:
                if isinstance(result, Exception):
                    raise result

    def first_after(self, mark: float) -> float | None:
        """Returns the time when the first write that was sent after ``mark`` was acknowledged, or None if there is none
        yet. All times are from ``time.monotonic()``."""
        if mark != self._mark:
            self._mark, self._first = mark, None
        return self._first

    async def _write(self, writer: int) -> None:
        client: RespClient | None = None
        turn = itertools.count(writer)
        try:
            for number in itertools.count():
                key, value = b"demo:%d:%d" % (writer, number), b"value-%d-%d" % (number, writer)
                while True:
                    if self._stopping:
                        return
                    sent = time.monotonic()
                    try:
                        if client is None:
                            client = await RespClient.connect(self._ports[next(turn) % len(self._ports)])
                        await client.call("SET", key, value)
                        break
                    except ReplyError as error:
                        if error.code == "UNAVAILABLE":
                            self.unavailable += 1
                        elif error.code == "UNKNOWN":
                            self.unknown += 1
                        else:
                            raise
                        # Try another node, which may know a leader. Wait first, because a node may refuse without any
                        # delay.
                        await asyncio.sleep(0.01)
                    except (OSError, TimeoutError):
                        await asyncio.sleep(0.01)
                    if client is not None:
                        client.close()
                        client = None
                self.acknowledged[key] = value
                if self._first is None and self._mark is not None and sent >= self._mark:
                    self._first = time.monotonic()
        finally:
            if client is not None:
                client.close()


def nodes_table(status: dict[int, dict[str, str]]) -> Table:
    """Returns a table of the nodes. A node without an entry in ``status`` is down."""
    table = Table()
    for name in ("node", "role", "leader", "chosen", "applied", "commits", "log writes"):
        table.add_column(name, justify="left" if name == "role" else "right", no_wrap=True)
    for number in range(1, NODES + 1):
        fields = status.get(number)
        if fields is None:
            table.add_row(str(number), "down", style="red")
            continue
        counts = [f"{int(fields[f'paxos_{name}']):,}" for name in ("chosen", "applied", "commits", "log_writes")]
        role = fields["paxos_role"]
        table.add_row(str(number), role, fields["paxos_leader_id"], *counts, style="green" if role == "leader" else "")
    return table


class Demo:
    """One run of the demonstration, with its nodes and the connections that watch them.

    It prints each step. On a terminal, a table of the nodes stays below the steps.
    """

    def __init__(self, options: DemoOptions, directory: Path) -> None:
        self.options = options
        self.report = Report()
        ports = free_ports(2 * NODES)
        cluster = {number: f"127.0.0.1:{ports[number - 1]}" for number in range(1, NODES + 1)}
        self.nodes = {number: NodeProcess(number, cluster, ports[NODES + number - 1], directory) for number in cluster}
        self.load = Load({number: node.resp_port for number, node in self.nodes.items()}, options.writers)
        console = Console(quiet=options.as_json, highlight=False)
        self.live = Live(console=console, auto_refresh=False, transient=True)
        self.status: dict[int, dict[str, str]] = {}
        self._watching: dict[int, RespClient] = {}
        self._down = 0  # the node that the demo has killed, until it is restarted
        self._began = time.monotonic()

    def _say(self, text: str) -> None:
        self.live.console.print(f"{time.monotonic() - self._began:5.1f} s  {text}", soft_wrap=True)

    async def run(self) -> None:
        """Runs all steps. Raises :class:`DemoFailed`."""
        report, load = self.report, self.load
        self._say("starting three nodes")
        for node in self.nodes.values():
            node.start(detached=self.options.keep)
        leader = await self._until("a leader is elected", self._leader)
        self._say(f"node {leader} is leader; writing through {self.options.writers} connections")
        load.start()
        try:
            await self._phase()
            if not load.acknowledged:
                raise DemoFailed(f"no write was acknowledged within {self.options.seconds} s")
            report.writes_per_s = round(len(load.acknowledged) / self.options.seconds)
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
        report.unavailable, report.unknown = load.unavailable, load.unknown
        self._say(f"reading {report.acknowledged:,} acknowledged writes back at node {report.killed_node}")
        await self._read_back()
        await self._until("all nodes have applied the same instances", self._level)
        report.applied = {number: int(status["paxos_applied"]) for number, status in sorted(self.status.items())}
        report.checksums = {number: status["paxos_checksum"] for number, status in sorted(self.status.items())}
        report.ok = not report.missing and not report.wrong and len(set(report.checksums.values())) == 1
        report.seconds = round(time.monotonic() - self._began, 1)

    def close(self, keep: bool) -> None:
        """Closes the connections, and ends the nodes if ``keep`` is False."""
        for client in self._watching.values():
            client.close()
        if not keep:
            for node in self.nodes.values():
                node.kill()

    # -- watching

    async def _read_statuses(self) -> None:
        """Asks every node for its status. A node that does not answer has no entry in ``status``."""

        async def ask(number: int) -> None:
            try:
                if number not in self._watching:
                    self._watching[number] = await RespClient.connect(self.nodes[number].resp_port)
                self.status[number] = await self._watching[number].info(timeout=2.0)
            except (OSError, TimeoutError):
                self.status.pop(number, None)
                if number in self._watching:
                    self._watching.pop(number).close()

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
            await asyncio.sleep(_PERIOD)

    async def _until(self, what: str, condition: Callable[[], T | None]) -> T:
        """Asks the nodes for their status until ``condition`` returns a true value. Returns this value.

        ``what`` describes the condition, for the error message.
        """
        end = time.monotonic() + _STEP
        while True:
            await self._read_statuses()
            found = condition()
            if found:
                return found
            if time.monotonic() > end:
                state = {number: status.get("paxos_leader_id") for number, status in sorted(self.status.items())}
                raise DemoFailed(
                    f"not within {_STEP:.0f} s: {what} (the leader that each answering node names: {state})"
                )
            await asyncio.sleep(0.02)

    def _applied(self, number: int) -> int:
        return int(self.status[number]["paxos_applied"]) if number in self.status else 0

    def _leader(self) -> int | None:
        """Returns the leader if all running nodes report the same one, and otherwise None."""
        running = [number for number, node in self.nodes.items() if node.running]
        named = {int(self.status[number]["paxos_leader_id"]) if number in self.status else 0 for number in running}
        return named.pop() or None if len(named) == 1 else None

    def _level(self) -> bool:
        return len(self.status) == NODES and len({status["paxos_applied"] for status in self.status.values()}) == 1

    # -- the proof

    async def _read_back(self) -> None:
        """Checks every acknowledged write by reading its key at the node that was killed and restarted."""
        client = await RespClient.connect(self.nodes[self.report.killed_node].resp_port)
        try:
            items = list(self.load.acknowledged.items())
            for at in range(0, len(items), _READ):
                part = items[at : at + _READ]
                found = await self._read(client, [key for key, _ in part])
                for (_, wanted), value in zip(part, found, strict=True):
                    self.report.missing += value is None
                    self.report.wrong += value is not None and value != wanted
        except (OSError, TimeoutError, ReplyError) as error:
            raise DemoFailed(f"the writes could not be read back: {error}") from error
        finally:
            client.close()

    @staticmethod
    async def _read(client: RespClient, keys: list[bytes]) -> list[bytes | None]:
        end = time.monotonic() + _STEP
        while True:
            try:
                found: list[bytes | None] = await client.call("MGET", *keys)
                return found
            except ReplyError as error:
                if error.code not in ("UNAVAILABLE", "UNKNOWN") or time.monotonic() > end:
                    raise
                await asyncio.sleep(0.02)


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
            problem = "a write is missing or wrong, or the nodes differ"
    except DemoFailed as error:
        problem = str(error)
    finally:
        run.close(keep)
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
    nodes = {number: {"port": node.resp_port, "pid": node.process.pid} for number, node in run.nodes.items()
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
        verdict = "all were found" if not report.missing and not report.wrong else (
            f"{report.missing:,} MISSING, {report.wrong:,} WRONG"
        )  # fmt: skip
        same = "equal" if len(set(report.checksums.values())) == 1 else "DIFFERENT"
        print(f"acknowledged writes: {report.acknowledged:,}: {verdict}")
        print(f"chain checksums over {max(report.applied.values()):,} instances on three nodes: {same}", end=" ")
        print(f"({', '.join(report.checksums.values())})")
        print(f"no writes for {report.writes_resumed_s:.3f} s after the leader was killed")
        print(f"{'passed' if report.ok else 'FAILED'} in {report.seconds} s")
    if problem is not None:
        print(f"paxos demo: {problem}; the nodes' logs are in {directory}", file=sys.stderr)
    if kept and not options.as_json:
        for number, node in nodes.items():
            print(f"node {number}: redis-cli -p {node['port']} info paxos")
        print(f"to stop them: kill {' '.join(str(node['pid']) for node in nodes.values())}; then remove {directory}")


@click.command(
    "demo",
    epilog="""\b
Examples:
  paxos demo
  paxos demo --json
  paxos demo --keep        # then: redis-cli -p PORT set greeting hello
""",
)
@json_option
@click.option("--keep", is_flag=True, help="Do not stop the three nodes at the end, and print how to connect to them.")
@click.option("--seconds", type=click.FloatRange(0.5, 60), default=2.5, show_default=True,
              help="Length of each of the three phases of writing.")  # fmt: skip
@click.option(
    "--writers", type=click.IntRange(1, 256), default=16, show_default=True, help="Number of connections that write."
)
@click.option("--data", type=click.Path(file_okay=False, path_type=Path),
              help="An empty directory for the three nodes.  [default: a temporary one]")  # fmt: skip
def command(**given: Any) -> None:
    """Start three nodes, write, kill the leader, restart it, and check that no write was lost.

    The exit status is 0 only if every acknowledged write can be read, and all three nodes have the same values.
    """
    if not asyncio.run(demo(DemoOptions(**given))):
        raise SystemExit(1)
