"""The order in which the items of a set are written. A row that no command has changed must get the same bytes again."""

from datetime import date
from typing import Any, Final
from uuid import UUID

from paxos.typed.codec._checksum import Checksum
from paxos.typed.codec.leaves import real_class

_CHECKSUM_STEPS: Final = 1 << 16  # for the checksum of one item
#: Items of these classes are sorted by their values.
_RANKS: Final = {bool: 0, int: 0, float: 0, str: 1, bytes: 2, real_class(date): 3, UUID: 4}


def _rank(item: Any, depth: int = 8) -> tuple[int, Any]:
    if type(item) in _RANKS and item == item:
        return _RANKS[type(item)], item
    if isinstance(item, tuple) and depth:
        return 5, [_rank(each, depth - 1) for each in item]
    if isinstance(item, date) and (cls := real_class(type(item))) in _RANKS:
        return _RANKS[cls], item
    checksum = Checksum(_CHECKSUM_STEPS)
    checksum.add(item)
    return 6, checksum.value


def in_order(items: list[object]) -> list[object]:
    """Sorts items of any classes, in the same way in each process."""
    key: Any = None if {*map(type, items)} in ({str}, {int}) else _rank
    return sorted(items, key=key)
