"""Samples of typed states: they are bounded, they find differences, and they never accuse a correct node (rule 19)."""

from __future__ import annotations

import contextlib
import io
import itertools
import random
import tracemalloc
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from fractions import Fraction
from functools import partial
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from typing_extensions import override

import paxos
from large_states import (
    SHAPES,
    Box,
    Color,
    Holder,
    Key,
    Model,
    Name,
    Numbered,
    Ticket,
    chain,
    graph,
    holding,
    numbers,
    thinned,
)
from marks import proofs
from other_pythons import OTHERS, output_of
from paxos.group.system.results import Results
from paxos.machine import samples
from paxos.machine.deploy.schema import schema_of
from paxos.machine.deploy.steps import Steps
from paxos.machine.replicated import convert_state, serve_with, serving, state_in
from paxos.machine.samples import LARGEST_BYTES, choose, take
from paxos.testing import check_determinism

SIZE = 20_000  # too large for one sample


def saved(machine: paxos.Replicated) -> bytes:
    snapshot = io.BytesIO()
    machine.snapshot(snapshot)
    return snapshot.getvalue()


def restored(machine: Holder) -> Holder:
    copy = holding(None)
    copy.restore(io.BytesIO(saved(machine)))
    return copy


def agree(one: Any, other: Any, seeds: int = 3) -> bool:
    for seed in range(seeds):
        chosen = choose((one, other)[seed % 2], seed)
        assert chosen is not None
        assert len(chosen) <= LARGEST_BYTES
        first, second = take(one, chosen), take(other, chosen)
        assert None not in (first, second)
        if first != second:
            return False
    return True


@pytest.mark.parametrize("shape", SHAPES)
def test_a_restored_state_has_the_samples_of_the_live_one(shape: str) -> None:
    machine = holding(SHAPES[shape](SIZE))
    copy, before = restored(machine), machine.digest()
    assert agree(machine, copy)
    assert machine.digest() == copy.digest() == before
    # The chooser must know what its sample costs. Otherwise samples stall the nodes, or cover next to nothing.
    chooser, taker = samples._Chooser(machine, 2), samples._Taker(machine)
    part, cost = chooser.part(machine, samples._SAMPLE_STEPS, 0)
    taker.checksum(machine, part, 0)
    assert cost / 4 < samples._MOST_STEPS - taker._walk.left < 1.3 * cost
    assert (samples._SAMPLE_STEPS / 5 if part else 0) < cost < 1.1 * samples._SAMPLE_STEPS
    assert len(msgspec.msgpack.encode(part)) == pytest.approx(samples._ROOM_BYTES - chooser._room, rel=0.3, abs=20)


@pytest.mark.proof
@pytest.mark.parametrize("shape", SHAPES)
def test_a_sample_copies_nothing_large(shape: str) -> None:
    """Memory stands for time here, because time would depend on the machine. benchmarks/test_samples.py measures the time."""
    machine = holding(SHAPES[shape](300_000))
    tracemalloc.start()
    try:
        assert agree(machine, machine)
        assert tracemalloc.get_traced_memory()[1] < 2 << 20
    finally:
        tracemalloc.stop()


PROGRAM = """
import sys
from large_states import SHAPES, holding
from paxos.machine.samples import take
for line in sys.stdin:
    shape, chosen = line.split(":")
    print(take(holding(SHAPES[shape](int(sys.argv[1]))), bytes.fromhex(chosen)))
"""


@pytest.mark.proof
def test_another_process_takes_the_same_samples() -> None:
    lines, expected = [], []
    for shape, make in SHAPES.items():
        machine = holding(make(SIZE))
        chosen = choose(machine, 1) or b""
        lines.append(f"{shape}:{chosen.hex()}\n")
        expected.append(str(take(machine, chosen)))
    for python in OTHERS:
        assert output_of(python, PROGRAM, str(SIZE), stdin="".join(lines)).split() == expected, python


# -- differences are found


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (1, 1.0),
        ([1], (1,)),
        ([[1], 2], [[1, 2]]),
        ({1: 1, 2: 2}, {2: 2, 1: 1}),
        ({1: 0}, {}),
        (Counter(a=0), Counter()),
        (defaultdict(int, a=1), defaultdict(int)),
        (defaultdict(int, a=1, b=2), defaultdict(int, a=2, b=1)),
        (defaultdict(int), defaultdict(list)),
        (defaultdict(None, a=0), defaultdict(None)),
        (deque([1], 5), deque([1], 6)),
        (Model(number=1), Model(number=1, text="a")),
        (Fraction(1, 2), Fraction(1, 3)),
        (random.Random(1), random.Random(2)),
        (chain(300, 1), chain(300, 2)),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_small_state_is_compared_whole(one: object, other: object) -> None:
    assert choose(holding(one), 0) == b""
    assert not agree(holding(one), holding(other), 1)


def wide(wrong: int, depth: int = 10) -> object:
    """All leaves have the value ``wrong``."""
    return Box(wide(wrong, depth - 1), wide(wrong, depth - 1)) if depth else [wrong, [0] * 600]


def changed(items: Any, wrong: int) -> Any:
    items[len(items) * 2 // 3] += wrong
    return items


WRONG: dict[str, Callable[[int], object]] = {
    "dict": lambda wrong: changed(numbers(SIZE), wrong),
    "first": lambda wrong: [wrong, *range(2 * SIZE)],
    "last": lambda wrong: [*range(2 * SIZE), wrong],
    "nested": lambda wrong: {"a": Box(), "b": Box(changed(numbers(SIZE), wrong))},
    "deque": lambda wrong: deque(changed([0] * 2 * SIZE, wrong)),
    "OrderedDict": lambda wrong: OrderedDict(changed(numbers(SIZE), wrong)),
    "defaultdict": lambda wrong: defaultdict(int, changed(numbers(SIZE), wrong)),
    "key of a defaultdict": lambda wrong: defaultdict(int, {**numbers(SIZE), -1 - wrong: 1}),
    "OrderedSet": lambda wrong: paxos.OrderedSet(changed(list(range(0, 2 * SIZE, 2)), wrong)),
    "order": lambda wrong: {**dict.fromkeys(range(SIZE)), **dict.fromkeys("ab"[:: 1 - 2 * wrong])},
    "bytes": lambda wrong: bytes(changed(bytearray(10_000_000), wrong)),
    "str": lambda wrong: "a" * 5_000_000 + "ab"[wrong] + "a" * 1000,
    "int": lambda wrong: (1 << 8_000_000) + (wrong << 5_000_000),
    "attributes": lambda wrong: SimpleNamespace(**{f"a{k}": v for k, v in changed(numbers(SIZE // 2), wrong).items()}),
    "object keys": lambda wrong: {Key(Color.RED, k): v for k, v in changed(numbers(2000), wrong).items()},
    "identity keys": lambda wrong: {Box(k): v for k, v in changed(numbers(2000), wrong).items()},
    "long keys": lambda wrong: {f"{k:1000}": v for k, v in changed(numbers(5000), wrong).items()},
    "mixed keys": lambda wrong: defaultdict(int, {f"{k:{1 if k % 9 else 1000}}": 1 + wrong for k in range(SIZE)}),
    "graph": lambda wrong: {**graph(1000), 5000: Box(wrong)},
    "deep": wide,
}


@pytest.mark.parametrize("shape", [*sorted(WRONG.keys() - {"order", "graph"}), *proofs("order", "graph")])
def test_each_part_of_a_large_state_gets_its_turn(shape: str) -> None:
    one, other = holding(WRONG[shape](0)), holding(WRONG[shape](1))
    assert choose(one, 0)
    assert not agree(one, other, 400)


@pytest.mark.parametrize("kind", [list, tuple, deque, bytes, bytearray, str, int, dict, OrderedDict])
def test_a_sample_covers_exactly_the_items_that_it_names(kind: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def make(wrong: int) -> Holder:
        items = bytes([1 + at + 64 * (at == wrong) for at in range(7)])
        special = {str: items.decode(), int: int.from_bytes(items, "little")}
        return holding(special.get(kind) or kind(enumerate(items) if issubclass(kind, dict) else items))

    monkeypatch.setitem(samples._REACH, deque, 1)
    *others, right = map(make, range(8))
    for start, count in itertools.product(range(9), repeat=2):
        chosen = msgspec.msgpack.encode([{"data": [{}, {}, start, count]}])
        noticed = {at for at, other in enumerate(others) if take(other, chosen) != take(right, chosen)}
        assert noticed == {(min(start, 7) + step) % 7 for step in range(count)}
        if kind is dict and count:
            found = samples._Chooser(right, start)._neighbours(right.data, count)
            assert found == ([*right.data.items()] * 2)[found[0][0] :][: min(count, 7)]


def test_the_length_counts_in_each_sample() -> None:
    one, other = holding(numbers(SIZE)), holding(numbers(SIZE + 1))
    for seed in range(10):
        chosen = choose(one, seed) or b""
        assert take(one, chosen) != take(other, chosen)


def test_the_newest_keys_of_a_large_dict_get_their_turn_after_the_oldest_were_deleted() -> None:
    machine = holding(thinned(140_000, slice(70_000, None)))
    keys = [samples._Chooser(machine, seed)._neighbours(machine.data, 1)[0][0] for seed in range(20)]
    assert max(keys) > 105_000


@pytest.mark.proof
@pytest.mark.parametrize("shape", ["dict", "first deleted", "last deleted"])
def test_all_keys_are_named_about_equally_often(shape: str) -> None:
    machine = holding(SHAPES[shape](1_000_000))
    keys, table, tenths = list(machine.data), state_in(machine).codec, Counter[int]()
    for seed in range(300):
        for name in msgspec.msgpack.decode(choose(machine, seed) or b"")[0]["data"][1]:
            tenths[(table.decode_result(name) - keys[0]) * 10 // len(keys)] += 1
    assert tenths.total() > 300 * 400
    assert min([tenths[each] for each in range(10)]) > tenths.total() / 30


# -- correct nodes are not accused


@pytest.mark.parametrize("size", [3, SIZE // 4])
@pytest.mark.parametrize("factory", [int, list, Box, partial(deque, maxlen=3), partial(defaultdict, list)], ids=repr)
def test_a_query_may_look_into_a_nested_defaultdict(size: int, factory: Any) -> None:
    asked, other = (holding({"votes": defaultdict(factory)}) for _ in range(2))
    for key in reversed(range(2 * size)):
        found = asked.data["votes"][key]
        if isinstance(found, defaultdict):
            found["deeper"]
    for machine in (asked, other):
        machine.data["votes"].update({key: key + 1 for key in range(0, 2 * size, 2)})
    assert agree(asked, other, 6)
    assert len(other.data["votes"]) == size
    assert asked.digest() != other.digest(), "the simulator shows the trace"


def test_a_rank_in_an_ordered_dict_is_no_place_in_its_table() -> None:
    machine = holding(SHAPES["OrderedDict"](SIZE))
    assert agree(machine, restored(machine), 30)


def test_the_order_of_a_defaultdict_does_not_count_in_a_graph() -> None:
    one, other = graph(20), graph(20)
    assert agree(holding(defaultdict(list, one)), holding(defaultdict(list, reversed(other.items()))))


def test_a_factory_neither_changes_the_state_nor_counts() -> None:
    for size in (3, SIZE):
        counter = [0]
        machine = holding([counter, defaultdict(partial(Numbered, counter), numbers(size))])
        assert agree(machine, machine)
        assert counter == [0]
        one, other = (holding(defaultdict(Ticket, numbers(size))) for _ in range(2))
        assert agree(one, other)


def test_caches_and_the_order_of_attributes_do_not_count() -> None:
    one, other = (holding([Key(Color.RED, 1), Name("a"), Box(), list(range(2 * SIZE))]) for _ in range(2))
    assert one.data[0].double
    hash(one.data[1])
    one.calls = one.data[2].cache = 7
    one.data[2].content = vars(one.data[2]).pop("content")
    assert agree(one, other, 40)
    del one.data[3], other.data[3]
    assert agree(one, other)


def test_it_does_not_count_which_constants_are_shared() -> None:
    constant = [Box(1), (2, "three")]
    assert agree(holding([constant] * 50), holding([[Box(1), (2, "three")] for _ in range(50)]))


@pytest.mark.parametrize("size", [3, SIZE])
def test_the_state_machine_may_be_renamed(size: int) -> None:
    class Renamed(Holder):
        pass

    one, other = holding(None), Renamed()
    for machine in (one, other):
        machine.data = {number: [machine] for number in range(size)}
    assert agree(one, other)
    assert one.digest() == other.digest()


@pytest.mark.proof
def test_any_sample_fits_any_state() -> None:
    """The state may change in any way between choosing and taking."""
    machines = [holding(SHAPES[shape](SIZE)) for shape in ("dict", "list", "bytes", "nested", "defaultdict", "deque")]
    machines += [holding(data) for data in (None, 5, "text", OrderedDict(a=1), Color.RED, int, Box())]
    for machine in machines:
        copy = restored(machine)
        for seed, chooser in enumerate(machines):
            chosen = choose(chooser, seed) or b""
            assert take(machine, chosen) == take(copy, chosen)


def test_a_sample_follows_the_class_in_force() -> None:
    class Next(Holder):
        more: int

        def __init__(self) -> None:
            super().__init__()
            self.more = 0

        def upgrade_from_1(self, old: Any) -> None:
            self.more = len(old.data or ())

    old, one, other = holding({Key(Color.RED, number): number for number in range(2000)}), Next(), Next()
    old.apply_batch(0, [Holder.put(1, 1).data])
    for machine in (one, other):
        serve_with(machine, Holder)
        serving(machine).restore(io.BytesIO(saved(old)))
    assert agree(old, one)
    chosen = choose(old, 0) or b""
    for machine in (one, other):
        convert_state(machine, Next, schema_of(state_in(old)), Steps(("upgrade_from_1",)))
    assert take(one, chosen) == take(other, chosen) is not None
    serving(other).more += 1
    assert not agree(one, other)


def test_a_state_that_has_grown_too_large_is_not_compared() -> None:
    machine = holding([])
    results = Results({1: machine})
    chosen = results.choose(0)
    machine.data += range(10 * SIZE)
    assert results.until(5, chosen, True).state is None


def test_a_key_that_refers_to_the_state_is_not_named() -> None:
    machine = holding(lambda machine: {(Key(Color.RED, machine), number): number for number in range(SIZE)})
    assert agree(machine, machine)
    assert len(choose(machine, 0) or b"") < 1000


def test_an_attribute_whose_name_is_not_valid_unicode_stops_no_sample() -> None:
    machine = holding(Box([*range(2 * SIZE)]))
    setattr(machine.data, "\ud800", 1)
    assert agree(machine, machine)


def test_hostile_bytes_do_no_harm() -> None:
    machine = holding({"a": numbers(SIZE), (1, 2): deque(range(SIZE)), Name("a"): "text" * SIZE})
    before, chance = saved(machine), random.Random(0)
    for seed in range(10):
        chosen = choose(machine, seed) or b""
        for _ in range(20):
            damaged = bytearray(chosen)
            damaged[chance.randrange(min(len(chosen), 100))] = chance.randrange(256)
            with contextlib.suppress(ValueError, TypeError):
                take(machine, bytes(damaged))
    assert saved(machine) == before

    def of_data(part: object) -> bytes:
        return msgspec.msgpack.encode([{"data": part}])

    repeated = b"\x8f\x88\x02" * 60 + b"\x00\x00" + b"".join([bytes([0x90, level]) for level in range(59, 0, -1)])
    assert len(state_in(machine).codec.decode_result(repeated)) == 2
    assert take(machine, of_data([{}, {repeated: None}])) is None
    assert take(holding([0] * 10 * SIZE), of_data([{}, {}, 0, 1 << 48])) is None
    with pytest.raises(Exception, match="contains itself"):
        take(machine, of_data([{}, {b"\x8f\x88\x01\x90\x00": None}]))


# -- own methods, and digest()


def test_an_own_digest_replaces_the_samples() -> None:
    class Own(Holder):
        @override
        def digest(self) -> Any:
            return len(self.data)

    one, other = Own(), Own()
    one.data, other.data = [1], [2]
    assert agree(one, other)
    other.data.append(3)
    assert not agree(one, other)


def test_a_state_with_own_checkpoints_is_not_compared() -> None:
    class Own(Holder):
        @override
        def restore(self, reader: Any) -> None:
            super().restore(reader)
            self.known = Box()

    assert choose(Own(), 0) is None
    assert take(Own(), b"") is None
    assert choose(paxos.StateMachine(), 0) is None


def test_the_digest_covers_any_depth_and_ends_for_any_graph() -> None:
    assert holding(chain(5000, 1)).digest() != holding(chain(5000, 2)).digest()
    one, other = holding(graph(2000)), holding(graph(2000))
    assert one.digest() == other.digest()
    other.data[1999].content = 0
    assert one.digest() != other.digest()


class Tags(paxos.Replicated):
    counts: defaultdict[str, int]

    def __init__(self) -> None:
        self.counts = defaultdict(int)

    @paxos.command
    def add(self, text: str) -> None:
        for word in set(text.split()):
            self.counts[word] += 1


@pytest.mark.proof
def test_check_determinism_finds_the_order_of_a_defaultdict() -> None:
    with pytest.raises(AssertionError, match="digest"):
        check_determinism(Tags, [Tags.add("a b c d e f g h i j k l")])
