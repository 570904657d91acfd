"""Tables on their way to other code (rules 46 and 77)."""

from __future__ import annotations

import textwrap
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from paxos.machine.deploy.source import source_of
from paxos.machine.replicated import moves_in_place
from paxos.machine.tables.stored import Stored, checksums_in
from projects import project_in
from two_releases import moved

SHOP = """
import collections, dataclasses, enum, msgspec, paxos, pydantic, typing

class Size(enum.{enum}):
    {sizes}

{order}
    size: Size
    {fields}

class Shop(paxos.Replicated):
    orders: {orders}

    @paxos.command
    def add(self, key: int, fields: dict[str, typing.Any]) -> None:
        self.orders[key] = Order(size=Size.SMALL, **fields)

{more}
"""
ORDERS = [
    "@dataclasses.dataclass\nclass Order:",
    "@dataclasses.dataclass(slots=True)\nclass Order:",
    "class Order(pydantic.BaseModel):",
    "class Order(msgspec.Struct):",
]
USUAL = {
    "enum": "Enum",
    "sizes": "SMALL = 1",
    "order": ORDERS[0],
    "fields": "name: str = ''",
    "orders": "paxos.Table[int, Order]",
}
WITH_DICT = {"orders": "dict[int, Order]", "more": "def __init__(self): self.orders = {}"}
Make = Callable[..., Any]


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Make]:
    def make(more: str = "", **parts: str) -> Any:
        name, more = f"shop{len([*tmp_path.iterdir()])}", textwrap.indent(textwrap.dedent(more), "    ")
        project.write({f"{name}.py": SHOP.format(more=more, **USUAL | parts)})
        return project.load(f"{name}:Shop")

    with project_in(tmp_path, {}) as project:
        yield make


def filled(kind: Any, **fields: Any) -> Any:
    machine = kind()
    machine.add(2, {"name": "tea", **fields})
    machine.add(1, fields)
    return machine


@pytest.mark.parametrize("order", ORDERS)
def test_a_new_field_touches_no_row_and_keeps_its_first_default(shop: Make, order: str) -> None:
    first, second, third = (
        shop(order=order, fields=f"{more}name: str = ''") for more in ("", "fee: int = 5; ", "fee: int = 7; ")
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.delattr(Stored, "encoded")
        same = shop("# no other type", order=order)
        assert moves_in_place(filled(first), same)
        machine = moved(moved(filled(first), same), second)
    assert checksums_in(machine) == checksums_in(filled(first)) == checksums_in(filled(second))
    assert [(row.name, row.fee) for row in moved(machine, third).orders.values()] == [("", 5), ("tea", 5)]


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ({"enum": "Flag"}, {"enum": "Flag", "sizes": "TINY = 1; SMALL = 2"}),
        ({}, {"sizes": "TINY = 1; SMALL = 1"}),
        ({}, {"orders": "paxos.Table[float, Order]"}),
        ({}, {"order": ORDERS[3]}),
        ({}, {"fields": "name: str = ''; tags: list = dataclasses.field(default_factory=lambda: [1])"}),
        (
            {},
            {"fields": "name: str = ''; tags: paxos.OrderedSet = dataclasses.field(default_factory=paxos.OrderedSet)"},
        ),
        ({"order": ORDERS[2]}, {"order": ORDERS[2], "fields": "name: str = ''; _note: int = 1"}),
        (
            {"order": (named := "class Order(typing.NamedTuple):")},
            {"order": named, "fields": "fee: int = 1; name: str = ''"},
        ),
    ],
)
def test_converted_rows_have_the_bytes_that_the_new_code_gives_them(shop: Make, old: Any, new: Any) -> None:
    machine = moved(filled(shop(**old)), kind := shop(**new))
    assert (machine.orders, machine.digest()) == (filled(kind).orders, filled(kind).digest())


def test_a_dict_becomes_a_table_by_the_printed_line_and_goes_back(shop: Make) -> None:
    old = shop(**WITH_DICT)
    with pytest.raises(TypeError, match="order of its keys") as refusal:
        moved(filled(old), shop())
    new = shop(f"""{str(refusal.value).rpartition("method:")[2]}
    def downgrade_to_1(self, old): old.orders = self.orders
    def __init__(self): self.orders[9] = Order(Size.SMALL)
    """)
    machine = moved(filled(old), new)
    assert [*machine.orders] == [1, 2]
    assert moved(machine, old).orders == filled(old).orders
    sharing = filled(old)
    sharing.orders[3] = sharing.orders[1]
    with pytest.raises(TypeError, match="are one Order object"):
        moved(sharing, new)


def test_a_reverse_fills_its_attribute_or_fails(shop: Make) -> None:
    old = shop(
        "def __init__(self): self.orders = collections.OrderedDict()", orders="collections.OrderedDict[int, Order]"
    )
    text = "@paxos.conversion(changes=['orders'])\ndef upgrade_from_1(self, old): ...\ndef downgrade_to_1(self, old): "
    for body in "...", "old.orders = self.orders", "old.orders = dict(self.orders)":
        assert moved(filled(shop(text + body)), old).orders.popitem(last=False)[0] == 1
    with pytest.raises(TypeError, match="puts <list> into Shop"):
        moved(filled(shop(text + "old.orders = [*self.orders]")), old)


def test_conversions_and_reverses_change_rows_in_place(shop: Make) -> None:
    old, new = (
        shop(),
        shop("""
        @paxos.conversion(changes=["Order.name"])
        def upgrade_from_1(self, old): self.orders[2].name += "!"
        def downgrade_to_1(self, old): old.orders[2].name += "?"
    """),
    )
    assert moved(moved(filled(old), new), old).orders[2].name == "tea!?"


def test_a_renamed_field_goes_forward_and_back(shop: Make) -> None:
    old, new = (
        shop(),
        shop(
            fields="title: str",
            more="""
        @paxos.conversion(renames={"Order.name": "title"})
        def upgrade_from_1(self, old): self.orders = {key: Order(row.size, row.name) for key, row in old.orders.items()}
        def downgrade_to_1(self, old): old.orders = {key: old.Order(row.size, row.title) for key, row in self.orders.items()}
    """,
        ),
    )
    assert (machine := moved(filled(old), new)).orders[2].title == "tea"
    assert moved(machine, old).digest() == filled(old).digest()
    with pytest.raises(TypeError, match=r"Shop.orders\[1\].size is still an old value"):
        moved(
            filled(old),
            shop("@paxos.conversion(changes=['Order.size'])\ndef upgrade_from_1(self, old): ...", sizes="TINY = 1"),
        )


@pytest.mark.parametrize("used", ["", "field", "table"])
def test_a_rollback_drops_only_what_has_its_default(shop: Make, used: str) -> None:
    old, new = shop(), shop("notes: paxos.Table[int, str]", fields="name: str = ''; fee: int = 5")
    machine, drop = filled(new, fee=6 if used == "field" else 5), ("Order.fee", "notes")
    machine.notes.update({1: "note"} if used == "table" else {})
    if used:
        with pytest.raises(TypeError, match="is gone"):
            moved(machine, old, drop=drop, only_defaults=True)
    assert moved(machine, old, drop=drop, only_defaults=not used).digest() == filled(old).digest()


def test_the_first_object_does_not_change_the_checksum_of_wake(shop: Make) -> None:
    timer = "def wake_at(self): return 1\ndef wake(self): self.orders.pop({})\ndef __init__(self): self.add(1, dict())"
    unused, used, other = shop(timer.format(1)), type(shop(timer.format(1))()), type(shop(timer.format(2))())
    assert source_of(unused).checksum == source_of(used).checksum != source_of(other).checksum
