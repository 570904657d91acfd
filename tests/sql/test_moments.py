"""The state of a database as it was at an earlier moment."""

import json
import re
import shutil
import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from paxos import ConfigError, Tuning
from paxos.cli import main
from paxos.cli.params import parse_moment
from paxos.offline import restore
from paxos.offline.backups.archive_reader import group_in_archive
from paxos.sql import session
from process_cluster import wait_until
from sql_site import Site


class Tool:
    """Runs the command line. ``err`` is what the last run has written to stderr."""

    def __init__(self, capfd: pytest.CaptureFixture[str], folder: Path) -> None:
        self._capfd, self.err, self.file = capfd, "", folder / "old.sqlite3"

    def __call__(self, *words: object, status: int = 0) -> str:
        found = main([*map(str, words)])
        out, self.err = self._capfd.readouterr()
        assert found == status, out + self.err
        return out

    def writes(self, *words: object) -> list[dict[str, Any]]:
        lines = self("inspect", "history", "--group", "shop", "--command", "write", "--json", *words)
        return [*map(json.loads, lines.splitlines())]

    def orders(self, *words: object) -> int:
        self.file.unlink(missing_ok=True)
        self("sql", "export", "shop", self.file, *words)
        with closing(sqlite3.connect(self.file)) as db:
            return int(db.execute("select count(*) from orders").fetchone()[0])

    def refusal(self, *words: object) -> str:
        self.file.unlink(missing_ok=True)
        self("sql", "export", "shop", self.file, *words, status=1)
        assert not [*self.file.parent.glob("*sqlite3*")]
        return self.err


@pytest.fixture
def tool(capfd: pytest.CaptureFixture[str], tmp_path: Path) -> Tool:
    return Tool(capfd, tmp_path)


def mistake(site: Site, *, checkpoints: bool = False) -> sqlite3.Connection:
    """Adds 100 orders, deletes 99, and adds one."""
    db = site.connect()
    db.execute("pragma secure_delete = on")  # so the deletion changes many pages with each build of SQLite
    for statement in (
        "create table orders (id integer primary key autoincrement, item)",
        "insert into orders (item) values " + ",".join(["(randomblob(900))"] * 100),
        "delete from orders where id > 1",
        "insert into orders (item) values ('later')",
    ):
        db.execute(statement)
        if checkpoints and statement.startswith(("create", "delete")):
            site.node.group("shop").admin.checkpoint()
        time.sleep(0.003)  # the history shows milliseconds
    return db


def test_a_wrong_delete_is_undone_and_later_writes_are_kept(site: Site, tool: Tool) -> None:
    db, at = mistake(site), ("--at", site.address)
    _, _, wrong, later = tool.writes(*at, "--from", "1h ago")
    assert wrong["arguments"]["pages_changed"] > 10 > later["arguments"]["pages_changed"]
    assert tool.writes(*at, "--text", "DELETE orders") == [wrong]
    assert "missed" not in tool.err
    assert len(json.dumps(wrong)) < 400
    assert tool.writes(*at, "--from", wrong["time"], "--to", wrong["time"]) == [wrong]
    assert "begins only with instance" in tool.refusal(*at, "--before", "1d ago")
    assert tool.orders(*at, "--before", wrong["instance"] + 1) == 1
    assert f"as of {wrong['time'][:23]}Z, after instance {wrong['instance']}" in tool.err
    assert tool.orders(*at, "--before", wrong["time"]) == 100
    tool("sql", "shop", f"attach '{tool.file}' as old; insert or ignore into orders select * from old.orders", *at)
    assert db.execute("select count(*), sum(item = 'later') from orders").fetchall() == [(101, 1)]
    site.closing(sqlite3.connect(site.uri(), uri=True)).executescript("delete from orders")
    assert tool.writes(*at, "--text", "DELETE orders") == [wrong]
    assert "unknown statements: 1." in tool.err


def test_a_moment_in_the_future_is_refused(tool: Tool, tmp_path: Path) -> None:
    soon = datetime.now(UTC) + timedelta(hours=1)
    tool("sql", "export", "shop", tool.file, "--path", tmp_path, "--before", soon.isoformat(), status=2)
    assert "is in the future" in tool.err
    with pytest.raises(ConfigError, match="is in the future"):
        restore("s3://backups/shop", to=tmp_path / "new", nodes=[1], copy=True, before=soon)
    with pytest.raises(ConfigError, match="is in the future"), group_in_archive(tmp_path, "shop", soon):
        pass


@pytest.mark.long
def test_each_place_begins_at_the_right_checkpoint(site: Site, tool: Tool, tmp_path: Path) -> None:
    mistake(site, checkpoints=True).close()
    writes = tool.writes("--at", site.address)

    def look(*place: object) -> None:
        for key in "instance", "time":
            assert [tool.orders(*place, "--before", each[key]) for each in writes[1:]] == [0, 100, 1]
        assert tool.orders(*place, "--before", "0s ago") == 2

    look("--at", site.address)
    site.node.admin.backup(tmp_path / "backup")
    site.node.close()
    look("--path", site.path / "data")
    assert tool.orders("--backup", tmp_path / "backup") == 2
    assert "The earliest state here is as of" in tool.refusal(
        "--backup", tmp_path / "backup", "--before", writes[2]["time"]
    )


def shorten_log(site: Site, db: sqlite3.Connection, beyond: int) -> None:
    """Writes until the node has deleted an instance."""
    group = site.node.group("shop")
    db.execute("create table filler (a)")

    def is_gone() -> bool:
        db.execute("insert into filler values (randomblob(300000))")
        group.admin.checkpoint()
        site.node.admin.checkpoint()
        return group.status().first_instance > beyond

    wait_until(is_gone, "a shorter log")


@pytest.fixture
def small(tmp_path: Path) -> Iterator[Site]:
    site = Site(
        tmp_path,
        archive=tmp_path / "archive",
        max_value=1 << 17,
        tuning=Tuning(batch_bytes=1 << 17, segment_bytes=1 << 20, log_hold=0),
    )
    with site.node, site.stack:
        yield site
        site.stack.close()
        session.disconnect()


@pytest.mark.long
def test_a_node_says_how_far_back_it_reaches(small: Site, tool: Tool) -> None:
    db, at = mistake(small), ("--at", small.address)
    wrong = tool.writes(*at)[2]
    shorten_log(small, db, wrong["instance"])
    for key in "instance", "time":
        advice = re.search(
            r"as of \S+Z, after instance \d+: (--before) (\d+)", tool.refusal(*at, "--before", wrong[key])
        )
        assert advice
        assert tool.orders(*at, *advice.groups()) == 2
    tool.writes(*at, "--from", wrong["time"])
    assert "no longer has" in tool.err


@pytest.mark.long
def test_the_archive_has_what_the_node_lacks(small: Site, tool: Tool, tmp_path: Path) -> None:
    def archived() -> None:
        end = small.node.group("shop").status().applied
        wait_until(
            lambda: main(["sql", "export", "shop", f"{tmp_path}/{end}", *archive, "--before", str(end)]) == 0, "it"
        )
        tool("--version")  # takes the output so far

    (tmp_path / "node.toml").write_text(f'serve = "{small.address}"\narchive = "archive"\n')
    config, archive = ("-c", tmp_path / "node.toml"), ("--backup", f"{tmp_path}/archive")
    small.connect().executescript("create table early (a); drop table early")
    archived()
    shutil.copytree(tmp_path / "archive", tmp_path / "stale")
    db = mistake(small)
    wrong = tool.writes(*config)[-2]
    assert tool.orders(*config, "--before", wrong["time"]) == 100
    assert "the archive" not in tool.err
    archived()
    shorten_log(small, db, wrong["instance"])
    db.close()
    for key in "instance", "time":
        assert tool.orders(*config, "--before", wrong[key]) == 100
        assert "from the archive" in tool.err
        assert tool.writes(*config, "--from", wrong[key])[0] == wrong
    assert "knows later instances" in tool.refusal(
        *config, "--set", f"archive={tmp_path}/stale", "--before", wrong["time"]
    )
    assert "cluster" in tool.refusal(*archive, "--cluster-id", "0" * 16)
    for change in (
        lambda: small.node.drop_group("shop"),
        lambda: small.node.create_group("shop", kind="sql"),
        small.node.close,
    ):
        change()
        assert tool.orders(*config, "--before", wrong["time"]) == 100
    assert tool.orders(*config, "--set", f"path={tmp_path}/data", "--before", wrong["time"]) == 100
    assert tool.orders(*config, "--set", f"path={tmp_path}/lost", "--before", wrong["time"]) == 100


def test_the_forms_of_a_moment(capsys: pytest.CaptureFixture[str]) -> None:
    assert parse_moment("20261227") == 20261227
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TZ", "EAST-2")
            time.tzset()
            assert parse_moment("2024-12-27 09:14") == parse_moment("2024-12-27T07:14:00.000Z")
    finally:
        time.tzset()
    assert "local time, which is 2024-12-27T07:14:00Z" in capsys.readouterr().err
    first, found = datetime.now(UTC), parse_moment("90m ago")
    assert isinstance(found, datetime)
    assert first <= found + timedelta(minutes=90) <= datetime.now(UTC)
    for text in "-1", "20261227.10", "3 months ago", "9" * 30, "9" * 30 + "d ago":
        with pytest.raises(ValueError, match="not an instance or time"):
            parse_moment(text)
