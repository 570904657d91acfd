"""Each Python evaluates annotations in its own way. A class must have one schema on all of them, or be refused at once."""

import sys
import types
from collections.abc import Callable
from typing import Any
from urllib.parse import urldefrag, urlparse, urlsplit

import pytest

from paxos.recipes.leader import _takes_group
from paxos.typed.codec._objects import attributes
from paxos.typed.releases.schema import declarations_of

Load = Callable[[str], Any]
FUTURE = "from __future__ import annotations\n"
TOP = """
from dataclasses import dataclass, field
from datetime import date
from typing import *
import msgspec, paxos, paxos.recipes, paxos.testing
"""
SHOP = """
class Shop(paxos.Replicated):
    @paxos.command
    def put(self, item: Item) -> None: ...
"""


@pytest.fixture
def load(monkeypatch: pytest.MonkeyPatch) -> Load:
    def load(source: str) -> Any:
        module = types.ModuleType("annotated")
        monkeypatch.setitem(sys.modules, module.__name__, module)
        for part in (TOP, source):
            exec(compile(part, "annotated", "exec", dont_inherit=True), vars(module))
        return module

    return load


def schema(module: Any) -> dict[str, str]:
    machine = module.Shop()
    machine._paxos_check()
    return declarations_of(module.Shop)


@pytest.mark.parametrize(
    "source",
    [
        "class Item(NamedTuple):\n date: date" + SHOP,
        "@dataclass\nclass Item:\n nothing: None" + SHOP,
        "class Item(TypedDict):\n date: date" + SHOP,
        "class Item(msgspec.Struct):\n date: date" + SHOP,
        "@dataclass\nclass Item:\n day: date\n @property\n def date(self): ..." + SHOP,
        "@dataclass\nclass Item:\n day: date | None\n date: str = 'soon'" + SHOP,
        "@dataclass\nclass Item:\n data: bytes\n bytes: int = 0" + SHOP,
        "@dataclass\nclass Item:\n data: dict\n def dict(self): ..." + SHOP,
        "Item = int" + SHOP + "    @paxos.command\n    def set(self, tags: set[str]) -> None: ...",
        "Item = int"
        + SHOP
        + "    ids: paxos.Table[int, list[int]]\n    @paxos.query\n    def list(self) -> list[int]: ...",
        "class Item(TypedDict):\n days: list['date']" + SHOP,
        "Days = list['date']\nclass Item(TypedDict):\n days: Days" + SHOP,
        "Item = Union[int, list['Item']]" + SHOP,
        "Json = Union[int, list['Json']]\nclass Item(TypedDict):\n a: Json" + SHOP,
        SHOP.replace("):", "):\n    Item = list[int]"),
        SHOP.replace("):", "):\n    Item = int | None"),
        SHOP.replace("):", "):\n    Item = TypeAliasType('Item', int)"),
    ],
)
def test_it_does_not_count_when_annotations_are_evaluated(load: Load, source: str) -> None:
    assert schema(load(source)) == schema(load(FUTURE + source))


@pytest.mark.parametrize(
    "source",
    [
        "@dataclass\nclass Item:\n date: Optional[date] = None" + SHOP,
        "@dataclass\nclass Item:\n date: date = field(compare=False)" + SHOP,
        "Item = int" + SHOP + "    def list(self): ...\n    @paxos.command\n    def clear(self) -> list: ...",
    ],
)
def test_a_member_hides_no_class_of_its_name(load: Load, source: str) -> None:
    assert schema(load(source)) == schema(load(FUTURE + source))


def test_an_annotation_may_use_the_names_of_its_class(load: Load) -> None:
    item = "Ids = MOST = 1\n@dataclass\nclass Item:\n Ids = list[int]\n date = int | None\n MOST = 5\n"
    found = schema(load(item + " a: Ids\n b: date\n c: Annotated[int, msgspec.Meta(le=MOST)]" + SHOP))
    assert [found[f"class Item/field {name}"] for name in "abc"] == ["list[int]", "int | None", "int with le=5"]


@pytest.mark.parametrize("first", ["", FUTURE])
@pytest.mark.parametrize("hint", ["ReadOnly[NotRequired[int]]", "Annotated[NotRequired[int], 1]"])
def test_a_key_is_optional_below_other_marks(load: Load, first: str, hint: str) -> None:
    assert schema(load(f"{first}class Item(TypedDict):\n a: {hint}{SHOP}"))["class Item/field a"] == "NotRequired[int]"


@pytest.mark.parametrize(
    "source",
    [
        "class Raw(paxos.StateMachine):\n def apply(self, instance: int, value: Absent) -> None: ...\nRaw()._paxos_check()",
        "Item = int" + SHOP + "    def __init__(self, a: Absent = None): ...\nShop().digest()",
        "class Shop(paxos.recipes.Counter):\n last: paxos.Table[int, Later]\nclass Later: ...\nShop()._paxos_check()",
        "@paxos.testing.simulate(paxos.recipes.Counter)\nasync def test(cluster: Absent): ...",
    ],
)
def test_annotations_are_not_evaluated_without_need(load: Load, source: str) -> None:
    """Such names come later, or are imported only for type checkers."""
    load(source)


def test_the_annotations_of_a_job_are_not_evaluated(load: Load) -> None:
    assert not _takes_group(load("async def job(token: Absent): ...").job, False)


# -- aliases and type parameters


MESSAGES = "class Mail: ...\nclass Sms: ...\ntype Message = Mail | Sms\n"


@pytest.mark.parametrize(
    "head",
    [
        "(paxos.recipes.Outbox[Message]):",
        "(paxos.Replicated):\n    emits = Message",
        "(paxos.recipes.Outbox[Mail]):\n    emits = Message",
    ],
)
def test_an_alias_names_events_and_effects(load: Load, head: str) -> None:
    found = schema(load(MESSAGES + "Item = int" + SHOP.replace("(paxos.Replicated):", head)))
    assert {"event Mail", "event Sms"} <= found.keys()


def test_an_alias_of_an_absent_class_names_the_way_out(load: Load) -> None:
    with pytest.raises(Exception, match=r"'Absent' is not defined.*TYPE_CHECKING"):
        schema(load("type Item = list[Absent]" + SHOP))


def test_an_inherited_command_knows_the_type_parameters_of_its_class(load: Load) -> None:
    base, heir = SHOP.replace("Shop", "Base[Item: int]"), "class Shop(Base): ..."
    assert schema(load(FUTURE + base + heir))["command put/parameter item"] == "int"


def test_a_typed_dict_knows_the_type_parameters_of_its_base(load: Load) -> None:
    base = "class Base[T: int](TypedDict):\n a: T\n"
    assert schema(load(FUTURE + base + "class Item(Base[int]): ..." + SHOP))["class Item/field a"] == "int"


@pytest.mark.parametrize("limit", ["Later", "(Later, int)"])
def test_the_bound_of_a_type_variable_may_come_later(load: Load, limit: str) -> None:
    old = "bound='Later'" if limit == "Later" else "'Later', int"
    for source in f"Item = TypeVar('Item', {old})" + SHOP, SHOP.replace("Shop", f"Shop[Item: {limit}]"):
        assert "class Later" in schema(load(source + "class Later: ..."))
        with pytest.raises(Exception, match=r"'Later' is not defined.*TYPE_CHECKING"):
            schema(load(source))


def test_the_bound_of_a_type_variable_may_be_recursive(load: Load) -> None:
    source = SHOP.replace("Shop", "Shop[Item: Json]")
    load("Json = Union[int, list['Json']]\n" + source).Shop.put([[1]])


# -- classes whose inner parts depend on the Python


def test_a_subclass_of_a_path_is_refused(load: Load) -> None:
    with pytest.raises(Exception, match="derived from a class of pathlib"):
        schema(load("import pathlib\nclass Item(pathlib.PurePosixPath): ..." + SHOP))


@pytest.mark.parametrize("parse", [urlparse, urlsplit, urldefrag])
def test_a_parsed_url_has_only_its_items(parse: Callable[[str], object]) -> None:
    """Python 3.15 adds an attribute, which older Pythons could not read."""
    assert attributes(parse("https://example.org/a?b#c")) == {}


def test_a_tuple_with_a_star_has_any_length(load: Load) -> None:
    """Only Python 3.15 keeps the star. The others turn it into ``Unpack``."""
    module = load("Item = tuple[int, *tuple[str, ...]]" + SHOP)
    assert schema(module)["command put/parameter item"] == "tuple"
    for item in (1,), (1, "a"), (1, "a", "b"):
        module.Shop.put(item)


def test_a_default_of_a_pydantic_dataclass_is_its_value(load: Load) -> None:
    """The result of ``Field()`` must not get into a schema, or into an object that lacks a new field."""

    def with_fields(fields: str) -> dict[str, str]:
        return schema(load(f"import pydantic\n@pydantic.dataclasses.dataclass\nclass Item: {fields}{SHOP}"))

    marked = "a: int = F(gt=0); b: int = F(3, gt=0); c: list = F(default_factory=list)".replace("F", "pydantic.Field")
    assert with_fields(marked) == with_fields("a: int; b: int = 3; c: list = field(default_factory=list)")


@pytest.mark.parametrize("base", ["pydantic.BaseModel", "pydantic.RootModel", "msgspec.Struct"])
def test_the_base_of_all_models_is_refused(load: Load, base: str) -> None:
    """A command could put any model there, and the next checkpoint would fail."""
    with pytest.raises(Exception, match=rf"Shop.last could not hold any {base}.*Write your own classes"):
        schema(load(f"import pydantic\nItem = int{SHOP}    last: paxos.Table[int, {base}]"))


def test_a_generic_model_may_be_bound_to_the_base_of_all_models(load: Load) -> None:
    source = "from pydantic import BaseModel\nT = TypeVar('T', bound=BaseModel)\nclass Mail(BaseModel): ...\n"
    module = load(source + "@dataclass\nclass Box(Generic[T]):\n a: T\nItem = Box[Mail]" + SHOP)
    assert "class Mail" in schema(module)
    module.Shop.put(module.Box(module.Mail()))
