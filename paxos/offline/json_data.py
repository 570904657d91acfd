"""Turns a state, a row or a result, into data for JSON. The result is for people: it cannot be decoded."""

import array
import enum
import inspect
import json
import math
import re
from collections import deque
from collections.abc import Iterable, Mapping, Sequence, Set
from contextlib import suppress
from itertools import islice
from typing import Any

from paxos.errors import ConfigError, listed
from paxos.machine.statemachine import StateMachine
from paxos.typed.codec._objects import attributes
from paxos.typed.codec.class_codec import stands_for
from paxos.typed.codec.classes import describe
from paxos.typed.codec.errors import Unstorable
from paxos.typed.codec.leaves import leaf_of
from paxos.typed.codec.sentinels import as_member, is_sentinel
from paxos.typed.declarations import rules_of
from paxos.typed.replicated import Replicated
from paxos.typed.tables._keys import CODES, DOTS, OR_NONE
from paxos.typed.tables._transaction import TRANSACTIONS, store_of
from paxos.typed.tables.enum_keys import KeyEnum
from paxos.typed.tables.stored import tables_in
from paxos.typed.tables.table import Table

#: The maximum nesting depth, chosen to fit Python's stack.
MOST_LEVELS = 100
#: An object that occurs in several places is printed each time if it has at most this many parts, and none is nested.
_REPEATED_PARTS = 16


def state_of(machine: StateMachine) -> object:
    """Returns the attributes that are the state of a state machine."""
    return _level(machine)


def _level(value: object, length: int | None = None) -> object:
    """Converts one level: returns a dict or a list of the value's unconverted parts, or a scalar."""
    if is_sentinel(value):
        return type(as_member(value)).__name__
    if isinstance(value, enum.Enum):
        return stands_for(value) or value.name or value.value
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)[:length].decode("utf-8", "backslashreplace")
    if isinstance(value, float) and not math.isfinite(value):
        return str(value)
    if isinstance(value, int) and value.bit_length() > 10_000:  # Python refuses to print so many decimal digits
        return hex(value)
    if isinstance(value, str):
        return value[:length]
    if value is None or isinstance(value, int | float):
        return value
    if leaf_of(type(value)) is not None or type(value).__module__ == "pydantic.networks":  # such as a URL
        return str(value)
    if isinstance(value, Mapping):
        pairs = list(islice(value.items(), length))
        named = {_key(key): each for key, each in pairs}
        return named if len(named) == len(pairs) else pairs  # 1 and "1" must not hide each other
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        return dict(zip(value._fields, value, strict=True))
    if isinstance(value, Sequence | Set | deque | array.array):
        return list(islice(value, length))
    with suppress(Unstorable, TypeError):  # a state machine that takes bytes may hold any object
        if not callable(value) or isinstance(value, StateMachine):
            return _attributes(value)
    if isinstance(value, StateMachine):
        return dict(vars(value))
    return f"<{getattr(value, '__qualname__', type(value).__qualname__)}>"


def _attributes(value: object) -> dict[str, object]:
    """Returns the attributes, including defaults such as ``sold: int = 0``, which live in the class until they are assigned."""
    found: dict[str, Any] = {**attributes(value), **tables_in(value)}
    for name in "__pydantic_extra__", "__pydantic_private__":
        found |= found.get(name) or {}
    cls = type(value)
    for name in rules_of(cls).hints if isinstance(value, Replicated) else describe(cls).fields:
        default = inspect.getattr_static(cls, name, found)
        if default is not found and not hasattr(default, "__get__"):
            found.setdefault(name, default)
    if id(value) in TRANSACTIONS:  # the default must not pass for a value of another release
        found |= {name: f"<{why}>" for name, why in TRANSACTIONS[id(value)].unreadable.items()}
    return {name: each for name, each in found.items() if not name.startswith("__pydantic")}


def _key(key: object) -> str:
    shown = key if type(key) is str else to_json(key)
    return shown if isinstance(shown, str) else json.dumps(shown, ensure_ascii=False)


#: A path in a value: the path of its parent, and the last step. None is the whole value.
type _Path = tuple[_Path, object] | None


def to_json(value: object, depth: int = MOST_LEVELS, rows: int | None = None, length: int | None = None) -> object:
    """Returns a value as dicts, lists, texts and numbers. Parts below ``depth`` levels are only counted.

    A shared object appears only at its shallowest position, and the other positions refer to that one. Otherwise objects that
    refer to each other could give more paths than any machine can print. Of each table, only the first ``rows`` are decoded.
    Texts, bytes and collections are cut after ``length`` items, without a mark.
    """
    top = [value]
    seen: dict[int, tuple[object, _Path]] = {}  # keeps the objects alive, so that their ids are not reused
    # Breadth first. Each item is a container, the key of a part to convert in place, its path, and the levels left.
    waiting: deque[tuple[Any, Any, _Path, int]] = deque([(top, 0, None, depth)])
    while waiting:
        parent, step, path, left = waiting.popleft()
        if isinstance(part := parent[step], Table) and part:
            first = dict(islice(part.items(), rows if left > 0 else 0))
            rest = _counted(len(part) - len(first))
            if not first:
                part = rest
            elif len(first) < len(part):
                part = first | {"<further rows>": rest}
            else:
                part = first
        parent[step] = level = _level(part, length)
        if not isinstance(level, dict | list) or not level:
            continue
        if id(part) in seen and (len(level) > _REPEATED_PARTS or any(_has_parts(each) for _, each in _items(level))):
            parent[step] = f"<same as {_path_text(seen[id(part)][1])}>"
        elif left <= 0:
            parent[step] = _counted(len(level))
        else:
            seen.setdefault(id(part), (part, path))
            waiting.extend(
                (level, at, (path, at), left - 1) for at, each in _items(level) if not _is_plain(each, length)
            )
    return top[0]


def _counted(count: int) -> str:
    return f"<{count} item{'s' if count > 1 else ''}>"


def _items(level: dict[Any, object] | list[object]) -> Iterable[tuple[Any, object]]:
    return level.items() if isinstance(level, dict) else enumerate(level)


def _is_plain(value: object, length: int | None) -> bool:
    return (type(value) is str and length is None) or (type(value) is int and value.bit_length() < 64)


def _has_parts(value: object) -> bool:
    return isinstance(_level(value), dict | list)


def _path_text(path: _Path) -> str:
    return "." if path is None else f"{'' if path[0] is None else _path_text(path[0])}.{path[1]}"


def part_of(value: object, path: Sequence[str]) -> object:
    """Returns the part of a value at a path of attribute names, keys and indexes, as in :func:`to_json`. Raises ConfigError."""
    for done, step in enumerate(path):
        problem = f"{' '.join(['the state', *path[:done]])} has no {step!r}"
        if isinstance(value, Table) and value:
            value = _row(value, step, problem)
        elif isinstance(level := _level(value), dict) and step in level:
            value = level[step]
        elif isinstance(level, list) and step.isdecimal() and int(step) < len(level):
            value = level[int(step)]
        else:
            has = f"the length {len(level)}, and counts from 0" if isinstance(level, list) else "no parts"
            if isinstance(level, dict) and level:
                has = listed([f"{name!r:.80}" for name in sorted(level, key=lambda name: name.startswith("_"))])
            raise ConfigError(f"{problem}. It has {has}")
    return value


def _row(table: Table[Any, Any], step: str, problem: str) -> object:
    found = False
    with suppress(TypeError, ValueError, KeyError, ArithmeticError):  # the text is not a valid key of this type
        found = (key := _parsed_key(store_of(table).key_type, None if step == "null" else step)) in table
    if not found:
        raise ConfigError(f"{problem}. Its keys begin with {listed([repr(_key(each)) for each in islice(table, 3)])}")
    return table[key]


def _parsed_key(key_type: Any, shown: object) -> object:
    """Reverses :func:`_key`, to avoid a slow search among millions of keys."""
    text = _key(shown)
    if isinstance(key_type, KeyEnum):
        return {each.name: each for each in key_type.by_name.values()}[text]
    if not isinstance(key_type, int):
        if key_type[-1] == OR_NONE:
            return None if shown is None else _parsed_key(key_type[0], shown)
        parts = json.loads(text)
        types = key_type[:1] * len(parts) if key_type[-1] == DOTS else key_type
        return tuple(_parsed_key(each, part) for each, part in zip(types, parts, strict=True))
    cls = next(each for each, code in CODES.items() if code == key_type)
    if cls is bool:
        return json.loads(text)
    if cls is bytes:
        return re.sub(rb"\\x([0-9a-f]{2})", lambda found: bytes([int(found[1], 16)]), text.encode())
    return int(text, 0) if cls is int else getattr(cls, "fromisoformat", cls)(text)
