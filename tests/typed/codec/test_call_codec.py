"""An argument costs what its bytes cost. Callers and nodes refuse the others, but the log and the state have no such limits."""

import array
import asyncio
import contextlib
import enum
import gc
import io
import ipaddress
import itertools
import pathlib
import sys
import time
import tracemalloc
import uuid
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import Annotated, Any, NamedTuple, TypedDict, override
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pydantic_core
import pytest

import paxos
from lone_leader import LoneLeader
from marks import long_cases, nightly
from paxos.machine.calls import fingerprints
from paxos.recipes import Dict
from paxos.testing import SimCluster
from paxos.typed.codec import call_codec
from paxos.typed.codec._values import crowd_together
from paxos.typed.codec.containers import CONTAINERS, FROZEN_DICTS
from paxos.typed.codec.leaves import LEAVES, leaf_of
from paxos.typed.declarations import rules_of
from paxos.typed.outcomes import is_refusal
from paxos.typed.tables.applied_state import read_changes
from paxos.typed.tables.lacked_fields import refuse_reset
from paxos.typed.tables.row_codec import RowCodec

MODULUS = sys.hash_info.modulus
type Tree = int | list[Tree] | Sequence[Tree]


@dataclass(frozen=True)
class Key:
    inner: Any = 0


@dataclass
class Line:
    note: str


class Pair(NamedTuple):
    first: Any
    second: str


class Options(TypedDict):
    note: str


class Model(pydantic.BaseModel):
    counts: Sequence[int] = ()


class Bits(enum.IntFlag):
    ONE = 1


class Text(str): ...


class Whole(int): ...


class Real(float): ...


class Blob(bytes): ...


class Box(paxos.Replicated):
    rows: paxos.Table[int, Any]
    named: paxos.Table[int, Key | Model | Bits | Text | Whole | Real | Blob | Line | Pair]
    frozen: paxos.Table[int, tuple[int, *FROZEN_DICTS]]

    @paxos.command
    def put(self, value: Any) -> None:
        self.rows[0] = value

    @paxos.command
    def typed(
        self, text: str = "", items: Annotated[Sequence[str], msgspec.Meta(max_length=9)] = (), line: Line | None = None,
        pair: Pair | None = None, options: Options | None = None, mapping: Mapping[str, str] | None = None,
        tags: set[str] | None = None, tree: Tree = 0, runs: Iterable[Iterable[Any]] = (), counts: Sequence[int] = (),
    ) -> None: ...  # fmt: skip

    @paxos.query
    def has(self, value: Any) -> bool:
        return bool(self.rows.get(0) == value)


class Validating(Box):
    @override
    def validate(self, value: bytes) -> None:
        assert paxos.Command.decode(Validating, value).arguments == {"value": 1}


def unchecked(value: object) -> bytes:
    return rules_of(Box).commands.codec.encode_arguments(b"", (value,), None)


def number(value: int) -> bytes:
    return bytes([value]) if value < 0x80 else bytes([value & 0x7F | 0x80]) + number(value >> 7)


def sized(data: bytes) -> bytes:
    return number(len(data)) + data


def layout(*parts: object) -> bytes:
    return b"\x8b\0" + sized(msgspec.msgpack.encode(parts))


def forged_dict(keys: Sequence[object]) -> bytes:
    return b"\x8a" + number(len(keys)) + b"".join(unchecked(key) + b"\0" for key in keys)


def colliding(count: int) -> list[int]:
    return [index * MODULUS for index in range(count)]


def crowded(size: int) -> list[int]:
    """Returns different small numbers for a dict with ``size`` slots. The first ones fill a path, and the others follow it."""
    path = dict.fromkeys(itertools.accumulate(range(size // 2), lambda slot, _: (5 * slot + 1) % size))

    def follows(key: int) -> bool:
        slot = key % size
        while slot in path and key:
            key >>= 5
            slot = (5 * slot + key + 1) % size
        return slot in path

    return [*path, *itertools.islice(filter(follows, itertools.count(size)), size // 8)]


def repeated_text(count: int) -> bytes:
    return b"\x89" + number(count + 1) + b"\x8f" + unchecked("x" * count) + b"\x90\0" * count


def sets_in_a_set(count: int) -> object:
    return frozenset(frozenset([*colliding(7), last]) for last in colliding(7 + count)[7:])


# -- limits

#: A value at the limit, one beyond it, and the message.
LIMITS: dict[str, tuple[Any, Any, str]] = {
    "int": (10**4300 - 1, 10**4300, "4300 digits"),
    "negative": (1 - 10**4300, -(10**4300), "4300 digits"),
    "subclass of int": (Whole(10**4299), Whole(10**4300), "4300 digits"),
    "numerator": (Fraction(10**4299, 3), Fraction(10**4300, 3), "4300 digits"),
    "denominator": (Fraction(1, 10**4299), Fraction(1, 10**4300), "4300 digits"),
    "range": (range(10**4299), range(10**4300), "4300 digits"),
    "flags": (Bits(10**4299), Bits(10**4300), "4300 digits"),
    "exponent": (Decimal("1e4299"), Decimal("1e4300"), "exponent"),
    "negative exponent": (Decimal("1e-4299"), Decimal("1e-4300"), "exponent"),
    "zero": (Decimal("0e9"), Decimal("0e-999999999"), "exponent"),
    "digits": (Decimal("0." + "1" * 4300), Decimal("0." + "1" * 4301), "4300 digits"),
    "leaf": (pathlib.Path("a" * 16384), pathlib.Path("a" * 16385), "16384 bytes"),
    "class": ("list", list, "a class as a value"),
    "class in an attribute": (defaultdict(None), SimpleNamespace(default_factory=list), "a class as a value"),
    "class in a defaultdict": (defaultdict(int, a=1), defaultdict(int, a=int), "a class as a value"),
    "partial": (None, partial(list), "partial"),
    "factory": (defaultdict(list, a=[1]), defaultdict(partial(deque, range(10**18), 0), a=1), "factory|partial"),
    "own factory": (defaultdict(Counter), defaultdict(Key), "factory"),
    "random factory": (defaultdict(Decimal), defaultdict(Random), "factory"),
    "name": (SimpleNamespace(**{"a" * 128: 1}), SimpleNamespace(**{"a" * 129: 1}), "128 characters"),
    "dict": (dict.fromkeys(colliding(64)), dict.fromkeys(colliding(65)), "collide"),
    "after a str": (dict.fromkeys(["a", *colliding(64)]), dict.fromkeys(["a", *colliding(65)]), "collide"),
    "Counter": (Counter(colliding(64)), Counter(colliding(65)), "collide"),
    "objects": ({*map(Key, colliding(64))}, {*map(Key, colliding(65))}, "collide"),
    "sets in a set": (sets_in_a_set(8), sets_in_a_set(9), "collide"),
    "set": ({*colliding(64)}, {*colliding(65)}, "collide"),
    "frozenset": (frozenset(colliding(64)), frozenset(colliding(65)), "collide"),
    "crowded": (dict.fromkeys(crowded(256)), dict.fromkeys(crowded(4096)), "collide"),
}


@pytest.mark.parametrize("name", LIMITS)
def test_callers_and_nodes_have_the_same_limits_but_rows_have_none(name: str) -> None:
    (good, bad, why), box = LIMITS[name], Box()
    assert paxos.Command.decode(Box, Box.put(good).data).arguments == {"value": good}
    assert Box.put(good).data == Box.put(0).data[:-1] + unchecked(good)
    for make in Box.put, Box.has:
        with pytest.raises(paxos.InvalidValue, match=f"the argument value.*({why})"):
            make([bad])
    data = b"put(value)" + unchecked(bad)
    with pytest.raises(paxos.InvalidValue, match=why):
        paxos.Command.decode(type(box), data)
    with pytest.raises(paxos.VersionRefused, match=why):
        box.read(b"has(value)" + unchecked(bad))
    with pytest.raises(paxos.VersionRefused, match=why):
        Box.put(good).method.result(*box.apply_batch(0, [data]))

    box.put(bad)
    box.snapshot(stored := io.BytesIO())
    box.restore(io.BytesIO(stored.getvalue()))
    assert unchecked(box.rows[0]) == unchecked(bad)


def test_a_set_searches_other_slots_than_a_dict() -> None:
    assert crowd_together([0] * 3000, True)
    assert not crowd_together(crowded(4096), True)


def test_ordinary_keys_do_not_count_as_colliding() -> None:
    for shift in range(0, 130, 6):
        for in_set in False, True:
            assert not crowd_together([hash(index << shift) for index in range(3000)], in_set)
    grid = [*itertools.product(range(-3, 3), repeat=3)]  # -1 and -2 have the same hash
    for keys in grid, map(frozenset, itertools.pairwise(grid[:99])), [2.0**power for power in range(-1074, 1024)]:
        paxos.Command.decode(Box, Box.put(dict.fromkeys(keys)).data)


def test_a_repeated_part_is_copied() -> None:
    part = [Key()]
    assert Box.put([part, part]).data == Box.put([[Key()], [Key()]]).data


def with_given_field(name: object) -> bytes:
    """The writer would refuse such a name."""
    return unchecked(Model.model_construct({"placeholder"})).replace(unchecked("placeholder"), unchecked(name))


FORGED = {
    "has a reference": b"put(value)" + repeated_text(9),
    "two equal keys": b"put(value)" + forged_dict([0, *range(99)]),
    "has a factory": b"put(value)" + layout("collections.defaultdict", {}, ["default_factory"]) + b"\0\1",
    "name of a field": b"put(value)" + with_given_field(1),
    "field is not a str": b"put(value)" + with_given_field((1,)),
    "shorter range": b"typed(counts)" + unchecked(range(10_000)),
    "less time": b"typed(runs)" + unchecked([ipaddress.ip_network("::/0")]),
    # The mark of a default lifts no limit.
    "exponent": b"put(value)\x91" + sized(unchecked((1, {2: Decimal("1e999999999")}))),
    "has a partial": b"put(value)\x91" + sized(unchecked(partial(list))),
    "end early": b"put(value,other)\0\x91\2\0",
}


@pytest.mark.parametrize("why", FORGED)
def test_a_node_refuses_forged_bytes(why: str) -> None:
    with pytest.raises(paxos.InvalidValue, match=why):
        paxos.Command.decode(Box, FORGED[why])


def test_a_node_skips_a_plain_default_of_newer_code() -> None:
    default = unchecked((1, "a", [], {}, Decimal(1), Bits.ONE)).replace(b"Bits", b"News")
    paxos.Command.decode(Box, b"put(other,value)\x91" + sized(default) + b"\0")


def test_a_call_pays_for_its_check() -> None:
    with pytest.raises(paxos.InvalidValue, match="must be a list, or a shorter range"):
        Box.typed(counts=range(10_000))
    paxos.Command.decode(Box, Box.typed(counts=range(2000), tree=[[0]] * 10_000).data)
    changed_field = b"put(value)" + layout("Model", {"counts": 0}, None) + unchecked(range(10_000))
    with pytest.raises(paxos.InvalidValue, match=r"Model\.counts cannot be"):
        paxos.Command.decode(Box, changed_field)


@pytest.mark.parametrize("wrong", [("end",), Key("end")], ids=["tuple", "object"])
def test_a_wrong_type_is_refused_before_its_content_is_read(wrong: Any) -> None:
    for name, value in [
        ("text", wrong), ("items", ["a", wrong]), ("items", ("a", wrong)), ("items", deque([wrong])), ("line", Line(wrong)),
        ("pair", Pair([], wrong)), ("options", {"note": wrong}), ("mapping", {wrong: ""}), ("mapping", {"a": wrong}),
        ("mapping", OrderedDict(a=wrong)), ("tags", {wrong}),
    ]:  # fmt: skip
        data = f"typed({name})".encode() + unchecked(value).replace(unchecked("end"), b"\xff")
        with pytest.raises(
            paxos.InvalidValue, match=f"argument {name} has a {type(wrong).__name__} in the place of str"
        ):
            paxos.Command.decode(Box, data)


def test_the_keys_and_the_items_of_a_mapping_have_their_own_types() -> None:
    class Index(paxos.Replicated):
        @paxos.command
        def put(self, lines: Mapping[Key, list[Line]], keys: Iterable[Key]) -> None: ...

    for cls in dict, OrderedDict, partial(defaultdict, list):
        lines = cls({Key(1): [Line("a")], Key(2): []})
        paxos.Command.decode(Index, Index.put(lines, lines).data)


def test_a_recipe_takes_no_factory() -> None:
    with pytest.raises(paxos.InvalidValue, match="factory"):
        Dict.set("k", LIMITS["factory"][1])


@pytest.mark.parametrize("cls", [Box, Validating])
@pytest.mark.parametrize("count", [9, *long_cases(700_000)], ids=["small", "large"])
def test_no_way_leads_forged_bytes_into_the_log(cls: type[Box], count: int) -> None:
    good, data = cls.put(1), b"put(value)" + repeated_text(count)
    query = paxos.Query(cls.has(1).method, b"has(value)" + repeated_text(count))

    async def story() -> None:
        client = await world.connect()
        bad = paxos.Command(good.method, data)
        for caller in world.node(1), client:
            for send in caller.propose, caller.execute, partial(caller.execute, key="k"):
                refused, result = await asyncio.gather(attempt(send, bad), caller.execute(good))
                assert "has a reference" in refused
                assert result is None
            assert "has a reference" in await attempt(caller.propose_many, [good, bad])
        refused, result = await asyncio.gather(attempt(client.read, query), client.read(cls.has(1)))
        assert "has a reference" in refused
        assert result is True
        assert await client.execute(good, key="k") is None
        await client.close()

    async def attempt(send: Callable[[Any], Any], value: object) -> str:
        with pytest.raises((paxos.InvalidValue, paxos.VersionRefused, paxos.PartialOutcome)) as caught:
            await send(value)
        return str(getattr(caught.value, "outcomes", caught.value))

    with SimCluster(cls, max_value=4 << 20) as world:
        world.run(story())
        changes = [each for values in world.history for value in values for each in read_changes(value)]
        assert [each.value for each in changes if each.kind == "put"] == [b"\1"]


# -- costs

NOON = datetime(2020, 1, 1, 12, tzinfo=UTC)
SAMPLES = [
    None, True, 1 << 40, 1.5, "é", b"a", (), [], {}, Key(), Model(), Pair(1, ""), Bits.ONE, Text("a"), Whole(1), Real(1), Blob(1),
    OrderedDict(a=1), defaultdict(list), {1}, frozenset([1]), deque([1]), bytearray(1), array.array("i"), partial(list),
    SimpleNamespace(a=1), Decimal("1e4000"), uuid.UUID(int=1), NOON, date.min, NOON.timetz(), timedelta(1), UTC, ZoneInfo("UTC"),
    1j, Fraction(1, 3), range(10**18), pathlib.PurePosixPath("a"), pathlib.PureWindowsPath("a"), pathlib.Path("a"), msgspec.UNSET,
    *[make(at) for make in (ipaddress.ip_address, ipaddress.ip_network, ipaddress.ip_interface) for at in ("1.1.1.1", "::1")],
    pydantic.TypeAdapter(datetime).validate_python("2020-01-01T00:00+01:00").tzinfo, pydantic_core.Url("http://a"),
    pydantic_core.MultiHostUrl("redis://a,b"), list, Random(1), *[each(a=1) for each in FROZEN_DICTS],
]  # fmt: skip
#: Values that grow with a count.
LONG: dict[str, Callable[[int], object]] = {
    **{
        f"many {type(each).__name__}": lambda n, each=each: [each] * max(n // 4 // len(unchecked(each)), n >> 11)
        for each in SAMPLES
    },
    **{cls.__name__: lambda n, cls=cls: cls(range(n)) for cls in (tuple, list, deque, set, Counter)},
    **{cls.__name__: lambda n, cls=cls: cls(b"a/" * n) for cls in (str, bytes, bytearray, Text, Blob)},
    "array": lambda n: array.array("i", range(n)),
    "int": lambda n: 3 ** (50 * n),
    "Decimal": lambda n: Decimal("7" * 10 * n),
    "path": lambda n: pathlib.PureWindowsPath("a/" * (n // 4)),
    "zone": lambda n: NOON.replace(tzinfo=timezone(timedelta(0), "a" * 10 * n)),
    "objects as keys": lambda n: OrderedDict.fromkeys(map(Key, range(n))),
    "a set as a key": lambda n: {frozenset(range(n // 4)): 1},
    "many small collisions": lambda n: {first + each for first in range(n // 32) for each in colliding(32)},
    "attributes": lambda n: SimpleNamespace(**{f"a{index}": 0 for index in range(n // 8)}),
    "a long name": lambda n: [SimpleNamespace(**{"a" * n: 0})] * n,
}
HOSTILE: dict[str, Callable[[int], bytes]] = {
    "equal hashes": lambda n: forged_dict(colliding(n)),
    "equal hashes of tuples": lambda n: forged_dict([*zip(colliding(n))]),
    "crowded": lambda n: forged_dict(crowded(4 * n)),
    "references": repeated_text,
    "Fraction": lambda n: b"\x8c\x09" + sized(b"%x %x" % (3 ** (20 * n), 5 ** (15 * n))),
    "flags": lambda n: b"\x8d\4Bits" + sized(b"e" * 10 * n),
    "URL": lambda n: (
        b"\x8c\x16" + sized(b"http://" + "".join(chr(0x4E00 + at % 20000) for at in range(2 * n)).encode())
    ),
    "unknown fields": lambda n: (
        b"\x89" + number(n // 4 + 1) + layout("Key", {f"a{at}": 0 for at in range(n)}, []) + b"\x8b\0" * (n // 4)
    ),
}
CALLS: dict[str, Callable[[int], bytes]] = {
    "a wrong type": lambda n: b"typed(text)" + forged_dict(colliding(n)),
    "backtracking": lambda n: b"typed(tree)" + b"\x89\1" * (n // 256) + b"\x80",
    "ranges": lambda n: b"typed(runs)" + unchecked([range(n // 4)] * (n // 64)),
    **{name: lambda n, make=make: b"put(value)" + make(n) for name, make in HOSTILE.items()},
    **{name: lambda n, make=make: b"put(value)" + unchecked(make(n)) for name, make in LONG.items()},
}


def test_the_samples_have_each_type_of_the_format() -> None:
    assert {leaf_of(type(each)) for each in SAMPLES} == {None, *range(len(LEAVES))}
    assert all(any(isinstance(each, cls) for each in SAMPLES) for cls in CONTAINERS)


def receive(box: Box, data: bytes) -> None:
    """Does the work of a node for a call with a key."""
    fingerprints(0, Box, [("key", data)])
    with contextlib.suppress(paxos.InvalidValue):
        paxos.Command.decode(type(box), data)
        box.apply_batch(0, [data])
        box.snapshot(io.BytesIO())
        box.rows.clear()


def test_unknown_fields_have_a_limit_and_no_node_keeps_their_names() -> None:
    paxos.Command.decode(Box, call := CALLS["unknown fields"](1025))
    assert not call_codec.LACKED.fields
    refused, taken = Box().apply_batch(0, [call, CALLS["unknown fields"](1000)])
    assert (is_refusal(refused), is_refusal(taken)) == (True, False)
    assert not call_codec.LACKED.fields


def test_a_row_does_not_walk_the_unknown_fields_of_its_call() -> None:
    class Unwalked(frozenset[str | tuple[type, str]]):
        def __iter__(self) -> Any:
            raise AssertionError("this would cost each row the time for all names")

    codec = RowCodec(rules_of(Box).rows)
    lacked = Unwalked([(Key, "inner"), *(f"a{at}" for at in range(1000))])
    with pytest.raises(paxos.VersionRefused, match=r"would lose a value of Key\.inner"):
        refuse_reset(codec, lacked, "the row", codec.encode_row(Key(1)), codec.encode_row(Key()))


def seconds_for(box: Box, data: bytes) -> float:
    gc.disable()  # its cost depends on the other tests
    try:
        begun = time.thread_time()
        receive(box, data)
        return time.thread_time() - begun
    finally:
        gc.enable()


def memory_for(box: Box, data: bytes) -> int:
    tracemalloc.start()
    try:
        receive(box, data)
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("name", ["a wrong type", *long_cases("backtracking", "ranges", *HOSTILE), *nightly(*LONG)])
def test_four_times_the_bytes_cost_at_most_six_times_as_much(name: str) -> None:
    """Other work on the machine can only add processor time. So the test repeats until one round meets the goal.

    A quadratic cost never meets it. The small allowances cover caches and free lists.
    """
    box, short, long = Box(), CALLS[name](4096), CALLS[name](4 * 4096)
    for _ in range(30):  # both anew in each round, because the speed of the machine changes
        low, high = min(seconds_for(box, short) for _ in range(3)), seconds_for(box, long)
        if high <= 6 * low + 1e-4:
            break
    assert high <= 6 * low + 1e-4
    assert memory_for(box, long) <= 6 * memory_for(box, short) + (64 << 10)


class Form(pydantic.BaseModel):
    first: int = 0
    second: int = 0


class Forms(paxos.Replicated):
    @paxos.command
    def echo(self, forms: list[Form]) -> list[Form]:
        return forms


def test_each_model_keeps_its_own_set_of_given_fields() -> None:
    """The codec remembers the last set of a class. So each set follows an equal one, and each other one."""
    given = [{}, {"first": 1}, {"second": 1}, {"first": 1, "second": 1}]
    leader = LoneLeader(Forms())
    for pair in itertools.product(given, repeat=2):
        forms = [Form(**each) for each in pair * 2]
        echoed = leader.execute(Forms.echo(forms))
        assert [form.model_fields_set for form in echoed] == [set(each) for each in pair * 2]
        assert len({id(form.model_fields_set) for form in echoed}) == len(forms)
        echoed[-1].second = forms[-1].second = 2  # changes both sets in place
        assert Forms.echo(forms).data == Forms.echo(echoed).data
        assert "second" in leader.execute(Forms.echo(forms[-1:]))[0].model_fields_set
