"""The checksums of results, and the records that compare them, without a cluster (rule 19)."""

import enum
import io
from collections import OrderedDict
from decimal import Decimal
from typing import Any

import pytest

from failing import Sum
from paxos.group.system.machines import Machines
from paxos.group.system.records import NO_STATE, SYSTEM_ID, Check
from paxos.group.system.results import OtherResults, Results
from paxos.group.system.skip_list import SkipList, ValueId
from paxos.machine._checksums import Tally, checksum_of

DIFFERENT: list[object] = [
    None, True, False, 0, 1, -1, 1 << 70, -1 << 70, 10**5000, 1.0, 0.0, -0.0, float("nan"), Decimal(1), Decimal("1.0"), b"", b"1",
    b"1\0", b"12345678", b"123456789", "", "1", "\ud800", "\0\1", "\u0100", (), (1,), ((1,),), (1, 2), (2, 1), ("a", "b"),
    ("ab",), (None,), set(), {1}, {1, 2}, {}, {1: 2}, {2: 1}, {1: 2, 3: 4}, {1: 4, 3: 2}, ValueError(), KeyError(), object(),
]  # fmt: skip


def total(*results: object, instance: int = 0) -> int:
    tally = Tally(True)
    tally.add(instance, 0, list(results))
    return tally.total


def test_different_results_have_different_checksums() -> None:
    assert len({total(result) for result in DIFFERENT}) == len(DIFFERENT)
    assert len({total(1, 2), total(2, 1), total(1, 2, instance=1), total(object(), 2), total(object(), 3)}) == 5


def test_the_checksums_are_a_part_of_the_format() -> None:
    assert (checksum_of(DIFFERENT), total(*DIFFERENT)) == (2737235315, 3144320142)


class Hostile(list[int]):
    def __iter__(self) -> Any:
        raise AssertionError

    def __len__(self) -> int:
        raise AssertionError


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (b"ab", bytearray(b"ab")),
        ([1], (1,)),
        (Hostile([1]), [1]),
        ({0, 8}, frozenset([8, 0])),
        ({1: 2, 3: 4}, OrderedDict([(3, 4), (1, 2)])),
        (float("nan"), -float("nan")),
        (enum.IntEnum("Colour", "RED")(1), 1),
        (ValueError("at 0x10"), ValueError("at 0x20")),
        (object(), Sum()),
    ],
    ids=lambda each: type(each).__name__,
)
def test_what_may_differ_between_correct_nodes_does_not_count(one: object, other: object) -> None:
    assert total(one) == total(other)


def test_a_result_that_contains_itself_takes_little_time() -> None:
    endless: list[object] = []
    endless += [endless] * 3
    assert total(endless) != total([])


class Digested(Sum):
    def digest(self) -> int:
        return self.total


SCOPE = Results({0: Digested()}).scope()


def copy(machine: Sum, revision: int | None = 0, skips: SkipList | None = None, last: int = -1) -> Machines:
    return Machines({0: machine}, {0: last}, skips or SkipList(), Results({0: machine}, revision))


def run(machines: Machines, first: int, *values: bytes | Check) -> None:
    for instance, value in enumerate(values, first):
        machines.apply(instance, [(SYSTEM_ID, [value.encode()]) if isinstance(value, Check) else (0, [value])])


def recorded(*values: bytes) -> Check:
    """Returns the record that an idle group writes after these values."""
    run(machines := copy(Digested()), 0, *values)
    return machines.own_check(len(values), SCOPE)


def test_a_record_names_the_range_and_what_differs() -> None:
    record = recorded(b"1", b"2")
    run(same := copy(Digested()), 0, b"1", b"2", record)
    assert not same.results.unrecorded
    with pytest.raises(OtherResults, match="the results of instances 0 to 1"):
        run(copy(Digested()), 0, b"2", b"1", record)
    run(changed := copy(machine := Digested()), 0, b"1", b"2")
    machine.total += 1
    with pytest.raises(OtherResults, match="the state after instances 0 to 1"):
        run(changed, 2, record)


@pytest.mark.parametrize("cut", [1, 2, 3])
def test_the_checksums_of_a_busy_group_survive_a_checkpoint(cut: int) -> None:
    def restored(second: bytes) -> Machines:
        log: list[bytes | Check] = [b"1", second, Check(0, 0, NO_STATE, [])]
        run(old := copy(before := Sum()), 0, *log[:cut])
        old.system.snapshot(file := io.BytesIO())
        new = copy(after := Sum())
        new.system.restore(io.BytesIO(file.getvalue()))
        after.total = before.total
        run(new, cut, *log[cut:])
        return new

    right = restored(b"2")
    record = Check(2, 0, NO_STATE, right.results.computed())
    run(right, 3, record)
    with pytest.raises(OtherResults):
        run(restored(b"3"), 3, record)


@pytest.mark.parametrize("digested", [False, True])
def test_only_the_digest_of_a_range_with_values_confirms_a_state(digested: bool) -> None:
    """Rule 75. The first record closes the range. The second one has its checksums, and itself closes no values."""
    run(machines := copy(Digested()), 0, b"1", Check(0, 0, SCOPE * digested, []))
    run(machines, 2, Check(1, 0, SCOPE * (not digested), machines.results.computed()))
    assert machines.results.confirms(1) == digested


def test_a_repeated_record_does_not_end_another_range() -> None:
    first = Check(0, 0, NO_STATE, [])
    run(machines := copy(Sum()), 0, b"1", first, b"2", first)
    assert [each.key[:2] for each in machines.results.computed()] == [(0, 1)]


def test_a_skip_voids_the_checksums_up_to_its_record() -> None:
    skips = SkipList()
    skips.add(ValueId(1, 0, "00000000"), 5)
    run(applied := copy(Digested()), 0, b"1", b"2", early := recorded(b"1", b"2"), b"3")
    run(skipped := copy(Digested(), skips=skips), 0, b"1", b"2", early, b"3", applied.own_check(4, SCOPE))
    run(skipped, 5, b"4", Check(4, 0, NO_STATE, []), b"5")
    assert None not in skipped.checksums(8, SCOPE)


def test_a_state_machine_is_not_compared_where_it_has_stored_the_instances() -> None:
    machine = Digested()
    machine.total = 6
    run(stored := copy(machine, last=3), 0, b"1", b"2", recorded(b"1", b"2"), b"3")
    assert stored.checksums(4, SCOPE).state is not None


@pytest.mark.parametrize("revision", [1, None])
def test_checksums_of_another_revision_are_not_compared(revision: int | None) -> None:
    run(other := copy(Digested(), revision), 0, b"2", b"2", recorded(b"1", b"2"), b"3")
    other.system.snapshot(file := io.BytesIO())
    (new := copy(Sum())).system.restore(io.BytesIO(file.getvalue()))
    assert new.checksums(4, NO_STATE).results is None


def test_a_digest_that_raises_stops_nobody(caplog: pytest.LogCaptureFixture) -> None:
    class Broken(Digested):
        def digest(self) -> int:
            raise KeyError

    run(copy(Broken()), 0, b"1", recorded(b"1"))
    assert "the state of Broken is not compared" in caplog.text


def test_a_release_that_adds_a_digest_accuses_nobody() -> None:
    old, new = Results({0: Digested(), 1: Sum()}), Results({0: Digested(), 1: Digested()})
    for leader, follower in (old, new), (new, old):
        own, other = (each.until(1, leader.scope(), True) for each in (leader, follower))
        assert own.state is not None
        assert other == own._replace(state=None)
