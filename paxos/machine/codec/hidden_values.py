"""Keeps the fields that the class in force lacks, when a command changes their row (rule 85).

The outermost object keeps them, as after an UPDATE in SQL. An object further down has no key. So it keeps them only while it is
unchanged and in its place. Otherwise its retired values go with it, and any other value refuses the write.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Any

from paxos.machine.codec._values import Codec
from paxos.machine.codec.class_codec import stands_for
from paxos.machine.codec.errors import Unstorable
from paxos.machine.codec.texts import parts_of

#: The hidden values of some stand-ins.
_Taken = dict[Any, dict[str, object]]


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
            # A reader may complete an object, for example with a filler. That is no change.
            if self._codec.encode_row(self._codec.decode_row(before)) == row:
                return before
            kept |= self._of_unchanged(old, new)
        for each, values in kept.items():
            vars(each).update(values)
        return self._bare.encode_row(result)

    def _take(self, part: Any) -> dict[str, object]:
        own, hidden = vars(part), self._hidden[type(part)]
        return {name: own.pop(name) for name in [*own] if name in hidden}

    def _of_unchanged(self, old: object, new: object) -> _Taken:
        """Returns the hidden values for the parts of ``new``. Equal items of a list are paired in their order."""
        # The walk comes to the parts of an object after its values are taken. So it does not enter a hidden value.
        taken = {each: self._take(each) for _, _, each in _walk(old) if type(each) in self._hidden}
        numbers: dict[object, int] = {}
        sources, targets, kept = self._by_place(old, numbers), self._by_place(new, numbers), {}
        for place, equal in sources.items():
            name, values = stands_for(equal[0]), [taken[each] for each in equal]
            if len(equal) == len(targets[place]):
                kept |= {target: each for target, each in zip(targets[place], values, strict=True) if each}
            elif lost := {field for each in values for field in each} - self._retired[name]:
                raise Unstorable(
                    None,
                    f"would lose a value of {name}.{min(lost)}, which only another release knows. Deploy a release that has "
                    f'this field, or one with @paxos.retired("{min(lost)}") above that class',
                )
        return kept

    def _by_place(self, root: object, numbers: dict[object, int]) -> dict[tuple[int, bytes], list[Any]]:
        """Groups objects by their place and their content. ``numbers`` gives equal places the same number in both rows."""
        encode, places, found = self._bare.encode_row, {id(root): -1}, defaultdict(list)
        for holder, step, part in _walk(root):
            if part is not root:
                # An item of a list may move, so its content takes the place of its index.
                name = step if isinstance(step, str) else encode(step[0] if isinstance(holder, dict) else part)
                places[id(part)] = numbers.setdefault((places[id(holder)], name), len(numbers))
            if type(part) in self._hidden:
                found[places[id(part)], encode(part)].append(part)
        return found


def _walk(root: object) -> Iterator[tuple[object, Any, object]]:
    """Yields each container and each object in a value once, after its holder and the step from there."""
    waiting: list[tuple[object, Any, object]] = [(None, None, root)]
    seen = {id(root)}
    for holder, step, value in waiting:  # the list grows
        yield holder, step, value
        for inner, part in parts_of(value):
            if type(part) not in (str, int, float) and id(part) not in seen:
                seen.add(id(part))
                waiting.append((value, inner, part))


def _outermost(row: Any) -> Any:
    """Returns the object that a row is about. The rows of the recipe Dict have a number before it."""
    is_pair = type(row) is tuple and len(row) == 2 and type(row[0]) is int
    return row[1] if is_pair else row
