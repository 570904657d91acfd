"""The state that the write sets of a group have made. It needs no class of the user (rule 86).

It consists of a *layout*, the stored schema, and of *sections*, sorted maps of bytes for the attributes, tables and indexes; see
stored.py. To *show* the state in an object of the user's class is to let that object read these bytes, so that it answers
queries.
"""

import struct
import weakref
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, Final, NamedTuple

from paxos.errors import NotAvailable
from paxos.machine.statemachine import SnapshotReader, SnapshotWriter, StateMachine, read_exactly
from paxos.typed.state import next_piece, write_pieces
from paxos.typed.tables._journal import ATTRIBUTES, Sections, split_changes
from paxos.typed.tables._rows import Rows
from paxos.typed.tables.attributes import Attributes
from paxos.typed.tables.loading import show
from paxos.typed.tables.own_entries import ZONED, OwnEntries, dated_indexes, own_entries
from paxos.typed.tables.stored import INDEX_MARK, NO_STATE, StoredState, read_state, write_state

_FORMAT: Final = 6  # of the snapshots
_HEAD: Final = struct.Struct("<I")  # the format
_TITLE: Final = "a typed state machine"


class AppliedState(Sections, StateMachine):
    """The state of one typed state machine, as bytes. It is empty until a write set or a snapshot gives it a layout."""

    def __init__(self, state: StoredState = NO_STATE) -> None:
        #: Rises with each layout and each restore.
        self.layout_changes = 0
        #: By the index. They follow the write sets while the state is shown.
        self.own_entries: dict[bytes, OwnEntries] = {}
        self._on_unreadable: Callable[[], object] = lambda: None
        self._hold(state)

    def _hold(self, state: StoredState) -> None:
        self.sections = state.sections() if state.recorded else {}
        self._state = state._replace(assigned={})  # their section has the attributes
        self.layout_changes += 1
        self.has_layout = bool(state.recorded)
        self.classes, self.index_state = state.classes, self._state.index_state
        #: Has a row for each backfill.
        self.backfills = state.backfills
        self._dated = [*dated_indexes(state)]
        self.show_in(None)

    @property
    def has_backfills(self) -> bool:
        """Whether an index is being filled, or a table swept."""
        return self._state.first_backfill() is not None

    def progress(self) -> list[str]:
        """Describes the incomplete recorded backfills. Any thread may call it."""
        state = self._state
        return [*map(state.progress, state.unfinished())]

    def present(self) -> StoredState:
        """Returns the state with the very rows that write sets change."""
        attributes = self.sections.get(ATTRIBUTES, Rows()).changes_since(Rows())
        return self._state._replace(assigned={name.decode(): data for name, data in attributes if data})

    def pinned(self) -> StoredState:
        """Returns a snapshot without copying rows. Later write sets do not change it."""
        return self.present().copy()

    def show_in(self, view: object | None) -> None:
        """Lets an object share the rows and follow the attributes, until the next layout or restore. Raises TypeError."""
        if view is not None:
            self.own_entries = own_entries(self._state, self.own_entries)
        self._shown: Attributes | None = None if view is None else show(view, self.present(), self.own_entries)
        self.is_shown = view is not None

    def on_unreadable(self, call: Callable[[], object]) -> None:
        """Sets the callback for write sets that assign attributes, and leave one of them unreadable."""
        method = weakref.WeakMethod(call)  # otherwise the registry of objects would keep a dropped group in memory
        self._on_unreadable = lambda: (alive := method()) and alive()

    def why_unreadable(self) -> str:
        """Names an attribute that the object cannot read on this machine, or returns ""."""
        return "" if self._shown is None else next(iter(self._shown.failures.values()), "")

    # -- apply_changes() calls these methods

    def _meets_zones(self, changes: bytes) -> bool:
        if not (self.is_shown and (self.own_entries or ZONED.search(changes))):
            return False
        if len(self.own_entries) < len(self._dated) and ZONED.search(changes):
            for index in self._dated:
                if index not in self.own_entries:  # no row has had a zone so far
                    self.own_entries[index] = OwnEntries(self._state, index, None)
        return True

    def _follow_zones(self) -> None:
        if self.is_shown and any([each.follow() for each in self.own_entries.values()]):
            self.is_shown = False  # the caller shows the state again, with the other entries

    def _lay_out(self, layout: bytes) -> None:
        self._hold(self.present().laid_out(layout))

    def _show_attributes(self, stored_names: Iterable[str]) -> None:
        if self._shown is not None:
            for name in stored_names:
                self._shown.update(name, self.sections[ATTRIBUTES].get(name.encode()))
            if self._shown.failures:
                self._on_unreadable()

    # -- as a state machine

    def apply(self, instance: int, value: bytes) -> object:
        raise TypeError(
            f"instance {instance} has a plain value for a typed state machine, which only write sets change"
        )

    def read(self, query: Any) -> object:
        raise NotAvailable(
            "the schema of this node is not ready in the group, so it answers no query. Ask another node"
        )

    def digest(self) -> str:
        """Returns the checksum as a text."""
        return f"{self.checksum():016x}"

    def snapshot(self, writer: SnapshotWriter) -> Callable[[], object]:
        writer.write(_HEAD.pack(_FORMAT))
        return partial(write_state, self.pinned(), partial(write_pieces, writer))

    def restore(self, reader: SnapshotReader) -> None:
        self._free_rows()  # first, so that the old and the new rows need no memory at the same time
        (number,) = _HEAD.unpack(read_exactly(reader, _HEAD.size, f"the values of {_TITLE}"))
        if number != _FORMAT:
            raise ValueError(f"the state in the checkpoint has format {number}; this release knows {_FORMAT}")
        self._read(partial(next_piece, reader, _TITLE))

    def _read(self, more: Callable[[], bytes]) -> None:
        self._hold(read_state(more))

    def _free_rows(self) -> None:
        self.show_in(None)
        self.own_entries.clear()
        for rows in self.sections.values():
            # Freeing a gigabyte in one step would keep the GIL from the event loop. Loops in Python let other threads run.
            shares = [*rows.shares()]
            rows.become(Rows())
            while shares:
                shares.pop()


class LoggedChange(NamedTuple):
    """One change of a write set, for tools."""

    kind: str
    """One of call, timer, put, delete, clear, zones, event and layout."""
    key: bytes
    """The key of a row, the topic of an event, or the name of an attribute, a command or a timer."""
    value: bytes
    """A row, an event or a layout. A put has no bytes if a later call of its write set replaces the row."""
    table: str | None = None
    """For put, delete, clear and zones: the stored name of the table, or "" for the attributes."""
    in_index: bool = False


def read_changes(changes: bytes) -> Iterator[LoggedChange]:
    """Yields the changes of a write set for one state machine. Raises ValueError."""
    table, in_index = None, False
    for kind, key, value in split_changes(changes):
        if kind == "select":
            table, in_index = key.partition(INDEX_MARK)[0].decode(), INDEX_MARK in key
        elif kind in ("put", "delete", "clear", "zones"):
            yield LoggedChange(kind, key, value, table, in_index)
        else:
            yield LoggedChange(kind, key, value)
