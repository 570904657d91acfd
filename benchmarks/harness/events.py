"""A state machine that emits events, and its writers and subscribers. The functions run in the process of a node or a client."""

import asyncio
import itertools
import time
from dataclasses import dataclass

import paxos

#: The writers use this many topics.
TOPICS = 1000


@dataclass
class Booked:
    seat: int
    name: str


class Seats(paxos.Replicated):
    emits = Booked
    names: paxos.Table[int, str]

    @paxos.command
    def book(self, seat: int, name: str) -> None:
        self.names[seat] = name
        self.emit(f"seats/{seat}/", Booked(seat, name))

    @paxos.command
    def book_in_silence(self, seat: int, name: str) -> None:
        self.names[seat] = name


class _Subscriber:
    """Takes events as a user does, and notes the time of each if it is ``timed``."""

    def __init__(self, events: paxos.Subscription, timed: bool) -> None:
        self.events = events
        self.count = 0
        self.times: list[float] = []
        self.task = asyncio.create_task(self._take(timed))

    async def _take(self, timed: bool) -> None:
        async for event in self.events:
            assert type(event.value) is Booked
            self.count += 1
            if timed:
                self.times.append(time.monotonic())


_subscribers: list[_Subscriber] = []


async def subscribe(node: paxos.Node, prefixes: list[str], timed: bool = False) -> None:
    """Starts a subscriber for each prefix, and waits until all have begun."""
    subscriptions = [node.events(prefix) for prefix in prefixes]
    _subscribers.extend([_Subscriber(await events.__aenter__(), timed) for events in subscriptions])


async def unsubscribe(node: paxos.Node, events: int, timeout: float) -> dict[str, list[float]]:
    """Waits until the subscribers have got so many events together, and ends them. Returns their counts and times."""
    async with asyncio.timeout(timeout):
        while sum(each.count for each in _subscribers) < events and not any(each.task.done() for each in _subscribers):
            await asyncio.sleep(0.005)
    ended = [_subscribers.pop() for _ in range(len(_subscribers))]
    for each in ended:
        each.events.close()
    await asyncio.gather(*[each.task for each in ended])
    return {"counts": [each.count for each in ended], "times": [at for each in ended for at in each.times]}


async def write_slowly(node: paxos.Node, count: int, pause: float) -> list[float]:
    """Returns the time at which each write has returned. All processes of a machine share this clock."""
    returned = []
    for _ in range(count):
        await node.execute(Seats.book(0, "alice"))
        returned.append(time.monotonic())
        await asyncio.sleep(pause)
    return returned


async def write(node: paxos.Node, clients: int, seconds: float, emits: bool = True) -> dict[str, float]:
    """Books all seats in turn. Returns the number of writes, and their rate."""
    book, numbers = Seats.book if emits else Seats.book_in_silence, itertools.count()
    began = time.monotonic()

    async def client() -> None:
        while time.monotonic() < began + seconds:
            await node.execute(book(next(numbers) % TOPICS, "alice"))

    await asyncio.gather(*[client() for _ in range(clients)])
    count = next(numbers)
    return {"count": count, "per_s": count / (time.monotonic() - began)}
