"""The values of retired and withdrawn names stay while commands go on, and return with their release (rule 85)."""

import io
from typing import Any

import pytest

import paxos
from lone_leader import LoneLeader
from paxos.typed.bookkeeping import applied_state
from paxos.typed.tables._transaction import TRANSACTIONS
from paxos.typed.tables.state_check import check_rows
from tests.support.two_releases import FROZEN, MUTABLE, machine_text, moved, releases, run, upgraded

pytestmark = pytest.mark.slow

CLASSES = """
«class Kind(enum.Enum): GIFT = 1→»
«@dataclass\nclass Card: kinds: dict[Kind, list[int]]→»
«→{retired}»
@dataclass
class Line:
    count: int
    «note: Any = None→»
«→{retired}»
@dataclass
class Order:
    total: int
    lines: list[Line]
    «note: Card | str = ""→»
"""
FIRST = "self.t[0] = Order(1, [Line(1, 'a'), Line(2, 'b'), Line(3)], Card({Kind.GIFT: [1]}))"


def there_and_back(classes: str, body: str, first: str, between: str, *, room: int = 1 << 20) -> Any:
    """Runs ``between`` in the new release, between two restarts. Returns the object after a rollback."""
    old, new = releases(machine_text(classes, body))
    (root := old()).run(first)
    machine = moved(root, new)
    for code in "", between:
        TRANSACTIONS[id(machine)].least_allowance = room
        machine.run(code)
        machine.snapshot(stream := io.BytesIO())
        machine.restore(io.BytesIO(stream.getvalue()))
    return moved(machine, old)


@pytest.mark.parametrize("room", [-1, 1 << 20], ids=["released", "held"])
@pytest.mark.parametrize("retired", ["", "@paxos.retired('note')"], ids=["withdrawn", "retired"])
@pytest.mark.parametrize(
    ("code", "has_card", "notes", "loses"),
    [
        ("self.t[0]", True, ["a", "b", None], False),
        ("self.look(); self.t[0].total = 2; self.look()", True, ["a", "b", None], False),
        ("self.t[0] = Order(5, self.t[0].lines)", True, ["a", "b", None], False),
        ("self.t[0].lines.append(Line(1))", True, ["a", "b", None, None], False),
        ("for line in self.t[0].lines: line.count += 1", True, [None] * 3, True),
        ("self.t[0].lines.pop()", True, ["a", "b"], False),
        ("self.t[0].lines[0].count = 9; self.t[1] = Order(0, []); self.t[0].lines[0].count = 1", True, ["a", "b", None], False),
        ("self.t[0].lines[0].count = 9", True, [None, "b", None], True),
        ("self.t[0].lines.reverse()", True, [None, "b", None], True),
        ("del self.t[0]; self.t[1] = Order(0, []); self.t[0] = Order(1, [Line(1)])", False, [None], False),
    ],
)  # fmt: skip
def test_a_row_keeps_its_hidden_values(
    code: str, has_card: bool, notes: list[Any], loses: bool, retired: str, room: int
) -> None:
    body = "t: paxos.Table[int, Order]\n    @paxos.query\n    def look(self) -> int: return self.t[0].total"
    if loses and not retired:
        with pytest.raises(
            paxos.VersionRefused, match=r'M\.t\[0\] would lose a value of Line\.note.*retired\("note"\)'
        ):
            there_and_back(CLASSES.format(retired=retired), body, FIRST, code, room=room)
        return
    machine = there_and_back(CLASSES.format(retired=retired), body, FIRST, code, room=room)
    assert [each.note for each in machine.t[0].lines] == notes
    machine.run(f"assert self.t[0].note == {'Card({Kind.GIFT: [1]})' if has_card else repr('')}")


@pytest.mark.parametrize("kind", ["set", "frozenset"])
def test_each_item_of_a_set_keeps_its_own_hidden_values(kind: str) -> None:
    classes, body = "@dataclass(frozen=True)\nclass A: n: int«; note: int = 0→»", f"t: paxos.Table[int, {kind}[A]]"
    machine = there_and_back(classes, body, f"self.t[0] = {kind}(A(n, -n) for n in range(30))", "self.t[0] |= {A(50)}")
    assert {each.n: each.note for each in machine.t[0]} == {n: -n for n in range(30)} | {50: 0}


def test_clear_deletes_the_hidden_values() -> None:
    code = "row = self.t[0]; self.t.clear(); self.t[0] = copy.copy(row)"
    assert not there_and_back(CLASSES.format(retired=""), "t: paxos.Table[int, Order]", FIRST, code).t[0].note


def test_a_failed_deletion_is_forgotten() -> None:
    old, new = releases(machine_text(CLASSES.format(retired=""), "t: paxos.Table[int, Order]"))
    (root := old()).run(FIRST)
    with pytest.raises(ZeroDivisionError):
        (root := moved(root, new)).run("del self.t[0]; 1 / 0")
    root.run("self.t[0].total = 2")
    assert moved(root, old).t[0].note


@pytest.mark.parametrize("style", FROZEN)
def test_an_attribute_keeps_its_hidden_fields(style: str) -> None:
    classes, body = f"{style}\n    total: int«; note: str→»", "last: Order | None = None; other: tuple[int, ...] = ()"
    machine = there_and_back(classes, body, "self.last = Order(total=1, note='a')", "self.last = Order(total=2)")
    assert (machine.last.total, machine.last.note) == (2, "a")
    assert there_and_back(classes, body, "self.last = Order(total=1, note='a')", "self.other = (1,)").last.note == "a"
    assert there_and_back(classes, body, "self.last = Order(total=1, note='a')", "self.last = None").last is None


def test_a_write_set_has_the_hidden_values() -> None:
    body = "t: paxos.Table[int, A]; a: A | None = None"
    old, new = releases(machine_text("class A(NamedTuple): x: int«; y: int→»", body))
    (root := old()).run("self.t[0] = self.a = A(1, 2)")
    (leader := LoneLeader(root)).lead(new)
    run(leader.tentative.machine, "self.t[0] = self.a = A(3)")
    leader.apply_write_set()
    leader.lead(old)
    assert root.t[0] == root.a == (3, 2)


def test_tables_and_attributes_stay_without_their_classes() -> None:
    body = "«t: paxos.Table[C, A]; by_x = paxos.Index('t', 'x'); a: A = A(1); b: int = 2→»"
    classes = "«class C(enum.Enum): X = 1\nclass A(NamedTuple): x: int→»"
    machine = there_and_back(classes, body, "self.t[C.X] = self.a = A(5)", "assert not vars(self)")
    machine.run("assert (dict(self.by_x), self.a, self.b) == ({(5, C.X): A(5)}, A(5), 2)")


def test_a_value_within_an_omitted_default_stays() -> None:
    classes = "class P(NamedTuple): x: int«; y: int = 0→»\n@dataclass\nclass A: n: int; p: P = P(1«, 2→»)"
    assert there_and_back(classes, "t: paxos.Table[int, A]", "self.t[0] = A(0)", "self.t[0].n = 1").t[0].p == (1, 2)


def test_a_hidden_field_may_share_a_part_with_another() -> None:
    classes = "@dataclass\nclass A: «old: list[int]; →»new: list[int]"
    machine = there_and_back(classes, "t: paxos.Table[int, A]", "self.t[0] = A(*[[1]] * 2)", "self.t[0].new.append(2)")
    assert (machine.t[0].old, machine.t[0].new) == ([1], [1, 2])


def test_the_value_of_a_dict_counts_as_a_row() -> None:
    old, new = releases("@dataclass\nclass A: x: int«; y: int = 0→»\nclass M(Dict[A]): Item = A")
    (root := old()).set("k", old.Item(1, 2))
    run(root := moved(root, new), "self.set('k', A(3))")
    assert moved(root, old).get("k") == old.Item(3, 2)


@pytest.mark.parametrize("style", [*MUTABLE, FROZEN[-1]])
def test_a_rollback_needs_a_default_for_the_rows_without_the_field(style: str) -> None:
    body = "t: paxos.Table[int, Order]"
    first, second = releases(machine_text(f"{style}\n    a: int; b: int«→ = 9»", body))
    _, third = releases(machine_text(f"@paxos.retired('b')\n{style}\n    a: int", body))
    (root := first()).run("self.t[0] = Order(a=1, b=2)")
    (root := moved(root, third)).run("self.t[1] = Order(a=3)")  # only a lone node takes this release
    with pytest.raises(TypeError, match=r"1 of 2 rows .*M\.t\[1\].*b is missing"):
        upgraded(root, first)
    with pytest.raises(paxos.VersionRefused, match=r"M\.t\[1\].*b is missing"):
        moved(root, first).t[1]
    for cls in second, releases(machine_text(f"{style}\n    a: int; b: int = 19", body))[0]:
        root = moved(root, cls)
        assert [each.b for each in root.t.values()] == [2, 9]


def test_a_retired_key_stays_in_its_dict() -> None:
    classes = "«→@paxos.retired('y')»\nclass A(TypedDict): x: int«; y: int→»"
    machine = there_and_back(classes, "t: paxos.Table[int, A]", "self.t[0] = dict(x=1, y=2)", "self.t[0]['x'] = 3")
    assert machine.t[0] == {"x": 3, "y": 2}


MONEY = "«→@paxos.retired('unit')»\n@dataclass\nclass A: n: int«; unit: str = ''→»"


@pytest.mark.parametrize(
    ("code", "units"),
    [
        ("row['ada'] = row.pop('ada')", {"ada": "EUR", "bob": "USD"}),
        ("del row['bob']; row['eve'] = A(0)", {"ada": "EUR", "eve": ""}),
        ("row['bob'].n = 1", {"ada": "EUR", "bob": ""}),
    ],
)
def test_no_object_gets_the_values_of_an_equal_one(code: str, units: dict[str, str]) -> None:
    first = "self.t[0] = dict(ada=A(0, 'EUR'), bob=A(0, 'USD'))"
    machine = there_and_back(MONEY, "t: paxos.Table[int, dict[str, A]]", first, f"row = self.t[0]; {code}")
    assert {name: each.unit for name, each in machine.t[0].items()} == units


def test_an_item_that_moves_gets_no_values_of_another() -> None:
    first = "self.t[0] = [('ada', A(0, 'EUR')), ('bob', A(0, 'USD'))]"
    machine = there_and_back(MONEY, "t: paxos.Table[int, list[tuple[str, A]]]", first, "self.t[0].reverse()")
    assert [(name, each.unit) for name, each in machine.t[0]] == [("bob", ""), ("ada", "")]


def test_a_hidden_value_keeps_its_own_hidden_fields() -> None:
    classes = f"{MONEY}\n@dataclass\nclass B: n: int; paid: A«; due: A→»"
    first = "self.t[0] = B(0, A(0, 'EUR'), A(0, 'USD'))"
    row = there_and_back(classes, "t: paxos.Table[int, B]", first, "self.t[0].n = 1").t[0]
    assert (row.n, row.paid.unit, row.due.unit) == (1, "EUR", "USD")


@pytest.mark.parametrize("code", ["self.t[0]", "self.t[0].append(A())"])
def test_an_object_that_its_reader_completes_is_not_changed(code: str) -> None:
    classes = "class A(pydantic.BaseModel): «unit: str = ''→_seen: int = 0»"
    machine = there_and_back(classes, "t: paxos.Table[int, list[A]]", "self.t[0] = [A(unit='EUR')]", code)
    assert machine.t[0][0].unit == "EUR"


def test_a_rollback_needs_a_value_for_each_attribute() -> None:
    old, new = releases(machine_text("", "«a: int\n    def __init__(self): self.a = 1→»"))
    with pytest.raises(TypeError, match=r"no value for M\.a"):
        list(check_rows(applied_state(new()), old))
    with pytest.raises(paxos.VersionRefused, match=r"no value for M\.a"):
        moved(new(), old).run("self.a")


def test_keys_keep_their_hidden_values() -> None:
    classes, first = "class A(NamedTuple): n: int«; unit: str→»", "self.t[0] = {A(0, 'x'): A(0, 'y'), A(1, 'z'): None}"
    machine = there_and_back(
        classes, "t: paxos.Table[int, dict[A, A | None]]", first, "self.t[0][A(0)] = self.t[0].pop(A(0))"
    )
    assert [*machine.t[0].items()] == [((1, "z"), None), ((0, "x"), (0, "y"))]
