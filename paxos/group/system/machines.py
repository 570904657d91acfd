"""Applies the values of an instance to the state machines. If a state machine fails, finds the value that caused it.

Nodes and mirrors use the same code, so that both get the same state.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping, MutableMapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial

from paxos.errors import ConfigError, StateMachineFailed, StorageError
from paxos.group.system.agreed import is_stamp
from paxos.group.system.answers import DONE, AnswerCode, Runs, Step
from paxos.group.system.extension import TypedState
from paxos.group.system.group_table import GroupTable
from paxos.group.system.records import (
    CALLS_ID,
    RECEIPT,
    SKIPS_ID,
    SYSTEM_ID,
    WRITE_SETS_ID,
    Check,
    Checksums,
    GiveBack,
    Scope,
    decode,
)
from paxos.group.system.results import Results
from paxos.group.system.skip_list import SkipList, ValueId, record_in, value_of
from paxos.group.system.system_machine import SystemMachine
from paxos.machine.statemachine import StateMachine, stores_state
from paxos.machine.topics import Unfit
from paxos.native.engine._receiver import json_records
from paxos.native.engine._running import TIMER, VALUE, TrackedValues
from paxos.native.protocol._codec import checksum


class ValueHeld(StateMachineFailed):
    """This node must not run a value or a timer: it has agreed to a skip, or its process has died there twice."""


def checks_in(runs: Runs) -> list[Check]:
    """Returns the Check records of an instance. They refer to earlier instances."""
    found = []
    for id_, data in json_records(runs):
        if id_ == SYSTEM_ID and data.startswith(Check.BEGINNING) and isinstance(record := decode(data), Check):
            found.append(record)
    return found


class Storage:
    """The place where the state machines of a group keep their state. Without marks, these methods do nothing.

    :mod:`paxos.group.system.marked_machines` overrides them for a state on disk.
    """

    #: The state must not be used before this instance is applied. Until then, it is unverified or has been rewound.
    goal = -1
    #: The error that requires rebuilding the state, or just reopening it after a full disk. None: no repair is pending.
    corruption: BaseException | None = None

    def load_system(self) -> bool:
        """Loads the system state from which the replay starts. Returns whether the table of groups has changed."""
        return False

    def reach_back(self) -> bool:
        """Returns whether each stored state has the marks that a replay from the present system state needs."""
        return True

    def check_chain(self, instance: int, chain: int) -> None:
        """Raises CorruptState if a stored state was built from values that differ from the chosen ones, up to this instance."""

    def reach_goal(self) -> bool:
        """Call this when ``goal`` is applied. Returns whether the table of groups has changed."""
        return False

    def restoring(
        self, ids: Container[int], instance: int, chain: int, cluster_token: bytes
    ) -> AbstractContextManager[None]:
        """Returns a context manager for restoring some state machines from a checkpoint that ends with ``instance``."""
        return nullcontext()

    def openings(self) -> int:
        """Returns how many times ``open_files`` was called."""
        return 0

    def covered(self, instance: int) -> None:
        """Notes that a checkpoint contains the system state before this instance. May be called on any thread."""

    def freeing_steps(self) -> int:
        """Returns a number that grows while the node empties a large folder. May be called on any thread."""
        return 0

    def held(self) -> AbstractContextManager[None]:
        """Keeps the files open while another thread uses them. Raises NodeClosed if it is too late for that."""
        return nullcontext()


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
        self._last = last
        self.system = SystemMachine(machines, last, table, results)
        #: Whether the log of the group has write sets in place of values.
        self.is_typed = self.system.agreed.is_typed
        self._takers: Mapping[int, StateMachine | TypedState] = (
            machines if self.system.write_sets is None else {WRITE_SETS_ID: self.system.write_sets}
        )
        #: The id of all values, if there is only one.
        self._only = next(iter(self._takers)) if len(self._takers) == 1 else None
        #: The checksums of the results and of the state.
        self.results = self.system.results
        self.agreed = self.system.agreed
        self.running = self.agreed.running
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
        self._held_times: bytes | None = None  # the agreed times before an instance that waits for a skip
        #: The failed instance, if all its records were still applied to the table of groups. Otherwise None.
        self.table_at: int | None = None
        #: The ids of the state machines with ``last_applied`` whose last restore has not ended (rule 56).
        self.half_restored: set[int] = set()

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
        return self.stored() if self.system.write_sets is None else self.system.write_sets.large

    def apply(self, instance: int, runs: Runs) -> list[Sequence[object]]:
        """Applies all values of an instance. Returns the results for each entry of ``runs``.

        Raises OtherResults if this execution differs from an earlier one.
        """
        if self.half_restored:
            raise StorageError(
                f"the last restore of state machine {min(self.half_restored)} has not ended, and this node has no checkpoint to "
                "repeat it. Move its files to another place, and keep them. Then start the node again: it builds the state anew"
            )
        may_skip = instance <= self.skips.last
        if may_skip and (held := self.skips.undecided(instance)) is not None:
            self.failed, self._held_times = held, self.agreed.times.save()
            self.results.note_failure(instance, self.results.tally.total)
            self.complete_table(instance, runs)
            raise ValueHeld("this node has agreed to skip the value, but the cluster has not decided yet")
        for check in checks_in(runs):
            self.results.apply(instance, check, self._comparable(instance))
        if may_skip and self.skips.voids(instance):
            self.results.void()
        results = self._apply(instance, runs)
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
        return self.agreed.has_begun and max(self._last.values()) < end and not self.skips.contains_skipped(end)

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
        try:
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
            if instance in self.skips.instances or instance == self.running.suspect:
                results = self._apply_runs(instance, values, partial(self._apply_unskipped, step or Step.of(runs)))
            elif ids == [self._only]:  # the usual case in a node with many groups
                results = [self._apply_one(ids[0], instance, values[0][1])]
            else:
                results = self._apply_runs(instance, values, self._apply_one)
            agreed.end()
            results = results if step is None else step.wrap(results, self._machines)
            return [*results, [DONE]] if len(results) < len(runs) else results
        except BaseException:
            if self._failed_at is not None:
                index = (step or Step.of(runs)).position(*self._failed_at)
                self.blame(instance, index, [value for _, values in runs for value in values][index])
            self.results.note_failure(instance, total)
            self.complete_table(instance, runs if step is None else ())
            raise

    def complete_table(self, instance: int, runs: Runs) -> None:
        """Call this after an instance has failed, with the ``runs`` whose records were not applied. Sets ``table_at``."""
        if self.system.table is not None and not self.system.torn:
            self.system.apply_cluster_records(instance, runs)
            self.table_at = None if self.system.torn else instance

    def blame(self, instance: int, index: int, value: bytes) -> None:
        """Notes the value that a state machine could not apply."""
        self.failed = ValueId(instance, index, f"{checksum(value):08x}")

    def forget_failure(self) -> None:
        """Call this before the group applies values again."""
        self.failed = self._failed_at = self.table_at = self._held_times = None

    def forget_hold(self) -> None:
        """Call this if the state may have changed while it waited for a skip."""
        self._held_times = None

    def end_hold(self) -> bool:
        """Returns to the state before an instance that has waited for a skip. False: that state is lost."""
        if self._held_times is None or self.system.is_ahead or self.system.torn:
            return False
        self.agreed.return_to(self._held_times)
        self.forget_failure()
        return True

    def _apply_runs(
        self, instance: int, runs: Runs, apply: Callable[[int, int, list[bytes]], Sequence[object]]
    ) -> list[Sequence[object]]:
        """Calls ``apply`` for each state machine. Returns the results for each entry of ``runs``."""
        values: dict[int, list[bytes]] = {id_: [] for id_ in sorted(self._takers)}  # events are emitted in id order
        spans = []
        for id_, run in runs:
            if id_ not in self._takers and id_ != SKIPS_ID and not self._is_stray(id_, run):
                raise ConfigError(
                    f"instance {instance} has values for state machine {id_}, which this node does not have"
                )
            batch = values.setdefault(id_, [])
            spans.append((id_, len(batch), len(run)))
            batch += run
        records = values.pop(SKIPS_ID, [])
        for record in map(record_in, records):
            if record is not None:
                self.system.skipped.setdefault(value_of(record), instance)
        results = {
            id_: apply(id_, instance, batch) if id_ in self._takers else [AnswerCode.FENCED] * len(batch)
            for id_, batch in values.items()
        }
        results[SKIPS_ID] = [None] * len(records)
        return [results[id_][start : start + count] for id_, start, count in spans]

    def _is_stray(self, id_: int, values: list[bytes]) -> bool:
        """Whether the values come from a typed node in a group of bytes, or the reverse.

        Such a node may propose before it learns of its mistake. That must not stop the others (rule 84).
        """
        if self.is_typed:
            return id_ in self._machines
        return id_ == WRITE_SETS_ID and all(each.startswith((GiveBack.PREFIX, RECEIPT)) for each in values)

    def _apply_unskipped(self, step: Step, id_: int, instance: int, values: list[bytes]) -> Sequence[object]:
        """Like ``_apply_one``, but follows ``skips``, and names a poison value. The result of a skipped value is FENCED."""
        indexes = {value.index for value in self.skips.instances.get(instance, ())}
        skipped = {at for at in range(len(values)) if indexes and step.position(id_, at) in indexes}
        if self.is_typed:  # without one receipt, the later ones would get the answers of other callers
            skipped = {at for at in skipped if not values[at].startswith(RECEIPT)}
        kept = [at for at in range(len(values)) if at not in skipped]
        poison = self.running.inquiry.identify(id_, kept) if instance == self.running.suspect else None
        try:
            results = iter(self._apply_one(id_, instance, [values[at] for at in kept]))
        except ValueHeld:
            self._failed_at = None if poison is None else (id_, poison)
            raise
        except BaseException:
            self._failed_at = self._failed_at and (id_, kept[self._failed_at[1]])
            raise
        return [AnswerCode.FENCED if at in skipped else next(results) for at in range(len(values))]

    def _apply_one(self, id_: int, instance: int, values: list[bytes]) -> Sequence[object]:
        if not self.is_typed and instance <= self._last[id_]:
            if values:
                self.results.void()
            return [None] * len(values)  # this state machine has applied the instance already
        batch = self.running.track(id_, values)
        try:
            results = self._takers[id_].apply_batch(instance, batch)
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
        if not self.is_typed:
            self.results.tally.add(instance, id_, results)
        return results
