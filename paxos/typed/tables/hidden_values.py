"""Preserves the fields that this release does not know when a command rewrites a row, like Protobuf's unknown fields (rule 85).

A field is *hidden* if another release has recorded it, and the class of this release lacks it. A command sees no hidden field, so
the row that it writes has none. ``RowCodec.keep_hidden`` calls this module to copy their values over from the row's origin.

    the object with hidden values is                     its hidden values are
    the outermost object of the row, of the same class   kept, as after an UPDATE in SQL
    any other object, unchanged and in the same place    kept
    changed, moved or removed                            dropped if this release has retired them; otherwise the write is refused

**Why the difference.** The transaction follows the outermost object. An object further down has no key, so nothing shows
that a changed object is still the same one. A guess could attach a value to the wrong object.

The work is done on *stand-ins*: generic objects that have all stored fields as attributes, and need no class of the user.
"""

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
        self._codec = codec
        self._bare = bare
        self._hidden = hidden
        self._retired = retired

    def merged(self, before: bytes, row: bytes) -> bytes:
        """Returns ``row`` with the hidden values of ``before``. Raises Unstorable."""
        objects: list[object] = []
        old = _outermost(self._bare.decode_row(before, objects))
        result = self._bare.decode_row(row)
        new = _outermost(result)
        keeps_outermost = type(old) is type(new) and type(old) in self._hidden
        kept = {new: self._pop_hidden_values(old)} if keeps_outermost else {}
        # The slow comparison is not needed if only the outermost object can have hidden values, and keeps them.
        if not keeps_outermost or any(type(each) in self._hidden for each in objects if each is not old):
            rewritten = self._rewritten(before)
            if rewritten == row:
                return before  # the command has changed nothing
            kept |= self._values_of_unchanged(old, _outermost(self._bare.decode_row(rewritten)), new)
        for each, values in kept.items():
            vars(each).update(values)
        return self._bare.encode_row(result)

    def fields_in(self, row: bytes) -> set[tuple[str, str]]:
        """Returns the stored names of class and field, for the values of each object that may have hidden ones."""
        objects: list[object] = []
        self._bare.decode_row(row, objects)
        return {(stands_for(each), name) for each in objects if type(each) in self._hidden for name in vars(each)}

    def _rewritten(self, data: bytes) -> bytes:
        """Returns the bytes that this release would write for a row that it has read and not changed.

        Only these bytes can be compared with a new row. They lack the hidden values, and may have defaults for new fields.
        """
        try:
            return self._codec.encode_row(self._codec.decode_row(data))
        except Malformed, Unstorable:
            raise Unstorable(
                None, "has values that this code can neither read nor keep. Use the release that wrote them"
            ) from None

    def _pop_hidden_values(self, part: Any) -> dict[str, object]:
        own, hidden = vars(part), self._hidden[type(part)]
        return {name: own.pop(name) for name in [*own] if name in hidden}

    def _values_of_unchanged(self, old: object, rewritten: object, new: object) -> dict[Any, dict[str, object]]:
        """Returns the hidden values for each object in ``new`` that the command has not changed. Raises Unstorable.

        It walks three versions of the row side by side: as it is stored, as the command has seen it (``rewritten``), and as the
        command has left it. An object is unchanged if the last two versions have the same bytes.
        """
        encode = self._bare.encode_row
        kept = {}
        seen = {id(old)}
        waiting = [(old, rewritten, new)]
        for stored, before, after in waiting:  # the list grows
            values = self._pop_hidden_values(stored) if type(stored) in self._hidden else None
            if values:
                if type(after) is type(stored) and encode(before) == encode(after):
                    kept[after] = values
                else:
                    self._check_loss(stands_for(stored), values)
            parts_after = dict(self._places(after))
            for part, place, part_before in self._side_by_side(stored, before):
                if type(part) not in (str, int, float) and id(part) not in seen:
                    seen.add(id(part))
                    part_after = parts_after.get(place)
                    # An index does not identify an item of a list. If the item differs, then it may be another one.
                    if type(place) is int and encode(part_before) != encode(part_after):
                        part_after = None
                    waiting.append((part, part_before, part_after))
        return kept

    def _places(self, value: object) -> Iterator[tuple[object, object]]:
        """Yields the place and the value of each direct part.

        A place is the name of a field, an index in a sequence, or the encoded key of a dict's value. A key itself, or an item of
        a set, has its own bytes in a tuple as its place.
        """
        for step, part in parts_of(value):
            if step == "keys()" or _is_in_set(value, step):
                yield (self._bare.encode_row(part),), part
            elif isinstance(step, str):
                yield step, part
            elif isinstance(value, dict):
                yield self._bare.encode_row(step[0]), part
            else:
                yield step[0], part

    def _side_by_side(self, stored: object, rewritten: object) -> Iterator[tuple[object, object, object]]:
        """Yields each direct part of ``stored``, then its place in ``rewritten``, and its *twin*: the part in that place.

        Fields are paired by name. Items are paired by their order, because the bytes of a key may differ between the versions.
        """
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
        """Raises Unstorable unless the class ``name`` has retired all these hidden fields, whose values a write would lose."""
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
