"""A state machine that raises: the value that caused it is found, whatever else its instance holds."""

from collections.abc import Callable, Sequence
from typing import Any

import pytest

import paxos
from paxos.group.system.machines import Machines
from paxos.group.system.records import SYSTEM_ID, KeyedCalls
from paxos.group.system.skip_list import SkipList, ValueId
from paxos.native.protocol._codec import checksum

POISON = b"poison"


def check(value: bytes) -> bytes:
    if value == POISON:
        raise ValueError(value)
    return value


class One(paxos.StateMachine):
    def apply(self, instance: int, value: bytes) -> bytes:
        return check(value)


class Batches(paxos.StateMachine):
    """Takes the values in its own way."""

    def __init__(self, take: Callable[[Sequence[bytes]], object]) -> None:
        self.take = take

    def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
        self.take(values)
        return list(values)


def failure(machine: paxos.StateMachine, runs: Any, before: Any = ()) -> ValueId | None:
    applier = Machines({0: machine, 5: One()}, {0: -1, 5: -1}, SkipList())
    if before:
        applier.apply(0, before)
    with pytest.raises(ValueError):  # noqa: PT011
        applier.apply(7, runs)
    return applier.failed


def test_the_failing_value_is_found_among_others_in_its_instance() -> None:
    runs = [(0, [b"a", b"b"]), (5, [b"c"]), (0, [b"d", POISON, b"e"])]
    assert failure(One(), runs) == ValueId(7, 4, f"{checksum(POISON):08x}")
    assert failure(One(), [(5, [b"a", POISON, POISON])]) == ValueId(7, 1, f"{checksum(POISON):08x}")


def test_the_failing_value_is_found_among_values_with_keys() -> None:
    taken, bad = (KeyedCalls(0, 0, 0, 1, 9, 0, key * 32 + v).encode() for key, v in ((b"a", b"a"), (b"b", POISON)))
    runs = [(0, [b"a"]), (SYSTEM_ID, [taken, b"?", taken, bad]), (0, [b"b"])]
    assert failure(One(), runs) == ValueId(7, 4, f"{checksum(bad):08x}")


@pytest.mark.parametrize(
    ("take", "place"),
    [
        (lambda values: [check(value) for _, value in enumerate(values)], 2),
        (lambda values: list(map(check, values)), 2),
        (lambda values: [check(values[i]) for i in range(len(values))], None),
        (lambda values: check(max(list(values))), None),
    ],
    ids=["enumerate", "map", "by index", "all first"],
)
def test_the_failing_value_of_a_batch_is_named_only_if_it_is_known(take: Any, place: int | None) -> None:
    failed = failure(Batches(take), [(0, [b"a", b"b", POISON, b"c"])])
    assert (failed and failed.index) == place


def test_the_only_value_of_a_batch_is_the_failing_one() -> None:
    failed = failure(Batches(lambda values: check(values[0])), [(0, [POISON])])
    assert failed is not None
    assert failed.index == 0


def test_a_failure_without_values_names_no_value() -> None:
    def take(values: Sequence[bytes]) -> None:
        raise ValueError

    assert failure(Batches(take), []) is None


def test_a_state_machine_without_content_gets_its_values() -> None:
    """An empty state machine counts as false if it has a length. The node must find it all the same."""

    class Sized(One):
        def __len__(self) -> int:
            return 0

    assert Machines({0: Sized()}, {0: -1}, SkipList()).apply(0, [(0, [b"a"])]) == [[b"a"]]
