"""Loops and ``after=`` meet the members of an enum in the order of ``sorted()``."""

import enum
import functools
import itertools
import random
from typing import Any

import pytest

from indexed_machine import machine_with
from two_releases import machine_text, moved, releases


class Level(enum.IntEnum):
    WARNING = 1
    WARN = 2
    ERROR = 3


class Colour(enum.StrEnum):
    RED = "a"
    BLUE = "b"


@functools.total_ordering
class Grade(enum.Enum):
    POOR = 9
    GOOD = 1

    def __lt__(self, other: Grade) -> bool:
        return self.value > other.value


class Plain(enum.Enum):
    Z = 1
    A = 2


def place(key: Any) -> Any:
    """Like Python's order, with None first and the members of a plain enum by name."""
    if isinstance(key, tuple):
        return True, [*map(place, key)]
    return (False,) if key is None else (True, key.name if isinstance(key, Plain) else key)


def product(*parts: Any) -> list[Any]:
    return [*itertools.product(*parts)]


KEYS = {
    Level: [*Level],
    Grade | None: [None, *Grade],
    tuple[str, Level, int]: product(["", "a", "a\0"], Level, [0, 255]),
    tuple[Level | None, Plain, Colour]: product([None, *Level], Plain, Colour),
    tuple[int | None, tuple[Grade, Level] | None]: product([None, 255], [None, *product(Grade, Level)]),
    tuple[Level, ...]: [key for size in range(3) for key in product(*[Level] * size)],
}


@pytest.mark.parametrize("hint", KEYS, ids=range(len(KEYS)))
@pytest.mark.parametrize("role", ["key", "field", "unique field", "key behind a field"])
def test_keys_and_pages_come_in_the_order_of_sorted(hint: Any, role: str) -> None:
    dice, keys = random.Random(1), KEYS[hint]
    if role == "key":
        machine, row = machine_with(hint)
        rows = {key: (key, row(0)) for key in keys}
    elif role == "key behind a field":
        machine, row = machine_with(hint, Colour)
        rows = {(colour, key): (key, row(colour)) for key in keys for colour in [dice.choice([*Colour])]}
    else:
        machine, row = machine_with(int, hint, unique=role != "field")
        rows = {(key, at) if role == "field" else key: (at, row(key)) for at, key in enumerate(keys)}
        rows.pop(None, None)
    mapping, stored = machine.rows if role == "key" else machine.index, dice.sample([*rows], len(rows) * 3 // 4 + 1)
    machine.rows.update(map(rows.get, stored))
    assert [*mapping] == [*reversed(mapping)][::-1] == sorted(stored, key=place)
    for after, reverse in product([each for each in rows if each is not None], [False, True]):
        ordered = sorted({*stored, after}, key=place, reverse=reverse)
        rest, view = ordered[ordered.index(after) + 1 :], mapping.keys(after=after, reverse=reverse)
        assert ([*view], [*reversed(view)], len(view), bool(view)) == (rest, rest[::-1], len(rest), bool(rest))
        assert [each for each in ordered if each in view] == rest
        assert [*mapping.values(after=after, reverse=reverse)] == [rows[each][1] for each in rest]


def test_bounds_before_a_member_keep_its_order() -> None:
    machine, row = machine_with(tuple[int, int | None, Level])
    machine.rows.update((key, row(0)) for key in product(range(3), [None, 0, 1], Level))
    assert [*machine.rows.keys(start=(1,), stop=(1, 1))] == product([1], [0], Level)
    assert [*machine.rows.keys(prefix=(2, 1), after=(2, 1, Level.WARNING))] == product([2], [1], [*Level][1:])
    assert [*machine.rows.keys(prefix=(2, 1, Level.WARN))] == [(2, 1, Level.WARN)]


@pytest.mark.parametrize("name", ["rows", "index"])
def test_a_loop_meets_no_row_that_it_has_moved(name: str) -> None:
    (machine, row), seen = machine_with(tuple[Level, int], Level), []
    machine.rows.update(((level, at), row(level)) for at, level in enumerate([*Level] * 2))

    def demote() -> None:
        for key in getattr(machine, name):
            seen.append((key := key if name == "rows" else key[-1])[1])
            del machine.rows[key]
            lower = Level(key[0] % 3 + 1)
            machine.rows[lower, key[1]] = row(lower)

    machine.run(demote)
    assert seen == [0, 3, 1, 4, 2, 5]


def test_each_release_has_its_own_order_and_an_unknown_member_comes_last() -> None:
    classes = "class P(enum.IntEnum): «A = 0; HIGH = 2; LOW = 1→LOW = 1; HIGH = 2; B = 3»"
    old, new = releases(machine_text(classes, "t: paxos.Table[P, str]"))
    (machine := old()).run("self.t.update({each: each.name for each in P})")
    assert [*machine.t.values()] == ["A", "LOW", "HIGH"]
    assert [*moved(machine, new).t.values()] == ["LOW", "HIGH", "A"]
