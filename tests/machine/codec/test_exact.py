"""States, arguments and results come back exactly, for drawn classes and values. ``same_values`` is the judge."""

from __future__ import annotations

import itertools
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import HealthCheck, given, note, settings
from hypothesis import strategies as st

import paxos
from drawn_values import LEAVES, STYLES, Arguments, Drawn, Values, restored, rounds, snapshot_of
from other_pythons import OTHERS, output_of
from paxos.machine import outcomes
from paxos.machine.codec._checksum import Checksum
from same_values import difference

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


def state(box: Any) -> list[object]:
    return [box.items, vars(box)]


@pytest.mark.proof
@rounds(40, 200)
def test_a_restored_copy_and_a_live_one_take_the_same_commands(examples: int) -> None:
    @drawing(examples)
    def holds(classes: Random, seed: int, leaves: list[object]) -> None:
        drawn, dice = Drawn(classes), Random(seed)
        note(drawn.source)
        kind, ran = drawn.module.Box, drawn.module.RAN
        live = kind()
        live._paxos_check()
        live.items += Values(drawn, dice, leaves).tangled()
        for _ in range(2):
            calls = [kind.put(Arguments(drawn, dice, leaves).value()), kind.take(dice.randrange(9))]
            calls += [each(dice.randrange(999), dice.randrange(999)) for each in (kind.link, kind.link, kind.look)]
            dice.shuffle(calls)
            ran.clear()
            copy = restored(kind, snapshot_of(live))
            expect_none(difference(state(live), state(copy)))
            sums = checksum(state(live)), checksum(state(copy))
            assert sums[0] == sums[1]
            for call in calls:
                (ours,), (theirs,) = (each.apply_batch(0, [call.data]) for each in (live, copy))
                assert outcomes.compared(ours) == outcomes.compared(theirs)
                expect_none(difference(call.method.result(ours), call.method.result(theirs)))
            expect_none(difference(state(live), state(copy)))
            assert not ran, "code of the classes has run"

    holds()


@pytest.mark.proof
@rounds(40, 200)
def test_arguments_and_results_arrive_exactly(examples: int) -> None:
    @drawing(examples)
    def holds(classes: Random, seed: int, leaves: list[object]) -> None:
        drawn, dice = Drawn(classes), Random(seed)
        note(drawn.source)
        kind, ran = drawn.module.Box, drawn.module.RAN
        box = kind()
        box._paxos_check()
        for _ in range(6):
            values = Arguments(drawn, dice, leaves)
            sent = [values.value(4), values.object(dice.choice(list(drawn.classes)), values.value)]
            values.made.clear()
            ran.clear()
            call = kind.put(sent[0], type=sent[1])
            box._paxos_refuse(call.data)
            (outcome,) = box.apply_batch(0, [call.data])
            expect_none(difference(sent, box.items[-2:], orders_sets=True))
            expect_none(difference(tuple(box.items[-2:]), call.method.result(outcome)))
            assert not ran, "code of the classes has run"
        box.items[:] = [[], result := Values(drawn, dice, leaves, sets=True).tangled()]
        ran.clear()
        call = kind.take(1)
        expect_none(difference(result, call.method.result(box.apply_batch(0, [call.data])[0])))
        assert not ran, "code of the classes has run"

    holds()


@dataclass(frozen=True)
class Key:
    inner: Any


class Holder(paxos.Replicated):
    value: Key | Any = None

    @paxos.command
    def put(self, value: Any) -> Any:
        self.value = value
        return value

    @paxos.query
    def get(self) -> Any:
        return self.value


def nested(levels: int, inner: object, wrap: Any = lambda each: [each]) -> Any:
    for _ in range(levels):
        inner = wrap(inner)
    return inner


def test_a_repeated_tuple_repeats_its_mutable_items() -> None:
    holder, pair = Holder(), ([],)
    holder.apply_batch(0, [Holder.put([pair, pair]).data])
    assert holder.value[0][0] is not holder.value[1][0]
    holder.value = [pair, pair]
    first, second = holder.read(Holder.get())
    assert first[0] is second[0]
    pair[0].append(pair)
    holder.value = pair
    expect_none(difference(pair, holder.read(Holder.get())))
    with pytest.raises(paxos.InvalidValue, match="contains itself"):
        Holder.put(pair)


@pytest.mark.parametrize("levels", range(96, 102))
def test_a_frozenset_in_a_result_may_be_on_any_level(levels: int) -> None:
    holder = Holder()
    holder.value = nested(levels, frozenset([(1, (2,)), Key(3)]))
    expect_none(difference(holder.value, holder.read(Holder.get())))


@pytest.mark.parametrize("shared", [False, True])
def test_callers_and_nodes_agree_on_the_deepest_argument(shared: bool) -> None:
    part = nested(60, 1)
    holder, value = Holder(), [part if shared else None, nested(39, part)]
    holder.apply_batch(0, [Holder.put(value).data])
    assert value == holder.value
    with pytest.raises(paxos.InvalidValue, match="100 levels"):
        Holder.put([value])


@pytest.mark.parametrize(("wrap", "most"), [(lambda each: (each,), 1000), (Key, 200)], ids=["tuple", "object"])
@pytest.mark.parametrize("kind", [dict, OrderedDict, Counter])
def test_a_key_that_no_restore_would_take_fails_the_checkpoint(kind: Any, wrap: Any, most: int) -> None:
    holder = Holder()
    holder.value = kind({nested(most, 1, wrap): 1})
    expect_none(difference(holder.value, restored(Holder, snapshot_of(holder)).value))
    holder.value = kind({0: 0, nested(most + 1, 1, wrap): 1})
    with pytest.raises(TypeError, match=r"Holder\.value has a key that is nested too deeply"):
        snapshot_of(holder)


def test_a_state_of_many_pieces_comes_back() -> None:
    holder, shared = Holder(), [1]
    holder.value = [
        shared,
        bytearray(range(256)) * 12_000,
        "\u0101" * 800_000,
        [[each] for each in range(9000)],
        shared,
    ]
    expect_none(difference(holder.value, restored(Holder, snapshot_of(holder)).value))


# -- the judge, and checksums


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
    sets = [
        kind(items) for kind in (paxos.OrderedSet, paxos.FrozenOrderedSet) for items in ([], [1, 2], [2, 1], [2, True])
    ]
    return [*LEAVES, *sets, {1, 2}, {1, 3}, {True, 2}, *[wrap(each) for wrap in wraps for each in (1, 1.0, [], {})]]


def test_the_judge_and_the_checksum_tell_unlike_values_apart() -> None:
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
        outcome = outcomes.compared(box.apply_batch(0, [call.data])[0])
        found.append((checksum(value), checksum(value, 50), checksum(call.data), checksum(outcome)))
    return [*found, box.digest()]


@pytest.mark.proof
@pytest.mark.processes
def test_checksums_and_calls_do_not_depend_on_the_hash_seed() -> None:
    program = f"import runpy; print(runpy.run_path({__file__!r}, run_name='other')['summaries']())"
    expected = str(summaries())
    for python in OTHERS:
        assert output_of(python, program).strip() == expected, python
