"""The state on which a leader runs commands, ahead of the applied one (rules 86 and 64).

write_sets/_branch.pyx has one for each state machine. The *layout* is the stored schema, and the *journal* collects the changes
that go into the next write set.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from paxos.machine.context import Context
from paxos.machine.statemachine import StateMachine
from paxos.typed._calls import CommandRunner
from paxos.typed.bookkeeping import applied_state, bookkeeping_of, object_beside, unknown_command
from paxos.typed.codec.stored_names import stored_name
from paxos.typed.declarations import rules_of
from paxos.typed.tables._entries import TrackedRows
from paxos.typed.tables._journal import INIT_MARK, Journal
from paxos.typed.tables._transaction import TRANSACTIONS
from paxos.typed.tables.attributes import attribute_names
from paxos.typed.tables.backfills import do_page, move_cursor
from paxos.typed.tables.dropping import with_swept_attributes
from paxos.typed.tables.loading import load
from paxos.typed.tables.recorded_backfills import DOUBTED, backfilled_tables, backfills_of, marked
from paxos.typed.tables.stored import StoredState, held_by, tables_in

#: The limits for the changes, events and outcomes of one call, and of all calls of a write set.
MOST_CALL_BYTES: Final = 64 << 20
MOST_WRITE_SET_BYTES: Final = 100 << 20


class Tentative:
    """A new object of ``machine_class`` on a copy of the applied state of ``root``. Both share each block until one changes it.

    If there is no state yet, the first changes are those of ``__init__``, and record the class under its ``checksum``.
    Without a ``machine_class`` it runs no code, and serves only for layouts and backfills.
    Raises TypeError if the layout lacks the class. ``failed(what, error)`` gets each undeclared exception of a command.

    See :class:`CommandRunner` for ``run``, ``wake``, ``ask`` and ``stores_frames``.
    ``journal`` has the changes of the open write set.
    """

    def __init__(
        self,
        root: StateMachine,
        machine_class: type | None,
        context: Context,
        failed: Callable[[str, BaseException], object],
        others: int = 0,
        checksum: str = "",
        stores_frames: Callable[[], bool] = bool,
    ) -> None:
        applied = applied_state(root).pinned()
        #: The recorded backfills that the class has as methods, and all that it declares.
        self.methods = {} if machine_class is None else backfilled_tables(machine_class)
        self.backfills = {} if machine_class is None else backfills_of(machine_class)
        if machine_class is None:
            self._begin(applied, {}, others)
            return
        self.machine = object_beside(root, machine_class, context)
        own = load(self.machine, applied if applied.recorded else held_by(root))
        transaction = TRANSACTIONS[id(self.machine)]
        if not applied.recorded:
            marks = {INIT_MARK + name: transaction.codec.encode_row(None) for name in own.assigned}
            own = own._replace(classes={checksum: own.classes[""]}, assigned=own.assigned | marks)
        self._begin(own, {name: stored.encode() for stored, name in attribute_names(machine_class).items()}, others)
        transaction.journal, layout = self.journal, own.layout()
        try:
            self.journal.start_from(applied.laid_out(layout).sections(), None if layout == applied.layout() else layout)
        except OverflowError:
            raise TypeError(
                f"the first rows of {machine_class.__name__} are larger than {MOST_WRITE_SET_BYTES:,} bytes. "
                "Begin with an empty table, and fill it in pages with a command"
            ) from None
        rules, old_callers = rules_of(machine_class), bookkeeping_of(root).old_callers
        refused = partial(unknown_command, root)
        runner = CommandRunner(self.machine, rules, transaction, refused, failed, old_callers, stores_frames)
        self.run, self.wake, self.ask = runner.run, runner.wake, runner.ask

    def _begin(self, state: StoredState, stored_names: dict[str, bytes], others: int) -> None:
        self.state = state
        self.journal = Journal(state.sections(), stored_names, MOST_CALL_BYTES, MOST_WRITE_SET_BYTES)
        self.reserve_for_others(others)

    def reserve_for_others(self, others: int) -> None:
        """Notes how many bytes of the open write set the other state machines of the group have taken."""
        self._others = others
        self.journal.set_limit(max(MOST_WRITE_SET_BYTES - others, 0))

    def lay_out(self, layout: bytes) -> None:
        """Gives the state another layout. No code may run afterwards. Raises ValueError, and has then changed nothing."""
        laid_out = self.state._replace(assigned=self.journal.assigned_attributes()).laid_out(layout)
        self.state = with_swept_attributes(laid_out) if laid_out.dropped else laid_out
        self.reserve_for_others(self._others)  # ends the limit of the last call
        self.journal.follow(self.state.sections())
        self.journal.start_from(laid_out.sections(), layout)

    def correct_index(self, index: bytes, changes: list[tuple[bytes, bytes | None]]) -> None:
        """Stores entries that follow the time zone rules of this machine; see tables/own_entries.py."""
        entries = TrackedRows(self.state.stored_index(index).entries)
        for entry, value in changes:
            entries.swap(entry, value)
        entries.write_to(self.journal, False)

    @property
    def has_backfills(self) -> bool:
        return self.state.first_backfill() is not None

    def do_backfill_page(self) -> None:
        """Does one page, if any. Call this before the calls of a write set. After an exception, drop this object."""
        self.reserve_for_others(self._others)
        for section in do_page(self.state):
            section.write_to(self.journal, False)

    def leave_deleted_rows(self) -> None:
        """Moves each cursor off a deleted row. A backfill may be stuck for long, and a purge must leave no key (rule 105)."""
        for name in (state := self.state).unfinished():
            if (key := state.position(name)[1]) and state.tables[state.records[name]].rows.get(key) is None:
                self.reserve_for_others(self._others)  # ends the limit of the last call
                move_cursor(state, name, [key]).write_to(self.journal, False)

    def checksums(self) -> dict[str, list[int]]:
        """Returns, for each declared backfill, the checksums of all that it may read or write."""
        tables = {name: self.state.tables[stored_name(type(self.machine), name)] for name in tables_in(self.machine)}
        return {
            name: [tables[table].rows.checksum if table in tables else self.journal.checksum() for table in each.uses]
            for name, each in self.backfills.items()
        }

    def layout_after_edit(self, before: dict[str, list[int]]) -> bytes | None:
        """Returns the layout in which the backfills with other ``checksums`` are in doubt. An edit keeps no field right."""
        edited = {name for name, now in self.checksums().items() if now != before[name]}
        kept = {name: each for name, each in self.state.records.items() if name not in edited & self.methods.keys()}
        records = {name: marked(each, DOUBTED) if name in edited else each for name, each in kept.items()}
        return None if records == self.state.records else self.state._replace(records=records).layout()
