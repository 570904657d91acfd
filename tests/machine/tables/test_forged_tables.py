"""A forged table in a snapshot has right checksums. It must raise ValueError, and neither end nor hang the process."""

from __future__ import annotations

import io
import zlib
from dataclasses import dataclass
from functools import partial
from typing import Any

import msgspec
import pytest

import paxos
from drawn_values import restored, snapshot_of
from paxos.machine.state import next_piece, write_pieces
from paxos.machine.tables._rows import Rows
from paxos.machine.tables.stored import pinned, read_tables, restore_tables


@dataclass(frozen=True)
class Cell:
    note: Any = "x" * 1022  # 1,025 bytes


@dataclass
class Order:
    note: Any = None


@dataclass
class Board:
    small: tuple[Cell, ...] = (Cell(),) * 63
    large: tuple[Cell, ...] = (Cell(),) * 64


@dataclass
class Keyed:
    keys: paxos.FrozenOrderedSet[tuple[int]] = paxos.FrozenOrderedSet([(1,)])  # noqa: RUF009


class Shop(paxos.Replicated):
    rows: paxos.Table[int, Order | Cell | Board | Keyed]

    @paxos.command
    def clear(self) -> None:
        self.rows.clear()


ORDER, CELL, BOARD = (
    b"\x8b\4" + zlib.crc32(name).to_bytes(4, "little") + b"\x93" for name in (b"Order", b"Cell", b"Board")
)
DEFAULTS = {
    "itself": {"Order": ORDER},
    "each other": {"Order": CELL, "Cell": ORDER},
    "itself in a list": {"Order": b"\x89\1" * 99 + ORDER},
    "a product": {"Order": b"\x89\x40" + CELL * 64, "Cell": b"\x89\x40" + BOARD * 64, "Board": b"\x89\x40" + bytes(64)},
}


@pytest.mark.parametrize("name", DEFAULTS)
def test_forged_defaults_are_refused(name: str) -> None:
    shop = Shop()
    shop.rows.update({1: Order(), 2: Cell(), 3: Board()})
    forms = (stored := pinned(shop))["rows"].forms
    for kind, default in DEFAULTS[name].items():
        forms[kind] = msgspec.structs.replace(forms[kind], fields=dict.fromkeys(forms[kind].fields, default))
    with pytest.raises(ValueError, match="default of a field contains itself, or too many"):
        restore_tables(Shop(), stored)


def test_a_row_leaves_out_only_the_defaults_that_a_reader_accepts() -> None:
    shop, rows = Shop(), {1: Order([Board(), Board()]), 2: Keyed()}
    shop.rows.update(rows)
    assert dict(restored(Shop, snapshot_of(shop)).rows) == rows
    assert [name for name, default in pinned(shop)["rows"].forms["Board"].fields.items() if default] == ["small"]


@pytest.mark.parametrize("second", [b"\1\1a\0", b"\1\1b\0", b"\0\1\0", b"\1\0c"])
def test_rows_are_in_order_and_not_empty(second: bytes) -> None:
    assert Rows([b"\0\1\0\1\1b\0", b"\2\1ba\0"]).count == 3
    for pieces in [b"\1\1b\0", second], [b"\1\1b\0" + second]:
        with pytest.raises(ValueError, match="row 1 is empty, or its key is out of order"):
            Rows(pieces)


@pytest.mark.parametrize(
    "key_type",
    [
        -1,
        8,
        1 << 30,
        [],
        [8, 8],
        [2, [99]],
        [2.0],
        11,
        12,
        13,
        True,
        [11, 11],
        [2, 2, 11],
        [2, 8.0],
        "Size",
        {"enum": "Size"},
        {"enum": "Size", "members": [1]},
        msgspec.Raw(b"\x91" * 10**5 + b"\2"),
    ],
)
def test_a_forged_type_of_keys_is_refused(key_type: Any) -> None:
    """A conversion has used such a number as an index without a check."""
    write_pieces(file := io.BytesIO(), [msgspec.msgpack.encode({"rows": (key_type, {}, 0)})])
    with pytest.raises(ValueError, match=r"unknown type of keys|list of the tables"):
        read_tables(partial(next_piece, io.BytesIO(file.getvalue() + bytes(4)), "Shop"))
