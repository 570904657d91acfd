"""Lets a loop meet enums in Python's order, although their keys are stored in the order of their names.

The keys that are equal up to and with a member form one range of bytes. So a loop visits such ranges one by one, and sorts only
those that differ in that member. A member that only another release has comes last.
"""

import math
from collections.abc import Callable, Iterator
from itertools import groupby
from typing import Any, NamedTuple

from paxos.typed.tables._keys import DOTS, ranked_members
from paxos.typed.tables.enum_keys import KeyEnum

#: The first bytes of a range, and the first ones behind it. None: it has no end.
type Span = tuple[bytes, bytes | None]
#: Returns the key at which a loop over a span would begin, or None.
type Search = Callable[[bytes, bytes | None], bytes | None]


def overlap(low: bytes, high: bytes | None, other_low: bytes, other_high: bytes | None) -> Span:
    if other_high is not None and (high is None or other_high < high):
        high = other_high
    return low if low > other_low else other_low, high


def order_of(*key_types: Any) -> KeyOrder | None:
    """Returns the order of keys that are joined from these types, or None if their bytes have it."""
    return KeyOrder([*key_types], most) if (most := sum(map(_most_members, key_types))) else None


def _most_members(key_type: Any) -> float:
    if not isinstance(key_type, list):
        return isinstance(key_type, KeyEnum) and bool(key_type.ranks)
    count = sum(map(_most_members, key_type))
    return math.inf if count and key_type[-1] == DOTS else count


class KeyOrder(NamedTuple):
    """With ``after``, a loop has only the keys beyond that one. ``rest`` would have them if the bytes had Python's order."""

    key_types: list[Any]
    most_members: float
    after: bytes | None = None
    rest: Span = b"", None
    rises: bool = True

    def spans(self, search: Search, low: bytes, high: bytes | None, reverse: bool, depth: int = 0) -> Iterator[Span]:
        """Yields the parts of a span in the order of a loop. Its keys, and ``after``, are equal in ``depth`` members."""
        edge = None
        if self.after is not None:
            edge = next(iter(ranked_members(self.key_types, self.after)[depth:]), None)
            rest = self.rest if edge is None else (edge[0], None) if self.rises else (b"", edge[0] + b"\xff")
            low, high = overlap(low, high, *rest)
        if depth == self.most_members:
            yield low, high
            return
        free = KeyOrder(self.key_types, self.most_members)
        for head, members in groupby(self._members(search, low, high, reverse, depth), lambda each: each[0][0]):
            for member, (first, end) in sorted(members, reverse=reverse):
                if len(member) == 1:
                    yield first, end
                elif edge is None or head != edge[0] or member == edge or (member > edge) == self.rises:
                    yield from (self if member == edge else free).spans(search, first, end, reverse, depth + 1)

    def _members(self, search: Search, low: bytes, high: bytes | None, reverse: bool, depth: int) -> Iterator[Any]:
        """Yields each member at ``depth`` with the span of its keys, after one search. A key without it stands for itself."""
        while (key := search(low, high)) is not None:
            member: Any = next(iter(ranked_members(self.key_types, key)[depth:]), (key,))
            first = key if len(member) == 1 else member[0] + member[2]
            end = first + (b"\0" if len(member) == 1 else b"\0\1")  # in a tuple, two zeros end a name
            yield member, overlap(low, high, first, end)
            low, high = (low, first) if reverse else (end, high)
