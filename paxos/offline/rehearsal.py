"""Tries new code on the checkpoints and the log of a stopped node, before a cluster gets this code. It changes no directory."""

from __future__ import annotations

import time
from collections.abc import Iterable
from dataclasses import dataclass, field

from paxos.checkpoints.checkpoint import Manifest
from paxos.errors import DamagedState, PaxosError, StorageError, UnknownVersion
from paxos.machine.statemachine import RESERVED, StateMachineFactory
from paxos.node.tails import Tails
from paxos.offline.log import StoppedNode
from paxos.offline.replay import Replica, StoredGroup, replica
from paxos.system.answers import Runs
from paxos.system.records import BATCHES, CALLS, SYSTEM, Check, JoinParts, decode
from paxos.system.results import OtherResults

__all__ = ["Difference", "Rehearsal", "Rehearser", "Upgrade"]


@dataclass(frozen=True, slots=True)
class Difference:
    """The first range of instances with another checksum. The log says nothing about single instances of a range."""

    what: str
    """``results``, or ``state`` for the sample of the state after the range."""
    first: int
    last: int
    with_values: int
    """The number of replayed instances in the range that have values for the state machines."""
    checkpoint: int | None
    """The checkpoint at which the replay began. None: it began with a new object."""


@dataclass(frozen=True, slots=True)
class Upgrade:
    """The conversion of the state from the version in force to the newest one of the code."""

    old: int
    new: int
    seconds: float


@dataclass(slots=True)
class Rehearsal:
    """What the new code has done in one group."""

    group: str
    replayed: int = 0
    """The number of instances with values for the state machines."""
    compared: int = 0
    """The number of those whose results have the recorded checksum."""
    samples: int = 0
    """The number of samples of the state that have the recorded checksum."""
    other_revisions: list[int] = field(default_factory=list)
    """The other values of results_revision in the log. Their checksums were not compared."""
    difference: Difference | None = None
    upgrade: Upgrade | None = None
    problem: str | None = None
    """Why a node with this code would stop, or not start."""


class _Replay:
    """One replay from a checkpoint to the end of the log. It notes what it has compared."""

    def __init__(self, copy: Replica, report: Rehearsal, start: Manifest | None) -> None:
        self._copy, self._report = copy, report
        self._checkpoint = None if start is None else start.instance
        self._open: list[int] = []  # the instances with values that no checksum has covered yet
        self._replayed = self._compared = 0
        self._samples: set[tuple[int, int, int]] = set()

    def run(self, instances: Iterable[tuple[int, Runs]], tail: Check | None) -> None:
        copy, report = self._copy, self._report
        try:
            self._compare_tail(tail)
            for instance, runs in instances:
                records = [decode(value) for id_, values in runs if id_ == SYSTEM for value in values]
                for record in records:
                    if isinstance(record, Check) and record.first == copy.state.results.first != instance:
                        self._compare(record)
                copy.apply(instance, runs)
                wrapped = any(isinstance(record, (*BATCHES, JoinParts)) for record in records)
                if wrapped or any(id_ < RESERVED or id_ == CALLS for id_, _ in runs):
                    self._replayed += 1
                    self._open.append(instance)
                self._compare_tail(tail)
        finally:  # a later replay of the same group covers a part of the same instances
            report.replayed = max(report.replayed, self._replayed)
            report.compared = max(report.compared, self._compared)
            report.samples = max(report.samples, len(self._samples))

    def _compare_tail(self, tail: Check | None) -> None:
        if tail is not None and tail.checksums[-1].end == self._copy.next:
            self._compare(tail)

    def _compare(self, check: Check) -> None:
        """A node only needs to know whether a checksum differs. A rehearsal must also know whether there was one."""
        state, report = self._copy.state, self._report
        if check.revision != state.results.revision:
            report.other_revisions = sorted({*report.other_revisions, check.revision})
            return
        own = {each.key: each for each in state.own_check(self._copy.next, check.samples).checksums}
        for theirs in check.checksums:
            mine = own.get(theirs.key, theirs.unknown())
            inside = sum(mine.first <= each < mine.end for each in self._open)
            for what, pair in (("results", (mine.results, theirs.results)), ("state", (mine.state, theirs.state))):
                if None in pair:
                    continue
                if pair[0] != pair[1]:
                    report.difference = Difference(what, mine.first, mine.end - 1, inside, self._checkpoint)
                    state.compare(self._copy.next, check)  # raises the error of a node
                if what == "state":
                    self._samples.add(mine.key)
                else:
                    self._compared += inside
            if None not in (mine.results, theirs.results):
                self._open = [each for each in self._open if each >= mine.end]


class Rehearser:
    """Rehearses groups of ``node`` with the state machines of ``factory``, and the option results_revision. Not thread-safe."""

    def __init__(self, node: StoppedNode, factory: StateMachineFactory, revision: int = 0) -> None:
        self._factory, self._revision = factory, revision
        files = node.checkpoint_files()
        self._tails = None if files is None else Tails(files, node.system().incarnation)

    def rehearse(self, stored: StoredGroup) -> Rehearsal:
        """Replays a group, and converts its state. Raises StorageError if the directory is at fault, and not the code."""
        report = Rehearsal(stored.name)
        starts: list[Manifest | None] = [each for each in stored.checkpoints if each.instance >= stored.first]
        if stored.first == 0 or not starts:
            starts.append(None)
        try:
            # The oldest start gives the most results to compare. But a node begins with the newest one.
            for start in starts[:0:-1]:
                try:
                    self._replay(stored, start, report, upgrade=False)
                    break
                except UnknownVersion:  # code may drop the versions before the newest checkpoint
                    continue
            self._replay(stored, starts[0], report, upgrade=True)
        except OtherResults as error:
            report.problem = f"{error.what} differ from those that the old code has computed"
        except PaxosError as error:
            if isinstance(error, StorageError) and not isinstance(error, DamagedState):
                raise
            report.problem = str(error)
        return report

    def _replay(self, stored: StoredGroup, start: Manifest | None, report: Rehearsal, *, upgrade: bool) -> None:
        with replica(self._factory, stored.row, stored.schemas, stored.skips, self._revision) as copy:
            if start is not None:
                copy.restore(stored.store, start)
            tail = None if self._tails is None else self._tails.of(stored.id)
            _Replay(copy, report, start).run(stored.instances(copy.next), tail)
            agreed = copy.state.agreed
            agreed.check_restored(())  # without a value after it, a schema that differs has raised no error yet
            if upgrade and agreed.in_force < agreed.known[1]:
                old, begun = agreed.in_force, time.perf_counter()
                copy.upgrade()
                report.upgrade = Upgrade(old, agreed.in_force, time.perf_counter() - begun)
