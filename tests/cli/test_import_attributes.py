"""``paxos import`` fills only absent attributes, and leaves no counter behind silently."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

import paxos
from commands import complaint, printed
from nodes import DEADLINE, PATIENT, book
from paxos import recipes
from paxos.cli import main
from paxos.offline.exports.import_sender import ImportSender


@paxos.stored_as(last_id="counter")
class InBody(paxos.Replicated):
    users: paxos.Table[int, str]
    visits: paxos.Table[tuple[str, int | None], str]
    notes: paxos.Table[str, str]
    last_id: int | None = 0
    sale: bool = False
    secret: str = ""

    @paxos.command(raises=KeyError)
    def assign(self, last_id: int, fails: bool = False) -> None:
        self.last_id, self.sale = last_id, last_id > 0
        self.users[1] = self.visits["a", 1] = self.notes["a"] = "ada"
        if fails:
            raise KeyError


class InInit(InBody):
    def __init__(self) -> None:
        self.last_id, self.sale, self.secret = 0, False, uuid4().hex


IN_BODY = {0: recipes.Counter, 2: InBody}
IN_INIT = {0: recipes.Counter, 2: InInit}
AT = "--at", "unix:node.sock"


class Move:
    """A node with the groups "old" and "new"."""

    def __init__(self, app: str) -> None:
        self.machines, self.cluster = globals()[app], book(1)
        self.cls = self.machines[2]
        self.into = *AT, "--group", "new", "--app", f"{__name__}:{app}"
        self.open()

    def open(self) -> None:
        options: Any = {"serve": AT[1], "mirror": False, "kinds": {"shop": self.machines}, **PATIENT}
        self.node = paxos.SyncNode.open("node", node_id=1, cluster=self.cluster, state_machine=InBody, **options)
        self.node.wait_ready(DEADLINE)
        self.old, self.new = (self.node.create_group(name, kind="shop", timeout=DEADLINE) for name in ("old", "new"))

    def restart(self) -> None:
        self.new.admin.checkpoint()
        self.node.close()
        self.open()

    def export(self, last_id: int, *words: str) -> None:
        self.old.execute(self.cls.assign(last_id), timeout=DEADLINE)
        printed(0, "export", *words, "--group", "old", *AT)

    def attributes(self, group: Any) -> list[object]:
        return [group.tables(self.cls).get(name).value for name in ("last_id", "sale", "secret")]


@pytest.fixture(params=["IN_BODY", "IN_INIT"])
def move(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Move]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)  # --app would add it for good
    made = Move(request.param)
    yield made
    made.node.close()


def test_a_repeated_import_keeps_what_a_command_has_assigned(move: Move) -> None:
    move.export(500, "a.jsonl")
    with pytest.raises(KeyError):
        move.new.execute(move.cls.assign(1, fails=True), timeout=DEADLINE)
    printed(0, "import", "a.jsonl", "--dry-run", *move.into)
    move.restart()
    printed(0, "import", "a.jsonl", *move.into)
    assert move.attributes(move.new) == move.attributes(move.old)
    move.new.execute(move.cls.assign(0), timeout=DEADLINE)
    assert "last_id exists" in complaint(1, "import", "a.jsonl", "2.counter", *move.into)
    move.restart()
    printed(1, "import", "a.jsonl", *move.into)
    assert move.attributes(move.new)[:2] == [0, False]


def test_an_import_assigns_a_value_that_equals_the_first_one(move: Move) -> None:
    move.export(500, "a.db")
    move.export(0, "b.db")
    printed(0, "import", "b.db", *move.into)
    assert "last_id exists" in complaint(1, "import", "a.db", "2.counter", *move.into)
    assert "__init__." not in printed(0, "inspect", "history", "--group", "new", *AT)


def test_an_export_tells_which_attributes_are_assigned(move: Move) -> None:
    move.export(1, "a.jsonl", "--table", "2.secret", "--table", "2.counter")
    lines = Path("a.jsonl").read_text().splitlines()[1:-1]
    assert {"secret" in each: '"assigned":true' in each for each in lines} == {True: False, False: True}


def test_new_keys_are_refused_while_their_counter_is_left_out(move: Move) -> None:
    move.export(1, "all.jsonl")
    move.export(1, "users.db", "--table", "2.users")
    Path("a.csv").write_text("id,name\n1,ada\n")
    lines = Path("all.jsonl").read_text().splitlines(keepends=True)
    Path("edited.jsonl").write_text("".join(each for each in lines if '"attribute":"2.counter"' not in each))
    for words in (
        "users.db", "users.db --dry-run", "users.db --overwrite", "all.jsonl 2.visits", "a.csv 2.users --key id",
        "edited.jsonl 2.users 2.counter", "all.jsonl 2.notes",
    ):  # fmt: skip
        said = complaint(1, "import", *words.split(), *move.into)
        assert all(each in said for each in ("2.last_id (stored as 2.counter)", "--ignore-counters", "Nothing was"))
    tables = move.new.tables(move.cls)
    assert tables.count("users") == 0
    printed(0, "import", "users.db", "--ignore-counters", *move.into)
    printed(0, "import", "users.db", *move.into)  # it writes no key
    printed(0, "import", "all.jsonl", "2.visits", "2.counter", "--dry-run", *move.into)
    counter = tables.get("last_id")
    assert counter
    tables.change(counter.to_put(1))
    assert "--ignore-counters" in complaint(1, "import", "all.jsonl", "2.visits", *move.into)  # whatever its value
    printed(0, "import", "all.jsonl", "2.visits", "--ignore-counters", *move.into)
    assert tables.count("users") == tables.count("visits") == 1


def test_other_imports_warn_of_the_counter_before_they_write(
    move: Move, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def warning(*words: str) -> str:
        assert main(["import", "a.jsonl", *words, *move.into]) == 0
        return said.pop()

    said: list[str] = []
    monkeypatch.setattr(ImportSender, "write", lambda *_: said.append(capsys.readouterr().err))
    move.export(1, "a.jsonl")
    assert "not imported: 2.last_id (stored as 2.counter)." in warning("2.notes", "--ignore-counters")
    assert "last_id" in warning("2.users", "--ignore-counters")
    lines = (warning("2.users", "2.counter") + warning("2.sale")).splitlines()
    expected = [f"the import replaces any value that __init__ has given to 2.{each}" for each in ("last_id", "sale")]
    assert lines == ([] if move.cls.__init__ is object.__init__ else expected)
    move.new.execute(move.cls.assign(7), timeout=DEADLINE)
    assert "last_id" in warning("2.users", "--ignore-counters")
