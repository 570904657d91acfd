"""Several conversions in one upgrade, their reverses, and dropped fields (rules 38 and 46)."""

from __future__ import annotations

import textwrap
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import paxos
from paxos.machine.deploy.frozen import EARLIER_CLASSES
from paxos.machine.deploy.route import check_conversion
from paxos.machine.deploy.schema import conversions_in, schema_of
from paxos.machine.deploy.steps import Steps
from paxos.machine.replicated import convert_state, serve_with, serving, state_in
from projects import project_in
from two_releases import steps_between

SHOP = """
import dataclasses, enum, msgspec, paxos, pydantic

class Size(enum.Enum):
    SMALL = 1

{order}
    size: Size
    {fields}

class Shop(paxos.Replicated):
    orders: list[Order]
    last: Order | None = None

    def __init__(self):
        self.orders = []

    @paxos.command
    def add(self, fields: dict[str, str]) -> None:
        self.last = Order(size=Size.SMALL, **fields)
        self.orders.append(self.last)

{more}
"""
ORDERS = [
    "@dataclasses.dataclass\nclass Order:",
    "@dataclasses.dataclass(slots=True)\nclass Order:",
    "class Order(pydantic.BaseModel):",
    "class Order(msgspec.Struct):",
]
Make = Callable[..., Any]


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Make]:
    def make(more: str = "", fields: str = "name: str", order: str = ORDERS[0]) -> Any:
        name, more = f"shop{len([*tmp_path.iterdir()])}", textwrap.indent(textwrap.dedent(more), "    ")
        project.write({f"{name}.py": SHOP.format(order=order, fields=fields, more=more)})
        schema_of(state_in(machine := project.load(f"{name}:Shop")()))
        return machine

    with project_in(tmp_path, {}) as project:
        yield make


def moved(machine: Any, to: Any, **more: Any) -> Any:
    old, new = schema_of(state_in(machine)), schema_of(state_in(to))
    convert_state(machine, type(to), old, conversions_in(old).steps_to(conversions_in(new))._replace(**more))
    return serving(machine)


@pytest.mark.parametrize(
    ("names", "refusal"),
    [
        ("upgrade_from", "would never run"),
        ("upgrade_from_v1", "would never run"),
        ("upgrade_from_0", "from 1 on"),
        ("upgrade_from_1 downgrade_to_2", "exactly one conversion"),
        ("upgrade_from_1 upgrade_from_3", "follows a gap"),
        ("upgrade_from_1 upgrade_from_1", "twice.*upgrade_from_2"),
    ],
)
def test_wrong_numbers_are_refused(shop: Make, names: str, refusal: str) -> None:
    with pytest.raises((TypeError, paxos.ConfigError), match=refusal):
        shop("\n".join(f"def {name}(self, old): pass" for name in names.split()))


@pytest.mark.parametrize("line", ["upgrade_to_v2 = True", "def upgrade_to(self, old, new): pass"])
def test_a_name_alone_makes_no_misspelled_conversion(shop: Make, line: str) -> None:
    shop(line)


FIRST = """
@paxos.conversion(renames={"euros": "cents"}, changes=["cents"])
def upgrade_from_1(self, old): self.cents *= 100
def downgrade_to_1(self, old): old.euros //= 100
"""
SECOND = """
@paxos.conversion(renames={"cents": "mills"}, changes=["mills"])
def upgrade_from_2(self, old): self.mills *= 10
def downgrade_to_2(self, old): old.cents //= 10
"""


def upgraded(old: Any, new: Any, *between: Any) -> Any:
    """Converts a new object of the class of ``old``, as a node with the code of ``new`` and these frozen copies would."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(EARLIER_CLASSES, type(new), tuple(map(type, (old, *between))))
        serve_with(new, type(old), new=True)
        check_conversion(schema := schema_of(state_in(old)), state_in(new), steps := steps_between(old, new))
        convert_state(new, type(new), schema, steps)
        return serving(new)


def test_a_skipped_release_converts_through_its_frozen_copy(shop: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    old, skipped, new = shop("euros: int = 7"), shop("cents: int = 0" + FIRST), shop("mills: int = 0" + FIRST + SECOND)
    faulty = shop("cents: int = 0" + FIRST.replace("*= 100", "*= 99"))
    for between in (), (faulty,), (new, skipped):
        with pytest.raises(TypeError, match="no frozen copy ends with conversion 1"):
            upgraded(old, new, *between)
    assert vars(upgraded(old, new, faulty, skipped)) == {"orders": [], "mills": 7000}
    monkeypatch.setitem(EARLIER_CLASSES, type(new), (type(old), type(skipped)))
    assert vars(moved(new, old)) == {"orders": [], "euros": 7}


def test_a_field_of_a_skipped_release_gets_the_default_of_that_release(shop: Make) -> None:
    new = shop("fee: int = 700\n@paxos.conversion(changes=['fee'])\ndef upgrade_from_1(self, old): self.fee *= 100")
    assert upgraded(shop(), new, shop("fee: int = 7")).fee == 700


@pytest.mark.parametrize("order", ORDERS)
def test_a_reverse_makes_objects_of_the_earlier_classes(shop: Make, order: str) -> None:
    reverse = """
        @paxos.conversion(renames={"Order.name": "buyer"})
        def upgrade_from_1(self, old): ...
        def downgrade_to_1(self, old):
            old.orders = [old.Order(size=each.size, name=each.buyer) for each in self.orders if each.size is Size.SMALL]
            old.last = self.last and old.orders[-1]
    """
    old, new = shop(order=order), shop(reverse, "buyer: str", order)
    old.add({"name": "ada"})
    new.add({"buyer": "ada"})
    back = moved(new, old)
    assert back.orders == old.orders
    assert back.last is back.orders[0]


@pytest.mark.parametrize(
    ("body", "refusal"),
    [
        ("pass", "leaves Shop.euros unset"),
        ("self.cents = old.euros = 0", "read-only"),
        ("self.put(old, self.cents)\ndef put(self, old, cents): old.eros = cents", "does not declare"),
        ("old.eros = self.cents", "does not declare"),
    ],
)
def test_a_reverse_loses_nothing_by_mistake(shop: Make, body: str, refusal: str) -> None:
    forward = "@paxos.conversion(changes=['cents'], drops=['euros'])\ndef upgrade_from_1(self, old): ..."
    with pytest.raises(TypeError, match=refusal):
        moved(
            shop(f"cents: int = 1\n{forward}\ndef downgrade_to_1(self, old): {body}"),
            shop("euros: int = 0"),
        )


@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("note", ["", "urgent"])
def test_a_dropped_field_leaves_no_trace(shop: Make, order: str, note: str) -> None:
    old, new = shop(order=order), shop("limit: int = 9", "name: str; note: str = ''", order)
    old.add({"name": "ada"})
    new.add({"name": "ada", "note": note})
    drop = check_conversion(schema_of(state_in(new)), state_in(old), Steps(), may_drop=True)
    assert drop == ("Order.note", "limit")
    if note:
        with pytest.raises(TypeError, match=r"Order\.note is gone"):
            moved(new, old, drop=drop, only_defaults=True)
    back = moved(new, old, drop=drop, only_defaults=not note)
    assert (vars(back), back.digest()) == (vars(old), old.digest())


@pytest.mark.parametrize(
    ("body", "refusal"),
    [
        ("self.ttoal = old.total * 100", "does not declare"),
        ("self.put(old.total)\ndef put(self, total): self.ttoal = total", "does not declare"),
        ("old.total *= 100", "has no effect"),
        ("pass\ndef upgrade_from_2(self, old): self.fee = old.fee * 100", "a release has only one"),
    ],
)
def test_a_conversion_that_would_miss_the_data_is_refused(shop: Make, body: str, refusal: str) -> None:
    with pytest.raises(TypeError, match=refusal):
        moved(shop("total: int = 7"), shop(f"total: int = 0\nfee: int = 700\ndef upgrade_from_1(self, old): {body}"))
