"""Reads and changes the rows of a typed class without its methods. :mod:`paxos.typed.table_calls` is the node's side."""

from collections.abc import AsyncIterator, Iterable
from typing import Any, NamedTuple

from paxos.api.backend import GroupCalls, Unpicklable
from paxos.api.row import PlannedChange, Row, effect_of
from paxos.api.waiting import Waiter, blocking, blocking_iterator
from paxos.errors import ConfigError, InvalidValue, NotAvailable, VersionRefused
from paxos.typed.codec.stored_names import stored_name
from paxos.typed.declarations import rules_of
from paxos.typed.replicated import Replicated
from paxos.typed.table_calls import MOST_PAGE_ROWS, add_table_calls, recipe_of
from paxos.typed.tables.declared import indexes_of


class Loaded(NamedTuple):
    """The numbers of rows in a page of an import. With a ``problem`` (a position and a text), the page has written nothing."""

    new: int
    replaced: int
    equal: int
    problem: tuple[int, str] | None


class _Common(Unpicklable):
    def __init__(
        self, calls: GroupCalls, waiter: Waiter, machine_class: type[Replicated], machine: int | None, timeout: float
    ) -> None:
        if not (isinstance(machine_class, type) and issubclass(machine_class, Replicated)):
            raise TypeError(f"tables() takes a class that is derived from paxos.Replicated, not {machine_class!r:.80}")
        self._calls, self._expect = calls, waiter.expect
        self._machine_class, self._machine, self._timeout = machine_class, machine, timeout
        self._makers = add_table_calls(machine_class)
        #: The table for each name. An attribute is its own table.
        self._tables = {name: name for name in rules_of(machine_class).hints}
        self._tables |= {index.name: index.table for index in indexes_of(machine_class)}

    def __repr__(self) -> str:
        own = [name for name, table in self._tables.items() if not recipe_of(self._machine_class, table)]
        return f"<tables of {self._machine_class.__name__}: {', '.join(own or self._tables)}>"

    def to_insert(self, table: str, key: Any, value: Any) -> PlannedChange:
        """Plans a new row for :meth:`change`, which expects that the table has no row with this key."""
        return PlannedChange(table, key, None, False, value)

    def _table_of(self, name: str) -> str:
        if name not in self._tables:
            raise InvalidValue(
                f"{self._machine_class.__name__} has no table, index or attribute {name!r:.80}. It has {', '.join(self._tables)}"
            )
        return self._tables[name]

    def _stored_name(self, name: str) -> str:
        if (table := self._table_of(name)) != name:
            raise InvalidValue(f"{name} is an index, which follows its table. Change {table}")
        return stored_name(self._machine_class, name)

    async def _read(self, call: str, name: str, *arguments: object) -> Any:
        table = self._table_of(name)
        query = self._makers[call](self._stored_name(table), "" if name == table else name, *arguments)
        done = self._expect(self._timeout, NotAvailable)
        # A single query would share its request with others of the client, and so its refusal for a missing right.
        self._calls.read(done, [query], False, "linearizable", None, self._timeout, self._machine, False)
        return (await done)[0]

    async def _find(self, call: str, name: str, *arguments: object) -> Any:
        """Also finds the rows that the class cannot read. A client first tries the other nodes, whose release may differ."""
        try:
            return await self._read(call, name, *arguments, False)
        except VersionRefused:
            return await self._read(call, name, *arguments, True)

    async def _execute(self, call: str, *arguments: object, key: str | bytes | None = None) -> Any:
        command, done = self._makers[call](*arguments), self._expect(self._timeout)
        self._calls.execute(done, command, key, self._timeout, self._machine)
        return await done

    async def _page(self, name: str, after: Any, limit: int, **bounds: Any) -> list[Row]:
        if isinstance(after, Row):
            if after.table != self._table_of(name) or (after.table != name and after.index_key is None):
                raise InvalidValue(f"after= needs a row that was read from {name}, or a key")
            bounds["after"] = after.key if after.table == name else after.index_key
        elif after is not None:
            bounds["after"] = after
        return [Row(self._tables[name], *found) for found in await self._find("page", name, bounds, limit)]


class Tables(_Common):
    """The tables, indexes and attributes of a typed class in one group, for asyncio. :meth:`Group.tables` returns it.

    Reads are linearizable, and have the errors of :meth:`Group.read`. A name that the class lacks raises :exc:`InvalidValue`.
    A read with a key of a wrong type raises TypeError. A client needs the rights ``+read +backup`` to read, and
    ``+write +paxos.change`` to change. Otherwise it gets :exc:`AccessDenied`.
    """

    async def get(self, name: str, key: Any = None) -> Row | None:
        """Returns the row with this key in a table or an index, or None. An attribute needs no key."""
        found = await self._find("get", name, key)
        return None if found is None else Row(self._tables[name], *found)

    async def page(
        self,
        name: str,
        *,
        start: Any = None,
        stop: Any = None,
        after: Any = None,
        prefix: Any = None,
        reverse: bool = False,
        limit: int = 100,
    ) -> list[Row]:
        """Returns the first rows of a range of a table or an index, all from one moment. :meth:`Table.keys` explains the ranges.

        :param after: the last :class:`Row` of the previous page, or its key in ``name``.
        :param limit: the most rows, from 1 to 1,000. A page also ends at about 256 KiB, so only an empty page marks the end.
        """
        if not 1 <= limit <= MOST_PAGE_ROWS:
            raise ConfigError(f"limit={limit!r} must be from 1 to {MOST_PAGE_ROWS}. For more rows, use scan()")
        return await self._page(name, after, limit, start=start, stop=stop, prefix=prefix, reverse=reverse)

    async def scan(
        self,
        name: str,
        *,
        start: Any = None,
        stop: Any = None,
        after: Any = None,
        prefix: Any = None,
        reverse: bool = False,
    ) -> AsyncIterator[Row]:
        """Yields all rows of a range, page by page. Each page has its own moment, so a row that moves may come twice or never."""
        bounds = {"start": start, "stop": stop, "prefix": prefix, "reverse": reverse}
        while rows := await self._page(name, after, MOST_PAGE_ROWS, **bounds):
            for row in rows:
                yield row
            after = rows[-1]

    async def count(self, name: str) -> int:
        """Returns the number of rows in a table or an index. The node reads no row for this."""
        return int(await self._read("count", name))

    async def change(self, *changes: PlannedChange, key: str | bytes | None = None) -> None:
        """Applies changes in one transaction, exactly once. :meth:`Group.execute` explains ``key`` and the other errors.

        No command and no ``validate`` of your class runs, and no event is emitted. Timers see the changes.

        :raises RowChanged: a row is not as it was read, or a new row exists already.
        :raises DuplicateKey: two rows would have the same key in a unique index.
        :raises InvalidValue: a key or a value does not fit its annotation, a row has two changes, or a recipe owns the table.
        """
        planned = []
        for each in changes:
            if not isinstance(each, PlannedChange):
                raise TypeError(f"change() takes plans such as row.to_update(...) or *plans, not {each!r:.80}")
            planned.append((self._stored_name(each.table), each.key, *effect_of(each)))
        await self._execute("change", planned, key=key)

    async def _load(
        self, name: str, rows: Iterable[tuple[Any, Any]], *, overwrite: bool, dry: bool, assign: bool = False
    ) -> Loaded:
        """Stores a page of an import in one transaction. An attribute has the key None. ``dry`` only checks and counts.

        ``assign`` also stores an equal value of an attribute, so that it is no longer absent.
        """
        return Loaded(*await self._execute("load", self._stored_name(name), list(rows), overwrite, dry, assign))


class SyncTables(_Common):
    """Like :class:`Tables`, for programs with threads. Any thread may use it, except those of the library."""

    get = blocking(Tables.get)
    page = blocking(Tables.page)
    scan = blocking_iterator(Tables.scan)
    count = blocking(Tables.count)
    change = blocking(Tables.change)


#: For ``paxos import``. The first argument is a :class:`SyncTables`.
load_page = blocking(Tables._load)
