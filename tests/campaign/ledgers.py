"""The state machines of the workload ``service``. A ledger lists all that it has applied."""

from __future__ import annotations

from typing import Any, Final, NamedTuple
from zlib import crc32

from campaign.poisoned_values import Poisoned
from campaign.stumbling_calls import Stumble
from paxos import stored_as
from paxos.machine.commands import command, query
from paxos.machine.deploy.frozen import EARLIER_CLASSES
from paxos.machine.replicated import Replicated
from paxos.machine.statemachine import StateMachine
from paxos.testing.cluster import Violation

__all__ = [
    "EMITS",
    "IN_ATTRIBUTES",
    "KIND",
    "POISON",
    "THREAD_KIND",
    "TOPIC",
    "AnyLedger",
    "AnyNewLedger",
    "Code",
    "Entry",
    "Release",
    "expect",
    "releases",
]

KIND: Final = "ledger"
THREAD_KIND: Final = "ledger with own_thread"
#: A ledger emits the entries of the requests whose names begin so.
EMITS: Final = "e"
TOPIC: Final = "entries"
#: The request of the command that no node can apply.
POISON: Final = "poison"
#: Seconds from a command until its timer is due.
TIMER_SECONDS: Final = 0.3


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


def expect(what: str, found: object, model: object) -> None:
    if found != model:
        raise Violation(f"a ledger has the {what} {found}, but its model has {model}")


class AnyLedger(Replicated):
    """The commands and queries of all releases. Each subclass has its own layout of the state."""

    emits = Entry
    due: tuple[float, ...] = ()

    def note(self, request: str, payload: bytes) -> Entry:
        """Adds an entry."""
        raise NotImplementedError

    def entries(self) -> list[Entry]:
        raise NotImplementedError

    def announce(self, entry: Entry) -> Entry:
        if entry.request.startswith(EMITS):
            self.emit(TOPIC, entry)
        return entry

    @command
    def enter(self, request: str, payload: bytes, timer: bool) -> Entry:
        if timer:
            self.due += (self.paxos.steady + TIMER_SECONDS,)
        return self.announce(self.note(request, payload))

    @command
    def poison(self) -> None:
        """Fails on every node, after it has changed the state. ``judge`` finds the entry if a node keeps this state."""
        self.emit(TOPIC, self.note(POISON, b""))
        raise Poisoned

    @command
    def stumble(self, request: str, payload: bytes) -> None:
        """Fails its call on every node, after it has made an entry."""
        raise Stumble(self.announce(self.note(request, payload)))

    @command(raises=Stumble)
    def decline(self, request: str, payload: bytes) -> None:
        """Is ``stumble`` with a declared exception. A nested command makes the changes."""
        raise Stumble(self.enter(request, payload, True))

    @query
    def length(self) -> int:
        return len(self.entries())

    @query
    def epoch(self) -> int:
        return self.paxos.epoch

    @query
    def state(self) -> tuple[list[Entry], list[float]]:
        return self.entries(), list(self.due)

    def wake_at(self) -> float | None:
        return next(iter(self.due), None)

    def wake(self) -> None:
        self.due = tuple(at for at in self.due if at > self.paxos.steady)
        self.note("", b"")


class AnyNewLedger(AnyLedger):
    """The commands that release 1 lacks."""

    @command
    def enter_new(self, request: str, payload: bytes) -> Entry:
        return self.announce(self.note(request, payload))


class Ledger(AnyLedger):
    """Release 1 of a ledger without tables."""

    RELEASE = 1
    listed: tuple[Entry, ...] = ()

    def note(self, request: str, payload: bytes) -> Entry:
        entry = Entry(len(self.listed), request, crc32(payload), self.RELEASE, self.paxos.now, self.paxos.steady)
        self.listed += (entry,)
        return entry

    def entries(self) -> list[Entry]:
        return list(self.listed)


class NewLedger(Ledger, AnyNewLedger):
    """Release 2 has one more command, and counts its own entries. That count must survive a rollback."""

    RELEASE = 2
    newer: int = 0

    def note(self, request: str, payload: bytes) -> Entry:
        self.newer += 1
        return super().note(request, payload)

    def entries(self) -> list[Entry]:
        expect("count", self.newer, sum(entry.release > 1 for entry in self.listed))
        return super().entries()


class CorrectedLedger(NewLedger):
    """Release 3 has the schema of release 2."""

    RELEASE = 3


class Release(NamedTuple):
    """The code of a node."""

    number: int
    copies: bool = True
    """Whether it has frozen copies of the other releases, or their rules on disk. Release 1 never has any."""


class Code(NamedTuple):
    """The classes of one release of the service."""

    plain: type[StateMachine]
    with_thread: type[StateMachine]


def _release(ledger: Any, *copies: Code) -> Code:
    """Returns new classes with these frozen copies. For a cluster, all classes from the same ``ledger`` are the same code."""

    @stored_as("Ledger")
    class Plain(ledger):  # type: ignore[misc]
        pass

    @stored_as("Ledger")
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


IN_ATTRIBUTES: Final = releases(Ledger, NewLedger, CorrectedLedger)
