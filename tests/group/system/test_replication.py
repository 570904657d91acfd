"""The differences between the two ways of replication: a group of bytes applies values, and a typed group applies write sets."""

import math
from typing import Any

import pytest

import paxos
from paxos.group.system.answers import AnswerCode
from paxos.group.system.machines import Machines
from paxos.group.system.records import RECEIPT, WRITE_SETS_ID, GiveBack
from paxos.group.system.results import OtherResults
from paxos.group.system.skip_list import SkipList
from paxos.machine._checksums import Tally


class InMemory(paxos.StateMachine):
    def apply(self, instance: int, value: bytes) -> bytes:
        return value


class OnDisk(InMemory):
    def last_applied(self) -> int:
        return -1


class WithoutTable(paxos.Replicated):
    total: int = 0

    @paxos.command
    def add(self) -> None:
        self.total += 1


class WithTable(WithoutTable):
    time_limit = 30.0
    rows: paxos.Table[int, int]


class Unlimited(WithoutTable):
    time_limit = None


def machines_of(*classes: type[Any]) -> Machines:
    by_id = {id_: cls() for id_, cls in enumerate(classes)}
    return Machines(by_id, dict.fromkeys(by_id, -1), SkipList())


@pytest.mark.parametrize("classes", [(InMemory, OnDisk), (WithoutTable, WithTable)])
def test_only_a_state_on_disk_or_in_tables_counts_as_large(classes: tuple[type, ...]) -> None:
    assert machines_of(*classes).large() == {1}


@pytest.mark.parametrize(
    ("classes", "seconds"),
    [((InMemory,), 0), ((WithoutTable,), 10), ((WithoutTable, WithTable), 30), ((WithTable, Unlimited), math.inf)],
)
def test_a_group_has_the_longest_time_limit_of_its_classes(classes: tuple[type, ...], seconds: float) -> None:
    assert machines_of(*classes).replication.time_limit == seconds


def test_a_group_of_bytes_ignores_requests_that_were_given_back_but_not_a_write_set() -> None:
    given_back = [GiveBack(1).encode(), RECEIPT]
    assert machines_of(InMemory).apply(0, [(WRITE_SETS_ID, given_back)]) == [[AnswerCode.FENCED] * 2]
    with pytest.raises(paxos.ConfigError, match="which this node does not have"):
        machines_of(InMemory).apply(0, [(WRITE_SETS_ID, [*given_back, b"rows"])])


@pytest.mark.parametrize("cls", [InMemory, WithTable])
@pytest.mark.parametrize("own", [False, True])
def test_only_a_node_that_differs_from_its_own_past_is_told_to_delete_its_checksums(cls: type, own: bool) -> None:
    text = str(machines_of(cls).replication.explain_divergence(OtherResults("the results", 7, own=own), 0))
    assert ("shutdown_checksums" in text, "not those of the majority" in text) == (own, not own)


@pytest.mark.parametrize(("cls", "counts"), [(InMemory, True), (WithTable, False)])
def test_the_answers_of_a_typed_group_do_not_enter_the_checksum_of_its_rows(cls: type, counts: bool) -> None:
    """Nodes with different releases of the library compare this checksum."""
    tally = Tally(True)
    machines_of(cls).replication.add_results(tally, 0, 0, [b"answer"])
    assert (tally.total != Tally(True).total) == counts


@pytest.mark.parametrize(("cls", "waits"), [(InMemory, False), (WithTable, True)])
def test_reads_of_a_typed_group_wait_during_a_restore(cls: type, waits: bool) -> None:
    replication = machines_of(cls).replication
    replication.reads_wait = False
    replication.begin_restore()
    assert replication.reads_wait == waits
