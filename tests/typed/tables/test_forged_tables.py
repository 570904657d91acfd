"""A forged table or schema in a snapshot has right checksums. It must raise ValueError, and neither end nor hang the process."""

import io
import zlib
from dataclasses import dataclass
from functools import partial
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

import paxos
from drawn_values import restored, snapshot_of, snapshot_with
from paxos.typed.state import next_piece, write_pieces
from paxos.typed.tables._rows import Rows
from paxos.typed.tables.row_codec import Form
from paxos.typed.tables.stored import NO_STATE, held_by, read_state
from paxos.typed.tables.view import Recorded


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
    keys: frozenset[tuple[int]] = frozenset([(1,)])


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


def schema() -> Recorded:
    return Recorded.decode(held_by(Shop()).recorded)


def layout_with(tables: object, classes: object) -> bytes:
    layout = msgspec.msgpack.decode(NO_STATE.layout())
    layout[2:4] = tables, classes
    return msgspec.msgpack.encode(layout)


def restore_with(recorded: object) -> Any:
    shop = Shop()
    shop.rows.update({1: Order(), 2: Cell(), 3: Board()})
    return restored(Shop, snapshot_with(held_by(shop)._replace(recorded=msgspec.msgpack.encode(recorded))))


@pytest.mark.parametrize("name", DEFAULTS)
def test_forged_defaults_are_refused(name: str) -> None:
    forms, why = (recorded := schema()).forms, "default of a field contains itself, or too many"
    for class_name, default in DEFAULTS[name].items():
        forms[class_name] = Form("", dict.fromkeys(forms[class_name].fields, default))
    with pytest.raises(ValueError, match=why):
        restore_with(recorded).rows[1]
    recorded.names["Order"].traits.append("frozen")  # now the restore reads the rows itself
    with pytest.raises(ValueError, match=why):
        restore_with(recorded)


@pytest.mark.parametrize(
    ("form", "why"),
    [
        (Form("", {"note": b""}), "not complete"),
        (Form("tuple", {"note": None}), "another built-in base"),
        (Form("", dict.fromkeys(map(str, range(70_000)), b"\0")), "too many fields"),
        (Form("", {"hidden": None}), "cannot be read"),
        (7, "not valid"),
    ],
)
def test_a_forged_form_is_refused(form: Any, why: str) -> None:
    (recorded := schema()).forms["Order"] = form
    recorded.names["Order"].traits.append("frozen")
    with pytest.raises(ValueError, match=why):
        restore_with(recorded)


@pytest.mark.parametrize(
    "text",
    ["", "[", "Literal[]", "list[" * 10**4, "a | " * 10**5, f"Literal[{'-' * 10**5}1]", f"Literal[{'1+' * 10**5}1]"],
    ids=range(7),
)
def test_a_forged_type_is_refused(text: str) -> None:
    parts = (recorded := schema()).names["Board"].parts
    parts["small"] = replace(parts["small"], type=text)
    with pytest.raises(ValueError, match="does not fit Shop"):
        restore_with(recorded)


def test_a_schema_needs_the_state_machine() -> None:
    assert len(restore_with(schema()).rows) == 3
    with pytest.raises(ValueError, match="not complete"):
        restore_with(replace(schema(), names={}))


def test_a_row_leaves_out_only_the_defaults_that_a_reader_accepts() -> None:
    shop, rows = Shop(), {1: Order([Board(), Board()]), 2: Keyed()}
    shop.rows.update(rows)
    assert dict(restored(Shop, snapshot_of(shop)).rows) == rows
    assert [name for name, default in schema().forms["Board"].fields.items() if default] == ["small"]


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
    """Compiled code uses such a number as an index without a check."""
    layout = layout_with({"rows": (key_type, 0)}, {})
    write_pieces(file := io.BytesIO(), [msgspec.msgpack.encode((layout, {}, [(0, ())]))])
    with pytest.raises(ValueError, match=r"unknown type of keys|list of the tables.*(recursion|overflow)"):
        read_state(partial(next_piece, io.BytesIO(file.getvalue() + bytes(4)), "Shop"))


@pytest.mark.parametrize(
    ("at", "forged"),
    [(0, "other"), (1, ["a"]), (2, {"Order": []}), (3, None), (4, []), (4, [2, 8]), (4, [2, 11]), (4, [2, 99])],
)
def test_a_forged_index_is_refused(at: int, forged: Any) -> None:
    def lay_out() -> object:
        return NO_STATE.laid_out(layout_with({"rows": (2, 0)}, {"": {"by": msgspec.msgpack.encode(definition)}}))

    definition = ["rows", ["a", "b"], {}, False, [2, 2], False, {}]
    lay_out()
    definition[at] = forged
    with pytest.raises(ValueError, match=r"an index needs|not valid|unknown type of keys"):
        lay_out()
