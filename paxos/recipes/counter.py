"""Named counters, replicated on all nodes."""

from typing import Final, overload

from paxos import Group, SyncGroup, Table, command, query
from paxos.api.waiting import blocking
from paxos.recipes.base import Recipe
from paxos.recipes.handle import AnyGroup, Callee, Handle

_LARGEST_COUNT: Final = (1 << 63) - 1  # a checkpoint cannot store larger numbers


class Counter(Recipe):
    """A state machine with any number of counters. A counter that nobody has changed is 0.

    :meth:`on` returns one of them.
    """

    _totals: Table[str, int]

    @command(raises=OverflowError)
    def add(self, name: str, amount: int) -> int:
        """Adds ``amount``, which may be negative, and returns the new total."""
        total = self._totals.get(name, 0) + amount
        if abs(total) > _LARGEST_COUNT:
            # Python refuses to format a number of more than 4,300 digits, and that error would raise an alarm.
            shown = total if total.bit_length() <= 256 else f"a number of {total.bit_length():,} bits"
            raise OverflowError(f"the counter {name!r:.200} would be {shown}, but the limit is {_LARGEST_COUNT}")
        self._totals[name] = total
        if not total:
            del self._totals[name]
        return total

    @query
    def total(self, name: str) -> int:
        """Returns the total of a counter."""
        return self._totals.get(name, 0)

    @overload
    @classmethod
    def on(cls, group: Group, name: str, *, machine: int | None = None, timeout: float = 5.0) -> AsyncCounter: ...
    @overload
    @classmethod
    def on(cls, group: SyncGroup, name: str, *, machine: int | None = None, timeout: float = 5.0) -> SyncCounter: ...
    @classmethod
    def on(
        cls, group: AnyGroup, name: str, *, machine: int | None = None, timeout: float = 5.0
    ) -> AsyncCounter | SyncCounter:
        """Returns the counter ``name`` of a node, a client or a group, for asyncio or for threads; see :meth:`Dict.on`."""
        return (AsyncCounter if isinstance(group, Group) else SyncCounter)(Callee(cls, group, machine, timeout, name))


class AsyncCounter(Handle[Counter]):
    """A counter, for asyncio. The errors are those of :meth:`paxos.Group.execute` and :meth:`paxos.Group.read`."""

    async def add(self, amount: int = 1, *, key: str | None = None) -> int:
        """Adds ``amount``, which may be negative, and returns the new total.

        After :exc:`paxos.OutcomeUnknown`, call this method again only with the same key. Otherwise the amount may be
        added twice.
        """
        return await self._execute(self._machine_class.add(self._name, amount), key)

    async def total(self) -> int:
        """Returns the total. It contains every amount whose ``add`` has returned."""
        return await self._read(self._machine_class.total(self._name))


class SyncCounter(Handle[Counter]):
    """Like :class:`AsyncCounter`, but for threads. Several threads may use it at once."""

    add = blocking(AsyncCounter.add)
    total = blocking(AsyncCounter.total)
