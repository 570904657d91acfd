"""The workload ``rows``: operators read and change rows with ``tables``, while commands change the same rows.

Each write has a number, and appends it to the *marks* of all cards that it changes. So the last cards show each write that was
lost, repeated or torn. In most runs, the nodes go back and forth between two releases, of which only one knows all fields.

A change must overwrite no newer write, and erase no field that its caller, its reading node or the leader does not know. A
unique index must have each row once, under its present value.
"""

import asyncio
import random
from collections.abc import Awaitable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from paxos import Index, Replicated, Row, Table, Tables, Tuning, command, stored_as
from paxos.errors import DuplicateKey, NotAvailable, OutcomeUnknown, Refused, RowChanged, VersionRefused
from paxos.testing.cluster import Violation
from paxos.testing.faults import Fault
from paxos.testing.simlinks import Links
from simulation.callers import FIRST, Caller, Callers, CallersCluster
from simulation.member_changes import REQUEST_SECONDS
from simulation.scene import PASSING

__all__ = ["RowChanges", "RowsCluster", "Write", "check"]

KIND: Final = "desk"
CARDS: Final = range(4)
BADGES: Final = range(8)
#: Each coin is in one slot. A change moves it: it deletes one row, and inserts another.
COINS: Final = range(2)
SLOTS: Final = range(6)

Marks = tuple[int, ...]


@dataclass
class Card:
    badge: int
    marks: Marks = ()


@stored_as("Card")
@dataclass
class StampedCard(Card):
    stamps: Marks = ()
    """A copy of the marks that the command of release 2 has made."""


class Desk(Replicated):
    CARD = Card
    cards: Table[int, Card]
    by_badge = Index[Card]("cards", "badge", unique=True)
    coins: Table[int, int]
    stamped: Table[int, None]
    sheet: Marks = ()  # the checker takes this attribute as the card with the key None

    def __init__(self) -> None:
        self.cards.update({key: self.CARD(key) for key in CARDS})
        self.coins.update({coin: coin for coin in COINS})

    @command
    def mark(self, key: int, number: int) -> None:
        card = self.cards[key]
        card.marks += (number,)
        if isinstance(card, StampedCard):
            card.stamps += (number,)
            self.stamped[number] = None


@stored_as("Desk")
class NewDesk(Desk):
    CARD = StampedCard
    cards: Table[int, StampedCard]  # type: ignore[assignment]


@dataclass(slots=True)
class Write:
    """A command or a change."""

    number: int
    keys: list[int | None] = field(default_factory=list)
    is_applied: bool | None = None
    """The answer that its caller got, or None."""


def check(writes: Sequence[Write], seen: Sequence[tuple[int | None, Marks]], last: Mapping[int | None, Marks]) -> None:
    """Checks that the ``last`` marks of each key explain all answers, and all marks that reads have ``seen``."""
    for write in writes:
        counts = {last[key].count(write.number) for key in write.keys}
        if counts not in ({0}, {1}):
            raise Violation(f"{write} was applied twice or in part: {last}")
        if write.is_applied not in (None, counts == {1}):
            raise Violation(f"{write} {'was lost' if write.is_applied else 'was refused, but applied'}: {last}")
    for key, marks in seen:
        if last[key][: len(marks)] != marks:
            raise Violation(f"a read has seen the marks {marks} of card {key}, which were lost: {last}")


def _marks_of(row: Row) -> Marks:
    return tuple(row.value if row.table == "sheet" else row.value.marks)


class RowsCluster(CallersCluster):
    """The cluster of this workload. The ``first`` nodes bootstrap it. ``code`` has the class of each node."""

    def __init__(
        self,
        seed: int,
        nodes: int,
        first: int,
        seconds: float,
        schedule: Sequence[Fault],
        links: Links | None,
        archive: str | None = None,
    ) -> None:
        dice = random.Random(f"rows options {seed}")
        self.code = dict.fromkeys(range(1, nodes + 1), Desk)
        super().__init__(
            {KIND: Desk}, KIND, first, nodes=nodes, seed=seed, seconds=seconds, schedule=schedule, links=links, archive=archive,
            tuning=Tuning(log_hold=dice.choice([0, 1000]), checkpoint_instances=dice.choice([0, 15, 40])),
        )  # fmt: skip

    def restart(self, node: int, code: type[Desk]) -> None:
        self.code[node] = self._factories[node] = code
        self._kinds[node] = {KIND: code}
        self.faults.reopen(self.cluster.replicas[node - 1])


class RowChanges:
    """Runs the workload with about ``rate`` operations per second. With ``groups``, it plays in a named group.

    ``changing`` says whether the members change during the run. ``hits`` counts what happened.
    """

    def __init__(self, sim: RowsCluster, *, groups: int, rate: float, changing: bool) -> None:
        self._sim, self._dice, self._rate = sim, sim.random, rate
        self._group = "desk" if groups else FIRST
        self._callers = Callers(sim, clients=2, breaks=self._dice.choice([0, 0.05, 0.1]), changing=changing)
        self._releases = [Desk]  # those that callers may have
        self._writes: list[Write] = []
        self._seen: list[tuple[int | None, Marks]] = []
        self.hits = self._callers.hits

    async def run(self) -> None:
        """Runs the workload until the faults end, and checks the rows. Raises Violation."""
        sim, callers = self._sim, self._callers
        await asyncio.gather(
            callers.end_faults(), callers.upset_leaders(), self._begin_operations(), self._deploy(),
            *(callers.live(client, lambda caller: None, 3) for client in callers.clients),
        )  # fmt: skip
        await callers.finish()
        late_requests = sim.connections.quiet_at - sim.loop.time()
        await asyncio.sleep(max(late_requests, REQUEST_SECONDS if callers.changing else 0) + 1)
        await callers.repeat("a change", partial(self._change, callers.at_nodes))
        await callers.repeat("the last read", self._check)

    async def _deploy(self) -> None:
        sim, dice = self._sim, self._dice
        if dice.random() < 0.25:
            return
        await self._callers.repeat("the record of release 1", self._check_recorded)
        self._releases.append(NewDesk)
        while sim.now < sim.seconds:
            node = dice.choice(list(sim.code))
            sim.restart(node, NewDesk if sim.code[node] is Desk else Desk)
            await asyncio.sleep(dice.uniform(0.1, 0.5) * sim.seconds)
        for node in [node for node, code in sim.code.items() if code is Desk]:
            sim.restart(node, NewDesk)

    async def _check_recorded(self) -> None:
        """A class is refused if it first appears after its successor."""
        newest = self._sim.cluster.newest()
        if newest is None or not {FIRST, KIND} <= newest.groups.first.agreed.versions.classes.keys():
            raise NotAvailable("release 1 is not recorded")

    async def _begin_operations(self) -> None:
        sim, dice, callers = self._sim, self._dice, self._callers
        if self._group:
            await callers.repeat("a new group", partial(callers.make_group, self._group, KIND))
        while sim.now + (pause := dice.expovariate(self._rate)) < sim.seconds:
            await asyncio.sleep(pause)
            if (caller := dice.choice(callers.all)).up:
                task = callers.start(caller, self._operate(caller))
                if dice.random() < 0.1:
                    sim.loop.call_later(dice.choice([0.002, 0.1]) * dice.random(), task.cancel)

    async def _operate(self, caller: Caller) -> None:
        try:
            await self._dice.choice([self._mark, self._change, self._change])(caller)
        except (*PASSING, VersionRefused) as error:
            self.hits[f"ended with {type(error).__name__}"] += 1

    def _tables(self, caller: Caller, code: type[Desk]) -> Tables:
        return self._callers.handle(caller, self._group).tables(code, timeout=self._dice.choice([0.05, 1, 3]))

    def _new_write(self, keys: list[int | None]) -> Write:
        self._writes.append(write := Write(len(self._writes), keys))
        return write

    async def _note(self, write: Write, call: Awaitable[object], *, is_only_call: bool = True) -> None:
        """Notes the outcome of a call. All calls of one write must have the same."""
        before = write.is_applied
        try:
            await call
            write.is_applied = True
            self.hits["answered"] += 1
        except (RowChanged, DuplicateKey) as error:
            write.is_applied = False
            self.hits[f"ended with {type(error).__name__}"] += 1
        except Refused:
            if is_only_call:
                write.is_applied = False
            raise
        if before not in (None, write.is_applied):
            raise Violation(f"the repeat of {write} under its key has another outcome")

    async def _mark(self, caller: Caller) -> None:
        write = self._new_write([key := self._dice.choice(CARDS)])
        await self._note(
            write, self._callers.handle(caller, self._group).execute(Desk.mark(key, write.number), timeout=1)
        )

    async def _change(self, caller: Caller) -> None:
        """Reads some rows, and changes them a little later, perhaps at another node."""
        dice = self._dice
        tables = self._tables(caller, code := dice.choice(self._releases))
        rows = dice.sample(await self._read(tables), dice.choice([1, 1, 2]))
        changes = []
        if dice.random() < 0.3:
            coin = dice.choice(await self._read_coins(tables))
            slot = dice.choice([each for each in SLOTS if each != coin.key])
            changes += [coin.to_delete(), tables.to_insert("coins", slot, coin.value)]
        write = self._new_write([row.key for row in rows])
        badges = [row.value.badge for row in rows if row.table == "cards"]  # two cards swap them
        for row in rows:
            marks = (*_marks_of(row), write.number)
            if row.table == "sheet":
                changes.append(row.to_put(marks))
                continue
            badge = dice.choice(BADGES) if dice.random() < 0.2 else badges.pop()
            if dice.random() < 0.5:
                changes.append(row.to_update(badge=badge, marks=marks))
            else:
                row.value.badge, row.value.marks = badge, marks
                changes.append(row.to_put(row.value))
        await asyncio.sleep(dice.choice([0, 0, 0.3]) * dice.random())
        if dice.random() < 0.7:
            await self._note(write, self._tables(caller, code).change(*changes))
        else:
            for _ in range(2):
                try:
                    call = self._tables(caller, code).change(*changes, key=str(write.number))
                    await self._note(write, call, is_only_call=False)
                except OutcomeUnknown:
                    self.hits["changes with a key in doubt"] += 1
        self.hits[f"changes by {code.__name__}"] += bool(write.is_applied)
        self.hits["changes while releases differ"] += bool(write.is_applied) and len(set(self._sim.code.values())) > 1

    async def _read(self, tables: Tables) -> list[Row]:
        """Returns all cards and the attribute, and checks that they have each write that was answered before."""
        answered = [write for write in self._writes if write.is_applied]
        if self._dice.random() < 0.7:
            rows = await tables.page("by_badge")
            badges = [row.value.badge for row in rows]
            if badges != sorted(set(badges)) or badges != [row.index_key for row in rows]:
                raise Violation(f"the unique index has {rows}")
        else:
            rows = await tables.page("cards", limit=2, reverse=True)
            rows += await tables.page("cards", after=rows[-1], reverse=True)
        if sorted(row.key for row in rows) != list(CARDS):
            raise Violation(f"a read of all cards has returned {rows}")
        if (sheet := await tables.get("sheet")) is None:
            raise Violation("the attribute is gone")
        rows.append(sheet)
        marks = {row.key: _marks_of(row) for row in rows}
        check(answered, [], marks)
        self._seen += marks.items()
        return rows

    async def _read_coins(self, tables: Tables) -> list[Row]:
        coins = await tables.page("coins")
        if sorted(row.value for row in coins) != list(COINS):
            raise Violation(f"a coin was lost or doubled: {coins}")
        return coins

    async def _check(self) -> None:
        tables = self._tables(self._callers.at_nodes, self._releases[-1])
        rows = await self._read(tables)
        await self._read_coins(tables)
        stamped = {row.key async for row in tables.scan("stamped")}
        last = {row.key: _marks_of(row) for row in rows}
        if last != {row.key: _marks_of(row) for row in await self._read(tables)}:
            raise NotAvailable("a late write has arrived between the reads")
        check(self._writes, self._seen, last)
        for card in [row.value for row in rows if isinstance(row.value, StampedCard)]:
            if card.stamps != tuple(mark for mark in card.marks if mark in stamped):
                raise Violation(f"a change has erased a field of release 2: {card} lacks some of {sorted(stamped)}")
        self.hits["stamps kept"] += len(stamped)
