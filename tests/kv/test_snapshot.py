"""Snapshots of the key-value service: all types are restored, equal states give equal bytes, and wrong bytes are
refused."""

import io
import random
import struct
import tracemalloc
from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paxos.kv import KvStateMachine
from paxos.kv import values as v
from paxos.kv.elements import Elements
from paxos.kv.snapshot_format import VERSION, KvState, MalformedSnapshot, UnsupportedSnapshot, write_snapshot

pytestmark = pytest.mark.slow


class Narrow:
    """A reader that returns less than requested only at the end, and a writer that remembers its largest piece."""

    def __init__(self, data: bytes = b"") -> None:
        self.stream = io.BytesIO(data)
        self.largest = 0

    def write(self, data: bytes) -> None:
        self.largest = max(self.largest, len(data))
        self.stream.write(data)

    def read(self, size: int) -> bytes:
        return self.stream.read(size)


def snapshot(machine: KvStateMachine) -> bytes:
    out = io.BytesIO()
    machine.snapshot(out)
    return out.getvalue()


def restored(data: bytes) -> KvStateMachine:
    machine = KvStateMachine()
    machine.restore(io.BytesIO(data))
    return machine


def apply(machine: KvStateMachine, *values: bytes) -> None:
    for value in values:
        machine.apply(machine.applied + 1, value)


SMALL = st.binary(max_size=3)
COMMANDS = st.one_of(
    st.builds(v.encode_set, SMALL, SMALL, st.just(0)),
    st.builds(v.encode_set, SMALL, SMALL, st.just(v.AFTER), st.integers(0, 5)),
    st.builds(v.encode_append, SMALL, SMALL),
    st.builds(v.encode_incrby, SMALL, st.integers(-5, 5)),
    st.builds(lambda items: v.encode_many(v.OP_RPUSH, items), st.lists(SMALL, min_size=2, max_size=4)),
    st.builds(lambda items: v.encode_many(v.OP_DEL, items), st.lists(SMALL, max_size=2)),
    st.just(v.encode_bare(v.OP_FLUSHDB)),
)


@given(st.lists(COMMANDS, max_size=30), st.lists(COMMANDS, max_size=10))
def test_a_restored_state_machine_continues_like_the_original(before: Sequence[bytes], after: Sequence[bytes]) -> None:
    one = KvStateMachine()
    apply(one, *before)
    two = restored(snapshot(one))
    assert two.applied == one.applied
    assert len(two) == len(one)
    for instance, value in enumerate(after, one.applied + 1):
        assert one.apply(instance, value) == two.apply(instance, value)
    assert snapshot(one) == snapshot(two)


def test_all_value_types_are_restored() -> None:
    machine = KvStateMachine()
    apply(
        machine,
        v.encode_set(b"", b"empty key", 0),
        v.encode_set(b"empty", b"", 0),
        v.encode_append(b"appended", b"ab"),
        v.encode_append(b"appended", b"cd"),  # the state machine keeps it as a bytearray
        v.encode_incrby(b"number", -7),
        v.encode_many(v.OP_RPUSH, [b"list", b"", b"x", bytes(300000)]),
        v.encode_set(b"large", bytes(range(256)) * 8192, 0),
    )
    two = restored(snapshot(machine))
    replies = [
        two.read(v.encode_key(v.OP_GET, key)) for key in (b"", b"empty", b"appended", b"number", b"large", b"none")
    ]
    assert replies == [b"empty key", b"", b"abcd", b"-7", bytes(range(256)) * 8192, None]
    assert two.read(v.encode_range(v.OP_LRANGE, b"list", 0, -1)) == Elements([b"", b"x", bytes(300000)])
    # A restored value can be appended to without changing an earlier reply.
    reply = two.read(v.encode_key(v.OP_GET, b"appended"))
    assert two.apply(9, v.encode_append(b"appended", b"e")) == 5
    assert reply == b"abcd"


def test_equal_states_give_equal_bytes() -> None:
    """The way to a state does not matter."""
    one, two = KvStateMachine(), KvStateMachine()
    keys = [b"%d" % i for i in range(500)]
    apply(one, *(v.encode_set(key, b"ab", 0) for key in keys))
    random.Random(1).shuffle(keys)
    apply(two, *(v.encode_set(key, b"a", 0) for key in keys[:250]), *(v.encode_append(key, b"b") for key in keys[250:]))
    apply(two, *(v.encode_append(key, b"b") for key in keys))
    apply(two, *(v.encode_set(key, b"ab", 0) for key in keys[250:]))
    two.apply_batch(one.applied, [])
    assert snapshot(one) == snapshot(two)


def test_a_snapshot_needs_no_second_copy_in_memory() -> None:
    machine = KvStateMachine()
    apply(machine, *(v.encode_set(b"%d" % i, bytes(1000), 0) for i in range(20000)))

    class Sink:
        total = largest = 0

        def write(self, data: bytes) -> None:
            self.total += len(data)
            self.largest = max(self.largest, len(data))

    sink = Sink()
    tracemalloc.start()
    try:
        machine.snapshot(sink)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert sink.total > 20_000_000
    assert sink.largest < 1 << 20
    assert peak < 4 << 20


WHOLE = KvStateMachine()
apply(WHOLE, v.encode_set(b"a", b"text", 0), v.encode_many(v.OP_RPUSH, [b"b", b"x", b"yy"]), v.encode_set(b"c", b"", 0))
apply(WHOLE, v.encode_timed(v.OP_EXPIRE, b"b", v.AT, 7), v.encode_many(v.OP_WATCH, [b"b"]))


def test_a_truncated_snapshot_is_refused() -> None:
    data = snapshot(WHOLE)
    for size in range(len(data)):
        with pytest.raises(MalformedSnapshot):
            restored(data[:size])
    with pytest.raises(MalformedSnapshot, match="after the last key"):
        restored(data + b"\0")


def test_each_changed_bit_gives_another_state_or_an_error() -> None:
    data = snapshot(WHOLE)
    for at in range(len(data)):
        for bit in range(8):
            changed = data[:at] + bytes([data[at] ^ 1 << bit]) + data[at + 1 :]
            try:
                machine = restored(changed)
            except MalformedSnapshot, UnsupportedSnapshot:
                continue
            assert snapshot(machine) == changed


def head(keys: int, applied: int = 0) -> bytes:
    """Returns the bytes of a snapshot before its first key."""
    return struct.pack("<4sIqQQBQIqI", b"PXKV", VERSION, applied, keys, 0, 0, 0, 0, 0, 0)


@given(st.binary(max_size=100))
def test_random_bytes_are_refused_and_leave_the_state_unchanged(data: bytes) -> None:
    machine = restored(snapshot(WHOLE))
    for start in (b"", head(0)[:8], head(2)):
        try:
            KvStateMachine().restore(io.BytesIO(start + data))
        except MalformedSnapshot, UnsupportedSnapshot:
            with pytest.raises((MalformedSnapshot, UnsupportedSnapshot)):
                machine.restore(io.BytesIO(start + data))
            assert snapshot(machine) == snapshot(WHOLE)


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"PXKW" + bytes(20), "another state machine"),
        (head(0, applied=-2), "last instance is -2"),
        (head(1) + struct.pack("<BI", 1, 0xFFFFFFFF), "above the limit"),
        (head(1) + struct.pack("<BII", 1, 0, 0xFFFFFFFF), "above the limit"),
        (head(1) + struct.pack("<BII", 1, 0, 1 << 29), "ends at byte"),
        (head(1) + struct.pack("<BIQ", 2, 0, 1 << 63), "ends at byte"),
        (head(1) + struct.pack("<BIQ", 2, 0, 0), "empty"),
        (head(1) + struct.pack("<BI", 3, 0), "unknown kind 3"),
        (head(2) + struct.pack("<BIIBII", 1, 0, 0, 1, 0, 0), "not in order"),
        (head(1 << 63), "ends at byte"),
    ],
)
def test_the_error_names_the_fault_of_a_snapshot(data: bytes, message: str) -> None:
    tracemalloc.start()
    try:
        with pytest.raises(MalformedSnapshot, match=message):
            restored(data)
        assert tracemalloc.get_traced_memory()[1] < 1 << 20  # no memory is reserved for a length that is only announced
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("version", [VERSION - 1, VERSION + 1])
def test_another_snapshot_version_is_named_in_the_error(version: int) -> None:
    with pytest.raises(UnsupportedSnapshot, match=f"version {version}, this release knows only version {VERSION}"):
        restored(struct.pack("<4sIqQ", b"PXKV", version, 0, 0))


def test_small_values_share_a_piece_and_large_ones_fill_one() -> None:
    out = Narrow()
    write_snapshot(out, KvState(7, {b"k": Elements([bytes(10)] * 100000), b"l": bytes(3 << 20)}))
    assert out.largest == 3 << 20  # one large value is one piece
    machine = restored(out.stream.getvalue())
    assert machine.read(v.encode_key(v.OP_LLEN, b"k")) == 100000
