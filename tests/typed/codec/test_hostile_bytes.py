"""No bytes end the process, take much memory, make an undeclared object, or raise an error that is not documented."""

import contextlib
import gc
import sys
import tracemalloc
from collections import OrderedDict, namedtuple
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from random import Random
from typing import Any

import msgspec
import pydantic
import pytest

import paxos
from drawn_values import STYLES, Arguments, Drawn, restored, rounds, snapshot_with
from paxos.typed.codec.errors import Malformed, MissingResource
from paxos.typed.declarations import rules_of
from paxos.typed.outcomes import refused
from paxos.typed.tables._transaction import store_of
from paxos.typed.tables.row_codec import BareCodec, class_id
from paxos.typed.tables.stored import held_by

INT, STR, BYTES, TUPLE, LIST, DICT, OBJECT, LEAF, CLASS, SHARED, AGAIN = (
    bytes([tag]) for tag in (0x83, 0x86, 0x87, 0x88, 0x89, 0x8A, 0x8B, 0x8C, 0x8E, 0x8F, 0x90)
)
REFUSED = refused("")
MOST = 16 << 20  # bytes of memory; the longest input has 1 MiB


@dataclass(frozen=True)
class Key:
    inner: Any


class Packed(msgspec.Struct, frozen=True):
    inner: Any


class Text(str):
    pass


class Bag(list[int]):
    def __iter__(self) -> Any:
        return iter(self.more)


class Model(pydantic.BaseModel, extra="allow"):
    inner: Any = None


class Span(namedtuple("Span", "start")):
    """Its objects also take attributes."""


class Secret:
    """No annotation names it."""

    def __new__(cls) -> Any:
        raise SystemExit("an undeclared class was called")

    def __del__(self) -> None:
        raise SystemExit("an object of an undeclared class was made")


class Refusal(Exception):
    pass


class Target(paxos.Replicated):
    rows: paxos.Table[int, Key | Packed | Text | Bag | Model | Span]
    value: Any = None

    @paxos.command(raises=(Refusal, OSError, ExceptionGroup))
    def put(self, value: Any) -> Any:
        if value == "fail":
            raise ExceptionGroup("all", [Refusal(1, [2]), OSError(2, "gone")])

    @paxos.command
    def typed(self, value: set[str] | dict[str, int] | Sequence[int] | Iterable[str]) -> None:
        pass


def number(value: int) -> bytes:
    return bytes([value]) if value < 0x80 else bytes([value & 0x7F | 0x80]) + number(value >> 7)


def sized(data: bytes) -> bytes:
    return number(len(data)) + data


def layout(index: int, name: str, *names: str) -> bytes:
    """Returns the beginning of an object with a new layout. Its fields have the right types."""
    types = rules_of(Target).results._types(globals().get(name, object))
    return OBJECT + number(index) + sized(msgspec.msgpack.encode((name, types, names)))


class InCall:
    """Writes the objects of an argument or a result."""

    end = b""
    begin = staticmethod(layout)

    @staticmethod
    def again(name: str) -> bytes:
        """Begins a further object with the first layout."""
        return OBJECT + b"\0"


class InRow:
    """Writes the objects of a row."""

    end = b"\x93"

    @staticmethod
    def begin(index: int, name: str, *names: str) -> bytes:
        further = [each for each in names if each != "inner"]
        return OBJECT + sized(class_id(name) + (msgspec.msgpack.encode(further) if further else b""))

    @staticmethod
    def again(name: str) -> bytes:
        return InRow.begin(0, name)


def as_state(value: bytes) -> bytes:
    """Returns the snapshot of a Target whose attribute has these bytes."""
    return snapshot_with(held_by(Target())._replace(assigned={"value": value}, defaults={}))


def call(machine: Any, data: bytes) -> bytes:
    (outcome,) = machine.apply_batch(0, [data])
    return outcome


def bomb(first: int) -> bytes:
    """Returns ``partial(bytes, 100 million)``."""
    arguments = TUPLE + b"\1" + INT + number(200_000_000)
    return layout(first, "functools.partial") + b"\3" + CLASS + sized(b"bytes") + arguments + DICT + b"\0"


def doubling(way: Any) -> bytes:
    """Returns a list of buffers. Each has the content of the one before it twice."""
    buffers = [way.begin(0, "bytearray") + b"\1" + BYTES + sized(b"ab")]
    buffers += [way.again("bytearray") + b"\2" + (AGAIN + number(at)) * 2 for at in range(26)]
    return LIST + number(27) + b"".join(SHARED + each + way.end for each in buffers)


def repeating(way: Any, name: str, tag: bytes) -> bytes:
    starts = [way.begin(0, name), *[way.again(name)] * 1000]
    long = SHARED + tag + sized(b"x" * 50_000)
    return LIST + number(1002) + long + b"".join(each + b"\1" + FIRST + way.end for each in starts)


FIRST = AGAIN + b"\0"
#: Each function gets InCall or InRow.
ATTACKS: dict[str, Callable[[Any], bytes]] = {
    "a long list": lambda _: LIST + number(1 << 62),
    "a long text": lambda _: STR + number((1 << 64) - 1),
    "lists that claim the same bytes": lambda _: (LIST + number(60_000)) * 90 + bytes(60_000),
    "levels without an end": lambda _: (TUPLE + b"\1") * 20_000,
    "a reference to nothing": lambda _: FIRST,
    "a reference to itself": lambda _: SHARED + FIRST,
    "no value outside of a field": lambda _: TUPLE + b"\1\x94",
    "a named tuple without its item": lambda way: way.begin(0, "Span") + b"\x94" + way.end,
    "an undeclared class": lambda way: way.begin(0, "Secret") + way.end,
    "an undeclared class as a value": lambda _: CLASS + sized(b"Secret"),
    "a function": lambda _: CLASS + sized(b"os.system"),
    "a built-in class with a layout": lambda way: way.begin(0, "tuple") + b"\0" + way.end,
    "a key that contains itself": lambda _: DICT + b"\1" + SHARED + TUPLE + b"\1" + FIRST + b"\0",
    "a key with such a field": lambda way: (
        DICT + b"\1" + way.begin(0, "Key", "inner") + SHARED + TUPLE + b"\1" + FIRST + way.end + b"\0"
    ),
    "a struct that is its own field": lambda way: (
        DICT + b"\1" + SHARED + way.begin(0, "Packed", "inner") + FIRST + way.end + b"\0"
    ),
    "a key that is its own field": lambda way: DICT + b"\1" + SHARED + way.begin(0, "Key", "inner") + FIRST + way.end + b"\0",
    "a frozenset as the fields of a model": lambda way: (
        way.begin(0, "types.SimpleNamespace", "__pydantic_fields_set__") + b"\0" + way.begin(1, "frozenset") + b"\1"
        + SHARED + way.begin(2, "Key", "inner") + FIRST + way.end * 3
    ),
    "equal keys": lambda _: DICT + b"\2" + (TUPLE + b"\1\1\0") * 2,
    "buffers that double": doubling,
    "buffers that repeat bytes": lambda way: repeating(way, "bytearray", BYTES),
    "texts that repeat a text": lambda way: repeating(way, "Text", STR),
    "a partial of itself": lambda way: (
        SHARED + way.begin(0, "functools.partial") + b"\3" + FIRST + TUPLE + b"\0" + DICT + b"\0" + way.end
    ),
    "a zone with many folders": lambda _: LEAF + b"\7" + sized(b"a/" * 1500 + b"b"),
}  # fmt: skip


def peak_of(work: Callable[[], object]) -> int:
    tracemalloc.start()
    try:
        work()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("place", ["argument", "result", "state"])
@pytest.mark.parametrize("name", ATTACKS)
def test_an_attack_is_refused(name: str, place: str) -> None:
    method, data = Target.put(None).method, ATTACKS[name](InRow if place == "state" else InCall)

    def refuses() -> None:
        if place == "argument":
            with pytest.raises((paxos.InvalidValue, paxos.VersionRefused)):
                paxos.Command.decode(Target, b"put(value)" + data)
            with pytest.raises(paxos.VersionRefused):
                method.result(call(Target(), b"put(value)" + data))
        elif place == "result":
            with pytest.raises(paxos.Applied, match="cannot read its result"):
                method.result(data)
        else:
            with pytest.raises(Malformed):
                store_of(Target().rows).codec.decode_row(data)
            with pytest.raises(ValueError, match="does not fit Target"):
                restored(Target, as_state(data))

    assert peak_of(refuses) < MOST


def test_forged_extra_fields_of_a_model_are_not_iterated() -> None:
    """The reader adapts an object with an unknown field. It has put a range of any length into a set for that."""
    names = "__pydantic_fields_set__", "__pydantic_extra__"
    data = b"put(value)" + OBJECT + b"\0" + sized(msgspec.msgpack.encode(("Model", {"new": 0}, names)))
    data += layout(1, "set") + b"\0" + LEAF + b"\x0a" + sized(b"0 fffff 1")
    with pytest.raises(paxos.InvalidValue, match="extra fields"):
        paxos.Command.decode(Target, data)


@pytest.mark.parametrize("given", ["text", 7, None, ["a"], frozenset([7]), {7}])
def test_a_model_whose_given_fields_no_row_can_hold_is_refused(given: object) -> None:
    model = Model.model_construct()
    object.__setattr__(model, "__pydantic_fields_set__", given)
    with pytest.raises(paxos.InvalidValue, match="field"):
        paxos.Command.decode(Target, Target.put(model).data)


CYCLE = SHARED + TUPLE + b"\2" + AGAIN + b"\0\0"
VIEWS = [letter + LIST + b"\1" + CYCLE for letter in (b"k", b"p", b"d")]
VIEWS += [b"w" + LEAF + b"\x0a" + sized(b"0 fffff 1"), b"i\1", b"k" + LIST + b"\1" + LIST + b"\0"]


@pytest.mark.parametrize("view", VIEWS)
def test_a_forged_view_is_refused(view: bytes) -> None:
    """The caller builds such a result from its items. Hashing a tuple that contains itself has ended the process."""
    with pytest.raises(paxos.Applied, match="cannot read its result"):
        Target.put(None).method.result(b"\xc1" + view)


def test_the_bytes_of_these_tests_are_valid_without_an_attack() -> None:
    def harmless(way: Any) -> bytes:
        return TUPLE + b"\2" + SHARED + way.begin(0, "Key", "inner") + b"\5" + way.end + FIRST

    assert restored(Target, as_state(harmless(InRow))).value == (Key(5), Key(5))
    assert Target.put(None).method.result(harmless(InCall)) == (Key(5), Key(5))
    assert call(Target(), b"put(value)" + InCall.begin(0, "Key", "inner") + b"\5" + InCall.end) == b"\x80"


@pytest.mark.parametrize(
    ("data", "why"),
    [
        (CYCLE, "shares an immutable value"),
        (SHARED + InRow.again("Key") + FIRST + InRow.end, "contains itself"),
        (LIST + b"\0", "can change in place"),
        (b"", "not valid"),
        (InRow.again("Model") + b"\x92\x74\x2c" + BYTES + sized(b"[" * 10**6) + InRow.end, "does not fit"),
    ],
    ids=range(5),
)
def test_a_forged_attribute_is_refused(data: bytes, why: str) -> None:
    """A restore writes each attribute again, to find mutable parts."""
    with pytest.raises(ValueError, match=why):
        restored(Target, as_state(data))


def test_an_attribute_does_not_replace_an_item_of_a_named_tuple() -> None:
    vars(span := Span(1))["start"] = "unchecked"
    with pytest.raises(TypeError, match="the name of one of its items"):
        Target().rows[0] = span


def test_an_attribute_does_not_replace_a_method_that_the_library_calls() -> None:
    extra = layout(1, "collections.OrderedDict", "pop") + b"\2" + STR + sized(b"inner") + b"\5" + bomb(2)
    assert Target.put(None).method.result(layout(0, "Model", "__pydantic_extra__") + extra).inner == 5
    checked = layout(0, "collections.OrderedDict", "items") + b"\0" + bomb(1)
    assert peak_of(lambda: call(Target(), b"typed(value)" + checked)) < MOST
    mapping: Any = OrderedDict(a=1)
    mapping.items = 5
    assert call(Target(), Target.typed(mapping).data) == b"\x80"


def test_a_check_that_fails_refuses_the_command() -> None:
    with pytest.raises(paxos.InvalidValue, match="AttributeError"):
        Target.typed(Bag())
    with pytest.raises(paxos.VersionRefused, match="AttributeError"):
        Target.put(None).method.result(call(Target(), b"typed(value)" + layout(0, "Bag") + b"\0"))


def test_a_long_range_is_not_searched() -> None:
    with pytest.raises(paxos.InvalidValue):
        Target.typed(range((1 << 22) + 1))


def test_references_do_not_make_a_deep_argument() -> None:
    """Python would overflow its stack when it frees this chain. The first list is freed last, and has only the last deque."""
    count = 150_000
    chain = b"".join(SHARED + OBJECT + b"\0\2\x80" + AGAIN + number(at) for at in range(1, count))
    first = SHARED + layout(0, "collections.deque") + b"\1\x80"
    data = SHARED + DICT + b"\2\0" + LIST + number(count) + first + chain + b"\0" + AGAIN + number(count)
    with pytest.raises(paxos.InvalidValue, match="has a reference"):
        paxos.Command.decode(Target, b"put(value)" + data)


# -- mutations


def mutated(dice: Random, samples: Sequence[bytes], start: int) -> bytes:
    """Changes one of the samples after its first ``start`` bytes."""
    data = bytearray(dice.choice(samples))
    for _ in range(dice.choice([1, 1, 1, 2, 5])):
        tags = [at for at in range(start, len(data)) if 0x80 <= data[at] <= 0x94] if len(data) < 2000 else []
        at = dice.choice(tags) + dice.randrange(2) if tags and dice.randrange(3) else dice.randint(start, len(data))
        at, other = min(at, len(data)), dice.choice(samples)
        begin = dice.randrange(len(other))
        new = [
            b"", dice.randbytes(1), dice.randbytes(dice.randrange(30)), bytes([dice.randrange(0x80, 0x96)]), SHARED,
            bytes([dice.randrange(4)]), AGAIN + number(dice.randrange(5)), number(1 << dice.randrange(70)),
            other[begin : begin + dice.randrange(60)],
        ]  # fmt: skip
        data[at : at + dice.choice([0, 1, 1, 1, 2, 9, len(data)])] = dice.choice(new)
    return bytes(data)


def attack(seed: int, inputs: int) -> None:
    dice = Random(seed)
    drawn = Drawn(dice, dice.sample(STYLES, len(STYLES)))
    cls = drawn.module.Box
    box, calls, results, rows = cls(), [], [], []
    codec = store_of(box.rows).codec
    bare = BareCodec(codec.forms)
    for _ in range(20):
        values = Arguments(drawn, dice)
        values.leaves = [each for each in values.leaves if type(each) is not int or each.bit_length() < 99]
        calls.append(cls.put(values.value(), values.object(dice.choice(list(drawn.classes)), values.value)).data)
        box.rows[0] = []
        results.append(call(box, calls[-1]))
        (row := box.items).append(row)
        rows.append(codec.encode_row(row))
    method, failing = cls.put(None).method, Target.put("fail")
    raised = [call(Target(), failing.data)]

    def restore(recorded: bytes) -> None:
        restored(cls, snapshot_with(held_by(box)._replace(recorded=recorded))).rows.get(0)

    def propose(data: bytes) -> None:
        fresh = cls()
        try:
            paxos.Command.decode(type(fresh), data)
        except paxos.InvalidValue, paxos.VersionRefused:
            with contextlib.suppress(MissingResource):  # another machine may know the time zone
                call(fresh, data)  # the log has fewer limits, so the call may run
        else:
            assert not call(fresh, data).startswith(REFUSED)

    outcomes = (paxos.Applied, paxos.CommandFailed, paxos.VersionRefused, Refusal, OSError, ExceptionGroup)
    for _ in range(inputs):
        for use, data, errors in (
            (propose, mutated(dice, calls, dice.choice([0, 15, 15, 15])), ()),
            (method.result, mutated(dice, results, 0), outcomes[:2]),
            (failing.method.result, mutated(dice, raised, 6), outcomes),
            (codec.decode_row, mutated(dice, rows, 0), (Malformed, MissingResource)),
            (bare.decode_row, mutated(dice, rows, 0), (Malformed, MissingResource)),
            (restore, mutated(dice, [held_by(box).recorded], 0), (ValueError, MissingResource)),
        ):
            try:
                use(data)
            except errors:
                pass
            except BaseException as error:
                error.add_note(f"seed {seed}: {data!r}")
                raise


@pytest.mark.long
@rounds(3, 40)
def test_mutated_bytes_raise_only_the_documented_errors(examples: int) -> None:
    for seed in range(examples):
        attack(seed, 300)


def test_refused_bytes_leave_no_memory_behind() -> None:
    method = Target.put(None).method
    valid = Target.put([(Key(1.5), [], "text"), {Key(2): Text("a")}, OrderedDict(a=bytearray(3))] * 2).data
    valid = valid.removeprefix(Target.put(0).data[:-1])
    inputs = [valid[:end] for end in range(len(valid))]

    def refuse_all() -> int:
        for data in inputs:
            with pytest.raises(paxos.Applied):
                method.result(data)
            call(machine, b"put(value)" + data)
        method.result(valid)
        gc.collect()
        return sys.getallocatedblocks()

    machine = Target()
    counts = [refuse_all() for _ in range(4)]
    assert counts[-1] - counts[1] < len(inputs) / 4
