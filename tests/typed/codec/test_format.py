"""Pins the bytes of docs/internals/value-format.md. Logs and checkpoints have them, so a change needs a new version."""

import array
import enum
import http
import ipaddress
import pathlib
import re
import uuid
import zlib
from collections import defaultdict, deque
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from functools import partial
from typing import Any
from zoneinfo import ZoneInfo

import msgspec
import pydantic_core
import pytest

import paxos
from drawn_values import restored, snapshot_of
from paxos.machine._checksums import checksum_of
from paxos.typed import outcomes
from paxos.typed.codec._checksum import Checksum
from paxos.typed.codec.class_codec import ClassCodec
from paxos.typed.codec.classes import type_name
from paxos.typed.codec.texts import exact
from paxos.typed.declarations import rules_of
from paxos.typed.tables._rows import Rows
from paxos.typed.tables.stored import held_by
from same_values import difference


class Color(enum.Enum):
    RED = 1


class Rights(enum.Flag):
    READ = 2
    WRITE = 8


@dataclass
class Order:
    count: int
    note: str = ""


class Empty(Exception):
    pass


class Shop(paxos.Replicated):
    rows: paxos.Table[int, Order | Color | Rights]
    value: Any = None
    limit: int = 9

    @paxos.command(raises=Empty)
    def put(self, value: Any, times: int = 1) -> Any:
        if not times:
            raise Empty(7)
        return value

    @paxos.query
    def function(self) -> Any:
        return len


def sized(data: bytes) -> bytes:
    return bytes([len(data)]) + data


def layout(name: str, fields: dict[str, bytes] | None = None, names: list[str] | None = None) -> bytes:
    return sized(
        msgspec.msgpack.encode([name, {each: zlib.crc32(text) for each, text in (fields or {}).items()}, names])
    )


def leaf(code: int, data: bytes) -> bytes:
    return b"\x8c" + bytes([code]) + sized(data)


ORDER = layout("Order", {"count": b"int", "note": b"str"})
SHARED: list[int] = []
PATHS = (pathlib.PurePosixPath, pathlib.PureWindowsPath, pathlib.Path)
ADDRESSES = {"IPv4Address": "1.2.3.4", "IPv6Address": "0000:" * 7 + "0001", "IPv4Network": "1.0.0.0/8",
             "IPv6Network": "0000:" * 7 + "0000/8",
             "IPv4Interface": "1.2.3.4/8", "IPv6Interface": "0000:" * 7 + "0001/8"}  # fmt: skip
VALUES: list[tuple[object, bytes]] = [
    ((None, False, True, 0, 127), b"\x88\x05\x80\x81\x82\x00\x7f"),
    ([128, -1, 2**63], b"\x89\x03\x83\x80\x02\x83\x01\x84\x09" + bytes(7) + b"\x80\x00"),
    ({"\xe9\ud800": b"a", 1.5: int}, b"\x8a\x02\x86\x05\xc3\xa9\xed\xa0\x80\x87\x01a\x85\0\0\0\0\0\0\xf8\x3f\x8e\x03int"),
    ([SHARED, SHARED], b"\x89\x02\x8f\x89\x00\x90\x00"),
    ((Color.RED, Rights(10)), b"\x88\x02\x8d\x05Color\x03RED\x8d\x06Rights\x01a"),
    ([Order(1, "a"), Order(2)], b"\x89\x02\x8b\x00" + ORDER + b"\x01\x86\x01a\x8b\x00\x02\x91\x02\x86\x00"),
    (deque([5], 9), b"\x8b\x00" + layout("collections.deque") + b"\x02\x09\x05"),
    (defaultdict(list, {1: 2}), b"\x8b\x00" + layout("collections.defaultdict", {}, ["default_factory"])
     + b"\x02\x01\x02\x8e\x04list"),
    ({8, 1}, b"\x8b\x00" + layout("set") + b"\x02\x01\x08"),
    (bytearray(b"ab"), b"\x8b\x00" + layout("bytearray") + b"\x01\x87\x02ab"),
    (array.array("h", [1]), b"\x8b\x00" + layout("array.array") + b"\x02\x86\x01h\x87\x02\x01\x00"),
    (partial(int, 1), b"\x8b\x00" + layout("functools.partial") + b"\x03\x8e\x03int\x88\x01\x01\x8a\x00"),
    (Decimal("1e3"), leaf(0, b"1E+3")),
    (uuid.UUID(int=1), leaf(1, bytes(15) + b"\x01\x00")),
    (datetime(2026, 1, 2, 3, 4, 5, 6, UTC), leaf(2, b"\xea\x07\x01\x02\x03\x04\x05\x06\0\0\0\0\x06")),
    (date(2026, 1, 2), leaf(3, b"\xea\x07\x01\x02")),
    (time(3, 4, 5, 6, ZoneInfo("Asia/Tokyo"), fold=1), leaf(4, b"\x03\x04\x05\x06\0\0\0\x01\x07Asia/Tokyo")),
    (timedelta(-1, 2, 3), leaf(5, b"\xff\xff\xff\xff\x02\0\0\0\x03\0\0\0")),
    (timezone(timedelta(seconds=60), "A"), leaf(6, b"\0\0\0\0\x3c\0\0\0\0\0\0\0=A")),
    (1.5j, leaf(8, bytes(14) + b"\xf8\x3f")),
    (Fraction(-1, 16), leaf(9, b"-1 10")),
    (range(10), leaf(10, b"0 a 1")),
    *[(cls("a"), leaf(code, b"a")) for code, cls in enumerate(PATHS, 11)],
    *[(getattr(ipaddress, name)(text), leaf(code, text.encode())) for code, (name, text) in enumerate(ADDRESSES.items(), 14)],
    (msgspec.UNSET, leaf(20, b"")),
    (pydantic_core.TzInfo(3600), leaf(21, b"e10")),
    (pydantic_core.Url("a://b"), leaf(22, b"a://b")),
    (pydantic_core.MultiHostUrl("a://b,c"), leaf(23, b"a://b,c")),
]  # fmt: skip


@pytest.mark.parametrize(("value", "data"), VALUES, ids=range(len(VALUES)))
def test_values(value: object, data: bytes) -> None:
    method = Shop.put(0).method
    assert method.codec.logged.encode_result(value) == data
    assert difference(value, method.result(data)) is None
    if type(value) not in (dict, partial) and value != [SHARED, SHARED]:  # a new call has no classes and no references
        assert Shop.put(value).data == PUT + data


#: The head of a call, and the value for the name of the caller's schema.
PUT = Shop.put(0).data[:-1]


def outcome(data: bytes) -> bytes:
    (result,) = Shop().apply_batch(0, [data])
    return result


def test_short_results_have_the_bytes_of_arguments() -> None:
    for value in (None, False, True, *range(-2, 260), 2**32, 2**64, -(2**64), 1.0):
        call = Shop.put(value)
        assert PUT + outcome(call.data) == call.data
        assert repr(call.method.result(outcome(call.data))) == repr(value)


def test_calls_and_outcomes() -> None:
    assert Shop.put(times=1, value=5).data == PUT.replace(b"value", b"value,times") + b"\x05\x91\x01\x01"
    assert re.fullmatch(rb"put\(__[0-9a-f]{8},value\)\x91\x01\x80", PUT)
    assert outcome(b"put(value)\x05") == b"\x05"
    assert outcome(b"put(value)\x89\x01\x89\x00") == b"\x89\x01\x89\x00"
    assert outcome(b"get()").startswith(b"\xc1r" + b"does not fit the leader's class")
    assert Shop().read(Shop.function().data).startswith(b"\xc1u" + b"its result is a function")
    raised = outcome(Shop.put(0, 0).data)
    classes = [(__name__, "Empty"), ("builtins", "Exception"), ("builtins", "BaseException")]
    assert raised[:2] == b"\xc1e"
    parts = Shop.put(0).method.result(raised[2:])
    assert parts == (classes, "7", [b"\x07"], {}, None)


def test_an_outcome_has_frames_from_format_7_on() -> None:
    shop = Shop()
    with pytest.raises(Empty) as caught:
        shop.put(0, 0)
    parts = Shop.put(0).method.result(outcomes.raised(caught.value, rules_of(Shop).results, True)[2:])
    *_, (module, function, line) = Shop.put(0).method.result(parts[3]["_paxos_frames"])
    assert (module, function, type(line)) == (__name__, "put", int)


def stream(data: bytes) -> bytes:
    return len(data).to_bytes(4, "little") + data + bytes(4)


def test_a_snapshot_with_deep_content() -> None:
    deep: object = (7,)
    for _ in range(99):
        deep = (deep,)
    shop = Shop()
    shop.value, shop.rows[1] = (deep, 8), Order(5)
    value = b"\x88\x02" + b"\x88\x01" * 100 + b"\x08" + b"\x07"
    entry = b"\x02\x08\x81\x01\x8b\x04" + zlib.crc32(b"Order").to_bytes(4, "little") + b"\x05\x93"
    layout = [held_by(shop).recorded, {"limit": b"\x09", "value": b"\x80"}, {"rows": [2, 0]}, {"": {}}, {}, [], []]
    first = [msgspec.msgpack.encode(layout), {"value": value}, [[Rows([entry]).checksum, []], [0, []]]]
    snapshot = b"\x06\0\0\0" + stream(msgspec.msgpack.encode(first)) + stream(entry) + bytes(4)  # no backfills
    assert snapshot_of(shop) == snapshot
    assert restored(Shop, snapshot).value == shop.value


def test_the_recorded_schema() -> None:
    forms, names = msgspec.msgpack.decode(held_by(Shop()).recorded)
    assert (forms["Order"], forms["collections.Counter"]) == (
        ["", {"count": None, "note": b"\x86\0"}, {}],
        ["dict", {}, {}],
    )
    assert [*names] == ["", "Color", "Order", "Rights"]
    fields = {
        "count": ["count", "a field", "int", "int", "", True, False],
        "note": ["note", "a field", "str", "str", "''", True, False],
    }
    assert names["Order"] == ["a class", fields, [], True, False, []]
    # A release compares these texts with its own, so other words would refuse each checkpoint.
    assert {each[0] for each in names.values()} == {"", "a class", "an enum", "an enum of flags"}
    sorts = {part[1] for each in names.values() for part in each[1].values()}
    assert sorts == {"an attribute", "a table with the keys `int`", "a field", "a member", "the flag 2", "the flag 8"}


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (ipaddress.ip_address("::ffff:1.2.3.4"), b"ffff:0102:0304"),
        (ipaddress.ip_address("fe80::1%eth0"), b"0000:0001%eth0"),
        (ipaddress.ip_network("::ffff:1.2.3.0/120"), b"ffff:0102:0300/120"),
        (ipaddress.ip_interface("fe80::1%eth0/64"), b"0000:0001%eth0/64"),
    ],
)
def test_ipv6_has_the_same_bytes_on_every_python(value: object, text: bytes) -> None:
    table = ClassCodec((), {})
    data = table.encode_result(value)
    assert data.endswith(text)
    assert repr(table.decode_result(data)) == repr(value)


def test_what_python_has_renamed_keeps_its_name() -> None:
    statuses = [*map(http.HTTPStatus, (413, 414, 416, 422))]
    table, checksum = ClassCodec([http.HTTPStatus], {}), Checksum(1000)
    data = table.encode_result(statuses)
    checksum.add(statuses)
    assert table.decode_result(data) == statuses
    assert data.endswith(sized(b"UNPROCESSABLE_ENTITY"))
    assert exact(statuses[0]) == "http.HTTPStatus.REQUEST_ENTITY_TOO_LARGE"
    assert type_name(re.error) == "re.error"
    assert (checksum.value, checksum_of(re.error(""))) == (13642324235144422268, 1603872747)
    assert exact(enum.Enum("Own", "URI_TOO_LONG")(1)) == "Own.URI_TOO_LONG"
