"""The ordered sets against two models: a built-in set decides the items, and a list decides their order."""

from __future__ import annotations

import copy
import itertools
import operator
from typing import Any

import pytest

from paxos import FrozenOrderedSet, OrderedSet

ORDERED = (OrderedSet, FrozenOrderedSet)
#: Python iterates a set of these numbers in another order than the sorted one.
LISTS = [[*each] for size in range(4) for each in itertools.permutations([8, 1, -5], size)]
OPERATORS = {"or": "union", "and": "intersection", "sub": "difference", "xor": "symmetric_difference"}
COMPARISONS = (operator.eq, operator.ne, operator.le, operator.lt, operator.ge, operator.gt)


def order_of(items: Any) -> list[int]:
    return sorted(items) if isinstance(items, set | frozenset) else list(items)


def expected(method: str, first: Any, *others: Any) -> list[int]:
    """The items of the first operand keep their order. New items follow."""
    kept = getattr(set(first), method)(*map(set, others))
    return [item for item in dict.fromkeys(itertools.chain(*map(order_of, (first, *others)))) if item in kept]


@pytest.mark.parametrize("other", [*ORDERED, set, frozenset, list, iter, lambda items: dict.fromkeys(items).keys()])
@pytest.mark.parametrize("kind", ORDERED)
def test_operators_and_methods(kind: Any, other: Any) -> None:
    for ours, items in itertools.product(LISTS, LISTS):
        left, theirs = kind(ours), order_of(other(items))
        for name, method in OPERATORS.items():
            result = getattr(left, method)(other(items))
            assert (type(result), list(result)) == (kind, expected(method, ours, theirs))
            if kind is OrderedSet:
                changed = kind(ours)
                getattr(changed, "update" if name == "or" else f"{method}_update")(other(items))
                assert list(changed) == list(result)
            if other in (list, iter):
                with pytest.raises(TypeError):
                    getattr(operator, f"__{name}__")(left, other(items))
                continue
            same = kind(ours)
            for each in (
                getattr(operator, f"__{name}__")(left, other(items)),
                getattr(operator, f"i{name}")(same, other(items)),
            ):
                assert (type(each), list(each)) == (kind, list(result))
            assert list(same) == (list(result) if kind is OrderedSet else ours)
        for method in ("issubset", "issuperset", "isdisjoint"):
            assert getattr(left, method)(other(items)) is getattr(set(ours), method)(items)
        for compare in () if other in (list, iter) else COMPARISONS:
            assert compare(left, other(items)) is compare(set(ours), set(items))
            assert compare(other(items), left) is compare(set(items), set(ours))
        assert list(left) == ours


@pytest.mark.parametrize("built_in", [set, frozenset])
@pytest.mark.parametrize("kind", ORDERED)
def test_a_built_in_set_on_the_left_gives_an_ordered_set(kind: Any, built_in: Any) -> None:
    for ours, theirs, (name, method) in itertools.product(LISTS, LISTS, OPERATORS.items()):
        for form in (f"__{name}__", f"i{name}"):
            result = getattr(operator, form)(built_in(theirs), kind(ours))
            assert (type(result), list(result)) == (kind, expected(method, set(theirs), ours))


@pytest.mark.parametrize("items", LISTS, ids=str)
def test_single_items_and_the_set_itself_as_an_operand(items: list[int]) -> None:
    for item in (8, 1, 2):
        added, discarded, removed = OrderedSet(items), OrderedSet(items), OrderedSet(items)
        added.add(item)
        discarded.discard(item)
        assert list(added) == items + [item] * (item not in items)
        assert list(discarded) == [each for each in items if each != item]
        if item in items:
            removed.remove(item)
        with pytest.raises(KeyError):
            removed.remove(item)
        assert list(removed) == list(discarded)
    for name, method in OPERATORS.items():
        same = OrderedSet(items)
        assert list(getattr(operator, f"i{name}")(same, same)) == expected(method, items, items)
    for method in ("union", "intersection", "difference"):
        assert list(getattr(OrderedSet(items), method)([1, 8], {3, 8, -9})) == expected(
            method, items, [1, 8], {3, 8, -9}
        )
    original = OrderedSet(items)
    for twin in (original.copy(), copy.copy(original), copy.deepcopy(original)):
        assert [twin.pop() for _ in items] == items[::-1] == list(reversed(original))
        with pytest.raises(KeyError):
            twin.pop()
    original.clear()
    assert (len(original), bool(original)) == (0, False)
    assert {frozenset(items): 1}[FrozenOrderedSet(items)] == 1
    with pytest.raises(TypeError):
        hash(original)
