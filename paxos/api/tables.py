"""Reads and changes the rows of a typed class without its methods. :mod:`paxos.typed.table_calls` is the node's side."""

from collections.abc import AsyncIterator, Iterable
from contextlib import suppress
from typing import Any, NamedTuple, Self

from paxos.api.backend import GroupCalls, Unpicklable, read_in_block
from paxos.api.row import PlannedChange, Row, effect_of
from paxos.api.waiting import Waiter, blocking, blocking_iterator, give_up
from paxos.errors import ConfigError, InvalidValue, NotAvailable, VersionRefused
from paxos.typed.codec.caching import cached
from paxos.typed.codec.errors import Malformed, MissingResource
from paxos.typed.codec.stored_names import stored_name
from paxos.typed.declarations import rules_of
from paxos.typed.replicated import Replicated
from paxos.typed.table_calls import (
    MOST_PAGE_ROWS,
    Moment,
    add_table_calls,
    encoding_of,
    keys_text,
    recipe_of,
    row_checksum,
    split_page,
)
from paxos.typed.tables.declared import indexes_of, key_hint, key_type
from paxos.typed.tables.pins import IDLE_SECONDS, ScanConsistency
from paxos.typed.tables.view import view_of


class Loaded(NamedTuple):
    """The numbers of rows in a page of an import. With a ``problem`` (a position and a text), the page has written nothing."""

    new: int
    replaced: int
    equal: int
    problem: tuple[int, str] | None


class _Reader:
    """Decodes the stored rows of a table or an index, which spares the node that work."""

    def __init__(self, owner: type, name: str) -> None:
        self._owner, self._spec = owner, next((each for each in indexes_of(owner) if each.name == name), None)
        self._table = name if self._spec is None else self._spec.table
        self._key_type = key_type(key_hint(rules_of(owner).hints[self._table]))
        self.keys = keys_text(self._key_type, self._spec)
        #: The encoding of the class for the recorded schema that a node has sent last, and that schema.
        self.known = b"", b""

    def rows(self, recorded: bytes, stored: list[bytes]) -> list[Row]:
        table, decode = self._table, view_of(self._owner, recorded).codec.decode_row
        try:
            parts = split_page(stored, self._key_type, self._spec)
            return [Row(table, key, decode(data), row_checksum(data), index_key) for key, index_key, _, data in parts]
        except (Malformed, MissingResource) as error:
            raise TypeError(f"this process cannot read a row of {self._owner.__name__}.{table}: {error}") from error


_reader_of = cached(_Reader)


class _Common(Unpicklable):
    def __init__(
        self, calls: GroupCalls, waiter: Waiter, machine_class: type[Replicated], machine: int | None, timeout: float
    ) -> None:
        if not (isinstance(machine_class, type) and issubclass(machine_class, Replicated)):
            raise TypeError(f"tables() takes a class that is derived from paxos.Replicated, not {machine_class!r:.80}")
        self._calls, self._now = calls, waiter.now
        self._expect, self._expect_awaited = waiter.expect, waiter.expect_awaited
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

    async def _read(self, call: str, name: str, *arguments: object, consistency: str = "linearizable") -> Any:
        table = self._table_of(name)
        query = self._makers[call](self._stored_name(table), "" if name == table else name, *arguments)
        done = self._expect(self._timeout, NotAvailable)
        # A single query would share its request with others of the client, and so its refusal for a missing right.
        read_in_block(self._calls, done, [query], False, consistency, None, self._timeout, self._machine, False)
        return (await done)[0]

    async def _find(self, call: str, name: str, *arguments: object, consistency: str = "linearizable") -> Any:
        """Also finds the rows that the class cannot read. A client first tries the other nodes, whose release may differ."""
        try:
            return await self._read(call, name, *arguments, False, consistency=consistency)
        except VersionRefused:
            return await self._read(call, name, *arguments, True, consistency=consistency)

    async def _execute(self, call: str, *arguments: object, key: str | bytes | None = None) -> Any:
        command, done = self._makers[call](*arguments), self._expect_awaited(self._timeout)
        try:
            self._calls.execute(done, command, key, self._timeout, self._machine)
            return await done
        except BaseException:
            give_up(done)
            raise


class _Pages:
    """Iterates over the rows of a range in parts, all from one moment.

    The first read is linearizable, so it may go to the leader. If the rows need several answers, stale reads fetch them.
    These stay at one node, which pins the table.
    """

    def __init__(self, tables: _Common, name: str, after: Any, limit: int | None, **bounds: Any) -> None:
        self._tables, self._name, self._table = tables, name, tables._table_of(name)
        self._bounds, self._limit = bounds, limit
        self._moment: Moment = None
        self._stale = ScanConsistency("stale")
        self._has_ended, self._last = False, list[Any]()
        if isinstance(after, Row):
            if after.table != self._table or (self._table != name and after.index_key is None):
                raise InvalidValue(f"after= needs a row that was read from {name}, or a key")
            self._pass(after)
        elif after is not None:
            bounds["after"] = after

    def _pass(self, row: Row) -> None:
        self._bounds["after"], self._last = (row.key, []) if self._table == self._name else (row.index_key, [row.key])

    def go_back(self, row: Row) -> bool:
        """Lets the next part begin after this row of the last one. Returns False if there is no next part."""
        self._pass(row)
        return not self._has_ended

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> list[Row]:
        if self._has_ended:
            raise StopAsyncIteration
        rows = await self._at_moment()
        self._has_ended, self._limit = self._moment is None, self._limit and self._limit - len(rows)
        if rows:
            self._pass(rows[-1])
        return rows

    async def _at_moment(self) -> list[Row]:
        tables, reader = self._tables, _reader_of(self._tables._machine_class, self._name)
        encoding, recorded = reader.known
        if self._stale.pin and self._stale.pin.is_over:  # the user may have lost the right, or the group may be gone
            await tables._read("count", self._name, consistency="stale")
        call = "page_at", self._name, self._bounds, self._limit, self._moment, encoding, self._last
        page = await tables._find(*call, consistency="linearizable" if self._moment is None else self._stale)
        with suppress(VersionRefused):  # a refusal may have moved the client away from the node with the pin
            page = page or await tables._read(*call, True, consistency=self._stale)
        page = page or await tables._find(*call, consistency=ScanConsistency("linearizable"))  # its next node may lag
        if page is None:
            raise NotAvailable(
                f"{self._name} has changed during this read, and no node has kept its earlier rows. The node has gone, or the "
                f"read has paused for {IDLE_SECONDS} seconds, or too many others ran. Begin again, or loop over page(after=...)"
            )
        stored, found, learned, self._moment = page
        if learned:
            reader.known = encoding_of(tables._machine_class, learned, reader.keys), learned
        return reader.rows(recorded, stored) if stored else [Row(self._table, *each) for each in found]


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
        :param limit: the number of rows, from 1 to 1,000. A page has fewer only at the end of the range.
        """
        if not 1 <= limit <= MOST_PAGE_ROWS:
            raise ConfigError(f"limit={limit!r} must be from 1 to {MOST_PAGE_ROWS}. For more rows, use scan()")
        pages = _Pages(self, name, after, limit, start=start, stop=stop, prefix=prefix, reverse=reverse)
        return [row async for rows in pages for row in rows]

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
        """Yields all rows of a range as they were when the loop began. The node keeps them while the loop advances.

        :raises NotAvailable: the table has changed, and the node has gone or has given up the earlier rows. It does so if one
            row takes the loop about ten minutes, or if too many scans run. To outlive the node, loop over :meth:`page`.
        """
        pages = _Pages(self, name, after, None, start=start, stop=stop, prefix=prefix, reverse=reverse)
        async for rows in pages:
            renew_at = self._now() + IDLE_SECONDS / 20  # a slow loop fetches the other rows again, which keeps the pin
            for row in rows:
                yield row
                if self._now() > renew_at and pages.go_back(row):
                    break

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
