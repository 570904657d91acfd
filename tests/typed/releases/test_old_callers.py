"""A caller with old code ignores a new field (rule 85). test_older_classes.py shows that it cannot erase the field."""

from typing import Any

import pytest

import paxos
from drawn_values import module_of
from paxos.testing import SimCluster
from paxos.typed.declarations import rules_of
from paxos.typed.events import encoded, event_value

pytestmark = pytest.mark.slow

DATACLASS = "@dataclass\nclass Order:"
STYLES = [
    DATACLASS,
    "@dataclass(frozen=True, slots=True)\nclass Order:",
    "@attrs.define\nclass Order:",
    "class Order(msgspec.Struct):",
    "class Order(pydantic.BaseModel):",
    "class Order(NamedTuple):",
]
SOURCE = """
import collections, enum, attrs, msgspec, pydantic, paxos
from dataclasses import dataclass
from typing import *
from paxos import recipes

class Color(enum.Enum):
    RED = 1
class Tags(list): ...
class Code(str): ...
class Priced(Protocol): ...
class Base: ...
class Point(NamedTuple):
    x: int
@dataclass(frozen=True)
class Box:
    content: Any
{style}
    total: int
    {field}
@dataclass
class Sheet:
    orders: list[Order]
class TooMuch(Exception):
    order: Order

class Shop({base}):
    emits = Order
    {body}
    @paxos.command(raises=TooMuch)
    def place(self, fails: bool = False, other: {sent} = None) -> Sheet:
        if fails:
            error = TooMuch()
            error.order = ORDER
            raise error
        return Sheet([ORDER, ORDER])
    @paxos.query
    def find(self, like: Order | None = None) -> Order:
        return ORDER
ORDER = Order({made})
"""


def code(**parts: str) -> Any:
    usual = {"style": DATACLASS, "field": "", "base": "paxos.Replicated", "body": "", "sent": "int", "made": "total=5"}
    return module_of(SOURCE.format_map(usual | parts))


def releases(**parts: str) -> tuple[Any, Any]:
    return code(**parts), code(field="net: int = 0", made="total=5, net=4", **parts)


def answer(node: Any, call: Any) -> Any:
    shop = node.Shop()
    outcome = shop.apply_batch(0, [call.data])[0] if isinstance(call, paxos.Command) else shop.read(call.data)
    return call.method.result(outcome)


def event(node: Any, caller: Any) -> object:
    return event_value(caller.Shop, encoded(rules_of(node.Shop), "", node.ORDER)[1])


@pytest.mark.parametrize("style", STYLES)
def test_an_old_caller_ignores_a_new_field(style: str) -> None:
    old, new = releases(style=style)
    assert answer(new, old.Shop.place()) == old.Sheet([old.ORDER] * 2)
    with pytest.raises(old.TooMuch) as raised:
        answer(new, old.Shop.place(True))
    for order in answer(new, old.Shop.find()), event(new, old), raised.value.order:
        assert order == old.ORDER
        assert not hasattr(order, "net")
    with pytest.raises(paxos.VersionRefused, match="query does not fit"):  # a node ignores nothing
        answer(old, new.Shop.find(new.ORDER))


@pytest.mark.parametrize(
    "value",
    ["Color.RED", "Tags(range(134))", "Code('a')", "Point(1)", "Box({Box(1): 1, Box(2): Color.RED})",
     "collections.defaultdict(Tags)"],
)  # fmt: skip
def test_only_an_ignored_field_may_have_new_classes(value: str) -> None:
    old, field = code(), "more: Color | Tags | Code | Point | Box = None"
    new = code(field=field, made=f"5, {value}")
    assert answer(new, old.Shop.place()) == old.Sheet([old.ORDER] * 2)
    new.ORDER = [new.ORDER, new.ORDER.more]
    with pytest.raises(paxos.VersionRefused, match=r"there is no class '(Color|Tags|Code|Point|Box)'"):
        answer(new, old.Shop.find())


def test_each_result_and_event_gets_its_own_copy_of_a_default() -> None:
    old, new = code(style=STYLES[4]), code(style=STYLES[4], field="roles: list[str] = ['reader']")
    for order in answer(old, new.Shop.find()), event(old, new):
        order.roles.append("admin")
    assert new.Order(total=1).roles == ["reader"]


def test_a_node_skips_a_retired_default_whose_enum_is_gone() -> None:
    old, new = code(field="color: Color = Color.RED"), code(style=f"@paxos.retired('color')\n{DATACLASS}")
    assert answer(new, old.Shop.find(old.ORDER)) == old.ORDER


@pytest.mark.parametrize("default", ["()", "(1, ())"])
def test_an_old_node_accepts_a_new_tuple_that_has_its_default(default: str) -> None:
    new = code(field=f"tags: tuple = {default}")
    assert answer(code(), new.Shop.find(new.ORDER)) == new.ORDER


@pytest.mark.parametrize("style", STYLES)
def test_a_renamed_field_does_not_become_its_default(style: str) -> None:
    with pytest.raises(paxos.VersionRefused, match="net"):
        answer(releases(style=style)[1], code(style=style, field="netto: int = 0").Shop.find())


@pytest.mark.parametrize(
    "parts",
    [
        *({"style": style, "sent": "Order"} for style in STYLES),
        *({"sent": sent} for sent in ("list[Sheet]", "dict[str, Any]", "list", "Box", "Priced")),
        {"style": "@dataclass\nclass Order(Base):", "sent": "Base"},
        {"base": "recipes.Dict[Order]"},
        {"base": "recipes.Queue[Order]"},
    ],
)
def test_an_old_caller_also_reads_a_class_that_it_can_send_back(parts: dict[str, str]) -> None:
    old, new = releases(**parts)
    assert answer(new, old.Shop.place()) == old.Sheet([old.ORDER] * 2)
    assert answer(new, old.Shop.find()) == event(new, old) == old.ORDER


@pytest.mark.parametrize("style", STYLES[:-1])
def test_a_class_of_rows_may_gain_one_field_and_lose_another(style: str) -> None:
    body = "orders: paxos.Table[int, Order]"
    old = code(style=style, body=body, field="note: str = ''")
    assert answer(releases(style=style, body=body)[1], old.Shop.find()) == old.ORDER


def test_a_typed_dict_keeps_a_new_key() -> None:
    source = SOURCE.replace("emits = Order", "")
    parts = {"style": "class Order(TypedDict):", "base": "paxos.Replicated", "body": "", "sent": "Order"}
    old = module_of(source.format(field="", made="total=5", **parts))
    new = module_of(source.format(field="net: NotRequired[int]", made="total=5, net=4", **parts))
    order = answer(new, old.Shop.find())
    assert order == {"total": 5, "net": 4}
    with pytest.raises(paxos.InvalidValue, match="net"):
        old.Shop.place(other=order)


def test_an_old_worker_reads_the_effects_of_an_outbox() -> None:
    body = "@paxos.command\n    def send(self) -> None: self.add_effect(ORDER)"
    old, new = releases(base="recipes.Outbox[Order]", body=body)

    async def story() -> None:
        await world.node(1).execute(old.Shop.send())
        assert await world.node(1).read(old.Shop.job_item(1)) == old.ORDER

    with SimCluster(new.Shop) as world:
        world.run(story())
