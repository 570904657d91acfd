"""A conversion gets its rows filled in, and changes only what it names (rule 46)."""

from __future__ import annotations

import gc
import re
import sys
import textwrap
import tracemalloc
from pathlib import Path
from typing import Any

import pytest

import paxos
from paxos.machine.deploy.route import check_conversion
from paxos.machine.deploy.schema import schema_of
from paxos.machine.deploy.steps import Steps
from paxos.machine.replicated import convert_state, state_in
from two_releases import FROZEN, MUTABLE, modules, moved, releases, steps_between, tried

TABLE = "x: paxos.Table[int, Order]"
DICT = "x: dict[int, Order]\ndef __init__(self): self.x = {}"
LIST = "x: list[Order]\ndef __init__(self): self.x = []"
REKEYED = "x: paxos.Table[«int→str», Order]"
FILL = "for n in 1, 2: self.x[n] = Order(a=n, paid=True)"
FILL_LIST = "self.x += [Order(a=n, paid=True) for n in (1, 2)]"
EACH = "for row in self.x.values(): "
SIZES = "class Size(enum.Enum): S = 1; L = 2«→; XL = 3»\n"


def shop(
    names: str = "",
    up: str = "",
    down: str = "",
    *,
    fields: str = "a: int = 0",
    state: str = TABLE,
    fill: str = FILL,
    style: str = MUTABLE[0],
    base: str = "paxos.Replicated",
) -> tuple[Any, Any]:
    """Returns a filled object of the old class, and the new class."""

    def method(head: str, body: str) -> str:
        return f"{head} -> None:\n{textwrap.indent(body, ' ')}\n" if body else ""

    steps = method(f"@paxos.conversion({names})\ndef upgrade_from_1(self, old)", up)
    steps += method("def downgrade_to_1(self, old)", down)
    body = f"{state}\n@paxos.command\n{method('def fill(self)', fill)}#«→\n{steps}»"
    old, new = releases(f"{style}\n {fields}\n paid: bool = False\nclass M({base}):\n{textwrap.indent(body, ' ')}")
    (machine := old()).fill()
    return machine, new


def holds(claim: str, machine: Any) -> bool:
    return bool(eval(claim, vars(sys.modules[type(machine).__module__]) | {"m": machine, "x": vars(machine).get("x")}))


def case(outcome: str, *parts: str, **more: str) -> tuple[str, tuple[str, ...], dict[str, str]]:
    return outcome, parts, more


SOUND = {
    "a renamed table": case("m.y[2] == Order(2, True)", "renames={'x': 'y'}", "...", state="«x→y»" + TABLE[1:]),
    "two fields swap their names": case(
        "x[2] == Order(0, 2, True)",
        "renames={'Order.a': 'b', 'Order.b': 'Order.a'}",
        "...",
        fields="a: int; b: int = 0",
    ),
    "a rename in a subclass": case(
        "x[2] == Order(2, True)",
        "renames={'Base.a': 'b'}",
        "...",
        style="@dataclass\nclass Base: «a→b»: int\n@dataclass\nclass Order(Base):",
        fields="pass",
        state="x: paxos.Table[int, Base]",
    ),
    "a rename with a new unit, by its old name": case(
        "x[2].b == 200",
        "renames={'Order.a': 'b'}, changes=['Order.a']",
        EACH + "row.b *= 100",
        "for row in old.x.values(): row.a //= 100",
        fields="«a→b»: int",
    ),
    "a new field takes the place of a dropped one": case(
        "x[2].b == '2'",
        "drops=['Order.a'], changes=['Order.b']",
        "for n, row in self.x.items(): row.b = str(old.x[n].a)",
        "for n, row in old.x.items(): row.a = int(self.x[n].b)",
        fields="«a: int→b: str»",
    ),
    "a new type of key": case(
        "x['2'] == Order(2, True)",
        "changes=['x']",
        "self.x = {str(n): row for n, row in old.x.items()}",
        "old.x = {int(n): row for n, row in self.x.items()}",
        state=REKEYED,
    ),
    "one row goes, and another comes": case(
        "[*x] == [2, 7]",
        "changes=['x']",
        "del self.x[1]; self.x[7] = Order(7, True)",
        "del old.x[7]; old.x[1] = Order(1, True)",
    ),
    "old stays as it was": case(
        "[*x.values()] == [Order(2, True), Order(1, True)]",
        "changes=['Order.a']",
        "for n in 1, 2: self.x[n].a = old.x.get(3 - n).a",
        "for n in 1, 2: old.x[n].a = self.x[3 - n].a",
    ),
    "a list in another order": case(
        "x[0].a == 2", "changes=['x']", "self.x.reverse()", "old.x.reverse()", state=LIST, fill=FILL_LIST
    ),
    "a reverse compares with its own classes": case(
        "x[1].size is Size.XL",
        "changes=['Order.size']",
        EACH + "row.size = Size.XL",
        "for row in old.x.values():\n if isinstance(row, Order) and row.size is Size.XL: row.size = old.Size.L",
        style=SIZES + MUTABLE[0],
        fields="a: int; size: Size = Size.L",
    ),
    "a renamed member": case(
        "x[1].size is Size.BIG",
        "changes=['Order.size']",
        EACH + "row.size = Size.BIG if row.size.name == 'L' else row.size",
        "for row in old.x.values(): row.size = old.Size(2) if row.size is not old.Size['S'] is Size.S else row.size",
        style="class Size(enum.Enum): S = 1; «L→BIG» = 2\n" + MUTABLE[0],
        fields="a: int; size: Size = Size(2)",
    ),
    "an attribute counts as a whole": case(
        "x.a == 2",
        "changes=['x']",
        "self.x.a = 2",
        "old.x.a = 1",
        state="x: Order | None = None",
        fill="self.x = Order(1)",
    ),
    "a rename in the items of a recipe": case(
        "m.get('k').b == 1",
        "renames={'Order.a': 'b'}",
        "...",
        fields="«a→b»: int",
        state="",
        base="Dict[Order]",
        fill="self.set('k', Order(1))",
    ),
    "a new type in the items of a recipe": case(
        "m.get('k') == Order('1', True)",
        "changes=['Order.a']",
        "self.upgrade_items(lambda item: Order(str(item.a), item.paid))",
        "old.upgrade_items(lambda item: old.Order(int(item.a), item.paid))",
        fields="a: «int→str»",
        state="",
        base="Dict[Order]",
        fill="self.set('k', Order(1, True))",
    ),
    "the same with more items than a transaction holds, in two recipes": case(
        "m.get('k') == Order('-1') and m.job_item(1) == Order('0', True)",
        "changes=['Order.a']",
        "self.upgrade_items(lambda item: Order(str(item.a), item.paid, text=item.text))",
        "old.upgrade_items(lambda item: old.Order(int(item.a), item.paid, text=item.text))",
        fields="a: «int→str»; text: str = field(default='', kw_only=True, compare=False)",
        state="",
        base="Dict[Order], Queue[Order]",
        fill="self.set('k', Order(-1), 5)\nfor n in range(20): self.put('q', Order(n, True, text='x' * 100_000), n)",
    ),
    "a new type of items needs no name": case(
        "m.get('k') == '1'",
        "",
        "self.upgrade_items(str)",
        "old.upgrade_items(int)",
        state="",
        base="Dict[«int→str»]",
        fill="self.set('k', 1)",
    ),
}


@pytest.mark.parametrize("name", SOUND)
def test_a_sound_release_goes_forward_and_back(name: str) -> None:
    claim, parts, more = SOUND[name]
    old, new = shop(*parts, **more)
    digest = old.digest()
    check_conversion(schema_of(state_in(old)), state_in(new()), steps_between(old, new()))
    assert holds(claim, machine := moved(old, new))
    assert moved(machine, type(old)).digest() == digest


RETYPED = "a: «int = 0→str = ''»"
SLIPS = {
    "a default in a retyped field": case(r"leaves M.x\[1\].a unset", "changes=['Order.a']", "...", fields=RETYPED),
    "a new field without a value": case(
        r"M.x\[2\].b unset", "", "self.x[1].b = 1", fields="a: int«→; b: int»", state=DICT
    ),
    "the text of an unset field": case(
        "Order.a is unset", "changes=['Order.a']", EACH + "row.a = str(row.a)", fields=RETYPED
    ),
    "a table is read too early": case("x is unset", "changes=['x']", EACH + "pass", state=REKEYED),
    "a table is not assigned": case("leaves M.x unset", "changes=['x']", "...", state=REKEYED),
    "new keys collide": case(
        "had 2 rows, and would have 1", "changes=['x']", "self.x = {'': row for row in old.x.values()}", state=REKEYED
    ),
    "an exception names its row": case(
        r"in upgrade_from_1, at line \d+, row=Order\(a=2", "", EACH + "int('1x'[:row.a])"
    ),
    "a frozen row is assigned": case("paxos.replace", "", EACH + "row.a = 0", style=FROZEN[2]),
    "a renamed class": case("cannot rename the class", "renames={'Order': 'Sale'}", "..."),
    "keys of the same type collide": case(
        "had 2 rows", "changes=['x']", "self.x = {7: row for row in self.x.values()}"
    ),
    "the keys for a list collide": case(
        "had 2 rows", "changes=['x']", "self.x = {7: row for row in old.x}", state=f"«{LIST}→{TABLE}»", fill=FILL_LIST
    ),
    "a table gets a list": case("must give it a dict", "changes=['x']", "self.x = []"),
    "a row gets another type": case(r"M.x\[1\].a .*int", "changes=['Order.a']", EACH + "row.a /= 2"),
    "an attribute gets another type": case(
        "puts 1 into M.x", "changes=['x']", "self.x = old.x", state="x: «int = 1→str = ''»", fill="..."
    ),
    "a type in place of Any": case(r"M.x\[1\].a .*str", fields="a: «Any→str»"),
    "a dropped field does not come back": case(
        r"downgrade_to_1 leaves M.x\[1\].a unset", "drops=['Order.a']", "...", "...", fields="«a: int = 0→pass»"
    ),
    "a wrong keyword in a reverse": case(
        r"x\[1\].a has no value",
        "renames={'Order.a': 'b'}, changes=['Order.b']",
        "...",
        "old.x = {n: old.Order(b=row.b, paid=row.paid) for n, row in self.x.items()}",
        fields="«a→b»: int",
        style=MUTABLE[3],
        state=DICT,
    ),
    "a loop over the old rows": case("old.x, which is read-only", "", "for row in old.x.values(): row.a = 0"),
    "an old row is deleted": case("old.x, which is read-only", "", "old.x.pop(1)"),
    "an index of copies": case(
        r"self.first comes from `old`, so it is only a copy of self.x\[1\]",
        "",
        "self.first = old.x[1]",
        state=DICT + "«→\nfirst: Order | None = None»",
    ),
    "a copy from a named tuple with a renamed field": case(
        r"self.first comes from `old`, so it is only a copy of self.x\[1\]",
        "renames={'Line.n': 'amount'}",
        "self.first = old.x[1].order",
        style="class Line(NamedTuple): order: 'Order'; «n→amount»: int = 1\n" + MUTABLE[0],
        state=DICT.replace("Order", "Line") + "«→\nfirst: Order | None = None»",
        fill="self.x[1] = Line(Order())",
    ),
    "a rename overwrites a field": case(
        "Order.b is gone", "renames={'Order.a': 'b'}", "...", fields="«a: int; →»b: int = 0"
    ),
    "two renames to one name": case(
        "use each name only once", "renames={'Order.a': 'c', 'Order.b': 'c'}", "...", fields="«a: int; b→c»: int = 0"
    ),
    "a rename from nowhere": case("no such field", "renames={'Order.c': 'a'}", "..."),
    "a rename to nowhere": case("does not declare", "renames={'Order.a': 'c'}", "..."),
    "two keys become one": case(
        "one row would be lost|float",
        state="x: paxos.Table[«int→float», int]",
        fill="self.x.update({2**60: 1, 2**60 + 1: 2})",
    ),
    "the items of a recipe stay": case(
        "leaves the item 1", "", "...", state="", base="Dict[«int→str»]", fill="self.set('k', 1)"
    ),
}


@pytest.mark.parametrize("name", SLIPS)
def test_a_slip_fails_the_trial(name: str) -> None:
    words, parts, more = SLIPS[name]
    old, new = shop(*parts, **more)
    digest = old.digest()
    with pytest.raises((TypeError, ValueError), match=words):
        tried(old, new)
    assert old.digest() == digest


UNNAMED = {
    "rows that are built again": case(
        "Order.paid: 2 of 2 rows changed. For example, x[1].paid was True, and would be False\nTo keep a value",
        "renames={'Order.a': 'b'}, changes=['x']",
        "self.x = {n: Order(b=row.a) for n, row in old.x.items()}",
        fields="«a→b»: int",
    ),
    "the same under new keys": case(
        "Order.paid: 2 of 2 rows changed. For example, one value in x was True, and would be False",
        "changes=['x']",
        "self.x = {str(n): Order(row.a) for n, row in old.x.items()}",
        state=REKEYED,
    ),
    "the same in a shorter list": case(
        "Order.paid", "changes=['x']", "self.x = [Order(2)]", state=LIST, fill=FILL_LIST
    ),
    "the same in another sort of class": case(
        "Order.paid: 2 of 2",
        "changes=['x']",
        "self.x = {n: Order(a=row.a) for n, row in old.x.items()}",
        style=f"«{MUTABLE[0]}→{MUTABLE[3]}»",
    ),
    "the same in a recipe": case(
        "Order.paid",
        "",
        "self.upgrade_items(lambda item: Order(item.a))",
        state="",
        base="Queue[Order]",
        fill="self.put('q', Order(1, True))",
    ),
    "the same under new keys and a new name": case(
        "Order.paid: 2 of 2",
        "changes=['x'], renames={'Order.a': 'b'}",
        "self.x = {str(n): Order(row.a) for n, row in old.x.items()}",
        state=REKEYED,
        fields="«a→b»: int",
    ),
    "the same under one new key": case("Order.paid: 1 of 2", "changes=['x']", "self.x[7] = Order(self.x.pop(1).a)"),
    "the same from a list to a table": case(
        "Order.paid: 2 of 2",
        "changes=['x']",
        "self.x = {row.a: Order(row.a) for row in old.x}",
        state=f"«{LIST}→{TABLE}»",
        fill=FILL_LIST,
    ),
    "the same within a row": case(
        "Order.paid: 1 of 1",
        "changes=['x']",
        "self.x = {'1': Order([Order([])])}",
        state=REKEYED,
        fields="a: list[Order]",
        fill="self.x[1] = Order([Order([], True)])",
    ),
    "the same in a renamed class": case(
        "Sale.paid",
        "changes=['x']",
        "self.x = [Sale(row.a) for row in old.x]",
        style="@dataclass\nclass «Order→Sale»:",
        state=LIST.replace("Order", "«Order→Sale»"),
        fill=FILL_LIST,
    ),
    "a key of a TypedDict": case(
        "it does not name:\n- Order.paid: 1 of 2",
        "changes=['x', 'Order.a']",
        "self.x[1] = {'a': 7, 'paid': False}",
        style="class Order(TypedDict):",
    ),
    "the same within a named field": case(
        "Order.paid: 1 of 1",
        "changes=['Order.a']",
        "self.x[1].a = [Order([])]",
        state=DICT,
        fields="a: list[Order]",
        fill="self.x[1] = Order([Order([], True)])",
    ),
    "the same in a dropped table": case(
        "Order.paid", "changes=['x'], drops=['x']", "self.x = {'1': Order(1)}", state=REKEYED
    ),
    "the same after a TypedDict": case(
        "Order.paid: 2 of 2",
        "changes=['x']",
        "self.x = {n: Order(row['a']) for n, row in old.x.items()}",
        style=f"«class Order(TypedDict):→{MUTABLE[0]}»",
    ),
    "under a new name": case("Order.b: 1 of 2", "renames={'Order.a': 'b'}", "self.x[2].b = 0", fields="«a→b»: int"),
    "an added row": case("x: 1 of 3 rows added. For example, x[3] was absent", "", "self.x[3] = Order()"),
    "a removed row": case("x: 1 of 2 rows removed. For example, x[2] was Order(a=2", "", "del self.x[2]", state=DICT),
    "another order": case("x: 2 of 2 rows reordered", "", "self.x[1] = self.x.pop(1)", state=DICT),
    "a row of a list": case(
        "Order.a: 1 of 2 rows changed. For example, x[1].a", "", "self.x[1].a = 0", state=LIST, fill=FILL_LIST
    ),
    "an item of a field": case(
        "Order.a: 1 of 1", "", "self.x[1].a[0] = 2", fields="a: list[int]", fill="self.x[1] = Order([1])"
    ),
    "more digits": case(
        "Order.a", "", "self.x[1].a = Decimal('1.0')", fields="a: Decimal", fill="self.x[1] = Order(Decimal(1))"
    ),
    "an extra of a model": case(
        "Order.note",
        "",
        "del self.x[1].note",
        style="class Order(pydantic.BaseModel, extra='allow'):",
        fill="self.x[1] = Order(note=1)",
    ),
    "an extra under new keys": case(
        "Order.note",
        "changes=['x']",
        "self.x = {'1': Order()}",
        state=REKEYED,
        style="class Order(pydantic.BaseModel, extra='allow'):",
        fill="self.x[1] = Order(note=1)",
    ),
    "a new type": case("Order.a was `int`", "", "for n in 1, 2: self.x[n].a = ''", fields=RETYPED),
    "a rename": case("Order.a is gone", "", "...", fields="«a→b»: int"),
}


@pytest.mark.parametrize("name", UNNAMED)
def test_an_unnamed_change_is_refused_with_the_names_that_allow_it(name: str) -> None:
    words, parts, more = UNNAMED[name]
    with pytest.raises(TypeError, match=re.escape(words)) as refusal:
        tried(*shop(*parts, **more))
    (names,) = re.findall(r"@paxos.conversion\((.*?)\)", str(refusal.value))
    moved(*shop(names, *parts[1:], **more))


def test_the_releases_of_the_page_keep_every_value() -> None:
    page = Path(__file__).parents[3].joinpath("docs/how-to/change-your-code.md").read_text()
    first, second = re.findall(r"(?s)```python\n(from dataclasses.*?)```", page)
    before, after = modules(f"«{first}→{second}»")
    (old := before["Before"]()).fill()
    digest, new = old.digest(), moved(old, after["After"])
    assert holds("m.orders[1] == Order('ada', 500, True) and m.products['tea'] == Product(250, 8)", new)
    assert new.notes == {"N-7": "call ada"}
    assert moved(new, before["Before"]).digest() == digest


@pytest.mark.parametrize("state", [TABLE, DICT])
def test_an_extra_of_a_model_moves_into_a_new_field(state: str) -> None:
    style = "class Order(pydantic.BaseModel, extra='allow'):"
    row = moved(*shop(style=style, fields="«pass→a: int = 0»", state=state)).x[2]
    assert (row.a, row.model_extra) == (2, {})


@pytest.mark.parametrize("style", [MUTABLE[1], *FROZEN[2:]])
def test_an_old_row_is_an_instance_of_the_class_with_its_name(style: str) -> None:
    up = "assert isinstance(copy.deepcopy(old.x[1]), Order)"
    moved(*shop("renames={'Order.a': 'b'}", up, fields="«a→b»: int", style=style))


def test_the_counts_show_a_reverse_that_has_missed_its_rows() -> None:
    counts = tried(*shop("changes=['Order.a']", EACH + "row.a *= 100", "..."))
    assert counts["in a rollback, Order.a: {:,} of {:,} rows changed"] == (0, 2)


def test_a_model_may_begin_to_allow_extras() -> None:
    row = moved(*shop(style="class Order(pydantic.BaseModel«→, extra='allow'»):", state=DICT)).x[1]
    row.note = 1
    assert row.model_extra == {"note": 1}


def test_reordered_fields_get_the_order_of_the_new_class() -> None:
    row = moved(*shop(fields="«a: int = 0; b→b: int = 0; a»: int = 0", state=DICT)).x[1]
    assert [*vars(row)] == ["b", "a", "paid"]


@pytest.mark.parametrize("up", ["...", "self.x[1].a = 0"])
def test_a_default_in_the_body_of_a_plain_class_counts_as_the_value(up: str) -> None:
    assert tried(*shop("", up, style="class Order:", state=DICT, fill="self.x[1] = Order()")) == {}


def test_the_trial_counts_the_changes() -> None:
    counts = tried(
        *shop(
            "changes=['Order.a', 'x']",
            "self.x[1].a = 5; self.x[7] = paxos.replace(self.x.pop(2), a=9); self.x[8] = Order()",
        )
    )
    assert [text.format(*numbers) for text, numbers in counts.items()] == [
        "Order.a: 1 of 2 rows changed",
        "x: 1 of 2 rows removed",
        "x: 2 of 3 rows added",
    ]


def test_a_conversion_holds_few_rows_and_frees_its_copies_at_once() -> None:
    fill = "for n in range(1000): self.x[n] = Order(bytes(8000))"
    down = "for row in old.x.values(): row.paid = False"
    old, new = shop("changes=['Order.paid']", EACH + "row.paid = True", down, fields="a: bytes", fill=fill)
    tried(type(old)(), new)
    gc.disable()
    tracemalloc.start()
    try:
        tried(old, new)
        left, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
        gc.enable()
    assert left < 1 << 20
    assert peak < 2.5 * 8000 * 1000


def test_only_with_tables_the_real_conversion_compares_too() -> None:
    def convert(state: str) -> None:
        old, new = shop("", "self.x[1].a = 0", state=state)
        convert_state(old, new, schema_of(state_in(old)), Steps(("upgrade_from_1",)))

    convert(DICT)  # a refusal would stop the group
    with pytest.raises(TypeError, match="does not name"):
        convert(TABLE)


@pytest.mark.parametrize("change", ["row.a = None", "row.size = Size.XL"])
def test_a_rollback_across_a_wider_type_fails_only_if_a_row_does_not_fit(change: str) -> None:
    more = {"style": SIZES + MUTABLE[0], "fields": "a: int« → | None»; size: Size = Size.L"}
    old, new = shop(fill=f"{FILL}\nrow = self.x[2]«→; {change}»", **more)
    digest = old.digest()
    check_conversion(schema_of(state_in(new())), state_in(old), Steps(), new)
    assert moved(moved(old, new), type(old)).digest() == digest
    (wide := new()).fill()
    with pytest.raises(TypeError, match=r"M.x\[2\]\."):
        tried(wide, type(old))
    with pytest.raises(TypeError, match="does not convert"):  # as a new release
        check_conversion(schema_of(state_in(wide)), state_in(old), Steps())
    old, new = shop(state=DICT, **more)
    with pytest.raises(TypeError, match="does not convert"):
        check_conversion(schema_of(state_in(new())), state_in(old), Steps(), new)


@pytest.mark.parametrize("style", FROZEN)
def test_replace_runs_no_code_of_the_class(style: str) -> None:
    hooks = "def __post_init__(self, *_): made.append(1)\n __attrs_post_init__ = model_post_init = __post_init__"
    names, _ = modules(f"made = []\n{style}\n a: int\n b: int = 0\n {hooks}")
    row, other = names["Order"](a=1), names["Order"](a=1, b=2)
    assert {row} != {other}
    names["made"].clear()
    assert ({paxos.replace(row, b=2)}, row.b, names["made"]) == ({other}, 0, [])
    with pytest.raises(TypeError, match="Order has no field c"):
        paxos.replace(row, c=1)


def test_replace_updates_what_a_model_has_noted() -> None:
    names, _ = modules(f"{FROZEN[2]}\n a: int = 1\n @functools.cached_property\n def twice(self): return 2 * self.a")
    row = names["Order"]()
    assert row.twice == 2
    made = paxos.replace(row, a=2)
    assert (made.twice, made.model_fields_set, row.model_fields_set) == (4, {"a"}, set())


@pytest.mark.parametrize(
    ("names", "method"),
    [
        ("changes='a'", "upgrade_from_1"),
        ("drops=[1]", "upgrade_from_1"),
        ("", "migrate"),
        ("renames={'a': 'b'}", "downgrade_to_1"),
    ],
)
def test_a_wrong_decorator_is_refused(names: str, method: str) -> None:
    with pytest.raises(TypeError, match=r"paxos\.conversion"):
        modules(f"@paxos.conversion({names})\ndef {method}(self, old): ...")


def test_a_class_with_its_own_snapshots_takes_no_renames() -> None:
    own = "@override\ndef snapshot(self, writer): ...\n@override\ndef restore(self, reader): ..."
    style = "from typing_extensions import override\n" + MUTABLE[0]
    old, new = shop("renames={'a': 'b'}", "...", state=own, fill="...", style=style)
    with pytest.raises(TypeError, match="in its own snapshots"):
        check_conversion(schema_of(state_in(old)), state_in(new()), steps_between(old, new()))
