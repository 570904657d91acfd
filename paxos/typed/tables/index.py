"""Indexes: their declaration, and the view through which code reads one (rule 79)."""

import enum
from collections.abc import Iterator
from datetime import datetime
from typing import Any, NamedTuple, NoReturn, Self, overload

from paxos.typed.codec.texts import brief
from paxos.typed.tables._keys import RangeEnd, encode_bound
from paxos.typed.tables._transaction import RowStore, store_of
from paxos.typed.tables.key_order import KeyOrder
from paxos.typed.tables.table import SortedMapping, end_of


class Index[V]:
    """Declares an index: a read-only mapping with the rows of a :class:`Table`, sorted by some of their fields.

    >>> import dataclasses, paxos
    >>> @dataclasses.dataclass
    ... class Order:
    ...     customer: str
    ...     invoice: str | None = None
    >>> class Shop(paxos.Replicated):
    ...     orders: paxos.Table[int, Order]
    ...     by_customer = paxos.Index[Order]("orders", "customer")
    ...     by_invoice = paxos.Index[Order]("orders", "invoice", unique=True)
    >>> shop = Shop()
    >>> shop.orders.update({1: Order("bob"), 2: Order("ada", "A-17")})
    >>> list(shop.by_customer)
    [('ada', 2), ('bob', 1)]
    >>> shop.by_invoice["A-17"]
    Order(customer='ada', invoice='A-17')

    A key of the index is a tuple of the fields, followed by the key of the row. ``keys``, ``values`` and ``items`` take the
    ranges of :meth:`Table.keys`. The values are the table's own rows, so a command may change them in place.

    A command sees its own changes. A loop skips the rows that are added or moved meanwhile. Any thread may read an index.

    :param table: the name of a table of the same class.
    :param fields: the names of fields of its rows. Each needs a type that a key may have, or the class raises TypeError.
    :param unique: a command that ends with the same values in two rows is undone, and raises :exc:`DuplicateKey`. A key of such
        an index is only the field, or the tuple of the fields. It leaves out each row that has None in one of them.
    """

    def __init__(self, table: str, *fields: str, unique: bool = False) -> None:
        if not fields or not all(type(each) is str for each in (table, *fields)):
            raise TypeError(
                'an index takes the names of a table and of fields: paxos.Index[Order]("orders", "customer")'
            )
        self._table, self._fields, self._unique, self._name = table, fields, bool(unique), ""

    def __set_name__(self, owner: type, name: str) -> None:
        if self._name not in ("", name):
            raise TypeError(f"{owner.__name__}.{name} is the index {self._name}. Declare a new index for a new name")
        self._name = name

    @overload
    def __get__(self, machine: None, owner: type | None = None) -> Self: ...
    @overload
    def __get__(self, machine: object, owner: type | None = None) -> IndexView[V]: ...
    def __get__(self, machine: object, owner: type | None = None) -> Self | IndexView[V]:
        if machine is None:
            return self
        return IndexView(store_of(getattr(machine, self._table)), self._name)

    def __set__(self, machine: object, value: NoReturn) -> None:
        raise TypeError(
            f"{type(machine).__name__}.{self._name} is an index, which follows its table. Change {self._table}"
        )


class Expiry[V = Any](Index[V]):
    """Declares that each row of a :class:`Table` ends at the time in one of its fields, and never earlier.

    >>> import dataclasses, paxos
    >>> @dataclasses.dataclass
    ... class Hold:
    ...     until: float | None
    >>> class Seats(paxos.Replicated):
    ...     holds: paxos.Table[str, Hold]
    ...     hold_ends = paxos.Expiry("holds", "until")

    It is also an :class:`Index` over that field.

    :param field: a number with a value of ``self.paxos.steady``, or a ``datetime`` with a zone. None means never.
    :param then: the name of a method that gets the key and the row, which is then not deleted. The leader runs it like a command.
        If it leaves the row with the same time, the field becomes None. If it raises, the row waits, and the others go on.
    """

    def __init__(self, table: str, field: str, *, then: str | None = None) -> None:
        if not (type(table) is type(field) is str and isinstance(then, str | None)):
            raise TypeError('an Expiry takes names, as in paxos.Expiry("holds", "until", then="release")')
        super().__init__(table, field)
        self._then = then


class IndexSpec(NamedTuple):
    """An index of one class. ``title`` looks like ``Shop.by_customer``. ``key_type`` has one part for each field."""

    name: str
    title: str
    table: str
    fields: tuple[str, ...]
    unique: bool
    key_type: list[Any]
    expires: bool = False
    then: str | None = None

    @property
    def has_bare_keys(self) -> bool:
        return self.unique and len(self.fields) == 1

    def values_in(self, row: object) -> tuple[object, ...]:
        return tuple([row.get(name) if type(row) is dict else getattr(row, name, None) for name in self.fields])

    def key_of(self, values: tuple[object, ...]) -> object:
        """Returns the key of a unique index for the values of its fields."""
        return values[0] if self.has_bare_keys else values


def declared_indexes(owner: type) -> Iterator[IndexSpec]:
    """Yields the indexes of a class, without their key types. An Expiry comes first, so that equal indexes get its checks."""
    members = {name: each for base in owner.__mro__[::-1] for name, each in vars(base).items()}
    indexes = {each._name: each for each in members.values() if issubclass(type(each), Index)}
    for name, each in sorted(indexes.items(), key=lambda item: (not isinstance(item[1], Expiry), item[0])):
        spec = IndexSpec(name, f"{owner.__name__}.{name}", each._table, each._fields, each._unique, [])
        yield spec._replace(expires=True, then=each._then) if isinstance(each, Expiry) else spec


def expiries_of(owner: type) -> list[IndexSpec]:
    return [each for each in declared_indexes(owner) if each.expires]


class IndexView[V](SortedMapping[Any, V]):
    """An :class:`Index` of one object."""

    __slots__ = ("_order", "_spec", "_store")

    def __init__(self, store: RowStore, name: str) -> None:
        self._store, self._spec, self._order = store, store.specs[name], store.orders[name]

    @property
    def _title(self) -> str:
        return self._spec.title

    def __len__(self) -> int:
        return self._store.entries(self._spec).rows.counted()

    def __getitem__(self, key: Any) -> V:
        for row in self._scan(*self._span(key), False, False, True):
            return row  # type: ignore[no-any-return]
        raise KeyError(key)

    def __contains__(self, key: object) -> bool:
        return next(self._scan(*self._span(key), False, False, False), True) is None

    def _refuse(self, *_: NoReturn) -> NoReturn:
        raise TypeError(f"{self._title} is an index, which follows its table. Change {self._spec.table}")

    __setitem__ = __delitem__ = _refuse

    def _scan(
        self, low: bytes, high: bytes | None, reverse: bool, keys: bool, rows: bool, stop: RangeEnd | None = None,
        order: KeyOrder | None = None,
    ) -> Iterator[Any]:  # fmt: skip
        return self._store.scan_index(self._spec, low, high, reverse, keys, rows, stop, order)

    def _span(self, key: Any) -> tuple[bytes, bytes | None]:
        spec = self._spec
        if spec.has_bare_keys:
            key = (key,)
        elif not (isinstance(key, tuple) and len(key) == len(spec.fields) + (not spec.unique)):
            raise self._violation(
                f"{key!r:.100} is no whole key. Only prefix=, start= and stop= take a tuple of its first parts"
            )
        if spec.unique:
            return (head := self._head(key)), end_of(head)
        return (entry := self._head(key[:-1]) + self._store.encoded(key[-1])), entry + b"\0"

    def _bound(self, key: Any, is_prefix: bool) -> bytes:
        spec = self._spec
        if spec.has_bare_keys:
            if is_prefix and (isinstance(key, enum.Enum) or not isinstance(key, str | bytes)):
                raise self._violation(
                    "only a str or bytes has a prefix here. Look up the key itself, or use start= and stop="
                )
            return self._head((key,))[: -2 if is_prefix else None]  # two bytes end a text within a tuple
        if not spec.unique and isinstance(key, tuple) and len(key) == len(spec.fields) + 1:
            if is_prefix:
                raise self._violation("a prefix has only fields. Use start= and stop=")
            return self._head(key[:-1]) + self._store.encoded(key[-1], True)
        return self._head(key)

    def _end(self, key: Any) -> RangeEnd:
        parts, count = (key,) if self._spec.has_bare_keys else key, len(self._spec.fields)
        return RangeEnd([self._spec.key_type, self._store.key_type], [parts[:count], *parts[count:]])

    def _head(self, values: Any) -> bytes:
        try:
            head = encode_bound(self._spec.key_type, values, False)
        except (TypeError, ValueError) as error:
            raise self._violation(str(error), type(error)) from None
        for at, value in enumerate(values):
            if isinstance(value, datetime):
                without, with_zone = self._store.entries(self._spec).rows.zones[2 * at : 2 * at + 2]
                if with_zone if value.tzinfo is None else without:
                    raise self._violation(
                        f"only one of {brief(value)} and the rows has a time zone. Give it as the rows do"
                    )
        return head

    def _violation(self, why: str, error_type: type[Exception] = TypeError) -> Exception:
        spec = self._spec
        parts = ", ".join(spec.fields if spec.unique else (*spec.fields, f"the key in {spec.table}"))
        return error_type(f"the keys of {spec.title} are `{parts if spec.has_bare_keys else f'({parts})'}`, but {why}")
