"""A dict that is replicated on all nodes, and that reports its changes (rule 51).

Each change gets a rising number, and emits an event. A watch first lists the present values page by page, and then follows the
events since its first page; see ``_Listing``. Deadlines are in *steady time*, the monotonic clock that the log records.
"""

import base64
import zlib
from collections import deque
from dataclasses import dataclass, replace
from itertools import takewhile
from typing import Annotated, Any, ClassVar, Final, Literal, Self, cast, overload

import msgspec

from paxos import ConfigError, Event, Group, Subscription, SyncGroup, Table, command, query
from paxos.api.waiting import blocking
from paxos.machine.context import logged_steady
from paxos.old_formats import listing_cursor
from paxos.recipes.base import Recipe, schedule
from paxos.recipes.handle import AnyGroup, AnySubscription, Callee, Handle, Seconds, wait_limit
from paxos.typed.tables.stored import copy_for

#: The maximum size of a value in an event, in bytes. Larger values would evict the group's other events too soon.
LARGEST_IN_EVENT_BYTES: Final = 16 << 10
#: One query reads at most this many keys. It also stops once its values exceed this many bytes.
PAGE_KEYS: Final = 100
PAGE_BYTES: Final = 256 << 10
#: The maximum number of expired keys that one call of ``wake`` removes.
EXPIRED_KEYS_AT_ONCE: Final = 20
_TOPIC: Final = "dict/"
_NO_KEY: Final = "_"  # in a cursor; no key has this text in Base64

Key = Annotated[str, msgspec.Meta(max_length=1000)]


@dataclass(frozen=True)
class Change[V = Any]:
    """A change of one key, as reported by a watch, or the mark after the present values."""

    key: str
    value: V | None
    """The new value. None: the key is gone."""
    kind: Literal["present", "loaded", "set", "deleted", "expired"]
    """``"present"``: the key had this value when the watch began. ``"loaded"``: the present values are complete. This mark
    comes once, also if there are no values. It concerns no key, so its ``key`` is empty and its ``value`` is None."""
    cursor: str
    """The position after this change, for ``after`` of ``watch``. It is ASCII text, and it works at any node."""


@dataclass(frozen=True)
class KeyChanged:
    """The event of a :class:`Dict`. Its topic is ``dict/`` followed by the key."""

    kind: Literal["set", "deleted", "expired"]
    number: int
    value: Any
    """The new value. If it is None although ``kind`` is ``"set"``, the value is too large for an event."""


@dataclass(frozen=True)
class Page:
    """The answer of :meth:`Dict.page`."""

    items: list[tuple[str, Any]]
    last: str | None
    """The next page begins after this key. None: there is no next page."""
    newest: int
    """The number of the newest change of any key."""


class Dict[V = Any](Recipe):
    """A state machine that is a dict. Keys are strings of up to 1,000 characters. ``None`` means that there is no value.

    Values are plain data, such as numbers, strings, bytes, dates, tuples, lists and dicts. They are read back as is. Name classes
    of your own in a subclass, so that the nodes know them: ``class Settings(Dict[Theme | Limits])``.

    :meth:`on` returns the dict of a group. The commands of a subclass may call ``self.set``, ``self.get`` and so on.
    """

    emits: ClassVar[Any] = KeyChanged

    _entries: Table[str, tuple[int, Any]]  # the number of the change that has stored the value, and the value
    _deadlines: Table[str, float]  # steady times; separate from the values, so that `touch` encodes none
    _by_deadline: Table[tuple[float, str], None]
    _paxos_newest: int = 0

    @command
    def set(self, key: Key, value: Any, ttl: Seconds | None = None) -> None:
        """Stores a copy of a value, for ``ttl`` seconds or for ever. ``None`` deletes the key."""
        if value is None:
            self.delete(key)
            return
        value = copy_for(self._entries, value)
        if self._is_due(key):
            self._remove(key, "expired")
        self._paxos_newest = self.paxos.next_number(self._paxos_newest)
        self._entries[key] = self._paxos_newest, value
        self._set_deadline(key, ttl)
        fits = self._item_bytes(value) <= LARGEST_IN_EVENT_BYTES
        self.emit(_TOPIC + key, KeyChanged("set", self._paxos_newest, value if fits else None))
        self._expire(2)  # also expire keys here: an instance may add more keys than its `wake` removes

    @command
    def delete(self, key: Key) -> bool:
        """Deletes a key. Returns whether it had a value."""
        if lives := self._lives(key):
            self._remove(key, "deleted")
        return lives

    @command
    def compare_and_set(self, key: Key, expected: Any, value: Any, ttl: Seconds | None = None) -> bool:
        """Calls :meth:`set` if the present value equals ``expected``, and returns whether it did. ``None`` means no value."""
        try:
            same: bool = self.get(key) == expected
        except ArithmeticError:  # Decimal("sNaN") refuses to be compared
            same = False
        if same:
            self.set(key, value, ttl)
        return same

    @command
    def touch(self, key: Key, ttl: Seconds | None) -> bool:
        """Sets a key to expire ``ttl`` seconds from now, or never. Returns whether the key has a value."""
        if lives := self._lives(key):
            self._set_deadline(key, ttl)
        return lives

    def wake_at(self) -> float | None:
        return next(iter(self._by_deadline))[0] if self._deadlines else None

    def wake(self) -> None:
        self._expire(EXPIRED_KEYS_AT_ONCE)

    def _expire(self, most: int) -> None:
        while most and self._deadlines and self._is_due(key := next(iter(self._by_deadline))[1]):
            self._remove(key, "expired")
            most -= 1

    def _is_due(self, key: str) -> bool:
        """Whether a key has expired. An expired key counts as gone, even before ``wake`` removes it.

        A query goes by the logged time. Otherwise a ``touch`` in flight could bring back a key that a watch has left out.
        """
        return key in self._deadlines and self._deadlines[key] <= logged_steady(self.paxos)

    def _lives(self, key: str) -> bool:
        """Returns whether a key has a value. Removes an expired key now, so that the expiry event precedes later events."""
        if self._is_due(key):
            self._remove(key, "expired")
        return key in self._entries

    def _remove(self, key: str, kind: Literal["deleted", "expired"]) -> None:
        del self._entries[key]
        self._set_deadline(key, None)
        self._paxos_newest = self.paxos.next_number(self._paxos_newest)
        self.emit(_TOPIC + key, KeyChanged(kind, self._paxos_newest, None))

    def _set_deadline(self, key: str, ttl: float | None) -> None:
        # Clamp the ttl: a subclass's command may pass any number, and NaN has no place in the order of the deadlines.
        deadline = None if ttl is None else self.paxos.steady + (min(ttl, 1e9) if ttl > 0 else 0)
        schedule(self._deadlines, self._by_deadline, key, deadline)

    def _is_shown(self, key: str, number: int, newest: int | None) -> bool:
        return not (self._is_due(key) or (newest is not None and number > newest))

    @query
    def get(self, key: Key, newest: int | None = None) -> Any:
        """Returns a copy of the value of a key, or None. It ignores a value that was stored after the change ``newest``."""
        number, value = self._entries.get(key, (0, None))
        return self._hand_out(self._entries, value) if self._is_shown(key, number, newest) else None

    @query
    def page(self, prefix: Key, after: Key | None = None, newest: int | None = None) -> Page:
        """Returns the first keys after ``after`` that begin with ``prefix``, with their values.

        For ``newest``, see :meth:`get`.
        """
        items: list[tuple[str, Any]] = []
        last, size, shows_all = None, 0.0, newest is None and not self._deadlines
        for count, (key, (number, value)) in enumerate(self._entries.items(prefix=prefix, after=after)):
            if count == PAGE_KEYS or size > PAGE_BYTES:
                return Page(items, last, self._paxos_newest)
            if value is not None and (shows_all or self._is_shown(key, number, newest)):
                items.append((key, self._hand_out(self._entries, value)))
                size += self._item_bytes(value)
            last = key
        return Page(items, None, self._paxos_newest)

    @query
    def _paxos_later_page(self, prefix: Key, after: Key, newest: int) -> tuple[Page, int]:
        """Returns a page, and the number of the newest change for which it has left out a key, or 0."""
        page = self.page(prefix, after, newest)
        entries = self._entries.items(prefix=prefix, after=after) if page.newest > newest else ()
        covered = takewhile(lambda entry: page.last is None or entry[0] <= page.last, entries)
        return page, max((number for _, (number, _) in covered if number > newest), default=0)

    @overload
    @classmethod
    def on(cls, group: Group, *, machine: int | None = None, timeout: float = 5.0) -> AsyncDict[V]: ...
    @overload
    @classmethod
    def on(cls, group: SyncGroup, *, machine: int | None = None, timeout: float = 5.0) -> SyncDict[V]: ...
    @classmethod
    def on(cls, group: AnyGroup, *, machine: int | None = None, timeout: float = 5.0) -> AsyncDict[V] | SyncDict[V]:
        """Returns the dict of a node, a client or a group, for asyncio or for threads.

        Each call times out after ``timeout`` seconds. For ``machine``, see :meth:`paxos.Group.execute`.
        """
        return (AsyncDict if isinstance(group, Group) else SyncDict)(Callee(cls, group, machine, timeout))


class AsyncDict[V = Any](Handle[Dict[Any]]):
    """A replicated dict, for asyncio. :meth:`Dict.on` returns it.

    The errors are those of :meth:`paxos.Group.execute` and :meth:`paxos.Group.read`. A ``ttl`` is a number of seconds on the
    steady time, from 0.1 to a year. A bad key, value or ``ttl`` raises :exc:`paxos.InvalidValue`.
    """

    async def set(self, key: str, value: V | None, *, ttl: float | None = None) -> None:
        """Stores a value. It expires after ``ttl`` seconds, and never without a ``ttl``. The value ``None`` deletes the key."""
        await self._execute(self._machine_class.set(key, value, ttl))

    async def get(self, key: str) -> V | None:
        """Returns the value of a key, or None. Sees every write that returned before this call, at any node."""
        return cast("V | None", await self._read(self._machine_class.get(key, None)))

    async def delete(self, key: str) -> bool:
        """Deletes a key. Returns whether it had a value."""
        return await self._execute(self._machine_class.delete(key))

    async def compare_and_set(
        self,
        key: str,
        expected: V | None,
        value: V | None,
        *,
        ttl: float | None = None,
        idempotency_key: str | None = None,
    ) -> bool:
        """Calls :meth:`set` if the present value equals ``expected``, and returns whether it did. ``None`` means no value.

        ``idempotency_key`` is the ``key`` of :meth:`paxos.Group.execute`. After :exc:`paxos.OutcomeUnknown`, repeat this call
        with the same ``idempotency_key`` to learn the result of the first call.
        """
        return await self._execute(self._machine_class.compare_and_set(key, expected, value, ttl), idempotency_key)

    async def touch(self, key: str, ttl: float | None) -> bool:
        """Sets a key to expire ``ttl`` seconds from now, or never. Returns whether the key exists. Watches are not notified."""
        return await self._execute(self._machine_class.touch(key, ttl))

    async def items(
        self, prefix: str = "", *, after: str | None = None, limit: int | None = None
    ) -> list[tuple[str, V]]:
        """Returns the keys that begin with ``prefix``, in the order of ``sorted``, with their values.

        One read fetches up to 100 keys or about 256 KiB, and writes may come between two reads. The list has each key that
        exists during the whole call.

        :param after: return only the keys after this one, such as the last key of an earlier call.
        :param limit: return at most this many keys. None: all.
        """
        if limit is not None and (type(limit) is not int or limit < 0):
            raise ConfigError(f"limit={limit!r:.80} must be a number of keys from 0 on, or None")
        found: list[tuple[str, V]] = []
        while True:
            page = await self._read(self._machine_class.page(prefix, after, None))
            found += page.items
            if (after := page.last) is None or (limit is not None and len(found) >= limit):
                return found[:limit]

    def watch(self, prefix: str = "", *, after: str | None = None) -> AsyncWatch[V]:
        """Returns a watch. It yields the present value of each key that begins with ``prefix``, and then each change.

        A change of the kind ``"loaded"`` says that the present values are complete. Other changes may come before it.

        :param after: continue an earlier watch of this prefix, from any node. Give its ``cursor``, or that of its last change.
        """
        return AsyncWatch(self._callee, prefix, after)


class SyncDict[V = Any](Handle[Dict[Any]]):
    """Like :class:`AsyncDict`, but for threads. Several threads may use it at once."""

    set = blocking(AsyncDict[V].set)
    delete = blocking(AsyncDict.delete)
    compare_and_set = blocking(AsyncDict[V].compare_and_set)
    touch = blocking(AsyncDict.touch)
    get = blocking(AsyncDict[V].get)
    items = blocking(AsyncDict[V].items)

    def watch(self, prefix: str = "", *, after: str | None = None) -> SyncWatch[V]:
        """Like :meth:`AsyncDict.watch`, but for threads."""
        return SyncWatch(self._callee, prefix, after)


@dataclass(frozen=True)
class _Listing:
    """A position in a watch's initial listing of the present values.

    The first page fixes ``start`` and ``newest``. Later pages leave out keys changed since then, because the events after
    ``start`` report those changes. So no change is delivered twice, and no key goes back to an older value.
    The listing ends only when the events have brought the keys that were left out.
    """

    start: str
    newest: int
    after: str | None  # None: all pages are read
    awaited: int = 0  # the number of the newest change that a page has left out; 0: none, or its event has come

    def cursor(self) -> str:
        key = base64.urlsafe_b64encode((self.after or "").encode("utf-8", "surrogatepass")).decode()
        text = f"{self.start}.{self.newest}.{self.awaited}.{_NO_KEY if self.after is None else key}"
        return f"{text}.{zlib.crc32(text.encode()):08x}"

    @classmethod
    def of(cls, cursor: str) -> _Listing:
        try:
            start, newest, awaited, key, _ = (text := listing_cursor(cursor)).split(".")
            after = None if key == _NO_KEY else base64.urlsafe_b64decode(key).decode("utf-8", "surrogatepass")
            found = cls(start, int(newest), after, int(awaited))
            if found.cursor() == text:
                return found
        except ValueError:
            found = None  # the error below says more
        raise ConfigError(
            f"after={cursor!r:.80} is not a cursor, or it is garbled. Give the text of `change.cursor` unchanged, or None to "
            "begin with the present values"
        )


class _AnyWatch[V = Any](Handle[Dict[Any]]):
    """The base of the watches for asyncio and threads. Each step stores its result at once, so any wait may be cancelled."""

    def __init__(self, callee: Callee[Dict[Any]], prefix: str, after: str | None) -> None:
        super().__init__(callee)
        self._machine_class.page(prefix)  # refuses a bad prefix
        self._prefix = prefix
        self._cursor = after  # the position before the next change
        # How the initial listing goes on after `_present`. None: it has not begun, or it has ended.
        self._listing = _Listing.of(after) if isinstance(after, str) and "." in after else None
        self._start = after if self._listing is None else self._listing.start
        self._present: deque[Change[V]] = deque()
        self._events: AnySubscription | None = None
        self._event: Event | None = None  # received, but not yet delivered to the caller
        self._closed = False

    @property
    def cursor(self) -> str | None:
        """The position before the next change, for ``after`` of ``watch``. None: the watch has not begun.

        It also advances while only other keys change. So the cursor stays usable even if the watched keys rarely change.
        """
        if self._events is None or self._listing is not None or self._event is not None:
            return self._cursor
        return self._events.cursor

    def close(self) -> None:
        """Ends the watch and its iterations. A watch also ends when it is garbage-collected."""
        self._closed = True
        if self._events is not None:
            self._events.close()

    async def _next(self, timeout: float | None) -> Change[V] | None:
        """Returns the next change. The steps: read the first page, subscribe, deliver all pages, and then deliver events."""
        until = self._runner.now() + wait_limit(timeout)
        while not self._closed:
            if self._start is None:
                page, self._start = await self._read_with_cursor(self._machine_class.page(self._prefix))
                self._take(page, _Listing(self._start, page.newest, page.last))
            elif self._events is None:  # subscribe first, so that a bad cursor fails before any value is returned
                events = self._subscribe(_TOPIC + self._prefix, self._start)
                self._events = await events.__aenter__() if isinstance(events, Subscription) else events
            elif self._present:
                self._cursor = self._present[0].cursor
                return self._present.popleft()
            elif (at := self._listing) is not None and at.after is not None:
                page, left_out = await self._read(
                    self._machine_class._paxos_later_page(self._prefix, at.after, at.newest)
                )
                self._take(page, replace(at, after=page.last, awaited=max(at.awaited, left_out)))
            elif at is not None and not at.awaited:
                self._listing = None
                return Change("", None, "loaded", at.start)
            elif self._event is None:
                self._cursor = self._events.cursor if at is None else at.cursor()
                self._event = await self._runner.result(self._events.get(max(until - self._runner.now(), 0)))
                if self._event is None:
                    return None
            else:
                change = await self._change(self._event)
                event, self._event = self._event, None
                if at is not None:
                    awaited = at.awaited if event.value.number < at.awaited else 0
                    self._listing = replace(at, start=event.cursor, awaited=awaited)
                    self._cursor = self._listing.cursor()
                    change = change and replace(change, cursor=self._cursor)
                if change is not None:
                    return change
        self.close()  # the subscription may have begun after the caller's `close`
        return None

    def _take(self, page: Page, then: _Listing) -> None:
        self._present.extend(
            [Change(key, value, "present", replace(then, after=key).cursor()) for key, value in page.items]
        )
        self._listing = then

    async def _change(self, event: Event) -> Change[V] | None:
        """Converts an event to a change. None: the value was too large for the event and is gone, so a later event follows."""
        key, changed = event.topic.removeprefix(_TOPIC), event.value
        value = changed.value
        if changed.kind == "set" and value is None:
            value = await self._read(self._machine_class.get(key, changed.number))
            if value is None:
                return None
        return Change(key, value, changed.kind, event.cursor)


class AsyncWatch[V = Any](_AnyWatch[V]):
    """The values of some keys, and then their changes in order: ``async for change in watch``. ``async with`` closes it.

    The watch starts at the first wait. A cancelled wait loses no change. Neither does an error: the next wait retries. Only one
    task at a time may wait.

    A value of more than 16 KiB is not in its event, so the watch reads it. If the key has changed again by then, the watch
    leaves this value out.
    """

    async def get(self, timeout: float | None = None) -> Change[V] | None:
        """Returns the next change. Returns None after ``timeout`` seconds without one, or if the watch is closed.

        :raises EventsLost: the group no longer has the next change, or it was restored. Discard all values received so far,
            and begin a new watch without ``after``.
        :raises ConfigError: ``after`` is garbled, or belongs to another group.
        :raises NotAvailable: the node was cut off for the ``timeout`` of :meth:`Dict.on`. A client tries its other nodes first.
        """
        return await self._next(timeout)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change[V]:
        if (change := await self._next(None)) is None:
            raise StopAsyncIteration
        return change

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        self.close()


class SyncWatch[V = Any](_AnyWatch[V]):
    """Like :class:`AsyncWatch`, but for threads: ``for change in watch``. One thread at a time may wait, but any may close it."""

    get = blocking(AsyncWatch[V].get)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Change[V]:
        if (change := self.get()) is None:
            raise StopIteration
        return change

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()
