"""``paxos admin drop-data`` at a running node, and at a lone node that no longer starts (rule 90)."""

import io
import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import paxos
from commands import complaint, printed
from dropped_names import NAMES, Retired, Retyped, Shop
from nodes import DEADLINE, book
from paxos.offline import restore
from paxos.offline.backups.backup_reader import group_in_backup
from paxos.offline.backups.restore_group import restore_group

pytestmark = pytest.mark.slow


@contextmanager
def running(path: Path, code: type) -> Iterator[paxos.SyncNode]:
    with paxos.SyncNode.open(
        path / "data", node_id=1, cluster=book(1), state_machine=code, kinds={"shop": code}, serve=f"unix:{path}/s"
    ) as node:
        node.wait_ready(DEADLINE)
        yield node


def fill(node: paxos.SyncNode) -> None:
    node.execute(Shop.fill(3), timeout=DEADLINE)
    node.create_group("a", kind="shop", timeout=DEADLINE).execute(Shop.fill(1200), timeout=DEADLINE)


def test_the_command_shows_the_counts_and_asks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    at = "--at", f"unix:{tmp_path}/s"
    with running(tmp_path, Shop) as node:
        fill(node)
        assert "still has motto" in complaint(1, "admin", "drop-data", "motto", "--yes", *at)
    with running(tmp_path, Retired):
        assert "no member's schema has: Order.note, coupons" in printed(0, "status", *at)
        assert "needs the names" in complaint(2, "admin", "drop-data", "--yes", *at)
        monkeypatch.setattr(sys, "stdin", io.StringIO("n\ny\n"))
        assert "shop:Order.note  1,200   1" in printed(130, "admin", "drop-data", *at)
        assert "coupons" not in printed(0, "admin", "drop-data", "motto", "--yes", *at)
        assert "the values are deleted" in printed(0, "admin", "drop-data", *at)
        assert "nothing to drop" in printed(0, "admin", "drop-data", *at)
        assert "drop-data" not in printed(0, "status", *at)
        assert "--at" in complaint(1, "admin", "drop-data", "--path", tmp_path / "data")


def test_a_group_that_is_restored_later_keeps_its_values(tmp_path: Path) -> None:
    with running(tmp_path, Shop) as node:
        fill(node)
    with running(tmp_path, Retired) as node:
        node.admin.backup(tmp_path / "backup")
        node.admin.drop_data(node.admin.unused_data())
        with group_in_backup(tmp_path / "backup", "a") as source:
            restore_group(source, Retired, "old", at=f"unix:{tmp_path}/s")
        found = node.admin.unused_data()
        assert [each.values for each in found] == [1200, 1, 1]
        node.admin.drop_data(found[2:])
    with running(tmp_path, Shop) as node:
        assert node.group("old").read(Shop.seen(1), timeout=DEADLINE) == (1, "secret", 1, "")
        assert node.group("a").read(Shop.seen(1), timeout=DEADLINE) == (1, "", 0, "")


def test_the_command_in_the_refusal_gets_a_killed_lone_node_going(tmp_path: Path) -> None:
    env = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    killed = subprocess.run([sys.executable, __file__, tmp_path], env=env, timeout=DEADLINE, check=False)
    assert killed.returncode == -signal.SIGKILL
    with pytest.raises(paxos.SchemaDiffers) as refusal, running(tmp_path, Retyped):
        pass
    words = shlex.split(str(refusal.value).rpartition(": paxos ")[2])
    assert words[2:-2] == NAMES + [f"shop:{name}" for name in NAMES]
    assert "shop:Order.note  1,200   1" in printed(0, *words, "--yes")
    for expected in (2, 7, 0, 8), (2, 9, 0, 9):  # the second start drops nothing
        with running(tmp_path, Retyped) as node:
            for group in node, node.group("a"):
                assert group.read(Retyped.seen(2), timeout=DEADLINE) == expected
                group.execute(Retyped.mark(2), timeout=DEADLINE)


@pytest.mark.long
@pytest.mark.parametrize("recovers", [False, True])
def test_a_new_cluster_repeats_no_drop(tmp_path: Path, recovers: bool) -> None:
    with running(tmp_path, Shop) as node:
        fill(node)
    with running(tmp_path, Retired) as node:
        node.admin.drop_data(node.admin.unused_data())
    with running(tmp_path, Retyped) as node:
        node.group("a").execute(Retyped.mark(2), timeout=DEADLINE)
        node.admin.backup(tmp_path / "backup")
    if recovers:
        printed(
            0,
            "recover",
            tmp_path / "data",
            "--to",
            tmp_path / "new",
            "--nodes",
            "1",
            "--yes",
            "--copies",
            "--new-cluster",
        )
    else:
        restore(tmp_path / "backup", to=tmp_path / "new", nodes=[1], copy=False)
    (tmp_path / "new" / "1").rename(tmp_path / "new" / "data")
    with running(tmp_path / "new", Retyped) as node:
        assert node.admin.unused_data() == []
        assert node.group("a").read(Retyped.seen(2), timeout=DEADLINE) == (2, 9, 0, 9)


def test_the_old_code_finds_no_value_that_was_dropped_while_it_was_stopped(tmp_path: Path) -> None:
    with running(tmp_path, Shop) as node:
        fill(node)
    for name in "motto", "Order.note":
        printed(0, "admin", "drop-data", name, "--yes", "--path", tmp_path / "data")
    printed(0, "inspect", "verify", tmp_path / "data")
    with running(tmp_path, Shop) as node:
        assert node.read(Shop.seen(1), timeout=DEADLINE) == (1, "", 1, "")
        assert node.group("a").read(Shop.seen(1), timeout=DEADLINE) == (1, "secret", 1, "secret")


if __name__ == "__main__":
    with running(Path(sys.argv[1]), Shop) as doomed:
        fill(doomed)
        os.kill(os.getpid(), signal.SIGKILL)
