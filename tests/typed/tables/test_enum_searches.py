"""The order of an enum costs searches for each member, and none for each row."""

from typing import Any

import pytest

from indexed_machine import machine_with
from paxos.typed.tables.key_order import KeyOrder
from tests.typed.tables.test_enum_order import Level, product


@pytest.mark.parametrize(
    ("hint", "first", "most"),
    [(tuple[Level, int], Level, 2 * len(Level)), (tuple[int, ...], range(3), 0)],
    ids=["a member", "no member"],
)
def test_the_searches_of_a_loop_do_not_grow_with_its_rows(
    hint: Any, first: Any, most: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def counting(order: KeyOrder, search: Any, *more: Any) -> Any:
        def counted(*span: Any) -> Any:
            searches.add(span)
            return search(*span)

        return spans(order, counted, *more)

    spans, searches = KeyOrder.spans, set[object]()
    monkeypatch.setattr(KeyOrder, "spans", counting)
    machine, row = machine_with(hint)
    machine.rows.update((key, row(0)) for key in product(first, range(100)))
    assert [*machine.rows] == product(first, range(100))
    assert len(searches) <= most
