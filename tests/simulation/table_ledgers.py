"""A part of the workload ``service``: in some runs the ledgers have more tables, and their schema changes (rules 38, 77 and 79).

The checker of the service compares the entries with the answers. All other rows, the attributes and the effects follow from these
entries, and each read checks that. So any trace of a command that was undone ends the run. So does a value that another
release has changed or lost: each release checks all that it has ever written.
"""

import enum
from dataclasses import dataclass
from typing import Any, Final

from paxos import Expiry, Index, Table, command, query, retired, stored_as
from paxos.recipes import Outbox
from paxos.testing.cluster import Violation
from simulation.ledgers import AnyLedger, AnyNewLedger, Entry, Stumble, expect, releases

__all__ = ["ADDED_NAMES", "RETIRED_NAMES", "WITH_TABLES", "AnyTableLedger", "account_of"]

#: The entries go to so many accounts in turn. After ``ERA_ENTRIES``, a new account replaces one of them.
ACCOUNTS: Final = 5
ERA_ENTRIES: Final = 10
#: So many entries are in the index. Each further one deletes a row.
RECENT_ENTRIES: Final = 3
#: Each entry makes a hold of so many seconds. Every fourth hold cannot end for as long again (rule 103).
HOLD_SECONDS: Final = 1.5
#: The stored names that release 2 retires, and those that release 3 adds.
RETIRED_NAMES: Final = ["Account.early", "early_count", "early_places"]
ADDED_NAMES: Final = ["Account.points", "points"]


def _number_of(entry: Entry) -> int:
    """Returns the account of an entry. So each release opens accounts, and changes those of the other releases."""
    return entry.place % ACCOUNTS or ACCOUNTS + entry.place // ERA_ENTRIES


def _by_account(entries: list[Entry]) -> dict[int, list[Entry]]:
    found: dict[int, list[Entry]] = {}
    for entry in entries:
        found.setdefault(_number_of(entry), []).append(entry)
    return found


def _places(entries: list[Entry], release: int | None = None) -> list[int]:
    return [entry.place for entry in entries if release in (None, entry.release)]


def _schema_of(release: int) -> int:
    """As a default, this is a computed value. The nodes would refuse another literal for an attribute that nothing assigns."""
    return min(release, 3)


@dataclass
class Label:
    code: int


@dataclass
class Hold:
    until: float | None
    ends: tuple[float, ...] = ()


class AnyTableLedger(AnyLedger):
    """The parts that no release changes."""

    first_release: int
    recent: Table[tuple[str, int], None]
    labels: Table[int, Label]
    narrowed: Table[int, int | None]
    widened: Table[int, int]
    holds: Table[int, Hold]  # they end only while a later release leads
    refuses: int = 0  # the release that the rows do not fit

    def __init__(self) -> None:
        super().__init__()
        self.first_release = _schema_of(self.RELEASE)

    def note(self, request: str, payload: bytes) -> Entry:
        if self.refuses == self.RELEASE:
            raise Violation(f"a ledger has the release {self.RELEASE} as its leader, although the rows do not fit")
        entry = super().note(request, payload)
        self.recent[request, entry.place] = None
        self.holds[entry.place] = Hold(entry.steady + HOLD_SECONDS)
        if old := self.listed.get(entry.place - RECENT_ENTRIES):
            del self.recent[old.request, old.place]
        return entry

    def entries(self) -> list[Entry]:
        entries = super().entries()
        expect("index", sorted(self.recent), sorted((each.request, each.place) for each in entries[-RECENT_ENTRIES:]))
        for entry, hold in zip(entries, self.holds.values(), strict=True):
            on_time = [end >= entry.steady + HOLD_SECONDS for end in hold.ends]
            expect("hold", (hold.until, on_time), (None, [True]) if on_time else (entry.steady + HOLD_SECONDS, []))
        return entries

    @command
    def spoil(self, release: int) -> None:
        """Stores rows that do not fit a release that has not appeared yet. 0: makes the rows fit all releases."""
        self.refuses = release
        self.narrowed[0] = None if release == 2 else 0
        self.labels.update({0: Label(0), 1: Label(0 if release == 3 else 1)})
        self.widened[0] = 0

    @command
    def widen(self, request: str, payload: bytes) -> Entry:
        """Makes an entry, and stores a row that release 1 cannot hold. That release must then refuse this call."""
        entry = self.enter(request, payload, False)
        if self.RELEASE == 1:
            expect("row of a wider type", self.widened.get(0, 0), 0)
        else:
            self.widened[0] = None  # type: ignore[assignment]
        return entry


# -- release 1


class Side(enum.Enum):
    LEFT = 0
    RIGHT = 1


@dataclass
class Account:
    places: list[int]
    side: Side
    opened_by: int = 1
    early: tuple[int, ...] = ()


class FirstLedger(AnyTableLedger):
    """Notes its own entries in a field, a table and an attribute that later releases retire."""

    RELEASE = 1
    begun_by: int = _schema_of(1)
    count: int = 0
    accounts: Table[int, Account]
    early_count: int = 0
    early_places: Table[int, None]

    def note(self, request: str, payload: bytes) -> Entry:
        number = _number_of(entry := super().note(request, payload))
        account = self.accounts.setdefault(number, Account([], Side(number % 2)))
        account.places.append(entry.place)
        account.early += (entry.place,)
        self.early_places[entry.place] = None
        self.early_count += 1
        self.count += 1
        return entry

    def entries(self) -> list[Entry]:
        early = _places(entries := super().entries(), 1)
        model = {
            number: Account(_places(own), Side(number % 2), _schema_of(own[0].release), tuple(_places(own, 1)))
            for number, own in _by_account(entries).items()
        }
        expect("accounts", dict(self.accounts), model)
        expect("attributes", (self.count, self.begun_by), (len(entries), self.first_release))
        expect("retired values", ([*self.early_places], self.early_count), (early, len(early)))
        return entries

    @query
    def take(self, number: int) -> Account | None:
        return self.accounts.get(number)

    @command
    def put_back(self, number: int, account: Account) -> None:
        """Replaces a row by the caller's copy, which may lack the fields of other releases."""
        if account.places == self.accounts[number].places:
            self.accounts[number] = account

    @command
    def sign(self, account: Account) -> Account:
        account.places.append(self.RELEASE)
        return account


# -- release 2


@stored_as("Side", DEBIT="LEFT")
class Column(enum.Enum):
    DEBIT = 0
    RIGHT = 1


@stored_as("Account", lines="places")
@retired("early")
@dataclass
class Book:
    side: Column
    lines: list[int]
    opened_by: int = 2


@stored_as(total="count", books="accounts")
@retired("early_count", "early_places")
class RenamedLedger(AnyTableLedger, AnyNewLedger, Outbox[Entry]):
    """Renames and retires names, changes defaults and types, and adds an index, an Expiry and the outbox."""

    RELEASE = 2
    begun_by: int = _schema_of(2)
    total: int = 0
    books: Table[int, Book]
    narrowed: Table[int, int]  # type: ignore[assignment]
    widened: Table[int, int | None]  # type: ignore[assignment]
    by_request = Index[Entry]("listed", "request", "place", unique=True)
    hold_ends = Expiry("holds", "until", then="end_hold")

    def end_hold(self, place: int, hold: Hold) -> None:
        hold.ends += (self.paxos.steady,)
        if place % 4 == 0 and self.paxos.steady < self.listed[place].steady + 2 * HOLD_SECONDS:
            raise Stumble(None, None)

    def book(self, number: int) -> Any:
        return self.books.setdefault(number, Book(Column(number % 2), []))

    def note(self, request: str, payload: bytes) -> Entry:
        self.add_effect(entry := super().note(request, payload))
        self.book(_number_of(entry)).lines.append(entry.place)
        self.total += 1
        return entry

    def entries(self) -> list[Entry]:
        accounts = _by_account(entries := super().entries())
        model = {
            number: (_places(own), Column(number % 2), _schema_of(own[0].release)) for number, own in accounts.items()
        }
        expect("books", {number: (each.lines, each.side, each.opened_by) for number, each in self.books.items()}, model)
        expect("attributes", (self.total, self.begun_by), (len(entries), self.first_release))
        expect("effects", [*self._job_items.values()], [each for each in entries if each.release > 1])
        expect("declared index", [*self.by_request], sorted((each.request, each.place) for each in entries))
        return entries

    @query
    def take(self, number: int) -> Book | None:
        return self.books.get(number)

    @command
    def put_back(self, number: int, account: Book) -> None:
        if account.lines == self.books[number].lines:
            self.books[number] = account

    @command
    def sign(self, account: Book) -> Book:
        account.lines.append(self.RELEASE)
        return account


# -- release 3


@stored_as("Account", lines="places")
@retired("early")
@dataclass
class WiderBook:
    side: Column
    lines: list[int]
    opened_by: int = 3
    points: int = 0


class WiderLedger(RenamedLedger):
    """Gives points to some accounts, and makes the labels unique. The other accounts go on with the default."""

    RELEASE = 3
    begun_by: int = _schema_of(3)
    points: int = 0
    books: Table[int, WiderBook]  # type: ignore[assignment]
    by_points = Index[WiderBook]("books", "points")
    by_code = Index[Label]("labels", "code", unique=True)

    def book(self, number: int) -> Any:
        book = self.books.setdefault(number, WiderBook(Column(number % 2), []))
        book.points += number % 2
        self.points += number % 2
        return book

    def all_points(self) -> dict[int | None, int]:
        """Returns the points of each account. None stands for their sum."""
        return {None: self.points, **{number: each.points for number, each in self.books.items()}}

    def model_of_points(self, givers: set[int]) -> dict[int | None, int]:
        accounts = _by_account(list(self.listed.values()))
        model = {number: number % 2 * sum(each.release in givers for each in own) for number, own in accounts.items()}
        return model | {None: sum(model.values())}

    def check_points(self) -> None:
        expect("points", self.all_points(), self.model_of_points({3}))

    def entries(self) -> list[Entry]:
        self.check_points()
        expect("ranking", [*self.by_points], sorted((each.points, number) for number, each in self.books.items()))
        expect("codes", [*self.by_code], [*self.labels])
        return super().entries()

    @query
    def take(self, number: int) -> WiderBook | None:  # type: ignore[override]
        return self.books.get(number)

    @command
    def put_back(self, number: int, account: WiderBook) -> None:  # type: ignore[override]
        if account.lines == self.books[number].lines:
            self.books[number] = account

    @command
    def sign(self, account: WiderBook) -> WiderBook:  # type: ignore[override]
        account.lines.append(self.RELEASE)
        return account


class ReturnedLedger(WiderLedger):
    """Reads a copy of the state after an operator has dropped the points of release 3. An older backup may still have them."""

    RELEASE = 4

    def check_points(self) -> None:
        own, with_dropped = self.model_of_points({4}), self.model_of_points({3, 4})
        for number, points in self.all_points().items():
            if points != with_dropped[number]:
                expect("points", points, own[number])


def account_of(release: int, places: list[int]) -> object:
    """Returns an account as a caller of this release makes it."""
    return (Account(places, Side.LEFT), Book(Column.DEBIT, places), WiderBook(Column.DEBIT, places))[release - 1]


WITH_TABLES: Final = releases(FirstLedger, RenamedLedger, WiderLedger, ReturnedLedger)
