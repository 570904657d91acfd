"""Tells a node which watched queries a write set touches (rule 102). :mod:`paxos.node.watches` decides when they run."""

from collections.abc import Callable
from typing import Any, cast

from paxos.group.system.records import WriteSet
from paxos.machine.context import QueryContext, attach, context_of
from paxos.node.cluster.extension import GroupHost
from paxos.typed.clock_readers import clock_readers
from paxos.typed.tables._journal import split_changes
from paxos.typed.tables._tracker import Readers, Tracker
from paxos.typed.tables.tracking import track
from paxos.typed.write_sets._write_set_applier import WriteSetApplier


class QueryTracker:
    """Follows one state machine, in its present layout. It calls ``touched(reader)`` at most once for each run."""

    def __init__(self, host: GroupHost, maker: Any, id_: int, touched: Callable[[Any], object]) -> None:
        self._write_sets = cast("WriteSetApplier", host.replication)
        self._id, self._touched, self._machine = id_, touched, host.agreed.machines[id_]
        self._state = self._write_sets.states[id_]
        self._layout_changes = self._state.layout_changes
        self._tracker, self._readers = Tracker(), Readers[object]()
        self._facts = _Facts(self._tracker, host.agreed.context, maker.present_times)
        self._clock_readers = tuple(name + b"(" for name in clock_readers(type(self._machine)))
        self.forget = self._readers.remove
        track(self._machine, self._state.sections, self._tracker)
        self._write_sets.watchers.append(self._note_write_set)

    @property
    def is_outdated(self) -> bool:
        """Whether a new layout or a restore has replaced the rows. No write set names their keys."""
        return self._state.layout_changes != self._layout_changes

    def run(self, reader: object, query: bytes) -> tuple[Any, bool]:
        """Returns the outcome of a query, and whether it has read the time or another fact of ``self.paxos``."""
        machine, tracker, context = self._machine, self._tracker, context_of(self._machine)
        attach(machine, self._facts.context)
        tracker.begin(True)
        try:
            (outcome,) = machine.read_batch((query,))
            self._readers.add(reader, tracker)
            return outcome, tracker.reads_context or query.startswith(self._clock_readers)
        finally:
            tracker.begin(False)
            attach(machine, context)

    def _note_write_set(self, instance: int, write_set: WriteSet, is_valid: bool) -> None:
        if is_valid and self._id in write_set.changes:
            for reader in self._readers.take(split_changes(write_set.changes[self._id])):
                self._touched(reader)

    def close(self) -> None:
        self._write_sets.watchers.remove(self._note_write_set)


class _Facts:
    """Stands for the context of a group, and tells a tracker that a query has read it."""

    def __init__(self, tracker: Tracker, facts: object, times: Callable[[], tuple[int, int]]) -> None:
        self._tracker, self._facts, self._times = tracker, facts, times
        self.context = QueryContext(self, self._present_times, b"watch")  # type: ignore[arg-type]

    def __getattr__(self, name: str) -> object:
        self._tracker.note_context()
        return getattr(self._facts, name)

    def _present_times(self) -> tuple[int, int]:
        self._tracker.note_context()
        return self._times()
