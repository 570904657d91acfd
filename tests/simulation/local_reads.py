"""The workload ``reads``: workers run queries on older versions of the rows, as far as the marks allow it (rule 95).

When a read begins, the checker notes the newest state that any node has applied. A caller may have seen that state. So a read
that uses an older version must have the result that this state gives. Nodes publish versions late, and often share anew.
Meanwhile, :mod:`simulation.watchers` watches the same queries.
"""

import asyncio
import random
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

from paxos import Index, Replicated, Table, Tuning, command, query
from paxos.errors import OutcomeUnknown, Refused
from paxos.machine.context import Context, logged_steady
from paxos.testing.cluster import SimReplica, Violation
from paxos.testing.faults import Fault
from paxos.testing.simlinks import Links
from simulation.callers import FIRST, PART_BYTES, SERVED_WITHIN_SECONDS, Callers, CallersCluster
from simulation.leases import lease_of
from simulation.local_reader import LocalReader, Sharer, Version, answer_of, version_of
from simulation.scene import PASSING
from simulation.watchers import Watchers

__all__ = ["Item", "LocalReads", "ReadsCluster", "Store"]

KIND: Final = "store"
KEYS: Final = 12
COLOURS: Final = 4
#: Each operation of the plan is a burst of so many writes at most. Reads follow each of them.
LARGEST_BURST: Final = 3


@dataclass
class Item:
    colour: int
    padding: bytes = b""


@dataclass
class Visit:
    at: datetime


class Store(Replicated):
    """Has a query for each thing that a query can read."""

    items: Table[int, Item]
    visits: Table[int, Visit]
    by_colour = Index[Item]("items", "colour")
    by_time = Index[Visit]("visits", "at")
    writes: int = 0
    motto: int = 0

    @command
    def put(self, key: int, colour: int | None, padding: int = 0) -> int:
        self.writes += 1
        if colour is None:
            self.items.pop(key, None)
        else:
            self.items[key] = Item(colour, bytes(padding))
        return self.writes

    @command
    def clear(self) -> None:
        self.items.clear()

    @command
    def say(self, motto: int) -> None:
        self.motto = motto

    @command
    def visit(self, is_aware: bool | None) -> None:
        self.visits.pop(0, None)
        if is_aware is not None:
            self.visits[0] = Visit(datetime(2020, 1, 1, tzinfo=UTC if is_aware else None))

    @query
    def item(self, key: int) -> Item:
        return self.items[key]

    @query
    def written(self) -> int:
        return self.writes

    @query
    def has(self, key: int) -> bool:
        return key in self.items

    @query
    def between(self, start: int, stop: int, reverse: bool) -> list[int]:
        return [*self.items.keys(start=start, stop=stop, reverse=reverse)]

    @query
    def coloured(self, colour: int) -> list[Any]:
        return [*self.by_colour.keys(prefix=(colour,))]

    @query
    def size(self, of_index: bool) -> int:
        return len(self.by_colour if of_index else self.items)

    @query
    def said(self, as_dict: bool) -> int:
        return int(vars(self)["motto"]) if as_dict else self.motto

    @query
    def early_visits(self) -> list[Any]:
        """Finds none, but raises TypeError if a row has a time without a zone."""
        return [*self.by_time.keys(stop=(datetime(2000, 1, 1, tzinfo=UTC),))]

    @query
    def facts(self) -> tuple[float, int, bool]:
        return logged_steady(self.paxos), self.paxos.quota, self.paxos.paused


class ReadsCluster(CallersCluster):
    """The cluster of this workload. The ``first`` nodes bootstrap it."""

    def __init__(
        self, seed: int, nodes: int, first: int, seconds: float, schedule: Sequence[Fault], links: Links | None,
        archive: str | None = None,
    ) -> None:  # fmt: skip
        dice = random.Random(f"reads options {seed}")
        super().__init__(
            {KIND: Store}, KIND, first, nodes=nodes, seed=seed, seconds=seconds, schedule=schedule, links=links, archive=archive,
            tuning=Tuning(log_hold=dice.choice([0, 1000]), checkpoint_instances=dice.choice([0, 15, 40])),
        )  # fmt: skip


class LocalReads:
    """Runs the workload with about ``rate`` operations per second. With ``groups``, half of the runs play in a named group."""

    def __init__(self, sim: CallersCluster, *, groups: int, rate: float, changing: bool) -> None:
        self._sim, self._dice, self._rate = sim, sim.random, rate
        self._callers = Callers(sim, clients=0, breaks=0, changing=changing)
        self.hits = self._callers.hits
        self._group = "g" if groups and self._dice.random() < 0.5 else FIRST
        self._lag = self._dice.choice([0.005, 0.03, 0.2])
        self._leases = lease_of(sim.seed)
        self._readers: dict[int, list[LocalReader]] = {}  # by node
        self._newest: tuple[Version, Context] | None = None

    async def run(self) -> None:
        """Runs the workload until the faults end. Afterwards, each node that serves must allow local reads. Raises Violation."""
        sim, callers = self._sim, self._callers
        if self._leases is not None:
            self._leases.begin(sim.cluster, sim.seconds, callers.changing)
        sharing = [callers.start(callers.at_nodes, self._share(replica)) for replica in sim.cluster.replicas]
        watched = [Store.item(1), Store.between(3, 6, False), Store.coloured(1), Store.size(True), Store.early_visits()]
        self._watchers = watchers = Watchers(callers, self._group, [Store.written(), *sim.random.sample(watched, 2)])
        await asyncio.gather(callers.end_faults(), callers.upset_leaders(), self._operate())
        sim.heal()
        sim.cluster.world.picky({})
        if not callers.changing and self._group in callers.groups:
            await sim.settle()
            for replica in sim.cluster.replicas:
                while self._side(replica) is not None and not await self._read(replica.id, Store.has(0)):
                    if sim.now > sim.seconds + SERVED_WITHIN_SECONDS:
                        raise Violation(f"node {replica.id} allows no local read after the last fault")
                    await asyncio.sleep(0.3)
            await watchers.check()
            last = Store.put(1, 1)
            await callers.repeat("execute()", lambda: callers.handle(callers.at_nodes, self._group).execute(last))
            await watchers.check()
        watchers.stop()
        for task in sharing:
            task.cancel()
        await callers.finish()

    def _side(self, replica: SimReplica) -> Any:
        sides = replica.groups.running.values() if replica.up else ()
        return next((side for side in sides if side.name == self._group and not side.closed), None)

    async def _share(self, replica: SimReplica) -> None:
        """Plays the node's part: it shares the group for a while, and publishes versions late."""
        sim, dice = self._sim, self._dice
        while True:
            await asyncio.sleep(dice.uniform(0, 0.1))
            if (side := self._side(replica)) is None or not side.engine.node.bootstrapped():
                continue
            sharer, end = Sharer(side), sim.now + dice.expovariate(0.5)
            self._readers[replica.id] = [sharer.reader(), sharer.reader()]
            try:
                while side is self._side(replica) and not sim.now > end < sim.seconds:
                    sharer.publish()
                    await asyncio.sleep(dice.uniform(0, self._lag if sim.now < sim.seconds else 0.2))
            finally:
                del self._readers[replica.id]
                sharer.close()

    async def _operate(self) -> None:
        sim, dice, callers = self._sim, self._dice, self._callers
        while sim.now + (pause := dice.expovariate(self._rate)) < sim.seconds:
            await asyncio.sleep(pause)
            if self._group not in callers.groups:
                with suppress(Refused, OutcomeUnknown):
                    await callers.make_group(self._group, KIND)
                continue
            for _ in range(dice.randint(1, LARGEST_BURST)):
                callers.start(callers.at_nodes, self._write_then_read())

    async def _write_then_read(self) -> None:
        dice = self._dice
        key = dice.randrange(KEYS)
        write, related = dice.choices(
            [
                (Store.put(key, dice.choice([None, *range(COLOURS)])), self._query(key)),
                (Store.put(key, 0, 3 * PART_BYTES), Store.item(key)),
                (Store.clear(), self._query(key)),
                (Store.say(key), Store.said(dice.random() < 0.5)),
                (Store.visit(dice.choice([None, False, True])), Store.early_visits()),
            ],
            [20, 1, 1, 3, 3],
        )[0]
        with suppress(*PASSING):
            count = await self._callers.handle(self._callers.at_nodes, self._group).execute(write, timeout=0.5)
            self._watchers.counted = max(self._watchers.counted, count or 0)
            self.hits["answered"] += 1
        queries = related, self._query(dice.randrange(KEYS))
        await asyncio.gather(*(self._read(dice.choice([*self._readers] or [0]), each) for each in queries))

    def _query(self, key: int) -> object:
        dice = self._dice
        return dice.choice([
            Store.item(key), Store.has(key), Store.between(key - dice.randrange(3), key + 1, dice.random() < 0.5),
            Store.coloured(dice.randrange(COLOURS)), Store.size(dice.random() < 0.5), Store.said(False), Store.facts(),
        ])  # fmt: skip

    def _note_newest(self) -> None:
        for side in filter(None, map(self._side, self._sim.cluster.replicas)):
            is_newer = self._newest is None or side.applied + 1 > self._newest[0].applied
            if is_newer and (version := version_of(side)) is not None:
                context, applied = Context(), side.agreed.context
                context.steady, context.quota, context.paused = applied.steady, applied.quota, applied.paused
                self._newest = version, context

    async def _read(self, node: int, query: object) -> bool:
        """Makes a local read, and checks it. Returns False if the node would have to run it."""
        if node not in self._readers:
            return False
        self._note_newest()
        newest, by_lease = self._newest, self._leases is not None and self._dice.random() < 0.8
        answer = await self._dice.choice(self._readers[node]).read(query, by_lease=by_lease)
        if answer is None:
            self.hits["reads left to the node"] += 1
            return False
        self.hits["local reads"] += 1
        self.hits["local reads under a lease"] += answer.is_leased
        self.hits["local reads after a conflict"] += answer.runs > 1
        if newest is not None and answer.applied < newest[0].applied:
            self.hits["local reads of an older version"] += 1
            if (right := answer_of(newest[0], query, newest[1])) != answer.result:
                raise Violation(
                    f"at {self._sim.now:.3f} s, {query!r} at node {node} has given {answer}. But before it began, a node had "
                    f"applied {newest[0].applied} instances, which give {right!r}"
                )
        return True
