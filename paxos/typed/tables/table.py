"""The public class of tables, and the ranges that they share with indexes."""

import copy
import itertools
from abc import abstractmethod
from collections.abc import ItemsView, Iterator, KeysView, Mapping, MutableMapping, ValuesView
from typing import TYPE_CHECKING, Any, ClassVar, Final

from paxos.typed.tables._keys import RangeEnd
from paxos.typed.tables._rows import Rows
from paxos.typed.tables._transaction import TRANSACTIONS, BaseTable, page_of, store_of
from paxos.typed.tables.key_order import KeyOrder, overlap

#: An end of a range: a key, or the first parts of a tuple key. None: the range is open at this end.
type Bound[K] = K | tuple[Any, ...] | None

_ROWS_SHOWN: Final = 10  # the number of rows that repr() shows


class SortedMapping[K, V](Mapping[K, V]):
    """A mapping in the order of its keys: a table or an index."""

    __slots__ = ()
    _order: KeyOrder | None

    @property
    @abstractmethod
    def _title(self) -> str: ...

    @abstractmethod
    def _bound(self, key: object, is_prefix: bool) -> bytes:
        """Returns the bytes of a key, or of its beginning."""

    @abstractmethod
    def _end(self, key: object) -> RangeEnd:
        """Describes a ``start`` or a ``stop`` that :meth:`_bound` has accepted."""

    @abstractmethod
    def _span(self, key: object) -> tuple[bytes, bytes | None]:
        """Returns the bounds of the range that has only this key, which must be whole."""

    @abstractmethod
    def _scan(
        self, low: bytes, high: bytes | None, reverse: bool, keys: bool, rows: bool, stop: RangeEnd | None = None,
        order: KeyOrder | None = None,
    ) -> Iterator[Any]: ...  # fmt: skip

    def __iter__(self) -> Iterator[K]:
        return self._scan(b"", None, False, True, False, None, self._order)

    def __reversed__(self) -> Iterator[K]:
        return self._scan(b"", None, True, True, False, None, self._order)

    def __repr__(self) -> str:
        rows = [f"{key!r}: {row!r}" for key, row in itertools.islice(self.items(), _ROWS_SHOWN)]
        if len(self) > _ROWS_SHOWN:
            rows.append("...")
        return f"{'Table' if isinstance(self, Table) else 'Index'}({{{', '.join(rows)}}})"

    def keys(
        self,
        *,
        start: Bound[K] = None,
        stop: Bound[K] = None,
        after: K | None = None,
        prefix: Any = None,
        reverse: bool = False,
    ) -> Keys[K]:
        """Returns a view of the keys from ``start`` (inclusive) to ``stop`` (exclusive). It decodes no rows.

        As in SQL, ``start`` and ``stop`` leave out a key that has None in the first part where it differs from them.
        They raise TypeError if they would order the members of an enum.

        :param start: a key, which need not be in the table. For a tuple key, its first parts are enough.
        :param stop: like ``start``, for example ``stop=(deadline,)``.
        :param after: the whole last key of the previous page. The view has only the keys that follow it, in either direction.
        :param prefix: the beginning of a ``str`` or of ``bytes``, or the first parts of a tuple, as in ``prefix=("alice",)``.
        :param reverse: yields the keys in descending order. ``start`` is still the lower bound.
        """
        return Keys(self, start, stop, after, prefix, reverse)

    def values(
        self,
        *,
        start: Bound[K] = None,
        stop: Bound[K] = None,
        after: K | None = None,
        prefix: Any = None,
        reverse: bool = False,
    ) -> Values[V]:
        """Returns a view of the rows, selected as in :meth:`keys`. Each row is decoded lazily during iteration."""
        return Values(self, start, stop, after, prefix, reverse)

    def items(
        self,
        *,
        start: Bound[K] = None,
        stop: Bound[K] = None,
        after: K | None = None,
        prefix: Any = None,
        reverse: bool = False,
    ) -> Items[K, V]:
        """Returns a view of the pairs of :meth:`keys` and :meth:`values`."""
        return Items(self, start, stop, after, prefix, reverse)


class Table[K, V](BaseTable, SortedMapping[K, V], MutableMapping[K, V]):
    """A mapping sorted by key, for the state of a :class:`Replicated`. Declare it with just an annotation; it starts empty.

    >>> import paxos
    >>> class Bank(paxos.Replicated):
    ...     accounts: paxos.Table[str, int]
    ...
    ...     @paxos.command(raises=KeyError)
    ...     def transfer(self, source: str, target: str, amount: int) -> None:
    ...         self.accounts[source] -= amount
    ...         self.accounts[target] += amount
    >>> bank = Bank()
    >>> bank.accounts["alice"] = 10
    >>> bank.transfer("alice", "nobody", 3)
    Traceback (most recent call last):
    KeyError: 'nobody'
    >>> bank.accounts
    Table({'alice': 10})

    **Transactions.** A command that raises has changed nothing, and has emitted nothing. The other
    attributes of the class hold immutable values.

    **Keys** are ``str``, ``bytes``, ``int``, ``bool``, ``float``, ``Decimal``, ``date``, ``datetime``, ``time``, ``UUID``, enums
    other than flags, or tuples of these. Each may be ``X | None``. They come in the order of ``sorted()``. None sorts first, and
    enums that Python cannot order sort by name. A key of another type than the annotated one raises TypeError, and NaN raises
    ValueError. Equal keys name one row: a datetime with a zone comes back in UTC, and ``Decimal("1.50")`` as ``Decimal("1.5")``.

    **Rows** are stored as bytes. A command changes them in place, and stores them when it ends. It fails with TypeError if a row
    cannot be stored, if a changed row does not fit its annotation, or if two rows share a mutable object.
    ``__init__`` counts as a command. Other code gets copies of rows.

    **Loops** may delete rows. In a command they may also add rows, and do not visit the new rows.

    Any thread may read a table. With a node, only commands and ``wake`` may change it; others get TypeError.
    """

    __slots__ = ()

    if TYPE_CHECKING:

        def __getitem__(self, key: K, /) -> V: ...
        def __setitem__(self, key: K, row: V, /) -> None: ...
        def __delitem__(self, key: K, /) -> None: ...

    @property
    def _title(self) -> str:
        return store_of(self).name

    def _bound(self, key: object, is_prefix: bool) -> bytes:
        return store_of(self).encoded(key, True, is_prefix)

    def _end(self, key: object) -> RangeEnd:
        return RangeEnd([store_of(self).key_type], [key])

    def _span(self, key: object) -> tuple[bytes, bytes | None]:
        return (data := store_of(self).encoded(key)), data + b"\0"

    def _scan(
        self, low: bytes, high: bytes | None, reverse: bool, keys: bool, rows: bool, stop: RangeEnd | None = None,
        order: KeyOrder | None = None,
    ) -> Iterator[Any]:  # fmt: skip
        return store_of(self).scan(low, high, reverse, keys, rows, stop, order)

    def __reduce__(self) -> tuple[Any, ...]:
        raise TypeError(f"{store_of(self).name} is a table, which belongs to its object. Copy its rows with dict(...)")

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        """Returns a dict. But if the whole state machine is being copied, returns the table of the copy."""
        rows = copy.deepcopy(dict(self.items()), memo)
        for id_ in memo.keys() & TRANSACTIONS.keys():
            if TRANSACTIONS[id_].tables.get(name := store_of(self).name.rpartition(".")[2]) is self:
                (table := getattr(memo[id_], name)).update(rows)
                return table
        return rows

    def popitem(self) -> tuple[K, V]:
        """Deletes the row with the last key, and returns the key and the row. Raises KeyError if the table is empty."""
        for key in reversed(self):
            return key, self.pop(key)
        raise KeyError(f"{store_of(self).name} is empty")

    def clear(self) -> None:
        """Deletes all rows. That is one small change in the log, however many there are."""
        store_of(self).clear()


def end_of(prefix: bytes) -> bytes | None:
    """Returns the first bytes after all that begin with ``prefix``, or None if there are none."""
    return stem[:-1] + bytes([stem[-1] + 1]) if (stem := prefix.rstrip(b"\xff")) else None


class _Range[T]:
    """The common part of the views. ``_yields`` says whether a view has keys, and whether it has rows."""

    _yields: ClassVar[tuple[bool, bool]]

    def __init__(
        self,
        mapping: SortedMapping[Any, Any],
        start: object,
        stop: object,
        after: object,
        prefix: object,
        reverse: bool,
    ) -> None:
        self._mapping, self._reverse, self._order = mapping, reverse, mapping._order
        self._low = b"" if start is None else mapping._bound(start, False)
        self._high = None if stop is None else mapping._bound(stop, False)
        self._stop = None if stop is None else mapping._end(stop)  # None sorts first, so `start` needs no gaps
        head = b"" if prefix is None else mapping._bound(prefix, True)
        if start is not None:
            self._check_members(mapping._end(start), self._high or b"", head)
        if self._stop is not None:
            self._check_members(self._stop, self._low, head)
        if head:
            self._low, self._high = overlap(self._low, self._high, head, end_of(head))
        if after is not None:
            self._follow(*mapping._span(after))

    def _follow(self, first: bytes, end: bytes | None) -> None:
        """Keeps only the keys that follow the key with this span."""
        # Without an end, no key follows.
        rest = (b"", first) if self._reverse else (end or first, None if end else first)
        if self._order is None:
            self._low, self._high = overlap(self._low, self._high, *rest)
        else:
            self._order = self._order._replace(after=first, rest=rest, rises=not self._reverse)

    def _check_members(self, end: RangeEnd, other_end: bytes, prefix: bytes) -> None:
        """Refuses a member of an enum, unless all keys of the range have it."""
        shared = end.data[: end.member_end]
        if end.member is not None and not (other_end.startswith(shared) or prefix.startswith(shared)):
            raise TypeError(
                f"{self._mapping._title} stores enums by name, so a range cannot begin or end at "
                f"{type(end.member).__name__}.{end.member.name}. Select one member with prefix=, or look it up if it "
                "ends the key. To compare by value, store the member's value in an `int` field"
            )

    def __iter__(self) -> Iterator[T]:
        return self._mapping._scan(self._low, self._high, self._reverse, *self._yields, self._stop, self._order)

    def __reversed__(self) -> Iterator[T]:
        return self._mapping._scan(self._low, self._high, not self._reverse, *self._yields, self._stop, self._order)

    def __len__(self) -> int:
        is_whole = not self._low and self._high is None and self._order is self._mapping._order
        return len(self._mapping) if is_whole else sum(1 for _ in self._steps())

    def __bool__(self) -> bool:
        return any(True for _ in self._steps())

    def __repr__(self) -> str:
        return f"<{type(self).__name__.lower()} of {self._mapping._title}>"

    def _steps(self, low: bytes = b"", high: bytes | None = None) -> Iterator[None]:
        span = overlap(self._low, self._high, low, high)
        return self._mapping._scan(*span, False, False, False, self._stop, self._order)

    def _has(self, key: object) -> bool:
        return key in self._mapping and any(True for _ in self._steps(*self._mapping._span(key)))


def stored_page(
    mapping: SortedMapping[Any, Any], bounds: dict[str, Any], rows: list[Rows], most_rows: int, most_bytes: int, *,
    after_row: bytes | None = None,
) -> tuple[list[bytes], bool]:  # fmt: skip
    """Returns the first rows of a range, each as its entry (if any), its key and its bytes. Also says whether more follow.

    ``rows`` has the rows of the table, and the entries of an index. In ``bounds``, ``after=None`` means the key None.
    ``after_row`` is the encoded key of that row of a unique index, where new time zone rules can give two rows one key.
    """
    view = mapping.keys(**{name: each for name, each in bounds.items() if name != "after"})
    if "after" in bounds:
        first, end = mapping._span(bounds["after"])
        view._follow(*(first, end) if after_row is None else (first + after_row, first + after_row + b"\0"))
    bool(view)  # an index refuses a range that could miss a row
    return page_of(rows, view._low, view._high, view._reverse, view._stop, view._order, most_rows, most_bytes)


class Keys[K](_Range[K], KeysView[K]):
    _yields = True, False

    def __contains__(self, key: object) -> bool:
        return self._has(key)


class Values[V](_Range[V], ValuesView[V]):
    _yields = False, True

    def __contains__(self, row: object) -> bool:
        return any(each is row or each == row for each in self)


class Items[K, V](_Range[tuple[K, V]], ItemsView[K, V]):
    _yields = True, True

    def __contains__(self, item: Any) -> bool:
        return self._has(item[0]) and super().__contains__(item)
