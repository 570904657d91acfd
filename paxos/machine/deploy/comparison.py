"""Compares a state before and after a conversion, and finds the changes that the conversion has not named (rule 46).

A table, a dict or a list is compared row by row. Its name covers added and removed rows, but not the fields of its rows. Any
other name covers its whole value.
"""

from __future__ import annotations

import enum
from collections import Counter, deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from paxos.machine.codec._objects import attributes
from paxos.machine.codec.caching import cached
from paxos.machine.codec.classes import FIELDS_SET, describe, is_foreign, type_name
from paxos.machine.codec.leaves import LEAVES, leaf_of
from paxos.machine.codec.texts import exact
from paxos.machine.deploy.schema_changes import Changes
from paxos.machine.deploy.steps import RECIPES, full_name
from paxos.machine.inspection import of_library
from paxos.machine.tables.table import Table

#: Maps a text with two ``{:,}`` to its two numbers, so that the counts of many groups can be added.
Counts = dict[str, tuple[int, int]]

_SCALARS: Final = frozenset({type(None), bool, int, float, str, bytes})


class _Absent(enum.Enum):
    VALUE = 0

    def __repr__(self) -> str:
        return "absent"


ABSENT: Final = _Absent.VALUE


class _Place(NamedTuple):
    """The attribute or field that answers for a value. ``covers``: it also answers for the fields within that value."""

    name: str
    is_named: bool
    covers: bool


@cached
def _has_no_parts(kind: type) -> bool:
    return kind in _SCALARS or issubclass(kind, enum.Enum | type | Table) or leaf_of(kind) is not None


def _is_atom(value: object) -> bool:
    return _has_no_parts(type(value))


def _is_key(value: object) -> bool:
    """Whether a key equals its converted form. An object may have changed its class, or may equal only itself."""
    return all(map(_is_key, value)) if type(value) is tuple else _is_atom(value)


def _is_same_atom(old: Any, new: Any) -> bool:
    if type(old) is not type(new):
        return (type(old), type(new)) == (int, float) and old == new  # pydantic makes a float of an int
    if (
        type(old) not in _SCALARS and (leaf := leaf_of(type(old))) is not None
    ):  # equal moments may differ in their zones
        return LEAVES[leaf].encode(old) == LEAVES[leaf].encode(new)
    return bool(old == new or (old != old and new != new))


def _has_rows(value: object) -> bool:
    return isinstance(value, dict | Table | list | deque)


def _stored(value: Any) -> dict[str, Any]:
    """Returns the attributes of an object, with the items of a named tuple, and the extras of a pydantic model."""
    found: dict[str, Any] = attributes(value)
    if isinstance(value, tuple):
        found.update(zip(getattr(value, "_fields", ()), value, strict=False))
    found.pop(FIELDS_SET, None)
    for name in "__pydantic_extra__", "__pydantic_private__":
        if more := found.pop(name, None):
            found.update(more)
    return found


def _items(value: Any) -> list[object]:
    container = describe(type(value)).container
    return [] if container is None or hasattr(type(value), "_fields") else [*container.items(value)]


def _shown(value: object) -> str:
    return f"{value!r:.120}"


class Comparison:
    """The differences that one conversion has made. ``recipes`` has the attributes of the inherited recipes."""

    def __init__(self, changes: Changes, recipes: Collection[str]) -> None:
        self._changes, self._recipes = changes, recipes
        self.counts: Counts = {}
        #: For each name that the conversion lacks: the count of its changes, and an example.
        self.unnamed: dict[str, str] = {}
        self._found: Counter[tuple[str, str]] = Counter()  # in the present attribute, by name and verb
        self._examples: dict[tuple[str, str], str] = {}
        self._seen: set[tuple[int, int, str]] = set()
        self._places = cached(self._places_of)

    def attribute(self, name: str, old: Any, new: Any) -> None:
        """Compares one attribute. ``name`` is its new name. Raises TypeError if an object lacks a field."""
        root, title = self._changes.old[""], RECIPES if name in self._recipes else name
        self._found, self._examples, self._seen = Counter(), {}, set()
        has_rows, is_named = _has_rows(old) and _has_rows(new), title in root.named
        place = _Place(title, is_named, is_named and not has_rows and title != RECIPES)
        if not has_rows:
            self._row(place, name, old, new)
        elif all(
            isinstance(each, Table) or (isinstance(each, dict) and all(map(_is_key, each))) for each in (old, new)
        ):
            self._by_keys(place, name, old, new)
        elif is_named or len(old) != len(new) or isinstance(old, Mapping) or type(old) is not type(new):
            has_rows = False
            self._row(place, name, old, new)
        else:
            for index, pair in enumerate(zip(old, new, strict=True)):
                self._row(place, f"{name}[{index}]", *pair)
        for (each, verb), count in self._found.items():
            total = len(new if verb == "added" else old) if has_rows else 1
            text = f"{each}: {{:,}} of {{:,}} {'rows' if has_rows else 'values'} {verb}"
            self.counts = summed([self.counts, {text: (count, total)}])
            if example := self._examples.get((each, verb)):
                self.unnamed.setdefault(each, f"{text.format(count, total)}. For example, {example}")

    def _note(self, place: _Place, verb: str, where: str, old: object, new: object, count: int = 1) -> None:
        self._found[place.name, verb] += count
        if not place.is_named and (place.name, verb) not in self._examples:
            self._examples[place.name, verb] = f"{where} was {_shown(old)}, and would be {_shown(new)}"

    def _by_keys(self, place: _Place, name: str, old: Mapping[Any, Any], new: Mapping[Any, Any]) -> None:
        common, is_table = 0, isinstance(old, Table)
        for key, row in old.items():
            if (now := _row_of(new, key)) is ABSENT:
                self._note(place, "removed", f"{name}[{key!r}]", row, now)
                continue
            common += 1
            self._row(place, f"{name}[{key!r}]", row, now)
            if is_table:
                self._seen.clear()  # the next row may get the addresses of this one
        if common < len(new):
            key = next((key for key in new if _row_of(old, key) is ABSENT), None)
            self._note(place, "added", f"{name}[{key!r}]", ABSENT, _row_of(new, key), len(new) - common)
        if not common:
            for field, count, *values in self._unpaired(old.values(), new.values()):
                self._note(field, "changed", f"one value in {name}", values[0], values[1], count)
        elif common == len(old) == len(new) and isinstance(old, dict) and isinstance(new, dict) and [*old] != [*new]:
            self._note(place, "reordered", f"the order of {name}", [*old], [*new], common)

    def _row(self, place: _Place, where: str, old: object, new: object) -> None:
        found = {each[0]: each for each in self._differences(place, where, old, new)}
        for each, path, was, now in found.values():
            self._note(each, "changed", path, was, now)

    def _differences(self, place: _Place, where: str, old: Any, new: Any) -> Iterator[tuple[_Place, str, Any, Any]]:
        waiting = [(place, where, old, new)]  # no recursion: a state may be a long chain
        while waiting:
            place, where, old, new = pair = waiting.pop()
            if _is_atom(old) or _is_atom(new):
                if not _is_same_atom(old, new):
                    yield pair
            elif old is not new and (key := (id(old), id(new), place.name)) not in self._seen:
                self._seen.add(key)
                was, now = _items(old), _items(new)
                if type_name(type(old)) != type_name(type(new)) or len(was) != len(now):
                    yield pair
                if place.is_named and not place.covers and was and type(old) is not tuple:
                    # The items may have moved, so positions tell nothing about their fields.
                    yield from ((each, f"one value in {where}", a, b) for each, _, a, b in self._unpaired(was, now))
                    place = place._replace(covers=True)
                if len(was) == len(now):
                    waiting += [(place, f"{where:.200}[...]", a, b) for a, b in zip(was, now, strict=True)]
                for name, field, a, b in self._fields(where, old, new):
                    waiting.append((place if place.covers else field or place, f"{where:.200}.{name}", a, b))

    def _fields(self, where: str, old: Any, new: Any) -> Iterator[tuple[str, _Place | None, object, object]]:
        """Yields the new name, the place and both values of each field that may differ."""
        was, now = _stored(old), _stored(new)
        for before, name, place, is_declared in self._places(type(old), type(new), (*was,), (*now,)):
            b = now[name] if name in now else getattr(new, name, ABSENT) if is_declared else ABSENT
            a = was[before] if before in was else getattr(old, before, ABSENT) if is_declared else ABSENT
            if b is ABSENT and is_declared and (a is not ABSENT or not before):
                raise TypeError(f"{where}.{name} has no value. Set it, and check the spelling of its name")
            if before and not (a is b or (type(a) is type(b) and type(a) in _SCALARS and a == b)):
                yield name, place, a, b

    def _places_of(
        self, old_kind: type, kind: type, was: tuple[str, ...], now: tuple[str, ...]
    ) -> list[tuple[str, str, _Place | None, bool]]:
        """Returns the old name ("" if none), the new name and the place of each field, and whether the new class declares it."""
        if is_foreign(kind) or is_foreign(old_kind) or of_library(kind):
            return [(each, each, None, False) for each in dict.fromkeys(was + now)]
        changes, name = self._changes, type_name(kind)
        old, declared = changes.old[type_name(old_kind)], changes.fields(kind)
        # The reader may have given the old object the defaults of new fields.
        extras = [each for each in was + now if each not in declared]
        sources = dict.fromkeys(declared, "") | old.moved({each: each for each in [*old.fields, *extras]})
        sources |= dict.fromkeys(getattr(kind, "__private_attributes__", {}).keys() - {*was}, "")
        places: list[tuple[str, str, _Place | None, bool]] = []
        for field, before in sources.items():
            is_named = field in old.named or changes.is_named(full_name(name, field))
            places.append((before, field, _Place(full_name(name, field), is_named, is_named), field in declared))
        return places

    def _unpaired(self, old: Iterable[object], new: Iterable[object]) -> Iterator[tuple[_Place, int, str, str]]:
        """Compares rows that have new keys or positions. A field has changed if it has both lost and gained values."""
        values: dict[str, Counter[str]] = {}
        for sign, rows in (1, old), (-1, new):
            for row in _objects(rows):
                was = self._changes.old[name := type_name(type(row))]
                for field, before in was.moved({each: each for each in was.fields}).items():
                    value = getattr(row, before if sign > 0 else field, ABSENT)
                    if field not in was.named:
                        values.setdefault(full_name(name, field), Counter())[_outline(value)] += sign
        for name, counts in values.items():
            if (lost := +counts) and (gained := -counts):
                yield (
                    _Place(name, False, False),
                    min(lost.total(), gained.total()),
                    _Text(min(lost)),
                    _Text(min(gained)),
                )


def _objects(values: Iterable[object], depth: int = 4) -> Iterator[object]:
    """Yields the user's objects among some values, and those within them that no such object holds."""
    for value in values:
        if _is_atom(value):
            continue
        if not (is_foreign(type(value)) or of_library(type(value))):
            yield value
        elif depth:
            yield from _objects([*_items(value), *attributes(value).values()], depth - 1)


class _Text(str):
    """The text of a value. A message shows it without further quotes."""

    __repr__ = str.__str__


def _outline(value: Any, depth: int = 3) -> str:
    """Returns a text for a value, without the fields of its objects, which a conversion may rightly change."""
    if _is_atom(value):
        return exact(value) if isinstance(value, enum.Enum) else repr(value).removesuffix(".0")
    return f"{type(value).__name__}({', '.join(_outline(each, depth - 1) for each in _items(value)) if depth else ''})"


def _row_of(rows: Mapping[Any, Any], key: object) -> object:
    try:
        return rows.get(key, ABSENT)
    except (TypeError, ValueError):  # the table has another type of keys
        return ABSENT


def summed(parts: Iterable[Counts]) -> Counts:
    """Adds up the counts of several states."""
    sums: Counts = {}
    for part in parts:
        for text, (count, total) in part.items():
            before = sums.get(text, (0, 0))
            sums[text] = before[0] + count, before[1] + total
    return sums
