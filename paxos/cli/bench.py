"""``paxos bench``: starts nodes on this machine, proposes values at one of them, and measures the speed."""

import asyncio
import contextlib
import importlib.util
import json
import tempfile
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final

import click
from rich.console import Console
from rich.table import Table

import paxos
from paxos.cli.bench_load import LoadOptions
from paxos.cli.demo_processes import cancel_on_sigterm, free_ports
from paxos.cli.params import json_option, window_option
from paxos.config import DEFAULTS
from paxos.group.tasks.children import RUN_MODULE, environment

#: Time limit for each step, in seconds. A step that contains the warm-up or the measurement gets more time.
STEP_SECONDS: Final = 20.0


@dataclass(frozen=True)
class BenchOptions:
    """The options of ``paxos bench``."""

    nodes: int
    clients: int
    value_size: int
    seconds: float
    warmup: float
    batch: int
    window: int
    groups: int
    loop: str
    remote: bool
    data: Path | None
    as_json: bool


class BenchFailed(paxos.PaxosError):
    """The cluster did not start, or the load ended too early."""


class BenchWorker:
    """The process of one node."""

    def __init__(self, node_id: int, process: asyncio.subprocess.Process) -> None:
        self.node_id = node_id
        self._process = process

    @classmethod
    async def start(
        cls, node_id: int, cluster: dict[int, str], directory: Path, loop: str = "asyncio", **options: object
    ) -> BenchWorker:
        """Starts a node with a data directory in ``directory``. ``options`` are further options of the node."""
        arguments = {"node_id": node_id, "cluster": cluster, "data": str(directory / str(node_id)), "loop": loop}
        process = await asyncio.create_subprocess_exec(
            *(*RUN_MODULE, "paxos.cli.bench_worker", json.dumps(arguments | {"more": options})),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            # Ctrl-C goes to this process only. If this process is killed, the nodes end because their stdin ends.
            start_new_session=True,
            env=environment(),
        )
        return cls(node_id, process)

    def tell(self, **message: object) -> None:
        """Sends a message to the process."""
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps(message).encode() + b"\n")

    async def receive(self, event: str, timeout: float = STEP_SECONDS) -> dict[str, Any]:
        """Waits for the next message of the process, and returns it. ``event`` is the expected kind of message.

        Raises :class:`BenchFailed` if a message of another kind arrives, if no message arrives in time, or if the
        process has ended.
        """
        assert self._process.stdout is not None
        try:
            async with asyncio.timeout(timeout):
                line = await self._process.stdout.readline()
        except TimeoutError:
            raise BenchFailed(f"node {self.node_id} did not report '{event}' within {timeout:.0f} s") from None
        if not line:
            raise BenchFailed(f"node {self.node_id} has ended; its output above says why")
        message: dict[str, Any] = json.loads(line)
        if message["event"] != event:
            raise BenchFailed(f"node {self.node_id}: {message.get('error', message['event'])}")
        return message

    async def status(self) -> dict[str, Any]:
        """Returns the present status of the node."""
        self.tell(do="status")
        status: dict[str, Any] = (await self.receive("status"))["status"]
        return status

    async def stop(self) -> None:
        """Kills the process, and waits until it has ended."""
        with contextlib.suppress(ProcessLookupError):  # it may have ended already
            self._process.kill()
        await self._process.wait()


async def bench(options: BenchOptions) -> None:
    """Runs the benchmark and prints the results. Raises :class:`BenchFailed`."""
    if importlib.util.find_spec(options.loop) is None:
        raise BenchFailed(f"--loop {options.loop} needs a package that is not installed: pip install {options.loop}")
    cancel_on_sigterm()
    if options.data is not None:
        options.data.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="paxos-bench-", dir=options.data) as directory:
        result = await _measure(options, Path(directory))
    if options.as_json:
        print(json.dumps({name: round(v, 4) if isinstance(v, float) else v for name, v in result.items()}))
        return
    table = Table(title=f"paxos bench: {options.nodes} nodes, {options.clients} clients, {options.value_size} bytes")
    table.add_column("what")
    table.add_column("value", justify="right")
    for name, value in result.items():
        table.add_row(name, f"{value:,.3f}" if isinstance(value, float) else str(value))
    Console().print(table)


async def _measure(options: BenchOptions, directory: Path) -> dict[str, Any]:
    cluster = {number: f"127.0.0.1:{port}" for number, port in enumerate(free_ports(options.nodes), 1)}
    workers: dict[int, BenchWorker] = {}
    try:
        for number in cluster:
            workers[number] = await BenchWorker.start(
                number, cluster, directory, options.loop, tuning={"window": options.window}
            )
        for worker in workers.values():
            await worker.receive("open")
        leader = await find_leader(workers)
        at = next((number for number in workers if number != leader), leader) if options.remote else leader
        if options.groups:
            await make_groups(workers, at, options.groups)
        load = LoadOptions(options.clients, options.value_size, options.batch, options.seconds, options.warmup)
        measured, before, after = await run_window(workers, at, load)
        return summarise(measured, before, after, leader) | {"loop": measured["loop"], "groups": measured["groups"]}
    finally:
        await asyncio.gather(*(worker.stop() for worker in workers.values()))


async def make_groups(workers: Mapping[int, BenchWorker], at: int, count: int) -> None:
    """Makes ``count`` groups at the node ``at``. Their leaders are spread over all nodes."""
    workers[at].tell(do="groups", count=count)
    await workers[at].receive("groups", STEP_SECONDS + count)


async def find_leader(workers: Mapping[int, BenchWorker]) -> int:
    """Waits until all nodes report the same leader, and returns its id."""
    end = asyncio.get_running_loop().time() + STEP_SECONDS
    while True:
        statuses = {number: await worker.status() for number, worker in workers.items()}
        named = {status["leader_id"] for status in statuses.values()}
        if len(named) == 1 and (leader := named.pop()) and statuses[leader]["role"] == "leader":
            return int(leader)
        if asyncio.get_running_loop().time() > end:
            raise BenchFailed(f"no leader within {STEP_SECONDS:.0f} s")
        await asyncio.sleep(0.01)


async def run_window(
    workers: Mapping[int, BenchWorker], at: int, load: LoadOptions
) -> tuple[dict[str, Any], dict[int, dict[str, Any]], dict[int, dict[str, Any]]]:
    """Runs a load at the node ``at``. Returns the results, and the statuses of all nodes at the beginning and at the end
    of the measurement.

    The nodes do not report their status at the same time. This does no harm, because :func:`summarise` divides the
    counts of each node by the number of values that the same node has committed between its two reports.
    """
    loaded = workers[at]
    loaded.tell(do="load", options=asdict(load))
    reports = []
    for event, seconds in (("opened", load.warmup), ("closed", load.seconds)):
        report = {at: (await loaded.receive(event, seconds + STEP_SECONDS))["status"]}
        for number, worker in workers.items():
            if number != at:
                report[number] = await worker.status()
        reports.append(report)
        if event == "opened":
            loaded.tell(do="measure")
    return (await loaded.receive("result"))["result"], reports[0], reports[1]


def summarise(
    measured: dict[str, Any], before: dict[int, dict[str, Any]], after: dict[int, dict[str, Any]], leader: int
) -> dict[str, Any]:
    """Calculates the results, from the measurements of the load and from two statuses of each node."""

    def per_value(name: str) -> list[float]:
        """For each node, divides the increase of the count ``name`` by the number of values that the node has
        committed."""
        shares = []
        for number, then in before.items():
            commits = after[number]["commits"] - then["commits"]
            if commits <= 0:
                raise BenchFailed(f"node {number} committed nothing during the measurement")
            shares.append((after[number][name] - then[name]) / commits)
        return shares

    def total(name: str) -> int:
        return sum(after[number][name] - then[name] for number, then in before.items())

    proposed, rounds = total("proposed_values"), total("rounds")  # with several groups, each node may be a leader
    return {
        "values_per_s": measured["values"] / measured["seconds"],
        "p50_ms": measured["p50_ms"],
        "p99_ms": measured["p99_ms"],
        "max_ms": measured["max_ms"],
        "rtts_per_value": rounds / proposed if proposed > 0 else 0.0,
        "messages_per_value": sum(per_value("frames_sent")),
        "log_writes_per_value_per_node": sum(per_value("log_writes")) / len(before),
        "bytes_per_value": sum(per_value("bytes_sent")),
        "log_bytes_per_value_per_node": sum(per_value("log_bytes")) / len(before),
        "values": measured["values"],
        "seconds": measured["seconds"],
        "refused": measured["refused"],
        "elections": total("elections"),
        "log_mode": after[leader]["log_mode"],
    }


@click.command(
    "bench",
    epilog="""\b
Examples:
  paxos bench --clients 1 --value-size 100 --seconds 5
  paxos bench --clients 1000 --value-size 100 --seconds 5 --loop uvloop --json
  paxos bench --clients 10 --batch 100 --value-size 100     # 1,000 values in flight at any time
""",
)
@click.option(
    "--nodes",
    type=click.IntRange(1, 9),
    default=3,
    show_default=True,
    help="Number of nodes, each in a process of its own.",
)
@click.option("--clients", type=click.IntRange(1, 100_000), default=1, show_default=True,
              help="Number of clients. Each has one call in flight.")  # fmt: skip
@click.option("--value-size", type=click.IntRange(0, DEFAULTS.max_value), default=100, show_default=True,
              help="Size of a value in bytes.")  # fmt: skip
@click.option("--seconds", type=click.FloatRange(0.1, 3600), default=5.0, show_default=True,
              help="Length of the measurement.")  # fmt: skip
@click.option(
    "--warmup",
    type=click.FloatRange(0, 60),
    default=1.0,
    show_default=True,
    help="Seconds of load before the measurement.",
)
@click.option("--batch", type=click.IntRange(1, 100_000), default=1, show_default=True,
              help="Number of values in one call. With more than 1, the clients call propose_many.")  # fmt: skip
@window_option
@click.option("--groups", type=click.IntRange(0, 10_000), default=0, metavar="N",
              help="Spread the clients over N groups, led by all nodes.  [default: only the main state machine]")  # fmt: skip
@click.option("--loop", type=click.Choice(["asyncio", "uvloop"]), default="asyncio", show_default=True,
              help="The event loop of the nodes and their clients.")  # fmt: skip
@click.option("--remote", is_flag=True, help="Propose at another node instead of the leader.")
@click.option("--data", type=click.Path(file_okay=False, path_type=Path),
              help="A directory on the disk to measure.  [default: a temporary one]")  # fmt: skip
@json_option
def command(**given: Any) -> None:
    """Measure a cluster on this machine. Shows values per second, latency, and the messages and disk writes for each value.

    The clients run in the process of the leader and use the asyncio API. At most 32 of them measure the latency.
    """
    asyncio.run(bench(BenchOptions(**given)))
