"""A part of the workload ``events``: subscribers at nodes and at clients.

Each event has its place in a list of its state machine. A subscriber notes the places that it gets. At the end, ``check_reading``
compares these notes with the list.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

from msgspec import msgpack

from paxos import Table
from paxos.api.events import Event, Subscription
from paxos.api.group import Group
from paxos.errors import CommandFailed, EventsLost, NotAvailable
from paxos.group.events.cursors import parse_cursor
from paxos.machine.statemachine import SnapshotReader, SnapshotWriter
from paxos.remote.rpc.events import HOLD_SECONDS
from paxos.testing.cluster import Violation
from paxos.typed.commands import command, query
from paxos.typed.replicated import Replicated
from simulation.as_bytes import BytesMethods
from simulation.callers import SERVED_WITHIN_SECONDS, Caller, Callers
from simulation.scene import NOTICED_WITHIN_SECONDS, Scene

__all__ = ["BytesHerald", "Herald", "Item", "Reading", "Subscribers", "check_reading"]

TOPICS: Final = "news/a/1", "news/a/2", "news/ab", "news/b"
#: This topic gets no events during the faults.
QUIET: Final = "news/quiet"
PREFIXES: Final = "", "news/", "news/a", "news/a/", "news/a/1", "news/b", QUIET
#: The padding of a large event, in bytes. Five of them fill the room of a subscriber.
LARGE_EVENT_BYTES: Final = 250_000
#: Seconds from a command until its timer emits.
TIMER_SECONDS: Final = 0.1


class Item(NamedTuple):
    """An event in the list of a herald."""

    topic: str
    request: int
    """The number of the call that has caused it."""
    refused: bool = False
    """Whether the event is bad. Its call then fails, and emits none of its events."""


@dataclass(frozen=True)
class News:
    place: int
    padding: bytes


class Herald(Replicated):
    """Lists the events that it has emitted."""

    emits = News
    items: Table[int, Item]
    timers: tuple[tuple[float, Item], ...] = ()

    @command
    def announce(self, items: list[Item], padding: int) -> None:
        for item in items:
            self.emit(item.topic, "undeclared" if item.refused else News(len(self.items), bytes(padding)))
            self.items[len(self.items)] = item

    @command
    def announce_later(self, item: Item) -> None:
        self.timers += ((self.paxos.steady + TIMER_SECONDS, item),)

    @query
    def since(self, place: int) -> tuple[int, list[Item]]:
        return len(self.items), [*self.items.values(start=place)]

    def wake_at(self) -> float | None:
        return self.timers[0][0] if self.timers else None

    def wake(self) -> None:
        self.announce([self.timers[0][1]], 0)
        self.timers = self.timers[1:]


class BytesHerald(BytesMethods):
    """Like ``Herald``, for bytes. A bad event would stop its node, so it leaves such items out."""

    def __init__(self) -> None:
        self.items: list[Any] = []
        self.timers: list[Any] = []

    def announce(self, items: list[Any], padding: int) -> None:
        for item in map(Item._make, items):
            if not item.refused:
                self.emit(item.topic, msgpack.encode((len(self.items), bytes(padding))))
                self.items.append(item)

    def announce_later(self, item: Any) -> None:
        self.timers.append((self.paxos.steady + TIMER_SECONDS, item))

    def since(self, place: int) -> tuple[int, list[Any]]:
        return len(self.items), self.items[place:]

    def wake_at(self) -> float | None:
        return self.timers[0][0] if self.timers else None

    def wake(self) -> None:
        self.announce([self.timers.pop(0)[1]], 0)

    def snapshot(self, writer: SnapshotWriter) -> None:
        writer.write(msgpack.encode((self.items, self.timers)))

    def restore(self, reader: SnapshotReader) -> None:
        self.items, self.timers = msgpack.decode(b"".join(iter(lambda: reader.read(1 << 16), b"")))


#: The ways to name the herald. The last one also means the other state machines.
MACHINES: Final[tuple[type[Herald] | int | None, ...]] = Herald, 0, None


@dataclass(slots=True, eq=False)
class Reading:
    """The events that a subscriber has got, over any number of subscriptions that go on after each other's cursors."""

    who: str
    prefix: str
    first: int | None = None
    """The place at which the reading must begin. None: it has begun without a cursor."""
    owed: Sequence[int] = ()
    """Without a cursor: the numbers of the calls whose events it must have."""
    places: list[int] = field(default_factory=list)
    cursor: str | None = None
    """The cursor that the subscriber keeps on its disk."""

    def note(self, event: Event) -> None:
        self.places.append(msgpack.decode(event.value)[0] if isinstance(event.value, bytes) else event.value.place)
        self.cursor = event.cursor


def check_reading(reading: Reading, items: Sequence[Item]) -> None:
    """Checks that no event is lost, doubled or out of order."""
    places = [place for place, item in enumerate(items) if item.topic.startswith(reading.prefix)]
    if reading.first is None:
        latest = next((at for at, place in enumerate(places) if items[place].request in reading.owed), len(places))
    else:
        latest = sum(place < reading.first for place in places)
    got = reading.places
    for at in [latest] if reading.first is not None else range(latest + 1):
        if places[at : at + len(got)] == got:
            return
    raise Violation(f"{reading.who} has got the events {got} of {reading.prefix!r}, in place of {places[latest:]}")


@dataclass(slots=True, eq=False)
class _Subscriber:
    caller: Caller
    prefix: str
    slow: bool
    reading: Reading | None = None
    events: Subscription | None = None
    errors: int = 0


class Subscribers(Scene):
    """Each caller has subscribers that go on with their stored cursors after errors and restarts."""

    def __init__(self, callers: Callers, group: str) -> None:
        super().__init__(callers, group)
        dice = self.dice
        self._subscribers = [
            _Subscriber(caller, dice.choice(PREFIXES), dice.random() < 0.25)
            for caller in callers.all
            for _ in range(dice.choice([1, 2, 3]))
        ]
        self._large = dice.random() < 0.25
        self._readings: list[Reading] = []
        self._requests = 0

    # -- the writers

    def _items(self, topics: Sequence[str], refused: float = 0.0) -> list[Item]:
        self._requests += 1
        return [Item(topic, self._requests, self.dice.random() < refused) for topic in topics]

    async def operate(self, caller: Caller) -> None:
        dice, handle = self.dice, self.handle(caller)
        chance = dice.random()
        if self._large and chance < 0.1:
            await handle.admin.set_event_limit(dice.choice([1 << 20, 2 << 20]), timeout=1)
        if chance < 0.1:
            await handle.execute(Herald.announce_later(self._items([dice.choice(TOPICS)])[0]), timeout=1)
        elif chance < 0.2 and not caller.is_client:
            await self._subscribe_and_write(handle)
        else:
            # Over links with a delay, large events would travel for a minute: the parts of this cluster have only 300 bytes.
            large = self._large and chance > 0.75 and not self.sim.cluster.links
            items = self._items(dice.choices(TOPICS, k=dice.choice([4, 8] if large else [1, 1, 2, 5])), refused=0.01)
            try:
                await handle.execute(
                    Herald.announce(items, LARGE_EVENT_BYTES if large else dice.choice([0, 300])), timeout=1
                )
            except CommandFailed:
                if not any(item.refused for item in items):
                    raise
                self.hits["events refused"] += 1

    async def _subscribe_and_write(self, node: Group) -> None:
        """A subscription at a node has the events of this node's next command, even if it has not begun yet."""
        items = self._items([TOPICS[0]])
        reading = Reading("a writer at its own node", TOPICS[0], owed=[self._requests])
        events = node.events(TOPICS[0], machine=Herald)
        try:
            await node.execute(Herald.announce(items, 0), timeout=1)
            if (event := await events.get(2)) is not None:
                reading.note(event)
                self._readings.append(reading)
                self.hits["subscribed, then written"] += 1
        except EventsLost:
            self.hits["events lost"] += 1
        finally:
            events.close()

    # -- the subscribers

    def begin(self, caller: Caller) -> None:
        for each in self._subscribers:
            if each.caller is caller:
                self.lasting(caller, partial(self._subscribe, each), each)

    async def _subscribe(self, each: _Subscriber, handle: Group) -> None:
        """Takes the events of one subscription."""
        dice, reading = self.dice, each.reading
        if reading is not None:
            self.hits["resumed after a stored cursor"] += 1
        else:
            reading = Reading(f"a subscriber at {each.caller.name}", each.prefix)
            if dice.random() < 0.6:
                (reading.first, _), reading.cursor = await handle.read(
                    Herald.since(1 << 30), with_cursor=True, timeout=1
                )
                self.hits["read, then subscribed"] += 1
        machine = dice.choice(MACHINES if each.prefix else MACHINES[:2])
        events = handle.events(each.prefix, after=reading.cursor, timeout=dice.choice([0.5, 2, 5]), machine=machine)
        try:
            async with events:
                if reading.cursor is None:
                    reading.cursor, reading.owed = events.cursor, range(self._requests + 1, 1 << 60)
                if each.reading is None:
                    self._readings.append(reading)
                each.reading, each.events = reading, events
                await self._take(each, reading, events)
        except EventsLost as error:
            self.check_loss(events.cursor, error)
            each.reading = None
        except NotAvailable:
            each.errors += 1
            raise
        finally:
            each.events = None
            if dice.random() < 0.5:  # otherwise the process keeps only the cursors of its events
                reading.cursor = events.cursor

    async def _take(self, each: _Subscriber, reading: Reading, events: Subscription) -> None:
        dice = self.dice
        while not (self.restless and dice.random() < 0.03):
            if self.restless and each.slow and dice.random() < 0.3:
                await asyncio.sleep(dice.choice([0.01, 0.3, 2]))
            try:
                async with asyncio.timeout(dice.choice([None, None, 0, 0.001, 0.2]) if self.restless else None):
                    event = await events.get(dice.choice([None, None, 0.05]) if self.restless else None)
            except TimeoutError:
                self.hits["waits for events cancelled"] += 1
                continue
            except NotAvailable:
                if dice.random() < 0.5 or not self.restless:
                    raise
                self.hits["subscriptions used after an error"] += 1
                await asyncio.sleep(0.02)
                continue
            if event is not None:
                reading.note(event)
                self.hits[f"events at {'clients' if each.caller.is_client else 'nodes'}"] += 1
                self.hits["events of bytes"] += isinstance(event.value, bytes)

    # -- after the faults

    def _served(self) -> list[_Subscriber]:
        return [each for each in self._subscribers if self.callers.can_be_served(each.caller)]

    async def _announce(self, handle: Group) -> dict[_Subscriber, int]:
        """Emits two events of each topic. Returns the place of the last one for each subscriber.

        The second command may be applied while the first events are on their way.
        """
        items = self._items([*TOPICS, QUIET])

        async def announce(delay: float) -> None:
            await asyncio.sleep(delay)
            await handle.execute(Herald.announce(items, 0))

        await asyncio.gather(announce(0), announce(self.dice.uniform(0, 0.001)))
        _, listed = await handle.read(Herald.since(0))
        places = {item.topic: place for place, item in enumerate(listed) if item.request == items[0].request}
        return {each: max(places[t] for t in places if t.startswith(each.prefix)) for each in self._served()}

    def _lagging(self, wanted: dict[_Subscriber, int]) -> str:
        for each, place in wanted.items():
            if each.reading is None or place not in each.reading.places:
                return f"a subscriber of {each.prefix!r} at {each.caller.name} does not have the event {place}"
        return ""

    async def probe(self, within: float) -> None:
        await self.until(lambda: any(each.events is None for each in self._served()) and "a subscription has not begun")
        readings = {each: (each.reading, each.events) for each in self._served()}
        wanted = await self.surely("a command", self._announce)
        if within > self.prompt:  # a subscriber that is too late begins again, after these events
            await self.until(lambda: self._lagging({e: p for e, p in wanted.items() if e.reading is readings[e][0]}))
            return
        await self.until(partial(self._lagging, wanted), within)
        if any((each.reading, each.events) != before for each, before in readings.items()):
            raise self.violation("a subscription has ended while all was calm")
        caller = self.dice.choice(self._served()).caller
        handle = await self.working_handle(caller)
        begun = self.sim.now
        async with handle.events(QUIET):
            if self.sim.now > begun + within:
                raise self.violation(f"a subscription of {caller.name} has taken {self.sim.now - begun:.3f} s to begin")

    async def cut_off(self, here: Group, other: Group, cut: asyncio.Event) -> None:
        await cut.wait()
        errors = {each: each.errors for each in self._subscribers}
        wanted = await self.callers.repeat("a command", lambda: self._announce(other))
        movable = {each for each in wanted if len(each.caller.nodes) > 1}

        def silent() -> str:
            return self._lagging({e: p for e, p in wanted.items() if e in movable or e.errors == errors[e]})

        # A client with one address looks at its timeout only after an attempt, which the node may hold.
        await asyncio.gather(
            self.until(
                partial(self._lagging, {e: p for e, p in wanted.items() if e in movable}), NOTICED_WITHIN_SECONDS
            ),
            self.until(silent, NOTICED_WITHIN_SECONDS + HOLD_SECONDS),
        )

    async def _check_cursors(self) -> None:
        """Checks that the cursors advance while only another topic gets events. Else a quiet topic would become too late."""
        await self.probe(SERVED_WITHIN_SECONDS)
        await self.surely("a command", lambda handle: handle.execute(Herald.announce(self._items(["other"]), 0)))
        _, cursor = await self.surely("a read", lambda handle: handle.read(Herald.since(1 << 30), with_cursor=True))

        def behind() -> str:
            cursors = [each.events.cursor for each in self._served() if each.events is not None]
            old = [each for each in cursors if each is None or parse_cursor(each) < parse_cursor(cursor)]
            return f"the cursors {old} have not reached {cursor}" if old else ""

        await self.until(behind, HOLD_SECONDS + 1)

    async def check(self) -> None:
        if self.dice.random() < 0.15:
            await self._check_cursors()
        self.end()  # the last read must have all that they have got
        _, items = await self.surely("the last read", lambda handle: handle.read(Herald.since(0)))
        if bad := [item for item in items if item.refused]:
            raise self.violation(f"the calls with the bad events {bad} were not undone")
        try:
            for reading in self._readings:
                check_reading(reading, items)
        except Violation as error:
            raise self.violation(str(error)) from error
