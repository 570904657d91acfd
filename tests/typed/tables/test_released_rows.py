"""A transaction holds only the rows that its code can reach, and no outcome shows when it releases the others (rule 77)."""

import contextlib
import functools
import random
import threading
import tracemalloc
import weakref
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import msgspec
import pydantic
import pytest

import paxos
from marks import long_cases
from paxos.typed.tables._transaction import TRANSACTIONS, store_of

pytestmark = pytest.mark.slow

AT_ONCE, SOON, NEVER = -1, 1500, 1 << 40


class No(Exception):
    pass


@dataclass(frozen=True)
class Money:
    cents: int = 0


@dataclass
class Row:
    size: int = 0
    parts: list[Any] = field(default_factory=list)
    price: Money = Money()


@dataclass(frozen=True)
class Frozen:
    size: int
    parts: list[Any]

    @functools.cached_property
    def notes(self) -> list[int]:
        return []


class Model(pydantic.BaseModel):
    size: int
    parts: list[Any]


class Packed(msgspec.Struct, gc=False):
    size: int
    parts: list[Any]


class Pair(NamedTuple):
    size: int
    parts: list[Any]


class Plain:
    size: int = 0
    parts: list[Any]

    def __init__(self, size: int, parts: list[Any]) -> None:
        self.parts = parts
        if size:
            self.size = size


class Shop(paxos.Replicated):
    rows: paxos.Table[int, Row | Frozen | Model | Packed | Pair | Plain]
    others: paxos.Table[int, Row]
    texts: paxos.Table[int, str]

    @paxos.command
    def do(self, *, given: Any = None) -> Any:
        return ACTIONS.pop()()

    @paxos.query
    def look(self) -> Any:
        return ACTIONS.pop()()


ACTIONS: list[Any] = []  # as an argument, a function would count as a change


def call(method: Any, action: Any, **arguments: Any) -> Any:
    ACTIONS.append(action)
    return method(**arguments)


def shop_with(room: int, count: int = 0) -> Shop:
    TRANSACTIONS[id(shop := Shop())].least_allowance = room
    shop.rows.update((key, Row()) for key in range(count))
    return shop


def plant_violation(shop: Shop, key: int) -> None:
    """A conversion begins with such rows."""
    store = store_of(shop.rows)
    store.rows.swap(store.encoded(key), store.codec.encode_row(Row("wrong", ["x" * 100])))


# -- outcomes

STEPS = {
    "put": lambda shop, hand, key, n: shop.rows.update({key: ROW_TYPES[n % len(ROW_TYPES)](size=n % 2, parts=[])}),
    "delete": lambda shop, hand, key, n: shop.rows.__delitem__(key),
    "move": lambda shop, hand, key, n: shop.rows.update({n % 4: shop.rows.pop(key)}),
    "text": lambda shop, hand, key, n: shop.texts.update({key: str(n) if n % 4 else n}),
    "size": lambda shop, hand, key, n: object.__setattr__(shop.rows[key], "size", [0, 1, "wrong"][n % 3]),
    "push": lambda shop, hand, key, n: shop.rows[key].parts.append(n if n % 9 else {n}),
    "pop": lambda shop, hand, key, n: type(shop.rows[key].parts.pop()),
    "cycle": lambda shop, hand, key, n: shop.rows[key].parts.append(shop.rows[key].parts),
    "share": lambda shop, hand, key, n: shop.rows[key].parts.append((shop.rows[n % 4].parts,)),
    "note": lambda shop, hand, key, n: shop.rows[key].notes.append(n) or [*shop.rows[key].notes],
    "names": lambda shop, hand, key, n: [*vars(shop.rows[key])],
    "keep": lambda shop, hand, key, n: hand.append(HANDLES[n % 6](shop.rows[key])),
    "use": lambda shop, hand, key, n: hand[n % len(hand)](n),
    "drop": lambda shop, hand, key, n: hand.clear(),
    "scan": lambda shop, hand, key, n: [(row.size, len(row.parts)) for row in shop.rows.values()],
    "shift": lambda shop, hand, key, n: [shop.rows.update({at + 1: Row(at)}) for at in shop.rows.keys(stop=3)],
}
ROW_TYPES = Row, Frozen, Model, Packed, Pair, Plain
#: The ways in which code can keep a row or a part of it, to change it later.
HANDLES = (
    lambda row: functools.partial(object.__setattr__, row, "size"),
    lambda row: row.parts.append,
    lambda row: functools.partial(vars(row).__setitem__, "size"),
    lambda row: lambda n, names=row.model_fields_set: names.clear(),
    lambda row: lambda n, weak=weakref.ref(row): weak().parts.append(n),  # noqa: B008
    lambda row: setattr(row, "price", Money(1)) or functools.partial(object.__setattr__, row.price, "cents"),
)


def program(rng: random.Random, verbs: list[str], depth: int = 0) -> list[Any]:
    chosen = rng.choices(
        verbs + ["do", "look"] * (depth < 2 and rng.random() < 0.3), k=rng.randrange(5 if depth else 25)
    )
    return [
        (verb, rng.randrange(4), rng.randrange(999) if verb in STEPS else program(rng, verbs, depth + 1))
        for verb in chosen
    ] + [("raise", 0, 0)] * (rng.random() < (0.5 if depth else 0.1))


def interpret(shop: Shop, steps: list[Any], hand: list[Any], seen: list[Any]) -> None:
    for verb, key, more in steps:
        if verb == "raise":
            raise No
        try:
            if verb in STEPS:
                seen.append(STEPS[verb](shop, hand, key, more))
            else:
                call(getattr(shop, verb), functools.partial(interpret, shop, more, hand, seen))
        except Exception as error:
            # Of several wrong rows, the commit may name any.
            names_row = type(error) is TypeError and str(error).startswith(("Shop.rows[", "Shop.texts["))
            seen.append("a wrong row" if names_row else repr(error))


@pytest.mark.parametrize("seeds", [range(30), *long_cases(range(30, 1030))], ids=["300 programs", "10,000 programs"])
def test_no_outcome_depends_on_when_rows_are_released(seeds: range) -> None:
    for seed in seeds:
        stories = []
        for room in NEVER, SOON, AT_ONCE:
            rng, shop, seen = random.Random(seed), shop_with(room, 3), []
            plant_violation(shop, 3)
            for _ in range(10):
                steps = program(rng, ["put", "keep", "use", *rng.sample([*STEPS], 4)][rng.choice([0, 0, 3]) :])
                interpret(shop, [("do", 0, steps)], [], seen)
                seen.append(shop.digest())
            stories.append(seen)
        assert stories[0] == stories[1] == stories[2], seed


@pytest.mark.parametrize("room", [NEVER, AT_ONCE])
def test_a_row_that_is_changed_back_has_not_changed(room: int) -> None:
    def there_and_back() -> None:
        for size in 1, "wrong":
            shop.rows[1].size = size
            assert shop.rows[0]

    plant_violation(shop := shop_with(room, 1), 1)
    call(shop.do, lambda: call(shop.look, there_and_back))


@pytest.mark.parametrize("room", [NEVER, AT_ONCE])
def test_the_commit_names_a_wrong_row(room: int) -> None:
    shop = shop_with(room, 3)
    with pytest.raises(TypeError, match=r"rows\[\d\].size is None") as caught:
        call(shop.do, lambda: [setattr(shop.rows[key], "size", None) for key in (2, 0, 1)])
    assert caught.value.__context__ is None


def test_a_frozen_object_with_a_mutable_part_is_no_constant() -> None:
    def action() -> None:
        many = [shop.rows[1]] * 100
        assert shop.rows[0]
        many[0].parts.append(1)

    (shop := shop_with(AT_ONCE, 1)).rows[1] = Pair(0, [])
    call(shop.do, action)
    assert shop.rows[1].parts == [1]


def test_another_thread_sees_no_released_row() -> None:
    def look() -> None:
        seen.extend([len(shop.rows), 1 in shop.rows, shop.rows[0], [*shop.rows.values()]])

    def action() -> None:
        shop.rows.update((key, Pair(1, [])) for key in range(9))
        (thread := threading.Thread(target=look)).start()
        thread.join()

    seen: list[Any] = []
    call((shop := shop_with(AT_ONCE, 1)).do, action)
    assert seen == [1, False, Row(), [Row()]]


# -- nested commands


def refuse(shop: Shop, action: Any, given: Any = None) -> None:
    def inner() -> None:
        action()
        raise No

    with contextlib.suppress(No):
        call(shop.do, inner, given=given)


def test_a_caller_may_change_many_rows_between_refusals() -> None:
    def month() -> None:
        for key, row in [*shop.rows.items()]:
            refuse(shop, functools.partial(shop.rows.get, key // 2), given=(row, {key}))
            row.size += 1

    call((shop := shop_with(SOON, 1000)).do, month)
    assert [*shop.rows.values()] == [Row(1)] * 1000


def swap_sizes(shop: Shop) -> None:
    shop.rows[0].size, shop.rows[1].size = shop.rows[1].size, shop.rows[0].size


@pytest.mark.parametrize("room", [NEVER, AT_ONCE])
@pytest.mark.parametrize(
    "action",
    [
        lambda shop: refuse(shop, lambda: (shop.rows[0].parts.append(1), shop.rows[1])),
        lambda shop: refuse(shop, lambda: call(shop.do, lambda: (shop.rows[0].parts.append(1), shop.rows[1]))),
        lambda shop: refuse(shop, lambda: swap_sizes(shop)),
        lambda shop: refuse(shop, lambda: shop.rows[0].parts.append(shop.others[0].parts.pop())),
        lambda shop: refuse(shop, functools.partial((parts := shop.rows[0].parts).append, 1), given=[parts]),
        lambda shop: refuse(shop, change := functools.partial(shop.rows[0].parts.append, 1), given=change),
        lambda shop: (shop.rows[0].parts.append({1}), refuse(shop, lambda: swap_sizes(shop) or setattr(shop.rows[1], "size", 1))),
    ],
    ids=["fetched", "two levels", "swapped", "two tables", "argument", "unstorable argument", "unstorable row"],
)  # fmt: skip
def test_a_refusal_after_a_change_fails_the_caller(room: int, action: Any) -> None:
    (shop := shop_with(room, 1)).rows[1] = Row(1)
    shop.others[0] = Row(0, [1])
    with pytest.raises(RuntimeError, match="has raised No after a change"):
        call(shop.do, lambda: action(shop))
    assert shop.rows == {0: Row(), 1: Row(1)}


# -- memory

COUNT = 2000


def share_of_table(shop: Shop, action: Any) -> float:
    """Returns the most memory that a command takes, against COUNT rows of 100 bytes."""
    tracemalloc.start()
    try:
        call(shop.do, action)
        return tracemalloc.get_traced_memory()[1] / (COUNT * 100)
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("cls", [Frozen, *long_cases(Row, Model, Packed, Pair, Plain)])
def test_memory_follows_what_a_command_holds(cls: Any) -> None:
    def read() -> int:
        return sum(row.size for row in shop.rows.values())

    def change() -> None:
        for row in shop.rows.values():
            row.parts.append(1)

    (shop := shop_with(SOON)).rows.update((key, cls(size=1, parts=["x" * 100])) for key in range(COUNT))
    assert share_of_table(shop, read) < 0.2
    assert share_of_table(shop, lambda: call(shop.look, read)) < 0.2
    assert share_of_table(shop, lambda: call(shop.do, change)) < 2
    assert all(len(row.parts) == 2 for row in shop.rows.values())
    assert share_of_table(shop, shop.rows.clear) < 0.2


def test_new_rows_and_unchanged_violations_are_released() -> None:
    shop = shop_with(SOON)
    assert share_of_table(shop, lambda: shop.rows.update((key, Row()) for key in range(COUNT))) < 0.8
    assert share_of_table(shop, lambda: shop.texts.update((key, "") for key in range(COUNT))) < 0.3
    assert share_of_table(shop, lambda: shop.texts.update((key + COUNT, "") for key in shop.texts)) < 0.5
    for key in range(COUNT):
        plant_violation(shop, key)
    assert share_of_table(shop, lambda: all(shop.rows.values())) < 0.2


def test_large_rows_are_released_sooner() -> None:
    (shop := Shop()).texts.update(dict.fromkeys(range(50), "x" * COUNT * 100))
    assert share_of_table(shop, lambda: all(shop.texts.values())) < 15
