"""The state machines of the workload ``service``. A ledger lists all that it has applied."""

import random
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple
from uuid import UUID
from zlib import crc32

from paxos import Table, stored_as
from paxos.machine.statemachine import StateMachine
from paxos.testing.cluster import Violation
from paxos.typed.commands import command, query
from paxos.typed.replicated import Replicated
from simulation.poisoned_values import POISON
from simulation.undone_calls import meet_host

__all__ = [
    "EMITS",
    "HOST_DICE",
    "KIND",
    "LUCKY",
    "SIMPLE",
    "THREAD_KIND",
    "TOPIC",
    "AnyLedger",
    "AnyNewLedger",
    "Code",
    "Entry",
    "Release",
    "Stumble",
    "expect",
    "releases",
]

KIND: Final = "ledger"
#: Only the ledgers on disk have that thread. For typed ones, this is just a second kind.
THREAD_KIND: Final = "ledger with own_thread"
#: A ledger emits the entries of the requests whose names begin so.
EMITS: Final = "e"
TOPIC: Final = "entries"
#: A ledger draws a ticket for each request whose name ends so.
LUCKY: Final = "~"
#: Chance outside the replicated state. Real chance would change the sizes of compressed checkpoints, so no seed would repeat.
HOST_DICE: Final = random.Random()
#: Seconds from a command until its timer is due.
TIMER_SECONDS: Final = 0.3


class Stumble(Exception):
    """An ordinary bug. Its arguments are the entry that it undoes, and the entry before that, or None."""


@dataclass(frozen=True)
class Seal:
    id: UUID = field(default_factory=lambda: UUID(bytes=HOST_DICE.randbytes(16)))
    secret: bytes = field(default_factory=lambda: HOST_DICE.randbytes(4))


@dataclass(frozen=True)
class Ticket:
    """Differs in each run of a command."""

    drawn_at: bytes
    seal: Seal = field(default_factory=Seal)

    def mark(self) -> bytes:
        return crc32(self.drawn_at + self.seal.id.bytes + self.seal.secret).to_bytes(4)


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
    mark: bytes = b""
    """That of its ticket, if it has one. So an answer fits only the run of the command that counts."""


def expect(what: str, found: object, model: object) -> None:
    if found != model:
        raise Violation(f"a ledger has the {what} {found}, but its model has {model}")


class AnyLedger(Replicated):
    """The commands and queries of all releases. Each subclass adds to the state."""

    RELEASE = 0
    emits = Entry
    listed: Table[int, Entry]
    due: tuple[float, ...] = ()
    payload: bytes = b""  # of the last entry. A large one makes its write set travel in parts
    ticket: Ticket | None = None
    strained: str = ""  # the last request that has met its host. The timers meet it, too

    def note(self, request: str, payload: bytes) -> Entry:
        """Adds an entry."""
        self.payload = payload
        self.ticket = Ticket(HOST_DICE.randbytes(8)) if request.endswith(LUCKY) else None
        place, times = len(self.listed), (self.paxos.now, self.paxos.steady)
        entry = self.listed[place] = Entry(place, request, crc32(payload), self.RELEASE, *times, self.mark())
        return entry

    def mark(self) -> bytes:
        return b"" if self.ticket is None else self.ticket.mark()

    def entries(self) -> list[Entry]:
        entries = list(self.listed.values())
        expect("entries", [entry.place for entry in entries], list(range(len(entries))))
        for last in entries[-1:]:
            expect("payload and ticket", (crc32(self.payload), self.mark()), (last.checksum, last.mark))
        return entries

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
        """No node can apply its write set. ``check`` finds the entry if a node keeps a part of it."""
        self.emit(TOPIC, self.note(POISON, b""))

    @command
    def strain(self, request: str, payload: bytes) -> Entry:
        entry, self.strained = self.enter(request, payload, True), request
        meet_host(request)
        return entry

    @command
    def stumble(self, request: str, payload: bytes) -> None:
        """Fails its call, after it has made an entry."""
        before = self.newest()
        raise Stumble(self.announce(self.note(request, payload)), before)

    @command(raises=Stumble)
    def decline(self, request: str, payload: bytes) -> None:
        """Is ``stumble`` with a declared exception. A nested command makes the changes."""
        before = self.newest()
        raise Stumble(self.enter(request, payload, True), before)

    @command
    def release(self) -> int:
        """Returns the release of the leader."""
        return self.RELEASE

    @query
    def length(self) -> int:
        return len(self.entries())

    @query
    def newest(self) -> Entry | None:
        return self.listed.get(len(self.listed) - 1)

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
        meet_host(f"timer of {self.strained}")


class AnyNewLedger(AnyLedger):
    """The commands that release 1 lacks."""

    @command
    def enter_new(self, request: str, payload: bytes) -> Entry:
        return self.announce(self.note(request, payload))


class Ledger(AnyLedger):
    """Release 1 of a simple ledger."""

    RELEASE = 1


class NewLedger(Ledger, AnyNewLedger):
    """Release 2 has one more command, and counts its own entries. That count must survive a rollback."""

    RELEASE = 2
    newer: int = 0

    def note(self, request: str, payload: bytes) -> Entry:
        self.newer += 1
        return super().note(request, payload)

    def entries(self) -> list[Entry]:
        expect("count", self.newer, sum(entry.release > 1 for entry in self.listed.values()))
        return super().entries()


class CorrectedLedger(NewLedger):
    """Release 3 has the schema of release 2."""

    RELEASE = 3


class Release(NamedTuple):
    """The code of a node."""

    number: int
    old_rules: bool = True
    """Whether a ledger of bytes still has the rules of the earlier releases."""


class Code(NamedTuple):
    """The classes of one release of the service."""

    plain: type[StateMachine]
    with_thread: type[StateMachine]


def _release(ledger: Any) -> Code:
    @stored_as("Ledger")
    class Plain(ledger):  # type: ignore[misc]
        pass

    return Code(Plain, Plain)


def releases(*ledgers: type[AnyLedger]) -> dict[Release, Code]:
    """Returns the classes of all releases."""
    return {Release(number): _release(ledger) for number, ledger in enumerate(ledgers, 1)}


SIMPLE: Final = releases(Ledger, NewLedger, CorrectedLedger)
