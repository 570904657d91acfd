"""The features of the command line. Each function takes the ``Programs``, and returns our ``Run`` and that of the peer."""

import contextlib
import csv
import sys
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, fields
from functools import cached_property
from pathlib import Path

from paxos.cli.bench import BenchFailed

from .. import programs
from . import bare_click, with_sqlite
from .meter import Meter
from .rows import Order, order
from .servers import LEADER_ID, PAXOS, Nodes, Peer, Side
from .shop import NEXT_RELEASE, Shop
from .with_library import LONG_SECONDS

OUR_SCRIPT = """
import paxos, sys
from peers.features.rows import order
from peers.features.shop import Shop
with paxos.connect_sync(sys.argv[1]) as client:
    client.execute(Shop.put(0, order(0)))
"""
REDIS_SCRIPT = """
import dataclasses, json, redis, sys
from peers.features.rows import order
redis.Redis(unix_socket_path=sys.argv[1]).set("order 0", json.dumps(dataclasses.asdict(order(0)), default=str))
"""


async def _nothing() -> None:
    pass


@dataclass
class Run:
    """Only ``timed`` counts. It may return the number of its items. ``groups`` are the named groups that it uses."""

    timed: Callable[[Meter], Awaitable[int | None]]
    before: Callable[[], Awaitable[None]] = _nothing
    after: Callable[[], Awaitable[None]] = _nothing
    groups: Sequence[str] = ()
    can_repeat: bool = True


@dataclass
class Programs:
    """The nodes have a table of ``size`` orders."""

    nodes: Nodes
    peer: Peer
    size: int

    @cached_property
    def database(self) -> Path:
        """A file of SQLite with the same orders."""
        with contextlib.closing(with_sqlite.connect(file := self.peer.directory / "orders")) as db:
            with_sqlite.fill(db, self.size)
        return file

    @cached_property
    def csv_file(self) -> Path:
        with (file := self.peer.directory / "orders.csv").open("w", newline="", encoding="utf-8") as text:
            rows = csv.writer(text)
            rows.writerow(["id", *(each.name for each in fields(Order))])
            rows.writerows(with_sqlite.cells(key, order(key)) for key in range(self.size))
        return file

    def paxos(self, *arguments: object, makes: Path | None = None) -> Run:
        return _program(self.nodes, *PAXOS, *arguments, "-c", self.nodes.settings(), makes=makes)

    def sqlite(self, *arguments: object, makes: Path | None = None) -> Run:
        return _program(self.peer, programs.sqlite_program(), "-bail", *arguments, makes=makes)

    def click(self) -> Run:
        return _program(self.peer, sys.executable, "-m", bare_click.__name__, "--help")


def _program(side: Side, *command: object, makes: Path | None = None) -> Run:
    async def remove_file() -> None:
        if makes is not None:
            makes.unlink(missing_ok=True)

    return Run(lambda meter: side.run(meter, *command), remove_file)


def show_help(at: Programs) -> tuple[Run, Run]:
    return _program(at.nodes, *PAXOS, "--help"), at.click()


def status(at: Programs) -> tuple[Run, Run]:
    return at.paxos("status"), at.click()


def script(at: Programs) -> tuple[Run, Run]:
    ours = _program(at.nodes, sys.executable, "-c", OUR_SCRIPT, at.nodes.address())
    return ours, _program(at.peer, sys.executable, "-c", REDIS_SCRIPT, at.peer.redis.socket)


def export(at: Programs, suffix: str) -> tuple[Run, Run]:
    ours, theirs = at.nodes.directory / f"orders.{suffix}", at.peer.directory / "orders.json"
    as_json = at.sqlite(at.database, ".mode json", f".once '{theirs}'", "select * from orders", makes=theirs)
    return at.paxos("export", ours, makes=ours), as_json


def backup(at: Programs) -> tuple[Run, Run]:
    ours, theirs = at.nodes.directory / "backup.paxos", at.peer.directory / "backup"
    return at.paxos("backup", "create", ours, makes=ours), at.sqlite(at.database, f".backup '{theirs}'", makes=theirs)


def load(at: Programs, suffix: str) -> tuple[Run, Run]:
    """Each run fills a new group."""
    exported, theirs = at.nodes.directory / "orders.jsonl", at.peer.directory / "imported"
    source = [at.csv_file, "orders", "--key", "id"] if suffix == "csv" else [exported]

    async def before() -> None:
        if suffix == "jsonl" and not exported.exists():
            await at.paxos("export", exported).timed(Meter([]))
        await at.nodes.client.create_group("copy", kind="shop", timeout=LONG_SECONDS)
        await Meter(at.nodes.pids()).settle()

    async def check_and_drop() -> None:
        copy, last = at.nodes.client.group("copy"), at.size - 1
        if (
            await copy.tables(Shop).count("orders") != at.size
            or (await copy.read(Shop.get(last))).token != order(last).token
        ):
            raise BenchFailed(f"the import of {source[0]} has not loaded its rows")
        await at.nodes.client.drop_group("copy", timeout=LONG_SECONDS)

    ours = Run(at.paxos("import", *source, "--group", "copy").timed, before, check_and_drop, ("copy",))
    return ours, at.sqlite(theirs, with_sqlite.ORDERS, f".import --csv --skip 1 '{at.csv_file}' orders", makes=theirs)


def _restart(nodes: Nodes, **variables: str) -> Run:
    async def before() -> None:
        await nodes.stop_node(LEADER_ID)
        nodes.environment |= variables

    async def timed(meter: Meter) -> None:
        meter.add(await nodes.start_node(LEADER_ID))
        await nodes.wait_ready(LEADER_ID)

    return Run(timed, before, can_repeat=not variables)


def restart(at: Programs) -> tuple[Run, Run]:
    return _restart(at.nodes), at.sqlite(at.database, "select * from orders where id = 0")


def new_index(at: Programs) -> tuple[Run, Run]:
    theirs = at.sqlite(at.database, "create index by_time on orders (placed)")
    theirs.before = lambda: at.sqlite(at.database, "drop index if exists by_time").timed(Meter([]))
    return _restart(at.nodes, **{NEXT_RELEASE: "1"}), theirs
