"""``paxos export`` from each source, and what it leaves behind after an error."""

import json
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import paxos
from commands import complaint, printed, run
from dropped_names import Retired, Retyped, Shop
from nodes import DEADLINE, book
from paxos.kv import KvStateMachine
from paxos.offline.exports.export import Export
from paxos.typed.tables._rows import Rows, entries_in
from process_cluster import wait_until


@dataclass
class User:
    name: str
    age: int = 7


class Blog(paxos.Replicated):
    users: paxos.Table[int, User]
    by_name = paxos.Index[User]("users", "name")
    visits: paxos.Table[tuple[str, int], Any]
    last_id: int = 0
    motto: str = "hi"

    @paxos.command
    def sign_up(self, name: str) -> None:
        self.last_id += 1
        self.users[self.last_id] = User(name)
        self.visits[name, self.last_id] = 1

    @paxos.command
    def tidy(self) -> None:
        del self.users[1]
        self.users[2].age = 8
        self.visits.clear()

    @paxos.command
    def tangle(self) -> None:
        self.visits["loop", 0] = row = []
        row.append(row)


@contextmanager
def running(path: Path, code: Any, **options: Any) -> Iterator[paxos.SyncNode]:
    options.setdefault("serve", f"unix:{path}/s")
    with paxos.SyncNode.open(path / "data", node_id=1, cluster=book(1), state_machine=code, **options) as node:
        node.wait_ready(DEADLINE)
        yield node


def exported(folder: Path, *words: object) -> list[Any]:
    """Returns the lines of an export, without the last one."""
    printed(0, "export", file := folder / "out.jsonl", *words)
    *lines, end = map(json.loads, file.read_bytes().splitlines())
    assert (end, file.stat().st_mode & 0o777) == ({"end": True}, 0o600)
    file.unlink()
    return lines


@pytest.mark.parametrize("name", ["", "europe"])
def test_each_source_gives_the_checkpoint_with_the_later_changes(tmp_path: Path, name: str) -> None:
    expected = [
        {"attribute": "last_id", "value": 4, "assigned": True},
        {"attribute": "motto", "value": "hi", "assigned": False},
        {"table": "users", "key": 2, "value": {"name": "bob", "age": 8}},
        {"table": "users", "key": 3, "value": {"name": "cy", "age": 7}},
        {"table": "users", "key": 4, "value": {"name": "dee", "age": 7}},
        {"table": "visits", "key": ["dee", 4], "value": 1},
    ]
    at = "--at", f"unix:{tmp_path}/s", "--group", name
    with running(tmp_path, Blog, kinds={"blog": Blog}) as node:
        group = node.create_group(name, kind="blog", timeout=DEADLINE) if name else node
        for each in "ada", "bob", "cy":
            group.execute(Blog.sign_up(each), timeout=DEADLINE)
        group.admin.checkpoint()
        group.execute(Blog.tidy(), timeout=DEADLINE)
        group.execute(Blog.sign_up("dee"), timeout=DEADLINE)
        header, *lines = exported(tmp_path, *at)
        assert (lines, header["machines"]["0"]["tables"]) == (expected, {"users": 3, "visits": 1})
        printed(0, "export", tmp_path / "out.db", *at)
        node.admin.backup(tmp_path / "backup")
        group.execute(Blog.sign_up("late"), timeout=DEADLINE)
        before = "--before", header["instance"]
        assert exported(tmp_path, *at, *before)[1:] == expected
        newest = exported(tmp_path, *at)[1:]
    assert exported(tmp_path, "--backup", tmp_path / "backup", "--group", name)[1:] == expected
    assert exported(tmp_path, "--path", tmp_path / "data", "--group", name)[1:] == newest != expected
    with closing(sqlite3.connect(tmp_path / "out.db")) as database:
        assert [*database.execute("select _key, name, _exact from users where age = 8")] == [(2, "bob", None)]
        assert [*database.execute("select _key_1, _key_2, _row from visits")] == [("dee", 4, 1)]
        assert [*database.execute("select * from _paxos_attributes")] == [("last_id", "4", 1), ("motto", '"hi"', 0)]


@pytest.mark.long
def test_the_archive_gives_a_past_state(tmp_path: Path) -> None:
    archive = tmp_path / "archive"

    def archived(*words: str) -> str:
        return run("export", "-", "--backup", str(archive), *words).stdout

    with running(tmp_path, Blog, archive=str(archive)) as node:
        node.execute(Blog.sign_up("ada"), timeout=DEADLINE)
        wait_until(lambda: '"ada"' in archived(), "the first row in the archive")
        header, *lines = exported(tmp_path, "--at", f"unix:{tmp_path}/s")
        node.execute(Blog.sign_up("bob"), timeout=DEADLINE)
        wait_until(lambda: '"bob"' in archived(), "the second row in the archive")
    assert exported(tmp_path, "--backup", archive, "--before", header["instance"])[1:] == lines


def test_retired_values_are_exported_until_they_are_dropped(tmp_path: Path) -> None:
    at = "--at", f"unix:{tmp_path}/s"
    with running(tmp_path, Shop) as node:
        node.execute(Shop.fill(3), timeout=DEADLINE)
        whole = exported(tmp_path, *at)[1:]
    with running(tmp_path, Retired) as node:
        assert exported(tmp_path, *at)[1:] == whole
        node.admin.drop_data(node.admin.unused_data())
        for name in "note", "coupons", "motto":
            assert name in str(whole)
            assert name not in str(exported(tmp_path, *at))
    with running(tmp_path, Retyped) as node:
        node.read(Retyped.seen(2), timeout=DEADLINE)
        assert exported(tmp_path, *at, "--table", "coupons")[1:] == []


def test_an_error_leaves_no_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    at, out = ("--at", f"unix:{tmp_path}/s"), tmp_path / "out"
    out.mkdir()
    (out / "old.db").write_text("old")
    with running(tmp_path, {0: Shop, 1: Blog}, kinds={"kv": KvStateMachine}) as node:
        node.create_group("kv", kind="kv", timeout=DEADLINE)
        node.execute(Blog.sign_up("ada"), timeout=DEADLINE)
        node.execute(Blog.tangle(), timeout=DEADLINE)
        assert "1.visits[['loop', 0]] cannot be exported" in complaint(1, "export", out / "a.db", *at)
        assert [each["table"] for each in exported(out, *at, "--table", "1.users")[1:]] == ["1.users"]
        assert "1.users" in complaint(1, "export", out / "a.db", *at, "--table", "users")
        assert "no tables" in complaint(1, "export", out / "a.db", *at, "--group", "kv")
        assert "later moment" in complaint(1, "export", out / "a.db", *at, "--before", 0)
        assert "exists already" in complaint(1, "export", out / "old.db", *at)
        assert ".jsonl" in complaint(2, "export", out / "a.csv", *at)
        monkeypatch.setattr(Export, "_value", interrupt)
        printed(130, "export", out / "a.db", *at)
    assert [each.read_text() for each in out.iterdir()] == ["old"]


def test_the_progress_follows_the_bytes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    steps: list[tuple[Any, ...]] = []
    monkeypatch.setattr("paxos.cli.export.showing_progress", lambda: nullcontext(lambda *step: steps.append(step)))
    monkeypatch.setattr("paxos.offline.exports.export._PROGRESS_BYTES", 150)
    with running(tmp_path, Blog) as node:
        for letter in "abcde":
            node.execute(Blog.sign_up(letter * 100), timeout=DEADLINE)
        exported(tmp_path, "--at", f"unix:{tmp_path}/s")
    assert [each[1:] for each in steps if each[0] == "writing users"] == [(2, 5), (4, 5), (5, 5)]


def test_the_pieces_of_a_checkpoint_may_be_cut_anywhere() -> None:
    rows, pairs = Rows(), [(b"", b"a"), (b"k" * 128, b"r" * 20_000), (b"z", b"r" * 127)]
    for pair in pairs:
        rows.swap(*pair)
    pieces = [bytes([each]) for each in b"".join(rows.pieces())]
    assert [each[1:] for each in entries_in("t", pieces)] == pairs
    with pytest.raises(ValueError, match="ends early"):
        list(entries_in("t", pieces[:-1]))


def test_the_user_needs_the_right_to_make_backups(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (acl := tmp_path / "acl").write_text("user admin on >pw ~* +backup\nuser app on >pw ~* +@all -@admin")
    monkeypatch.setenv("PAXOS_PASSWORD", "pw")
    with running(tmp_path, Blog, serve=(at := book(1)[1]), access=paxos.Access(acl_file=acl)) as node:
        node.execute(Blog.sign_up("ada"), timeout=DEADLINE)
        assert "+backup" in complaint(1, "export", tmp_path / "out.jsonl", "--at", at, "--user", "app")
        assert "ada" in str(exported(tmp_path, "--at", at, "--user", "admin"))


def test_a_node_that_may_lack_writes_exports_only_a_named_moment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("paxos.cli.target.CATCH_UP_SECONDS", 0.1)
    opened, at = partial(paxos.SyncNode.open, cluster=book(2), state_machine=Blog), f"unix:{tmp_path}/s"
    with opened(tmp_path / "1", node_id=1) as node, opened(tmp_path / "2", node_id=2):
        node.execute(Blog.sign_up("ada"), timeout=DEADLINE)
        end = node.admin.checkpoint()
    with opened(tmp_path / "1", node_id=1, serve=at):
        assert "majority" in complaint(1, "export", tmp_path / "out.jsonl", "--at", at)
        assert "ada" in str(exported(tmp_path, "--at", at, "--before", end))
