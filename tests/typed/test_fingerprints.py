"""Equal requests have one fingerprint, and other requests have other ones (rule 39)."""

import copy
import dataclasses
import enum
import random
from collections import Counter, OrderedDict, defaultdict, deque
from decimal import Decimal
from hashlib import blake2b, sha256
from typing import Any, NamedTuple

import pydantic
import pytest

import paxos
from paxos.machine._calls import key_checksum
from paxos.machine.calls import fingerprints
from paxos.testing import SimCluster, simulate
from releases import named

pytestmark = pytest.mark.slow


def hashed(data: bytes) -> bytes:
    return blake2b(data, digest_size=16).digest()


def fingerprint(machine: int, owner: type | None, value: bytes) -> bytes:
    """Also checks that the other calls of a batch change nothing."""
    alone = fingerprints(machine, owner, [("k", value)])
    assert alone[:16] == hashed(b"k")
    others = [(b"a", value[:3]), (b"b", b"other(x)\x01"), (b"k", value), (b"k", value)]
    assert fingerprints(machine, owner, list(others))[64:] == 2 * alone
    return alone[16:]


class Colour(enum.Enum):
    RED = 1
    BLUE = 2


class Pair(NamedTuple):
    left: int
    right: int


@named("Card")
@dataclasses.dataclass
class OldCard:
    number: str


@dataclasses.dataclass
class Card:
    note: str = ""
    number: str = dataclasses.field(kw_only=True)
    tags: list[str] = dataclasses.field(default_factory=list)


@named("Order")
class OldOrder(pydantic.BaseModel):
    amount: int


class Order(pydantic.BaseModel):
    amount: int
    note: str | None = None


class OldShop(paxos.Replicated):
    @paxos.command
    def pay(self, card: OldCard, order: OldOrder) -> None: ...


class Shop(paxos.Replicated):
    paid: int = 0

    @paxos.command
    def pay(self, card: Card, order: Order, tip: int = 0) -> None: ...

    @paxos.command
    def take(self, what: Any, more: Colour | Pair | None = None, **named: int) -> int:
        self.paid += 1
        return self.paid

    @paxos.command
    def give(self, what: Any) -> None: ...


def of(call: paxos.Command[Any], owner: type = Shop) -> bytes:
    return fingerprint(0, owner, call.data)


def test_equal_requests_and_only_they_have_one_fingerprint() -> None:
    part, take = ["x" * 100, {"a": 1}], Shop.take
    classes = [
        [take(1), take(what=1), take(1, None), take(more=None, what=1)],
        [take({"a": 1, "b": {1: 2, 3: 4}}), take({"b": {3: 4, 1: 2}, "a": 1})],
        [take(1, a=1, b=2), take(1, b=2, a=1)],
        [take([part, part]), take([part, copy.deepcopy(part)])],
        [take({1, 2}), take(frozenset({1, 2}))],
        [take(Counter("ab")), take(Counter("ba"))],
        [take(defaultdict(int, a=1, b=2)), take(defaultdict(int, b=2, a=1))],
        [take(Order(amount=1)), take(Order(note=None, amount=1))],
        *([take(1, each)] for each in (Colour.RED, Colour.BLUE, Pair(1, 2), Pair(2, 1))),
        *([take(each)] for each in (
            1.0, True, "1", b"1", None, -1, 1 << 70, Decimal(1), Decimal(2), [], (), {}, [[]], [1, 2], [2, 1], (1, 2), [[1], 2],
            [[1, 2]], {1: 2}, {2: 1}, {"a": 2, "b": 1}, {"a": 1, "b": 2}, OrderedDict(a=1, b=2), OrderedDict(b=2, a=1),
            deque([1, 2]), deque([2, 1]), bytearray(b"1"), [part], [["x" * 99 + "y", {"a": 1}]], Order(amount=2),
            Order(amount=1, note=""), Card(number="1"), Card("1", number=""),
        )),
        [take(1, a=2, b=1)],
        [Shop.give(1)],
    ]  # fmt: skip
    found = [{of(call) for call in calls} for calls in classes]
    assert [calls for calls, each in zip(classes, found, strict=True) if len(each) > 1] == []
    assert len(set().union(*found)) == len(classes)
    assert len({fingerprint(machine, owner, take(1).data) for machine in (0, 1) for owner in (Shop, None)}) == 4


def test_an_upgrade_that_adds_defaults_changes_no_fingerprint() -> None:
    calls = [
        OldShop.pay(OldCard("42"), OldOrder(amount=1)),
        Shop.pay(Card(number="42"), Order(amount=1)),
        Shop.pay(Card(number="42"), Order(amount=1, note=None), 0),
    ]
    assert len({of(call, node) for call in calls for node in (OldShop, Shop)}) == 1
    other = Shop.pay(Card(number="42"), Order(amount=1), 1)
    assert of(other, OldShop) == of(other) != of(calls[0])


def test_a_key_is_hashed_as_its_bytes() -> None:
    class Text(enum.StrEnum):
        KEY = "\u00e4\ud800"

    class Data(bytes):
        pass

    assert key_checksum(Text.KEY) == key_checksum(Data(b"\xc3\xa4\xed\xa0\x80")) == hashed(b"\xc3\xa4\xed\xa0\x80")


def test_the_fingerprints_have_not_changed() -> None:
    assert fingerprint(7, None, b"v") == hashed(b"b7 v")
    assert of(Shop.take({2: 3, 1: 4}, None)) == hashed(b"c0 \xa4take\xa4what\x8a\x02\x01\x04\x02\x03")
    form = b"\xff" + sha256(b"\x89\x01\x87\x40" + bytes(64)).digest()
    assert of(Shop.give([bytes(64)])) == hashed(b"c0 \xa4give\xa4what" + form)
    assert of(Shop.give(Card(number="1"))) == hashed(b"c0 \xa4give\xa4what\x8b\xa4Card\xa6number\x86\x011\xfe")


def test_any_bytes_have_a_fingerprint() -> None:
    dice, part = random.Random(0), [Card(number="1"), Order(amount=1), deque([1.5])]
    data = Shop.take([part, part, {"a": {1}}, Decimal(1)], Colour.RED).data
    for _ in range(3000):
        changed = bytearray(data[: dice.choice([len(data), dice.randrange(1, len(data))])])
        changed[dice.randrange(len(changed))] = dice.choice([dice.randrange(256), dice.randrange(0x80, 0x92)])
        assert len(fingerprint(0, Shop, bytes(changed))) == 16
    for deep in (b"\x89\x01", b"\x8f"):
        assert len(fingerprint(0, Shop, b"give(what)" + deep * 100_000)) == 16


@simulate(Shop, seeds=1, faults="none")
async def test_a_retry_with_an_equal_request_gets_the_first_result(world: SimCluster) -> None:
    assert await world.node(1).execute(Shop.take({"a": 1, "b": 2}), key="k") == 1
    assert await world.node(2).execute(Shop.take(more=None, what={"b": 2, "a": 1}), key="k") == 1


def test_the_last_byte_of_long_data_counts() -> None:
    for size in 127, 128, 129, 5000:
        data = bytes(size - 1) + b"x"
        assert key_checksum(data) == hashed(data)
        assert fingerprint(0, None, data) != fingerprint(0, None, bytes(size))
