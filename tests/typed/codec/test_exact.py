"""Rows, arguments and results come back exactly, for drawn classes and values. ``same_values`` is the checker."""

import itertools
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass
from random import Random
from types import SimpleNamespace
from typing import Any

import pydantic
import pytest
from hypothesis import HealthCheck, given, note, settings
from hypothesis import strategies as st

import paxos
from drawn_values import LEAVES, STYLES, Arguments, Drawn, Values, restored, rounds, snapshot_of
from other_pythons import OTHERS, output_of
from paxos.typed.codec._checksum import Checksum
from paxos.typed.codec.class_codec import ClassCodec
from paxos.typed.declarations import rules_of
from paxos.typed.tables._transaction import store_of
from paxos.typed.tables.row_codec import BareCodec, RowCodec
from same_values import difference, reachable

#: Hypothesis shrinks the classes and the leaves. A seed decides the rest, which needs thousands of choices.
DRAWS = {
    "classes": st.randoms(use_true_random=False),
    "seed": st.integers(0, 2**32),
    "leaves": st.lists(
        st.integers() | st.floats() | st.text(max_size=5) | st.decimals(allow_nan=False) | st.datetimes(), max_size=6
    ),
}


def drawing(examples: int) -> Any:
    return lambda test: settings(max_examples=examples, derandomize=True, suppress_health_check=list(HealthCheck))(
        given(**DRAWS)(test)
    )


def checksum(value: object, steps: int = 1 << 14) -> int:
    summed = Checksum(steps)
    summed.add(value)
    return summed.value


def expect_none(found: str | None) -> None:
    """Pytest prints the operands of an assertion. That takes minutes for values that share their parts."""
    assert found is None


def as_result(cls: Any, value: object) -> Any:
    return cls.put(None).method.result(rules_of(cls).results.encode_result(value))


def without_nan(leaves: list[object]) -> list[object]:
    """A row gives each NaN the bits of the one in LEAVES."""
    return [each for each in leaves if each == each]


def store_tangled(box: Any, values: Values) -> list[Any]:
    while True:
        try:
            box.rows[0] = row = [[], *values.tangled()]
        except TypeError as error:
            if not any(why in str(error) for why in ("is frozen and contains itself", "is both in a frozenset")):
                raise
        else:
            return row


def expect_stable_bytes(box: Any) -> None:
    """Reading a row and writing it back changes no byte, with its classes and without them."""
    store = store_of(box.rows)
    data = store.rows.get(store.encoded(0))
    codec, bare = store.codec, BareCodec(store.codec.forms)
    assert codec.encode_row(codec.decode_row(data)) == data
    again = bare.encode_row(bare.decode_row(data))
    # Without their classes, the items of a set get another order.
    if any(isinstance(each, set | frozenset) for each in reachable(box.items)):
        again = codec.encode_row(codec.decode_row(again))
    assert again == data


@pytest.mark.long
@rounds(40, 200)
def test_a_restored_copy_and_a_live_one_take_the_same_commands(examples: int) -> None:
    @drawing(examples)
    def holds(classes: Random, seed: int, leaves: list[object]) -> None:
        drawn, dice = Drawn(classes), Random(seed)
        note(drawn.source)
        cls, ran = drawn.module.Box, drawn.module.RAN
        live = cls()
        live._paxos_check()
        row = store_tangled(live, Values(drawn, dice, without_nan(leaves)))
        expect_none(difference(row, live.items, as_row=True))
        for _ in range(2):
            calls = [cls.put(Arguments(drawn, dice, leaves).value()), cls.take(dice.randrange(9))]
            calls += [each(dice.randrange(999), dice.randrange(999)) for each in (cls.link, cls.link, cls.look)]
            dice.shuffle(calls)
            ran.clear()
            copy = restored(cls, snapshot_of(live))
            expect_none(difference(live.items, copy.items))
            expect_stable_bytes(copy)
            assert live.digest() == copy.digest()
            for call in calls:
                assert live.apply_batch(0, [call.data]) == copy.apply_batch(0, [call.data])
            expect_none(difference(live.items, copy.items))
            assert not ran, "code of the classes has run"

    holds()


@pytest.mark.long
@rounds(40, 200)
def test_arguments_and_results_arrive_exactly(examples: int) -> None:
    @drawing(examples)
    def holds(classes: Random, seed: int, leaves: list[object]) -> None:
        drawn, dice = Drawn(classes), Random(seed)
        note(drawn.source)
        cls, ran = drawn.module.Box, drawn.module.RAN
        box = cls()
        box._paxos_check()
        for _ in range(6):
            values = Arguments(drawn, dice, leaves)
            sent = [values.value(4), values.object(dice.choice(list(drawn.classes)), values.value)]
            values.made.clear()
            ran.clear()
            call = cls.put(sent[0], type=sent[1])
            paxos.Command.decode(type(box), call.data)
            (outcome,) = box.apply_batch(0, [call.data])
            expect_none(difference(tuple(sent), call.method.result(outcome)))
            if without_nan(leaves) == leaves:
                expect_none(difference(sent, box.items[-2:], as_row=True))
            assert not ran, "code of the classes has run"
        result = Values(drawn, dice, leaves).tangled()
        ran.clear()
        expect_none(difference(result, as_result(cls, result)))
        assert not ran, "code of the classes has run"

    holds()


@dataclass(frozen=True)
class Key:
    inner: Any


class Model(pydantic.BaseModel):
    given: int = 0
    _made: int = pydantic.PrivateAttr(default_factory=int)
    _constant: int = 1


class Holder(paxos.Replicated):
    rows: paxos.Table[int, Key | Model | Any]
    value: Any = None

    @paxos.command
    def put(self, value: Any) -> None:
        self.rows[0] = value


def as_row(value: object) -> Any:
    (holder := Holder()).put(value)
    return restored(Holder, snapshot_of(holder)).rows[0]


def nested(levels: int, inner: object, wrap: Any = lambda each: [each]) -> Any:
    for _ in range(levels):
        inner = wrap(inner)
    return inner


def test_a_repeated_tuple_repeats_its_mutable_items() -> None:
    holder, pair = Holder(), ([],)
    holder.apply_batch(0, [Holder.put([pair, pair]).data])
    first, second = holder.rows[0]
    assert first[0] is not second[0]
    for first, second in as_result(Holder, [pair, pair]), as_row([pair, pair]):
        assert first[0] is second[0]
    pair[0].append(pair)
    expect_none(difference(pair, as_result(Holder, pair)))
    expect_none(difference(pair, as_row(pair)))
    with pytest.raises(paxos.InvalidValue, match="contains itself"):
        Holder.put(pair)


@pytest.mark.parametrize("levels", range(96, 102))
def test_a_frozenset_in_a_result_may_be_on_any_level(levels: int) -> None:
    value = nested(levels, frozenset([(1, (2,)), Key(3)]))
    expect_none(difference(value, as_result(Holder, value)))


@pytest.mark.parametrize("levels", range(97, 102))
def test_a_model_may_be_on_any_level(levels: int) -> None:
    value = nested(levels, Model(given=0))
    expect_none(difference(value, as_result(Holder, value)))
    expect_none(difference(value, as_row(value)))


@pytest.mark.parametrize("shared", [False, True])
def test_callers_and_nodes_agree_on_the_deepest_argument(shared: bool) -> None:
    part = nested(24, 1)
    holder, value = Holder(), [part if shared else None, nested(39, part)]
    holder.apply_batch(0, [Holder.put(value).data])
    assert value == holder.rows[0]
    with pytest.raises(paxos.InvalidValue, match="64 levels"):
        Holder.put([value])


@pytest.mark.parametrize(("wrap", "most"), [(lambda each: (each,), 1000), (Key, 200)], ids=["tuple", "object"])
@pytest.mark.parametrize("cls", [dict, OrderedDict, Counter])
def test_a_key_that_no_reader_would_take_fails_the_command(cls: Any, wrap: Any, most: int) -> None:
    value = cls({nested(most, 1, wrap): 1})
    expect_none(difference(value, as_row(value)))
    with pytest.raises(TypeError, match=r"Holder\.rows\[0\] has a key that is nested too deeply"):
        Holder().put(cls({0: 0, nested(most + 1, 1, wrap): 1}))


def test_a_state_of_many_pieces_comes_back() -> None:
    holder, shared = Holder(), [1]
    row = [shared, bytearray(range(256)) * 36_000, [[each] for each in range(9000)], shared]
    holder.rows[0], holder.value = row, "\u0101" * 4_500_000
    copy = restored(Holder, snapshot_of(holder))
    expect_none(difference([row, holder.value], [copy.rows[0], copy.value]))


def test_an_extra_does_not_replace_a_field_with_an_alias() -> None:
    class Login(pydantic.BaseModel, extra="allow"):
        level: int = pydantic.Field(alias="Level")

    codec = RowCodec(ClassCodec([Login], {}))
    login = Login.model_validate({"Level": 1, "level": "unchecked"})
    expect_none(difference(login, codec.decode_row(codec.encode_row(login))))


# -- the checker, and checksums


def unlike_values() -> list[object]:
    """Returns values of which no two are the same."""
    wraps: list[Any] = [
        lambda each: [each], lambda each: (each,), lambda each: [each, 0], lambda each: [[], each], lambda each: {0: each},
        lambda each: {0: each, 1: 0}, lambda each: {1: 0, 0: each}, lambda each: OrderedDict({0: each}), Key,
        lambda each: Counter({0: each}), lambda each: defaultdict(int, {0: each}), lambda each: defaultdict(list, {0: each}),
        lambda each: deque([each]), lambda each: deque([each], 2), lambda each: SimpleNamespace(a=each),
        lambda each: SimpleNamespace(b=each), lambda each: [SimpleNamespace(a=SimpleNamespace(), b=each)],
        lambda each: [SimpleNamespace(a=SimpleNamespace(b=each))],
    ]  # fmt: skip
    sets = [cls(items) for cls in (set, frozenset) for items in ([], [1, 2], [1, 3], [2, True])]
    return [*LEAVES, *sets, *[wrap(each) for wrap in wraps for each in (1, 1.0, [], {})]]


def test_the_checker_and_the_checksum_tell_unlike_values_apart() -> None:
    for (one, ours), (other, theirs) in itertools.combinations([(each, checksum(each)) for each in unlike_values()], 2):
        assert difference(one, other) is not None
        assert ours != theirs, difference(one, other)
    shared: list[int] = []
    assert difference([shared, shared], [[], []]) is not None
    assert difference([[], []], [shared, shared]) is not None


def summaries() -> list[object]:
    """Returns checksums, calls and outcomes, which all processes must agree on."""
    drawn, found = Drawn(Random(1), STYLES), []
    box = drawn.module.Box()
    for seed in range(60):
        value = Arguments(drawn, Random(seed)).value(4), {f"tag {each}" for each in range(seed)}
        call = drawn.module.Box.put(value)
        outcome = call.method.result(*box.apply_batch(0, [call.data]))
        found.append((checksum(value), checksum(value, 50), checksum(call.data), checksum(outcome)))
    return [*found, box.digest()]


@pytest.mark.long
@pytest.mark.processes
def test_checksums_and_calls_do_not_depend_on_the_hash_seed() -> None:
    program = f"import runpy; print(runpy.run_path({__file__!r}, run_name='other')['summaries']())"
    expected = str(summaries())
    for python in OTHERS:
        assert output_of(python, program).strip() == expected, python
