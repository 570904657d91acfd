"""The same work with the module ``sqlite3``, in one thread. The handle of a ``Site`` is a folder.

The peer gets and returns the same objects as the library. Where the library has concurrent callers, they share a commit.
"""

import contextlib
import sqlite3
from collections.abc import Callable, Iterable
from datetime import datetime
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID

from pydantic import TypeAdapter

from .catalog import CALLERS, CALLERS_IN_A_GROUP, LIST_CALLS, RANGE_ROWS
from .kinds import SHAPES
from .rows import POOL_ROWS, Member, Order, Status, customer, email, key_of, member, order
from .work import Site, Work

ORDERS = """
    create table if not exists orders (
        id integer primary key, customer text, total text, placed text, token text, status text, quantity int, note text
    );
    create index if not exists by_customer on orders (customer)
"""
REPLACE, SELECT = "replace into orders values (?, ?, ?, ?, ?, ?, ?, ?)", "select * from orders where id = ?"


def connect(file: Path) -> sqlite3.Connection:
    """Each commit is durable. The cache holds the whole file, as the library holds its rows in memory."""
    db = sqlite3.connect(file, isolation_level=None, check_same_thread=False)
    db.executescript("pragma journal_mode = wal; pragma synchronous = full; pragma cache_size = -1000000")
    return db


def _open(site: Site, name: str) -> sqlite3.Connection:
    return site.cleanup.enter_context(contextlib.closing(connect(site.handle / name)))


def _commit(db: sqlite3.Connection, statement: str, rows: Iterable[Any]) -> int:
    with db:
        db.execute("begin")
        return db.executemany(statement, rows).rowcount


def cells(key: int | None, row: Order) -> tuple[Any, ...]:
    return (
        key,
        row.customer,
        str(row.total),
        row.placed.isoformat(),
        str(row.token),
        row.status.name,
        row.quantity,
        row.note,
    )


def _order(found: tuple[Any, ...]) -> Order:
    _, name, total, placed, token, status, quantity, note = found
    return Order(name, Decimal(total), datetime.fromisoformat(placed), UUID(token), Status[status], quantity, note)


def fill(db: sqlite3.Connection, size: int) -> sqlite3.Connection:
    db.executescript(ORDERS)
    (count,) = db.execute("select count(*) from orders").fetchone()
    _commit(db, REPLACE, (cells(key, order(key)) for key in range(count, size)))
    return db


def _orders(site: Site) -> sqlite3.Connection:
    return fill(_open(site, "orders"), site.size)


def _in_lists(site: Site, length: int) -> Callable[[int], list[tuple[int, int]]]:
    """Returns a function that gives the keys of a step, each with an index into the pool."""
    return lambda number: [
        (key_of(at, site.size), at % POOL_ROWS) for at in range(number * length, (number + 1) * length)
    ]


# -- a table with an index


def write(site: Site) -> Work:
    db, pool = _orders(site), [order(number) for number in range(POOL_ROWS)]
    return Work(lambda number: db.execute(REPLACE, cells(key_of(number, site.size), pool[number % POOL_ROWS])))


def read(site: Site) -> Work:
    db = _orders(site)
    return Work(lambda number: _order(db.execute(SELECT, (key_of(number, site.size),)).fetchone()))


get_row = read


def execute_many(site: Site) -> Work:
    db, pool, keys = _orders(site), [order(number) for number in range(POOL_ROWS)], _in_lists(site, LIST_CALLS)
    return Work(lambda number: _commit(db, REPLACE, [cells(key, pool[at]) for key, at in keys(number)]), LIST_CALLS)


def read_many(site: Site) -> Work:
    db, keys = _orders(site), _in_lists(site, LIST_CALLS)

    def step(number: int) -> list[Order]:
        with db:
            db.execute("begin")
            return [_order(db.execute(SELECT, (key,)).fetchone()) for key, _ in keys(number)]

    return Work(step, LIST_CALLS)


def read_range(site: Site) -> Work:
    db, select = _orders(site), f"select * from orders where customer >= ? order by customer limit {RANGE_ROWS}"
    return Work(lambda number: [*map(_order, db.execute(select, (customer(key_of(number, site.size)),)))])


def scan(site: Site, name: str) -> Work:
    db, select = _orders(site), f"select * from orders order by {'id' if name == 'orders' else 'customer'}"
    return Work(lambda _: sum(1 for _ in map(_order, db.execute(select))), site.size)


def add_up(site: Site) -> Work:
    db = _orders(site)
    return Work(lambda _: db.execute("select count(*), sum(total) from orders").fetchone()[0], site.size)


def write_in_groups(site: Site) -> Work:
    """Each group is a file."""
    files = [fill(_open(site, f"tenant {number}"), 0) for number in range(site.size)]
    pool = [order(number) for number in range(POOL_ROWS)]

    def step(number: int) -> None:
        turn, at = divmod(number, site.size)
        calls = range(turn * CALLERS_IN_A_GROUP, (turn + 1) * CALLERS_IN_A_GROUP)
        _commit(files[at], REPLACE, [cells(each % LIST_CALLS, pool[each % POOL_ROWS]) for each in calls])

    return Work(step, CALLERS_IN_A_GROUP)


# -- the shapes of rows, which pydantic turns into JSON


class _Documents:
    def __init__(self, site: Site, shape: str) -> None:
        self.db, self.keys = _open(site, shape), _in_lists(site, CALLERS)
        self.pool = [SHAPES[shape](number) for number in range(POOL_ROWS)]
        self.adapter = TypeAdapter(type(self.pool[0]))
        self.db.execute("create table if not exists rows (id integer primary key, row blob)")
        (count,) = self.db.execute("select count(*) from rows").fetchone()
        self.put((key, self.pool[key % POOL_ROWS]) for key in range(count, site.size))

    def put(self, rows: Iterable[tuple[int, Any]]) -> None:
        _commit(self.db, "replace into rows values (?, ?)", ((key, self.adapter.dump_json(row)) for key, row in rows))

    def get(self, key: int) -> Any:
        return self.adapter.validate_json(self.db.execute("select row from rows where id = ?", (key,)).fetchone()[0])

    def changed(self, key: int) -> tuple[int, Any]:
        (row := self.get(key)).quantity += 1
        return key, row


def put(site: Site, shape: str) -> Work:
    rows = _Documents(site, shape)
    return Work(lambda number: rows.put((key, rows.pool[at]) for key, at in rows.keys(number)), CALLERS)


def get(site: Site, shape: str) -> Work:
    rows = _Documents(site, shape)
    return Work(lambda number: [rows.get(key) for key, _ in rows.keys(number)], CALLERS)


def change(site: Site, shape: str) -> Work:
    rows = _Documents(site, shape)
    return Work(lambda number: rows.put(rows.changed(key) for key, _ in rows.keys(number)), CALLERS)


# -- one transaction for many rows


def _add_members(db: sqlite3.Connection, members: list[Member], verb: str = "insert") -> int:
    rows = (
        (key, each.email, each.joined.isoformat(), str(each.balance), each.points) for key, each in enumerate(members)
    )
    return _commit(db, f"{verb} into members values (?, ?, ?, ?, ?)", rows)


def _club(site: Site) -> tuple[sqlite3.Connection, list[Member]]:
    db, members = _open(site, "club"), [member(number) for number in range(site.size)]
    db.execute(
        "create table if not exists members (id integer primary key, email text unique, joined, balance, points)"
    )
    _add_members(db, members, "replace")
    return db, members


def list_all(site: Site) -> Work:
    db, _ = _club(site)

    def step(_: int) -> int:
        found = db.execute("select email, joined, balance, points from members")
        return len(
            [Member(name, datetime.fromisoformat(at), Decimal(balance), points) for name, at, balance, points in found]
        )

    return Work(step, site.size)


def _reward(site: Site, column: str, value_of: Callable[[int], object]) -> Work:
    (db, _), values = _club(site), [(value_of(key_of(number, site.size)),) for number in range(site.size)]
    return Work(lambda _: _commit(db, f"update members set points = points + 1 where {column} = ?", values), site.size)


def reward_by_key(site: Site) -> Work:
    return _reward(site, "id", int)


def reward_by_email(site: Site) -> Work:
    return _reward(site, "email", email)


def add_all(site: Site, verb: str = "insert") -> Work:
    db, members = _club(site)
    return Work(lambda _: _add_members(db, members, verb), site.size, prepare=lambda: db.execute("delete from members"))


def add_new(site: Site) -> Work:
    return add_all(site, "insert or ignore")


# -- plain statements, which also run on a ``replicated`` database


def _database(site: Site, replicated: sqlite3.Connection | None) -> sqlite3.Connection:
    return fill(replicated or _open(site, "sql"), site.size)


def sql_insert(site: Site, replicated: sqlite3.Connection | None = None) -> Work:
    db, pool = _database(site, replicated), [cells(None, order(number)) for number in range(POOL_ROWS)]
    site.cleanup.callback(db.execute, "delete from orders where id >= ?", (site.size,))
    return Work(lambda number: db.execute(REPLACE.replace("replace", "insert"), pool[number % POOL_ROWS]))


def sql_select(site: Site, replicated: sqlite3.Connection | None = None) -> Work:
    db = _database(site, replicated)
    return Work(lambda number: db.execute(SELECT, (key_of(number, site.size),)).fetchall())


def sql_transaction(site: Site, replicated: sqlite3.Connection | None = None) -> Work:
    db = _database(site, replicated)

    def step(number: int) -> None:
        with db:
            db.execute("begin immediate")
            ((key, *_, quantity, _),) = db.execute(SELECT, (key_of(number, site.size),))
            db.execute("update orders set quantity = ? where id = ?", (quantity + 1, key))

    return Work(step)


def sql_scan(site: Site, replicated: sqlite3.Connection | None = None) -> Work:
    db = _database(site, replicated)
    return Work(lambda _: sum(1 for _ in db.execute("select * from orders")), site.size)
