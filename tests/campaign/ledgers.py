"""The state machines of the workloads ``service`` and ``files``. A ledger lists all that it has applied."""

from __future__ import annotations

from collections import deque
from collections.abc import MutableSequence
from typing import Final, NamedTuple
from zlib import crc32

from typing_extensions import override

from campaign.ledger_readers import EMITS, TOPIC
from campaign.poisoned_values import Poisoned
from paxos.codec.classes import Transient
from paxos.machine.commands import command, query
from paxos.machine.replicated import Replicated

__all__ = ["IN_MEMORY", "POISON", "AnyLedger", "AnyNewLedger", "Code", "Entry", "LastLedger", "Ledger", "NewLedger"]

#: The request of the command that no node can apply.
POISON: Final = "poison"
#: Seconds from a command until its timer is due.
TIMER: Final = 0.3
#: The entries on one page of the new ledger.
PAGE: Final = 8


class Entry(NamedTuple):
    """The trace that one command, or one timer, leaves in a ledger."""

    place: int
    request: str
    """The name of the request. A timer has an empty name."""
    checksum: int
    """The checksum of the payload."""
    version: int
    time: float
    steady: float = 0.0


class AnyLedger(Replicated):
    """The commands and queries of all versions. Each subclass has its own layout of the state."""

    emits = Entry

    def note(self, request: str, payload: bytes) -> Entry:
        """Adds an entry."""
        raise NotImplementedError

    def entries(self) -> list[Entry]:
        raise NotImplementedError

    def timers(self) -> MutableSequence[float]:
        raise NotImplementedError

    def announce(self, entry: Entry) -> Entry:
        if entry.request.startswith(EMITS):
            self.emit(TOPIC, entry)
        return entry

    @command
    def enter(self, request: str, payload: bytes, timer: bool) -> Entry:
        if timer:
            self.timers().append(self.paxos.steady + TIMER)
        return self.announce(self.note(request, payload))

    @command
    def poison(self) -> None:
        """Fails on every node, after it has changed the state. ``judge`` finds the entry if a node keeps this state."""
        self.emit(TOPIC, self.note(POISON, b""))
        raise Poisoned

    @query
    def length(self) -> int:
        return len(self.entries())

    @query
    def epoch(self) -> int:
        return self.paxos.epoch

    @query
    def state(self) -> tuple[list[Entry], list[float]]:
        return self.entries(), list(self.timers())

    def wake_at(self) -> float | None:
        return next(iter(self.timers()), None)

    def wake(self) -> None:
        timers = self.timers()
        while timers and timers[0] <= self.paxos.steady:
            del timers[0]
        self.note("", b"")


class AnyNewLedger(AnyLedger):
    """The commands of version 2."""

    @command
    def enter_new(self, request: str, payload: bytes) -> Entry:
        return self.announce(self.note(request, payload))


class Ledger(AnyLedger):
    """The old code, which knows only version 1 of the rules."""

    listed: list[Entry]
    due: list[float]

    def __init__(self) -> None:
        self.listed, self.due = [], []

    def note(self, request: str, payload: bytes) -> Entry:
        self.listed.append(Entry(len(self.listed), request, crc32(payload), 1, self.paxos.now, self.paxos.steady))
        return self.listed[-1]

    def entries(self) -> list[Entry]:
        return self.listed

    def timers(self) -> MutableSequence[float]:
        return self.due


class NewLedger(AnyNewLedger):
    """The new code. Version 2 has one more command and another layout, with a shared object and a transient attribute."""

    versions: tuple[int, ...] = (1, 2)
    pages: list[list[Entry]]
    last_page: list[Entry]  # it is also in `pages`
    due: deque[float]
    count: Transient[int] = 0

    def __init__(self) -> None:
        self.last_page, self.due = [], deque()
        self.pages = [self.last_page]

    def upgrade_from(self, old: Ledger) -> None:
        self.pages.insert(0, old.listed)
        self.due.extend(old.due)

    @override
    def after_restore(self) -> None:
        self.count = sum(map(len, self.pages))

    def note(self, request: str, payload: bytes) -> Entry:
        if len(self.last_page) == PAGE:
            self.last_page = []
            self.pages.append(self.last_page)
        context = self.paxos
        self.last_page.append(Entry(self.count, request, crc32(payload), context.version, context.now, context.steady))
        self.count += 1
        return self.last_page[-1]

    def entries(self) -> list[Entry]:
        return [entry for page in self.pages for entry in page]

    def timers(self) -> MutableSequence[float]:
        return self.due


class LastLedger(NewLedger):
    """The code after version 1 was retired."""

    versions = (2,)


class ThreadLedger(Ledger):
    own_thread = True


class NewThreadLedger(NewLedger):
    own_thread = True


class LastThreadLedger(LastLedger):
    own_thread = True


class Code(NamedTuple):
    """The classes of one release of the service."""

    plain: type[AnyLedger]
    with_thread: type[AnyLedger]


#: The releases. The classes in memory also serve as their names.
IN_MEMORY: Final[dict[type[AnyLedger], Code]] = {
    Ledger: Code(Ledger, ThreadLedger),
    NewLedger: Code(NewLedger, NewThreadLedger),
    LastLedger: Code(LastLedger, LastThreadLedger),
}
