"""``paxos import`` loses neither the data of recipes nor a cell that another program has written."""

import os
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest

import paxos
import paxos.sql
from commands import complaint, printed
from nodes import DEADLINE, PATIENT, book
from paxos import recipes
from paxos.cli import main
from process_cluster import wait_until

AT = "--at", "unix:node.sock"
#: PostgreSQL refuses to run as root, but needs root's access to the folder of the test.
NOT_ROOT = (
    *("setpriv", "--reuid=nobody", "--securebits=+no_setuid_fixup"),
    *("--inh-caps=+dac_override", "--ambient-caps=+dac_override"),
)


@dataclass
class Item:
    note: str | None
    price: Decimal | None
    at: datetime | None
    blob: bytes | None = None


class Shop(recipes.Queue[str], recipes.Lock, recipes.Dict[int]):  # type: ignore[misc]
    items: paxos.Table[int, Item]


class Timed(recipes.Queue[str]):
    deadlines: paxos.Table[int, None]

    def wake_at(self) -> float | None:
        return None

    def wake(self) -> None:
        pass


INTO = *AT, "--app", f"{__name__}:Shop"
NOON = datetime(2026, 1, 2, 12, tzinfo=UTC)
NOTES = "", None, 'a,"b";\tc\r\nü', " NULL ", "007"
ITEMS = {at: Item(note, Decimal("1.125") if at else None, NOON if at else None) for at, note in enumerate(NOTES)}
#: Both SQLite and PostgreSQL understand this.
FILL = 'create table items (id int, note text, price numeric, "at" timestamptz);' + "".join(
    f"insert into items values ({at}, {'null' if note is None else f"'{note}'"}, "
    f"{f"1.125, '{NOON}'" if at else 'null, null'});"
    for at, note in enumerate(NOTES)
)


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[paxos.SyncNode]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)  # --app would add it for good
    kinds = {"shop": Shop, "timed": Timed, "sql": paxos.sql.Database}
    options: dict[str, Any] = {"serve": AT[1], "mirror": False, "kinds": kinds, **PATIENT}
    with paxos.SyncNode.open("node", node_id=1, cluster=book(1), state_machine=Shop, **options) as node:
        node.wait_ready(DEADLINE)
        yield node


def imported(node: paxos.SyncNode, file: str, *more: str) -> dict[int, Item]:
    printed(0, "import", file, "items", "--key", "id", *more, *INTO)
    rows = [*(tables := node.tables(Shop)).scan("items")]
    tables.change(*[row.to_delete() for row in rows])
    return {row.key: row.value for row in rows}


def output_of(*words: str, script: str = "", env: dict[str, str] | None = None) -> bytes:
    return subprocess.check_output(words, input=script.encode(), timeout=240, env=env)


@pytest.mark.parametrize("file", ["a.jsonl", "a.db"])
def test_the_data_of_a_recipe_stop_an_import_until_skip_names_it(node: paxos.SyncNode, file: str) -> None:
    old = node.create_group("old", kind="shop", timeout=DEADLINE)
    old.tables(Shop).change(old.tables(Shop).to_insert("items", 1, ITEMS[1]))
    recipes.Queue.on(old, "mails").put("ada")
    recipes.Dict.on(old).set("a", 1)
    printed(0, "export", file, "--group", "old", *AT)
    for skipped, other in ("Queue", "Dict"), ("Dict", "Queue"):
        assert f"--skip {other}." in complaint(1, "import", file, "--skip", skipped, *INTO)
    assert node.tables(Shop).count("items") == 0
    printed(0, "import", file, "items", "--dry-run", *INTO)
    printed(0, "import", file, "--skip", "Queue", "--skip", "Dict", *INTO)
    assert node.tables(Shop).count("items") == 1


def test_the_names_that_a_timer_needs_do_not_hide_a_recipe(node: paxos.SyncNode) -> None:
    recipes.Queue.on(node.create_group("old", kind="timed", timeout=DEADLINE), "mails").put("ada")
    printed(0, "export", "a.jsonl", "--group", "old", *AT)
    words = "import", "a.jsonl", "deadlines", "--group", "old", *AT, "--app", f"{__name__}:Timed"
    assert "--skip Queue" in complaint(1, *words)
    printed(0, *words, "--skip", "Queue")


def test_a_waiting_worker_and_a_held_lock_stop_no_import(node: paxos.SyncNode) -> None:
    queue = recipes.Queue.on(node, "mails")

    def work() -> None:
        with queue.job():
            pass

    with ThreadPoolExecutor() as pool, recipes.Lock.on(node, "scheduler"):
        pool.submit(work)
        try:
            wait_until(lambda: node.tables(Shop).count("_job_waiters"), "the worker waits")
            printed(0, "export", "a.jsonl", *AT)
        finally:
            queue.put("ada")
    printed(0, "import", "a.jsonl", *INTO)


def test_the_command_takes_max_value_from_its_settings(node: paxos.SyncNode) -> None:
    Path("a.jsonl").write_text(f'{{"id": 1, "note": null, "price": null, "at": null{" " * (11 << 20)}}}')
    assert "--set max_value=64M" in complaint(1, "import", "a.jsonl", "items", "--key", "id", *INTO)
    assert imported(node, "a.jsonl", "--set", "max_value=64M") == {1: Item(None, None, None)}


@pytest.mark.parametrize("file", ["a.jsonl", "a.db"])
def test_an_export_may_have_a_row_whose_text_is_larger_than_max_value(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, file: str
) -> None:
    monkeypatch.setattr(sys, "path", [*sys.path])  # --app adds to it
    items = [Item(None, None, None, os.urandom(1_000_000)), Item('"' * 1_000_000, None, None)]
    serve = f"unix:{tmp_path}/socket"
    options: dict[str, Any] = {"serve": serve, "mirror": False, "kinds": {"shop": Shop}, "max_value": 1 << 20}
    with paxos.SyncNode.open(tmp_path / "node", node_id=1, cluster=book(1), state_machine=Shop, **options) as node:
        old = node.create_group("old", kind="shop", timeout=DEADLINE).tables(Shop)
        for at, each in enumerate(items):
            old.change(old.to_insert("items", at, each))
        printed(0, "export", tmp_path / file, "--group", "old", "--at", serve)
        printed(0, "import", tmp_path / file, "--set", "max_value=1M", "--at", serve, "--app", f"{__name__}:Shop")
        assert [row.value for row in node.tables(Shop).scan("items")] == items


def test_the_csv_of_paxos_sql_runs_no_formula_and_comes_back(
    node: paxos.SyncNode, capsys: pytest.CaptureFixture[str]
) -> None:
    formulas = "=1+1", "+a", "-a", "@a", "\ta", "\ra", " =a", "'=a", "''=a"
    notes, blobs = [*formulas, *NOTES, "'a"], [b"\xde\xad\xbe\xef", b"", None]
    items = {at: Item(note, Decimal(-1), None, blobs[at % 3]) for at, note in enumerate(notes)}
    node.create_group("db", kind="sql", timeout=DEADLINE)
    with closing(paxos.sql.connect(AT[1], "db")) as db, db:
        db.execute("create table items (id, note, price, at, blob)")
        db.executemany(
            "insert into items values (?, ?, -1, null, ?)", [(at, each.note, each.blob) for at, each in items.items()]
        )
    paxos.sql.disconnect()
    for more, reading in ((), "guarded"), (("--exact",), "verbatim"):
        assert main(["sql", "db", "select * from items", "--format=csv", *more, *AT]) == 0
        out, err = capsys.readouterr()
        assert (",=1+1," in out, ",'=1+1," in out, f": {len(formulas)}." in err) == (bool(more), not more, not more)
        Path("a.csv").write_bytes(out.encode())
        assert "--read-as" in complaint(1, "import", "a.csv", "items", "--key", "id", *INTO)
        assert imported(node, "a.csv", "--read-as", reading) == items


@pytest.mark.processes
def test_a_name_is_no_markup_for_the_progress_bar(node: paxos.SyncNode) -> None:
    group = node.create_group("files[/tmp]", kind="shop", timeout=DEADLINE)
    group.tables(Shop).change(group.tables(Shop).to_insert("items", 1, ITEMS[1]))
    words = sys.executable, "-m", "paxos", "export", "a.jsonl", "--group", "files[/tmp]", *AT
    screen, terminal = os.openpty()
    with open(screen, "rb", 0) as shown, open(terminal, "wb") as stderr:
        environment = os.environ | {"TTY_COMPATIBLE": "1", "TERM": "xterm", "COLUMNS": "100"}
        with subprocess.Popen(words, stderr=stderr, env=environment) as process, suppress(OSError):
            stderr.close()
            text = b""
            while more := shown.read(1 << 16):  # Linux ends the text of a terminal with an error
                text += more
    assert process.returncode == 0
    assert b"reading group 'files[/tmp]'" in text
    assert Path("a.jsonl").exists()


@pytest.mark.programs
@pytest.mark.parametrize("mode", [["-csv"], ["-csv", "-separator", ";"], ["-json"]])
def test_the_exports_of_sqlite3(node: paxos.SyncNode, mode: list[str]) -> None:
    Path("a.txt").write_bytes(output_of("sqlite3", "-header", *mode, ":memory:", f"{FILL} select * from items"))
    assert imported(node, "a.txt", *(["--read-as", "decimal-point"] if ";" in mode else [])) == ITEMS


@pytest.mark.programs
def test_the_exports_of_postgresql(node: paxos.SyncNode, tmp_path: Path) -> None:
    folder = max(Path("/usr/lib/postgresql").glob("*/bin"))
    user = NOT_ROOT if os.geteuid() == 0 else ()
    output_of(*user, f"{folder}/initdb", "--no-sync", "--no-locale", "--encoding=UTF8", "pg")
    options = {"a.csv": "format csv", "b.csv": "format csv, force_quote *", "text.tsv": "format text"}
    script = rf"{FILL} alter table items add blob bytea default '\xdeadbeef';" + "".join(
        f"copy items to '{tmp_path / name}' (header, {each});" for name, each in options.items()
    )
    output_of(*user, f"{folder}/postgres", "--single", "-j", "-F", "-D", "pg", "postgres", script=script)
    for name in "a.csv", "b.csv":
        assert imported(node, name) == {at: replace(each, blob=b"\xde\xad\xbe\xef") for at, each in ITEMS.items()}
    assert "NULL" in complaint(1, "import", "text.tsv", "items", "--key", "id", *INTO)


@pytest.mark.programs
@pytest.mark.nightly
def test_the_exports_of_pandas(node: paxos.SyncNode) -> None:
    script = f"""if True:
        import pandas, sqlite3
        (db := sqlite3.connect(":memory:")).executescript({FILL!r})
        frame = pandas.read_sql("select * from items", db, parse_dates=["at"]).assign(price=[None, *[0.125] * 4])
        frame.to_csv("a.csv")
        frame.to_csv("b.csv", index=False, sep=";", decimal=",", encoding="utf-8-sig", lineterminator="\\r\\n")
        frame.to_csv("c.tsv", index=False, sep="\\t", date_format="%d %b %Y %H:%M%z")
        frame.to_json("a.json", orient="records", date_format="iso", indent=2)
        frame.to_json("a.jsonl", orient="records", date_format="iso", lines=True)
    """
    folders = [str(Path(sys.prefix, "programs", part)) for part in ("light", "heavy")]
    output_of(sys.executable, "-c", script, env=os.environ | {"PYTHONPATH": os.pathsep.join(folders)})
    items = {at: replace(each, price=each.price and Decimal("0.125")) for at, each in ITEMS.items()}
    for name in "a.json", "a.jsonl":
        assert imported(node, name) == items
    items[0].note = None  # pandas writes an empty text as it writes a missing one
    for name in "a.csv", "b.csv", "c.tsv":
        assert imported(node, name, "--skip", "") == items
