"""Keeps the fields that a class lacks, when a command changes their row (rule 85).

The outermost object keeps them, as after an UPDATE in SQL. An object further down has no key. So it keeps them only while it is
unchanged and in its place. Otherwise its retired values go with it, and any other value refuses the write.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from paxos.typed.codec._values import Codec
from paxos.typed.codec.class_codec import stands_for
from paxos.typed.codec.errors import Malformed, Unstorable
from paxos.typed.codec.texts import parts_of


class HiddenValues:
    """``codec`` reads rows as the class sees them. ``bare`` reads all their fields, and makes a stand-in for each object.

    ``hidden`` has the hidden fields for the classes of the stand-ins. ``retired`` has the retired ones, by the name of the class.
    """

    def __init__(
        self, codec: Codec, bare: Codec, hidden: Mapping[type, frozenset[str]], retired: Mapping[str, frozenset[str]]
    ) -> None:
        self._codec, self._bare, self._hidden, self._retired = codec, bare, hidden, retired

    def merged(self, before: bytes, row: bytes) -> bytes:
        """Returns ``row`` with the hidden values of ``before``. Raises Unstorable."""
        objects: list[object] = []
        old = _outermost(self._bare.decode_row(before, objects))
        new = _outermost(result := self._bare.decode_row(row))
        keeps_top = type(old) is type(new) and type(old) in self._hidden
        kept = {new: self._take(old)} if keeps_top else {}
        if not keeps_top or any(type(each) in self._hidden for each in objects if each is not old):
            rewritten = self._rewritten(before)
            if rewritten == row:
                return before
            kept |= self._of_unchanged(old, _outermost(self._bare.decode_row(rewritten)), new)
        for each, values in kept.items():
            vars(each).update(values)
        return self._bare.encode_row(result)

    def fields_in(self, row: bytes) -> set[tuple[str, str]]:
        """Returns the stored names of class and field, for the values of each object that may have hidden ones."""
        objects: list[object] = []
        self._bare.decode_row(row, objects)
        return {(stands_for(each), name) for each in objects if type(each) in self._hidden for name in vars(each)}

    def _rewritten(self, data: bytes) -> bytes:
        """The class may write an unchanged object with other bytes, for example with a filler."""
        try:
            return self._codec.encode_row(self._codec.decode_row(data))
        except (Malformed, Unstorable):
            raise Unstorable(
                None, "has values that this code can neither read nor keep. Use the release that wrote them"
            ) from None

    def _take(self, part: Any) -> dict[str, object]:
        own, hidden = vars(part), self._hidden[type(part)]
        return {name: own.pop(name) for name in [*own] if name in hidden}

    def _of_unchanged(self, old: object, rewritten: object, new: object) -> dict[Any, dict[str, object]]:
        """Returns the hidden values for the parts of ``new``. It walks the three forms of the row side by side."""
        encode, kept, seen = self._bare.encode_row, {}, {id(old)}
        waiting = [(old, rewritten, new)]
        for stored, was, now in waiting:  # the list grows
            if type(stored) in self._hidden and (values := self._take(stored)):
                if type(now) is type(stored) and encode(was) == encode(now):
                    kept[now] = values
                else:
                    self._check_loss(stands_for(stored), values)
            later = dict(self._places(now))
            for part, place, same in self._side_by_side(stored, was):
                if type(part) not in (str, int, float) and id(part) not in seen:
                    seen.add(id(part))
                    # An index says little about an item. If the item differs, then it may be another one.
                    is_other = type(place) is int and encode(same) != encode(later.get(place))
                    waiting.append((part, same, None if is_other else later.get(place)))
        return kept

    def _places(self, value: object) -> Iterator[tuple[object, object]]:
        """Yields each direct part after its place: the name of a field, an index, or the bytes of a key."""
        for step, part in parts_of(value):
            if step == "keys()" or _is_in_set(value, step):
                yield (self._bare.encode_row(part),), part
            elif isinstance(step, str):
                yield step, part
            else:
                yield self._bare.encode_row(step[0]) if isinstance(value, dict) else step[0], part

    def _side_by_side(self, stored: object, rewritten: object) -> Iterator[tuple[object, object, object]]:
        """Yields each part of ``stored``, with its place and its twin in ``rewritten``. Their items have the same order."""
        twins = dict(self._places(rewritten))
        items = iter(twins)
        for place, part in [*self._places(stored)]:
            if _is_in_set(stored, place):  # a set has no order, so the twin is found by its bytes
                twin = self._bare.decode_row(self._rewritten(self._bare.encode_row(part)))
                own: object = (self._bare.encode_row(twin),)
            else:
                own = place if isinstance(place, str) else next(items, None)
            yield part, own, twins.get(own)

    def _check_loss(self, name: str, values: Mapping[str, object]) -> None:
        if lost := values.keys() - self._retired[name]:
            raise Unstorable(
                None,
                f"would lose a value of {name}.{min(lost)}, which only another release knows. Deploy a release that has this "
                f'field, or one with @paxos.retired("{min(lost)}") above that class',
            )


def _is_in_set(value: object, step: object) -> bool:
    return isinstance(value, set | frozenset) and not isinstance(step, str)


def _outermost(row: Any) -> Any:
    """Returns the object that a row is about. The rows of the recipe Dict have a number before it."""
    is_pair = type(row) is tuple and len(row) == 2 and type(row[0]) is int
    return row[1] if is_pair else row
