"""Sets that iterate in the same order on every node."""

from __future__ import annotations

import typing
from collections.abc import Callable, Hashable, Iterable, Iterator, MutableSet, Set
from datetime import date
from typing import Any, Final, Self, TypeVar
from uuid import UUID

from paxos.machine.codec._checksum import Checksum

T = TypeVar("T")

_CHECKSUM_STEPS: Final = 1 << 16  # for the checksum of one item
#: Items of these classes are sorted by their values.
_RANKS: Final = {bool: 0, int: 0, float: 0, str: 1, bytes: 2, date: 3, UUID: 4}


def _rank(item: Any, depth: int = 8) -> tuple[int, Any]:
    if type(item) in _RANKS and item == item:
        return _RANKS[type(item)], item
    if isinstance(item, tuple) and depth:
        return 5, [_rank(each, depth - 1) for each in item]
    checksum = Checksum(_CHECKSUM_STEPS)
    checksum.add(item)
    return 6, checksum.value


def in_order(items: Iterable[T]) -> Iterable[T]:
    """Sorts a built-in set, whose order differs between processes. Returns other iterables as they are."""
    if not isinstance(items, set | frozenset):
        return items
    return sorted(items, key=None if {*map(type, items)} in ({str}, {int}) else _rank)


class _Ordered(Set[T]):
    """The read-only methods that both ordered sets share."""

    __slots__ = ("_items",)

    def __init__(self, items: Iterable[T] = (), /) -> None:
        self._items = dict.fromkeys(in_order(items))

    def __contains__(self, item: object) -> bool:
        return item in self._items

    def __iter__(self) -> Iterator[T]:
        return iter(self._items)

    def __reversed__(self) -> Iterator[T]:
        return reversed(self._items)

    def __len__(self) -> int:
        return len(self._items)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({list(self)!r})"

    def copy(self) -> Self:
        """Returns a set with the same items in the same order."""
        return type(self)(self)

    __copy__ = copy

    def union(self, *others: Iterable[T]) -> Self:
        """Returns the items of this set, and then those of the others."""
        return type(self)([*self, *(item for each in others for item in in_order(each))])

    def intersection(self, *others: Iterable[object]) -> Self:
        """Returns the items of this set that are also in all ``others``."""
        sets = [*map(_searchable, others)]
        return type(self)([item for item in self if all(item in each for each in sets)])

    def difference(self, *others: Iterable[object]) -> Self:
        """Returns the items that none of the others has."""
        sets = [*map(_searchable, others)]
        return type(self)([item for item in self if not any(item in each for each in sets)])

    def symmetric_difference(self, other: Iterable[T], /) -> Self:
        """Returns the items that are in exactly one of the two sets."""
        theirs = type(self)(other)
        return self.difference(theirs).union(theirs.difference(self))

    def issubset(self, other: Iterable[object], /) -> bool:
        """Whether ``other`` has all items of this set."""
        return self <= _searchable(other)

    def issuperset(self, other: Iterable[object], /) -> bool:
        """Whether this set has all items of ``other``."""
        return all(item in self for item in other)

    # Override the operators, because the inherited ones would adopt the nondeterministic order of a built-in set.
    def __or__(self, other: Set[Any]) -> Self:
        return self.union(other) if isinstance(other, Set) else NotImplemented

    def __and__(self, other: Set[Any]) -> Self:
        return self.intersection(other) if isinstance(other, Set) else NotImplemented

    def __sub__(self, other: Set[Any]) -> Self:
        return self.difference(other) if isinstance(other, Set) else NotImplemented

    def __xor__(self, other: Set[Any]) -> Self:
        return self.symmetric_difference(other) if isinstance(other, Set) else NotImplemented

    def __ror__(self, other: Set[Any]) -> Self:
        return type(self)(other) | self if isinstance(other, Set) else NotImplemented

    def __rsub__(self, other: Set[Any]) -> Self:
        return type(self)(other) - self if isinstance(other, Set) else NotImplemented

    def __rand__(self, other: Set[Any]) -> Self:
        return type(self)(other) & self if isinstance(other, Set) else NotImplemented

    def __rxor__(self, other: Set[Any]) -> Self:  # type: ignore[override]
        return type(self)(other) ^ self if isinstance(other, Set) else NotImplemented

    @classmethod
    def __get_pydantic_core_schema__(cls, source: Any, handler: Callable[[Any], Any]) -> Any:
        """Lets a field of a pydantic model have this type. In JSON it is a list."""
        from pydantic_core import core_schema

        items = handler.generate_schema(list[(*typing.get_args(source), Any)[0]])  # type: ignore[attr-defined,misc]

        def as_list(value: object) -> object:
            return list(in_order(value)) if isinstance(value, Set) else value

        return core_schema.no_info_after_validator_function(
            cls,
            core_schema.no_info_before_validator_function(as_list, items),
            serialization=core_schema.plain_serializer_function_ser_schema(as_list, return_schema=items),
        )


def _searchable(items: Iterable[object]) -> Set[object]:
    return items if isinstance(items, Set) else set(items)


class OrderedSet(_Ordered[T], MutableSet[T]):
    """A set that iterates in the order in which its items were added. Use it in the state, instead of ``set``.

    It has the methods and operators of ``set``. It is equal to any set with the same items. Items from a built-in set are
    added in sorted order. Like ``set``, this class is not thread-safe.

    >>> tags = OrderedSet(["b", "a"])
    >>> tags |= {"d", "c"}
    >>> tags
    OrderedSet(['b', 'a', 'c', 'd'])
    """

    __slots__ = ()

    def add(self, value: T) -> None:
        """Adds an item at the end. An item that is there already keeps its position."""
        self._items[value] = None

    def discard(self, value: T) -> None:
        """Removes an item if it is there."""
        self._items.pop(value, None)

    def pop(self) -> T:
        """Removes and returns the newest item. Raises KeyError if the set is empty."""
        if not self._items:
            raise KeyError("pop from an empty set")
        return self._items.popitem()[0]

    def clear(self) -> None:
        """Removes all items."""
        self._items.clear()

    def update(self, *others: Iterable[T]) -> None:
        """Adds the items of the others."""
        for other in others:
            self._items.update(dict.fromkeys(in_order(other)))

    def intersection_update(self, *others: Iterable[object]) -> None:
        """Keeps only the items that are also in all ``others``."""
        self._items = dict.fromkeys(self.intersection(*others))

    def difference_update(self, *others: Iterable[T]) -> None:
        """Removes the items of the others."""
        for item in [item for other in others for item in other]:
            self.discard(item)

    def symmetric_difference_update(self, other: Iterable[T], /) -> None:
        """Keeps the items that are in exactly one of the two sets."""
        for item in dict.fromkeys(in_order(other)):
            if item in self._items:
                del self._items[item]
            else:
                self._items[item] = None

    def __ior__(self, other: Set[Any]) -> Self:
        self.update(other)
        return self

    def __ixor__(self, other: Set[Any]) -> Self:
        self.symmetric_difference_update(other)
        return self


class FrozenOrderedSet(_Ordered[T], Hashable):
    """An :class:`OrderedSet` that cannot change, so it can be a key. Use it in the state, instead of ``frozenset``."""

    __slots__ = ()

    def __hash__(self) -> int:
        # Both ways give the same hash. The faster one takes quadratic time for numbers that were chosen to collide.
        return hash(frozenset(self._items)) if len(self) < 1000 else self._hash()
