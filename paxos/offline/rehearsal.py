"""Tests new code against the checkpoints and the log of a group, before that code is deployed. Changes no directory.

The log of a typed group has no calls. So its rehearsal applies the write sets, and validates the class as a starting node does.

``paxos inspect state`` uses the same replay, because other code would show a state that no node has had.

A *typed* group runs a ``Replicated`` class, and a *write set* has the rows that its calls have changed. Any other group runs a
*state machine of bytes*. Its log has the commands, and ``Check`` records with checksums of the results and *digests* of the
state. Its rehearsal replays the commands, and compares with these. The *revision* is the option results_revision: checksums of
another revision are not compared. The *switch* is the upgrade to the newest version of the code.
"""

import time
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field

from paxos.errors import CorruptState, PaxosError, StateMachineFailed, StorageError, UnknownVersion
from paxos.group.checkpoints.checkpoint_store import CheckpointStore, Manifest
from paxos.group.checkpoints.snapshot import has_checkpoints
from paxos.group.system.answers import Runs
from paxos.group.system.recorded_schemas import NO_SCHEMAS, RecordedSchemas, other_machines
from paxos.group.system.records import BATCHES, CALLS_ID, SYSTEM_ID, WRITE_SETS_ID, Check, JoinParts, decode
from paxos.group.system.results import OtherResults as OtherResults
from paxos.machine.statemachine import FIRST_RESERVED_ID, StateMachineFactory
from paxos.offline.replay import GroupSource, OfflineReplica, machines_of, replica, scratch_files
from paxos.typed.releases.data_drops import DataDrops
from paxos.typed.releases.fitting import after_drops, check_fit
from paxos.typed.releases.schema import Schema, schema_of


@dataclass(frozen=True, slots=True)
class Difference:
    """The first range of instances whose checksum differs from the recorded one. The log has no checksum per instance."""

    what: str
    """``results``, or ``state`` for the digest of the state after the range."""
    first: int
    last: int
    with_values: int
    """The number of replayed instances in the range that have values for the state machines."""
    checkpoint: int | None
    """The checkpoint at which the replay began. None: it began with a new object."""


@dataclass(frozen=True, slots=True)
class Upgrade:
    """The switch of a state machine of bytes from the version in force to its newest one."""

    old: int
    new: int
    seconds: float


@dataclass(slots=True)
class Rehearsal:
    """The result of the rehearsal of one group."""

    group: str
    is_typed: bool = False
    """Whether the log has write sets. Their replay runs no code, so it says nothing about the new code."""
    kind: str = ""
    replayed: int = 0
    """The number of instances with values for the state machines."""
    compared: int = 0
    """The number of instances whose results match the recorded checksum."""
    newest: int = 0
    """The number of instances with values after the last range that has a checksum."""
    digests: int = 0
    """The number of digests of the state that match the recorded checksum."""
    other_revisions: list[int] = field(default_factory=list)
    """The other values of results_revision in the log. Their checksums were not compared."""
    difference: Difference | None = None
    upgrade: Upgrade | None = None
    is_new_class: bool = False
    """Whether the cluster has not recorded this typed class."""
    seconds: float = 0.0
    """The time that it took to check the rows and to fill the indexes of a typed class."""
    warnings: list[str] = field(default_factory=list)
    """A node would log these, or raise them as an alarm."""
    problem: str | None = None
    """Why a node with this code would stop, or not start."""

    @property
    def has_group(self) -> bool:
        """False if only the class of a kind was validated."""
        return bool(self.group) or not self.kind


class _Replay:
    """One replay from a checkpoint to the end of the log. It records its comparisons in the report."""

    def __init__(self, copy: OfflineReplica, report: Rehearsal, start: Manifest | None) -> None:
        self._copy, self._report = copy, report
        self._checkpoint = None if start is None else start.instance
        self._unchecked: list[int] = []  # the instances with values that no checksum has covered yet
        self._replayed = self._compared = self._recorded_end = 0
        self._digests: set[tuple[int, int, int]] = set()

    def run(self, instances: Iterable[tuple[int, Runs]], tail: Check | None) -> None:
        copy, report = self._copy, self._report
        try:
            self._compare_tail(tail)
            for instance, runs in instances:
                records = [decode(value) for id_, values in runs if id_ == SYSTEM_ID for value in values]
                for record in records:
                    if isinstance(record, Check):
                        range_start = copy.state.results.first  # of the instances that this replica has not yet checked
                        if record.first == range_start and range_start != instance:
                            self._compare(record)
                copy.apply(instance, runs)
                wrapped = any(isinstance(record, (*BATCHES, JoinParts)) for record in records)
                if wrapped or any(id_ < FIRST_RESERVED_ID or id_ in (CALLS_ID, WRITE_SETS_ID) for id_, _ in runs):
                    self._replayed += 1
                    self._unchecked.append(instance)
                self._compare_tail(tail)
        finally:  # take the maximum, not the sum, because the replays of one group overlap
            report.replayed = max(report.replayed, self._replayed)
            report.compared = max(report.compared, self._compared)
            report.newest = sum(each >= self._recorded_end for each in self._unchecked)
            report.digests = max(report.digests, len(self._digests))

    def _compare_tail(self, tail: Check | None) -> None:
        """Compares with the checksums that the node stored for its last instances, when the replay reaches their end."""
        if tail is not None and tail.checksums[-1].end == self._copy.next:
            self._compare(tail)

    def _compare(self, check: Check) -> None:
        """Compares checksums as a node does, but also counts the instances and digests that had a checksum to compare."""
        state, report = self._copy.state, self._report
        self._recorded_end = max([self._recorded_end, *(each.end for each in check.checksums)])
        if check.revision != state.results.revision:
            report.other_revisions = sorted({*report.other_revisions, check.revision})
            return
        own = {each.key: each for each in state.own_check(self._copy.next, check.scope).checksums}
        for theirs in check.checksums:
            mine = own.get(theirs.key, theirs.unknown())
            inside = sum(mine.first <= each < mine.end for each in self._unchecked)
            for what, pair in (("results", (mine.results, theirs.results)), ("state", (mine.state, theirs.state))):
                if None in pair:
                    continue
                if pair[0] != pair[1]:
                    report.difference = Difference(what, mine.first, mine.end - 1, inside, self._checkpoint)
                    state.compare(self._copy.next, check)  # raises the error that a node would raise
                if what == "state":
                    self._digests.add(mine.key)
                else:
                    self._compared += inside
            if None not in (mine.results, theirs.results):
                self._unchecked = [each for each in self._unchecked if each >= mine.end]


class _Digest:
    """A digest of a state. Nodes stop if their digests differ (rule 19)."""

    def __init__(self, copy: OfflineReplica) -> None:
        self._scope = copy.state.results.scope()
        self._checksum = copy.state.checksums(copy.next, self._scope).state

    def expect_in(self, copy: OfflineReplica, otherwise: str) -> None:
        found = copy.state.checksums(copy.next, self._scope).state
        if None not in (found, self._checksum) and found != self._checksum:
            raise StateMachineFailed(otherwise)


@contextmanager
def _replay(
    source: GroupSource,
    factory: StateMachineFactory,
    revision: int | None,
    start: Manifest | None,
    end: int | None,
    report: Rehearsal,
) -> Iterator[OfflineReplica]:
    with replica(factory, source, revision) as copy:
        if start is not None:
            copy.restore(source.store, start)

        def instances() -> Iterator[tuple[int, Runs]]:
            for each in source.instances(copy.next) if copy.next != end else ():
                if each[0] != copy.next:
                    return
                yield each
                if copy.next == end:
                    return

        try:
            _Replay(copy, report, start).run(instances(), source.tail)
        except OtherResults as error:
            if not copy.state.agreed.typed_ids():
                raise
            raise StorageError(
                f"{error.what} differ from those at the nodes. None of your code has run, so the checkpoint probably comes "
                "from a node with wrong rows. Use another node, or another backup"
            ) from error
        if copy.next < (source.end if end is None else min(end, source.end)):
            raise StorageError(
                f"the node has deleted instance {copy.next} from its log meanwhile. Try again, or read a backup"
            )
        yield copy


def replayed(
    source: GroupSource, factory: StateMachineFactory, revision: int | None, end: int | None, report: Rehearsal
) -> AbstractContextManager[OfflineReplica]:
    """Yields the state after the instances below ``end`` (None: all instances). Records the comparisons in ``report``.

    ``revision`` is the option results_revision; None compares nothing. Raises OtherResults, and the errors of :func:`replica`.
    """
    start = next((each for each in source.checkpoints if end is None or each.instance <= end), None)
    return _replay(source, factory, revision, start, end, report)


def rehearse(source: GroupSource, factory: StateMachineFactory, revision: int = 0) -> Rehearsal:
    """Replays a group, and tries the new code on it. Raises StorageError if the directory is at fault, and not the code."""
    report = Rehearsal(source.name, source.is_typed, source.kind)
    try:
        if source.is_typed:
            _rehearse_schema(source, factory, revision, report)
        else:
            _rehearse_bytes(source, factory, revision, report)
    except OtherResults as error:
        report.problem = f"{error.what} differ from those that the old code has computed"
    except PaxosError as error:
        if isinstance(error, StorageError) and not isinstance(error, CorruptState):
            raise
        report.problem = str(error)
    return report


def rehearse_kind(kind: str, known: RecordedSchemas, factory: StateMachineFactory) -> Rehearsal:
    """Validates the class of a typed kind without any rows. A node does so even if it holds no group of that kind."""
    report = Rehearsal("", is_typed=True, kind=kind)
    try:
        _validated_schema(known, factory, report)
    except PaxosError as error:
        report.problem = str(error)
    return report


def _validated_schema(known: RecordedSchemas, factory: StateMachineFactory, report: Rehearsal) -> Schema:
    own = schema_of(machines_of(factory))
    if refusal := other_machines(report.kind, known, () if own is None else own.machines):
        raise refusal
    assert own is not None
    report.is_new_class = not known.number(own.checksum)
    if report.is_new_class:
        report.warnings += own.validate(report.kind, known)
    return own


def _rehearse_schema(source: GroupSource, factory: StateMachineFactory, revision: int, report: Rehearsal) -> None:
    known = source.classes[source.kind]
    if drops := [each for each in source.ordered.get(source.kind, NO_SCHEMAS).drops if not known.has_drop(each)]:
        known = known.with_drops(DataDrops.record_for(source.kind, known, drops))
    own = _validated_schema(known, factory, report)
    with replayed(source, source.without_code(), revision, None, report) as copy:
        begun = time.perf_counter()
        states = after_drops(copy.stored_states(), known.drops, 0 if source.row is None else source.row.id)
        report.warnings += check_fit(states, own, known, copy.state.agreed.schemas_seen)
        report.seconds = time.perf_counter() - begun


def _rehearse_bytes(source: GroupSource, factory: StateMachineFactory, revision: int, report: Rehearsal) -> None:
    starts: list[Manifest | None] = [each for each in source.checkpoints if each.instance >= source.first]
    if source.first == 0 or not starts:
        starts.append(None)
    # Replay from the oldest usable start, which gives the most results to compare. Then use the newest, as a node does.
    for start in reversed(starts[1:]):
        try:
            with _replay(source, factory, revision, start, None, report):
                break
        except UnknownVersion:  # the code need not know the versions before the newest checkpoint
            continue
    _simulate_rollout(source, factory, revision, starts[0], report)


def _simulate_rollout(
    source: GroupSource, factory: StateMachineFactory, revision: int, start: Manifest | None, report: Rehearsal
) -> None:
    """Simulates a node's steps after the rollout: a replay, checkpoints, the switch, and restarts."""
    with scratch_files() as files:
        store = CheckpointStore(files)
        saved: list[tuple[Manifest, _Digest]] = []  # before the switch, and after it

        def save(copy: OfflineReplica) -> None:
            if copy.next and has_checkpoints(copy.machines):
                saved.append((copy.checkpoint(store), _Digest(copy)))

        with _replay(source, factory, revision, start, None, report) as copy:
            save(copy)
            if (agreed := copy.state.agreed).in_force < agreed.known[1]:
                old, begun = agreed.in_force, time.perf_counter()
                copy.upgrade()
                report.upgrade = Upgrade(old, agreed.in_force, time.perf_counter() - begun)
                save(copy)
        for manifest, digest in saved:
            with replica(factory, source, revision) as again:
                again.restore(store, manifest, "its own checkpoint")
                digest.expect_in(
                    again, "a checkpoint of the new code gives back another state. Check how it is restored"
                )
