"""Starts the processes of a system, and measures windows of load on them.

The latencies come from at most 32 callers. PySyncObj and ``redis-benchmark`` time all their callers.
"""

import asyncio
import contextlib
import csv
import json
import os
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import asdict
from pathlib import Path
from subprocess import PIPE
from typing import Any

import psutil

from harness import groups, probes
from harness.load import fill, run, run_long
from harness.machines import Length
from harness.redis_client import RespClient
from harness.store import Store
from harness.worker import client_settings, request, settings
from paxos.cli.bench import STEP_SECONDS, BenchFailed, BenchWorker, find_leader
from paxos.cli.bench_load import LoadOptions
from paxos.cli.demo_processes import free_ports

from .loads import Load
from .programs import redis_program
from .results import median

NODES = 3
LONGEST_LINE_BYTES = 64 << 20
#: A cluster rests if it takes less than this share of a core for so many seconds.
REST_SHARE, REST_SECONDS = 0.25, 0.1


def addresses() -> dict[int, str]:
    return {number: f"127.0.0.1:{port}" for number, port in enumerate(free_ports(NODES), 1)}


class Cluster:
    """The processes of one system. Subclasses have the methods ``start`` and ``window``."""

    def __init__(self, command: Sequence[str], directory: Path, **options: object) -> None:
        self.command = command
        self.directory = directory
        self.options = options
        self.environment = dict(os.environ)
        self._processes: list[asyncio.subprocess.Process] = []
        self._output = directory / "output"
        self._output.touch()
        self._sockets = tempfile.TemporaryDirectory()  # the path of a socket must be short

    async def spawn(self, *arguments: str, command: Sequence[str] = ()) -> asyncio.subprocess.Process:
        with self._output.open("ab") as output:
            # As in `paxos bench`: Ctrl-C goes to this process only, and the scheduler treats the nodes alike.
            process = await asyncio.create_subprocess_exec(
                *(command or self.command), *arguments, stdin=PIPE, stdout=PIPE, stderr=output, start_new_session=True,
                limit=LONGEST_LINE_BYTES, env=self.environment,
            )  # fmt: skip
        self._processes.append(process)
        return process

    async def stop(self) -> None:
        with self._sockets:
            await asyncio.gather(*map(kill, self._processes))

    async def result(self, process: asyncio.subprocess.Process, limit: float) -> Any:
        try:
            line = await asyncio.wait_for(process.stdout.readline(), limit)
        except TimeoutError:
            raise BenchFailed(f"the process {process.pid} has not answered within {limit:.0f} s") from None
        if not line:
            raise BenchFailed(f"the process {process.pid} has ended")
        return json.loads(line)

    async def call(
        self, process: asyncio.subprocess.Process, limit: float, function: Callable[..., object], **arguments: object
    ) -> Any:
        """Sends a request of ``harness.worker``, and returns its result."""
        process.stdin.write(request(function, **arguments))
        return await self.result(process, limit)

    async def end(self, process: asyncio.subprocess.Process) -> None:
        await kill(process)
        self._processes.remove(process)

    def pids(self) -> list[int]:
        return [process.pid for process in self._processes]

    def tail(self) -> str:
        """The last lines that the nodes have printed."""
        return "\n".join(self._output.read_text(errors="replace").splitlines()[-8:])

    def usage(self) -> tuple[float, float]:
        """The processor seconds of all nodes, and the resident MB of the largest. Child processes of a node count."""
        seconds, largest = 0.0, 0
        for process in self._processes:
            try:
                node = psutil.Process(process.pid)
                memory = node.memory_info().rss
                for child in node.children(recursive=True):
                    with contextlib.suppress(psutil.NoSuchProcess):  # it has just ended, so the node has its time
                        memory += child.memory_info().rss
                        seconds += sum(child.cpu_times()[:4])
                seconds += sum(node.cpu_times()[:4])
                largest = max(largest, memory)
            except psutil.NoSuchProcess as error:
                raise BenchFailed(f"the process {error.pid} of a node has ended") from None
        return seconds, largest / 1e6

    async def rest(self) -> float:
        """Waits for the end of background work, such as a checkpoint. Returns the processor seconds of all processes."""
        after, _ = self.usage()
        while True:
            await asyncio.sleep(REST_SECONDS)
            before, (after, _) = after, self.usage()
            if after - before < REST_SHARE * REST_SECONDS:
                return after


async def kill(process: asyncio.subprocess.Process) -> None:
    with contextlib.suppress(ProcessLookupError):  # it may have ended already
        process.kill()
    await process.communicate()


class Embedded(Cluster):
    """Three nodes that understand the messages of ``paxos.cli.bench_worker``. The load runs in the leader's process."""

    async def start(self) -> None:
        cluster = addresses()
        self._workers = {}
        for number in cluster:
            told = {"node_id": number, "cluster": cluster, "data": str(self.directory / str(number)), **self.options}
            self._workers[number] = BenchWorker(number, await self.spawn(json.dumps(told)))
        for worker in self._workers.values():
            await worker.receive("open")

    async def window(self, load: Load, seconds: float, warmup: float) -> dict[str, float]:
        leader = self._workers[await find_leader(self._workers)]
        leader.tell(do="load", options=asdict(LoadOptions(load.clients, load.size, 1, seconds, warmup)))
        await leader.receive("opened", warmup + STEP_SECONDS)
        before, _ = self.usage()
        leader.tell(do="measure")
        await leader.receive("closed", seconds + STEP_SECONDS)
        after, memory = self.usage()
        result = (await leader.receive("result"))["result"]
        figures = {"values_per_s": result["values"] / result["seconds"], "memory_mb": memory}
        # A window in which the system stood still has no latency and no cost per value.
        if result["values"]:
            figures["cpu_s"] = (after - before) / result["values"] * 100_000
        return figures | {name: value for name, value in result.items() if value and name != "loop"}


class Sharded(Embedded):
    """Nodes that get their number of groups at the start. So each window has new nodes."""

    async def start(self) -> None:
        """Starts nothing yet."""

    async def window(self, load: Load, seconds: float, warmup: float) -> dict[str, float]:
        await asyncio.gather(*map(kill, self._processes))
        self._processes.clear()
        self.directory /= f"{load.groups} groups"
        self.options["groups"] = load.groups
        await super().start()
        await super().window(load, seconds, warmup)  # the first calls in a group take longer
        return await super().window(load, seconds, warmup)


class Harness(Cluster):
    """Three nodes of ``harness.worker``. With ``typed``, they execute commands on a state of 100,000 keys. Otherwise they
    propose bytes. The load runs in the leader's process, or in a client of the leader."""

    def __init__(self, command: Sequence[str], directory: Path, *, typed: bool, **options: object) -> None:
        super().__init__(command, directory, **options)
        self._machine, self._write = (Store, "execute(command)") if typed else (Length, "propose(bytes)")
        self._nodes: dict[int, asyncio.subprocess.Process] = {}

    def _address(self, number: int) -> str:
        return f"unix:{self._sockets.name}/{number}"

    def _options_of(self, number: int) -> dict[str, Any]:
        return {"kinds": {groups.KIND: self._machine}, "serve": self._address(number), **self.options}

    async def start(self) -> None:
        cluster, machine = addresses(), self._machine
        for number in cluster:
            self._nodes[number] = await self.spawn(
                settings(number, cluster, self.directory / str(number), machine, **self._options_of(number))
            )
        for node in self._nodes.values():
            await self.result(node, STEP_SECONDS)
        for node in self._nodes.values():
            await self.call(node, 2 * STEP_SECONDS, probes.wait_ready, timeout=STEP_SECONDS)
        if machine is Store:
            await self.call(self._nodes[await self._leader()], STEP_SECONDS, fill)

    async def _leader(self) -> int:
        for _ in range(int(STEP_SECONDS / 0.05)):
            found = [
                await self.call(node, STEP_SECONDS, probes.status, names=["leader_id"]) for node in self._nodes.values()
            ]
            named = {status["leader_id"] for status in found}
            if len(named) == 1 and named <= self._nodes.keys():
                return named.pop()
            await asyncio.sleep(0.05)
        raise BenchFailed(f"no leader within {STEP_SECONDS:.0f} s")

    async def _load(
        self, process: asyncio.subprocess.Process, function: Callable[..., object], load: Load, **arguments: Any
    ) -> dict[str, float]:
        call, limit = load.call or self._write, 2 * (arguments["warmup"] + arguments["seconds"]) + STEP_SECONDS
        result = await self.call(process, limit, function, call=call, clients=load.clients, size=load.size, **arguments)
        errors = result.pop("errors")
        result["refused"] = errors.pop(
            "Overloaded", 0
        )  # as in `paxos bench`, they are repeated, and add nothing to the rate
        if errors:
            raise BenchFailed(f"calls of {call} have failed: {errors}")
        return result

    async def window(self, load: Load, seconds: float, warmup: float) -> dict[str, float]:
        leader = await self._leader()
        caller = self._nodes[leader]
        if load.groups:
            await self.call(caller, 4 * STEP_SECONDS, groups.make, count=load.groups)
            for node in self._nodes.values():
                await self.call(node, 2 * STEP_SECONDS, groups.wait_ready, count=load.groups, timeout=STEP_SECONDS)
            # The first call in a group takes longer, and the warm-up may be too short for the first calls of all groups.
            await self._load(caller, run, load, seconds=0, warmup=0, groups=groups.names(load.groups))
        if load.remote:
            caller = await self.spawn(client_settings(self._address(leader)))
            await self.result(caller, STEP_SECONDS)
        before, _ = self.usage()
        result = await self._load(
            caller, run, load, seconds=seconds, warmup=warmup, batch=load.batch, groups=groups.names(load.groups)
        )
        after, memory = self.usage()
        # The processor time includes the warm-up, so the values must include it, too.
        cpu = (after - before) / result.pop("all_values") * 100_000
        return result | {"cpu_s": cpu, "memory_mb": memory}

    async def long_run(self, load: Load, seconds: float, warmup: float) -> dict[str, float]:
        """The memory at the start and at the end is the median of a tenth of the run."""
        leader = self._nodes[await self._leader()]
        running = asyncio.create_task(self._load(leader, run_long, load, seconds=seconds, warmup=warmup))
        memory = []
        try:
            while not running.done():
                await asyncio.wait([running], timeout=1)
                memory.append(self.usage()[1])
        finally:
            running.cancel()
        result, tenth = running.result(), len(memory) // 10 + 1
        return result | {"first_mb": median(memory[:tenth]), "last_mb": median(memory[-tenth:]), "most_mb": max(memory)}


class RedisPort(Cluster):
    """Servers that get their load from redis-benchmark. Its processor time does not count."""

    ports: list[int]

    async def _leader(self) -> int:
        """Waits until all servers answer and agree on a leader. Returns its port."""
        for _ in range(int(STEP_SECONDS / 0.05)):
            named = set()
            with contextlib.suppress(ConnectionError):  # a server does not listen yet
                for port in self.ports:
                    with contextlib.closing(await RespClient.connect(port)) as client:
                        info = await asyncio.wait_for(client.info(), STEP_SECONDS)
                    named.add(int(info["paxos_leader_id"]) if len(self.ports) > 1 else 1)
                if len(named) == 1 and 0 not in named:
                    return self.ports[named.pop() - 1]
            await asyncio.sleep(0.05)
        raise BenchFailed(f"no leader within {STEP_SECONDS:.0f} s")

    async def _send(self, port: int, load: Load, count: int, seconds: float) -> dict[str, float]:
        arguments = f"-p {port} -t set -r 100000 -d {load.size} -c {load.clients} -P {load.pipeline} -n {count} --csv"
        process = await asyncio.create_subprocess_exec(
            redis_program("redis-benchmark"), *arguments.split(), stdout=PIPE, stderr=PIPE, start_new_session=True
        )
        limit = STEP_SECONDS + 10 * seconds
        try:
            output, errors = await asyncio.wait_for(process.communicate(), limit)
        except TimeoutError:
            raise BenchFailed(f"redis-benchmark {arguments} did not end within {limit:.0f} s") from None
        finally:
            await kill(process)
        rows = list(csv.DictReader(output.decode().splitlines()))
        if process.returncode or not rows:
            raise BenchFailed(f"redis-benchmark (6.2 or later is needed) failed: {(output + errors).decode()}")
        times = {f"{name}_ms": float(rows[0][f"{name}_latency_ms"]) for name in ("p50", "p95", "p99", "max")}
        rate = min(float(rows[0]["rps"]), count * 1000)  # its clock counts milliseconds, so it may print "inf"
        return {"values_per_s": rate, "values": count, "seconds": count / rate, **times}

    async def window(self, load: Load, seconds: float, warmup: float) -> dict[str, float]:
        # redis-benchmark takes a count instead of a time. So each run gives the count for the next one.
        port = await self._leader()
        in_flight = load.clients * load.pipeline
        result = await self._send(port, load, 10 * in_flight, 0)
        for length in (warmup, seconds):
            count = max(10, round(result["values_per_s"] * length / in_flight)) * in_flight
            before, _ = self.usage()
            result = await self._send(port, load, count, length)
        after, memory = self.usage()
        return result | {"cpu_s": (after - before) / count * 100_000, "memory_mb": memory}


class Service(RedisPort):
    """Three nodes of ``paxos run``."""

    async def start(self) -> None:
        cluster = ",".join(f"{number}={address}" for number, address in addresses().items())
        self.ports = free_ports(NODES)
        for number, port in enumerate(self.ports, 1):
            arguments = (
                f"run --node-id {number} --cluster {cluster} --set redis.bind=127.0.0.1:{port} --until-stdin-ends"
            )
            await self.spawn(*arguments.split(), "--path", str(self.directory / str(number)))


class Redis(RedisPort):
    """One redis-server that syncs before it replies. It makes no snapshots, and does not rewrite its log."""

    async def start(self) -> None:
        self.ports, self.socket = free_ports(1), f"{self._sockets.name}/redis"
        await self.spawn(
            *("--bind", "127.0.0.1", "--port", str(self.ports[0]), "--dir", str(self.directory)),
            *("--appendonly", "yes", "--appendfsync", "always", "--auto-aof-rewrite-percentage", "0"),
            *("--save", "", "--logfile", str(self._output), "--unixsocket", self.socket),
        )
        await self._leader()
