"""Three nodes with tables, and three servers of PostgreSQL. Their clients run in this process, and use Unix sockets."""

import asyncio
from collections import Counter
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import asyncpg

import paxos
from harness import probes
from paxos.cli.bench import STEP_SECONDS, BenchFailed

from ..clusters import NODES, Harness
from ..loads import TPCC_CALLERS
from ..postgresql import PostgreSQL, syncs_statement
from .callers import Caller, call_tables, run_at_node
from .checks import Acknowledged, Audited
from .schema import AFTER_LOAD, AUDIT, TABLES, records
from .workload import Rows, Workload

POLL_SECONDS = 0.002


class OnTables(Harness):
    name = "this library"

    def __init__(self, command: Sequence[str], directory: Path) -> None:
        super().__init__(command, directory, typed=True, loop="uvloop")
        self._machine = Audited
        self._clients: dict[int, Any] = {}
        self.acknowledged = Acknowledged()

    async def start(self) -> None:
        await super().start()
        await self.callers()

    async def stop(self) -> None:
        try:
            for client in self._clients.values():
                await client.close()
        finally:
            await super().stop()

    async def callers(self, count: int = 1) -> list[Caller]:
        """The callers share one client of the present leader."""
        self._at = await self._leader()
        if self._at not in self._clients:
            self._clients[self._at] = await paxos.connect(self._address(self._at), timeout=STEP_SECONDS)
        return [partial(call_tables, self._clients[self._at])] * count

    async def load(self, table: str, rows: Rows) -> None:
        await self._clients[self._at].execute(Audited.load(table, rows), timeout=3 * STEP_SECONDS)

    async def end_load(self) -> None:
        """Makes the checkpoints now, which the import would otherwise cause during the windows."""
        await self.catch_up()
        await self._at_all(probes.checkpoint)

    async def run_at_leader(self, count: int, seconds: float, **workload: Any) -> dict[str, float]:
        leader = self._nodes[self._at]
        return await self.call(leader, seconds + STEP_SECONDS, run_at_node, count=count, seconds=seconds, **workload)

    async def _at_all(self, probe: Any, **arguments: object) -> list[Any]:
        return await asyncio.gather(
            *(self.call(node, 6 * STEP_SECONDS, probe, **arguments) for node in self._nodes.values())
        )

    async def _applied(self) -> list[int]:
        return [status["applied"] for status in await self._at_all(probes.status, names=["applied"])]

    async def catch_up(self) -> None:
        goal = max(applied := await self._applied())
        while min(applied) < goal:
            await asyncio.sleep(POLL_SECONDS)
            applied = await self._applied()

    async def counters(self) -> Counter[str]:
        total = sum(map(Counter, await self._at_all(probes.counters, groups=[])), Counter())
        return total + Counter(syncs=total["log_writes"] / NODES)

    async def audits(self, work: Workload) -> list[Any]:
        return [await self._clients[self._at].read(Audited.audit(*district)) for district in work.districts()]


async def call_procedure(connection: asyncpg.Connection, kind: str, arguments: Sequence[Any]) -> object:
    """One prepared statement in autocommit, so a transaction takes one round trip to the server."""
    values = list(arguments)
    if kind == "new_order":
        values[3:] = zip(*values[3], strict=True)
    elif at := {"payment": 4, "order_status": 2}.get(kind):  # the customer has a number or a name
        values[at : at + 1] = (values[at], None) if isinstance(values[at], int) else (None, values[at])
    places = ",".join(("$1", "$2", "$3", "$4", "$5", "$6", "$7")[: len(values)])
    try:
        return await connection.fetchval(f"select {kind}({places})", *values)
    except asyncpg.RaiseError:
        return None


class OnPostgreSQL(PostgreSQL):
    name = "PostgreSQL"
    #: All data fit into the buffers, and no checkpoint causes writes of whole pages. Each statement is planned once, and
    #: uses its index.
    settings = (
        *PostgreSQL.settings,
        *("shared_buffers=1GB", "checkpoint_timeout=1h", "jit=off", "plan_cache_mode=force_generic_plan"),
        *("random_page_cost=1.1", "enable_hashjoin=off", "enable_mergejoin=off", "enable_seqscan=off"),
    )

    def __init__(self, command: Sequence[str], directory: Path) -> None:
        super().__init__(command, directory)
        self._connections: list[asyncpg.Connection] = []
        self._standbys: list[asyncpg.Connection] = []
        self.acknowledged = Acknowledged()

    async def start(self) -> None:
        await super().start()
        connect = partial(asyncpg.connect, host=self._sockets.name, user="postgres")
        for port in 2, 3:
            self._standbys.append(await connect(port=port))
        for _ in range(max(TPCC_CALLERS["postgresql"])):
            self._connections.append(await connect(port=1))
        self._db = self._connections[0]
        self._version = self._db.get_server_version().major
        for name, columns in TABLES.items():  # room in each page lets an update leave the indexes alone
            await self._db.execute(f"create table {name} ({columns}) with (fillfactor=85)")
        await self._db.execute(Path(__file__).with_name("procedures.sql").read_text())
        for connection in self._connections:  # the driver must know the types that it meets in a record
            await connection.fetch("select null::placed[], null::shown[], null::int[], null::orders")

    async def stop(self) -> None:
        for connection in (*self._connections, *self._standbys):
            connection.terminate()
        await super().stop()

    async def callers(self, count: int = 1) -> list[Caller]:
        return [partial(call_procedure, connection) for connection in self._connections[:count]]

    async def load(self, table: str, rows: Rows) -> None:
        await self._db.copy_records_to_table(table, records=records(table, rows))

    async def end_load(self) -> None:
        await self._db.execute(AFTER_LOAD)
        await self._db.execute("vacuum")

    async def catch_up(self) -> None:
        goal = await self._db.fetchval("select pg_current_wal_flush_lsn()")
        for standby in self._standbys:
            while await standby.fetchval("select pg_last_wal_replay_lsn()") < goal:
                await asyncio.sleep(POLL_SECONDS)

    async def counters(self) -> Counter[str]:
        """Returns the syncs of the primary. Before version 15, a connection cannot be made to report them."""
        if self._version < 15:
            return Counter()
        for connection in self._connections:
            await connection.execute("select pg_stat_force_next_flush()")
        return Counter(syncs=int(await self._db.fetchval(syncs_statement(self._version))))

    async def audits(self, work: Workload) -> list[Any]:
        standbys = await self._db.fetchval("select count(*) from pg_stat_replication where sync_state = 'quorum'")
        if standbys != 2:
            raise BenchFailed(f"PostgreSQL has {standbys} standbys in its quorum, instead of 2")
        return await self._db.fetch(AUDIT)
