"""A simulated cluster with an archive, and the states that the archive gives back."""

import asyncio
import inspect
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

import paxos
from paxos.offline.backups.archive_catalog import ArchivedGroup, list_archive
from paxos.offline.backups.archive_reader import group_in_archive
from paxos.offline.moments import Moment
from paxos.offline.rehearsal import Rehearsal, replayed
from paxos.testing import SimCluster
from paxos.testing.cluster import EPOCH_NS


class Notes(paxos.Replicated):
    items: paxos.Table[int, int]
    ballast: paxos.Table[int, bytes]

    @paxos.command
    def add(self, item: int, ballast: bytes = b"") -> None:
        self.items[len(self.items)] = item
        if ballast:  # only rows get into the log
            self.ballast[0] = ballast + b"%d" % len(self.items)

    @paxos.query
    def all(self) -> list[int]:
        return list(self.items.values())


def notes_in(archive: Any, group: str = "", before: Moment | None = None, factory: Any = Notes) -> list[Any]:
    with (
        group_in_archive(archive, group, before) as source,
        replayed(source, factory, 0, None, Rehearsal(group)) as copy,
    ):
        return copy.machines[0].all()


class Archiving(SimCluster):
    """Has no faults. Its archive keeps ``window`` seconds."""

    def __init__(self, factory: Any = Notes, window: float = 604800, **options: Any) -> None:
        self.alarms: list[paxos.Alarm] = []
        url = f"s3://bucket?days={window / 86400:.8f}"
        options.setdefault("kinds", {"notes": factory})
        super().__init__(factory, faults="none", archive=url, on_alarm=self.alarms.append, **options)
        self.objects = self.cluster.archived
        self.stores = {replica.id: replica.store for replica in self.cluster.replicas}

    def causes(self) -> set[str]:
        return {alarm.cause for alarm in self.alarms}

    def time(self) -> datetime:
        return datetime.fromtimestamp((EPOCH_NS + self.cluster.now) / 1e9, UTC)

    def names(self, folder: str) -> list[str]:
        return sorted(name for name in self.objects if f"/{folder}/" in name)

    def listed(self, group: str = "") -> ArchivedGroup:
        (info,) = list_archive(self.archive)
        return next(each for each in info.groups if each.name == group)

    def cut_off(self, *nodes: int) -> None:
        """Makes all requests of exactly these nodes fail."""
        for node, store in self.stores.items():
            store.fails = lambda method, node=node: node in nodes

    def corrupt(self, name: str, at: int = -1) -> None:
        data = bytearray(self.objects[name])
        data[at] ^= 1
        self.objects[name] = bytes(data)

    async def add(self, *items: int | bytes, group: str = "", pause: float = 0.01, ballast: int = 0) -> int:
        """Returns the instance of the last item. Bytes are values for a state machine of bytes."""
        for item in items:
            handle = self.nodes[0].group(group) if group else self.nodes[0]
            await handle.execute(item if isinstance(item, bytes) else Notes.add(item, bytes(ballast)))
            sides = [side for each in self._up() for side in each.groups.running.values() if side.name == group]
            instance = max(side.applied for side in sides)
            await asyncio.sleep(pause)
        return instance

    async def until(self, condition: Callable[[], object], within: float = 60) -> None:
        async with asyncio.timeout(within):
            while not condition():
                await asyncio.sleep(0.25)

    async def caught_up(self, within: float = 60) -> None:
        await self.sleep(2)  # a node looks for new values once in a second
        await self.until(lambda: not any(each.runtime.survey.archive_lag() for each in self._up()), within)

    async def uploader(self, item: int | bytes = 0) -> int:
        """Writes an item, and returns the node that has uploaded it."""
        await self.caught_up()
        before = {node: store.requests["put"] for node, store in self.stores.items()}
        await self.add(item)
        await self.caught_up()
        (node,) = [node for node, store in self.stores.items() if store.requests["put"] > before[node]]
        return node


def scene(**options: Any) -> Callable[[Any], Any]:
    """Makes a test from a coroutine function whose first parameter takes an :class:`Archiving`."""

    def decorate(body: Any) -> Any:
        def test(**fixtures: Any) -> None:
            with Archiving(**options) as sim:
                sim.run(body(sim, **fixtures), limit=10_000)

        signature = inspect.signature(body)
        test.__signature__ = signature.replace(parameters=list(signature.parameters.values())[1:])
        return test

    return decorate
