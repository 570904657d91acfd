"""Applies one chosen instance to all state machines of a group. If that fails, finds the value that is the cause.

This is the body of what Raft libraries call the apply loop. The loop itself is in :mod:`paxos.group.applying.applier`. A mirror
(a second process that makes checkpoints) and the offline replay use this class, too, so that all of them get the same state.

An *instance* is one log entry. It holds many values, as *runs*: pairs of a state machine's id and a list of values for it. Beside
the user's state machines, each group has the *system state machine*. That one holds the library's own state, such as idempotency
keys and events. Its values are called *records*, and some of them wrap values of the user.

    apply(instance, runs)
      1. An undecided skip concerns this instance?     raise ValueBlocked
      2. Compare the checksums in Check records         may raise OtherResults; see results.py
      3. Take the leader's timestamp, and let the system state machine apply its records and unwrap the user's values
      4. Call apply_batch once for each state machine, in the order of their ids, without the skipped values
      5. Return the results in the shape of ``runs``

**Why all copies get the same state.** Each state machine gets each instance once and as a whole, even if the instance has no
value for it. One that stores its state on disk does not get the instances that it has stored already (rule 16). The *fast path*
in native/engine/_receiver.pyx applies simple instances without this class. Any change here must keep the two paths equivalent.

**After an exception** the instance may be applied in part, so the caller must stop applying (rule 17). ``failed`` names the value
if it is known. An operator can then have the cluster *skip* that value; see :mod:`paxos.group.checks.skip_vote`. The *table of
groups*, which lists all groups of the cluster, is part of the first group's state. It depends on no code of the user. So its
records are applied even in a failed instance, and the other groups are not affected.
"""

from collections.abc import Callable, Container, Mapping, MutableMapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import NamedTuple

from paxos.errors import ConfigError, StateMachineFailed, StorageError
from paxos.group.system.agreed import is_stamp
from paxos.group.system.answers import DONE, AnswerCode, Runs, Step
from paxos.group.system.group_table import GroupTable
from paxos.group.system.records import (
    CALLS_ID,
    SKIPS_ID,
    SYSTEM_ID,
    Check,
    Checksums,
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


class ValueBlocked(StateMachineFailed):
    """This node refuses to run a value or a timer.

    Either the node has agreed to skip the value and waits for the decision, or its process has crashed there twice.
    """


class _BatchPosition(NamedTuple):
    """The place of a value among the values that one state machine gets from an instance."""

    machine: int
    offset: int


def checks_in(runs: Runs) -> list[Check]:
    """Returns the Check records of an instance. They refer to earlier instances."""
    found = []
    for id_, data in json_records(runs):
        if id_ == SYSTEM_ID and data.startswith(Check.BEGINNING) and isinstance(record := decode(data), Check):
            found.append(record)
    return found


class Machines:
    """All state machines of one copy of a group, including the system state machine. Use it on one thread at a time.

    ``last`` becomes :attr:`last_loaded`; it is shared, not copied. Only the first group has a ``table`` of groups.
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
        self._last = last  # see `last_loaded`
        self.system = SystemMachine(machines, last, table, results)
        self.replication = self.system.replication
        self._consumers = self.replication.consumers
        # `_consumers` are the objects whose `apply_batch` gets the values, by id. If there is only one, this is its id.
        self._only_consumer_id = next(iter(self._consumers)) if len(self._consumers) == 1 else None
        #: The checksums of the results and of the state.
        self.results = self.system.results
        #: The facts on which all nodes agree, such as the time and the version of the code in force.
        self.agreed = self.system.agreed
        #: Tracks which call of the user's code is running, so that a crash or a hang can be traced to it.
        self.running = self.agreed.running
        self.agreed.context.send_events_to(self._take_event)
        #: The epoch at instance 0. The epoch of a group rises when the group is restored or recovered.
        self.first_epoch = first_epoch
        if first_epoch:
            self.agreed.raise_epoch(first_epoch)
        for id_ in self.machines:
            last.setdefault(id_, -1)
        #: The values that the cluster has decided to skip, or that this node has agreed to skip (rule 33).
        self.skips = skips
        #: The value that a state machine could not apply. None: there is none, or it is not known.
        self.failed: ValueId | None = None
        # The same value as `failed`, as the innermost method sees it. `_apply_instance` converts it to an index in the instance.
        self._failed_at: _BatchPosition | None = None
        # The agreed times before an instance that is blocked by an undecided skip; see `rewind_blocked_instance`.
        self._rewind_point: bytes | None = None
        #: The failed instance, if all its records were still applied to the table of groups. Otherwise None.
        self.table_applied_through: int | None = None
        #: The state machines with ``last_applied`` whose last restore was interrupted. They must get no values (rule 56).
        self.half_restored: set[int] = set()
        #: The error that requires rebuilding a state on disk, or just reopening it after a full disk. None: no repair is pending.
        #: Only ``MarkedMachines`` sets it.
        self.corruption: BaseException | None = None

    @property
    def last_loaded(self) -> MutableMapping[int, int]:
        """By state machine: the last instance in the state that it has loaded from its disk or from a checkpoint, or -1.

        Applying an instance does not advance these numbers. ``Applier.applied`` has the current position.
        """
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
        return self.replication.large

    # -- applying an instance

    def apply(self, instance: int, runs: Runs) -> list[Sequence[object]]:
        """Applies all values of an instance. Returns the results for each entry of ``runs``.

        Raises OtherResults if this execution differs from an earlier one, and ValueBlocked if a value must not run.
        """
        if self.half_restored:
            raise StorageError(
                f"the last restore of state machine {min(self.half_restored)} has not ended, and this node has no checkpoint to "
                "repeat it. Move its files to another place, and keep them. Then start the node again: it builds the state anew"
            )
        may_skip = instance <= self.skips.last  # almost always False
        if may_skip:
            self._block_if_skip_is_undecided(instance, runs)
        for check in checks_in(runs):
            self.results.apply(instance, check, self._comparable(instance))
        if may_skip and self.skips.voids(instance):
            self.results.void()
        results = self._apply_instance(instance, runs)
        if instance == self.results.tally.stop_at:  # only around the position of the last restart
            self.results.check_near_restart(instance + 1, not runs, self._comparable(instance + 1))
        return results

    def _block_if_skip_is_undecided(self, instance: int, runs: Runs) -> None:
        """Raises ValueBlocked if this node has agreed to skip a value of the instance, and knows no decision yet.

        The node has promised never to apply the value. But it may leave the value out only after the skip is chosen (rule 33).
        """
        value = self.skips.undecided(instance)
        if value is None:
            return
        self.failed = value
        self._rewind_point = self.agreed.times.save()
        self.results.note_failure(instance, self.results.tally.total)
        self.finish_table_records(instance, runs)
        raise ValueBlocked("this node has agreed to skip the value, but the cluster has not decided yet")

    def _apply_instance(self, instance: int, runs: Runs) -> list[Sequence[object]]:
        """Applies the timestamp, the records and the values. After an exception, records what has failed."""
        agreed = self.agreed
        checksum_before = self.results.tally.total
        step = None  # if the instance has records: the unwrapped values, and which record gets which result
        try:
            agreed.begin(instance, runs)
            # `begin` has applied the timestamp. So if that is the only record, nothing needs to be unwrapped.
            user_runs = runs
            if runs:
                last_id, last_values = runs[-1]
                if last_id == SYSTEM_ID and len(last_values) == 1 and is_stamp(last_values[0]):
                    user_runs = runs[:-1]
            for id_, _ in user_runs:
                if id_ in (SYSTEM_ID, CALLS_ID):
                    step = self.system.unwrap(instance, runs)
                    user_runs = step.runs
                    break
            ids = [id_ for id_, _ in user_runs]
            agreed.check_values(ids)

            # `running.suspect` is the instance in which an earlier process has crashed.
            if instance in self.skips.instances or instance == self.running.suspect:
                results = self._apply_runs(instance, user_runs, partial(self._apply_unskipped, step or Step.of(runs)))
            elif ids == [self._only_consumer_id]:  # a shortcut for the usual case in a node with many groups
                _, values = user_runs[0]
                results = [self._apply_to_machine(ids[0], instance, values)]
            else:
                results = self._apply_runs(instance, user_runs, self._apply_to_machine)
            agreed.end()

            if step is not None:
                results = step.wrap(results, self._machines)
            if len(results) < len(runs):  # the run with the timestamp needs a result, too
                return [*results, [DONE]]
            return results
        except BaseException:
            if self._failed_at is not None:
                index = (step or Step.of(runs)).position(self._failed_at.machine, self._failed_at.offset)
                all_values = [value for _, run in runs for value in run]
                self.record_failed_value(instance, index, all_values[index])
            self.results.note_failure(instance, checksum_before)
            self.finish_table_records(instance, runs if step is None else ())  # `unwrap` has applied the records
            raise

    def _apply_runs(
        self, instance: int, runs: Runs, apply: Callable[[int, int, list[bytes]], Sequence[object]]
    ) -> list[Sequence[object]]:
        """Joins the runs of each state machine into one batch, and calls ``apply(id, instance, batch)`` for each.

        Returns the results for each entry of ``runs``. A stray value is not applied, and its result is FENCED.
        """
        # The order of the ids is the order of the events, so it must be the same on all nodes.
        batches: dict[int, list[bytes]] = {id_: [] for id_ in sorted(self._consumers)}
        spans = []  # for each run: its id, its start in the batch, and its length
        for id_, run in runs:
            if id_ not in self._consumers and id_ != SKIPS_ID and not self.replication.is_stray(id_, run):
                raise ConfigError(
                    f"instance {instance} has values for state machine {id_}, which this node does not have"
                )
            batch = batches.setdefault(id_, [])
            spans.append((id_, len(batch), len(run)))
            batch += run
        # SkipVote has acted on the skip records already. Here they enter the state, so that checkpoints contain them.
        skip_records = batches.pop(SKIPS_ID, [])
        for record in map(record_in, skip_records):
            if record is not None:  # None is a tombstone, which uses the same id
                self.system.skipped.setdefault(value_of(record), instance)
        results = {
            id_: apply(id_, instance, batch) if id_ in self._consumers else [AnswerCode.FENCED] * len(batch)
            for id_, batch in batches.items()
        }
        results[SKIPS_ID] = [None] * len(skip_records)
        return [results[id_][start : start + count] for id_, start, count in spans]

    def _apply_unskipped(self, step: Step, id_: int, instance: int, values: list[bytes]) -> Sequence[object]:
        """Like ``_apply_to_machine``, but leaves out the skipped values. Their result is FENCED.

        If an earlier process has crashed in this instance, also finds the *poison* value: the one that was running then.
        """
        # `indexes` count the values of the whole instance. `skipped`, `kept` and `poison` are offsets in `values`.
        indexes = {value.index for value in self.skips.instances.get(instance, ())}
        skipped = {at for at in range(len(values)) if indexes and step.position(id_, at) in indexes}
        skipped = {at for at in skipped if self.replication.is_skippable(values[at])}
        kept = [at for at in range(len(values)) if at not in skipped]
        poison = self.running.inquiry.identify(id_, kept) if instance == self.running.suspect else None
        try:
            results = iter(self._apply_to_machine(id_, instance, [values[at] for at in kept]))
        except ValueBlocked:  # the process has crashed here twice, so the batch has not run
            self._failed_at = None if poison is None else _BatchPosition(id_, poison)
            raise
        except BaseException:
            if self._failed_at is not None:  # its offset counts only the kept values
                self._failed_at = _BatchPosition(id_, kept[self._failed_at.offset])
            raise
        return [AnswerCode.FENCED if at in skipped else next(results) for at in range(len(values))]

    def _apply_to_machine(self, id_: int, instance: int, values: list[bytes]) -> Sequence[object]:
        """Calls ``apply_batch`` of one state machine, and adds the results to the checksum. Returns them."""
        if instance <= self._last.get(id_, -1):
            if values:
                self.results.void()  # the results are lost, so their checksum is not known
            return [None] * len(values)  # this state machine has applied the instance already
        batch = self.running.track(id_, values)
        try:
            results = self._consumers[id_].apply_batch(instance, batch)
        except BaseException:
            # `track` returns a plain list only for a single value.
            offset = batch.last_taken() if isinstance(batch, TrackedValues) else 0
            if offset is not None:
                self._failed_at = _BatchPosition(id_, offset)
            raise
        if len(results) != len(values):
            name = type(self._machines[id_]).__name__
            raise TypeError(
                f"{name}.apply_batch returned {len(results)} results for {len(values)} values of instance {instance}"
            )
        # Copy other sequence types into a list here, because a faulty type could raise exceptions in later code.
        results = results if type(results) is list else list(results)
        self.running.end()
        self.replication.add_results(self.results.tally, instance, id_, results)
        return results

    def _take_event(self, id_: int, topic: bytes, data: bytes) -> None:
        """Receives an event that a state machine emits for its subscribers."""
        if self.running.phase not in (VALUE, TIMER):
            raise Unfit(
                "comes from outside of apply() and wake(). All nodes must have the same events, so emit it there"
            )
        self._emit(id_, topic, data)

    def _emit(self, id_: int, topic: bytes, data: bytes) -> None:
        """Adds an event to the system state. ``MarkedMachines`` also stores it on disk."""
        self.system.events.add(id_, topic, data)

    # -- after a failure

    def record_failed_value(self, instance: int, index: int, value: bytes) -> None:
        """Sets ``failed``. ``index`` counts all values of the instance, including the records."""
        self.failed = ValueId(instance, index, f"{checksum(value):08x}")

    def finish_table_records(self, instance: int, runs: Runs) -> None:
        """Applies the remaining records of a failed instance to the table of groups, and sets ``table_applied_through``.

        ``runs`` is empty if no records remain. A ``torn`` system state has stopped in the middle of some records, so it can
        apply no more.
        """
        if self.system.table is not None and not self.system.torn:
            self.system.apply_cluster_records(instance, runs)
            self.table_applied_through = None if self.system.torn else instance

    def forget_failure(self) -> None:
        """Call this before the group applies values again."""
        self.failed = None
        self._failed_at = None
        self.table_applied_through = None
        self._rewind_point = None

    def rewind_blocked_instance(self) -> bool:
        """Returns to the state before an instance that an undecided skip has blocked, so that the instance can run now.

        No state machine has seen that instance. So only the agreed times must be reset, unless records about the cluster were
        applied meanwhile. Returns False if the state cannot be rewound, or if no instance was blocked.
        """
        if self._rewind_point is None or self.system.is_ahead or self.system.torn:
            return False
        self.agreed.return_to(self._rewind_point)
        self.forget_failure()
        return True

    def forget_rewind_point(self) -> None:
        """Makes ``rewind_blocked_instance`` fail. Call this if a failed restore may have changed the state."""
        self._rewind_point = None

    # -- checksums; see results.py. ``end`` is always the next instance to apply

    def _comparable(self, end: int) -> bool:
        """Returns whether all correct nodes have this state after the instances below ``end``.

        That is not so if a state machine has loaded a later state, or if some nodes may have applied a skipped value.
        """
        return self.agreed.has_begun and max(self._last.values()) < end and not self.skips.contains_skipped(end)

    def checksums(self, end: int, scope: Scope) -> Checksums:
        """Returns the checksums of the instances since the last Check record."""
        return self.results.until(end, scope, self._comparable(end))

    def own_check(self, end: int, scope: Scope) -> Check:
        """Returns all checksums that are not in the log yet, to be passed to :meth:`compare` on another copy of this state."""
        self.checksums(end, scope)  # so that `computed` includes them
        return Check(self.results.first, self.results.revision or 0, scope, self.results.computed())

    def compare(self, end: int, check: Check) -> None:
        """Raises OtherResults if this state's checksums differ from ``check``, an ``own_check`` result for the same ``end``."""
        self.results.compare(end, check, self._comparable(end), own=True)

    def contradicts(self, tail: Checksums, scope: Scope, end: int) -> str | None:
        """Compares with ``tail``, the checksums that another node has saved at shutdown. Names one that differs, if any."""
        return self.results.contradicts(tail, scope, end, self._comparable(tail.end) and self._comparable(end))

    # -- hooks for files on disk. They do nothing here; MarkedMachines in marked_machines.py overrides them

    def marks_allow_replay(self) -> bool:
        """Returns whether the states on disk let the log be replayed from the present system state, without a checkpoint."""
        return True

    def restoring(
        self, ids: Container[int], instance: int, chain: int, cluster_token: bytes
    ) -> AbstractContextManager[None]:
        """Returns a context manager for restoring some state machines from a checkpoint that ends with ``instance``."""
        return nullcontext()

    def note_checkpoint(self, instance: int) -> None:
        """Notes that a checkpoint contains the system state before this instance. May be called on any thread."""

    def openings(self) -> int:
        """Returns how many times ``open_files`` was called. If the number has changed, the files may have been replaced."""
        return 0

    def deletion_progress(self) -> int:
        """Returns a number that grows while the node empties a large folder. May be called on any thread."""
        return 0

    def keep_files_open(self) -> AbstractContextManager[None]:
        """Keeps the files open while another thread uses them. Raises NodeClosed if it is too late for that."""
        return nullcontext()
