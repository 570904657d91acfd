"""Compares two values by their types, their order and the identity of their mutable parts. It uses nothing of the codec."""

import array
import datetime
import enum
import functools
import random
import struct
import types
from collections import defaultdict, deque
from collections.abc import Iterator
from typing import Any

_SCALARS = (type(None), bool, int, float, complex, str, bytes, range)
_LEAF_MODULES = {"decimal", "uuid", "datetime", "zoneinfo", "fractions", "pathlib", "ipaddress", "pydantic_core"}
_NO_CONTENT = ("_attrs_cached_hash", "__weakref__", "__dict__")


def is_leaf(value: object) -> bool:
    cls = type(value)
    return cls in _SCALARS or isinstance(value, type | enum.Enum) or cls.__module__.split(".")[0] in _LEAF_MODULES


def _own(value: Any) -> object:
    """Returns what a value holds besides its parts."""
    if isinstance(value, type | enum.Enum):
        return value
    if isinstance(value, float | complex):
        return struct.pack("dd", value.real, value.imag)
    if isinstance(value, int):
        return hex(value)
    if isinstance(value, datetime.datetime | datetime.time):
        return repr(value), value.fold, type(value.tzinfo), value.tzname()
    if is_leaf(value):
        return repr(value), getattr(value, "is_safe", None)
    if isinstance(value, str | bytes | bytearray):
        return value[:]
    if isinstance(value, array.array):
        return value.typecode, value.tobytes()
    if isinstance(value, random.Random):
        return value.getstate()
    return value.maxlen if isinstance(value, deque) else None


def parts(value: Any) -> list[tuple[object, Any]]:
    """Returns the items and the attributes of a value, each with a label. It leaves out the items of built-in sets."""
    found: list[tuple[object, Any]] = []
    if is_leaf(value):
        return found
    if isinstance(value, dict):
        found += [each for key, item in value.items() for each in (("key", key), ("item", item))]
    elif isinstance(value, list | tuple | deque):
        found += enumerate(value)
    elif isinstance(value, functools.partial):
        found += [("func", value.func), ("args", value.args), ("keywords", value.keywords)]
    if isinstance(value, defaultdict):
        found.append(("default_factory", value.default_factory))
    for base in type(value).__mro__:
        for name, slot in vars(base).items() if "__slots__" in vars(base) else ():
            if isinstance(slot, types.MemberDescriptorType) and name not in _NO_CONTENT:
                try:
                    found.append((name, slot.__get__(value)))
                except AttributeError:
                    found.append((f"{name}, which has no value", None))
    return found + [each for each in getattr(value, "__dict__", {}).items() if each[0] not in _NO_CONTENT]


def reachable(root: object) -> Iterator[Any]:
    """Yields each part of a value that has parts itself, once, in an order that depends only on the structure."""
    seen, waiting = {}, [root]
    while waiting:
        value = waiting.pop()
        if not is_leaf(value) and id(value) not in seen:
            seen[id(value)] = value
            yield value
            waiting += [part for _, part in parts(value)]


def _fields_first(value: object) -> list[tuple[object, Any]]:
    fields = getattr(type(value), "__annotations__", ())
    return sorted(parts(value), key=lambda part: part[0] not in fields)


def _is_frozen(value: object) -> bool:
    """A built-in set counts too. In a row, it is the set of fields of a model, which is repeated with a frozen one."""
    return type(value) is set or type(value).__hash__ not in (None, object.__hash__)


def difference(one: object, other: object, *, as_row: bool = False) -> str | None:
    """Returns the first difference, or None.

    ``as_row``: a frozen object has no identity, and the annotated attributes come first.
    """
    twins: dict[int, object] = {}
    backwards: dict[int, object] = {}
    tuples = set()
    waiting: list[tuple[Any, Any, str]] = [(one, other, "")]
    while waiting:
        left, right, path = waiting.pop()
        cls = type(left)
        if type(right) is not cls:
            return f"{path}: a {cls.__name__} became a {type(right).__name__}"
        if _own(left) != _own(right):
            return f"{path}: {_own(left)!r:.100} became {_own(right)!r:.100}"
        if is_leaf(left):
            continue
        if isinstance(left, tuple | frozenset) or (as_row and _is_frozen(left)):
            if (id(left), id(right)) in tuples:
                continue
            tuples.add((id(left), id(right)))
        elif id(left) in twins or id(right) in backwards:
            if twins.get(id(left)) is not right:
                return f"{path}: a {cls.__name__} is shared on one side only"
            continue
        else:
            twins[id(left)], backwards[id(right)] = right, left
        if isinstance(left, set | frozenset):
            lost = [a for a in left if all(difference(a, b, as_row=as_row) for b in right)]
            if lost or len(left) != len(right):
                return f"{path}: the sets differ"
        if isinstance(right, dict | set | frozenset) and not all(key in right for key in right):
            return f"{path}: a key is not found"
        ours, theirs = map(_fields_first if as_row else parts, (left, right))
        if (labels := [label for label, _ in ours]) != [label for label, _ in theirs]:
            return f"{path}: the parts {labels[:20]} became {[label for label, _ in theirs[:20]]}"
        waiting += [(a, b, f"{path[-200:]}.{label}") for (label, a), (_, b) in zip(ours, theirs, strict=True)]
    return None
