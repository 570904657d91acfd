"""Databases are groups like all others: they are dropped, backed up and restored, and they move to new members."""

import contextlib
import os
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import paxos
import paxos.sql
from kv_certificates import certificate
from nodes import DEADLINE, PATIENT, book
from paxos.offline import restore
from paxos.offline.authority import Authority
from ports import free_port
from process_cluster import wait_until
from scraping import figure

pytestmark = pytest.mark.long


class Fleet:
    """Opens nodes and connections in this process, and closes them in the end."""

    def __init__(self, folder: Path, stack: contextlib.ExitStack) -> None:
        self.folder, self.stack = folder, stack
        self.nodes: dict[int, paxos.SyncNode] = {}

    def address(self, number: int) -> str:
        return f"unix:{self.folder}/{number}.sock"

    def open(self, number: int, cluster: dict[int, str], data: Path | None = None, **options: Any) -> paxos.SyncNode:
        options = {"serve": self.address(number), "kinds": {"sql": paxos.sql.Database}} | PATIENT | options
        node = paxos.SyncNode.open(data or self.folder / str(number), node_id=number, cluster=cluster, **options)
        self.nodes[number] = self.stack.enter_context(node)
        return node

    def bootstrap(self, cluster: dict[int, str], *names: str) -> None:
        for number in cluster.keys() - self.nodes.keys():
            self.open(number, cluster)
        self.nodes[1].wait_ready(DEADLINE)
        for name in names:
            self.nodes[1].create_group(name, kind="sql", timeout=DEADLINE)

    def connect(self, number: int, name: str, address: str = "", **options: Any) -> sqlite3.Connection:
        wait_until(lambda: name in [group.name for group in self.nodes[number].groups()], f"node {number} knows {name}")
        self.nodes[number].group(name).wait_ready(DEADLINE)
        db = paxos.sql.connect(address or self.address(number), name, timeout=DEADLINE, isolation_level=None, **options)
        return self.stack.enter_context(contextlib.closing(db))


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[Fleet]:
    with contextlib.ExitStack() as stack:
        try:
            yield Fleet(tmp_path, stack)
        finally:
            paxos.sql.disconnect()


def add(db: sqlite3.Connection, note: str) -> None:
    """Repeats the write, because a loaded machine may cause an election or end a turn."""

    def attempt() -> bool:
        with contextlib.suppress(paxos.sql.NotCommitted, paxos.sql.MayBeCommitted):
            db.execute("create table if not exists notes (note primary key)")
            return bool(db.execute("insert or ignore into notes values (?)", (note,)))
        return False

    wait_until(attempt, f"{note} is written")


def notes(db: sqlite3.Connection) -> list[str]:
    return [note for (note,) in db.execute("select note from notes order by rowid")]


def files_of(folder: Path, group: int) -> list[str]:
    paths = [os.path.join(above, name) for above, folders, names in os.walk(folder) for name in folders + names]
    return [path for path in paths if f"/group-{group}/" in f"{path}/" or f"/g{group}-" in path]


def test_one_of_ten_databases_is_dropped(fleet: Fleet) -> None:
    names = [f"shop{number}" for number in range(10)]
    fleet.bootstrap(book(), *names)
    connections = {name: fleet.connect(number % 3 + 1, name) for number, name in enumerate(names)}
    for name, db in connections.items():
        add(db, f"secret of {name}")
    ids = {group.name: group.id for group in fleet.nodes[1].groups()}
    idle, writing = connections.pop("shop4"), fleet.connect(1, "shop4")
    stale = fleet.connect(3, "shop4", reads="stale")
    wait_until(lambda: stale.execute("select * from sqlite_schema").fetchall(), "node 3 has the table")
    for node in fleet.nodes.values():
        node.group("shop4").admin.checkpoint()
    assert all(files_of(fleet.folder / str(number), ids["shop4"]) for number in fleet.nodes)
    writing.execute("begin immediate")
    writing.execute("insert into notes values ('too late')")
    connections["shop5"].execute("begin")
    assert notes(connections["shop5"]) == ["secret of shop5"]

    fleet.nodes[2].drop_group("shop4", timeout=DEADLINE)

    wait_until(lambda: not files_of(fleet.folder, ids["shop4"]), "the files of the dropped database are gone")
    with pytest.raises(paxos.sql.NotCommitted, match="shop4"):
        writing.execute("commit")
    connections["shop5"].execute("commit")
    for name, db in connections.items():
        add(db, "later")
        assert notes(fleet.connect(2, name)) == [f"secret of {name}", "later"]
    # A new database with the old name is another database. The old connections get neither of the two.
    fleet.nodes[2].create_group("shop4", kind="sql", timeout=DEADLINE)
    add(new := fleet.connect(2, "shop4"), "new")
    assert notes(new) == ["new"]
    for db in idle, writing, stale:
        with pytest.raises(sqlite3.OperationalError):
            notes(db)


def test_a_restored_database_has_the_writes_before_the_backup(fleet: Fleet) -> None:
    fleet.bootstrap(book(), "shop")
    add(db := fleet.connect(1, "shop"), "before")
    saved = db.serialize()
    db.execute("begin immediate")  # the new cluster must not wait for this writer for ever
    fleet.nodes[2].admin.backup(fleet.folder / "backup", timeout=DEADLINE)
    db.execute("rollback")
    add(db, "after")
    restore(fleet.folder / "backup", to=fleet.folder / "new", nodes=[7, 8], copy=False)
    cluster = dict(zip((7, 8), book(2).values(), strict=True))
    for number in cluster:
        fleet.open(number, cluster, fleet.folder / "new" / str(number))
    assert fleet.connect(7, "shop").serialize() == saved
    add(fleet.connect(8, "shop"), "new")
    assert notes(fleet.connect(7, "shop")) == ["before", "new"]
    assert notes(db) == ["before", "after"]


def test_a_new_member_gets_the_database_over_tls(fleet: Fleet) -> None:
    cluster, authority = book(4), Authority(fleet.folder / "certs")
    old = {number: cluster[number] for number in (1, 2, 3)}
    for number in old:
        fleet.open(number, old, tls=authority.issue(number, 1), tuning=paxos.Tuning(log_hold=0))
    fleet.bootstrap(old, "shop")
    db = fleet.connect(1, "shop")
    for number in range(10):
        add(db, f"{number}" * 100_000)
    for node in fleet.nodes.values():
        node.group("shop").admin.checkpoint()
    fleet.nodes.pop(3).close()
    fleet.nodes[1].admin.replace(3, 4, cluster[4], timeout=DEADLINE)
    fleet.open(4, {number: cluster[number] for number in (1, 2, 4)}, tls=authority.issue(4, 1))
    add(db, "meanwhile")
    wait_until(lambda: fleet.nodes[1].members().ids == (1, 2, 4), "node 4 has replaced node 3")
    wait_until(lambda: fleet.nodes[4].group("shop").status().votes, "node 4 votes in the database")
    expected = notes(db)
    fleet.nodes.pop(1).close()
    add(new := fleet.connect(4, "shop"), "with two nodes")
    assert notes(new) == [*expected, "with two nodes"]
    assert new.serialize() == fleet.connect(2, "shop").serialize()


def test_a_user_that_may_only_read_is_not_told_to_write_again(fleet: Fleet) -> None:
    address, cluster = f"127.0.0.1:{free_port()}", book(1)
    (acl := fleet.folder / "acl").write_text("user r on >p ~* +@read")
    fleet.open(1, cluster, serve=address, access=paxos.Access(acl_file=acl))
    fleet.bootstrap(cluster, "shop")
    db = fleet.connect(1, "shop", address, user="r", password="p")
    for _ in range(2):
        with pytest.raises(sqlite3.DatabaseError, match="lacks the right") as denied:
            db.execute("create table mine(x)")
        assert (denied.type, denied.value.sqlite_errorname) == (sqlite3.DatabaseError, "SQLITE_AUTH")
        assert db.execute("select * from sqlite_master where name = 'mine'").fetchall() == []


def test_a_caller_logs_in_over_tls_and_the_metrics_count_its_commits(fleet: Fleet) -> None:
    address, metrics, cluster = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}", book(1)
    authority, _ = certificate(fleet.folder / "tls")
    (password := fleet.folder / "password").write_text("open sesame")
    fleet.open(
        1,
        cluster,
        serve=address,
        access=paxos.Access(tls=fleet.folder / "tls", password_file=password),
        metrics=metrics,
    )
    fleet.bootstrap(cluster, "shop")
    db = fleet.connect(1, "shop", address, tls_ca=authority, password="open sesame")
    with pytest.raises(sqlite3.DatabaseError, match="password") as denied:
        fleet.connect(1, "shop", address, tls_ca=authority, password="wrong")
    assert (denied.type, denied.value.sqlite_errorname) == (sqlite3.DatabaseError, "SQLITE_AUTH")
    for number in range(5):
        add(db, str(number))
    assert notes(db) == list("01234")
    applied = fleet.nodes[1].group("shop").status().applied
    assert applied > 5
    wait_until(lambda: figure(metrics, "applied_instances", group="shop") >= applied, "the metrics have the commits")


def test_a_new_cluster_at_the_same_address_is_refused_until_disconnect(fleet: Fleet) -> None:
    cluster = {1: f"127.0.0.1:{free_port()}"}
    fleet.bootstrap(cluster, "shop")
    add(fleet.connect(1, "shop"), "old")
    fleet.nodes.pop(1).close()
    fleet.open(1, cluster, fleet.folder / "new")
    fleet.bootstrap(cluster, "shop")
    with pytest.raises(paxos.sql.Unavailable, match=r"call paxos\.sql\.disconnect\(\) and connect again"):
        notes(fleet.connect(1, "shop"))
    paxos.sql.disconnect()
    add(db := fleet.connect(1, "shop"), "new")
    assert notes(db) == ["new"]
