"""The state machines of the workloads ``service`` and ``files``. A ledger lists all that it has applied."""

from __future__ import annotations

from collections import deque
from collections.abc import MutableSequence
from typing import Any, Final, NamedTuple
from zlib import crc32

from typing_extensions import override

from campaign.poisoned_values import Poisoned
from campaign.stumbling_calls import Stumble
from paxos import conversion
from paxos.machine.codec.classes import Transient
from paxos.machine.commands import command, query
from paxos.machine.deploy.frozen import EARLIER_CLASSES
from paxos.machine.replicated import Replicated

__all__ = [
    "EMITS",
    "IN_MEMORY",
    "POISON",
    "TOPIC",
    "AnyLedger",
    "AnyNewLedger",
    "Code",
    "Entry",
    "Release",
    "releases",
]

#: A ledger emits the entries of the requests whose names begin so.
EMITS: Final = "e"
TOPIC: Final = "entries"
#: The request of the command that no node can apply.
POISON: Final = "poison"
#: Seconds from a command until its timer is due.
TIMER_SECONDS: Final = 0.3
#: The entries on one page of the new ledger.
PAGE_ENTRIES: Final = 8


class Entry(NamedTuple):
    """The trace that one command, or one timer, leaves in a ledger."""

    place: int
    request: str
    """The name of the request. A timer has an empty name."""
    checksum: int
    """The checksum of the payload."""
    release: int
    """The number of the release whose code has made the entry."""
    time: float
    steady: float = 0.0


class AnyLedger(Replicated):
    """The commands and queries of all releases. Each subclass has its own layout of the state."""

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
            self.timers().append(self.paxos.steady + TIMER_SECONDS)
        return self.announce(self.note(request, payload))

    @command
    def poison(self) -> None:
        """Fails on every node, after it has changed the state. ``judge`` finds the entry if a node keeps this state."""
        self.emit(TOPIC, self.note(POISON, b""))
        raise Poisoned

    @command
    def stumble(self, request: str, payload: bytes) -> None:
        """Fails its call on every node. Its entry stays, unless the ledger has tables."""
        raise Stumble(self.announce(self.note(request, payload)))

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
    """The commands that release 1 lacks."""

    @command
    def enter_new(self, request: str, payload: bytes) -> Entry:
        return self.announce(self.note(request, payload))


class Ledger(AnyLedger):
    """Release 1."""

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
    """Release 2 has one more command and another layout, with a shared object and a transient attribute."""

    RELEASE = 2
    pages: list[list[Entry]]
    last_page: list[Entry]  # it is also in `pages`
    due: deque[float]
    page_size: int  # it comes from an argument, so the upgrade needs a verdict
    count: Transient[int] = 0

    def __init__(self, page_size: int = PAGE_ENTRIES) -> None:
        self.page_size = page_size
        self.last_page, self.due = [], deque()
        self.pages = [self.last_page]

    @conversion(changes=["due", "pages", "last_page"], drops=["listed"])
    def upgrade_from_1(self, old: Any) -> None:
        self.pages.insert(0, old.listed)
        self.due = deque(old.due)

    def downgrade_to_1(self, old: Any) -> None:
        old.listed, old.due = self.entries(), list(self.due)

    @override
    def after_restore(self) -> None:
        self.count = sum(map(len, self.pages))

    def note(self, request: str, payload: bytes) -> Entry:
        if len(self.last_page) == self.page_size:
            self.last_page = []
            self.pages.append(self.last_page)
        context = self.paxos
        self.last_page.append(Entry(self.count, request, crc32(payload), self.RELEASE, context.now, context.steady))
        self.count += 1
        return self.last_page[-1]

    def entries(self) -> list[Entry]:
        return [entry for page in self.pages for entry in page]

    def timers(self) -> MutableSequence[float]:
        return self.due


class CorrectedLedger(NewLedger):
    """Release 3 has the layout of release 2, and its ``upgrade_from_1``. That method fails if it runs twice."""

    RELEASE = 3


class Release(NamedTuple):
    """The code of a node."""

    number: int
    copies: bool = True
    """Whether it has frozen copies of the other releases. Release 1 never has any."""


class Code(NamedTuple):
    """The classes of one release of the service."""

    plain: type[AnyLedger]
    with_thread: type[AnyLedger]


def _release(ledger: Any, *copies: Code) -> Code:
    """Returns new classes with these frozen copies. For a cluster, all classes from the same ``ledger`` are the same code."""

    class Plain(ledger):  # type: ignore[misc]
        pass

    class WithThread(Plain):
        own_thread = True

    EARLIER_CLASSES[Plain] = tuple(each.plain for each in copies)
    EARLIER_CLASSES[WithThread] = tuple(each.with_thread for each in copies)
    return Code(Plain, WithThread)


def releases(*ledgers: type[AnyLedger]) -> dict[Release, Code]:
    """Returns the classes of all releases."""
    bare = {Release(number, copies=False): _release(ledger) for number, ledger in enumerate(ledgers, 1)}
    later = {Release(number): _release(ledger, *bare.values()) for number, ledger in enumerate(ledgers[1:], 2)}
    return bare | later | {Release(1): bare[Release(1, copies=False)]}


IN_MEMORY: Final = releases(Ledger, NewLedger, CorrectedLedger)
