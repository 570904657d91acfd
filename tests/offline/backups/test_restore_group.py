"""One group comes back under a new name, on real nodes (rule 73)."""

import json
import logging
import os
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

import paxos
import paxos.sql
from backups import SMALL
from banks import Bank
from commands import run
from disk_machines import Table
from mirror_machines import Bare
from nodes import DEADLINE, book
from paxos.group.life_cycle.group_state import GroupState
from paxos.kv.machine import KvStateMachine
from paxos.kv.values import OP_GET, encode_key, encode_set
from paxos.offline import Recovery, make_cluster, restore, verify
from paxos.offline.backups.backup_reader import group_in_backup
from paxos.offline.backups.restore_group import restore_group
from paxos.offline.replay import StoredGroup
from paxos.offline.stopped_node import StoppedNode
from process_cluster import wait_until
from sql_nodes import SqlNodes

pytestmark = pytest.mark.slow

KINDS: dict[str, Any] = {"bank": Bank, "files": Table, "redis": KvStateMachine, "bare": Bare}


@contextmanager
def running(path: Path, count: int = 1) -> Iterator[paxos.SyncNode]:
    with all_running(path, count) as nodes:
        yield nodes[0]


@contextmanager
def all_running(path: Path, count: int) -> Iterator[list[paxos.SyncNode]]:
    addresses = book(count)
    path.mkdir(exist_ok=True)
    with ExitStack() as stack:
        nodes = [
            stack.enter_context(
                paxos.SyncNode.open(
                    path / str(i), node_id=i, cluster=addresses, kinds=KINDS, serve=f"unix:{path}/{i}.sock", **SMALL
                )
            )
            for i in addresses
        ]
        yield nodes


def test_a_restored_group_survives_restarts_backups_and_recoveries(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def meanwhile(what: str, done: int, of: int) -> None:
        if what == "sending the checkpoint" and done == 1:
            node.admin.backup(tmp_path / "during")

    caplog.set_level(logging.INFO, "paxos")
    with running(tmp_path) as node:
        node.create_group("old", kind="bank", timeout=DEADLINE).execute(Bank.deposit(7), timeout=DEADLINE)
        node.admin.backup(tmp_path / "before")
        node.drop_group("old", timeout=DEADLINE)
        with group_in_backup(tmp_path / "before", "old", meanwhile) as source:
            restore_group(source, Bank, "new", at=f"unix:{tmp_path}/1.sock")
        assert node.group("new").execute(Bank.deposit(1), timeout=DEADLINE) == 8
        node.admin.backup(tmp_path / "after")
    assert "BEGINRESTORE" in caplog.text
    assert "SEEDPIECE" not in caplog.text
    assert verify(tmp_path / "1").good
    restore(tmp_path / "during", to=tmp_path / "a", nodes=[1], copy=False)
    restore(tmp_path / "during", tmp_path / "after", to=tmp_path / "b", nodes=[1], copy=False)
    with Recovery([tmp_path / "1"], copies=True) as recovery:
        make_cluster(recovery, tmp_path / "c", [1])
    for folder in ("", "a", "b", "c"):
        with running(tmp_path / folder) as node:
            node.wait_ready(timeout=DEADLINE)
            found = {info.name: node.group(info.name).read(Bank.balance(), timeout=DEADLINE) for info in node.groups()}
            assert found == ({} if folder == "a" else {"new": 8})


@pytest.mark.long
def test_a_stopped_node_of_another_cluster_gives_each_kind_of_state(tmp_path: Path) -> None:
    with running(tmp_path / "a") as node:
        groups = {kind: node.create_group(kind, kind=kind, timeout=DEADLINE) for kind in KINDS}
        groups["bank"].execute(Bank.deposit(7), timeout=DEADLINE)
        groups["files"].execute(b"row", timeout=DEADLINE)
        groups["redis"].execute(encode_set(b"key", b"value", 0), timeout=DEADLINE)
        queries: dict[str, Any] = {"bank": Bank.balance(), "files": None, "redis": encode_key(OP_GET, b"key")}
        states = {kind: groups[kind].read(query, timeout=DEADLINE) for kind, query in queries.items()}
    at = f"unix:{tmp_path}/b/2.sock"
    with running(tmp_path / "b", 3), StoppedNode(tmp_path / "a" / "1") as stopped:
        with pytest.raises(paxos.ConfigError, match="snapshot"):
            restore_group(StoredGroup(stopped, "bare"), Bare, "bare", at=at)
        for kind in queries:
            restore_group(StoredGroup(stopped, kind), KINDS[kind], kind, at=at)
    with running(tmp_path / "b", 3) as node:
        assert {kind: node.group(kind).read(query, timeout=DEADLINE) for kind, query in queries.items()} == states


@pytest.mark.long
def test_a_node_that_has_missed_the_seed_gives_no_empty_group(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def meanwhile(what: str, done: int, of: int) -> None:
        if what == "sending the checkpoint" and done == 1:
            groups = nodes[2]._calls.runtime.groups.running  # type: ignore[attr-defined]
            with monkeypatch.context() as patch:
                allow = GroupState.await_initial_checkpoint
                patch.setattr(GroupState, "await_initial_checkpoint", lambda state, _: allow(state, False))
                wait_until(lambda: 3 in groups and groups[3].applied >= 0, "node 3 has an instance of the empty group")
            groups[3].fetcher._may_fetch = lambda: False

    def interrupt(what: str, done: int, of: int) -> None:
        if what == "sending the checkpoint":
            raise KeyboardInterrupt

    at = f"unix:{tmp_path}/1.sock"
    with all_running(tmp_path, 3) as nodes:
        nodes[0].create_group("old", kind="files", timeout=DEADLINE).execute(b"row", timeout=DEADLINE)
        nodes[0].admin.backup(tmp_path / "backup")
        with group_in_backup(tmp_path / "backup", "old", interrupt) as source, pytest.raises(KeyboardInterrupt):
            restore_group(source, Table, "new", at=at)
        with group_in_backup(tmp_path / "backup", "old", meanwhile) as source:
            restore_group(source, Table, "new", at=at)
        wait_until(lambda: len(nodes[2].groups()) == 2, "node 3 knows that the restore has ended")
    with Recovery([tmp_path / "3"]) as recovery:
        assert [group.name for group in recovery.report.lost_groups] == ["new"]
    with Recovery([tmp_path / "3", tmp_path / "2"], copies=True) as recovery:
        make_cluster(recovery, tmp_path / "recovered", [1])
    for folder, count in (("recovered", 1), ("", 3)):
        with all_running(tmp_path / folder, count) as nodes:
            assert nodes[-1].group("new").read(None, timeout=DEADLINE) == [b"row"]


@pytest.mark.long
def test_the_command_brings_back_deleted_rows(tmp_path: Path) -> None:
    rows = [(os.urandom(100_000),) for _ in range(40)]
    with SqlNodes(tmp_path, "--set=databases=shop") as nodes, paxos.connect_sync(nodes.address(1)) as client:
        with closing(paxos.sql.connect(nodes.address(1), "shop")) as shop:
            shop.execute("CREATE TABLE t(x)")
            shop.executemany("INSERT INTO t VALUES(?)", rows)
            shop.commit()
            before = str(client.groups()[0].instance)
            shop.execute("DELETE FROM t")
            shop.commit()
        nodes.kill(3)
        command = "backup", "restore", "--at", nodes.address(1), "--group", "shop", "--as", "old", "--before", before
        ended = run(*command, "--json")
        assert ended.returncode == 0, ended.stderr
        assert json.loads(ended.stdout)["instances"] == int(before)
        assert "overwrites nothing" in run(*command).stderr
        nodes.start(3)
        for node in (3, 2, 1):
            with closing(paxos.sql.connect(nodes.address(node), "old", timeout=DEADLINE)) as old:
                assert old.execute("SELECT x FROM t").fetchall() == rows
                rows.append((b"later",))
                old.execute("INSERT INTO t VALUES(?)", rows[-1])
                old.commit()
        ended = run("backup", "restore", "--at", nodes.address(1), "--group", "old", "--as", "again")
        assert "paxos admin resume --group again" in ended.stdout, ended.stderr
        assert run("admin", "resume", "--at", nodes.address(1), "--group", "again").returncode == 0
