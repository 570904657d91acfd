"""No node serves a part of a snapshot, or a part of an instance, as if it were the whole (rules 16 and 56)."""

import io
import json
import shutil
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import paxos
from disk_machines import Table
from nodes import DEADLINE, book
from paxos.machine.statemachine import restore_whole
from paxos.testing import check_determinism
from process_cluster import wait_until

pytestmark = pytest.mark.slow

ROWS = [b"a", b"b", b"c"]


@dataclass
class Disk:
    """Stands for a database that outlives its node. ``fault`` says what goes wrong in a restore."""

    rows: list[bytes] = field(default_factory=list)
    last: int = -1
    fault: str = ""
    restores: int = 0


class InMemory(paxos.StateMachine):
    def __init__(self, disk: Disk) -> None:
        self.disk = Disk(fault=disk.fault)

    def apply_batch(self, instance: int, values: Sequence[bytes]) -> list[None]:
        self.disk.rows += values
        self.disk.last = instance
        return [None] * len(values)

    def read(self, query: None) -> list[bytes]:
        return list(self.disk.rows)

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        writer.write(b"".join(self.disk.rows))

    def restore(self, reader: paxos.SnapshotReader) -> None:
        disk = self.disk
        disk.restores += 1
        disk.last, disk.rows = self.paxos.instance, [reader.read(1)]
        if disk.fault == "raises":  # leaves the same files as a crash
            raise paxos.ConfigError("restore() has ended before the end of its snapshot")
        if disk.fault == "forgets":
            disk.last = 0
        if disk.fault != "returns":
            disk.rows += iter(partial(reader.read, 1), b"")


class WithLastApplied(InMemory):
    def __init__(self, disk: Disk) -> None:
        self.disk = disk

    def last_applied(self) -> int:
        return self.disk.last


class WithMarks(Table):
    def __init__(self, disk: Disk) -> None:
        super().__init__()
        self.disk = disk

    def restore(self, reader: paxos.SnapshotReader) -> None:
        if not self.disk.fault:
            super().restore(reader)


class Lone:
    """A stopped node whose group has a checkpoint with ROWS, and has lost its stored state."""

    def __init__(self, path: Path, cls: Any, name: str) -> None:
        self.path, self.cls, self.name, self.cluster, self.disk = path, cls, name, book(1), Disk()
        with self.open() as node:
            group = node.create_group(name, kind="rows", timeout=DEADLINE) if name else node
            group.execute_many(ROWS, timeout=DEADLINE)
            group.admin.checkpoint()
        self.disk = Disk()
        for folder in list(path.rglob("state")):
            shutil.rmtree(folder)

    def open(self) -> paxos.SyncNode:
        make = partial(self.cls, self.disk)
        code = {"kinds": {"rows": make}} if self.name else {"state_machine": make}
        return paxos.SyncNode.open(self.path, node_id=1, cluster=self.cluster, mirror=False, **code)

    def rows(self, **how: Any) -> Any:
        with self.open() as node:
            node.wait_ready(DEADLINE)
            group = node.group(self.name) if self.name else node
            if how:
                wait_until(lambda: group.status().state_machine_error, "the group fails")
            return group.read(None, timeout=DEADLINE, **how)


@pytest.mark.parametrize("name", ["", "shop"])
@pytest.mark.parametrize(
    ("cls", "fault"),
    [(InMemory, "returns"), (WithMarks, "returns"), (WithLastApplied, "returns"), (WithLastApplied, "raises")],
)
def test_a_part_of_a_snapshot_is_never_served(tmp_path: Path, cls: Any, fault: str, name: str) -> None:
    lone = Lone(tmp_path, cls, name)
    lone.disk.fault = fault
    for how in {}, {}, {"consistency": "stale"}:
        with pytest.raises(paxos.PaxosError, match="before the end of its snapshot"):
            lone.rows(**how)
    lone.disk.fault = ""
    assert lone.rows() == ROWS
    lone.disk.restores = 0
    assert (lone.rows(), lone.disk.restores) == (ROWS, 0), "a whole state is not restored again"


def test_a_restore_must_store_its_instance(tmp_path: Path) -> None:
    """Otherwise the next start would apply values twice."""
    lone = Lone(tmp_path, WithLastApplied, "")
    lone.disk.fault = "forgets"
    with pytest.raises(paxos.ConfigError, match=r"returns 0 after a restore.* store self\.paxos\.instance"):
        lone.rows()
    lone.disk.fault = ""
    assert lone.rows() == ROWS


def test_the_log_is_not_replayed_into_a_part_of_a_snapshot(tmp_path: Path) -> None:
    lone = Lone(tmp_path, WithLastApplied, "")
    lone.disk.fault = "returns"
    with pytest.raises(paxos.ConfigError):
        lone.rows()
    for manifest in tmp_path.glob("checkpoints/*.manifest"):
        manifest.unlink()
    with pytest.raises(paxos.PaxosError, match="Move its files to another place"):
        lone.rows()
    with lone.open() as node:
        assert node._runtime.first.applier.machines.last_loaded[0] == -1, (
            "even the earliest checkpoint would be restored"
        )
    assert lone.disk.rows == ROWS[:1]
    lone.disk = Disk()
    assert lone.rows() == lone.rows() == ROWS


def test_another_stored_state_does_not_prevent_the_new_restore(tmp_path: Path) -> None:
    disks = [Disk(), Disk()]
    machines = {0: lambda: WithLastApplied(disks[0]), 1: lambda: WithLastApplied(disks[1])}
    start = partial(paxos.SyncNode.open, tmp_path, node_id=1, cluster=book(1), state_machine=machines)
    with start() as node:
        for row in ROWS:
            node.execute(row, machine=0, timeout=DEADLINE)
        node.admin.checkpoint()
    disks[0] = Disk(fault="returns")
    with pytest.raises(paxos.ConfigError):
        start()
    disks[0].fault, disks[1].last = "", 0
    with start() as node:
        assert node.read(None, machine=0, timeout=DEADLINE) == ROWS


def test_the_check_of_determinism_finds_unread_bytes() -> None:
    with pytest.raises(paxos.ConfigError, match="before the end of its snapshot"):
        check_determinism(partial(InMemory, Disk(fault="returns")), ROWS * 20, hash_seeds=())


def test_the_advice_discards_the_rest() -> None:
    class Discarding(paxos.StateMachine):
        line = "pass"

        def restore(self, reader: paxos.SnapshotReader) -> None:
            exec(self.line)

    with pytest.raises(paxos.ConfigError, match=r"Discarding\.restore") as refusal:
        restore_whole(Discarding(), io.BytesIO(b"x"))
    Discarding.line = str(refusal.value).split("`")[1]
    restore_whole(Discarding(), io.BytesIO(bytes(3 << 20)))


def test_a_restore_may_close_its_reader() -> None:
    class Text(paxos.StateMachine):
        def restore(self, reader: Any) -> None:
            with io.TextIOWrapper(reader, "utf-8") as text:
                self.state = json.loads(text.readline())

    restore_whole(machine := Text(), io.BytesIO(b"[1]\n"))
    assert machine.state == [1]
    with pytest.raises(paxos.ConfigError, match="before the end"):
        restore_whole(Text(), io.BytesIO(b"[1]\n" * 100_000))


class ValueByValue(paxos.StateMachine):
    def apply(self, instance: int, value: bytes) -> None: ...

    def last_applied(self) -> int:
        return -1


@pytest.mark.parametrize("named", [False, True])
def test_a_class_that_would_store_half_an_instance_is_refused(tmp_path: Path, named: bool) -> None:
    code = {"kinds": {"rows": ValueByValue}} if named else {"state_machine": ValueByValue}
    with pytest.raises(paxos.ConfigError, match=r"has last_applied\(\).* skip the rest.* Define apply_batch"):
        paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), **code).close()
