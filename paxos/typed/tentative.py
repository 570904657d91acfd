"""The state on which a leader runs commands, ahead of the applied one (rules 86 and 64)."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from paxos.machine.context import Context
from paxos.machine.statemachine import StateMachine
from paxos.typed._calls import CommandRunner
from paxos.typed.declarations import rules_of
from paxos.typed.replicated import applied_state, first_state, object_beside, unknown_command
from paxos.typed.tables._journal import Journal
from paxos.typed.tables._transaction import TRANSACTIONS
from paxos.typed.tables.loading import attribute_names, load
from paxos.typed.tables.stored import held_by

#: The limits for the changes, events and outcomes of one call, and of all calls of a commit.
MOST_CALL_BYTES: Final = 64 << 20
MOST_COMMIT_BYTES: Final = 100 << 20


class Tentative:
    """A new object of ``kind`` on a copy of the applied state of ``root``. Both share each block until one changes it.

    The first changes are those that the class itself makes: the state of ``__init__``, another schema, or new indexes.
    Raises TypeError if the data do not fit the class. ``failed(what, error)`` gets each undeclared exception of a command.

    See :class:`CommandRunner` for ``run``, ``wake`` and ``ask``, and :class:`Journal` for the other methods.
    """

    def __init__(
        self,
        root: StateMachine,
        kind: type,
        context: Context,
        failed: Callable[[str, BaseException], object],
        others: int = 0,
    ) -> None:
        applied = applied_state(root).pinned()
        self.machine = object_beside(root, kind, context)
        load(self.machine, applied if applied.recorded else first_state(root, kind))
        own, transaction = held_by(self.machine), TRANSACTIONS[id(self.machine)]
        stored_names = {name: stored.encode() for stored, name in attribute_names(kind).items()}
        self._journal = transaction.journal = Journal(own.sections(), stored_names, MOST_CALL_BYTES, MOST_COMMIT_BYTES)
        self.leave_room(others)
        layout = own.layout()
        try:
            self._journal.start_from(
                applied.laid_out(layout).sections(), None if layout == applied.layout() else layout
            )
        except OverflowError:
            raise TypeError(
                f"the first rows or the new indexes of {kind.__name__} are larger than {MOST_COMMIT_BYTES:,} bytes. Begin with "
                "an empty table, and fill it in pages with a command"
            ) from None
        runner = CommandRunner(self.machine, rules_of(kind), transaction, partial(unknown_command, root), failed)
        self.run, self.wake, self.ask = runner.run, runner.wake, runner.ask
        self.take, self.checksum = self._journal.take, self._journal.checksum

    def leave_room(self, others: int) -> None:
        """Notes how many bytes of the open commit the other state machines of the group have taken."""
        self._journal.set_limit(max(MOST_COMMIT_BYTES - others, 0))

    @property
    def size(self) -> int:
        return self._journal.size

    @property
    def diverged(self) -> int:
        return self._journal.diverged
