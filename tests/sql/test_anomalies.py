"""No way to connect shows an anomaly of isolation. Martin Kleppmann's Hermitage describes them; the scenarios are our own.

SQLite is the checker: some serial order of the committed transactions must give the same rows, and leave the same table.
"""

import asyncio
import itertools
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import paxos.sql
from marks import nightly
from paxos.sql.file import READS
from process_cluster import DEADLINE, wait_until
from sql_nodes import SqlNodes
from sql_site import LONG_TURN_SECONDS, Site, in_child

START = """begin immediate; create table if not exists t (k primary key, n int); pragma user_version = 0;
    delete from t; insert into t values ('x', 1), ('y', 2); commit"""
SQL = {
    "get": "select n from t where k = ?",
    "put": "replace into t values (?, ?)",
    "above": "select * from t where n > ? order by k",
    "delete": "delete from t where n = ?",
    "version": "pragma user_version",
    "migrate": "pragma user_version = 1",
    "save": "savepoint s",
    "undo": "rollback to s",
}
#: A step names one of the transactions A, B and C, a statement, and its parameters.
SCENARIOS = {
    "G0": "A put x 3, B put x 4, B put y 4, A put y 3, A commit, B commit",
    "G1a": "A put x 3, B get x, A rollback, B commit",
    "G1b": "A put x 3, B get x, A put x 4, A commit, B commit",
    "G1c": "A put x 3, B put y 4, A get y, B get x, A commit, B commit",
    "OTV": "A put x 3, A put y 3, A commit, B put x 4, C get x, C get y, B put y 4, B commit, C commit",
    "PMP": "A above 8, B put z 9, B commit, A above 7, A commit",
    "PMP, write": "A above 8, B put z 9, B commit, A delete 9, A commit",
    "P4": "A get x, B get x, A put x 3, A commit, B put x 4, B commit",
    "P4, savepoint": "A get x, B save, B get x, B undo, A put x 3, A commit, B put x 4, B commit",
    "P4, header": "A version, B version, A migrate, A commit, B migrate, B commit",
    "G-single": "A get x, B put x 3, B put y 4, B commit, A get y, A commit",
    "G-single, write": "A get x, B put x 3, B put y 4, B commit, A delete 4, A commit",
    # Of three reads with the same statement, only the middle one is outdated.
    "G2-item": "A get y, B get y, B get x, B get z, A put x 3, A commit, B put y 4, B commit",
    "G2": "A above 8, B above 8, A put v 9, A commit, B put w 9, B commit",
    "G2, reader": "A above 0, B put y 4, B commit, C above 0, C commit, A put x 3, A commit",
}
#: Runs a statement, and returns its rows. For "begin", "commit" and "rollback", it makes the calls of its library.
Caller = Callable[[str, tuple[str, ...]], Any]


def of_sqlite3(db: sqlite3.Connection, begin: str = "begin") -> Caller:
    calls = {"begin": partial(db.execute, begin), "commit": db.commit, "rollback": db.rollback}
    return lambda sql, values: calls[sql]() if sql in calls else db.execute(sql, values).fetchall()


def by_sqlalchemy(db: Any, sql: str, values: tuple[str, ...]) -> Any:
    if sql in ("begin", "commit", "rollback"):
        return getattr(db, sql)()
    return result.all() if (result := db.exec_driver_sql(sql, values)).returns_rows else []


def by_django(db: Any, sql: str, values: tuple[str, ...]) -> Any:
    from django.db import connections, transaction

    connections["default"] = db
    if sql == "begin":
        return transaction.atomic().__enter__()
    if sql in ("commit", "rollback"):
        return db.in_atomic_block and transaction.atomic().__exit__(None if sql == "commit" else Exception, None, None)
    return db.cursor().execute(sql.replace("?", "%s"), values).fetchall()


def caller(way: str, address: str, stack: ExitStack) -> Caller:
    library, _, variant = way.partition(" ")
    # One thread plays all transactions, so a wait would be in vain.
    options = {"timeout": 0, "lock_timeout": LONG_TURN_SECONDS}
    if library == "connect":
        return of_sqlite3(stack.enter_context(closing(paxos.sql.connect(address, "shop", reads=variant, **options))))
    if library == "uri":
        return of_sqlite3(sqlite3.connect(paxos.sql.uri(address, "shop"), uri=True, timeout=0))
    if library == "redirect":
        paxos.sql.redirect(path := address.removeprefix("unix:") + ".db", address, "shop")
        return of_sqlite3(sqlite3.connect(path, timeout=0))
    if library == "Django":
        from django import conf, db, setup

        if not conf.settings.configured:
            conf.settings.configure()
            setup()
        settings = paxos.sql.django_settings(address, "shop", **options)
        return partial(by_django, db.ConnectionHandler({"default": settings})["default"])
    from sqlalchemy import create_engine
    from sqlalchemy.ext.asyncio import create_async_engine

    url = paxos.sql.sqlalchemy_url(address, "shop", **options)
    if library == "asyncio":
        run = stack.enter_context(asyncio.Runner()).run
        connection = run(create_async_engine(url, isolation_level=variant).connect().start())
        stack.callback(run, connection.invalidate())
        return lambda *step: run(connection.run_sync(by_sqlalchemy, *step))
    stack.callback((engine := create_engine(url, isolation_level=variant)).dispose)
    return partial(by_sqlalchemy, stack.enter_context(engine.connect()))


def play(name: str, callers: list[Caller], admins: list[sqlite3.Connection]) -> set[str]:
    """Plays a scenario, and checks it. Returns the transactions that were refused."""
    admins[0].executescript(START)
    for admin in admins:
        admin.execute("select * from t").fetchall()  # so a stale reader cannot see the previous scenario
    seen, committed, refused = {}, [], set()
    for who, word, *values in map(str.split, SCENARIOS[name].split(",")):
        call = callers["ABC".index(who)]
        if who in refused:
            continue
        try:
            if who not in seen:
                call("begin", ())
            rows = call(*(step := (SQL.get(word, word), tuple(values))))
        except Exception as error:  # each library has its own class
            if "database is locked" not in str(error):
                raise
            call("rollback", ())
            refused.add(who)
        else:
            if word == "commit":
                committed.append(seen[who])
            else:
                seen.setdefault(who, []).append((step, rows))
    last = [(step := (SQL["above"], (0,)), admins[0].execute(*step).fetchall())]
    for order in itertools.permutations(committed):
        with closing(sqlite3.connect(":memory:")) as db:
            db.executescript(START)
            if all(db.execute(*step).fetchall() == rows for step, rows in itertools.chain(*order, last)):
                return refused
    raise AssertionError(f"the anomaly {name}: no serial order explains {committed} and then {last}")


def play_all(way: str, addresses: list[str], folder: Path) -> None:
    with ExitStack() as stack, paxos.sql.request():
        callers = [caller(way, address, stack) for address in addresses]
        admins = [
            paxos.sql.connect(address, "shop", timeout=DEADLINE, lock_timeout=LONG_TURN_SECONDS)
            for address in addresses
        ]
        files = [sqlite3.connect(folder / "file.db", timeout=0) for _ in addresses]
        for db in admins + files:
            stack.enter_context(closing(db)).executescript("pragma synchronous=off; pragma journal_mode=wal")
        on_files = [of_sqlite3(db, "begin immediate" if "IMMEDIATE" in way else "begin") for db in files]
        for name in SCENARIOS:
            # To refuse everything would hide each anomaly. But a free write lock may still be at another node, so try again.
            wait_until(
                lambda name=name: play(name, callers, admins) == play(name, on_files, files),
                f"{name} has the same refusals as with a plain file",
            )


@pytest.mark.parametrize("name", SCENARIOS)
def test_each_scenario_shows_its_anomaly_without_isolation(name: str) -> None:
    with closing(sqlite3.connect(":memory:")) as shared, pytest.raises(AssertionError, match="no serial order"):
        play(name, [of_sqlite3(shared, begin="")] * 3, [shared])


@pytest.mark.parametrize("way", ["SQLAlchemy SERIALIZABLE", "asyncio SERIALIZABLE"])
def test_no_anomaly_at_one_node(site: Site, way: str) -> None:
    play_all(way, [site.address] * 3, site.path)


@pytest.fixture(scope="module")
def addresses(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[str]]:
    with SqlNodes(tmp_path_factory.mktemp("nodes"), "--set=databases=shop") as nodes:

        def set_lease(address: str) -> bool:
            with suppress(paxos.PaxosError), paxos.connect_sync(address) as client:  # only the leader takes the call
                return client.group("shop").admin.set_lease(0.5) is None
            return False

        addresses = [nodes.address(node) for node in nodes.cluster]
        wait_until(lambda: any(map(set_lease, addresses)), "the database has leases")
        yield addresses


WAYS = ["uri", "redirect", "Django IMMEDIATE", *(f"connect {reads}" for reads in sorted(READS))]
WAYS += [f"{library} {level}" for library in ("SQLAlchemy", "asyncio") for level in ("SERIALIZABLE", "IMMEDIATE")]


@pytest.mark.processes
@pytest.mark.parametrize("way", nightly(*WAYS))
def test_no_anomaly_at_three_nodes(addresses: list[str], way: str, tmp_path: Path) -> None:
    in_child(lambda: play_all(way, addresses, tmp_path))  # a redirection and the settings of Django are global
