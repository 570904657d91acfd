"""Built-in classes whose content is not in attributes. These classes and their subclasses are stored as a list of items.

The functions call only methods of the built-in class, because a subclass may override them.
"""

import _random
import array
import builtins
import functools
import types
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from itertools import batched, chain
from typing import Any, Final, NamedTuple

from paxos.typed.codec.errors import Unstorable

_PIECE_BYTES: Final = 1 << 16  # buffers are split into items of this many bytes
#: The class ``frozendict``, which Python 3.14 lacks.
FROZEN_DICTS: Final[tuple[Any, ...]] = (vars(builtins)["frozendict"],) if "frozendict" in vars(builtins) else ()
DICTS: Final[tuple[Any, ...]] = (dict, *FROZEN_DICTS)


class Container(NamedTuple):
    """How the content of one built-in class is stored."""

    cls: type
    items: Callable[[Any], Iterable[object]]
    """Yields the content. A mapping yields keys and values alternately."""
    fill: Callable[[Any, list[Any]], object] | None = None
    """Replaces the content of an object. None: the class is immutable."""
    make: Callable[[type, list[Any]], object] | None = None
    """Makes an object of a subclass. It gets the items if the class is immutable. None: ``cls.__new__`` makes it."""
    keys: int = 0
    """The stride of the hashed items, from the first item on: 2 means every other item. 0: no item is hashed."""
    copies: bool = False
    """Whether the object holds copies of its items, which are texts, bytes or numbers."""

    @property
    def base(self) -> str:
        """The name in the bytes. A frozendict is written like a subclass of dict, so that each Python can read its items."""
        return "dict" if self.cls in FROZEN_DICTS else self.cls.__name__


def pairs_of(mapping: Any) -> Iterable[tuple[Any, Any]]:
    """Returns the items of an object of one of the :data:`DICTS`."""
    return (dict if isinstance(mapping, dict) else FROZEN_DICTS[0]).items(mapping)


def _mapping(cls: Any) -> Container:
    def fill(mapping: object, items: list[Any]) -> None:
        cls.clear(mapping)
        for index in range(0, len(items), 2):
            cls.__setitem__(mapping, items[index], items[index + 1])

    return Container(cls, lambda mapping: chain.from_iterable(cls.items(mapping)), fill, keys=2)


def _frozen_mapping(cls: Any) -> Container:
    def make(subclass: type, items: list[Any]) -> object:
        return cls.__new__(subclass, batched(items, 2, strict=True))

    return _mapping(cls)._replace(fill=None, make=make)


def _scalar(cls: Any, plain: Callable[[Any], object]) -> Container:
    def make(subclass: type, items: list[Any]) -> object:
        (value,) = items
        if type(value) is not cls:  # given an int, bytes(10**12) would allocate that much memory
            raise TypeError(f"a {cls.__name__} is expected")
        return cls.__new__(subclass, value)

    return Container(cls, lambda value: [plain(value)], make=make, copies=True)


def _pieces(buffer: Any) -> Iterator[bytes]:
    with memoryview(buffer) as whole, whole.cast("B") as view:
        for start in range(0, len(view), _PIECE_BYTES):
            yield bytes(view[start : start + _PIECE_BYTES])


def _make_array(subclass: type, items: list[Any]) -> object:
    return array.array.__new__(subclass, items[0], b"".join(items[1:]))


def _partial_items(partial: Any) -> list[object]:
    if isinstance(partial.func, functools.partial):
        raise Unstorable(partial, "is a partial of a partial. Use one partial with all arguments")
    return [partial.func, partial.args, partial.keywords]


def _fill_partial(partial: Any, items: list[Any]) -> None:
    function, arguments, keywords = items
    # Python would copy other container types before they are filled. It calls and frees nested partials with no recursion limit.
    if type(arguments) is not tuple or type(keywords) is not dict or isinstance(function, functools.partial):
        raise TypeError("a partial has wrong parts")
    functools.partial.__setstate__(partial, (*items, None))  # type: ignore[attr-defined]


CONTAINERS: Final = {
    container.cls: container
    for container in (
        _mapping(dict),
        _mapping(defaultdict),
        _mapping(OrderedDict),
        *map(_frozen_mapping, FROZEN_DICTS),
        Container(list, list.__iter__, list.__init__),
        Container(tuple, tuple.__iter__),  # the reader fills a tuple in place, because it may be a part of a cycle
        Container(set, set.__iter__, set.__init__, keys=1),
        Container(frozenset, frozenset.__iter__, make=frozenset.__new__, keys=1),
        Container(
            deque,
            lambda queue: chain([queue.maxlen], deque.__iter__(queue)),
            lambda queue, items: deque.__init__(queue, items[1:], items[0]),
        ),
        Container(bytearray, _pieces, lambda buffer, items: bytearray.__init__(buffer, b"".join(items)), copies=True),
        Container(array.array, lambda numbers: chain([numbers.typecode], _pieces(numbers)), make=_make_array, copies=True),
        Container(functools.partial, _partial_items, _fill_partial, lambda subclass, _: functools.partial.__new__(subclass, int)),
        Container(_random.Random, _random.Random.getstate, lambda rng, items: _random.Random.setstate(rng, tuple(items))),
        Container(types.SimpleNamespace, lambda _: (), lambda _, items: None),
        _scalar(str, str.__str__),
        _scalar(int, int.__int__),
        _scalar(float, float.__float__),
        _scalar(bytes, bytes.__bytes__),
    )
}  # fmt: skip
