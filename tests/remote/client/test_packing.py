"""Requests and replies have the bytes that hiredis would write."""

import hiredis
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from paxos.remote.rpc._packing import packed


@given(st.lists(st.binary() | st.text() | st.integers() | st.floats(), min_size=1).map(tuple))
@example(tuple(bytes(size) for size in (0, 9, 10, 99, 100, 999, 1000, 10**6)))
@example((b"",) * 100)
def test_the_bytes_are_those_of_hiredis(items: tuple[str | bytes | int | float, ...]) -> None:
    assert packed(items) == hiredis.pack_command(items)


def test_other_items_are_refused() -> None:
    with pytest.raises(TypeError, match="NoneType cannot be sent"):
        packed([b"a", None])
