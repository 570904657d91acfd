"""The compiled leaves follow a model in plain Python, and the caches of a codec change no bytes and no values."""

import decimal
import enum
import struct
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from random import Random
from typing import Any
from uuid import UUID, SafeUUID

import pytest

from drawn_values import PARIS, rounds
from paxos.typed.codec._leaves import encode_leaf
from paxos.typed.codec._objects import attributes
from paxos.typed.codec.class_codec import ClassCodec
from paxos.typed.codec.errors import Malformed
from paxos.typed.codec.leaves import Leaf, zone_bytes, zone_from
from paxos.typed.tables.row_codec import RowCodec

pytestmark = pytest.mark.slow

LEAF = 0x8C
SAFETY = SafeUUID.unknown, SafeUUID.safe, SafeUUID.unsafe


def read_datetime(data: bytes) -> datetime:
    year, month, day, hour, minute, second, microsecond, fold = struct.unpack_from("<HBBBBBIB", data)
    return datetime(year, month, day, hour, minute, second, microsecond, zone_from(data[12:]), fold=fold)


MODELS = (
    Leaf(Decimal, lambda value: str(value).upper().encode(), lambda data: Decimal(data.decode())),
    Leaf(
        UUID,
        lambda value: value.bytes + bytes([SAFETY.index(value.is_safe)]),
        lambda data: UUID(bytes=data[:-1], is_safe=SAFETY[data[-1]]),
    ),
    Leaf(
        datetime,
        lambda at: struct.pack("<HBBBBBIB", *at.timetuple()[:6], at.microsecond, at.fold) + zone_bytes(at),
        read_datetime,
    ),
    Leaf(date, lambda day: struct.pack("<HBB", *day.timetuple()[:3]), lambda data: date(*struct.unpack("<HBB", data))),
)


def drawn(dice: Random) -> tuple[Decimal, UUID, datetime, date]:
    number = f"{dice.getrandbits(dice.randrange(200))}E{dice.randint(-30, 30)}"
    equal_zones = UTC, timezone(timedelta(0), "A"), timezone(timedelta(0), "B")
    zone = dice.choice([None, PARIS, *equal_zones, timezone(timedelta(seconds=dice.randint(-80_000, 80_000)))])
    at = datetime.min + (datetime.max - datetime.min) * dice.choice([0, 1, dice.random(), dice.random()])
    return (
        Decimal(dice.choice("+-") + dice.choice([number, number, "Infinity", "NaN", "sNaN12"])),
        UUID(int=dice.getrandbits(dice.choice([0, 64, 128])), is_safe=dice.choice(SAFETY)),
        at.replace(tzinfo=zone, fold=dice.randrange(2)),
        at.date(),
    )


def outcome(decode: Callable[[bytes], object], data: bytes) -> object:
    try:
        value = decode(data)
    except Exception as error:
        cause = (error.__cause__ or error) if isinstance(error, Malformed) else error
        return type(cause), str(cause)
    return repr(value), getattr(value, "is_safe", None)


@rounds(1000, 100_000)
def test_compiled_leaves_have_the_bytes_and_the_errors_of_their_model(examples: int) -> None:
    dice, codec = Random(1), ClassCodec([], {})
    for _ in range(examples):
        for code, (value, model) in enumerate(zip(drawn(dice), MODELS, strict=True)):
            with decimal.localcontext(capitals=dice.randrange(2)):
                data = encode_leaf(code, value)
            assert data == model.encode(value)
            at, byte = dice.randrange(len(data)), bytes([dice.choice([0, 2, 3, 128, dice.randrange(256)])])
            for each in data, data[:at], data + byte, data[:at] + byte + data[at + 1 :]:
                row = bytes([LEAF, code, len(each)]) + each
                assert outcome(codec.decode_row, row) == outcome(model.decode, each), each


@pytest.mark.parametrize("codec_for", [RowCodec, lambda classes: classes])
def test_equal_members_of_two_enums_stay_apart(codec_for: Callable[[ClassCodec], Any]) -> None:
    make: Any = enum.IntEnum
    enums = [make(name, [f"M{n}" for n in range(600)]) for name in "AB"]  # more members than a codec caches
    codec = codec_for(ClassCodec(enums, {}))
    for pair in zip(*enums, strict=True):
        assert repr(codec.decode_row(codec.encode_row(pair * 2))) == repr(pair * 2)


@dataclass(slots=True)
class Slotted:
    a: str
    b: str


class Mixed(Slotted):
    pass


def test_members_may_have_long_names() -> None:
    make: Any = enum.Enum
    cls = make("Kind", ["A", "AB", "B", "C" * 127, "C" * 128, "C" * 129])
    codec = RowCodec(ClassCodec([cls], {}))
    data = codec.encode_row([*cls])
    for _ in range(2):  # the cache is empty at first
        for end in range(len(data)):
            with pytest.raises(Malformed):
                codec.decode_row(data[:end])
        assert codec.decode_row(data) == [*cls]


def test_the_attributes_of_one_row_do_not_affect_the_next() -> None:
    dice, classes = Random(1), ClassCodec([Mixed], {})
    codec = RowCodec(classes)
    for _ in range(300):
        row, names = object.__new__(Mixed), dice.sample("abcd", dice.randint(0, 4))
        for name in names:
            setattr(row, name, name)
        data = codec.encode_row(row)
        assert data == codec.encode_row(row) == RowCodec(classes).encode_row(row)
        assert attributes(codec.decode_row(data)) == {name: name for name in names}
