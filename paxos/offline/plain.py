"""Turns a state, or the arguments of a command, into data for JSON. The result is for people: it cannot be turned back."""

from __future__ import annotations

import array
import enum
import json
import math
from collections import deque
from collections.abc import Mapping, Sequence, Set
from contextlib import suppress

from paxos.codec._objects import attributes
from paxos.codec.errors import Unstorable
from paxos.codec.leaves import leaf_of
from paxos.errors import ConfigError, listed
from paxos.machine.replicated import serving
from paxos.machine.statemachine import StateMachine

__all__ = ["DEEPEST", "part_of", "plain", "state_of"]

#: Python's stack has room for this many levels.
DEEPEST = 100


def state_of(machine: StateMachine) -> object:
    """Returns the attributes that are the state of a state machine, in the version in force."""
    return _level(serving(machine))


def _level(value: object) -> object:
    """Returns a dict or a list with the unchanged parts of a value, or a value without parts."""
    if isinstance(value, enum.Enum):
        return value.name or value.value
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value).decode("utf-8", "backslashreplace")
    if isinstance(value, float) and not math.isfinite(value):
        return str(value)
    if isinstance(value, int) and value.bit_length() > 10_000:  # Python does not write so many decimal digits
        return hex(value)
    if value is None or isinstance(value, int | float | str):
        return value
    if leaf_of(type(value)) is not None:
        return str(value)
    if isinstance(value, Mapping):
        named = {_key(key): each for key, each in value.items()}
        return named if len(named) == len(value) else list(value.items())  # 1 and "1" must not hide each other
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        return dict(zip(value._fields, value, strict=True))
    if isinstance(value, Sequence | Set | deque | array.array):
        return list(value)
    with suppress(Unstorable, TypeError):  # a state machine that takes bytes may hold any object
        if not callable(value) or isinstance(value, StateMachine):
            return {name: each for name, each in attributes(value).items() if not name.startswith("__pydantic")}
    if isinstance(value, StateMachine):
        return dict(vars(value))
    return f"<{getattr(value, '__qualname__', type(value).__qualname__)}>"


def _key(key: object) -> str:
    shown = key if type(key) is str else plain(key)
    return shown if isinstance(shown, str) else json.dumps(shown, ensure_ascii=False)


def plain(value: object, depth: int = DEEPEST, above: frozenset[int] = frozenset()) -> object:
    """Returns a value as dicts, lists, texts and numbers. Parts below ``depth`` levels are only counted."""
    level = _level(value)
    if not isinstance(level, dict | list):
        return level
    if id(value) in above:
        return "<cycle>"
    if depth <= 0 and level:
        return f"<{len(level)} item{'s' * (len(level) > 1)}>"
    above |= {id(value)}
    if isinstance(level, dict):
        return {name: plain(each, depth - 1, above) for name, each in level.items()}
    return [plain(each, depth - 1, above) for each in level]


def part_of(value: object, path: Sequence[str]) -> object:
    """Follows names of attributes, keys and indexes, as :func:`plain` shows them. Raises ConfigError."""
    for done, step in enumerate(path):
        level = _level(value)
        if isinstance(level, dict) and step in level:
            value = level[step]
        elif isinstance(level, list) and step.isdecimal() and int(step) < len(level):
            value = level[int(step)]
        else:
            has = f"{len(level)} items, from 0 on" if isinstance(level, list) else "no parts"
            if isinstance(level, dict) and level:
                has = listed([f"{name!r:.80}" for name in level])
            raise ConfigError(f"{' '.join(['the state', *path[:done]])} has no {step!r}. It has {has}")
    return value
