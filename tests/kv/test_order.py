"""The order of keys, and the patterns of SCAN, against models."""

import fnmatch
import random
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paxos.kv._order import Order, scan_position
from paxos.kv.patterns import compiled

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("numbers", [1, 40, 1 << 63])
def test_an_order_is_a_sorted_set(numbers: int) -> None:
    dice, order = random.Random(numbers), Order()
    model: list[tuple[int, bytes]] = []
    for round_, (added, removed) in enumerate([(1500, 1400), (300, 100), (0, 280)]):
        for number in range(added):
            model.append((dice.randrange(-numbers, numbers), b"%d-%d" % (number, round_)))
            order.add(*model[-1])
            if number % 97 == 0:
                assert order.first() == min(model)
                order.remove(*model.pop(dice.randrange(len(model))))
        dice.shuffle(model)
        for _ in range(removed):
            pair = model.pop()
            order.remove(*pair)
            with pytest.raises(KeyError):
                order.remove(*pair)
            assert order.first() == min(model, default=None)
        found: list[bytes] = []
        start: int | None = -numbers
        while start is not None:
            keys, start = order.page(start, 7)
            assert len(keys) >= 7 or start is None
            found += keys
        assert found == [key for _, key in sorted(model)]


def test_an_order_releases_its_keys() -> None:
    key, order = bytes(100), Order()
    before = sys.getrefcount(key)
    for number in range(1000):
        order.add(number, key)
    for number in range(900):
        order.remove(number, key)
    assert sys.getrefcount(key) == before + 100
    del order
    assert sys.getrefcount(key) == before


def test_the_places_never_change() -> None:
    """Otherwise a cursor would miss keys at a node of another release."""
    assert [scan_position(key) for key in (b"", b"a", b"foobar")] == [0x811C9DC5, 0xE40C292C, 0xBF9CF968]


@given(st.lists(st.sampled_from(["a", "b", "*", "?", "[ab]", "[b-c]", "."]), max_size=6), st.text("abc.\n", max_size=6))
def test_patterns_match_as_in_a_shell(parts: list[str], key: str) -> None:
    pattern = "".join(parts)
    assert bool(compiled(pattern.encode()).fullmatch(key.encode())) == fnmatch.fnmatchcase(key, pattern)


def test_no_pattern_takes_exponential_time() -> None:
    assert not compiled(b"a*" * 100 + b"b").fullmatch(b"a" * 1000)
