"""A range treats None as SQL does, and never orders the members of an enum."""

import contextlib
import enum
import itertools
import random
import sqlite3
from collections.abc import Iterator
from typing import Any

import pytest

from indexed_machine import machine_with

pytestmark = pytest.mark.slow


class Level(enum.IntEnum):
    WARN = 1
    WARNING = 2
    ERROR = 3


WARN, WARNING, ERROR = Level


def flat(key: Any) -> tuple[Any, ...]:
    return sum(map(flat, key), ()) if isinstance(key, tuple) else (key,)


def order(key: Any) -> list[Any]:
    return [(part is not None, part) for part in flat(key)]


@pytest.fixture
def sql() -> Iterator[sqlite3.Connection]:
    with contextlib.closing(sqlite3.connect(":memory:")) as connection:
        yield connection


def passes(sql: sqlite3.Connection, key: Any, name: str, bound: Any, reverse: bool) -> bool:
    if name == "after":
        return order(key) < order(bound) if reverse else order(key) > order(bound)
    # SQL cannot name NULL in a bound. In such a part, None counts as the lowest value.
    pairs = [(a is not None, 0) if b is None else (a, b) for a, b in zip(flat(key), flat(bound), strict=False)]
    row, sign = ",".join("?" * len(pairs)), {"start": ">=", "stop": "<", "prefix": "="}[name]
    return bool(sql.execute(f"SELECT ({row}) {sign} ({row})", sum(zip(*pairs, strict=True), ())).fetchone()[0])


Number, Text = int | None, str | None
NUMBERS, TEXTS = [None, 0, 1, 256], [None, "", "\0", "\1", "a" * 200]
PAIRS = [*itertools.product(TEXTS, NUMBERS)]
DOMAINS = {Number: NUMBERS, Text: TEXTS, tuple[Text, Number]: PAIRS}
DOMAINS[tuple[Text, tuple[Text, Number]]] = [*itertools.product(TEXTS, PAIRS)]


@pytest.mark.parametrize("hint", DOMAINS)
@pytest.mark.parametrize("fields", [(), (Number,), (tuple[Text, Number], Number)])
def test_ranges_equal_the_row_values_of_sqlite(sql: sqlite3.Connection, hint: Any, fields: tuple[Any, ...]) -> None:
    (machine, row), rng, model = machine_with(hint, *fields), random.Random(1), {}
    mapping = machine.index if fields else machine.rows

    def draw() -> Any:
        parts = tuple(rng.choice(DOMAINS[each]) for each in (*fields, hint))
        return parts if fields else parts[0]

    def bound(name: str) -> Any:
        key = rng.choice([draw(), *model.values()])
        if name == "after" or not isinstance(key, tuple):
            return None if name == "prefix" else key
        if fields and isinstance(key[-1], tuple) and rng.random() < 0.3:
            key = (*key[:-1], key[-1][:1])
        return key[: rng.randint(1, len(key) - (name == "prefix"))]

    def compare() -> None:
        chances, reverse = {"start": 0.3, "stop": 0.8, "after": 0.3, "prefix": 0.2}, rng.random() < 0.5
        bounds = {name: at for name in chances if rng.random() < chances[name] and (at := bound(name)) is not None}
        everything = sorted(model.values(), key=order, reverse=reverse)
        keys = [key for key in everything if all(passes(sql, key, *each, reverse) for each in bounds.items())]
        items = [(key, mapping[key]) for key in keys]
        for method, expected in ("keys", keys), ("values", [each for _, each in items]), ("items", items):
            view = getattr(mapping, method)(**bounds, reverse=reverse)
            assert ([*view], [*reversed(view)], len(view), bool(view)) == (
                expected,
                expected[::-1],
                len(keys),
                bool(keys),
            )
        assert [key for key in everything if (key, mapping[key]) in view] == keys
        assert [*filter(mapping.keys(**bounds, reverse=reverse).__contains__, everything)] == keys
        for end in range(2, len(keys), 3):
            page = mapping.keys(**{**bounds, "after": keys[end - 1]}, reverse=reverse)
            assert [*itertools.islice(page, 3)] == keys[end : end + 3]

    def change() -> None:
        entry = draw()
        *values, key = entry if fields else (rng.randrange(999), entry)
        if key not in model:
            machine.rows[key], model[key] = row(*values), entry
        elif rng.random() < 0.3:
            del machine.rows[key], model[key]
        else:
            vars(machine.rows[key]).update(vars(row(*values)))
            model[key] = entry
        compare()

    for _ in range(40):
        machine.run(change)
        compare()


def test_none_in_a_tuple_of_any_length_and_in_its_place() -> None:
    machine, row = machine_with(tuple[Number, ...] | None)
    machine.rows.update((key, row(0)) for key in [None, (), (None,), (0, None), (1,), (1, None), (1, 0), (1, 1, None)])
    assert [*machine.rows.keys(stop=(1, 1))] == [(), (0, None), (1,), (1, 0)]


def test_none_within_the_field_of_a_unique_index() -> None:
    machine, row = machine_with(int, tuple[int, Number] | None, unique=True)
    machine.rows.update(enumerate(map(row, [None, (0, None), (1, None), (1, 0)])))
    assert [*machine.index.keys(stop=(1, 1))] == [(0, None), (1, 0)]


@pytest.mark.parametrize("name", ["rows", "index"])
def test_a_loop_meets_no_new_row_behind_the_rows_with_none(name: str) -> None:
    (machine, row), seen = machine_with(tuple[int, Number], int, Number), []
    machine.rows.update((key, row(*key)) for key in [(0, 0), (1, None), (1, 1)])

    def loop() -> None:
        for key in getattr(machine, name).keys(stop=(1, 9)):
            seen.append(key[:2])
            machine.rows[1, 0] = row(1, 0)

    machine.run(loop)
    assert seen == [(0, 0), (1, 1)]


@pytest.mark.long
def test_a_page_passes_all_rows_with_none_at_once() -> None:
    """Row by row, these pages would take an hour."""
    machine, row = machine_with(tuple[Number, int], Number)
    machine.rows.update(((None, number), row(None)) for number in range(100_000))
    machine.rows[1, 1] = row(1)
    for mapping, reverse in itertools.product([machine.rows, machine.index], [False, True]):
        view = mapping.values(stop=(2,), reverse=reverse)
        for _ in range(50_000):
            assert [*iter(view)] == [row(1)]


@pytest.mark.parametrize(
    ("hint", "bounds"),
    [
        (Level, {"stop": WARNING}),
        (Level | None, {"start": WARNING}),
        (Level, {"start": WARN, "stop": WARNING}),
        (Level, {"start": WARNING, "stop": WARN}),
        (tuple[Level, int], {"start": (WARNING, 1)}),
        (tuple[Level, int], {"stop": (WARNING, 5), "after": (WARNING, 1)}),
        (tuple[int, Level], {"start": (1, WARNING), "stop": (2, WARNING)}),
        (tuple[Level, ...], {"start": (ERROR,), "stop": (ERROR, WARNING)}),
        (tuple[tuple[int, Level], int], {"stop": ((1, WARNING), 1)}),
    ],
)
def test_a_range_that_orders_members_is_refused(hint: Any, bounds: dict[str, Any]) -> None:
    for mapping, shaped in (
        (machine_with(hint)[0].rows, lambda bound: bound),
        (machine_with(int, hint, unique=True)[0].index, lambda bound: bound),
        (machine_with(int, hint)[0].index, lambda bound: (bound, 1)),
        (machine_with(hint, int)[0].index, lambda bound: (1, bound)),
    ):
        for method in mapping.keys, mapping.values, mapping.items:
            with pytest.raises(TypeError, match=r"Machine\.(rows|index) .*Level\.WARN.*prefix=.*`int`"):
                method(**{name: shaped(bound) for name, bound in bounds.items()})


@pytest.mark.parametrize("name", ["rows", "index"])
def test_a_range_within_one_member_is_allowed(name: str) -> None:
    machine, row = machine_with(tuple[Level, int], Level, int)
    machine.rows.update((key, row(*key)) for key in itertools.product(Level, range(3)))
    mapping = getattr(machine, name)
    for bounds, numbers in (
        ({"start": (WARN, 1), "stop": (WARN, 2)}, [1]),
        ({"start": (WARN,), "stop": (WARN, 2)}, [0, 1]),
        ({"prefix": (WARN,), "stop": (WARN, 2)}, [0, 1]),
        ({"prefix": (WARN,), "start": (WARN, 2)}, [2]),
    ):
        assert [*mapping.values(**bounds)] == [row(WARN, number) for number in numbers]
    first, *others = mapping
    assert [*mapping.keys(after=first)] == others
    with pytest.raises(TypeError, match="by name"):
        mapping.keys(prefix=(ERROR,), stop=(WARNING,))


def test_an_int_field_orders_members_by_value() -> None:
    machine, row = machine_with(int, int)
    machine.rows.update((level, row(level.value)) for level in Level)
    assert [*machine.index.values(stop=(WARNING,))] == [*machine.rows.values(stop=WARNING)] == [row(WARN)]
