"""The leader of a typed state machine, without a node. Each write set is applied at once."""

from typing import Any

from paxos.machine.context import Context
from paxos.typed.bookkeeping import applied_state, join_node, object_beside
from paxos.typed.events import event_value
from paxos.typed.tables.loading import extended_layout
from paxos.typed.tentative import Tentative


def record_class(root: Any, cls: Any) -> bytes:
    """Adds a class to the layout, and fills its indexes. Returns the changes, which it has applied."""
    applied, tentative = applied_state(root), Tentative(root, None, Context(), print)
    if (layout := extended_layout(applied.pinned(), cls, "")) is not None:
        tentative.lay_out(layout)
    while tentative.has_backfills:
        tentative.do_backfill_page()
    applied.apply_changes(changes := tentative.journal.take(), print)
    return changes


class LoneLeader:
    """``view`` shows the applied state. It has the class ``cls``, by default that of ``root``."""

    def __init__(self, root: Any, cls: Any = None) -> None:
        join_node(root)
        self.root, self.applied, self.context = root, applied_state(root), Context()
        self.events: list[object] = []
        self.failures: list[str] = []
        self.lead(cls or type(root))

    def lead(self, cls: Any) -> bytes:
        """Makes a new tentative state, as after an election or for an upgrade. Returns the changes that this needs."""
        failures = self.failures
        changes = record_class(self.root, cls) if self.applied.has_layout else b""
        self.tentative = Tentative(self.root, cls, self.context, lambda what, _: failures.append(what))
        self.cls = cls
        self.view = self.root if cls is type(self.root) else object_beside(self.root, cls, self.context)
        self.applied.show_in(None)
        return changes + self.apply_write_set()

    def apply_write_set(self) -> bytes:
        self.changes = self.tentative.journal.take()
        self.applied.apply_changes(self.changes, lambda _, data: self.events.append(event_value(self.cls, data)))
        if not self.applied.is_shown:
            self.applied.show_in(self.view)
        assert self.applied.checksum() == self.tentative.journal.checksum()
        return self.changes

    def run(self, *calls: Any) -> list[bytes]:
        """Makes one write set of commands or their bytes, and returns the outcomes."""
        outcomes = self.tentative.run([getattr(call, "data", call) for call in calls])
        self.apply_write_set()
        return outcomes

    def execute(self, call: Any) -> Any:
        return call.method.result(*self.run(call))
