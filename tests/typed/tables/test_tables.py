"""The keys and the rows of tables, their transactions, and the classes that may have them (rule 77)."""

import collections
import copy
import ctypes
import enum
import functools
import gc
import io
import itertools
import math
import struct
import sys
import threading
import types
import uuid
import weakref
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Any, NamedTuple, override

import msgspec
import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import paxos
from lone_leader import LoneLeader
from paxos.recipes import Outbox
from paxos.typed.bookkeeping import join_node
from paxos.typed.tables._transaction import store_of
from paxos.typed.tables.applied_state import read_changes


class Color(enum.StrEnum):
    RED = "red"


@dataclass(frozen=True)
class Money:
    cents: Any = 0

    @functools.cached_property
    def euros(self) -> float:
        return self.cents / 100


@dataclass
class Item:
    stock: Any = 0
    tags: list[Any] = field(default_factory=list)
    price: Money = Money(5)


class Person(pydantic.BaseModel, extra="allow"):
    name: str
    age: int = 0
    _note: str = "none"


class Point(NamedTuple):
    x: int
    y: int = 0


class Packed(msgspec.Struct):
    size: int = 1


@dataclass
class Entry:
    kind: str = field(default="sale", init=False)


class Refund(Entry):
    kind = "refund"


ACTIONS: weakref.WeakKeyDictionary[object, Callable[[Any], Any]] = weakref.WeakKeyDictionary()


class Shop(paxos.Replicated):
    emits = int
    rows: paxos.Table[str, Item | Person | Point | Packed | Color | Entry | Any]
    sold: Any = 0

    @property
    def action(self) -> Callable[[Any], Any]:
        return ACTIONS[self]

    @action.setter
    def action(self, action: Callable[[Any], Any]) -> None:
        ACTIONS[self] = action

    @paxos.command(raises=Exception)
    def do(self) -> Any:
        return self.action(self)

    @paxos.command
    def sell(self, name: str) -> None:
        if (item := self.rows[name]).stock < 1:
            raise ValueError(name)
        item.stock -= 1

    @paxos.query
    def look(self) -> Any:
        return self.action(self)

    @paxos.query
    def hide(self, name: str) -> None:
        self.rows[name].stock = None

    def wake_at(self) -> None:
        return None

    def wake(self) -> None:
        self.action(self)


def shop_with(action: Any = None, **rows: Any) -> Shop:
    shop = Shop()
    shop.action = action
    shop.rows.update(rows)
    return shop


def applied(shop: Shop) -> Any:
    return Shop.do().method.result(*shop.apply_batch(0, [Shop.do().data]))


def saved(machine: Any) -> bytes:
    machine.snapshot(stream := io.BytesIO())
    return stream.getvalue()


def defined(hints: dict[str, Any], *bases: type, **body: Any) -> Any:
    body |= {"__annotations__": {"rows": paxos.Table[str, int], **hints}, "__module__": __name__}
    return types.new_class("Mine", bases or (paxos.Replicated,), exec_body=lambda space: space.update(body))


@functools.cache
def keyed(keys: Any) -> Any:
    return defined({"rows": paxos.Table[keys, int]})


# -- keys

TEXTS = st.text("\0\1a\xff\ud800\U0010ffff", max_size=3)
INTEGERS = st.builds(
    lambda sign, bits, more: sign * 2**bits + more, *map(st.integers, (-1, 0, -2), (1, 90, 2), strict=False)
)
ZONES = st.sampled_from([UTC, timezone(timedelta(hours=-7))])
KEYS = [
    (str, TEXTS),
    (bytes, st.binary(max_size=2)),
    (int, INTEGERS),
    (float, st.floats(allow_nan=False) | st.integers(-2, 2)),
    (Decimal, st.decimals(allow_nan=False)),
    (date, st.dates()),
    (time, st.times()),
    (datetime, st.datetimes()),
    (datetime, st.datetimes(datetime(2, 1, 1), datetime(9998, 1, 1), timezones=ZONES)),
    (uuid.UUID, st.uuids()),
    (tuple[str, int, bytes], st.tuples(TEXTS, INTEGERS, st.binary(max_size=2))),
    (tuple[tuple[str, ...], float], st.tuples(st.lists(TEXTS, max_size=2).map(tuple), st.floats(allow_nan=False))),
]


@pytest.mark.parametrize(("annotation", "keys"), KEYS, ids=[str(annotation) for annotation, _ in KEYS])
@settings(max_examples=12)
@given(st.data())
def test_keys_come_back_in_the_order_of_python(annotation: Any, keys: Any, data: Any) -> None:
    first, second, *rest = data.draw(st.lists(keys, min_size=12, max_size=12))
    table, ordered = keyed(annotation)().rows, sorted({first, *rest})
    table.update((key, ordered.index(key)) for key in (first, *rest))
    assert [*table] == ordered == [*reversed(table)][::-1]
    tests = {"start": lambda key: first <= key, "stop": lambda key: key < second}
    bounds = [{}, {"start": first}, {"stop": second}, {"start": first, "stop": second}]
    if isinstance(first, str | bytes | tuple):
        tests["prefix"] = lambda key: key[: len(first[:1])] == first[:1]
        bounds += [{**each, "prefix": first[:1]} for each in bounds]
    for limits, name in itertools.product(bounds, ["keys", "values", "items"]):
        model = {key: at for at, key in enumerate(ordered) if all(tests[each](key) for each in limits)}
        view, expected = (make := getattr(table, name))(**limits), [*getattr(model, name)()]
        assert [*view] == expected == [each for each in make() if each in view]
        assert [*reversed(view)] == expected[::-1] == [*make(**limits, reverse=True)]
        assert (len(view), bool(view), repr(view)) == (len(model), bool(model), f"<{name} of Mine.rows>")
    assert (second in table.keys(start=second), (first, -1) in table.items()) == (second in ordered, False)
    assert (table.popitem(), [*table]) == ((ordered[-1], len(ordered) - 1), ordered[:-1])
    table.clear()
    with pytest.raises(KeyError, match="is empty"):
        table.popitem()


def test_equal_keys_name_one_row() -> None:
    noon = datetime(2030, 1, 1, 12, tzinfo=UTC)
    for first, second in [
        (0.0, -0.0),
        (1.0, 1),
        ("red", Color.RED),
        (noon, noon.astimezone(timezone(timedelta(hours=2)))),
    ]:
        table = keyed(type(first))().rows
        table[second] = 7
        assert repr([*table.items()]) == repr([(first, 7)])


@pytest.mark.parametrize(
    ("annotation", "good", "bad"),
    [
        (int, 1, True),
        (int, 1, 1.0),
        (bool, True, 1),
        (Decimal, 1, 1.0),
        (Decimal, 1, Decimal("NaN")),
        (Decimal, 1, Decimal("-sNaN")),
        (Color, Color.RED, "red"),
        (Color, Color.RED, None),
        (Color, Color.RED, enum.StrEnum("Color", "RED").RED),
        (str, "a", None),
        (float, 1.0, math.nan),
        (float, 1.0, 2**53 + 1),
        (date, date.min, datetime.min),
        (time, time(), time(tzinfo=UTC)),
        (tuple[int, int], (1, 1), (1,)),
        (tuple[int, datetime], (1, datetime(2030, 1, 1)), (2, datetime(2030, 1, 1, tzinfo=UTC))),
    ],
)
def test_a_wrong_key_is_an_error_and_no_missing_row(annotation: Any, good: Any, bad: Any) -> None:
    table = keyed(annotation)().rows
    table[good] = 0
    for use in table.get, table.__contains__, table.__delitem__, table.setdefault:
        with pytest.raises((TypeError, ValueError), match=r"the keys of Mine\.rows are `"):
            use(bad)


# -- rows


def irregular() -> Item:
    item: Any = Item(3)
    item.further = [1]
    return item


@pytest.mark.parametrize(
    "row",
    [
        None,
        Item(),
        Item(False, [Item(0.0)], Money()),
        irregular(),
        Person(name="a"),
        Person(name="a", age=0, more=1),
        Person.model_construct(set(), age=2),
        (Point(1), Packed(), Color.RED, Decimal("1.50"), Item),
        collections.defaultdict(list, {Money(1): [{2, 1}, frozenset([Money()])]}),
        functools.reduce(lambda inner, _: Item(inner), range(105), 0),
    ],
    ids=lambda row: type(row).__name__,
)
def test_a_row_comes_back_exactly_and_reading_it_is_no_write(row: Any) -> None:
    shop = shop_with(lambda self: [*self.rows.values()] and None)
    shop.restore(io.BytesIO(saved(shop_with(a=row))))
    found = shop.rows["a"]
    assert (found, repr(found), getattr(found, "__dict__", 0)) == (row, repr(row), getattr(row, "__dict__", 0))
    assert getattr(found, "model_fields_set", None) == getattr(row, "model_fields_set", None)
    leader = LoneLeader(shop)
    leader.tentative.machine.action = shop.action
    leader.execute(Shop.do())
    assert [each.kind for each in read_changes(leader.changes)] == ["call"]


def test_a_row_stores_a_value_that_only_its_class_has() -> None:
    """A later release may give the class another value."""
    assert (vars(Refund()), vars(shop_with(a=Refund()).rows["a"])) == ({}, {"kind": "refund"})


def test_objects_of_one_class_may_have_different_attributes() -> None:
    row = [types.SimpleNamespace(**{name: name for name in names}) for names in ("ab", "ab", "a", "abc", "ac", "", "c")]
    assert shop_with(a=row).rows["a"] == row


def test_a_row_keeps_its_shared_parts_and_its_cycles() -> None:
    item = Item(price=Money(shared := []))
    item.stock, item.tags = (item, item.price), shared
    found = shop_with(a=item).rows["a"]
    assert found.stock[0] is found
    assert found.tags is found.price.cents is found.stock[1].cents


def test_equal_rows_have_equal_checksums() -> None:
    money, letters, swapped = Money(7), frozenset("a"), Item(1, [2])
    vars(swapped)["stock"] = vars(swapped).pop("stock")
    other_nan = struct.unpack("<d", b"\xff" * 8)[0]
    assert money.euros
    first = shop_with(gone=Packed(), a=[money, money, letters, letters, swapped, other_nan])
    del first.rows["gone"]
    second = shop_with(a=[Money(7), Money(7), letters, frozenset("a"), Item(1, [2]), math.nan])
    assert first.digest() == second.digest()
    assert shop_with(a=1, b=2).digest() != shop_with(a=2, b=1).digest()


def test_the_bytes_and_the_checksums_of_rows_stay() -> None:
    """Logs and checkpoints depend on them; see docs/internals/value-format.md."""
    shop = shop_with(a=Item(tags=[Color.RED]), b=Person(name="x", age=0))
    assert (b"".join(store_of(shop.rows).rows.pieces()).hex(), shop.digest()) == (
        "0116618b04208a29bf92269489018d04ed6797a70352454493"
        "012d628b0440d4703386017892fb768a009291488a0186055f6e6f746586046e6f6e6592742c87075b22616765225d93",
        "143f4cd7be64556f",
    )
    table = keyed(tuple[str, int, int, float, date, time, datetime, tuple[bytes, ...]])().rows
    key = "\0", -300, 2**64, 1.5, date(2030, 1, 2), time(3), datetime(2030, 1, 2, tzinfo=UTC), (b"a",)
    assert (
        store_of(table).encoded(key).hex()
        == "000100007dfed4ff8109010000000000000000bff8000000000000830b4ed780850283baec0081018706ba2ab21e80000161000000"
    )


def test_a_checkpoint_and_a_restore_find_a_corrupt_row() -> None:
    shop = shop_with(a="precious")
    with pytest.raises(ValueError, match="table rows in the checkpoint do not have their checksum"):
        Shop().restore(io.BytesIO(saved(shop).replace(b"precious", b"previous")))
    (share,) = store_of(shop.rows).rows.shares()
    ((block, size),) = share.sizes().items()  # the address is that of a header of 32 bytes
    ctypes.memmove(block + ctypes.string_at(block, 32 + size).index(b"precious"), b"previous", 8)
    assert shop.rows["a"] == "previous"
    with pytest.raises(ValueError, match="table rows is corrupt in the memory"):
        saved(shop)


def test_a_dropped_state_needs_no_garbage_collector() -> None:
    shop = shop_with(lambda self: self.rows["a"], a=Item())
    applied(shop)
    rows = store_of(shop.rows).rows
    gc.disable()
    try:
        unshared = object()
        del shop
        assert sys.getrefcount(rows) == sys.getrefcount(unshared)
    finally:
        gc.enable()


def test_a_deep_copy_of_an_object_has_its_own_tables() -> None:
    shop = shop_with(a=Item(2))
    other = copy.deepcopy(shop)
    other.sell("a")
    assert (shop.rows["a"].stock, other.rows["a"].stock, copy.deepcopy(shop.rows)) == (2, 1, {"a": Item(2)})


# -- transactions


def ring(length: int) -> Money:
    first = Money()
    vars(first)["cents"] = functools.reduce(lambda inner, _: Money(inner), range(length), first)
    return first


MISTAKES = {
    "is frozen and contains itself": lambda self: self.rows.update(z=ring(150)),
    "Shop.hide changes the state": lambda self: self.hide("a"),
    "the query Shop.hide changes the state": lambda self: self.hide("c"),
    "division by zero": lambda self: 1 / 0,
    r"Shop.rows\['z'\].tags\[0\] is a function": lambda self: self.rows.update(z=Item(tags=[lambda: 1])),
    "has a table, which can only be an attribute": lambda self: self.rows.update(z=self.rows),
    "more or fewer items than fields": lambda self: self.rows.update(z=tuple.__new__(Point, ())),
    "needs the class Shop": lambda self: self.rows.update(z=[self]),
    r"rows\['a'\] and Shop.rows\['z'\] are one Item": lambda self: self.rows.update(z=self.rows["a"]),
    "are one list object": lambda self: self.rows.update(dict.fromkeys("yz", Money([]))),
    r"Shop.sold\[0\] is a list. It can change": lambda self: setattr(self, "sold", ([],)),
    "Shop.sold is a function": lambda self: setattr(self, "sold", len),
    "Shop.more has no annotation": lambda self: setattr(self, "more", None),
    "cannot be replaced": lambda self: setattr(self, "rows", {}),
    "has a class that is not declared": lambda self: self.emit("topic", "text"),
}


@pytest.mark.parametrize("call", [applied, lambda shop: shop.do(), Shop.do, lambda shop: shop.wake()])
def test_a_call_that_fails_has_changed_nothing(call: Any) -> None:
    def action(self: Shop) -> Any:
        self.rows["a"].stock += 1
        self.rows["new"], self.sold = self.rows.pop("b"), 5
        self.emit("topic", 1)
        return mistake(self)

    shop = shop_with(action, a=Item(), b=Item(), c=Item())
    result = {"its result is a function": lambda self: len} if call is applied else {}
    for text, mistake in (MISTAKES | result).items():  # noqa: B007
        with pytest.raises((TypeError, ZeroDivisionError), match=text):
            call(shop)
        assert (shop.rows, shop.sold, shop.paxos.emitted) == (dict.fromkeys("abc", Item()), 0, [])


def test_rows_may_share_what_cannot_change() -> None:
    value = Money(1), frozenset("a"), Point(1)
    shop = shop_with(lambda self: (self.rows.update(a=value, b=value), setattr(self, "sold", value)))
    shop.do()
    assert shop.rows["a"] == shop.rows["b"] == shop.sold


def test_a_long_loop_catches_refusals_and_still_changes_its_first_row() -> None:
    def action(self: Shop) -> None:
        first = self.rows["0"]
        for name in self.rows:
            try:
                self.sell(name)
            except ValueError:
                first.stock += 1

    shop = shop_with(action, **{str(number): Item(number % 2) for number in range(2000)})
    shop.do()
    assert sum(item.stock for item in shop.rows.values()) == 1000


@pytest.mark.parametrize("ask", [lambda shop: shop.look(), lambda shop: shop.read(Shop.look())])
def test_a_query_cannot_change_the_state(ask: Any) -> None:
    shop = shop_with(lambda self: self.rows["a"].tags.append(1), a=Item(1))
    ask(shop)
    for shop.action in (
        lambda self: self.rows.clear(),
        lambda self: setattr(self, "sold", 1),
        lambda self: self.sell("a"),
    ):
        with pytest.raises(TypeError, match="command"):
            ask(shop)
    assert (shop.rows, shop.sold) == ({"a": Item(1)}, 0)


def test_a_result_may_be_a_table_or_a_view() -> None:
    for action in (lambda self: self.rows, lambda self: self.rows.items(prefix="a")):
        assert dict(applied(shop := shop_with(action, a=1))) == dict(shop.read(Shop.look())) == {"a": 1}


def test_only_the_log_changes_the_tables_of_a_node() -> None:
    join_node(shop := shop_with(a=Item(1)))
    for change in shop.rows.clear, lambda: shop.sell("a"):
        with pytest.raises(TypeError, match="command"):
            change()


def test_another_thread_gets_no_row_of_an_open_transaction() -> None:
    def action(self: Shop) -> None:
        self.rows["a"].stock, self.rows["b"] = 5, Item()
        (thread := threading.Thread(target=lambda: seen.update(self.rows))).start()
        thread.join()

    seen: dict[str, Item] = {}
    shop_with(action, a=Item()).do()
    assert seen == {"a": Item()}


class Mailing(Outbox[Money]):
    rows: paxos.Table[str, int]

    @paxos.command
    def send(self, divisor: int, delay: Any = 0, cents: Any = 0) -> None:
        self.add_effect(Money(cents), delay=delay)
        self.rows["a"] = 6 // divisor


def test_an_effect_is_undone_with_its_command() -> None:
    mailing = Mailing()
    mailing.send(1)
    for arguments in (0,), (2, "soon"), (3, 0, len):
        with pytest.raises((ZeroDivisionError, TypeError)):
            mailing.send(*arguments)
    assert (len(mailing._jobs), mailing.rows) == (1, {"a": 6})


# -- classes


@pytest.mark.parametrize(
    ("hint", "text"),
    [
        (dict[str, Item], r"Write `other: paxos.Table\[str, Item\]`"),
        (list[int] | None, r"Write `other: paxos.Table\[int, int\]`"),
        (set[str], r"Write `other: paxos.Table\[str, None\]`"),
        (Item, "Use a frozen class"),
        (tuple[Item, ...], "can change in place"),
        (paxos.Table[str, paxos.Table[str, int]], "a key of two parts"),
        (paxos.Table[str, int] | None, "only be an attribute"),
        (paxos.Table[enum.IntFlag("Rights", "READ"), int], "cannot have the keys `Rights`.*For a Flag"),
        (paxos.Table[int | str | None, int], "cannot have the keys"),
        (paxos.Table[enum.Enum, int], "cannot have the keys"),
        (paxos.Table, "cannot have the keys"),
    ],
)
def test_the_definition_refuses_an_attribute(hint: Any, text: str) -> None:
    with pytest.raises(TypeError, match=text):
        defined({"other": hint})


def test_the_definition_refuses_other_storage() -> None:
    for name in "snapshot", "restore", "open_files", "last_applied":
        with pytest.raises(TypeError, match=f"Mine defines {name}.*paxos.StateMachine"):
            defined({}, **{name: override(lambda self, other: None)})
    with pytest.raises(TypeError, match="no pydantic model"):
        defined({}, paxos.Replicated, pydantic.BaseModel)
    defined({"other": tuple[Money | Point | Color | Decimal | None, ...], "tags": frozenset[str]})()


def test_init_is_a_transaction() -> None:
    lists = {"rows": paxos.Table[str, list[int]]}
    assert defined(lists, __init__=lambda self: self.rows.setdefault("a", []).append(1))().rows == {"a": [1]}
    with pytest.raises(TypeError, match=r"Mine\.log has no annotation"):
        defined({}, __init__=lambda self: setattr(self, "log", []))()


class InInit(paxos.Replicated):
    def __init__(self) -> None:
        self.rows: paxos.Table[str, int] = {}


def test_a_table_comes_only_from_the_body_of_its_class() -> None:
    for make in InInit, paxos.Table:
        with pytest.raises((TypeError, paxos.ConfigError), match="in the body of"):
            make()
