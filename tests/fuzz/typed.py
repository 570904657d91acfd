"""The targets ``arguments``, ``values``, ``tables`` and ``changes``."""

import io
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any

import msgspec

import paxos
from fuzz.app import CUT, Box, Holder, Key, Order, Refusal, Shop, Sorted
from lone_leader import LoneLeader
from paxos.machine.context import Context
from paxos.typed.codec.errors import MissingResource
from paxos.typed.state import next_piece, write_pieces
from paxos.typed.tables._rows import Rows
from paxos.typed.tables.applied_state import AppliedState, read_changes
from paxos.typed.tables.stored import NO_STATE, held_by, read_state, stores_in
from paxos.typed.tentative import Tentative

PUT = Box.put(None).method
Box().snapshot(_empty := io.BytesIO())
FORMAT = _empty.getvalue()[:4]
HOLDER = held_by(Holder()).layout()
NO_BACKFILLS = 0, ()
FIRST_WRITE_SET = LoneLeader(Sorted()).changes


def _has_known_cost(data: bytes) -> bool:
    """Whether a stored value may have a long chain of deques; see "Limits" in value-format.md."""
    return len(data) > 1 << 16 and any(word in data for word in (b"deque", b"defaultdict"))


def _may_multiply(data: bytes) -> bool:
    """Whether a row may have a chain of shared frozen objects; see "Limits" in value-format.md."""
    return data.count(b"\x8f\x8b") > 2


def _stream(head: bytes, *streams: bytes) -> io.BytesIO:
    (file := io.BytesIO()).write(head)
    for data in streams:
        write_pieces(file, [data[: len(data) // 2], data[len(data) // 2 :]])
    file.seek(0)
    return file


def arguments(data: bytes) -> None:
    """The input is a call. If a node admits it, each node can apply it, and can save and restore the new state."""
    box = Box()
    try:
        paxos.Command.decode(type(box), data)
    except paxos.InvalidValue:
        return
    box.apply_batch(0, [data])
    box.digest()
    box.snapshot(file := io.BytesIO())
    (restored := Box()).restore(io.BytesIO(file.getvalue()))
    restored.rows.get(0)


def values(data: bytes) -> None:
    """The input is read as a result, and as an attribute in a snapshot."""
    if _has_known_cost(data):
        return
    with suppress(paxos.PaxosError, Refusal, ExceptionGroup):
        PUT.result(data)
    if not _may_multiply(data):
        with suppress(ValueError, MissingResource):
            Holder().restore(_stream(FORMAT, msgspec.msgpack.encode((HOLDER, {"value": data}, [NO_BACKFILLS])), b""))


def tables(data: bytes) -> None:
    """The input has the schema, the attributes with the list of the tables, and the rows of each table.

    A checksum of 0 is repaired.
    """
    if _has_known_cost(data) or _may_multiply(data):
        return
    recorded, _, rest = data.partition(CUT)
    head, *pages = rest.split(CUT, 2)
    with suppress(ValueError, TypeError, LookupError, AttributeError, RecursionError):
        assigned, defaults, heads = msgspec.msgpack.decode(head)
        found_pages = sorted(zip(heads, pages, strict=False))
        pages = [page for _, page in found_pages]
        sums = [(heads[name][1] or Rows([page]).checksum, ()) for name, page in found_pages]
        layout = msgspec.msgpack.decode(NO_STATE.layout())
        layout[:3] = recorded, defaults, {name: (each[0], 0) for name, each in heads.items()}
        head = msgspec.msgpack.encode((msgspec.msgpack.encode(layout), assigned, [*sums, NO_BACKFILLS]))
        pages.append(b"")
    try:
        stored = read_state(partial(next_piece, _stream(b"", head, *pages), "Shop"))
    except ValueError:
        return
    shop = Shop()
    for each in stored.tables.values():
        found = list(each.encoded())
        assert len(found) == each.rows.count, "a loop finds each row once"
        assert all(each.rows.get(key) == row for key, row in found[:100]), "each row is found by its key"
    try:
        shop.restore(_stream(FORMAT, head, *pages))
    except ValueError, MissingResource:
        return
    shop.snapshot(io.BytesIO())
    _use(shop.orders)
    _use(shop.keys)
    for number in range(3):  # the new row gets the hidden values of the old one
        with suppress(TypeError, ValueError, MissingResource, paxos.VersionRefused):
            shop.place(number, Order(2, Key(3)))
    for store in stores_in(shop).values():
        while last := store.rows.before(None):
            assert store.rows.swap(last[0], None) == last[1], "each row can be deleted"
        assert store.rows.count == store.rows.checksum == 0


def _use(table: paxos.Table[Any, Any]) -> None:
    with suppress(TypeError, ValueError, OverflowError, MissingResource, paxos.VersionRefused):
        table.get(1)
    with suppress(
        ValueError, OverflowError, MissingResource, paxos.VersionRefused
    ):  # a row is decoded only when it is used
        list(islice(table.items(), 100))


def changes(data: bytes) -> None:
    """The input has the changes of a write set. If a node applies them, it can save and restore its state, and list them."""
    state, restored = AppliedState(), AppliedState()
    state.apply_changes(FIRST_WRITE_SET, max)
    try:
        state.apply_changes(data, max)
    except ValueError:
        with suppress(ValueError):
            list(read_changes(data))
        return
    list(read_changes(data))
    state.snapshot(file := io.BytesIO())()
    restored.restore(io.BytesIO(file.getvalue()))
    assert (restored.checksum(), restored.size()) == (state.checksum(), state.size())
    if state.has_layout and not (_has_known_cost(data) or _may_multiply(data)):
        _do_backfills(state)


def _do_backfills(state: AppliedState) -> None:
    """Forged backfills end or raise, and a follower gets the rows of its leader."""
    leader, forged = Tentative(state, None, Context(), print), (ValueError, TypeError, OverflowError, RecursionError)
    while leader.has_backfills:
        try:
            leader.do_backfill_page()
        except (*forged, MissingResource):
            return
        state.apply_changes(leader.journal.take(), max)
        assert state.checksum() == leader.journal.checksum()
    for checksum in state.classes:
        with suppress(*forged):
            state.index_state(checksum)


TARGETS = {"changes": changes, "arguments": arguments, "values": values, "tables": tables}
