"""Compares three nodes of ``paxos serve`` with one redis-server that syncs each write.

    python benchmarks/bench_service.py
    python benchmarks/bench_service.py --load 50 16 --also ../older/.venv/bin/python

redis-benchmark sends SET with 100 bytes to the master, for 100,000 random keys. The servers take turns, and each figure
is the median of all rounds. The processor time is that of all threads of the nodes, or of redis-server.
"""

from __future__ import annotations

import csv
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import click
import redis
from rich.progress import track

from paxos.cli.processes import free_ports

PATIENCE = 60.0
SERVE = "from paxos.cli import main; main()"
NO_UVLOOP = "import sys; sys.modules['uvloop'] = None; "


class Servers:
    """The processes of one contestant. They end with ``stack``."""

    def __init__(self, stack: ExitStack, folder: Path, commands: dict[int, list[str]]) -> None:
        self._ports = list(commands)
        self._log = folder / "log"
        self.pids = []
        with self._log.open("ab") as log:
            for command in commands.values():
                process = stack.enter_context(subprocess.Popen(command, cwd=folder, stdout=log, stderr=log))
                stack.callback(process.kill)
                self.pids.append(process.pid)

    def master(self) -> int:
        """Waits for a master, and returns its port."""
        deadline = time.monotonic() + PATIENCE
        problem = "no node is the master"
        while time.monotonic() < deadline:
            for port in self._ports:
                try:
                    with redis.Redis("127.0.0.1", port, socket_timeout=PATIENCE) as client:
                        client.set("ready", 1)
                        if client.info("paxos").get("paxos_role", "master") == "master":
                            return port
                except redis.RedisError as error:
                    problem = str(error)
            time.sleep(0.1)
        raise click.ClickException(f"{problem}. The servers wrote:\n{self._log.read_text()[-2000:]}")

    def _seconds(self) -> float:
        fields = [Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in self.pids]
        return sum(int(one[11]) + int(one[12]) for one in fields) / os.sysconf("SC_CLK_TCK")

    def measure(self, connections: int, depth: int, count: int) -> tuple[float, float, float]:
        """Returns commands per second, the median latency in ms, and µs of processor time for a command."""
        options = f"-p {self.master()} -c {connections} -P {depth} -n {count} -t set -d 100 -r 100000 --csv"
        before = self._seconds()
        output = subprocess.check_output(["redis-benchmark", *options.split()], text=True)
        (row,) = csv.DictReader(output.splitlines())
        return float(row["rps"]), float(row["p50_latency_ms"]), (self._seconds() - before) / count * 1e6


def one_redis() -> dict[int, list[str]]:
    (port,) = free_ports(1)
    options = f"--bind 127.0.0.1 --port {port} --appendonly yes --appendfsync always"
    return {port: ["redis-server", *options.split(), "--save", ""]}


def three_nodes(python: str, code: str) -> dict[int, list[str]]:
    ports = free_ports(6)
    cluster = ",".join(f"{node}=127.0.0.1:{port}" for node, port in enumerate(ports[3:], 1))
    return {
        port: [
            python,
            "-c",
            code,
            *f"serve --id {node} --cluster {cluster} --data {node} --resp 127.0.0.1:{port}".split(),
        ]
        for node, port in enumerate(ports[:3], 1)
    }


@click.command(help="\b\n" + __doc__.replace("\n\n", "\n\n\b\n"))
@click.option(
    "--load",
    type=(click.IntRange(1), click.IntRange(1)),
    multiple=True,
    default=[(1, 1), (50, 1), (50, 16)],
    metavar="CONNECTIONS PIPELINE",
    help="Default: 1 1, 50 1 and 50 16.",
)
@click.option("--rounds", type=click.IntRange(1), default=7, show_default=True)
@click.option("--seconds", type=click.FloatRange(0.01), default=2.0, show_default=True, help="Length of one turn.")
@click.option("--also", type=click.Path(exists=True, dir_okay=False), help="The Python of another build to measure.")
@click.option("--data", type=click.Path(exists=True, file_okay=False), default=".", help="A directory on the disk.")
def main(load: list[tuple[int, int]], rounds: int, seconds: float, also: str | None, data: str) -> None:
    if not (shutil.which("redis-server") and shutil.which("redis-benchmark")):
        raise click.ClickException("redis-server or redis-benchmark is missing. Debian: apt-get install redis-server")
    commands = {
        "redis-server": one_redis(),
        "paxos, uvloop": three_nodes(sys.executable, "import uvloop; " + SERVE),
        "paxos, asyncio": three_nodes(sys.executable, NO_UVLOOP + SERVE),
    }
    if also:
        commands["other build"] = three_nodes(os.path.abspath(also), SERVE)
    with ExitStack() as stack:
        top = stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-service-", dir=data))
        servers = {name: Servers(stack, Path(tempfile.mkdtemp(dir=top)), each) for name, each in commands.items()}
        for connections, depth in load:
            least = 50 * connections * depth
            # The first turn warms up, and finds out how many commands fill a turn. It does not count.
            found = {name: [one.measure(connections, depth, least)] for name, one in servers.items()}
            for name in track([*servers] * rounds, "measuring", transient=True, disable=not sys.stdout.isatty()):
                count = max(least, int(found[name][-1][0] * seconds))
                found[name].append(servers[name].measure(connections, depth, count))
            print(f"connections: {connections}, pipeline: {depth}")
            goal = statistics.median(turn[0] for turn in found["redis-server"][1:])
            for name, (_, *turns) in found.items():
                rate, latency, used = map(statistics.median, zip(*turns, strict=True))
                print(
                    f"  {name:15}{rate:8,.0f}/s ({min(turns)[0]:,.0f} to {max(turns)[0]:,.0f}), {rate / goal:.2f} of "
                    f"Redis, p50 {latency:.3f} ms, processor {used:.1f} µs"
                )


if __name__ == "__main__":
    main()
