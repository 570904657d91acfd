"""Any leader fills the indexes of all classes in pages, and keeps them right (rule 79)."""

import collections
import contextlib
import functools
import io
import random
import re
from typing import Any

import pytest

import paxos
from marks import long_cases
from paxos.group.system.records import Drop
from paxos.machine.context import Context
from paxos.typed import tentative
from paxos.typed.bookkeeping import applied_state, join_node
from paxos.typed.releases.schema import Schema
from paxos.typed.tables import backfills
from paxos.typed.tables._transaction import TRANSACTIONS
from paxos.typed.tables.dropping import layout_after
from paxos.typed.tables.loading import extended_layout, show
from paxos.typed.tables.stored import Stored, StoredState
from paxos.typed.tables.stored_index import LACKING
from paxos.typed.tentative import Tentative
from two_releases import module, releases

pytestmark = pytest.mark.slow

SOURCE = """
from zoneinfo import ZoneInfo
NAN, NOON = float("nan"), datetime.datetime(2030, 1, 1, 12)
{classes}
class M(paxos.Replicated):
    rows: paxos.Table[{key}, Row]
    {body}

    @paxos.command
    def do(self, code: str) -> None:
        exec(code, globals() | dict(rows=self.rows, self=self))
"""


def source(fields: str, body: str, classes: str = "", key: str = "int") -> str:
    return SOURCE.format(classes=f"{classes}\n@dataclass\nclass Row: {fields}", body=body, key=key)


class Group:
    """The state of a group, without nodes. The checksum of a class is the name of its module."""

    def __init__(self, first: Any, code: str = "") -> None:
        self.root = first()
        join_node(self.root)
        self.applied = applied_state(self.root)
        self.lead(first)
        self.do(code)

    def lead(self, cls: Any) -> None:
        checksum = getattr(cls, "__module__", "")
        self.cls, self.tentative = cls, Tentative(self.root, cls, Context(), lambda *_: None, checksum=checksum)

    def apply_write_set(self) -> bytes:
        self.applied.apply_changes(changes := self.tentative.journal.take(), max)
        assert self.applied.checksum() == self.tentative.journal.checksum()
        return changes

    def do(self, code: str) -> None:
        (outcome,) = self.tentative.run([(call := self.cls.do(code)).data])
        self.apply_write_set()
        call.method.result(outcome)

    def lay_out(self, layout: bytes | None) -> None:
        if layout is not None:
            self.tentative.lay_out(layout)
            self.apply_write_set()
            self.lead(self.cls if self.cls and self.state_of(self.cls).is_complete else None)

    def record(self, cls: Any) -> None:
        self.lay_out(extended_layout(self.applied.pinned(), cls, cls.__module__))

    def forget(self, cls: Any) -> None:
        state = self.applied.pinned()
        self.lay_out(state.with_schemas(state.classes.keys() - {cls.__module__}).layout())

    def fill(self, cls: Any) -> Any:
        self.record(cls)
        while self.applied.has_backfills:
            self.tentative.do_backfill_page()
            self.apply_write_set()
        return self.state_of(cls)

    def restart(self) -> None:
        self.applied.snapshot(file := io.BytesIO())()
        self.applied.restore(io.BytesIO(file.getvalue()))
        self.lead(self.cls)

    def state_of(self, cls: Any) -> Any:
        return self.applied.index_state(cls.__module__)

    def view(self, cls: Any) -> Any:
        show(view := cls(), self.applied.pinned())
        return view


# -- the model

#: The fields, the indexes and the enums of each release. An index is unique if its name says so.
RELEASES = [
    ("name: str; size: int; price: float = 0.0; at: datetime.datetime | None = None", {}, "A = 1; B = 2"),
    ("name: str; size: int; price: float = 1.0", {"a": "size name", "b": "price"}, "A = 1; B = 2"),
    ("name: str; code: int | None = None; rank: Rank = Rank.B", {"unique": "code", "a": "rank"}, "A = 1; B = 2; C = 0"),
    ("name: str; size: int | None = 7; at: datetime.datetime | None = None", {"a": "at size"}, "A = 1; B = 2"),
    (
        "name: str; size: int; code: int | None = None; rank: Rank = Rank.A",
        {"a": "size name", "b": "rank"},
        "A = 1; B = 5",
    ),
    ("name: str; size: int; at: datetime.datetime | None = None", {"unique": "name size", "a": "at"}, "A = 1; B = 2"),
]
VALUES = {
    "name": ["''", "'a'", "'b'", "'c'"],
    "size": ["0", "1", "2", "7", "Rank.B", "None"],
    "price": ["0.0", "1.0", "2", "-1.5", "NAN"],
    "at": ["None", "None", "None", "NOON", "NOON.replace(tzinfo=ZoneInfo('Asia/Tokyo'))"],
    "code": ["None", "1", "2", "3", "Rank.B"],
    "rank": ["Rank.A", "Rank.B", "[*Rank][-1]"],
}
KEYS = ["", *"abcdefgh"]


@functools.cache
def classes() -> dict[Any, tuple[list[str], dict[str, str]]]:
    found = {}
    for fields, indexes, members in RELEASES:
        body = [
            f"{name} = paxos.Index('rows', *{each.split()}, unique={name == 'unique'})"
            for name, each in indexes.items()
        ]
        text = source(fields, "; ".join(["best: Rank = Rank.A", *body]), f"class Rank(enum.IntEnum): {members}", "str")
        found[module(text)["M"]] = [each.split(":")[0] for each in fields.split("; ")], indexes
    return found


def statement(rng: random.Random, fields: list[str]) -> str:
    key, other, field = repr(rng.choice(KEYS)), repr(rng.choice(KEYS)), rng.choice(fields)
    weights = {
        f"rows[{key}] = Row({', '.join(rng.choice(VALUES[each]) for each in fields)})": 30,
        f"if {key} in rows: rows[{key}].{field} = {rng.choice(VALUES[field])}": 15,
        f"if {key} in rows: del rows[{key}]": 8,
        f"if {key} in rows: rows[{other}] = rows.pop({key})": 4,
        "rows.clear()": 1,
        "raise KeyError": 2,
    }
    return rng.choices([*weights], [*weights.values()])[0]


def content(state: StoredState) -> dict[bytes, object]:
    """Returns the entries and the faults of each index, once it is filled."""
    backfills.finish_backfills(state := state.copy())
    found: dict[bytes, object] = {}
    for name, index in state.tables["rows"].indexes.items():
        index.notes.swap(LACKING, None)
        found[name] = (
            [*Stored(None, index.entries).encoded()],
            index.entries.zones,
            [*Stored(None, index.notes).encoded()],
        )
    return found


def check_sorts(view: Any, indexes: dict[str, str]) -> None:
    """Compares complete indexes with the rows as their own class reads them."""
    rows = {}
    for key in view.rows:
        with contextlib.suppress(paxos.VersionRefused):
            rows[key] = view.rows[key]
    for name, fields in indexes.items():
        index, count = getattr(view, name), 0
        for key, row in rows.items():
            values = tuple(getattr(row, each) for each in fields.split())
            if name != "unique":
                assert repr(index[*values, key]) == repr(row)
            elif None in values:
                continue
            else:
                assert repr(index[values if values[1:] else values[0]]) == repr(row)
            count += 1
        assert count <= len(index) <= count + len(view.rows) - len(rows)


def take_step(rng: random.Random, group: Group, seen: collections.Counter[str]) -> None:
    cls, eligible = rng.choice([*classes()]), [each for each in classes() if group.state_of(each).is_complete]
    (verb,) = rng.choices(["record", "forget", "lead", "restart", "page", "call"], [2, 2, 4, 1, 6, 14])
    if verb in ("record", "forget"):
        getattr(group, verb)(cls)
        return
    if verb == "lead":
        group.lead(rng.choice([None, *eligible, *eligible]))
        assert group.apply_write_set() == b"", "a new leader changes nothing"
        if group.cls is not None and rng.random() < 0.4:
            TRANSACTIONS[id(group.tentative.machine)].least_allowance = -1  # as in a long transaction
    elif verb == "restart":
        group.restart()
    elif verb == "page" or group.cls is None:
        group.tentative.do_backfill_page()
        group.apply_write_set()
    else:
        if rng.random() < 0.2:
            group.tentative.do_backfill_page()
        try:
            group.do("\n".join(statement(rng, classes()[group.cls][0]) for _ in range(rng.randint(1, 3))))
            seen["write while filling" if group.applied.has_backfills else "write"] += 1
        except paxos.PaxosError as error:
            expected = "KeyError", "but must be", "NaN", "time zone", "is unique"
            if not isinstance(error, paxos.VersionRefused) and not any(each in str(error) for each in expected):
                raise
            seen[type(error).__name__] += 1
    assert all(group.state_of(each).is_complete for each in eligible), "a complete index stays complete"


@pytest.mark.parametrize("seeds", [range(10), *long_cases(range(10, 85))], ids=["2,000 steps", "15,000 steps"])
def test_leaders_take_turns_and_each_index_equals_a_fresh_one(seeds: range, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backfills, "PAGE_ROWS", 3)
    seen = collections.Counter[str]()
    for seed in seeds:
        rng, group = random.Random(seed), Group(next(iter(classes())))
        for step in range(200):
            take_step(rng, group, seen)
            state = group.applied.pinned()
            assert content(state) == content(state.with_schemas([]).with_indexes(state.classes)), (seed, step)
            found = group.state_of(cls := rng.choice([*classes()]))
            seen["refusal"] += found.is_refused
            if found.is_complete:
                check_sorts(group.view(cls), classes()[cls][1])
    assert all(seen[each] for each in ("write", "write while filling", "DuplicateKey", "VersionRefused", "refusal")), (
        seen
    )


# -- single cases

BY_A, UNIQUE = "by_a = paxos.Index('rows', 'a')", "by_a = paxos.Index('rows', 'a', unique=True)"


def test_an_index_may_be_larger_than_a_write_set(monkeypatch: pytest.MonkeyPatch) -> None:
    old, new = releases(source("a: str", f"«→{BY_A}»"))
    group = Group(old, "rows.update({key: Row('x' * 40_000) for key in range(100)})")
    monkeypatch.setattr(tentative, "MOST_WRITE_SET_BYTES", 800_000)
    assert group.fill(new).is_complete
    assert len(group.view(new).by_a) == 100


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        ("str", "'ä' * 200"),
        ("bytes", "b''"),
        ("complex", "9j"),
        ("Part", "Part(9, 9)"),
        ("frozenset[Part]", "frozenset([Part(9, 9)])"),
        ("list[Any]", "functools.reduce(lambda inner, _: [inner], range(150), [Part(9, 9)])"),
    ],
)
def test_a_backfill_takes_the_field_of_the_row_and_not_that_of_a_part(hint: str, value: str) -> None:
    part = "import functools\nfrom typing import Any\n@dataclass(frozen=True)\nclass Part: a: int; b: int"
    old, new = releases(source(f"before: {hint}; a: int; after: {hint}; part: Part", f"«→{BY_A}»", part))
    group = Group(old, f"rows[0] = Row({value}, 1, {value}, Part(9, 9))")
    assert group.fill(new).is_complete
    assert [*group.view(new).by_a] == [(1, 0)]


def test_no_code_uses_an_index_before_it_is_complete(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backfills, "PAGE_ROWS", 250)
    old, new = releases(source("a: int", f"«→{BY_A}»"))
    group = Group(old, "rows.update({key: Row(-key) for key in range(600)})")
    group.record(new)
    group.applied.show_in(view := new())
    group.tentative.do_backfill_page()
    group.apply_write_set()
    with pytest.raises(paxos.VersionRefused, match=r"M\.by_a is being filled: 250 of 600 rows"):
        len(view.by_a)
    with pytest.raises(TypeError, match="is being filled"):
        group.lead(new)
    group.fill(new)
    assert (len(view.by_a), next(iter(view.by_a))) == (600, (-599, 599))


@pytest.mark.parametrize(
    ("field", "index", "good", "bad", "why"),
    [
        ("a: int", UNIQUE, "key", "0", r"3 of 4 rows .*rows\[0\] and rows\[1\] both have a=0"),
        ("a: float", BY_A, "key", "NAN", r"2 of 4 rows .*rows\[1\]: NaN"),
        ("a: str = None", BY_A, "''", "None", "NoneType stands in the place of str"),
        ("a: datetime.time", BY_A, "NOON.time()", "datetime.time(tzinfo=datetime.UTC)", "no fixed order"),
        ("a: datetime.datetime", BY_A, "NOON", "NOON.replace(tzinfo=datetime.UTC)", "`a` has a time zone in only some"),
    ],
)
def test_faults_refuse_a_class_until_they_are_corrected_and_then_their_calls(
    field: str, index: str, good: str, bad: str, why: str
) -> None:
    old, new = releases(source(field, f"«→{index}»"))
    group = Group(old, f"rows.update({{key: Row({good}) for key in range(4)}}); rows[1].a = {bad}")
    assert group.fill(new).is_refused
    group.do(f"rows[2].a = {bad}")  # a refused class binds nobody
    group.restart()
    assert re.search(why, group.state_of(new).text)
    group.do("del rows[1]")
    assert group.state_of(new).is_refused
    group.do(f"key = 2; rows[2].a = {good}")
    assert group.state_of(new).is_complete
    before = group.applied.checksum()
    with pytest.raises(paxos.PaxosError, match="the index by_a of another release"):
        group.do(f"rows[2].a = {bad}")
    assert group.applied.checksum() == before
    group.forget(new)
    group.do(f"rows[2].a = {bad}")


def test_a_long_command_of_another_class_is_followed_or_undone() -> None:
    old, new = releases(source("a: int", f"«→{UNIQUE}»"))
    group, many = Group(old, "rows[-1] = Row(-1)"), "for key in range(1500): rows[key] = Row(key)\n"
    group.fill(new)
    for first, count in ("", 1501), ("rows.clear()\n", 1500):
        with pytest.raises(paxos.DuplicateKey) as raised:
            group.do(first + many + "rows[0].a = 9")
        assert (raised.value.index, raised.value.key) == ("by_a", 9)
        group.do(first + many + "rows[0].a, rows[9].a = 9, 0")
        assert len(group.view(new).by_a) == count


@pytest.mark.parametrize(
    ("classes", "hint", "value", "key"),
    [
        ("class X(enum.StrEnum): A = '«a→z»'", "str", "X.A", "z"),
        ("class X(enum.IntFlag): A = 1; B = 16", "int", "X.A | X.B", 17),
        ("class X(NamedTuple): «p: int; q: int→q: int; p: int»", "tuple[int, int]", "X(1, 2)", (2, 1)),
        ("class X(enum.IntEnum): A = «1→3»", "tuple[int | None, ...]", "(X.A, None)", (3, None)),
        ("class X(str): pass", "str", "X('a')", "a"),
        ("class X(float): pass", "float", "X(1.5)", 1.5),
        ("X = int", "Decimal", "Decimal('2.0')", 2),
        ("X = http.HTTPStatus", "int", "X.OK", 200),
    ],
)
def test_a_value_sorts_as_the_class_of_the_index_reads_it(classes: str, hint: str, value: str, key: object) -> None:
    old, new = releases(source(f"a: {hint}; x: X | None = None", f"«→{BY_A}»", classes))
    group = Group(old, f"rows[1] = Row({value})")
    group.fill(new)
    group.do(f"rows[2] = Row({value})")
    assert [*group.view(new).by_a] == [(key, 1), (key, 2)]
    group.lead(new)
    group.do("del rows[1], rows[2]; assert not self.by_a")


def test_a_class_with_other_entries_has_another_checksum() -> None:
    """Otherwise two nodes would replace each other's index for ever."""
    pair = "class X(NamedTuple): «p: int; q: int→q: int; p: int»"
    old, new = releases(source("a: tuple[int, int]; x: X", BY_A, pair))
    assert Schema({0: old}).checksum != Schema({0: new}).checksum


def test_an_index_stays_through_changes_that_keep_its_entries() -> None:
    more = "class X(enum.StrEnum): A = 'a'«→; B = 'b'»\n«→@paxos.stored_as(b='a')»"
    fields = "«a: str→b: str = ''»; x: X = X.A\n«→class Gift(Row): pass»"
    old, new = releases(source(fields, "«by_a→by_b» = paxos.Index('rows', '«a→b»', 'x')", more))
    group = Group(old, "rows[1] = Row('a')")
    group.record(new)
    group.forget(old)
    assert (group.applied.has_backfills, len(group.view(new).by_b)) == (False, 1)


def test_the_classes_of_rows_may_store_a_field_under_different_names() -> None:
    fields = "a: int\n@paxos.stored_as(a='z')\n@dataclass\nclass Gift: a: int"
    old, new = releases(source(fields, f"«→{BY_A}»").replace("Row]", "Row | Gift]"))
    group = Group(old, "rows.update({1: Row(5), 2: Gift(4)})")
    group.fill(new)
    assert [*group.view(new).by_a] == [(4, 2), (5, 1)]


def test_a_leader_fills_the_index_of_a_table_that_it_lacks() -> None:
    body = "more: paxos.Table[int, Gift]«→; by_a = paxos.Index('more', 'a')»"
    old, new = releases(source("a: int", body, "class Gift(NamedTuple): a: int"))
    group = Group(old, "self.more[1] = Gift(2)")
    group.record(lacking := module(source("a: int", ""))["M"])
    group.lead(lacking)
    group.fill(new)
    assert [*group.view(new).by_a] == [(2, 1)]


def test_a_later_default_gives_an_entry_to_a_row_without_the_field() -> None:
    first, last = releases(source("a: int«→ = 7»", BY_A))
    group = Group(first, "rows[1] = Row(1)")
    group.record(lacking := module(source("b: int = 0", ""))["M"])
    group.lead(lacking)
    group.do("rows[1] = Row(); rows[2] = Row()")
    assert (len(group.view(first).by_a), (1, 1) in group.view(first).by_a) == (1, True)
    group.fill(last)
    assert [*group.view(first).by_a] == [*group.view(last).by_a] == [(1, 1), (7, 2)]


def test_a_drop_of_its_field_in_one_class_of_rows_makes_an_index_begin_again() -> None:
    fields = "a: int«→; box: Box | None = None\nclass Gift(Row): pass\nclass Box(NamedTuple): a: int»"
    old, new = releases(source(fields, BY_A))
    group = Group(new, "rows.update({1: Row(1, Box(1)), 2: Gift(2)})")
    group.record(old)
    for name, stays_complete in ("Box.a", True), ("Gift.a", False):
        group.lay_out(layout_after(group.applied.pinned(), [Drop(name.encode(), 0, name, 0, (old.__module__,))]))
        assert group.state_of(old).is_complete == stays_complete
        group.fill(old)
    assert (len(group.view(old).by_a), (1, 1) in group.view(old).by_a) == (1, True)


def test_a_class_replaces_and_deletes_rows_that_it_cannot_read() -> None:
    old, new = releases(source("a: X«→ | None»", BY_A, "class X(enum.Enum): A = 1«→; B = 2»"))
    group = Group(new, "rows.update({1: Row(X.B), 2: Row(X.B), 3: Row(None)})")
    assert group.fill(old).is_complete, "a wider type refuses no rollback"
    group.lead(old)
    group.do("rows[1] = Row(X.A); del rows[2], rows[3]")
    assert len(group.view(old).by_a) == len(group.view(new).by_a) == 1


def test_a_layout_may_follow_calls_in_one_write_set() -> None:
    old, new = releases(source("a: int", f"count: int = 0«→; {BY_A}»"))
    group = Group(old)
    group.tentative.run([old.do("self.count = 1; rows[1] = Row(2)").data])
    with pytest.raises(ValueError, match="not valid"):
        group.tentative.lay_out(b"?")
    group.fill(new)
    assert (group.view(new).count, [*group.view(new).by_a]) == (1, [(2, 1)])


@pytest.mark.parametrize("failure", ["raise KeyError", "rows[2].a = rows[1].a"])
def test_an_undo_keeps_the_zones_that_a_backfill_has_counted(failure: str) -> None:
    old, new = releases(source("a: datetime.datetime", f"«→{UNIQUE}»"))
    group = Group(old, "rows[1] = Row(NOON)")
    group.record(new)
    group.do("rows[2] = Row(NOON.replace(day=2))")
    group.fill(new)
    with pytest.raises(paxos.PaxosError):
        group.do(f"rows[3] = Row(NOON.replace(day=3)); {failure}")
    with pytest.raises(paxos.PaxosError, match="time zone"):
        group.do("rows[3] = Row(NOON.replace(tzinfo=datetime.UTC))")
