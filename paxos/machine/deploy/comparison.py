"""Compares a state before and after a conversion, and finds the changes that the conversion has not named (rule 46).

A table, a dict or a list is compared row by row. Its name covers added and removed rows, but not the fields of its rows. Any
other name covers its whole value. But the name of a field covers no field of an inner object that gets its default back.
"""

from __future__ import annotations

import enum
from collections import Counter, deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from paxos.machine.codec._leaves import encode_leaf
from paxos.machine.codec._objects import attributes
from paxos.machine.codec.caching import cached
from paxos.machine.codec.classes import FIELDS_SET, describe, type_name
from paxos.machine.codec.leaves import leaf_of
from paxos.machine.codec.texts import exact
from paxos.machine.deploy.old_state import is_users
from paxos.machine.deploy.schema_changes import Changes, defaults_of
from paxos.machine.deploy.steps import RECIPES, full_name
from paxos.machine.statemachine import StateMachine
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
    if type(old) not in _SCALARS and (leaf := leaf_of(type(old))) is not None:
        return encode_leaf(leaf, old) == encode_leaf(leaf, new)  # equal moments may differ in their zones
    return bool(old == new or (old != old and new != new))


def _has_rows(value: object) -> bool:
    return isinstance(value, dict | Table | list | deque)


def _has_keys(value: object) -> bool:
    return isinstance(value, Table) or (isinstance(value, dict) and all(map(_is_key, value)))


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


def _with_defaults(value: object) -> dict[str, Any]:
    """Like :func:`_stored`, with the defaults that an object of a plain class leaves to its class."""
    return {name: make() for name, make in describe(type(value)).defaults.items()} | _stored(value)


def _items(value: Any) -> list[object]:
    container = describe(type(value)).container
    return [] if container is None or hasattr(type(value), "_fields") else [*container.items(value)]


def _shown(value: object) -> str:
    return f"{value!r:.120}"


class Comparison:
    """The differences that one conversion has made.

    ``recipes`` has the attributes of the inherited recipes. They need no name, because only calls of a recipe change them.
    """

    def __init__(self, changes: Changes, recipes: Collection[str]) -> None:
        self._changes, self._recipes = changes, recipes
        self.counts: Counts = {}
        #: For each name that the conversion lacks: the count of its changes, and an example.
        self.unnamed: dict[str, str] = {}
        self._found: Counter[tuple[str, str]] = Counter()  # in the present attribute, by name and verb
        self._examples: dict[tuple[str, str], str] = {}
        self._seen: set[tuple[int, int, str]] = set()
        #: The TypedDicts that the present attribute may hold, with their old and new keys.
        self._typed_dicts: dict[str, set[str]] = {}
        self._has_table = False
        self._counted: dict[int, object] = {}  # by address, so that linked rows do not take quadratic time
        self._places, self._must_stay = cached(self._places_of), cached(self._is_old_and_unnamed)

    def attribute(self, name: str, old: Any, new: Any, *, is_dropped: bool = False) -> None:
        """Compares one attribute, by its new name. Raises TypeError if an object lacks a field, or if new keys collide.

        If an attribute ``is_dropped`` and filled again, only a field that has got its default back counts.
        """
        root, title = self._changes.old[""], RECIPES if name in self._recipes else name
        self._begin(root.moved(root.fields).get(name, ""))
        self._has_table = isinstance(old, Table) or isinstance(new, Table)
        has_rows, is_named = _has_rows(old) and _has_rows(new), name in root.named or name in self._recipes
        place = _Place(title, is_named, is_named and not has_rows and title != RECIPES)
        if has_rows and isinstance(old, Mapping) != isinstance(new, Mapping) and not is_dropped:
            _check_count(name, old, new)
        if is_dropped:
            if has_rows:
                self._moved(name, _rows_in(old), _rows_in(new), only_defaults=True)
        elif not has_rows or old is new:
            self._row(place, name, old, new)
        elif _has_keys(old) and _has_keys(new):
            self._by_keys(place, name, old, new)
        elif self._has_table:  # the other one is a list, or has objects as keys
            self._note(place, "changed", name, old, new, len(old))
            self._moved(name, _rows_in(old), _rows_in(new))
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

    def _begin(self, hint: str) -> None:
        """Prepares for an attribute that had this type."""
        self._found, self._examples, self._seen, self._counted, self._typed_dicts = Counter(), {}, set(), {}, {}
        for name in sorted(self._changes.classes_in(hint)):
            was = self._changes.old[name]
            for field in sorted(was.named.intersection(was.moved(was.fields))):
                self._found[full_name(name, field), "changed"] = 0  # this shows a conversion that has missed its rows
            if was.style == "a TypedDict":
                self._typed_dicts[name] = {*was.fields, *self._changes.new_fields(name)}

    def _note(self, place: _Place, verb: str, where: str, old: object, new: object, count: int = 1) -> None:
        self._found[place.name, verb] += count
        if not place.is_named and (place.name, verb) not in self._examples:
            self._examples[place.name, verb] = f"{where} was {_shown(old)}, and would be {_shown(new)}"

    def _by_keys(self, place: _Place, name: str, old: Mapping[Any, Any], new: Mapping[Any, Any]) -> None:
        common = 0
        for key, row in old.items():
            if (now := _row_of(new, key)) is ABSENT:
                self._note(place, "removed", f"{name}[{key!r}]", row, now)
                continue
            common += 1
            self._row(place, f"{name}[{key!r}]", row, now)
            if self._has_table:
                self._seen.clear()  # the next row may get the addresses of this one
        if not common and name in (root := self._changes.old[""]).named and (new or name in root.unset):
            _check_count(name, old, new)
        if common < len(new):
            key = next((key for key in new if _row_of(old, key) is ABSENT), None)
            self._note(place, "added", f"{name}[{key!r}]", ABSENT, _row_of(new, key), len(new) - common)
        if common < min(len(old), len(new)):
            # If only some keys differ, the added rows may be unrelated. A forgotten field still shows, by its default.
            self._moved(name, _only_in(old, new), _only_in(new, old), only_defaults=common > 0)
        elif common == len(old) == len(new) and isinstance(old, dict) and isinstance(new, dict) and [*old] != [*new]:
            self._note(place, "reordered", f"the order of {name}", [*old], [*new], common)

    def _moved(self, name: str, old: Iterable[object], new: Iterable[object], *, only_defaults: bool = False) -> None:
        for field, count, was, now in self._unpaired(old, new, only_defaults=only_defaults):
            self._note(field, "changed", f"one value in {name}", was, now, count)

    def _typed_dict(self, value: object) -> str:
        """Returns the name of the smallest TypedDict that has all keys of a value, or ""."""
        if type(value) is not dict or not value:
            return ""
        found = [(len(keys), name) for name, keys in self._typed_dicts.items() if value.keys() <= keys]
        return min(found)[1] if found else ""

    def _keys(self, name: str, old: Any, new: Any) -> Iterator[tuple[str, _Place | None, object, object]]:
        """Like :meth:`_fields`, for a TypedDict."""
        was, new = self._changes.old[name], new if type(new) is dict else _with_defaults(new)
        for key in {**old, **new}:
            if key not in was.dropped and (key in was.fields or key not in self._typed_dicts[name]):
                place = _Place(full_name(name, key), key in was.named, key in was.named)
                yield key, place, old.get(key, ABSENT), new.get(key, ABSENT)

    def _row(self, place: _Place, where: str, old: object, new: object) -> None:
        found = {each[0]: each for each in self._differences(place, where, old, new)}
        for each, path, was, now in found.values():
            self._note(each, "changed", path, was, now)

    def _differences(self, place: _Place, where: str, old: Any, new: Any) -> Iterator[tuple[_Place, str, Any, Any]]:
        waiting = [(place, where, old, new)]  # no recursion: a state may be a long chain
        while waiting:
            place, where, old, new = pair = waiting.pop()
            if _is_atom(old) or _is_atom(new):
                if old is not new and not _is_same_atom(old, new):
                    yield pair
            elif old is not new and (key := (id(old), id(new), place.name)) not in self._seen:
                self._seen.add(key)
                typed = (
                    self._typed_dict(old) if type(old) is dict and (type(new) is dict or is_users(type(new))) else ""
                )
                was, now = ([], []) if typed else (_items(old), _items(new))
                if type_name(type(old)) != type_name(type(new)) or len(was) != len(now):
                    yield pair
                if place.is_named and not place.covers and was and type(old) is not tuple:
                    # The items may have moved, so positions tell nothing about their fields.
                    yield from ((each, f"one value in {where}", a, b) for each, _, a, b in self._unpaired(was, now))
                    place = place._replace(covers=True)
                if len(was) == len(now):
                    waiting += [(place, f"{where:.200}[...]", a, b) for a, b in zip(was, now, strict=True)]
                for name, field, a, b in self._keys(typed, old, new) if typed else self._fields(where, old, new):
                    if field and field.covers and not (place.covers or _is_atom(a)):
                        reset = self._unpaired([a], [b], only_defaults=True)  # objects that were built again
                        yield from (
                            (each, f"one value in {where}.{name}", lost, default) for each, _, lost, default in reset
                        )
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
        if not (is_users(kind) and is_users(old_kind)):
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

    def _unpaired(
        self, old: Iterable[object], new: Iterable[object], *, only_defaults: bool = False
    ) -> Iterator[tuple[_Place, int, str, str]]:
        """Compares rows that have new keys or positions. A field has changed if it has both lost and gained values."""
        changes, values, classes = self._changes, dict[str, Counter[str]](), dict[str, str]()
        kept = set[str]()  # the classes and the fields of the new rows
        for sign, rows in (1, old), (-1, new):
            for name, field, value in self._unnamed_fields(rows, is_old=sign > 0):
                key = full_name(name if name in changes.new and changes.old[name].style else "", field)  # or renamed
                values.setdefault(key, Counter())[_outline(value)] += sign
                classes[key] = name
                kept.update((key, name) if sign < 0 else ())
        for key, counts in values.items():
            lost, gained, field = +counts, -counts, key.rpartition(".")[2]
            if only_defaults and gained:
                make = defaults_of(changes.new[classes[key]]).get(field)
                gained &= Counter({_outline(make()): gained.total()} if make else {})
            elif key not in kept and key != field and classes[key] in kept:  # such as an extra of a pydantic model
                gained[repr(ABSENT)] = lost.total()
            if lost and gained:
                place = _Place(full_name(classes[key], field), False, False)
                yield place, min(lost.total(), gained.total()), _Text(min(lost)), _Text(min(gained))

    def _unnamed_fields(self, rows: Iterable[object], *, is_old: bool) -> Iterator[tuple[str, str, object]]:
        """Yields the class, the new name and the value of each unnamed field within some rows."""
        seen = self._counted
        for row in rows:
            waiting: list[Any] = [row]
            if self._has_table:  # its rows share nothing, and may not fit into memory as objects
                seen.clear()
            while waiting:
                if _is_atom(value := waiting.pop()) or id(value) in seen or isinstance(value, StateMachine):
                    continue
                seen[id(value)] = value
                name = self._typed_dict(value) or type_name(type(value))
                is_typed, was = name in self._typed_dicts, self._changes.old[name]
                fields = value if is_typed else _with_defaults(value)
                if is_typed or is_users(type(value)):
                    fields = was.moved(fields) if is_old else fields
                    fields = {each: fields[each] for each in fields if self._must_stay(name, each)}
                    yield from ((name, *each) for each in fields.items())
                waiting += [*fields.values(), *(() if is_typed else _items(value))]

    def _is_old_and_unnamed(self, name: str, field: str) -> bool:
        was = self._changes.old[name]
        is_new = was.style and field in self._changes.new_fields(name) and field not in was.moved(was.fields)
        return not (is_new or field in was.named or self._changes.is_named(full_name(name, field)))


def _check_count(name: str, old: Collection[object], new: Collection[object]) -> None:
    if len(new) < len(old):
        raise TypeError(
            f"{name} had {len(old):,} rows, and would have {len(new):,} under its new keys. Give each row a key of its own. "
            f'If this method shall join or remove rows, add drops=["{name}"] to its @paxos.conversion, and assign all rows'
        )


def _rows_in(rows: Iterable[object]) -> Iterable[object]:
    return rows.values() if isinstance(rows, Mapping) else rows


def _only_in(rows: Mapping[Any, Any], others: Mapping[Any, Any]) -> Iterator[object]:
    return (row for key, row in rows.items() if _row_of(others, key) is ABSENT)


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
