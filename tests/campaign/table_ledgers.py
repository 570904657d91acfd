"""A part of the workload ``service``: in some runs the ledgers have tables and an outbox (rules 77 and 79).

Release 1 has dicts, release 2 has tables and the outbox, and release 3 adds a field and an index. The judge of the service
compares the entries with the answers. All other rows, the attributes and the effects follow from these entries, and each read
checks that. So any trace of a command that was undone ends the run.
"""

from __future__ import annotations

from collections.abc import MutableSequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final
from zlib import crc32

from campaign.ledgers import TIMER_SECONDS, AnyLedger, AnyNewLedger, Entry, releases
from campaign.stumbling_calls import Stumble
from campaign.undone_calls import meet_host
from paxos import Index, Table, command, conversion
from paxos.recipes import Outbox
from paxos.recipes.jobs import JobMachine
from paxos.testing.cluster import Violation

__all__ = ["ADDED", "WITH_TABLES", "AnyNewTableLedger", "AnyTableLedger"]

#: A rollback of release 3 gives these up.
ADDED: Final = "Account.points", "points"
ACCOUNTS: Final = 5
#: So many entries are in the index. Each further one deletes a row.
RECENT_ENTRIES: Final = 3


@dataclass
class Account:
    places: list[int]


class AnyTableLedger(AnyLedger):
    """The code that works with dicts and with tables."""

    RELEASE = 1
    count: int = 0

    if TYPE_CHECKING:
        listed: Any
        accounts: Any
        recent: Any
        due: Any

    def account(self, number: int) -> Any:
        return self.accounts.setdefault(number, Account([]))

    def note(self, request: str, payload: bytes) -> Entry:
        entry = Entry(self.count, request, crc32(payload), self.RELEASE, self.paxos.now, self.paxos.steady)
        self.listed[entry.place] = entry
        self.account(entry.place % ACCOUNTS).places.append(entry.place)
        self.recent[request, entry.place] = None
        if old := self.listed.get(entry.place - RECENT_ENTRIES):
            del self.recent[old.request, old.place]
        self.count += 1
        return entry

    def entries(self) -> list[Entry]:
        entries, places = list(self.listed.values()), list(range(self.count))
        _expect("entries", [each.place for each in entries], places)
        accounts = {number: each.places for number, each in self.accounts.items()}
        _expect("accounts", accounts, {number: places[number::ACCOUNTS] for number in places[:ACCOUNTS]})
        _expect("index", sorted(self.recent), sorted((each.request, each.place) for each in entries[-RECENT_ENTRIES:]))
        return entries

    def timers(self) -> MutableSequence[float]:
        return list(self.due)

    @command
    def enter(self, request: str, payload: bytes, timer: bool) -> Entry:
        if timer:
            self.due[self.paxos.steady + TIMER_SECONDS] = None
        return self.announce(self.note(request, payload))

    @command(raises=Stumble)
    def decline(self, request: str, payload: bytes) -> None:
        """Is ``stumble`` with a declared exception. A nested command makes the changes."""
        raise Stumble(self.enter(request, payload, True))

    def wake_at(self) -> float | None:
        return next(iter(self.due), None)

    def wake(self) -> None:
        for at in self.timers():
            if at <= self.paxos.steady:
                del self.due[at]
        self.note("", b"")


def _expect(what: str, found: object, model: object) -> None:
    if found != model:
        raise Violation(f"a ledger has the {what} {found}, but its model has {model}")


class DictLedger(AnyTableLedger):
    """Release 1."""

    listed: dict[int, Entry]
    accounts: dict[int, Account]
    recent: dict[tuple[str, int], None]
    due: dict[float, None]

    def __init__(self) -> None:
        self.listed, self.accounts, self.recent, self.due = {}, {}, {}, {}


class AnyNewTableLedger(AnyTableLedger, AnyNewLedger):
    """The commands that need transactions. An operator tells them apart by their names in an alarm."""

    @command
    def strain(self, request: str, payload: bytes) -> Entry:
        entry = self.enter(request, payload, True)
        meet_host(request, always=False)
        return entry

    @command
    def overload(self, request: str, payload: bytes) -> Entry:
        entry = self.enter(request, payload, True)
        meet_host(request, always=True)
        return entry


class TableLedger(AnyNewTableLedger, Outbox[Entry]):
    """Release 2."""

    RELEASE = 2
    listed: Table[int, Entry]
    accounts: Table[int, Account]
    recent: Table[tuple[str, int], None]
    due: Table[float, None]
    by_request = Index[Entry]("listed", "request", "place", unique=True)

    def entries(self) -> list[Entry]:
        entries = super().entries()
        _expect("effects", [*self._job_items.values()], entries)
        _expect("declared index", [*self.by_request], sorted((each.request, each.place) for each in entries))
        return entries

    @conversion(changes=["listed", "accounts", "recent", "due"])
    def upgrade_from_1(self, old: Any) -> None:
        self.accounts = old.accounts  # the other tables stay as the library has filled them
        for entry in self.listed.values():
            self.add_effect(entry)

    @conversion(drops=[*JobMachine.__annotations__][1:])  # all but `emits`
    def downgrade_to_1(self, old: Any) -> None:
        old.listed = dict(self.listed)

    def note(self, request: str, payload: bytes) -> Entry:
        self.add_effect(entry := super().note(request, payload))
        return entry


@dataclass
class WiderAccount:
    places: list[int]
    points: int = 0


WiderAccount.__name__ = WiderAccount.__qualname__ = "Account"  # it stands for the edited class


class WiderLedger(TableLedger):
    """Release 3 gives points to some accounts. The others go on with the default."""

    RELEASE = 3
    accounts: Table[int, WiderAccount]  # type: ignore[assignment]
    by_points = Index[WiderAccount]("accounts", "points")
    points: int = 0

    def account(self, number: int) -> Any:
        account = self.accounts.setdefault(number, WiderAccount([]))
        account.points += number % 2
        self.points += number % 2
        return account

    def entries(self) -> list[Entry]:
        _expect("points", sum(each.points for each in self.accounts.values()), self.points)
        _expect("ranking", [*self.by_points], sorted((each.points, number) for number, each in self.accounts.items()))
        return super().entries()


WITH_TABLES: Final = releases(DictLedger, TableLedger, WiderLedger)
