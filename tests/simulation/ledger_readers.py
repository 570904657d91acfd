"""A part of the workload ``service``: in some runs the ledgers emit their entries, and a subscriber follows each group.

So the events meet upgrades, skipped values, groups that move, and restores.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from paxos.api.group import Group
from paxos.errors import EventsLost, OutcomeUnknown, Refused
from paxos.machine._calls import Query
from paxos.testing.cluster import Violation
from simulation.ledgers import EMITS, TOPIC, AnyLedger
from simulation.subscribers import Item, Reading, check_reading

__all__ = ["LedgerReader"]

#: A subscriber must have all events so many simulated seconds after all nodes have them.
CAUGHT_UP_WITHIN_SECONDS: Final = 30


def _items(requests: Sequence[str]) -> tuple[list[Item], int]:
    """Returns an item for each request of a ledger, and the place of the last event, or -1."""
    items = [Item(TOPIC if request.startswith(EMITS) else "", 0) for request in requests]
    return items, max((place for place, item in enumerate(items) if item.topic), default=-1)


class LedgerReader:
    """Reads the length of a ledger, and subscribes after that read. After an error, it goes on with its cursor.

    ``reach`` returns a handle of the group, and the query for its length. ``has_skipped`` says whether the cluster may have
    skipped a value.
    """

    def __init__(
        self,
        name: str,
        reach: Callable[[], Awaitable[tuple[Group, Query[int]]]],
        has_skipped: Callable[[], bool],
        hits: Counter[str],
    ) -> None:
        self._name, self._reach, self._has_skipped, self._hits = name, reach, has_skipped, hits
        self._readings: list[Reading] = []
        self._reading: Reading | None = None
        self._first_cursor = ""  # of the present reading
        self._task = asyncio.create_task(self._run())
        self._task.add_done_callback(lambda task: task.cancelled() or task.result())  # an error ends the run at once

    def stop(self) -> None:
        self._task.cancel()

    async def _run(self) -> None:
        while True:
            try:
                await self._follow(*await self._reach())
            except Refused, OutcomeUnknown:
                await asyncio.sleep(0.2)
            except EventsLost as error:
                if not self._has_skipped():
                    raise Violation(f"{self._name} has got EventsLost without a reason: {error}") from error
                self._hits["cursors ended by a skip"] += 1
                self._reading = None

    async def _follow(self, handle: Group, length: Query[int]) -> None:
        if self._reading is None:
            first, cursor = await handle.read(length, with_cursor=True, timeout=1)
            self._reading = Reading(self._name, TOPIC, first, cursor=cursor)
            self._first_cursor = cursor
            self._readings.append(self._reading)
        async with handle.events(TOPIC, machine=AnyLedger, after=self._reading.cursor, timeout=1) as events:
            async for event in events:
                self._reading.note(event)
                self._hits["events"] += 1

    async def check(self, requests: Sequence[str]) -> None:
        """Checks that the subscriber gets the events of all these requests of its ledger. Raises Violation."""
        items, last = _items(requests)
        for _ in range(CAUGHT_UP_WITHIN_SECONDS * 10):
            if (now := self._reading) is not None and max([(now.first or 0) - 1, *now.places]) >= last:
                break
            await asyncio.sleep(0.1)
        else:
            raise Violation(
                f"{self._name} does not get the event of the entry {last} within {CAUGHT_UP_WITHIN_SECONDS} s"
            )
        for reading in self._readings:
            check_reading(reading, items)

    async def check_kept(self, who: str, handle: Group, requests: Sequence[str]) -> None:
        """Checks that a node still gives all events of the present reading. Raises Violation, or the errors of a call."""
        items, last = _items(requests)
        if self._reading is None or last < (self._reading.first or 0):
            return
        again = Reading(f"{self._name} at {who}", TOPIC, self._reading.first)
        try:
            async with (
                asyncio.timeout(CAUGHT_UP_WITHIN_SECONDS),
                handle.events(TOPIC, machine=AnyLedger, after=self._first_cursor) as events,
            ):
                async for event in events:
                    again.note(event)
                    if again.places[-1] >= last:
                        break
        except (EventsLost, TimeoutError) as error:
            if isinstance(error, Refused):
                raise
            raise Violation(f"{again.who} gets only the events {again.places} once more: {error!r}") from error
        check_reading(again, items)
        self._hits["kept events checked"] += len(again.places)

    async def check_restored(self, handle: Group) -> None:
        """Checks that a restored group refuses the cursor of this subscriber. Raises Violation, or the errors of a call."""
        if self._reading is not None:
            try:
                async with handle.events(TOPIC, machine=AnyLedger, after=self._readings[0].cursor, timeout=1):
                    raise Violation(f"the cursor of {self._name} still works after a restore")
            except EventsLost:
                self._hits["cursors ended by a restore"] += 1
