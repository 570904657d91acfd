"""Several conversions in one upgrade, their reverses, and dropped fields (rules 38 and 46)."""

from __future__ import annotations

import textwrap
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import paxos
from paxos.machine.deploy.conversion import needed_drops
from paxos.machine.deploy.schema import conversions_in, schema_of
from paxos.machine.deploy.steps import Steps
from paxos.machine.replicated import convert_state, serving, state_in
from projects import project_in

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
        ("upgrade_from upgrade_from_1", "exactly one conversion"),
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


def test_each_conversion_and_each_reverse_gets_the_result_of_the_one_before(shop: Make) -> None:
    old = shop("euros: int = 7")
    new = shop("""
        mills: int = 0
        def upgrade_from_1(self, old): self.cents = old.euros * 100
        def upgrade_from_2(self, old): self.mills = old.cents * 10
        def downgrade_to_2(self, old): old.cents = self.mills // 10
        def downgrade_to_1(self, old): old.euros = self.cents // 100
    """)
    new.mills = 9000
    assert vars(moved(old, new)) == {"orders": [], "mills": 7000}
    assert vars(moved(new, old)) == {"orders": [], "euros": 9}


def test_conversions_do_not_run_together_if_one_would_change_a_default_in_place_of_the_data(shop: Make) -> None:
    new = shop("""
        total: str = ""
        def upgrade_from_1(self, old): self.total *= 100
        def upgrade_from_2(self, old): self.total = str(old.total)
    """)
    with pytest.raises(TypeError, match="cannot run in one upgrade"):
        moved(shop("total: int = 7"), new)


@pytest.mark.parametrize("order", ORDERS)
def test_a_reverse_makes_objects_of_the_earlier_classes(shop: Make, order: str) -> None:
    reverse = """
        upgrade_from_1 = None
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
        ("pass", "cents is gone"),
        ("self.look()\ndef look(self): self.cents", "cents is gone"),
        ("self.put(old, self.cents)\ndef put(self, old, cents): old.eros = cents", "does not declare"),
        ("old.eros = self.cents", "does not declare"),
    ],
)
def test_a_reverse_loses_nothing_by_mistake(shop: Make, body: str, refusal: str) -> None:
    with pytest.raises(TypeError, match=refusal):
        moved(
            shop(f"cents: int = 1\nupgrade_from_1 = None\ndef downgrade_to_1(self, old): {body}"),
            shop("euros: int = 0"),
        )


@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("note", ["", "urgent"])
def test_a_dropped_field_leaves_no_trace(shop: Make, order: str, note: str) -> None:
    old, new = shop(order=order), shop("limit: int = 9", "name: str; note: str = ''", order)
    old.add({"name": "ada"})
    new.add({"name": "ada", "note": note})
    drop = needed_drops(schema_of(state_in(new)), state_in(old), Steps())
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
        ("pass\ndef upgrade_from_2(self, old): self.fee = old.fee * 100", "cannot run in one upgrade"),
    ],
)
def test_a_conversion_that_would_miss_the_data_is_refused(shop: Make, body: str, refusal: str) -> None:
    with pytest.raises(TypeError, match=refusal):
        moved(shop("total: int = 7"), shop(f"total: int = 0\nfee: int = 700\ndef upgrade_from_1(self, old): {body}"))
