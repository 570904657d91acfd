"""Applies the values of an instance to the state machines. If a state machine fails, finds the value that caused it.

Nodes and mirrors use the same code, so that both get the same state.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping, MutableMapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from paxos.errors import ConfigError, StateMachineFailed, StorageError
from paxos.group.system.agreed import is_stamp
from paxos.group.system.answers import DONE, AnswerCode, Runs, Step
from paxos.group.system.failed_calls import OtherOutcome, comparisons_in
from paxos.group.system.group_table import GroupTable
from paxos.group.system.records import CALLS_ID, SKIPS_ID, SYSTEM_ID, Check, Checksums, Scope, Skip
from paxos.group.system.results import Results
from paxos.group.system.skip_list import SkipList, ValueId, record_in, value_of
from paxos.group.system.storage import Storage
from paxos.group.system.system_machine import SystemMachine
from paxos.machine.failed_calls import CallUndone, Decided, Unlimited
from paxos.machine.outcomes import refused
from paxos.machine.statemachine import StateMachine, stores_state, unwrapped
from paxos.machine.tables.stored import tables_in
from paxos.machine.topics import Unfit
from paxos.native.engine._running import TIMER, VALUE, TrackedValues
from paxos.native.protocol._codec import checksum

#: Stands for the outcome of a skipped command until its batch has ended.
_SKIPPED: Final = refused("was skipped")


class ValueHeld(StateMachineFailed):
    """An instance was not begun, because this node must not run one of its values yet."""


@dataclass(slots=True)
class Begun:
    """An instance whose timestamp and records are applied, but whose values are not. ``total`` is the checksum before it."""

    runs: Runs
    step: Step
    total: int
    #: The results of the state machines that have finished.
    results: dict[int, Sequence[object]] = field(default_factory=dict)
    #: The outcomes of the next state machine, up to the call that was undone.
    outcomes: list[bytes] = field(default_factory=list)

    def find(self, machine: int, index: int, among: range) -> int | None:
        """Converts the index of a value in the instance to its index in the batch of ``machine``, if that is in ``among``."""
        at = among.start + bisect_left(among, index, key=partial(self.step.position, machine))
        return at if at in among and self.step.position(machine, at) == index else None

    def has_passed(self, index: int) -> bool:
        """Whether the value at this index of the instance has an outcome. The state machines run in the order of their ids."""
        paused = min((id_ for id_, _ in self.step.runs if id_ not in self.results), default=SKIPS_ID)
        done = {**self.results, paused: self.outcomes}
        return any(self.find(id_, index, range(len(each))) is not None for id_, each in done.items())


class Machines(Storage):
    """All state machines of a group in a node or a mirror, including the system state machine. Applies whole instances.

    ``last`` has the last instance that each state machine has applied. The state machine gets no earlier instances. Only the
    first group has a ``table`` of groups.
    """

    def __init__(
        self,
        machines: Mapping[int, StateMachine],
        last: MutableMapping[int, int],
        skips: SkipList,
        results: Results | None = None,
        table: GroupTable | None = None,
        first_epoch: int = 0,
    ) -> None:
        self._machines = machines
        #: The id of the state machine, if there is only one.
        self._only = next(iter(machines)) if len(machines) == 1 else None
        self._last = last
        #: Whether the group has typed classes. Then each start builds its whole state from a checkpoint and the log.
        self.is_typed = any([each.commands_of for each in machines.values()])
        self.system = SystemMachine(machines, last, table, results)
        #: The checksums of the results and of the state.
        self.results = self.system.results
        self.agreed = self.system.agreed
        self.running = self.agreed.typed.running
        self.agreed.context.send_events_to(self._take_event)
        #: The epoch at instance 0.
        self.first_epoch = first_epoch
        if first_epoch:
            self.agreed.raise_epoch(first_epoch)
        for id_ in self.machines:
            last.setdefault(id_, -1)
        #: The values to leave out (rule 33).
        self.skips = skips
        #: The value that a state machine could not apply. None: there is none, or it is not known.
        self.failed: ValueId | None = None
        self._failed_at: tuple[int, int] | None = None  # the same value as (state machine, index in its batch)
        #: The failed instance, if all its records were still applied to the table of groups. Otherwise None.
        self.table_at: int | None = None
        #: After CallUndone: the instance that the next :meth:`apply` continues (rule 78).
        self.begun: Begun | None = None
        #: The ids of the state machines with ``last_applied`` whose last restore has not ended (rule 56).
        self.half_restored: set[int] = set()
        self._is_ruled = False  # whether `skips` may concern the present instance

    @property
    def last(self) -> MutableMapping[int, int]:
        """The last instance that each state machine had applied at startup, or has restored from a checkpoint."""
        return self._last

    @property
    def machines(self) -> dict[int, StateMachine]:
        """The state machines by id, including the system state machine."""
        return {**self._machines, SYSTEM_ID: self.system}

    def stored(self) -> set[int]:
        """Returns the ids of the state machines that keep their state on disk."""
        return {id_ for id_, machine in self._machines.items() if stores_state(machine)}

    def large(self) -> set[int]:
        """Returns the ids of the state machines that are made for gigabytes: those on disk, and those with tables."""
        return self.stored() | {id_ for id_, machine in self._machines.items() if tables_in(unwrapped(machine))}

    def apply(self, instance: int, runs: Runs) -> list[Sequence[object]]:
        """Applies all values of an instance. Returns the results for each entry of ``runs``.

        Raises OtherResults if this execution differs from an earlier one. After CallUndone or ValueHeld, call it again with the
        same instance as soon as ``skips`` says how to go on.
        """
        if self.half_restored:
            raise StorageError(
                f"the last restore of state machine {min(self.half_restored)} has not ended, and this node has no checkpoint to "
                "repeat it. Move its files to another place, and keep them. Then start the node again: it builds the state anew"
            )
        self._is_ruled = instance <= self.skips.last or instance <= self.skips.rulings.last
        if self._is_ruled and self.begun is None and (held := self.skips.held(instance)):
            self.failed = held[0]
            raise ValueHeld(held[1])
        for record in comparisons_in(runs) if self.begun is None else ():
            try:
                self.system.failed_calls.apply(instance, record)
            except OtherOutcome:
                self.complete_table(instance, runs)
                raise
            if isinstance(record, Check):
                self.results.apply(instance, record, self._comparable(instance))
        if self._is_ruled and self.skips.voids(instance):
            self.results.void()
        results = self._apply(instance, runs)
        if self.agreed.typed.unchecked:
            self.results.void()
        if instance == self.results.tally.stop_at:
            self.results.note(instance + 1, not runs, self._comparable(instance + 1))
        return results

    def _take_event(self, id_: int, topic: bytes, data: bytes) -> None:
        if self.running.phase not in (VALUE, TIMER):
            raise Unfit(
                "comes from outside of apply() and wake(). All nodes must have the same events, so emit it there"
            )
        self._emit(id_, topic, data)

    def _emit(self, id_: int, topic: bytes, data: bytes) -> None:
        self.system.events.add(id_, topic, data)

    def _comparable(self, end: int) -> bool:
        """Returns whether all correct nodes have this state after the instances below ``end``."""
        in_force = self.agreed.typed.begun and not self.agreed.typed.waits
        return in_force and max(self._last.values()) < end and not self.skips.contains_skipped(end)

    def checksums(self, end: int, scope: Scope) -> Checksums:
        """Returns the checksums of the open range. ``end`` is the next instance."""
        return self.results.until(end, scope, self._comparable(end))

    def own_check(self, end: int, scope: Scope) -> Check:
        """Returns all checksums that are not in the log yet, to be passed to :meth:`compare` on another copy of this state."""
        self.checksums(end, scope)
        return Check(self.results.first, self.results.revision or 0, scope, self.results.computed())

    def compare(self, end: int, check: Check) -> None:
        """Raises OtherResults if this state's checksums differ from ``check``, an ``own_check`` result for the same ``end``."""
        self.results.compare(end, check, self._comparable(end), own=True)

    def contradicts(self, tail: Checksums, scope: Scope, end: int) -> str | None:
        """Returns the name of a checksum in another node's ``tail`` that differs from ours. ``end`` is the next instance."""
        return self.results.contradicts(tail, scope, end, self._comparable(tail.end) and self._comparable(end))

    def _apply(self, instance: int, runs: Runs) -> list[Sequence[object]]:
        step, agreed, total = None, self.agreed, self.results.tally.total
        done: dict[int, Sequence[object]] = {}
        values: Runs
        try:
            if (begun := self.begun) is not None:
                runs, step, total, done, values = begun.runs, begun.step, begun.total, begun.results, begun.step.runs
            else:
                agreed.begin(instance, runs)
                # A lone timestamp bypasses the system state machine. The fast path must produce the same state as this method.
                stamped = bool(runs) and runs[-1][0] == SYSTEM_ID and len(runs[-1][1]) == 1 and is_stamp(runs[-1][1][0])
                values = runs[:-1] if stamped else runs
                for id_, _ in values:
                    if id_ in (SYSTEM_ID, CALLS_ID):
                        step = self.system.unwrap(instance, runs)
                        values = step.runs
                        break
            ids = [id_ for id_, _ in values]
            agreed.check_values(ids)
            if begun is not None or self._is_ruled or instance == self.running.suspect:
                results = self._apply_runs(instance, values, done, begun or Begun(runs, step or Step.of(runs), total))
            elif ids == [self._only]:  # the usual case in a node with many groups
                results = [self._apply_one(ids[0], instance, values[0][1])]
            else:
                results = self._apply_runs(instance, values, done)
            self.begun = None
            agreed.end()
            if instance in (calls := self.system.failed_calls).raised:
                calls.locate(instance, [value for _, run in runs for value in run], (step or Step.of(runs)).position)
            results = results if step is None else step.wrap(results, self._machines)
            return [*results, [DONE]] if len(results) < len(runs) else results
        except BaseException as error:
            if self._failed_at is not None:
                index = (step or Step.of(runs)).position(*self._failed_at)
                self.blame(instance, index, [value for _, values in runs for value in values][index])
            if isinstance(error, CallUndone):
                self.keep_begun(Begun(runs, step or Step.of(values), total, done, error.outcomes))
            else:
                self.results.note_failure(instance, total)
                self.complete_table(instance, runs if step is None else ())
            raise

    def keep_begun(self, begun: Begun | None) -> None:
        """Sets ``begun``."""
        self.begun = begun

    def complete_table(self, instance: int, runs: Runs) -> None:
        """Call this after an instance has failed, with the ``runs`` whose records were not applied. Sets ``table_at``."""
        if self.system.table is not None and not self.system.torn:
            self.system.apply_cluster_records(instance, runs)
            self.table_at = None if self.system.torn else instance

    def blame(self, instance: int, index: int, value: bytes) -> None:
        """Notes the value that a state machine could not apply."""
        self.failed = ValueId(instance, index, f"{checksum(value):08x}")

    def blame_raised(self, instance: int, applied: int) -> tuple[str, Exception]:
        """Treats the first failed call of an instance as a value that could not be applied. Returns its text and exception."""
        raised = self.system.failed_calls.raised[instance]
        self.failed = raised.value
        if self.table_at is None:
            self.complete_table(applied, ())
        return next(iter(raised.errors.items()))

    def forget_failure(self) -> None:
        """Call this before the group applies values again."""
        self.failed = self._failed_at = self.table_at = None

    def _apply_runs(
        self, instance: int, runs: Runs, results: dict[int, Sequence[object]], ruled: Begun | None = None
    ) -> list[Sequence[object]]:
        """Calls ``apply_batch`` of each state machine without ``results``. Returns the results for each entry of ``runs``."""
        values: dict[int, list[bytes]] = {id_: [] for id_ in sorted(self._machines)}  # events are emitted in id order
        spans = []
        for id_, run in runs:
            if id_ not in values and id_ != SKIPS_ID:
                raise ConfigError(
                    f"instance {instance} has values for state machine {id_}, which this node does not have"
                )
            batch = values.setdefault(id_, [])
            spans.append((id_, len(batch), len(run)))
            batch += run
        records = values.pop(SKIPS_ID, [])
        for record in map(record_in, records):
            if isinstance(record, Skip):
                self.system.skipped.setdefault(value_of(record), instance)
        apply = self._apply_one if ruled is None else partial(self._apply_ruled, ruled)
        for id_, batch in values.items():
            if id_ not in results:
                results[id_] = apply(id_, instance, batch)
        results[SKIPS_ID] = [None] * len(records)
        return [results[id_][start : start + count] for id_, start, count in spans]

    def _apply_ruled(self, begun: Begun, id_: int, instance: int, values: list[bytes]) -> Sequence[object]:
        """Like ``_apply_one``, but follows ``skips``. The result of a skipped value is FENCED."""
        skips, outcomes, begun.outcomes = self.skips, begun.outcomes, []
        rest = range(len(outcomes), len(values))
        first = begun.step.position(id_, rest.start) if rest else 0
        ruled = {
            at: value
            for value in (*skips.instances.get(instance, ()), *skips.rulings.of(instance))
            if value.index >= first and (at := begun.find(id_, value.index, rest)) is not None
        }
        omitted = {at for at in ruled if not self.is_typed and skips.is_left_out(ruled[at])}
        if skips.succeeded(instance):
            self.running.prove(instance + 1)
        if instance == self.running.suspect:
            self.running.inquiry.identify(begun, id_, [at for at in range(len(values)) if at not in omitted])
        if not self.is_typed:
            return self._apply_without(omitted, id_, instance, values)
        # Each call keeps its index, so a node that has paused in the batch computes the same as a replay.
        calls = [*map(Decided, values, outcomes), *values[len(outcomes) :]]
        for at, value in ruled.items():
            if skips.rulings[value].failed_at:
                calls[at] = Decided(values[at], skips.rulings[value].outcome)
            else:
                calls[at] = Decided(values[at], _SKIPPED) if skips.is_left_out(value) else Unlimited(values[at])
        return [AnswerCode.FENCED if each is _SKIPPED else each for each in self._apply_one(id_, instance, calls)]

    def _apply_without(self, skipped: set[int], id_: int, instance: int, values: list[bytes]) -> Sequence[object]:
        kept = [at for at in range(len(values)) if at not in skipped]
        try:
            results = iter(self._apply_one(id_, instance, [values[at] for at in kept]))
        except BaseException:
            self._failed_at = self._failed_at and (id_, kept[self._failed_at[1]])
            raise
        return [AnswerCode.FENCED if at in skipped else next(results) for at in range(len(values))]

    def _apply_one(self, id_: int, instance: int, values: list[bytes]) -> Sequence[object]:
        if instance <= self._last[id_]:
            if values:
                self.results.void()
            return [None] * len(values)  # this state machine has applied the instance already
        batch = self.running.track(id_, values)
        try:
            results = self._machines[id_].apply_batch(instance, batch)
        except BaseException:
            if (index := batch.last_taken() if isinstance(batch, TrackedValues) else 0) is not None:
                self._failed_at = id_, index
            raise
        if len(results) != len(values):
            name = type(self._machines[id_]).__name__
            raise TypeError(
                f"{name}.apply_batch returned {len(results)} results for {len(values)} values of instance {instance}"
            )
        # Copy other sequence types into a list here, because a faulty type could raise exceptions in later code.
        results = results if type(results) is list else list(results)
        self.running.end()
        self.results.tally.add(instance, id_, results, self._machines[id_].commands_of is not None)
        return results
