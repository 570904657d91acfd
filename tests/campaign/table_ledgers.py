"""A part of the workload ``service``: in some runs the ledgers have tables and an outbox (rules 77 and 79).

Release 2 adds the outbox, and release 3 adds a field and an index. The judge of the service
compares the entries with the answers. All other rows, the attributes and the effects follow from these entries, and each read
checks that. So any trace of a command that was undone ends the run.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final
from zlib import crc32

from campaign.ledgers import AnyLedger, AnyNewLedger, Entry, expect, releases
from campaign.undone_calls import meet_host
from paxos import Index, Table, command
from paxos.recipes import Outbox

__all__ = ["WITH_TABLES", "AnyNewTableLedger"]

ACCOUNTS: Final = 5
#: So many entries are in the index. Each further one deletes a row.
RECENT_ENTRIES: Final = 3


@dataclass
class Account:
    places: list[int]


class AnyTableLedger(AnyLedger):
    """Release 1."""

    RELEASE = 1
    count: int = 0
    listed: Table[int, Entry]
    accounts: Table[int, Account]
    recent: Table[tuple[str, int], None]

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
        expect("entries", [each.place for each in entries], places)
        accounts = {number: each.places for number, each in self.accounts.items()}
        expect("accounts", accounts, {number: places[number::ACCOUNTS] for number in places[:ACCOUNTS]})
        expect("index", sorted(self.recent), sorted((each.request, each.place) for each in entries[-RECENT_ENTRIES:]))
        return entries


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
    by_request = Index[Entry]("listed", "request", "place", unique=True)

    def entries(self) -> list[Entry]:
        entries = super().entries()
        expect("effects", [*self._job_items.values()], [each for each in entries if each.release > 1])
        expect("declared index", [*self.by_request], sorted((each.request, each.place) for each in entries))
        return entries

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
        expect("points", sum(each.points for each in self.accounts.values()), self.points)
        expect("ranking", [*self.by_points], sorted((each.points, number) for number, each in self.accounts.items()))
        return super().entries()


WITH_TABLES: Final = releases(AnyTableLedger, TableLedger, WiderLedger)
