"""Counters with names, replicated on all nodes."""

from __future__ import annotations

from typing import Final

from paxos import Group, Replicated, command, query
from paxos.recipes.handle import Handle

__all__ = ["AsyncCounter", "Counter"]

_LARGEST: Final = (1 << 63) - 1  # larger numbers could not be in a checkpoint


class Counter(Replicated):
    """A state machine with any number of counters. A counter that nobody has changed is 0.

    :meth:`on` returns one of them, for asyncio. With threads, use the commands and queries:
    ``node.execute(Counter.add("visits", 1))``.
    """

    _totals: dict[str, int]

    def __init__(self) -> None:
        self._totals = {}

    @command(raises=OverflowError)
    def add(self, name: str, amount: int) -> int:
        """Adds ``amount``, which may be negative, and returns the new total."""
        total = self._totals.get(name, 0) + amount
        if abs(total) > _LARGEST:
            raise OverflowError(f"the counter {name!r} would be {total}, but the limit is {_LARGEST}")
        self._totals[name] = total
        if not total:
            del self._totals[name]
        return total

    @query
    def total(self, name: str) -> int:
        """Returns the total of a counter."""
        return self._totals.get(name, 0)

    @classmethod
    def on(cls, node: Group, name: str, *, machine: int | None = None, timeout: float = 5.0) -> AsyncCounter:
        """Returns the counter ``name`` on a group that has a :class:`Counter`."""
        return AsyncCounter(node, name, machine, timeout)


class AsyncCounter(Handle):
    """A counter on a node, for asyncio. The errors are those of :meth:`paxos.Group.execute` and :meth:`paxos.Node.read`."""

    def __init__(self, node: Group, name: str, machine: int | None, timeout: float) -> None:
        super().__init__(node, machine, timeout)
        self._name = name

    async def add(self, amount: int = 1, *, key: str | None = None) -> int:
        """Adds ``amount``, which may be negative, and returns the new total.

        After :exc:`paxos.OutcomeUnknown`, call this method again only with the same key. Otherwise the amount may be
        added twice.
        """
        return await self._execute(Counter.add(self._name, amount), key)

    async def total(self) -> int:
        """Returns the total. It contains every amount whose ``add`` has returned."""
        return await self._read(Counter.total(self._name))
