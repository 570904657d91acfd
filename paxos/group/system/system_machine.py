"""The system state machine: the state that the library keeps in each group, beside the state machines of the user.

The state depends only on the records in the log, which :mod:`paxos.group.system.records` lists. So the state is the same on all
nodes, in mirrors, and in each replay.

A *record* is a value of the library itself. The state consists of the time, the versions and the idempotency keys (``agreed``),
client sessions (``callers``), the parts of large values (``parts``), checksums of results (``results``), and ``events``.
"""

import contextlib
import struct
from collections.abc import Callable, Mapping, Sequence
from hashlib import blake2b
from typing import Final

from paxos import old_formats
from paxos.errors import UnknownVersion
from paxos.group.events.event_log import EventLog
from paxos.group.system import records as r
from paxos.group.system.agreed import LONGEST_JSON_BYTES, is_stamp, saved_position
from paxos.group.system.answers import DONE, LOST, MALFORMED, TAKEN, Answer, Given, GivenMany, Runs, Step
from paxos.group.system.caller_table import CallerTable
from paxos.group.system.group_table import GroupTable
from paxos.group.system.part_table import PartTable
from paxos.group.system.replication import replication_class_of
from paxos.group.system.results import Results
from paxos.group.system.skip_list import ValueId
from paxos.machine.statemachine import (
    FIRST_RESERVED_ID,
    SnapshotReader,
    SnapshotWriter,
    StateMachine,
    read_exactly,
)

#: The version of the snapshot.
VERSION: Final = 17
_VERSION: Final = struct.Struct("<I")
_COUNT: Final = struct.Struct("<I")
_SKIPPED: Final = struct.Struct("<QIIQ")  # instance, index, checksum, instance of the record
#: These records change what the leader of a typed group reads when it makes a write set, so its pending ones are void (rule 86).
_READ_BY_LEADERS: Final = r.NewEpoch, r.Lifetime, r.KeyLimit, r.Quota, r.Resume, r.ResetTime


def _opened(reader: SnapshotReader) -> tuple[int, Callable[[int], bytes]]:
    """Checks the version of a snapshot. Returns it, and a function that reads its next bytes."""

    def take(size: int) -> bytes:
        return read_exactly(reader, size, "the versions, keys and callers")

    (version,) = _VERSION.unpack(take(_VERSION.size))
    if not old_formats.OLDEST_SYSTEM_STATE_VERSION <= version <= VERSION:
        raise ValueError(f"the system state in the checkpoint has format {version}; this release knows {VERSION}")
    return version, old_formats.system_state(version, take, LONGEST_JSON_BYTES)


def position_in(reader: SnapshotReader) -> tuple[int, int]:
    """Returns :func:`saved_position` for a snapshot of the system state."""
    return saved_position(_opened(reader)[1])


class SystemMachine(StateMachine):
    """The system state of one group. Use it on the applying thread only.

    Some records contain values for other state machines. So the caller uses :meth:`unwrap`, and not ``apply``.
    ``machines`` and ``last`` are those of :class:`Agreed`. Only the first group has a ``table`` of groups.
    """

    def __init__(
        self,
        machines: Mapping[int, StateMachine],
        last: Mapping[int, int],
        table: GroupTable | None = None,
        results: Results | None = None,
    ) -> None:
        replication_class = replication_class_of(machines)
        self.agreed = replication_class.agreed_class(machines, last, first=table is not None)
        self.results = results or Results(machines)
        self.events = EventLog(self.agreed.context, self.results.tally)
        self.callers = CallerTable()
        self.parts = PartTable()
        #: Names the present state of a typed group. Only a write set with this base is valid.
        self.write_set_base = bytes(r.WRITE_SET_ID_BYTES)
        self.replication = replication_class(machines, self)
        self.table = table
        #: The values that this state lacks because they were skipped, each with the instance of its first record (rule 34).
        self.skipped: dict[ValueId, int] = {}
        #: Whether an exception has interrupted the records of an instance. Only a restore repairs the state then.
        self.torn = False
        #: Whether ``apply_cluster_records`` has applied a record, so that the state machines are behind this state.
        self.is_ahead = False

    def use_table(self, table: GroupTable) -> None:
        """Applies the records about groups to another table from now on."""
        self.table = table

    def leave_log(self, last: int) -> None:
        """For an initial checkpoint that ends with ``last``: forgets everything that is meaningless without the old log.

        The keys and the events stay, because they describe the state.
        """
        self.table, self.callers, self.parts, self.skipped = None, CallerTable(), PartTable(), {}
        self.results.begin_at(last)

    def unwrap(self, instance: int, runs: Runs) -> Step:
        """Applies the system records of an instance. Returns the values for the other state machines, in their order.

        Raises UnknownVersion if this build does not know a record.
        """
        step = Step()
        self.torn = True
        self.parts.expire(instance)
        for id_, values in runs:
            if id_ == r.CALLS_ID:
                self._take_batches(values, step)
                continue
            if id_ != r.SYSTEM_ID:
                step.add_values(id_, values)
                continue
            step.add_answers([self._dispatch(instance, r.decode(data), step) for data in values])
        self.torn = False
        return step

    def note_partial_restore(self) -> None:
        """Sets ``torn``, because the table of groups may now be ahead of the applied instance."""
        self.torn = True

    def _take_batches(self, run: list[bytes], step: Step) -> None:
        """Processes the values for the id ``CALLS_ID``: each record is followed by the values of its batch."""
        answers: dict[int, Answer | Given | GivenMany] = {}
        at, agreed = 0, self.agreed
        while at < len(run):
            record = r.decode(run[at])
            if not isinstance(record, r.BATCHES) or not 0 < record.count < len(run) - at:
                answers[at] = MALFORMED
                break
            values = run[at + 1 : at + 1 + record.count]
            if isinstance(record, r.KeyedCalls):
                answers[at] = agreed.take_keyed(record, step, values)
            else:
                answers[at] = self.callers.take(record, agreed.times.steady, step, agreed.applies, values)
            at += 1 + record.count
        step.add_batches(len(run), answers)

    def apply_cluster_records(self, instance: int, runs: Runs) -> list[Sequence[object]]:
        """Applies only the records about the groups and the code of the nodes. Returns the answers for each entry of ``runs``.

        These records depend on no state machine of the user. So a first group that has failed still applies them (rule 17).
        Afterwards this state must not be checkpointed. A record that this build does not know sets ``torn``.
        """
        results: list[Sequence[object]] = []
        self.torn = True
        with contextlib.suppress(UnknownVersion):  # `torn` stays set, so the caller stops applying records
            if runs and runs[-1][0] == r.SYSTEM_ID and is_stamp(stamp := runs[-1][1][-1]):
                self.agreed.times.take(instance, stamp)
            for id_, values in runs:
                records = [r.decode(data) if id_ == r.SYSTEM_ID else None for data in values]
                results.append([self._cluster_answer(instance, record) for record in records])
            self.torn = False
        return results

    def _cluster_answer(self, instance: int, record: r.Record | None) -> object:
        if isinstance(record, r.TableRecord | r.Knows | r.Raise | r.AddSchema | r.DropNames):
            self.is_ahead = True
            return self._dispatch(instance, record, Step())
        if isinstance(record, r.NewEpoch):
            self.is_ahead = True
            self.agreed.versions.note_restore()
        return DONE

    def _dispatch(self, instance: int, record: r.Record | None, step: Step) -> object:
        """Applies one record, and returns its answer. The most frequent records come first."""
        if type(record) is r.KeyedCalls:
            return self.agreed.take_keyed(record, step)
        if type(record) is r.Calls:
            return self.callers.take(record, self.agreed.times.steady, step, self.agreed.applies)
        if type(record) is r.Stamp:
            return DONE  # Agreed.begin has applied the timestamp, because it holds for the whole instance
        if isinstance(record, _READ_BY_LEADERS):
            self.write_set_base = blake2b(
                self.write_set_base + record.encode(), digest_size=r.WRITE_SET_ID_BYTES
            ).digest()
        match record:
            case r.AbandonKey():
                return self.agreed.keys.abandon(record, self.agreed.times.steady, step)
            case r.ValuePart():
                return TAKEN if self.parts.add(instance, record) else LOST
            case r.JoinParts():
                return self._join(instance, record, step)
            case r.Knows() | r.Raise() | r.Lifetime() | r.KeyLimit() | r.Quota() | r.ResetTime() | r.Resume():
                self.agreed.change(record)
                return DONE
            case r.EventLimit():
                self.events.set_limit(record.size)
                return DONE
            case r.Purge() if self.table is not None:
                self.agreed.order_purge(record)
                return DONE
            case r.Forget():
                if record.number > self.agreed.forgotten:  # a repeated record must not drop later results (rule 92)
                    self._forget(record.number, instance)
                return DONE
            case r.CheckAgain():
                self.results.want_digest()
                return DONE
            case r.Check():
                return DONE  # Machines.apply already applied this record, which concerns the state before the instance
            case r.AddSchema() | r.DropNames() if self.table is not None:
                self.agreed.change_schemas(instance, record, has_groups=self.table.has_groups(record.kind))
                return DONE
            case r.NewEpoch():
                self.agreed.begin_again(record)
                return DONE
            case r.TableRecord() if self.table is not None:
                if isinstance(record, r.KnownKinds):
                    self.agreed.note_use()
                return self.table.change(instance, record, self.agreed.begin_kind)
        return MALFORMED

    def _forget(self, number: int, instance: int) -> None:
        """Drops all that may quote erased data. The keys and the batches stay, so no call runs twice (rule 105)."""
        self.agreed.forget(number, instance)
        self.callers.drop_all_results()
        self.events.drop_oldest(0)
        self.parts.clear()

    def _join(self, instance: int, record: r.JoinParts, step: Step) -> object:
        value = self.parts.join(record)
        if value is None:
            return LOST
        if record.machine == r.SYSTEM_ID:  # a large value wrapped in a KeyedCalls or Calls record
            return self._dispatch(instance, r.decode(value), step)
        return step.give(record.machine, value) if record.machine < FIRST_RESERVED_ID else MALFORMED

    # -- checkpoints

    def snapshot(self, writer: SnapshotWriter) -> None:
        """Writes everything except the table of groups, which has its own file in a checkpoint."""
        writer.write(_VERSION.pack(VERSION))
        self.agreed.snapshot(writer.write)
        writer.write(_COUNT.pack(len(self.skipped)))
        for value, decided in self.skipped.items():
            writer.write(_SKIPPED.pack(value.instance, value.index, int(value.checksum, 16), decided))
        self.callers.snapshot(writer.write)
        self.parts.snapshot(writer.write)
        self.results.snapshot(writer.write)
        writer.write(self.write_set_base)
        self.events.snapshot(writer.write)

    def restore(self, reader: SnapshotReader) -> None:
        """Restores what :meth:`snapshot` has written. Raises ValueError if the data is not valid."""
        version, take = _opened(reader)
        self.replication.begin_restore()
        self.agreed.restore(take)
        self.skipped = {}
        for _ in range(_COUNT.unpack(take(_COUNT.size))[0]):
            instance, index, checksum, decided = _SKIPPED.unpack(take(_SKIPPED.size))
            self.skipped[ValueId(instance, index, f"{checksum:08x}")] = decided
        self.callers = CallerTable.restored(old_formats.callers(version, take))
        self.parts = PartTable.restored(take)
        self.results.restore(take)
        self.write_set_base = take(r.WRITE_SET_ID_BYTES)
        self.events.restore(take)
        self.torn = self.is_ahead = False
