"""The steps of docs/how-to/backup.md and redis.md that undo a mistake in a class, and in the Redis service."""

import copy
import re
import shlex
from pathlib import Path
from typing import Any

import pytest
import redis

import paxos
from commands import run
from nodes import DEADLINE, book
from paxos.offline import restore
from paxos.offline.backups.backup_reader import group_in_backup
from paxos.offline.backups.restore_group import restore_group
from ports import free_port
from process_cluster import wait_until
from sources import TOP
from sql_nodes import SqlNodes


def blocks(heading: str, page: str = "backup.md") -> list[str]:
    section = (TOP / "docs/how-to" / page).read_text().partition(f"## {heading}")[2]
    return re.findall(r"```\w+\n(.*?)```", section, re.DOTALL)[:2]


class Seats(paxos.Replicated):
    owners: paxos.Table[str, str]

    @paxos.command
    def book(self, seat: str, name: str) -> str:
        return self.owners.setdefault(seat, name)

    @paxos.command
    def clear(self) -> None:
        self.owners.clear()

    @paxos.query
    def owner(self, seat: str) -> str | None:
        return self.owners.get(seat)


def opened(path: Path, factory: Any = Seats, **options: Any) -> paxos.SyncNode:
    return paxos.SyncNode.open(
        path / "1", node_id=1, cluster=book(1), state_machine=factory, serve=f"unix:{path}/s", **options
    )


def lose_and_copy(node: paxos.SyncNode, path: Path) -> None:
    node.execute_many([Seats.book("1A", "Ada"), Seats.book("2B", "Bob")], timeout=DEADLINE)
    node.admin.backup(path / "before")
    node.execute_many([Seats.clear(), Seats.book("2B", "Later")], timeout=DEADLINE)
    with group_in_backup(path / "before", "") as source:
        restore_group(source, Seats, "old", at=f"unix:{path}/s")


@pytest.mark.long
def test_a_class_gets_its_rows_back_without_kinds(tmp_path: Path) -> None:
    with opened(tmp_path) as node:
        lose_and_copy(node, tmp_path)
        exec(blocks("I have deleted something")[1], {"client": node, "Seats": Seats})
        node.admin.backup(tmp_path / "after")
        with pytest.raises(paxos.ConfigError):
            node.create_group("empty", kind="")
    restore(tmp_path / "after", to=tmp_path / "new", nodes=[1], copy=False)
    for path in tmp_path, tmp_path / "new":
        with opened(path) as node:
            assert node.read_many([Seats.owner("1A"), Seats.owner("2B")], timeout=DEADLINE) == ["Ada", "Later"]
            assert node.group("old").read(Seats.owner("2B"), timeout=DEADLINE) == "Bob"


def test_a_copy_never_gets_the_live_data(tmp_path: Path) -> None:
    live = Seats()
    with pytest.raises(paxos.ConfigError, match=r"Seats\.owners is a table"):  # two objects would share it
        opened(tmp_path, lambda: copy.copy(live))
    with opened(tmp_path, lambda: live) as node:
        with pytest.raises(paxos.ChangeRefused, match="must make a new object"):
            lose_and_copy(node, tmp_path)
        assert node.read(Seats.owner("2B"), timeout=DEADLINE) == "Later"


class Shared(paxos.StateMachine):
    data = bytearray()

    def apply(self, instance: int, value: bytes) -> bytes:
        self.data[:] = value
        return b""

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        writer.write(bytes(self.data))

    def restore(self, reader: paxos.SnapshotReader) -> None:
        self.data[:] = reader.read()


def test_a_copy_runs_no_restore_that_might_reach_the_live_state(tmp_path: Path) -> None:
    with opened(tmp_path, Shared, mirror=False) as node:
        node.execute(b"old", timeout=DEADLINE)
        node.admin.backup(tmp_path / "before")
        node.execute(b"later", timeout=DEADLINE)
        with (
            group_in_backup(tmp_path / "before", "") as source,
            pytest.raises(paxos.ConfigError, match=r"own restore.*--kind"),
        ):
            restore_group(source, Shared, "old", at=f"unix:{tmp_path}/s")
        assert Shared.data == b"later"


@pytest.mark.long
def test_only_the_lost_keys_come_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def is_serving() -> bool:
        try:
            return live.dbsize() == 0
        except redis.RedisError:
            return False

    commands, program = blocks("Undo a deletion", "redis.md")
    port, far = free_port(), 1 << 42
    lost = {b"\xff": bytes(range(256)), b"\\xff": "ä\U000e0001".encode(), b"again": b""}
    with (
        SqlNodes(tmp_path, "--set=databases=shop", f"--set=redis.bind=127.0.0.{{node_id}}:{port}") as nodes,
        redis.Redis("127.0.0.1", port) as live,
    ):
        wait_until(is_serving, "the keys have their group")
        live.mset({**lost, b"unwanted": b"1"})
        live.rpush("list", b"\x80", b"b")
        live.pexpireat("list", far)
        live.delete("list", *lost)
        live.delete("unwanted")
        live.mset(later := {b"again": b"new", b"later": b"1"})
        (tmp_path / "node.toml").write_text(f'serve = "{nodes.address(1)}"')
        instance = 0
        for line in commands.splitlines():
            command, _, file = line.replace("81723", str(instance)).replace("81724", str(instance + 1)).partition(" > ")
            done = run(*shlex.split(command.removeprefix("sudo -u paxos paxos").replace("/etc/paxos", str(tmp_path))))
            assert done.returncode == 0, done.stderr
            instance = instance or int(done.stdout.partition(".")[0])
            (tmp_path / (file or "history")).write_text(done.stdout)
        monkeypatch.chdir(tmp_path)
        for _ in range(2):
            exec(program.replace("6379", str(port)), {})
        assert {key: live.get(key) for key in live.scan_iter(_type="string")} == lost | later
        assert (live.lrange("list", 0, -1), live.pexpiretime("list"), live.ttl(b"\xff")) == ([b"\x80", b"b"], far, -1)
