"""A node of a service that writes to itself until it is killed: ``python ledger.py FOLDER NODE``. cluster.py runs three of them.
``python ledger.py FOLDER NODE worker`` is a process that only has a client. With the node 0, it has all addresses.

This program stands for the code of a user, and runs on the release of each format. So change nothing in its classes, and use
only names that format 10 had. Each *writer* counts upwards, and appends each acknowledged number to a file of its own.
"""

import itertools
import json
import operator
import os
import signal
import sqlite3
import sys
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Any

import paxos
import paxos.sql

DEADLINE = 60.0
TRANSIENT = paxos.NotAvailable, paxos.OutcomeUnknown, paxos.NodeClosed, sqlite3.OperationalError


class Blob(bytes):
    pass


@dataclass
class File:
    """The cells of an export lose something of most of these fields."""

    price: Decimal
    thumbnail: Blob
    content: bytes | bytearray
    tags: list[str] = field(default_factory=list)
    owner: str | None = None


@dataclass
class Link(File):
    target: str = ""


@dataclass(frozen=True)
class Note:
    """Only a command names this class, and the state holds it under ``Any``."""

    text: str


FILES = {
    1: File(Decimal("1.10"), Blob(b"\0\xff"), b"bytes", ["a"]),
    2: File(Decimal("12345678901234567890.5"), Blob(), bytearray(b"array"), owner="Zoë"),
    3: Link(Decimal(0), Blob(b"{"), b"", target="[1]"),
}
NOTES = {"text": "[1]", "nested": {"a": (1, 2.5, b"x")}, "none": None}


class Ledger(paxos.Replicated):
    counts: paxos.Table[str, int]
    entries: paxos.Table[tuple[str, int], Decimal]
    files: paxos.Table[int, File]
    notes: paxos.Table[str, Any]
    total: int = 0

    @paxos.command
    def fill(self) -> None:
        self.files.update(FILES)
        self.notes.update(NOTES)

    @paxos.command
    def note(self, name: str, note: Note) -> None:
        self.notes[name] = note

    @paxos.command
    def add(self, writer: str) -> int:
        number = self.counts[writer] = self.counts.get(writer, 0) + 1
        self.entries[writer, number] = Decimal(number) / 4
        self.total += 1
        return number

    @paxos.command
    def enter(self, writer: str, number: int) -> int:
        """This command may be repeated without a key."""
        return number if (writer, number) in self.entries else self.add(writer)

    @paxos.query
    def books(self) -> tuple[dict[str, int], dict[tuple[str, int], Decimal], int]:
        return dict(self.counts), dict(self.entries), self.total

    @paxos.query
    def fixed(self) -> tuple[dict[int, File], dict[str, Any]]:
        return dict(self.files), dict(self.notes)


class Journal(paxos.StateMachine):
    """Each node computes the results itself, and so the nodes compare checksums of replayed values."""

    def __init__(self) -> None:
        self.counts: dict[str, int] = {}

    def apply(self, instance: int, value: bytes) -> int:
        number = self.counts[value.decode()] = self.counts.get(value.decode(), 0) + 1
        return number

    def read(self, query: object) -> bytes:
        return json.dumps(self.counts, sort_keys=True).encode()

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        writer.write(self.read(b""))

    def restore(self, reader: paxos.SnapshotReader) -> None:
        self.counts = json.loads(reader.read())


#: The cluster's tables have these names as keys, and older formats have fields of the same names.
KINDS = {"classes": Journal, "signature": paxos.sql.Database}
GROUPS = {"journal": "classes", "sql": "signature"}
OPTIONS: dict[str, Any] = {
    "state_machine": Ledger, "kinds": KINDS, "max_value": 1 << 15, "mirror": False, "log_budget": 1 << 19,
    "tuning": paxos.Tuning(segment_bytes=1 << 16, batch_bytes=1 << 15, checkpoint_instances=25, log_hold=0),
}  # fmt: skip


def serve_address(folder: Path, node_id: int) -> str:
    addresses = json.loads(file.read_text()) if (file := folder / "serve.json").exists() else {}
    return str(addresses.get(str(node_id), f"unix:{folder}/{node_id}.sock"))


def acknowledged(folder: Path, writer: str) -> int:
    file = folder / "acks" / writer
    return len(file.read_bytes()) if file.exists() else 0


def _retried(call: Callable[[], Any]) -> Any:
    while True:
        with suppress(*TRANSIENT):
            return call()
        time.sleep(0.02)


def _write(folder: Path, writer: str, call: Callable[[str, int], int], repeat: Callable[..., Any] = _retried) -> None:
    """After a kill, the first call repeats one whose outcome is unknown. While the file ``pause`` exists, no other one begins."""
    try:
        with (folder / "acks" / writer).open("ab", buffering=0) as acks:
            for number in itertools.count(acknowledged(folder, writer) + 1):
                assert (result := repeat(partial(call, writer, number))) == number, (writer, number, result)
                acks.write(b".")
                time.sleep(0.02)
                while (folder / "pause").exists():
                    (folder / f"paused-{writer}").touch()
                    time.sleep(0.1)
    except BaseException:
        traceback.print_exc()
        os._exit(3)


def _set_up(node: paxos.SyncNode) -> None:
    node.wait_ready(DEADLINE)
    _retried(partial(node.admin.upgrade, timeout=DEADLINE))
    for name, kind in GROUPS.items():
        _retried(partial(node.create_group, name, kind=kind, timeout=DEADLINE))
    for group in node, node.group("journal"):
        _retried(partial(group.admin.set_key_lifetime, 365 * 86400.0))
    _retried(partial(node.execute, Ledger.fill()))
    with suppress(paxos.CommandFailed):  # later releases store only classes that the state names
        _retried(partial(node.execute, Ledger.note("object", Note("kept"))))


def _insert(serve: str, writer: str, number: int, table: str = "entries") -> int:
    with closing(paxos.sql.connect(serve, "sql")) as db, db:
        db.execute(f"create table if not exists {table} (number integer primary key)")
        db.execute(f"insert or ignore into {table} values (?)", [number])
        return int(db.execute(f"select count(*) from {table}").fetchone()[0])


def _hand_over(folder: Path, node: paxos.SyncNode, node_id: int) -> None:
    """If a file ``lead-N`` exists, gives node N the groups of the workers. That node then removes the file."""
    while True:
        time.sleep(0.1)
        for file in folder.glob("lead-*"):
            wanted, groups = int(file.name[-1]), (node, node.group("journal"))
            with suppress(paxos.PaxosError):
                leaders = [group.status().leader_id for group in groups]
                if leaders == [wanted] * 2 and wanted == node_id:
                    file.unlink()
                for group, leader in zip(groups, leaders, strict=True):
                    if leader == node_id != wanted:
                        group.admin.transfer(wanted)


def main(folder: Path, node_id: int) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    cluster = {int(id_): address for id_, address in json.loads((folder / "cluster.json").read_text()).items()}
    serve = serve_address(folder, node_id)
    options = OPTIONS | {"node_id": node_id, "cluster": cluster, "serve": serve, "archive": folder / "archive"}
    alarms = (folder / f"alarms-{node_id}").open("w", buffering=1)  # a client of another release could not ask for them
    options["on_alarm"] = lambda alarm: alarms.write(f"{alarm.kind}\n")
    with paxos.SyncNode.open(folder / str(node_id), **options) as node:
        if node_id == 1 and not (folder / "acks").exists():
            _set_up(node)
            (folder / "acks").mkdir()
        while not (folder / "acks").exists():
            time.sleep(0.05)
        client = _retried(partial(paxos.connect_sync, [serve_address(folder, each) for each in cluster]))
        journal = node.group("journal")
        threading.Thread(target=_hand_over, args=(folder, node, node_id), daemon=True).start()
        calls: dict[str, Callable[[str, int], int]] = {
            "keyed": lambda writer, number: node.execute(Ledger.add(writer), key=f"{writer} {number}"),
            "client": lambda writer, number: client.execute(Ledger.enter(writer, number)),
            "journal": lambda writer, number: journal.execute(writer.encode(), key=f"{writer} {number}"),
            **({"sql": partial(_insert, serve)} if node_id == 1 else {}),
        }
        for name, call in calls.items():
            threading.Thread(target=_write, args=(folder, f"{name}-{node_id}", call), daemon=True).start()
        signal.sigwait([signal.SIGTERM])
    os._exit(0)


def work(folder: Path, node_id: int) -> None:
    """Any error of the client ends this process. Only the writer of SQL repeats its calls."""
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    addresses = [serve_address(folder, each) for each in ([node_id] if node_id else [1, 2, 3])]
    client = paxos.connect_sync(addresses, timeout=DEADLINE)
    journal = client.group("journal")

    def write_and_read(writer: str, number: int) -> int:
        journal.execute(writer.encode(), key=f"{writer} {number}", timeout=DEADLINE)
        return int(json.loads(journal.read(b"", timeout=DEADLINE))[writer])

    calls: dict[str, Callable[[str, int], int]] = {
        "typed": lambda writer, number: client.execute(Ledger.enter(writer, number), timeout=DEADLINE),
        "bytes": write_and_read,
    }
    for name, call in calls.items():
        threading.Thread(target=_write, args=(folder, f"{name}-{node_id}", call, operator.call), daemon=True).start()
    if node_id == 2:
        insert = partial(_insert, addresses[0], table="others")
        threading.Thread(target=_write, args=(folder, "sql-2", insert), daemon=True).start()
    signal.sigwait([signal.SIGTERM])
    os._exit(0)


if __name__ == "__main__":
    assert Path(paxos.__file__).parents[1].samefile(os.environ["PYTHONPATH"]), "this is another release"
    (work if sys.argv[3:] == ["worker"] else main)(Path(sys.argv[1]), int(sys.argv[2]))
