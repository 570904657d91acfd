"""Objects that change their class in place give the same state as a conversion of a checkpoint (rule 46)."""

from __future__ import annotations

import importlib
import io
import random
import sys
from collections.abc import Iterator
from typing import Any

import pytest

from paxos.machine import samples
from paxos.machine.codec._objects import attributes
from paxos.machine.codec.classes import describe
from paxos.machine.codec.leaves import leaf_of
from paxos.machine.deploy.schema import schema_of
from paxos.machine.deploy.steps import Steps
from paxos.machine.replicated import convert_state, moves_in_place, serve_with, serving, state_in

SHOP = """
import enum, weakref
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass
from datetime import UTC, datetime, tzinfo
from functools import cached_property, partial, reduce
from typing import Any, NamedTuple
import attrs, msgspec, paxos, pydantic
from typing_extensions import override

RELEASE = 0

class Color(enum.Enum):
    RED = 1

class Right(enum.IntFlag):
    READ = 1
    WRITE = 2

@dataclass(frozen=True)
class Row:
    x: Any = None

    @cached_property
    def release(self):
        return RELEASE

@dataclass(frozen=True, slots=True)
class Key:
    x: Any

    def __hash__(self):
        return RELEASE

@dataclass(frozen=True, slots=True)
class Derived(Key):
    y: int = 0

@attrs.frozen(cache_hash=True)
class Hashed:
    x: Any

class Pair(NamedTuple):
    x: Any

class Struct(msgspec.Struct, gc=False):
    x: Any

class HashedStruct(msgspec.Struct, frozen=True, cache_hash=True):
    x: Any

class Model(pydantic.BaseModel):
    x: Any

class Private(Model):
    if RELEASE:
        _new = 7

class Rows(list): pass
class Text(str): pass
class Zone(tzinfo): pass

@dataclass
class Undeclared:
    x: int

CONSTANT, OUTSIDE = Row([Row()]), []

def after(value, action):
    OUTSIDE.append(action(value))
    return value

class Shop(paxos.Replicated):
    declared: Color | Right | Row | Key | Derived | Hashed | Pair | Struct | HashedStruct | None = None
    more: Model | Private | Rows | Text | None = None
    color: Color = Color.RED
    value: Any
    index: paxos.Transient[dict]

    def __init__(self):
        self.value, self.index = None, {}

    @override
    def after_restore(self):
        self.index = {"all": [self.value]}

    @paxos.command
    def release(self) -> int:
        return RELEASE
"""
INDEXED = """
class Rows(list):
    size: paxos.Transient[int]

    def after_restore(self):
        self.size = len(self)
"""
NEW = "self.new, self.value, self.index = [Row()],"
#: Expressions that hold ``x``. The first ones leave it in place.
KEEPING = [
    "Row(x)", "Key(x)", "Pair(x)", "Struct(x)", "Model(x=x)", "Rows([x])", "[x, x]", "(x, Color.RED)", "deque([x], 3)",
    "{Color.RED: x, (1, Right(3)): 2, datetime(2020, 1, 1, tzinfo=UTC): 3}", "defaultdict(Row, a=x)",
    "defaultdict(partial(defaultdict, Row), a=x)", "after(OrderedDict(a=x, b=Row), lambda d: d.move_to_end('a'))",
    "[x, CONSTANT, Text('a'), Counter([Color.RED]), paxos.OrderedSet([Key(1)]), paxos.FrozenOrderedSet([Color.RED])]",
    "[after(Hashed(Key(1)), hash), after(HashedStruct(Key(1)), hash), after((Key(1),), hash), x]",
    "[Row(each) for each in [(Pair(Color.RED), x)] * 2]",
]  # fmt: skip
COPYING = [
    "Derived(x)", "Private(x=x)", "{Key(1): x}", "[x, Derived(x)]", "[Derived(x), x]", "[x, shop]",
    "after(Row(x), lambda row: row.release)", "after(Row(x), lambda row: row)", "after(Row(x), vars)",
    "after(Row(x), weakref.ref)", "after([x], lambda items: items.append(items))",
    "after(Model(x=x), lambda model: model.model_fields_set)", "reduce(lambda inner, _: [inner], range(101), x)",
    "[x, after(Derived(1), lambda each: object.__delattr__(each, 'y'))]",
]  # fmt: skip


@pytest.fixture(scope="module")
def releases(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Any]]:
    second = SHOP.replace("RELEASE = 0", "RELEASE = 1")
    texts = [SHOP, second, second.replace('"all"', '"other"'), second.replace("RED = 1", "RED = 2")]
    texts += [second.replace("class Rows(list): pass", INDEXED), second.replace("self.value, self.index =", NEW)]
    folder, names = tmp_path_factory.mktemp("shops"), [f"shop_in_place{number}" for number in range(len(texts))]
    for name, text in zip(names, texts, strict=True):
        (folder / f"{name}.py").write_text(text)
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        yield [*map(importlib.import_module, names)]
    for name in names:
        del sys.modules[name]


def shop_with(live: Any, old: Any, *expressions: str) -> tuple[Any, int]:
    """Returns a live object for which the old code serves, and the id of the innermost row."""
    serve_with(root := live.Shop(), old.Shop, new=True)
    shop = serving(root)
    shop.value = old.Row(old.Color.RED)
    innermost = id(shop.value)
    for each in expressions:
        shop.value = eval(f"lambda x, shop: {each}", vars(old))(shop.value, shop)
    shop.after_restore()
    return root, innermost


def picture(start: object, seen: dict[int, int]) -> list[object]:
    """Describes all that a command could find out: classes, values, orders, shared objects, caches and hashes."""
    found: list[object] = []
    waiting: list[Any] = [start]
    for value in waiting:
        kind = type(value)
        if (
            isinstance(value, int | str | type | set | None)
            or leaf_of(kind) is not None
            or hasattr(kind, "__members__")
        ):
            found.append((kind, value))
        elif id(value) in seen:
            found.append(seen[id(value)])
        else:
            seen[id(value)] = len(seen)
            own, container = attributes(value) | getattr(value, "__dict__", {}), describe(kind).container
            items = [*container.items(value)] if container else []
            assert not isinstance(value, dict) or all(key in value for key in items[::2])
            found.append((kind, [*own], len(items), kind.__name__.startswith("Hashed") and hash(value)))
            waiting += [*own.values(), *items]
    return found


def check_upgrade(root: Any, old: Any, new: Any) -> dict[int, int]:
    """Compares a node that has the old code with one that has its checkpoint. Returns the ids in the new state."""
    schema, other = schema_of(state_in(serving(root))), new.Shop()
    serving(root).snapshot(checkpoint := io.BytesIO())
    serve_with(other, None)
    serving(other).restore(io.BytesIO(checkpoint.getvalue()))
    convert_state(other, new.Shop, schema, Steps())

    before = picture(serving(root), {})
    moves_in_place(root, new.Shop)
    assert picture(serving(root), {}) == before
    del before  # it refers to parts of the state
    convert_state(root, new.Shop, schema, Steps())

    ids: dict[int, int] = {}
    assert picture(serving(root), ids) == picture(serving(other), {})
    assert root.digest() == other.digest()
    sample = samples.choose(root, 0) or b""
    assert samples.take(root, sample) == samples.take(other, sample)
    outside: dict[int, int] = {}
    held = [old.CONSTANT, *(each() if callable(each) else each for each in old.OUTSIDE)]
    picture(held, outside)
    assert not outside.keys() & ids.keys() - {id(())}
    old.OUTSIDE.clear()
    return ids


@pytest.mark.parametrize("live", [0, 1])
@pytest.mark.parametrize("expression", KEEPING + COPYING)
def test_the_result_is_that_of_a_checkpoint(releases: list[Any], expression: str, live: int) -> None:
    first, second = releases[:2]
    root, innermost = shop_with(releases[live], first, expression)
    for old, new in (first, second), (second, first), (first, second):
        ids = check_upgrade(root, old, new)
        assert innermost in ids or expression in COPYING
        assert hasattr(root, "value")


@pytest.mark.proof
def test_each_mixture_gives_the_result_of_a_checkpoint(releases: list[Any]) -> None:
    old, new = releases[:2]
    for seed in range(300):
        expressions = random.Random(seed).choices(3 * KEEPING + COPYING, k=4)
        check_upgrade(shop_with(new, old, *expressions)[0], old, new)


@pytest.mark.parametrize("release", [4, 5])
def test_new_indexes_and_attributes_get_their_values(releases: list[Any], release: int) -> None:
    old, new = releases[0], releases[release]
    check_upgrade(shop_with(new, old, "Rows([x])")[0], old, new)


def test_an_object_of_two_groups_stays_as_it_is_for_the_other_group(releases: list[Any]) -> None:
    old, new = releases[:2]
    (one, _), (two, _) = shop_with(new, old), shop_with(new, old)
    serving(two).value = serving(one).value
    check_upgrade(one, old, new)
    assert serving(two).value == old.Row(old.Color.RED)


@pytest.mark.parametrize(
    ("expression", "release", "is_sure"),
    [
        ("x", 1, True),
        ("x", 2, False),
        ("x", 3, False),
        ("[len]", 1, False),
        ("[{1}]", 1, False),
        ("Undeclared(1)", 1, False),
        ("datetime(2020, 1, 1, tzinfo=Zone())", 1, False),
        ("Derived(bytes(1 << 20))", 1, False),
    ],
)
def test_only_a_quick_and_sure_upgrade_needs_no_trial(
    releases: list[Any], expression: str, release: int, is_sure: bool
) -> None:
    root, _ = shop_with(releases[release], releases[0], expression)
    assert moves_in_place(root, type(root)) == is_sure
