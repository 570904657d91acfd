"""Three nodes of ``paxos run``, and three servers of PostgreSQL, each with worker processes.

Server *n* stands for machine *n*. The workers are dealt out to the machines, beginning with that of the leader or the primary.
"""

import asyncio
import ipaddress
import itertools
import json
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import asyncpg
from cryptography import x509

from harness import order_worker, orders, probes
from harness.load import percentile
from harness.slow_disk import Delays
from harness.worker import client_settings
from paxos.cli.bench import STEP_SECONDS, BenchFailed
from paxos.cli.demo_processes import free_ports
from paxos.offline.authority import Authority

from . import programs
from .clusters import NODES, Cluster, Harness
from .loads import FAR_ROUND_TRIP_US, WORKERS, Mix
from .postgresql import PostgreSQL, syncs_statement

FILL_SECONDS = 600
#: Half of the default election timeout, so the lease delays no election.
LEASE_SECONDS = 0.15
#: All servers of a cluster share one delay, which has this number.
DISK = 1
MACHINES = range(1, NODES + 1)
Process = asyncio.subprocess.Process


class WorkerCluster(Cluster):
    """Subclasses have the methods ``fill()``, ``use_network(network)`` and ``counters()``."""

    def __init__(self, command: Sequence[str], directory: Path, *, checkout: Path, rows: int, **options: Any) -> None:
        super().__init__(command, directory, **options)
        self._checkout, self._rows = checkout, rows
        self._delays = Delays(directory, [DISK])
        self.environment |= self._delays.settings[DISK]["environment"]
        #: The last one only runs the slow queries.
        self._workers: list[Process] = []

    async def _at(
        self, processes: Sequence[Process], function: Callable[..., object], **arguments: object
    ) -> list[Any]:
        return await asyncio.gather(*(self.call(each, FILL_SECONDS, function, **arguments) for each in processes))

    async def _add_distance(self, targets: Mapping[object, object]) -> None:
        """Starts a relay from each key to its value."""
        routes = map(str, itertools.chain(*targets.items()))
        relay = await self.spawn(str(FAR_ROUND_TRIP_US // 2), *routes, command=programs.distance())
        await self.result(relay, STEP_SECONDS)

    async def _replace_workers(self, first_machine: int, settings_on: Callable[[int], dict[str, Any]]) -> None:
        await asyncio.gather(*map(self.end, self._workers))
        command, _ = programs.harness(self._checkout, order_worker.__name__)
        machines = [(first_machine + at - 1) % NODES + 1 for at in range(WORKERS + 1)]
        self._workers = [await self.spawn(json.dumps(settings_on(each)), command=command) for each in machines]
        await asyncio.gather(*(self.result(worker, STEP_SECONDS) for worker in self._workers))

    async def _beside(self, mix: Mix, begin: float, end: float) -> int:
        """Does the other work of a window. Returns the number of its reads."""
        return await self.call(self._workers[-1], FILL_SECONDS, order_worker.run_reports, end=end) if mix.reports else 0

    async def window(self, mix: Mix, seconds: float, warmup: float) -> dict[str, float]:
        workers = self._workers[:WORKERS]
        await self._at(self._workers, order_worker.connect, tasks=mix.tasks, blocking=mix.blocking)
        counted, (used, _) = await self.counters(), self.usage()
        self._delays.set(DISK, mix.disk_delay_us)
        begin = time.monotonic() + warmup
        window = {"rows": self._rows, "begin": begin, "end": begin + seconds, "blocking": mix.blocking}
        load = {"tasks": mix.tasks, "share": mix.reads, "request_reads": mix.request_reads, "lease": mix.lease}
        beside = asyncio.ensure_future(self._beside(mix, begin, begin + seconds))
        found = await self._at(workers, order_worker.work, window=window, **load)
        took, other_reads = max(each["ended"] for each in found) - begin, await beside
        self._delays.set(DISK, 0)
        used = await self.rest() - used  # so no system gains by a replica that falls behind
        grown = await self.counters()
        grown.subtract(counted)

        reads, writes = (sorted(one for each in found for one in each[kind]) for kind in ("reads", "writes"))
        all_reads, all_writes = (sum(each[kind] for each in found) for kind in ("all_reads", "all_writes"))
        calls = all_reads + all_writes
        figures = {"values_per_s": (len(reads) + len(writes)) / took, "cpu_s": used / calls * 100_000}
        for kind, latencies in ("read", reads), ("write", writes):
            figures |= {f"{kind}_p{share}_ms": 1000 * percentile(latencies, share / 100) for share in (50, 99)}
        if grown["syncs"]:
            figures["syncs_per_value"] = grown["syncs"] / all_writes
        if grown["proposed_values"]:
            local = max(
                1 - grown["reads"] / (all_reads + other_reads), 0
            )  # the workers' own counts come a second later
            figures |= {
                "rtts_per_value": grown["rounds"] / grown["proposed_values"], "elections": grown["elections"],
                "messages_per_call": grown["frames_sent"] / calls, "local_share": local,
            }  # fmt: skip
        # The dynamic loader only warns if it cannot preload a library, and a server might find a way around the relay.
        if 1000 * figures["write_p50_ms"] < mix.disk_delay_us + FAR_ROUND_TRIP_US * (mix.network == "far"):
            raise BenchFailed(f"a write took only {figures['write_p50_ms']:.2f} ms, so the delay has no effect")
        return figures


class WorkerNodes(WorkerCluster, Harness):
    """Each worker knows all nodes, and its own comes first. ``_nodes`` has a client of each node, for an operator's calls."""

    def __init__(self, checkout: Path, directory: Path, rows: int) -> None:
        super().__init__(programs.harness(checkout)[0], directory, checkout=checkout, rows=rows, typed=True)
        ports = iter(free_ports(3 * NODES))
        self._ports, self._hidden_ports, self._tls_ports = ({n: next(ports) for n in MACHINES} for _ in range(3))
        self._network, self._has_leases = "near", False
        self._credentials: dict[str, str] = {}

    def _address(self, number: int) -> str:
        return f"127.0.0.1:{self._tls_ports[number]}" if self._network == "tls" else super()._address(number)

    def _seen_from(self, machine: int) -> dict[str, Any]:
        others = [self._address(other) + ".far" * (self._network == "far") for other in MACHINES if other != machine]
        return {"addresses": [self._address(machine), *others], **self._credentials}

    async def start(self) -> None:
        settings: dict[int, list[str]] = {number: [] for number in MACHINES}
        if self._network == "far":
            settings = {number: [f"bind=127.0.0.1:{port}"] for number, port in self._hidden_ports.items()}
            sockets = [self._address(number).removeprefix("unix:") for number in MACHINES]
            ports = {self._ports[number]: self._hidden_ports[number] for number in MACHINES}
            await self._add_distance(ports | {f"{path}.far": path for path in sockets})
        elif self._network == "tls":
            authority, host = (
                Authority(self.directory / "certificates"),
                x509.IPAddress(ipaddress.ip_address("127.0.0.1")),
            )
            folders = {number: authority.issue(number, 1, [host]) for number in MACHINES}
            settings = {number: [f"tls={folder}", f"access.tls={folder}"] for number, folder in folders.items()}
            self._credentials = {"tls_ca": str(folders[1] / "ca.crt")}
        cluster = ",".join(f"{number}=127.0.0.1:{port}" for number, port in self._ports.items())
        for number in MACHINES:
            await self.spawn(
                *f"run --app harness.orders:Orders --node-id {number} --cluster {cluster} --until-stdin-ends".split(),
                f"--path={self.directory / str(number)}",
                *(f"--set={each}" for each in (f"serve={self._address(number)}", *settings[number])),
                command=programs.harness(self._checkout, "paxos")[0],
            )
            self._nodes[number] = await self.spawn(
                client_settings(self._address(number), timeout=60, **self._credentials)
            )
        await asyncio.gather(*(self.result(each, 2 * STEP_SECONDS) for each in self._nodes.values()))
        await self._at([*self._nodes.values()], orders.catch_up)

    async def fill(self) -> None:
        await self.call(self._nodes[await self._leader()], FILL_SECONDS, orders.fill, rows=self._rows)
        await self._at([*self._nodes.values()], orders.checkpoint)  # which the import would otherwise cause in a window

    async def use_network(self, network: str) -> None:
        if network != self._network:
            await asyncio.gather(*map(self.end, [*self._processes]))
            self._network, self._workers = network, []
            await self.start()
        await self._replace_workers(await self._leader(), self._seen_from)

    async def counters(self) -> Counter[str]:
        total = sum(map(Counter, await self._at([*self._nodes.values()], probes.counters, groups=[])), Counter())
        return total + Counter(syncs=total["log_writes"] / NODES)

    async def _beside(self, mix: Mix, begin: float, end: float) -> int:
        """The nodes of a real cluster take turns with their checkpoints, too."""
        nodes = itertools.cycle(self._nodes.values())
        while mix.checkpoints and time.monotonic() < end:
            await self.call(next(nodes), FILL_SECONDS, orders.checkpoint)
        return await super()._beside(mix, begin, end)

    async def window(self, mix: Mix, seconds: float, warmup: float) -> dict[str, float]:
        if mix.lease != self._has_leases:
            self._has_leases, leader = mix.lease, self._nodes[await self._leader()]
            await self.call(leader, STEP_SECONDS, orders.share_lease, seconds=LEASE_SECONDS * mix.lease)
            await asyncio.sleep(LEASE_SECONDS)  # the old leases end, or the voters get theirs
        return await super().window(mix, seconds, warmup)


class WorkerPostgreSQL(WorkerCluster, PostgreSQL):
    """All statements go to the primary, because a standby may return old data."""

    #: The table fits into the buffers. No checkpoint follows its import, so the windows write no images of whole pages.
    settings = (*PostgreSQL.settings, "shared_buffers=1GB", "checkpoint_timeout=1h", "jit=off", "random_page_cost=1.1")

    def __init__(self, command: Sequence[str], directory: Path, rows: int) -> None:
        super().__init__(command, directory, checkout=programs.TOP, rows=rows)
        self._servers: list[asyncpg.Connection] = []

    async def start(self) -> None:
        await super().start()
        connect = partial(asyncpg.connect, host=self._sockets.name, user="postgres")
        self._servers = [await connect(port=number) for number in MACHINES]

    async def stop(self) -> None:
        for connection in self._servers:
            connection.terminate()
        await super().stop()

    async def fill(self) -> None:
        for statement in (
            "CREATE TABLE orders (key bigint PRIMARY KEY, customer int, item text, cents int, note text)",
            f"""INSERT INTO orders SELECT n * {orders.SCATTER_FACTOR} % {2**32}, n % {orders.CUSTOMERS}, 'tea', 5,
                '{orders.NOTE}' FROM generate_series(0::bigint, {self._rows - 1}) n""",
            "CREATE INDEX ON orders (customer)",
            "CREATE EXTENSION pg_prewarm",
            "VACUUM ANALYZE orders",
            "SELECT pg_prewarm(oid) FROM pg_class WHERE relname LIKE 'orders%'",
        ):
            await self._servers[0].execute(statement)

    async def use_network(self, network: str) -> None:
        primary, *standbys = self._servers
        sockets = others = self._sockets.name
        since = await primary.fetchval("SELECT '2000-01-01'::timestamptz")
        if network == "far":
            Path(others := f"{sockets}/far").mkdir()
            await self._add_distance({f"{others}/.s.PGSQL.1": f"{sockets}/.s.PGSQL.1"})
            since = await primary.fetchval("SELECT now()")
            for standby in standbys:
                await standby.execute(f"ALTER SYSTEM SET primary_conninfo = 'host={others} port=1 user=postgres'")
                await standby.execute("SELECT pg_reload_conf()")
        caught_up = """SELECT count(*) = 2 FROM pg_stat_replication
            WHERE sync_state = 'quorum' AND backend_start > $1 AND replay_lsn >= pg_current_wal_flush_lsn()"""
        async with asyncio.timeout(FILL_SECONDS):
            while not await primary.fetchval(caught_up, since):
                await asyncio.sleep(0.05)
        await self._replace_workers(1, lambda machine: {"sockets": sockets if machine == 1 else others})

    async def counters(self) -> Counter[str]:
        """Returns the syncs of the primary. Before version 15, a connection cannot be made to report them."""
        if (version := self._servers[0].get_server_version().major) < 15:
            return Counter()
        await self._at(self._workers, order_worker.execute, statement="SELECT pg_stat_force_next_flush()")
        return Counter(syncs=int(await self._servers[0].fetchval(syncs_statement(version))))
