"""A dict that is replicated on all nodes, and that tells what changes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Annotated, Any, Final, TypeAlias

import msgspec

from paxos import Group, PaxosError, Replicated, command, query
from paxos.recipes.handle import POLL_PERIOD, Handle

__all__ = ["AsyncDict", "Change", "Dict", "HistoryLost"]

#: The number of deleted keys that a dict remembers for ``watch``.
REMEMBERED: Final = 10_000

Key: TypeAlias = Annotated[str, msgspec.Meta(max_length=1000)]


class HistoryLost(PaxosError):
    """The dict no longer knows which keys were deleted since the given change. Read it again with ``items()``."""


@dataclass(frozen=True)
class Change:
    """A change of one key."""

    key: str
    value: Any
    """The new value. None: the key was deleted."""
    number: int
    """The number of this change. All nodes give a change the same number, and later changes have higher ones."""


@dataclass(frozen=True)
class Changes:
    """The answer of :meth:`Dict.changes`."""

    newest: int
    """The number of the newest change of any key."""
    since: list[Change] | None
    """The changes after the one that was asked for. None: the dict has forgotten some of them."""


class Dict(Replicated):
    """A state machine that is a dict. Keys are strings of up to 1,000 characters. ``None`` means that there is no value.

    Values are plain data, such as numbers, strings, bytes, dates, tuples, lists and dicts. They come back exactly. A class of
    your own is refused, because the nodes do not know it.

    :meth:`on` returns the dict with methods for asyncio. With threads, use the commands and queries:
    ``node.execute(Dict.set("color", "blue"))``.
    """

    # Both dicts are in the order of the numbers, the newest last.
    _entries: dict[str, tuple[int, Any]]
    _deleted: dict[str, int]
    _newest: int
    _forgotten: int  # the number of the newest deletion that is not in `_deleted` any more
    _gaps: list[tuple[int, int]]  # numbers between these two belong to changes that a restore or a drop has lost

    def __init__(self) -> None:
        self._gaps = []
        self._entries = {}
        self._deleted = {}
        self._newest = self._forgotten = 0

    @command
    def set(self, key: Key, value: Any) -> None:
        """Stores a value. ``None`` deletes the key."""
        self._put(key, value)

    @command
    def delete(self, key: Key) -> bool:
        """Deletes a key. Returns whether it had a value."""
        return self._put(key, None)

    @command
    def compare_and_set(self, key: Key, expected: Any, value: Any) -> bool:
        """Stores ``value`` if the present value is ``expected``. Returns whether it was. ``None`` stands for no value."""
        try:
            same: bool = self.get(key) == expected
        except ArithmeticError:  # Decimal("sNaN") refuses to be compared
            same = False
        if same:
            self._put(key, value)
        return same

    def _put(self, key: str, value: object) -> bool:
        there = self._entries.pop(key, None) is not None
        if value is None and not there:
            return False
        last, self._newest = self._newest, self.paxos.next_number(self._newest)
        if self._newest > last + 1:
            self._gaps.append((last, self._newest))
        self._deleted.pop(key, None)
        if value is not None:
            self._entries[key] = self._newest, value
            return there
        self._deleted[key] = self._newest
        if len(self._deleted) > REMEMBERED:
            self._forgotten = self._deleted.pop(next(iter(self._deleted)))
        return there

    @query
    def get(self, key: str) -> Any:
        """Returns the value of a key, or None."""
        entry = self._entries.get(key)
        return None if entry is None else entry[1]

    @query
    def items(self, prefix: str) -> list[tuple[str, Any]]:
        """Returns the keys that begin with ``prefix``, in alphabetical order, with their values."""
        return [(key, self.get(key)) for key in sorted(self._entries) if key.startswith(prefix)]

    @query
    def changes(self, prefix: str, after: int) -> Changes:
        """Returns the newest change of each key that has changed since the change ``after``. 0: of each present key."""
        if 0 < after < self._forgotten or any(before < after < behind for before, behind in self._gaps):
            return Changes(self._newest, None)
        found = []
        for key, (number, value) in reversed(self._entries.items()):
            if number <= after:
                break
            if key.startswith(prefix):
                found.append(Change(key, value, number))
        for key, number in reversed(self._deleted.items()):
            if number <= after or not after:
                break
            if key.startswith(prefix):
                found.append(Change(key, None, number))
        return Changes(self._newest, sorted(found, key=lambda change: change.number))

    @classmethod
    def on(cls, node: Group, *, machine: int | None = None, timeout: float = 5.0) -> AsyncDict:
        """Returns the dict of a group that has a :class:`Dict`. For ``machine``, see :meth:`paxos.Group.execute`."""
        return AsyncDict(node, machine, timeout)


class AsyncDict(Handle):
    """A replicated dict on a node, for asyncio; see :class:`Dict`.

    The errors are those of :meth:`paxos.Group.execute` and :meth:`paxos.Node.read`.
    """

    async def set(self, key: str, value: Any) -> None:
        """Stores a value. ``None`` deletes the key."""
        await self._execute(Dict.set(key, value))

    async def get(self, key: str) -> Any:
        """Returns the value of a key, or None. All writes that have returned before, at any node, are visible."""
        return await self._read(Dict.get(key))

    async def delete(self, key: str) -> bool:
        """Deletes a key. Returns whether it had a value."""
        return await self._execute(Dict.delete(key))

    async def compare_and_set(self, key: str, expected: Any, value: Any, *, idempotency_key: str | None = None) -> bool:
        """Stores ``value`` if the present value is ``expected``. Returns whether it was. ``None`` stands for no value.

        ``idempotency_key`` is the ``key`` of :meth:`paxos.Group.execute`. After :exc:`paxos.OutcomeUnknown`, repeat this call
        with the same one to learn what the first call has done.
        """
        return await self._execute(Dict.compare_and_set(key, expected, value), idempotency_key)

    async def items(self, prefix: str = "") -> list[tuple[str, Any]]:
        """Returns the keys that begin with ``prefix``, in alphabetical order, with their values."""
        return await self._read(Dict.items(prefix))

    async def watch(self, prefix: str = "", *, after: int = 0) -> AsyncIterator[Change]:
        """Yields the present value of each key that begins with ``prefix``, and then each new value.

        If a key changes several times in a short time, you may get only its newest value. To continue an earlier
        ``watch``, also at another node, give the number of the last :class:`Change` that you have got as ``after``.

        :raises HistoryLost: since ``after``, more than 10,000 keys were deleted, or there was no such change, or a
            restore, a recovery or a drop has lost it.
        """
        news = await self._read(Dict.changes(prefix, after))
        if after > news.newest:
            raise HistoryLost(f"watch(after={after}), but the newest change of this dict has the number {news.newest}")
        while True:
            if news.since is None:
                raise HistoryLost(f"the dict no longer knows all changes after {after}: read it again with items()")
            for change in news.since:
                yield change
            after = max(after, news.newest)  # a client may reach another node later, which knows fewer changes
            await asyncio.sleep(POLL_PERIOD)
            news = await self._read(Dict.changes(prefix, after), "stale")
