"""A database stays within its quota, and within the room of the nodes."""

import sqlite3
from types import SimpleNamespace as Fake
from typing import Any

import pytest

import paxos
from bare_database import Bare, Stage, page
from nodes import DEADLINE
from paxos.group.checkpoints.schedule import CheckpointPolicy
from paxos.group.tasks.messages import SpaceLeft
from paxos.node.status.disk_capacity import RESERVE_BYTES, DiskCapacity
from paxos.sql.protocol import PAGE_BYTES, ZEROS, WriteOutcome, following, pack
from process_cluster import wait_until
from sql_site import Site

pytestmark = pytest.mark.slow

MIB = 1 << 20


def refused(db: sqlite3.Connection, size: int, times: int = 1) -> None:
    with pytest.raises(sqlite3.OperationalError, match=r"^database or disk is full") as caught:
        db.executemany("insert into t values (randomblob(?))", [(size,)] * times)
    assert (caught.value.sqlite_errorcode, caught.value.sqlite_errorname) == (sqlite3.SQLITE_FULL, "SQLITE_FULL")


@pytest.mark.parametrize("limit", ["quota", "disk"])
def test_a_full_database_refuses_to_grow_but_can_shrink(site: Site, limit: str) -> None:
    db, group = site.connect(), site.node.group("shop")
    foreign = site.closing(sqlite3.connect(site.uri(), uri=True, isolation_level=None))
    db.executescript("pragma secure_delete=on; create table t (x)")
    if limit == "quota":
        group.admin.set_quota(MIB, timeout=DEADLINE)
    else:
        site.patch.setattr(DiskCapacity, "_own", lambda room: SpaceLeft(max(MIB - room._stored()[0], 0), 2 * MIB))
    before = group.status().log_bytes
    for each in db, foreign:
        refused(each, MIB)
        assert each.execute("select count(*) from t").fetchall() == [(0,)]
    assert group.status().log_bytes < before + MIB // 8
    refused(foreign, 50_000, times=30)
    assert 0.9 * MIB < site.write_lock().size * PAGE_BYTES <= 1.25 * MIB
    group.admin.set_quota(1, timeout=DEADLINE)
    db.executescript("delete from t where rowid > 10; insert into t values (zeroblob(50000)); vacuum; drop table t")
    assert foreign.execute("pragma integrity_check").fetchall() == [("ok",)]


@pytest.mark.long
def test_an_alarm_comes_before_the_refusal_which_names_the_size(site: Site) -> None:
    site.patch.setattr("paxos.node.status.disk_capacity.largest_states", lambda *_: 5 * MIB // 2)
    (db := site.connect()).execute("create table t as select zeroblob(2100000) x")
    wait_until(lambda: "state-warning" in site.node.status().alarms, "the node warns")
    db.execute("insert into t values (zeroblob(300000))")
    with pytest.raises(paxos.sql.NotCommitted, match="can have about 2 MiB, because most of a volume is reserved"):
        db.execute("insert into t values (zeroblob(300000))")


def test_an_upload_ends_when_others_take_its_room(site: Site) -> None:
    db = site.connect()
    db.execute("create table t (x)")
    site.patch.setattr(DiskCapacity, "_own", lambda room: SpaceLeft(9 * MIB * (room._stored()[0] < MIB // 2), 9 * MIB))
    refused(db, 2 * MIB)
    db.execute("insert into t values (1)")


def test_the_last_room_is_for_deletions(site: Site) -> None:
    db = site.connect()
    db.executescript("pragma secure_delete=on; create table t as select randomblob(900000) x")
    site.patch.setattr(DiskCapacity, "_own", lambda _: SpaceLeft(0, MIB))
    with pytest.raises(paxos.sql.NotCommitted, match="has yet to rewrite"):
        db.execute("update t set x = randomblob(length(x))")
    db.execute("drop table t")


def test_a_small_commit_does_not_ask_for_room(stage: Stage) -> None:
    db = stage.connect()
    db.executescript("create table t (x); insert into t values (zeroblob(50000))")
    assert "status" not in stage.sent()
    for statement in "insert into t values (zeroblob(300000))", "update t set x = randomblob(length(x))":
        db.execute(statement)
        assert "status" in stage.sent()


def test_the_nodes_enforce_the_quota(bare: Bare) -> None:
    bare.machine.paxos.quota = 3 * PAGE_BYTES
    assert bare.write({2: page(2), 3: page(3)}, 4) is WriteOutcome.OVER_QUOTA
    assert bare.write({2: page(2)}, 3) is WriteOutcome.DONE
    onto = bare.run("take", 1, 2.0).base
    for number, outcome in (3, WriteOutcome.DONE), (4, WriteOutcome.OVER_QUOTA):
        packed = pack([(number, ZEROS, page(number))])
        assert bare.run("write", 1, onto, packed, None, True)[0] == outcome
        onto = following(onto, packed, None)
    assert bare.machine.stored_bytes() == 3 * PAGE_BYTES


def test_a_checkpoint_has_the_quota(site: Site) -> None:
    admin = site.node.group("shop").admin
    with pytest.raises(paxos.ConfigError, match="not -1"):
        admin.set_quota(-1)
    admin.set_quota(4 * PAGE_BYTES, timeout=DEADLINE)
    admin.checkpoint()
    site.node.close()
    site.start()
    (db := site.connect()).execute("create table t (x)")
    refused(db, 4 * PAGE_BYTES)


def test_the_room_of_a_majority_counts() -> None:
    up, size = {2: True, 3: True}, 10 * MIB
    group: Any = Fake(
        engine=Fake(node=Fake(now=lambda: 0, log_used=lambda: 0, peers=lambda: up)),
        peers=Fake(on=lambda *_: None),
        applier=Fake(marked=True),
        checkpoints=Fake(stored_bytes=lambda: size, retention=Fake(checkpoint_sender=Fake(stored=20 * MIB))),
        members=Fake(now=Fake(voters=(1, 2, 3))),
    )
    room = DiskCapacity({0: group}, CheckpointPolicy(1 << 30), lambda: RESERVE_BYTES + 570 * MIB)
    assert room.of(group) == (90 * MIB, 317 * MIB)
    assert (room.has_states, *room.limit()) == (True, 10 * MIB, 100 * MIB)
    room._note(2, SpaceLeft(0, 0))
    room._note(3, SpaceLeft(50 * MIB, 60 * MIB))
    size += MIB
    assert room.of(group) == (49 * MIB, 60 * MIB)
    up[3] = False
    assert room.of(group) == (0, 0)
