"""What a release may change: freely, only if the rows fit, or never (rule 85)."""

from typing import Any

import pytest

from paxos.typed.tables.stored import held_by
from tests.support.two_releases import FROZEN, MUTABLE, machine_text, module, moved, reads_rows, releases, upgraded

pytestmark = pytest.mark.slow

TYPES = """
class Color(enum.Enum):
    RED = 1
    BLUE = 2
@dataclass(frozen=True)
class Base: ...
@dataclass(frozen=True)
class Sub(Base): ...
class Keys(TypedDict):
    a: int
"""
#: Where a type may stand, and how a value gets there.
PLACES = {
    "row": ("", "t: paxos.Table[int, {hint}]", "self.t[7] = {value}"),
    "field": ("@dataclass\nclass Order:\n    x: {hint}", "t: paxos.Table[int, Order]", "self.t[7] = Order({value})"),
    "below Any": (
        "@dataclass\nclass Order:\n    x: {hint}", "t: paxos.Table[int, Any]; u: paxos.Table[int, Order]",
        "self.t[7] = [Order({value})]",
    ),
    "alias": ("Row = TypeAliasType('Row', {hint})", "t: paxos.Table[int, Row]", "self.t[7] = {value}"),
    "key of a dict": ("class Row(TypedDict):\n    x: {hint}", "t: paxos.Table[int, Row]", "self.t[7] = dict(x={value})"),
}  # fmt: skip


def pair(classes: str, body: str, first: str = "") -> tuple[Any, Any]:
    """Returns an object of the old release after the statement ``first``, and the class of the new one."""
    old, new = releases(machine_text(classes, body))
    (machine := old()).run(first)
    return machine, new


def retyped(place: str, old: str, new: str, value: str) -> tuple[Any, Any]:
    classes, body, first = (each.format(hint=f"«{old}→{new}»", value=value) for each in PLACES[place])
    return pair(TYPES + classes, body, first)


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize(
    ("narrow", "wide", "common", "other"),
    [
        ("int", "int | None", "1", "None"),
        ("int", "float", "1", "1.5"),
        ("bool", "int", "True", "2"),
        ("str", "Any", "'a'", "1"),
        ("None", "str | None", "None", "'a'"),
        ("list[int]", "list", "[1]", "['a']"),
        ("list[int]", "Sequence[int | str]", "[1]", "(1,)"),
        ("tuple[int, int]", "tuple[int, ...]", "(1, 2)", "(1, 2, 3)"),
        ("tuple[int, int]", "Sequence[int]", "(1, 2)", "[1, 2]"),
        ("dict[str, int]", "Mapping[str, int | None]", "dict(a=1)", "dict(a=None)"),
        ("Literal['a | b']", "Literal['a | b', 'c']", "'a | b'", "'c'"),
        ("Literal['a']", "str", "'a'", "'b'"),
        ("Literal[Color.RED]", "Color", "Color.RED", "Color.BLUE"),
        ("Sub", "Base", "Sub()", "Base()"),
    ],
)
def test_a_wider_type_is_free_and_a_narrower_one_needs_fitting_rows(
    place: str, narrow: str, wide: str, common: str, other: str
) -> None:
    machine, new = retyped(place, narrow, wide, common)
    assert not reads_rows(machine, new)
    upgraded(machine, new)
    machine, new = retyped(place, wide, narrow, common)
    assert reads_rows(machine, new)
    upgraded(machine, new)
    with pytest.raises(TypeError, match=r"1 of 1 rows of M\.t would not fit\. For example, M\.t\[7\]"):
        upgraded(*retyped(place, wide, narrow, other))


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize(
    ("old", "new", "value"),
    [
        ("int", "Decimal", "1"),
        ("int | None", "str | None", "None"),
        ("list[int]", "list[str]", "[]"),
        ("list[int]", "tuple[int, ...]", "[]"),
        ("tuple[int, int]", "tuple[int, int, int]", "(1, 2)"),
        ("str", "Color", "'RED'"),
        ("Keys", "Base", "dict(a=1)"),
    ],
)
def test_a_name_never_gets_an_incompatible_type(place: str, old: str, new: str, value: str) -> None:
    with pytest.raises(TypeError, match=r"is stored as .* and cannot become .* add another name"):
        upgraded(*retyped(place, old, new, value))


@pytest.mark.parametrize(
    ("classes", "body", "why"),
    [
        ("", "t: paxos.Table[«int→int | None», int]", r"keys `int`, and cannot become a table with the keys `int \| None`"),
        ("", "t: paxos.Table[tuple[int, «...→int»], int]", r"keys `tuple\[int, ...\]`"),
        ("", "t: «Any = 0→paxos.Table[int, int]»", "M.t is stored as an attribute"),
        ("", "«→limit: int»", "__init__ runs only for a new group. .*`limit: int = ...`"),
        ("", "«t: paxos.Table[int, int]→»", r'lacks the stored name t\. For a removal, write @paxos.retired\("t"\)'),
        ("", "«a→b»: int = 0", r'For a rename .* @paxos.stored_as\(b="a"\) .* For a removal'),
        ("", "«a→b»: int = 0; «c→d»: int = 0", r'stored_as\(NEW_NAME="a", NEW_NAME="c"\)'),
        ("«→@paxos.stored_as(y='x')»\nclass A: y: int", "t: paxos.Table[int, A]", r"name y\. For a removal"),
        ("class A(«list→dict»): ...", "t: paxos.Table[int, A]", "derived from list, and cannot"),
        ("class A(enum.«Enum→Flag»): X = 1", "t: paxos.Table[int, A]", "an enum, and cannot"),
        ("class A(enum.Flag): X = «1→2»", "t: paxos.Table[int, A]", "the flag 1, and cannot become the flag 2"),
        ("class A(enum.Flag): «X→Y» = 1", "t: paxos.Table[int, A]", r'(?s)stored_as\(Y="X"\).*stands for X'),
        ("class A(TypedDict): «x→y»: int", "t: paxos.Table[int, A]", r"name x\. For a removal"),
        ("class A: __slots__ = ('«x→y»',)", "t: paxos.Table[int, A]", r'stored_as\(y="x"\)'),
        ("class A: __slots__ = («→'y',»)", "t: paxos.Table[int, A]", "A.y is new, and no constructor"),
        ("class A(pydantic.BaseModel): «_x: int = 0→...»", "t: paxos.Table[int, A]", "lacks the stored name _x"),
        ("class A(pydantic.BaseModel«, extra='allow'→»): ...", "t: paxos.Table[int, A]", "Keep it a pydantic model with extra"),
        ("class A: ...\n@dataclass\nclass B: «x→y»: int", "t: paxos.Table[int, A]; emits = B", "B.y is new, so the kept"),
        (
            "class C(enum.Enum): X = «1→2»; Y = «2→1»\nclass A(pydantic.BaseModel, use_enum_values=True): c: C",
            "t: paxos.Table[int, A]", "C.X has the value 2, which a model with use_enum_values stores for Y",
        ),
    ],
)  # fmt: skip
def test_the_classes_alone_refuse_a_release(classes: str, body: str, why: str) -> None:
    with pytest.raises(TypeError, match=why):
        upgraded(*pair(classes, body))


def test_the_items_of_a_recipe_keep_their_type() -> None:
    old, new = releases("class M(Queue[«int→str»]): ...")
    with pytest.raises(TypeError, match=r"each item of M is stored as `int`.* Allow both"):
        upgraded(old(), new)


def test_a_class_that_only_events_have_changes_freely() -> None:
    upgraded(*pair("@dataclass\nclass Sold:\n    c: «int→str»\n    «a→b»: int = 0", "emits = Sold"))


@pytest.mark.parametrize(
    ("classes", "row", "fitting", "other", "why"),
    [
        ("class A(enum.Enum): X = 1«; Y = 2→»", "list[A]", "[A.X]", "[A.Y]", r"\[0\] needs A.Y"),
        ("class A(enum.Enum): X = 1; Y = «2→1»", "A", "A.X", "A.Y", " needs A.Y"),
        ("class A(enum.Flag): X = 1«; Y = 2→»", "A", "A.X", "A.X | A.Y", " needs A.3"),
        ("class A: ...\n«class B(A): ...→»", "A", "A()", "B()", " needs B"),
        ("class A: ...\nclass B«(A)→»: ...", "tuple[A, B]", "A(), B()", "B(), B()", r"\[0\] is a B"),
        ("@dataclass\nclass A: «...→x: int»", "A | None", "None", "A()", ".x is missing"),
        ("@dataclass\nclass A: «...→x: str = field(default_factory=lambda: 'a')»", "A | None", "None", "A()", ".x is missing"),
        ("@dataclass\nclass A: x: str = «None→''»", "A", "A('a')", "A()", ".x is None"),
        ("class A(TypedDict): x: «NotRequired[int]→int»", "A", "dict(x=1)", "{}", r"\['x'\] is missing"),
        ("class A(pydantic.BaseModel, extra='allow'): «...→x: int = 0»", "A", "A(y=1)", "A(x=1)", " has the extra x"),
        (
            "class A(pydantic.BaseModel):\n x: int« | None→»\n _same = pydantic.model_validator(mode='after')(lambda self: self)",
            "A", "A(x=1)", "A(x=None)", ".x is None",
        ),
        (
            "«→@paxos.retired('y')»\n@dataclass(frozen=True)\nclass A: x: int«; y: int = 0→»",
            "dict[A, int]", "{A(1, 1): 0}", "{A(1, 1): 0, A(1, 2): 0}", " cannot be read: .*two equal keys",
        ),
        (
            "class C(enum.Enum): X = 1\nclass A(pydantic.BaseModel«, use_enum_values=True→»): x: C | None",
            "A", "A(x=None)", "A(x=C.X)", ".x is the int 1",
        ),
        (
            "class C(enum.Enum): X = 1«; Y = 2→»\n@dataclass\nclass A: x: C = C.«Y→X»",
            "A", "A(C.X)", "A()", ".x needs C.Y",
        ),
    ],
)  # fmt: skip
def test_a_refusal_counts_the_rows_and_a_command_can_correct_them(
    classes: str, row: str, fitting: str, other: str, why: str
) -> None:
    first = f"self.t['a'] = {fitting}; self.t['b'] = {other}; self.t['c'] = {other}"
    machine, new = pair(classes, f"t: paxos.Table[str, {row}]", first)
    with pytest.raises(TypeError, match=rf"2 of 3 rows of M\.t would not fit\. For example, M\.t\['b'\]{why}"):
        upgraded(machine, new)
    machine.run(f"self.t['b'] = {fitting}; del self.t['c']")
    assert len(upgraded(machine, new).t) == 2


def test_a_key_keeps_its_member() -> None:
    first = "self.t[1, A.X] = self.t[2, A.Y] = 0"
    machine, new = pair("class A(enum.Enum): X = 1«; Y = 2→»", "t: paxos.Table[tuple[int, A], int]", first)
    with pytest.raises(TypeError, match=r"1 of 2 rows .*M\.t\[\(2, 'A.Y'\)\]"):
        upgraded(machine, new)
    machine.run("del self.t[2, A.Y]")
    upgraded(machine, new).run("assert dict(self.t) == {(1, A.X): 0}")


def test_a_unique_index_counts_its_duplicates() -> None:
    body = "t: paxos.Table[int, A]; by_x = paxos.Index('t', 'x', unique=«False→True»)"
    machine, new = pair(
        "@dataclass\nclass A: x: str | None", body, "self.t.update(enumerate(map(A, [*'abbccc', None, None])))"
    )
    with pytest.raises(TypeError, match=r"5 of 8 rows of t .*t\[1\] and t\[2\]"):
        upgraded(machine, new)


def test_an_index_follows_the_new_value_of_a_member() -> None:
    classes = "class C(enum.IntEnum): X = «1→5»\n@dataclass\nclass A: x: int; c: C"
    machine, new = pair(classes, "t: paxos.Table[int, A]; by_x = paxos.Index('t', 'x')", "self.t[0] = A(C.X, C.X)")
    assert list(upgraded(machine, new).by_x) == [(5, 0)]


@pytest.mark.parametrize("style", [*MUTABLE, *FROZEN, "class Order:"])
def test_a_new_default_affects_only_new_objects(style: str) -> None:
    body = "t: paxos.Table[int, Order]; fee: int = «1→2»"
    machine, new = pair(f"{style}\n    tax: int = «7→19»", body, "self.t[0] = Order()")
    assert not reads_rows(machine, new)
    rows = [*held_by(machine).tables["t"].encoded()]
    (after := upgraded(machine, new)).run("self.t[0]; self.t[1] = Order()")
    assert (after.t[0].tax, after.t[1].tax, after.fee, new().fee) == (7, 19, 1, 2)
    assert [*held_by(after).tables["t"].encoded()][:1] == rows
    assert [each.tax for each in moved(after, type(machine)).t.values()] == [7, 19]


def test_an_upgrade_takes_nothing_from_init() -> None:
    body = "«→a: int = 1; t: paxos.Table[int, int]\n    def __init__(self): self.a = self.t[0] = 2»"
    after = upgraded(*pair("", body))
    assert (after.a, len(after.t)) == (1, 0)


@pytest.mark.parametrize("old", [*MUTABLE, FROZEN[-1]])
@pytest.mark.parametrize("new", [*MUTABLE, FROZEN[-1]])
def test_the_style_and_the_order_of_a_class_are_free(old: str, new: str) -> None:
    classes = f"«{old}→{new}»\n    «a: int; b: str; c: int = 0→b: str; a: int; d: int = 4; c: int = 0»"
    machine, cls = pair(classes, "t: paxos.Table[int, Order]", "self.t[0] = Order(a=1, b='x', c=3)")
    upgraded(machine, cls).run(
        "same = Order(a=1, b='x', c=3); assert (self.t[0], repr(self.t[0])) == (same, repr(same))"
    )


def test_a_model_gets_its_new_private_attributes_and_extras() -> None:
    classes = "class A(pydantic.BaseModel«→, extra='allow'»): x: int = 0«→; _seen: list[int] = []»"
    after = upgraded(*pair(classes, "t: paxos.Table[int, A]", "self.t[0] = A()"))
    after.run("self.t[0]._seen.append(1); self.t[0].y = 2")
    assert (after.t[0]._seen, after.t[0].y) == ([1], 2)


@pytest.mark.parametrize("place", ["@dataclass\nclass A: {}", "class A(paxos.Replicated): {}"])
def test_a_name_keeps_its_type_while_it_is_hidden(place: str) -> None:
    def release(line: str) -> Any:
        if "Replicated" in place:
            return module(machine_text("", line))["M"]
        return module(machine_text(place.format(line), "t: paxos.Table[int, A]"))["M"]

    machine = release("x: int = 0")()
    machine = moved(machine, release("..."))
    machine = upgraded(machine, release("y: int = 0"))
    before = held_by(machine).layout()
    with pytest.raises(TypeError, match="x is stored as `int`, and cannot become `str`"):
        upgraded(machine, release("y: int = 0; x: str = ''"))
    assert held_by(machine).layout() == before


def test_values_that_return_are_checked() -> None:
    def release(line: str) -> Any:
        return module(machine_text(f"@dataclass\nclass A: {line}", "t: paxos.Table[int, A]"))["M"]

    (machine := release("x: int | None = 0")()).run("self.t[0] = A(None)")
    machine = moved(machine, release("..."))
    with pytest.raises(TypeError, match=r"M\.t\[0\]\.x is None"):
        upgraded(machine, release("x: int = 0"))


def test_an_extra_never_replaces_a_field() -> None:
    classes = "class A(pydantic.BaseModel, extra='allow'): price: int = pydantic.Field(alias='cost', gt=0)"
    machine, _ = pair(classes, "t: paxos.Table[int, A]", "self.t[0] = A(cost=5, price=-9)")
    assert machine.t[0].price == 5


def test_a_class_keeps_its_types_while_its_table_is_hidden() -> None:
    machine, new = pair("@dataclass\nclass A: x: «int→str»", "t: paxos.Table[int, A]")
    machine = moved(machine, module(machine_text("", ""))["M"])
    with pytest.raises(TypeError, match=r"A\.x is stored as `int`"):
        upgraded(machine, new)


def test_a_name_for_several_flags_may_grow() -> None:
    classes = "class A(enum.Flag): X = 1; Y = 2; «ALL = 3→Z = 4; ALL = 7»"
    upgraded(*pair(classes, "t: paxos.Table[int, A]", "self.t[0] = A.ALL")).run("assert self.t[0] == A.X | A.Y")


def test_an_attribute_must_fit_its_narrower_type_unless_it_has_its_default() -> None:
    assert upgraded(*pair("", "a: int« | None→» = None")).a is None
    with pytest.raises(TypeError, match=r"^M\.a is None, but must be int\. Correct"):
        upgraded(*pair("class C(enum.Enum): X = 1«→; Y = 2»", "a: int «| None = None→= 0»; c: C = C.X"))


def test_a_retired_attribute_that_returns_as_a_field_is_checked() -> None:
    classes = (
        "«class A:\n __slots__ = 'x'\n def __init__(self): self.x = 'a'→@paxos.retired('x')\n@dataclass\nclass A: ...»"
    )
    machine, new = pair(classes, "t: paxos.Table[int, A]", "self.t[0] = A()")
    machine = moved(machine, new)
    with pytest.raises(TypeError, match=r"M\.t\[0\]\.x is the str"):
        upgraded(machine, module(machine_text("@dataclass\nclass A: x: int = 0", "t: paxos.Table[int, A]"))["M"])
