"""``paxos import``: exports come back exactly, files of other programs load, and a bad file changes nothing."""

import enum
import gzip
import sqlite3
from array import array
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC, date, datetime, time
from decimal import Decimal
from pathlib import Path
from random import Random
from typing import Any, NamedTuple, TypedDict
from unittest import mock
from uuid import UUID

import attrs
import msgspec
import pydantic
import pytest

import paxos
from commands import complaint, printed, shows
from drawn_values import LEAVES
from nodes import DEADLINE, PATIENT, book
from paxos import recipes
from paxos.api.tables import load_page
from paxos.cli import main
from paxos.offline.exports import import_sender, import_table
from tests.support.two_releases import machine_text, module

NAIVE = "--zone", "none"


class Color(enum.Enum):
    RED = "r"


@paxos.stored_as(email="mail")
@dataclass
class User:
    email: str
    age: int = 0
    seen: datetime | None = None


@paxos.stored_as(scores="points")
class Blog(paxos.Replicated):
    users: paxos.Table[int, User]
    by_email = paxos.Index[User]("users", "email", unique=True)
    by_seen = paxos.Index[User]("users", "seen")
    scores: paxos.Table[tuple[str, datetime], float]
    last_id: int = 0

    @paxos.command
    def sign_up(self, email: str) -> int:
        self.last_id += 1
        self.users[self.last_id] = User(email)
        return self.last_id


class Model(pydantic.BaseModel):
    at: datetime
    url: pydantic.HttpUrl
    size: int = 1


@attrs.define
class Defined:
    color: Color


class Struct(msgspec.Struct):
    data: bytes


class Point(NamedTuple):
    x: int


class Span(TypedDict):
    start: date


class Plain:
    price: Decimal

    def __init__(self) -> None:
        self.price = Decimal("1.50")


class Slotted(Plain):
    __slots__ = ("note",)
    note: str

    def __init__(self) -> None:
        super().__init__()
        self.note = "a"


DAY = date(2026, 12, 27)
OBJECTS = [
    *(each for each in LEAVES if not isinstance(each, type) and not (type(each) is int and each < -(10**4000))),
    bytearray(b"a"), array("d", [1.5]), Random(1), Color.RED, User("a"), Defined(Color.RED), Struct(b"\xff"), Point(1),
    Model.model_validate({"at": "2026-12-27T00:00:00Z", "url": "http://a.b", "size": 1}), Plain(), Slotted(),
]  # fmt: skip
ROWS: list[tuple[Any, Any]] = [
    *((type(each), each) for each in OBJECTS),
    (list[date], [DAY]), (tuple[int, date], (1, DAY)), (dict[int, date], {2: DAY, 1: DAY}), (deque[int], deque([1], 2)),
    (defaultdict[str, list[int]], defaultdict(list, a=[1])), (OrderedDict[str, int], OrderedDict(b=1, a=2)),
    (Counter[str], Counter("aab")), (set[str], {*"abc"}), (frozenset[date], frozenset([DAY])), (Span, {"start": DAY}),
    (Plain, Slotted()), (User | Point, Point(1)), (list[str], ["same text"] * 2),
]  # fmt: skip
KEYS = (
    "a",
    b"\0",
    -(10**30),
    True,
    0.5,
    Decimal("1.5"),
    DAY,
    datetime(2026, 1, 1, tzinfo=UTC),
    time(1),
    UUID(int=1),
    Color.RED,
)
TABLE: Any = paxos.Table
HINTS = [*dict.fromkeys(hint for hint, _ in ROWS)]
TABLES = {f"rows_{at}": TABLE[int, hint] for at, hint in enumerate(HINTS)}
TABLES |= {f"keys_{at}": TABLE[type(key) | None, None] for at, key in enumerate(KEYS)}
ManyTables: Any = type("ManyTables", (Blog,), {"__annotations__": TABLES})


class Everything(ManyTables):
    anything: paxos.Table[int, Any]
    untouched: int = 7
    back_at_default: int = 0
    corner: Point
    from_init: int

    def __init__(self) -> None:
        self.corner, self.from_init = Point(0), 3

    @paxos.command
    def fill(self) -> None:
        for at, (hint, row) in enumerate(ROWS):
            getattr(self, f"rows_{HINTS.index(hint)}")[at] = row
        for at, key in enumerate(KEYS):
            getattr(self, f"keys_{at}").update({key: None, None: None})
        self.scores["a", datetime(2026, 1, 1)] = self.sign_up("ada")
        self.corner, self.back_at_default = Point(1), 1

    @paxos.command
    def fill_more(self) -> None:
        self.anything.update(enumerate(row for _, row in ROWS))
        self.back_at_default = 0

    @paxos.query
    def checksum(self) -> str:
        return self.digest()


@paxos.retired("last_id")
@paxos.stored_as("Blog", people="users")
class Later(paxos.Replicated):
    people: paxos.Table[int, User]
    points: paxos.Table[tuple[str, datetime], float]

    @paxos.command
    def leave(self, key: int) -> None:
        del self.people[key]


SEVERAL = {0: recipes.Counter, 3: Blog}


def opened(path: Path, code: Any, **options: Any) -> paxos.SyncNode:
    options = {"serve": f"unix:{path}.sock", "mirror": False, **PATIENT, **options}
    node = paxos.SyncNode.open(path, node_id=1, cluster=book(1), state_machine=code, **options)
    node.wait_ready(DEADLINE)
    return node


def into(app: str = "Blog") -> tuple[str, ...]:
    return "--at", "unix:node.sock", "--app", f"{__name__}:{app}", "--ignore-counters"


def users_in(group: paxos.SyncGroup) -> dict[int, User]:
    return {row.key: row.value for row in group.tables(Blog).scan("users")}


@pytest.fixture(autouse=True)
def _small_pages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)  # --app would add it for good
    monkeypatch.setattr(import_table, "MOST_PAGE_ROWS", 2)


@pytest.fixture
def node(tmp_path: Path) -> Iterator[paxos.SyncNode]:
    with opened(tmp_path / "node", Blog, kinds={"blog": Blog, "several": SEVERAL}, max_value=20_000) as node:
        yield node


def export_users(node: paxos.SyncNode, *files: str) -> None:
    source = node.create_group("source", kind="blog", timeout=DEADLINE)
    for email in "abcde":
        source.execute(Blog.sign_up(email), timeout=DEADLINE)
    for file in files:
        printed(0, "export", file, "--group", "source", "--at", "unix:node.sock")


@pytest.mark.parametrize("file", ["all.jsonl", "all.sqlite"])
def test_each_type_comes_back_with_an_equal_checksum(tmp_path: Path, file: str) -> None:
    with opened(tmp_path / "old", Everything) as old, opened(tmp_path / "node", Everything) as new:
        old.execute(Everything.fill(), timeout=DEADLINE)
        old.execute(Everything.fill_more(), timeout=DEADLINE)
        printed(0, "export", file, "--at", "unix:old.sock")
        assert new.read(Everything.checksum()) != old.read(Everything.checksum())
        printed(0, "import", file, *into("Everything"))
        assert new.read(Everything.checksum()) == old.read(Everything.checksum())
        again = printed(0, "import", file, *into("Everything"))
        assert all(line.split()[1:3] == ["0", "0"] for line in again.splitlines()[1:])


def test_files_of_other_programs(node: paxos.SyncNode) -> None:
    Path("a.csv").write_bytes(b'\xef\xbb\xbfid,email,age,seen\r\n1,"a,\nb",,2026-01-01 00:00:00\r\n\r\n')
    Path("a.jsonl").write_text('{"age": 2, "email": "[b]"}')
    Path("b.jsonl").write_text('{"who": "a", "when": "2026-01-01T00:00:00", "score": 1.5}\n')
    with closing(sqlite3.connect("a.db")) as db:
        db.execute("create table old as select 3 as id, 'c' as email, null as seen")
    assert "dry run" in printed(0, "import", "a.csv", "users", "--key", "id", "--dry-run", *NAIVE, *into())
    assert not users_in(node)
    printed(0, "import", "a.csv", "users", "--key", "id", *NAIVE, *into())
    printed(0, "import", "a.jsonl", "users", "--key", "age", *NAIVE, *into())
    printed(0, "import", "a.db", "users", "--key", "id", "--from-table", "old", *NAIVE, *into())
    printed(0, "import", "b.jsonl", "scores", "--key", "who", "--key", "when", *NAIVE, *into())
    assert users_in(node) == {1: User("a,\nb", 0, datetime(2026, 1, 1)), 2: User("[b]", 2), 3: User("c")}
    assert [row.value for row in node.tables(Blog).scan("scores")] == [1.5]


def test_files_of_pandas_and_excel(node: paxos.SyncNode) -> None:
    """pandas adds a column without a name, and makes floats of ints with a gap. Excel adds empty rows, and rounds."""
    Path("a.csv").write_text(",id,email,age\n0,1,a,3.0\n,,,\n")
    Path("a.jsonl").write_text('{"id":2,"email":"b","age":4.0}')
    assert "add --skip ''" in complaint(1, "import", "a.csv", "users", "--key", "id", *into())
    for file in "a.csv", "a.jsonl":
        printed(0, "import", file, "users", "--key", "id", "--skip", "", *into())
    assert [repr(each.age) for each in users_in(node).values()] == ["3", "4"]
    for age in "3.5", "9007199254740992.0":
        Path("a.csv").write_text(f"id,email,age\n3,c,{age}\n")
        Path("a.jsonl").write_text(f'{{"id":3,"email":"c","age":{age}}}')
        for file in "a.csv", "a.jsonl":
            assert "value.age" in complaint(1, "import", file, "users", "--key", "id", *into())
    Path("a.csv").write_text("id,email,age\n3,c,1.23457E+11\n")
    assert "value.age" in complaint(1, "import", "a.csv", "users", "--key", "id", *into())


def test_the_times_of_django_need_their_zone(node: paxos.SyncNode) -> None:
    """Without a zone, they would make the index refuse each later row that has one."""
    with closing(sqlite3.connect("a.db")) as db:
        db.execute("create table users as select 1 as id, 'a' as email, '2026-01-01 10:00:00' as seen")
        db.executescript("insert into users values (2, 'b', '2026-01-01 12:00:00+02:00')")
    assert "--zone utc" in complaint(1, "import", "a.db", "users", "--key", "id", *into())
    printed(0, "import", "a.db", "users", "--key", "id", "--zone", "utc", *into())
    assert [each.seen for each in users_in(node).values()] == [datetime(2026, 1, 1, 10, tzinfo=UTC)] * 2


@dataclass
class Sale:
    price: Decimal
    weight: float
    at: datetime


class Shop(recipes.Lock):
    sales: paxos.Table[int, Sale]


def test_an_export_of_a_shop_answers_queries_and_comes_back(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with opened(tmp_path / "node", Shop) as node:
        tables = node.tables(Shop)
        for key, text in enumerate(["9.50", "11.500000000000000000001", "-1E+999", "NaN"]):
            sale = Sale(Decimal(text), float(text), datetime(2026, 1, 1, microsecond=key))
            tables.change(tables.to_insert("sales", key, sale))
        printed(0, "export", "a.db", "--at", "unix:node.sock")
        with closing(sqlite3.connect("a.db")) as db:
            assert db.execute("select _key from sales where price > 10 or weight > 10").fetchall() == [(1,)]
            assert db.execute("select count(distinct length(at)) from sales").fetchone() == (1,)  # for pandas
        assert main(["import", "a.db", *into("Shop")]) == 0
        assert capsys.readouterr().err == "the state of the recipe Lock is left out\n"
        assert printed(0, "import", "a.db", "sales", *into("Shop")).split()[4:] == ["sales", "0", "0", "4"]
        assert repr(tables) == "<tables of Shop: sales>"
        said = complaint(1, "import", "a.db", "sales", "--key", "_key", *NAIVE, *into("Shop"))
        assert ("without --key" in said, "--skip" in said) == (True, False)  # --skip _exact would round the prices


def test_a_bad_row_in_a_later_page_changes_nothing(node: paxos.SyncNode) -> None:
    node.execute(Blog.sign_up("ada"), timeout=DEADLINE)
    for line, message in [
        (b"5,x,old,\n", "value.age: it is the str 'old'"),
        (b"five,x,1,\n", "key"),
        (b"-2,x,1,\n", "line 2 has the key -2, too"),
        (b"5,a,1,\n", "by_email is unique, and line 2 has 'a'"),
        (b"5,ada,1,\n", "by_email is unique, and Blog.users[1] has 'ada'"),
        (b"1,x,1,\n", "--overwrite"),
        (b"5,x,1,2026-01-01T00:00:00Z\n", "time zone"),
        (b"5,x\n", "it has 2 cells"),
        (b'5,"x\n\n', "end of data"),
        (b"5,\xff,1,\n", "UTF-8"),
        (b"5,%b,1,\n" % (b"x" * 30_000), "max_value"),
        (b'"%b\n",' % (b"x" * 999) * 11_000, "at most 10,485,760 bytes"),
    ]:
        Path("a.csv").write_bytes(b"id,email,age,seen\n-2,a,1,2026-01-01T00:00:00\n-1,b,1,\n0,c,1,\n" + line)
        said = complaint(1, "import", "a.csv", "users", "--key", "id", *NAIVE, *into())
        assert all(each in said for each in ("line 5: ", message, "Nothing was imported")), said
        assert users_in(node) == {1: User("ada")}


def test_time_zones_are_compared_before_any_write(node: paxos.SyncNode) -> None:
    Path("a.csv").write_text("id,email,seen\n1,a,2026-01-01T00:00:00\n")
    Path("b.csv").write_text("id,email,seen\n2,b,\n3,c,\n4,d,2026-01-01T00:00:00Z\n")
    Path("c.csv").write_text("a,b,c\nx,2026-01-01T00:00:00,1\nx,2026-01-02T00:00:00Z,1\n")
    printed(0, "import", "a.csv", "users", "--key", "id", *NAIVE, *into())
    assert "line 4: " in complaint(1, "import", "b.csv", "users", "--key", "id", *NAIVE, *into())
    assert "line 3: " in complaint(1, "import", "c.csv", "scores", "--key", "a", "--key", "b", *NAIVE, *into())
    assert len(users_in(node)) == 1


def test_corrupt_and_hostile_files_change_nothing(node: paxos.SyncNode) -> None:
    export_users(node, "a.jsonl", "a.sqlite")
    lines, pages = Path("a.jsonl").read_bytes(), Path("a.sqlite").read_bytes()
    with closing(sqlite3.connect("a.sqlite")) as db:
        db.execute("drop table users")
        db.execute(
            "create view users as with recursive r(_key) as (select 1 union all select 1 from r) select * from r"
        )
    for data, message in [
        (b"", "no file of `paxos export`"),
        (lines[:-20], "cut off"),
        (lines[: lines.rindex(b"{")], "cut off"),
        (lines * 2, "has ended"),
        (gzip.compress(lines), "gunzip"),
        (b'{"a":' + b"[" * 100_000, "line 1"),
        (lines.replace(b'"paxos_export":2', b'"paxos_export":99'), "format 99"),
        (lines.replace(b'"machines"', b'"x"'), "machines"),
        (lines.replace(b'"table":"users"', b'"table":"x"'), "does not name 'x'"),
        (lines.replace(b'"users"', b'"\\u001b"'), r"your code lacks \x1b"),
        (lines.replace(b'"key":5,', b""), "line 7: a line needs"),
        (pages[:-1], "cut off"),
        (pages[:-4096], "malformed"),
        (Path("a.sqlite").read_bytes(), "no table 'users'"),
    ]:
        Path("bad").write_bytes(data)
        assert message in complaint(1, "import", "bad", *into())
    assert "It has last_id" in complaint(1, "import", "a.jsonl", "usres", *into())
    assert "Its tables: scores" in complaint(1, "import", "a.jsonl", "usres", "--key", "id", *into())
    assert "--key names id" in complaint(1, "import", "a.jsonl", "users", "--key", "id", *into())
    assert not users_in(node)
    assert node.execute(Blog.sign_up("ada"), timeout=DEADLINE) == 1


def test_only_overwrite_replaces_a_row_or_an_attribute(node: paxos.SyncNode) -> None:
    export_users(node, "a.jsonl")
    for email in "a", "other":
        node.execute(Blog.sign_up(email), timeout=DEADLINE)
    assert "last_id exists" in complaint(1, "import", "a.jsonl", *into())
    assert "name it there too" in complaint(1, "import", "a.jsonl", "--overwrite", *into())
    assert "users[2] exists" in complaint(1, "import", "a.jsonl", "users", *into())
    shows(
        printed(0, "import", "a.jsonl", "users", "last_id", "--overwrite", *into()),
        """
        name     new  replaced  equal
        last_id  0    1         0
        users    3    1         1
        """,
    )
    assert users_in(node) == users_in(node.group("source"))


def test_an_interrupted_import_can_be_repeated(
    node: paxos.SyncNode, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def interrupted(*arguments: Any, **options: Any) -> object:
        if users_in(node):
            raise KeyboardInterrupt
        return load_page(*arguments, **options)

    export_users(node, "a.jsonl")
    with monkeypatch.context() as patch:
        patch.setattr(import_sender, "load_page", interrupted)
        assert main(["import", "a.jsonl", *into()]) == 130
    assert "stopped after 3 of 6" in capsys.readouterr().err
    assert node.execute(Blog.sign_up("meanwhile"), timeout=DEADLINE) == 6
    assert "name only the tables" in complaint(1, "import", "a.jsonl", *into())
    assert printed(0, "import", "a.jsonl", "users", *into()).split()[4:8] == ["users", "3", "0", "2"]


def test_a_write_after_the_check_is_not_overwritten(node: paxos.SyncNode, monkeypatch: pytest.MonkeyPatch) -> None:
    def overtaken(*arguments: Any, **options: Any) -> object:
        if not options["dry"]:
            node.execute(Blog.sign_up("newer"), timeout=DEADLINE)
        return load_page(*arguments, **options)

    monkeypatch.setattr(import_sender, "load_page", overtaken)
    Path("a.csv").write_text("id,email\n1,a\n")
    printed(1, "import", "a.csv", "users", "--key", "id", *into())
    assert users_in(node) == {1: User("newer")}


def test_a_page_ends_at_its_size(node: paxos.SyncNode, monkeypatch: pytest.MonkeyPatch) -> None:
    export_users(node, "a.jsonl")
    monkeypatch.setattr(import_table, "PAGE_BYTES", 1)
    monkeypatch.setattr(import_sender, "load_page", loading := mock.Mock(wraps=load_page))
    printed(0, "import", "a.jsonl", "users", "--dry-run", *into())
    assert loading.call_count == 5


def test_a_page_beyond_max_value_is_split(node: paxos.SyncNode) -> None:
    Path("a.csv").write_text(f"id,email\n1,{'a' * 15_000}\n2,{'b' * 15_000}\n")
    printed(0, "import", "a.csv", "users", "--key", "id", *into())
    assert len(users_in(node)) == 2


def test_a_group_with_a_recipe_and_a_class(node: paxos.SyncNode, capsys: pytest.CaptureFixture[str]) -> None:
    old, new = (node.create_group(name, kind="several", timeout=DEADLINE) for name in ("old", "new"))
    old.execute(Blog.sign_up("ada"), timeout=DEADLINE)
    recipes.Counter.on(old, "visits").add(1)
    printed(0, "export", "a.sqlite", "--group", "old", "--at", "unix:node.sock")
    assert "recipe Counter" in complaint(1, "import", "a.sqlite", "_totals", "--group", "new", *into("SEVERAL"))
    assert "--skip Counter" in complaint(1, "import", "a.sqlite", "--group", "new", *into("SEVERAL"))
    assert main(["import", "a.sqlite", "--group", "new", "--skip", "Counter", *into("SEVERAL")]) == 0
    assert "recipe Counter is left out" in capsys.readouterr().err
    assert (users_in(new), users_in(node)) == ({1: User("ada")}, {})


def test_an_export_fits_a_later_release(
    node: paxos.SyncNode, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    export_users(node, "a.jsonl")
    with opened(tmp_path / "later", Later) as later:
        assert main(["import", "a.jsonl", *into("Later"), "--at", "unix:later.sock"]) == 0
        assert "last_id is left out" in capsys.readouterr().err
        assert later.tables(Later).count("people") == 5


def release(row: str, more: str = "") -> tuple[Any, tuple[str, ...]]:
    """Returns a class, and the options for an import with it."""
    body = f"t: paxos.Table[int, A]{more}\n    @paxos.command\n    def add(self) -> None: self.t[0] = A()"
    code = module(machine_text(row, body))["M"]
    return code, ("--at", "unix:node.sock", "--app", f"{code.__module__}:M")


@pytest.mark.parametrize("file", ["a.jsonl", "a.sqlite"])
def test_a_withdrawn_name_in_an_export_fills_no_other_field(
    tmp_path: Path, file: str, capsys: pytest.CaptureFixture[str]
) -> None:
    canary, _ = release("@dataclass\nclass A: x: bool = True", "; gone: str = ''")
    corrected, options = release("@paxos.stored_as(x='x_2')\n@dataclass\nclass A: x: bool = False")
    with opened(tmp_path / "old", canary) as old:
        old.execute(canary.add(), timeout=DEADLINE)
        printed(0, "export", file, "--at", "unix:old.sock")
    with opened(tmp_path / "node", corrected) as node:
        for name in "gone", "A.x":
            assert f"--skip {name}." in complaint(1, "import", file, *options)
            options += "--skip", name
        for name in "t", "A.x_2", "x_2":
            assert f"your code has {name}," in complaint(1, "import", file, *options, "--skip", name)
        assert main(["import", file, *options]) == 0
        assert "the export is older than A.x_2." in capsys.readouterr().err
        assert node.tables(corrected).get("t", 0).value.x is False


def test_an_import_says_that_it_replaces_a_value_from_init(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    code, options = release("class A: ...", "; salt: str\n    def __init__(self): self.salt = uuid.uuid4().hex")
    with opened(tmp_path / "old", code), opened(tmp_path / "node", code):
        printed(0, "export", "a.jsonl", "--at", "unix:old.sock")
        for is_first in True, False:
            assert main(["import", "a.jsonl", *options]) == 0
            assert ("__init__ has given to salt" in capsys.readouterr().err) == is_first


def test_the_user_needs_the_right_to_change(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("acl").write_text("user app on >pw ~* +@all -paxos.change\nuser loader on >pw ~* +write +paxos.change")
    Path("a.csv").write_text("id,email\n1,a\n")
    monkeypatch.setenv("PAXOS_PASSWORD", "pw")
    with opened(tmp_path / "node", Blog, serve=(at := book(1)[1]), access=paxos.Access(acl_file="acl")) as node:
        words = "import", "a.csv", "users", "--key", "id", *into(), "--at", at, "--user"
        assert "paxos.change" in complaint(1, *words, "app").lower()
        assert not users_in(node)
        printed(0, *words, "loader")


@paxos.stored_as("User", email="mail")
@dataclass
class Member:
    email: str
    age: int = 0
    seen: datetime | None = None
    credit: int = 0


@paxos.stored_as("Blog")
class Club(paxos.Replicated):
    users: paxos.Table[int, Member]

    @paxos.command
    def pay(self, key: int) -> None:
        self.users[key] = Member("c", credit=5)


def test_a_row_that_an_older_class_would_corrupt_is_found_before_any_write(tmp_path: Path) -> None:
    Path("a.csv").write_text("id,email\n1,a\n2,b\n3,c\n")
    with opened(tmp_path / "node", Club) as node:
        node.execute(Club.pay(3), timeout=DEADLINE)
        said = complaint(1, "import", "a.csv", "users", "--key", "id", "--overwrite", *into())
        assert "users[3] would lose a value of Member.credit" in said
        assert [row.value for row in node.tables(Club).scan("users")] == [Member("c", credit=5)]


def test_a_device_is_refused() -> None:
    assert "no regular file" in complaint(2, "import", "/dev/null", *into())


def test_a_computed_column_is_not_computed(node: paxos.SyncNode) -> None:
    with closing(sqlite3.connect("a.db")) as db:
        db.executescript("create table users (id, email as (hex(zeroblob(id)))); insert into users values (1)")
    assert "computes its column 'email'" in complaint(1, "import", "a.db", "users", "--key", "id", *into())


class Guests(recipes.Lock):
    reserved: paxos.Table[int, None]


class Seats(Guests):
    deadlines: paxos.Table[int, None]

    def wake_at(self) -> float | None:
        return 0.0 if self.deadlines else None

    def wake(self) -> None:
        for seat in self.deadlines:
            del self.deadlines[seat]
            self.reserved.pop(seat, None)


@dataclass
class Deadline:
    until: float


class ExpiringSeats(Guests):
    deadlines: paxos.Table[int, Deadline]
    ends = paxos.Expiry("deadlines", "until", then="free")

    def free(self, seat: int, _: Deadline) -> None:
        del self.deadlines[seat], self.reserved[seat]


def test_the_method_of_an_expiry_counts_as_a_timer(tmp_path: Path) -> None:
    with opened(tmp_path / "node", ExpiringSeats) as node:
        tables = node.tables(ExpiringSeats)
        tables.change(tables.to_insert("reserved", 1, None))
        printed(0, "export", "a.jsonl", "--at", "unix:node.sock")
        assert "ExpiringSeats has a timer" in complaint(1, "import", "a.jsonl", *into("ExpiringSeats"))


def test_a_timer_gets_the_tables_in_an_order_that_the_operator_has_chosen(tmp_path: Path) -> None:
    with opened(tmp_path / "node", Seats, kinds={"guests": Guests}) as node:
        tables = node.tables(Seats)
        tables.change(tables.to_insert("reserved", 1, None))
        printed(0, "export", "a.jsonl", "--at", "unix:node.sock")
        assert "Seats has a timer" in complaint(1, "import", "a.jsonl", *into("Seats"))
        for names in ["reserved", "deadlines"], ["deadlines", "reserved"]:
            assert printed(0, "import", "a.jsonl", *names, *into("Seats")).split()[4:12:4] == names
        node.create_group("guests", kind="guests", timeout=DEADLINE).tables(Guests).change()
        printed(0, "export", "b.jsonl", "--group", "guests", "--at", "unix:node.sock")
        printed(0, "import", "b.jsonl", "--group", "guests", *into("Guests"))  # a recipe's timer sees none of the rows


class Forms(paxos.Replicated):
    forms: paxos.Table[int, Model | Any]

    @paxos.command
    def submit(self, document: Any, more_levels: int) -> None:
        self.forms[1] = wrapped(document, more_levels)


def wrapped(value: object, levels: int) -> object:
    for _ in range(levels):
        value = {1: value}  # its JSON has three levels
    return value


@pytest.mark.parametrize("file", ["a.jsonl", "a.db"])
def test_the_deepest_argument_leaves_36_levels_for_its_row(tmp_path: Path, file: str) -> None:
    with pytest.raises(paxos.InvalidValue, match="more than 64 levels"):
        Forms.submit(wrapped(1, 65), 0)
    model = Model.model_construct(size=2, at=datetime(2026, 1, 1), url=pydantic.HttpUrl("http://a.b"))
    with opened(tmp_path / "node", Forms) as node:
        tables = node.tables(Forms)
        for at, (document, more_levels) in enumerate([(wrapped(1, 64), 36), (model, 99)]):
            node.execute(Forms.submit(document, more_levels), timeout=DEADLINE)
            printed(0, "export", f"{at}{file}", "--at", "unix:node.sock")
            node.execute(Forms.submit(document, more_levels + 1), timeout=DEADLINE)
            assert "100 levels" in complaint(1, "export", file, "--at", "unix:node.sock")
            printed(0, "import", f"{at}{file}", "--overwrite", *into("Forms"))
            (row,) = tables.scan("forms")
            assert row.value == wrapped(document, more_levels)
        with pytest.raises(paxos.InvalidValue, match="levels"):
            tables.change(row.to_put(wrapped(1, 101)))
        tables.change(row.to_put(wrapped(1, 98)))
