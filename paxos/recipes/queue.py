"""Queues with names. Each item is delivered at least once: it comes back unless its worker acknowledges it in time."""

from __future__ import annotations

import asyncio
import contextlib
import heapq
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any

import msgspec

from paxos import Group, Replicated, command, query
from paxos.recipes.handle import POLL_PERIOD, TEMPORARY_ERRORS, Handle, Seconds

__all__ = ["AsyncQueue", "Job", "Queue"]


@dataclass(frozen=True)
class Job:
    """An item that a worker has taken."""

    id: int
    item: Any
    attempt: int
    """How often the item was taken, this time included."""


class _Entry(msgspec.Struct):
    queue: str
    item: Any
    attempts: int = 0
    taken: bool = False


class Queue(Replicated):
    """A state machine with any number of queues. Items are plain data, as the values of a :class:`Dict`.

    :meth:`on` returns one queue, for asyncio. With threads, use the commands: ``node.execute(Queue.put("mails", item))``.
    """

    _entries: dict[int, _Entry]
    _ready: dict[str, list[int]]  # for each queue: a heap of the ids that can be taken
    _taken: list[tuple[float, int]]  # a heap of the times at which items come back. Some items are acknowledged
    _newest: int

    def __init__(self) -> None:
        self._entries = {}
        self._ready = {}
        self._taken = []
        self._newest = 0

    @command
    def put(self, name: str, item: Any) -> int:
        """Adds an item to a queue, and returns its id."""
        self._newest = self.paxos.next_number(self._newest)
        self._entries[self._newest] = _Entry(name, item)
        self._ready.setdefault(name, []).append(self._newest)
        return self._newest

    @command
    def take(self, name: str, visibility: Seconds) -> Job | None:
        """Returns the oldest item of a queue, and hides it for ``visibility`` seconds. Returns None if there is none."""
        if name not in self._ready:
            return None
        id_ = heapq.heappop(self._ready[name])
        if not self._ready[name]:
            del self._ready[name]
        entry = self._entries[id_]
        entry.attempts += 1
        entry.taken = True
        heapq.heappush(self._taken, (self.paxos.steady + visibility, id_))
        return Job(id_, entry.item, entry.attempts)

    @command
    def ack(self, job: int) -> bool:
        """Deletes the item with this id, because its work is done. Returns False if it was deleted before."""
        entry = self._entries.pop(job, None)
        if entry is not None and not entry.taken:  # the worker was late, so the item has come back
            self._ready[entry.queue] = sorted(set(self._ready[entry.queue]) - {job})
            if not self._ready[entry.queue]:
                del self._ready[entry.queue]
        while self._taken and self._taken[0][1] not in self._entries:
            heapq.heappop(self._taken)
        return entry is not None

    @query
    def waiting(self, name: str) -> int:
        """Returns the number of items that can be taken from a queue."""
        return len(self._ready.get(name, ()))

    def wake_at(self) -> float | None:
        return self._taken[0][0] if self._taken else None

    def wake(self) -> None:
        while self._taken and self._taken[0][0] <= self.paxos.steady:
            _, id_ = heapq.heappop(self._taken)
            if (entry := self._entries.get(id_)) is not None:
                entry.taken = False
                heapq.heappush(self._ready.setdefault(entry.queue, []), id_)

    @classmethod
    def on(
        cls, node: Group, name: str, *, visibility: float = 30.0, machine: int | None = None, timeout: float = 30.0
    ) -> AsyncQueue:
        """Returns the queue ``name`` on a group that has a :class:`Queue`. For ``machine``, see :meth:`paxos.Group.execute`.

        :param visibility: seconds that a worker has for an item, before another worker can take it.
        """
        return AsyncQueue(node, name, visibility, machine, timeout)


class AsyncQueue(Handle):
    """A queue on a node, for asyncio. ``async for job in queue:`` takes one item after the other.

    The errors are those of :meth:`paxos.Group.execute` and :meth:`paxos.Node.read`.
    """

    def __init__(self, node: Group, name: str, visibility: float, machine: int | None, timeout: float) -> None:
        super().__init__(node, machine, timeout)
        self._name = name
        self._take = Queue.take(name, visibility)

    async def put(self, item: Any, *, key: str | None = None) -> int:
        """Adds an item, and returns its id. Calls with the same ``key`` add only one item."""
        return await self._execute(Queue.put(self._name, item), key)

    async def get(self) -> Job:
        """Waits for an item, also while the cluster has no master. Call :meth:`ack` after the work is done."""
        while True:
            with contextlib.suppress(*TEMPORARY_ERRORS):  # if an item was taken nevertheless, it comes back
                if (job := await self._execute(self._take)) is not None:
                    return job
                while not await self._read(Queue.waiting(self._name), "stale"):
                    await asyncio.sleep(POLL_PERIOD)
                continue
            await asyncio.sleep(POLL_PERIOD)

    async def ack(self, job: Job) -> bool:
        """Deletes an item, because its work is done. Returns False if another worker has done this before."""
        if not isinstance(job, Job):
            raise TypeError(f"ack() takes the Job that get() has returned, not {job!r:.80}")
        return await self._execute(Queue.ack(job.id))

    async def waiting(self) -> int:
        """Returns the number of items that can be taken."""
        return await self._read(Queue.waiting(self._name))

    async def __aiter__(self) -> AsyncIterator[Job]:
        while True:
            yield await self.get()
