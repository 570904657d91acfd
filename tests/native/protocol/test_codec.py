"""Rule 22: truncated, bit-flipped, oversized and random frames from the network do no harm."""

import struct
import subprocess
import sys
from typing import Any

import google_crc32c
import pytest
from hypothesis import given
from hypothesis import strategies as st

import frames
from frames import (
    ACCEPT,
    ACCEPTED,
    BOOTSTRAP,
    BOOTSTRAP_OK,
    BOOTSTRAPPED,
    CHANGE,
    FORWARD,
    FORWARD_REFUSED,
    HEARTBEAT,
    HELLO,
    LAYOUTS,
    LEARNED,
    LEARNER,
    LEAVING,
    MEMBERS,
    MEMBERSHIP_HEAD,
    NAMES,
    OBSERVER,
    PIECE,
    PREPARE,
    PREVOTE_REPLY,
    PROMISE_VALUE,
    REFUSE,
    ROW,
    VALUE,
    WELCOME,
    membership,
    resealed,
    row,
    table,
)
from model_checking._bare_core import BootstrapCore, Core, check_frame, highest_common_version
from paxos.native.protocol._codec import checksum
from sources import TOP

OK, SHORT, MAGIC, VERSION, LENGTH, CRC, TYPE, BODY = range(8)

BATCH = frames.chunk(2, 1, [b"one", b"", b"three"]) + frames.chunk(3, 9, [b"x" * 50])
VACATED = bytes(ROW.size)
#: As large and mixed as a table can be: every role, an empty place, addresses.
TABLE = [
    row(1, address=b"10.0.0.1:7101"),
    row(2, LEAVING, since=70),
    VACATED,
    row(3, LEARNER, (0, 0), instead=2, address=b"[::1]:65535"),
    row(9, OBSERVER, address=b"x" * 255),
]


def valid(kind: int) -> bytes:
    """A frame of this type that is valid in every part."""
    if kind in (ACCEPT, PROMISE_VALUE):
        return frames.frame(kind, 2, data=BATCH, value=(4, 1))
    if kind == LEARNED:
        noop = VALUE.pack(0, 0, 0, 0)
        return frames.frame(kind, 2, chosen=7, data=noop + VALUE.pack(len(BATCH), 4, 1, 0) + BATCH, first=3, count=2)
    if kind == FORWARD:
        return frames.frame(kind, 2, data=BATCH, count=2)
    if kind == FORWARD_REFUSED:
        return frames.frame(kind, 2, data=struct.pack("<QQ", 4, 5), count=2, reason=1)
    if kind == PIECE:
        return frames.frame(kind, 2, data=b"x" * 50, transfer=1, total=1 << 20, offset=1000)
    if kind in (BOOTSTRAP, BOOTSTRAP_OK, BOOTSTRAPPED):
        return frames.frame(kind, 2, data=bytes(48), count=2)
    if kind in (WELCOME, MEMBERS):
        return told(
            membership(TABLE, 3, leadership=2, leader_as_of=60, lease=10**9, in_force=70, as_of=8, before=0b11), kind
        )
    return frames.frame(kind, 2)


def told(data: bytes, kind: int = WELCOME, **fields: int) -> bytes:
    """A WELCOME with this membership."""
    return frames.frame(kind, 1, data=data, **{"token_hi": 5, "token_lo": 6, "alpha": 64, **fields})


KINDS = sorted(LAYOUTS)
kinds = pytest.mark.parametrize("kind", KINDS, ids=[NAMES[kind] for kind in KINDS])


@kinds
def test_a_valid_frame_is_accepted(kind: int) -> None:
    frame = valid(kind)
    assert check_frame(frame) == (OK, len(frame))
    assert check_frame(frame + b"the next frame") == (OK, len(frame)), "the bytes after the frame are not read"


@kinds
def test_a_truncated_frame_is_short_and_tells_its_full_length(kind: int) -> None:
    frame = valid(kind)
    for size in range(len(frame)):
        code, need = check_frame(frame[:size])
        assert code == SHORT
        assert need == (64 if size < 64 else len(frame))


@kinds
def test_every_flipped_bit_is_found(kind: int) -> None:
    frame = valid(kind)
    for position in range(len(frame) * 8):
        bad = bytearray(frame)
        bad[position // 8] ^= 1 << position % 8
        assert check_frame(bytes(bad))[0] != OK, f"bit {position}"


@kinds
def test_a_body_of_a_wrong_length_is_refused(kind: int) -> None:
    frame = valid(kind)
    if kind not in (HELLO, REFUSE, PIECE):  # these may have any length
        assert check_frame(resealed(bytearray(frame + b"\0")))[0] == BODY
        assert check_frame(resealed(bytearray(frame[:-1])))[0] in (BODY, LENGTH)


@pytest.mark.parametrize(
    ("kind", "fields"),
    [
        (PREVOTE_REPLY, {"promised": (1 << 48, 1, 1, 1)}),
        (PREPARE, {"ballot": (1 << 48, 1, 1, 1)}),
        (frames.READ_INDEX, {"promised": (1 << 48, 1, 1, 1)}),
        (PREPARE, {"first": 1 << 56}),
        (ACCEPTED, {"last": 1 << 56}),
        (HEARTBEAT, {"chosen": 1 << 56}),
    ],
)
def test_counters_above_their_bound_are_refused(kind: int, fields: dict[str, Any]) -> None:
    assert check_frame(frames.frame(kind, 2, **fields))[0] == OK
    ((name, value),) = fields.items()
    above = (value[0] + 1, *value[1:]) if isinstance(value, tuple) else value + 1
    assert check_frame(frames.frame(kind, 2, **{name: above}))[0] == BODY


def test_the_length_is_checked_before_anything_else_is_read() -> None:
    frame = bytearray(valid(ACCEPT))
    assert check_frame(bytes(frame), len(frame))[0] == OK
    assert check_frame(bytes(frame), len(frame) - 1)[0] == LENGTH
    frame[4:8] = struct.pack("<I", 0xFFFFFFFF)
    assert check_frame(bytes(frame), 1 << 24)[0] == LENGTH
    frame[4:8] = struct.pack("<I", 3)
    assert check_frame(bytes(frame))[0] == LENGTH


@pytest.mark.parametrize(("offset", "code"), [(0, MAGIC), (12, VERSION), (13, TYPE), (14, BODY)])
def test_fixed_header_fields_accept_no_other_value(offset: int, code: int) -> None:
    frame = bytearray(valid(ACCEPT))
    frame[offset] = 0xEE
    assert check_frame(resealed(frame))[0] == code


@pytest.mark.parametrize(
    ("one", "other", "version"),
    [
        ((1, 1), (1, 1), 1),
        ((1, 1), (1, 3), 1),
        ((1, 3), (2, 3), 3),
        ((1, 3), (2, 4), 3),
        ((1, 1), (2, 3), 0),
        ((3, 3), (1, 2), 0),
        ((1, 1), (0, 0), 0),
        ((1, 1), (5, 0), 0),
        ((1, 3), (2, 0xFFFFFFFF), 3),
    ],
)
def test_two_nodes_use_the_highest_version_that_both_speak(
    one: tuple[int, int], other: tuple[int, int], version: int
) -> None:
    assert highest_common_version(one, other) == highest_common_version(other, one) == version


@kinds
def test_only_the_handshake_is_read_whatever_version_its_header_names(kind: int) -> None:
    frame = bytearray(valid(kind))
    frame[12] = 14
    assert check_frame(resealed(frame))[0] == (OK if kind in (HELLO, REFUSE) else VERSION)
    assert check_frame(resealed(frame), version=14)[0] == OK


@pytest.mark.parametrize("kind", [HELLO, REFUSE])
def test_what_a_later_release_adds_to_the_handshake_is_ignored(kind: int) -> None:
    assert check_frame(resealed(bytearray(valid(kind) + b"\1\2\3")))[0] == OK
    assert check_frame(resealed(bytearray(valid(kind)[:-1])))[0] == LENGTH


@pytest.mark.parametrize(
    ("address", "code"),
    [(b"", OK), (b"db1:7101", OK), (b"x" * 255, OK), (b"x" * 256, BODY), (b"a\nb:7", BODY), (b"a\0b:7", BODY)],
)
def test_the_address_in_a_hello_is_one_line_of_text(address: bytes, code: int) -> None:
    assert check_frame(frames.frame(HELLO, 2, address=address))[0] == code


@pytest.mark.parametrize(("size", "code"), [(5, OK), (4, OK), (6, BODY), (0xFFFFFFFF, BODY)])
def test_the_text_of_a_refusal_lies_within_it(size: int, code: int) -> None:
    assert check_frame(frames.frame(REFUSE, 2, data=b"words", reason=1, size=size))[0] == code


@pytest.mark.parametrize(("reason", "code"), [(0, BODY), (1, OK), (2, OK), (3, BODY)])
def test_a_refusal_must_have_a_known_reason(reason: int, code: int) -> None:
    assert check_frame(frames.frame(FORWARD_REFUSED, 2, data=bytes(8), count=1, reason=reason))[0] == code


@pytest.mark.parametrize(
    ("total", "offset", "size", "code"),
    [
        (4097, 0, 1, OK),
        (4096, 0, 1, BODY),  # a frame of that size travels whole
        (131_073, 131_072, 1, OK),
        (131_073, 131_073, 1, BODY),
        (131_073, 131_072, 2, BODY),
        (131_073, 0xFFFFFFFF, 2, BODY),
        (0xFFFFFFFF, 0xFFFFFFFE, 1, OK),
        (131_073, 0, 0, BODY),
    ],
)
def test_a_piece_must_lie_within_a_large_frame(total: int, offset: int, size: int, code: int) -> None:
    assert check_frame(frames.frame(PIECE, 2, data=bytes(size), transfer=1, total=total, offset=offset))[0] == code


def test_a_piece_must_name_a_lane() -> None:
    codes = [check_frame(frames.frame(PIECE, 2, data=b"x", lane=lane, total=5000))[0] for lane in (1, 2, 0xFFFFFFFF)]
    assert codes == [OK, BODY, BODY]


def accept(data: bytes, count: int, kind: int = 1) -> int:
    return check_frame(frames.frame(ACCEPT, 2, data=data, value=(count, kind)))[0]


def test_values_with_a_wrong_structure_are_refused() -> None:
    one = frames.chunk(2, 1, [b"abc"])
    assert accept(one, 1) == OK
    assert accept(one, 2) == BODY, "the count does not match the values"
    assert accept(b"", 0) == BODY, "a batch without values"
    assert accept(one, 1, kind=7) == BODY, "an unknown kind"
    assert accept(one, 0, kind=0) == BODY, "a no-op with bytes"
    assert accept(one[:-1], 1) == BODY
    assert accept(one + b"\0", 1) == BODY
    assert accept(frames.CHUNK.pack(0, 0, 2, 1, 1, 0, 0), 0) == BODY, "a chunk without values"
    assert accept(frames.CHUNK.pack(7, 1, 2, 1, 1, 0, 0) + struct.pack("<I", 4) + b"abc", 1) == BODY, "entry too long"
    assert accept(frames.CHUNK.pack(0xFFFFFFF0, 1, 2, 1, 1, 0, 0) + struct.pack("<I", 3) + b"abc", 1) == BODY
    assert accept(frames.CHUNK.pack(7, 0xFFFFFFFF, 2, 1, 1, 0, 0) + struct.pack("<I", 3) + b"abc", 1) == BODY


# ---- tables of members ----


def changed(data: bytes) -> int:
    """Checks a membership change in each frame that can hold one. Returns the result, which must be equal for all."""
    value = VALUE.pack(len(data), 0, CHANGE, 0) + data
    codes = {
        check_frame(frames.frame(ACCEPT, 2, data=data, value=(0, CHANGE)))[0],
        check_frame(frames.frame(PROMISE_VALUE, 2, data=data, value=(0, CHANGE)))[0],
        check_frame(frames.frame(LEARNED, 2, chosen=1, count=1, data=value))[0],
    }
    assert len(codes) == 1
    return codes.pop()


def welcomed(rows: list[bytes], **head: int) -> int:
    """Checks a membership in each frame that can hold one. Returns the result, which must be equal for all."""
    codes = {check_frame(told(membership(rows, **head), kind))[0] for kind in (WELCOME, MEMBERS)}
    assert len(codes) == 1
    return codes.pop()


def test_valid_member_tables_are_accepted() -> None:
    for rows in (TABLE, [row(1)], [VACATED, VACATED, row(1)], [row(node) for node in range(1, 32)]):
        assert changed(table(rows)) == OK
        assert welcomed(rows) == OK
    full = [row(node, address=b"y" * 255) for node in range(1, 32)]
    assert changed(table(full, 0xFFFFFFFF)) == OK
    assert welcomed(full) == OK
    assert len(membership(full)) == 9201, "the largest possible membership: MEMBERSHIP_MAX_BYTES"


@pytest.mark.parametrize(
    "rows",
    [
        pytest.param([], id="no members"),
        pytest.param([row(node) for node in range(1, 33)], id="more than 31"),
        pytest.param([row(1), row(2, address=b"x" * 256)], id="an address of 256 bytes"),
        pytest.param([row(1), row(2, address=b"host:1")[:-1]], id="an address longer than the rest of the table"),
        pytest.param([ROW.pack(1, 0, 7, 11, 0, 0, 200), row(2)], id="an address that reaches into the next row"),
        pytest.param([ROW.pack(1, 0, 7, 11, 0, 0, 0xFFFFFFFF)], id="an address longer than all memory"),
        pytest.param([row(1), row(2), row(1, OBSERVER)], id="a node twice"),
        pytest.param([row(1), row(2, 4)], id="an unknown role"),
        pytest.param([row(1), row(2, 0xFFFFFFFF)], id="a very large role number"),
        pytest.param([row(2, LEARNER), row(3, OBSERVER), row(4, LEAVING)], id="no voter"),
        pytest.param([VACATED, VACATED], id="only empty places"),
        pytest.param([row(1), row(0, OBSERVER, (0, 0))], id="an empty place with a role"),
        pytest.param([row(1), row(0, inc=(1, 0))], id="an empty place with the high half of an incarnation"),
        pytest.param([row(1), row(0, inc=(0, 1))], id="an empty place with the low half of an incarnation"),
        pytest.param([row(1), ROW.pack(0, 0, 0, 0, 9, 0, 0)], id="an empty place with a vote"),
        pytest.param([row(1), ROW.pack(0, 0, 0, 0, 0, 1, 0)], id="an empty place that replaces a node"),
        pytest.param([row(1), ROW.pack(0, 0, 0, 0, 0, 0, 1) + b"x"], id="an empty place with an address"),
        pytest.param([row(1), row(2) + b"\0"], id="bytes after the table"),
        pytest.param([row(1), row(2)[:-1]], id="less than a row"),
        pytest.param([row(1), row(2, address=b"host name:1")], id="a blank in an address"),
        pytest.param([row(1), row(2, address=b"host\0:1")], id="a NUL in an address"),
        pytest.param([row(1), row(2, address=b"h\x7f:1")], id="an address that is not printable"),
        pytest.param([row(1), row(2, address="hóst:1".encode())], id="an address that is not ASCII"),
    ],
)
def test_invalid_member_tables_are_refused(rows: list[bytes]) -> None:
    assert changed(table(rows)) == BODY
    assert welcomed(rows, before=0) == BODY


@pytest.mark.parametrize("count", [0, 1, 3, 32, 0xFFFFFFFF])
def test_a_member_table_with_a_wrong_count_is_refused(count: int) -> None:
    assert changed(struct.pack("<II", 0, count) + row(1) + row(2)) == BODY
    data = bytearray(membership([row(1), row(2)], before=0))
    data[4:8] = struct.pack("<I", count)
    assert check_frame(told(bytes(data)))[0] == BODY


@pytest.mark.parametrize("size", [0, 1, 7, 8])
def test_a_change_without_a_table_is_refused(size: int) -> None:
    assert changed(bytes(size)) == BODY


@pytest.mark.parametrize("size", [0, MEMBERSHIP_HEAD.size - 1, MEMBERSHIP_HEAD.size])
def test_a_welcome_without_a_table_is_refused(size: int) -> None:
    assert check_frame(told(bytes(size)))[0] == BODY


def test_a_membership_change_holds_no_user_values() -> None:
    assert check_frame(frames.frame(ACCEPT, 2, data=table([row(1)]), value=(1, CHANGE)))[0] == BODY


@pytest.mark.parametrize(
    ("head", "code"),
    [
        ({"before": 0b11}, OK),
        ({"before": 0b100}, BODY),  # a vote of a place that does not exist
        ({"before": 1 << 31}, BODY),
        ({"lease": 60 * 10**9}, OK),
        ({"lease": 60 * 10**9 + 1}, BODY),
    ],
)
def test_the_header_of_a_membership_is_checked(head: dict[str, int], code: int) -> None:
    assert welcomed([row(1), row(2)], **head) == code


@given(st.binary(max_size=300), st.sampled_from(KINDS), st.booleans())
def test_random_bodies_never_crash_a_core(body: bytes, kind: int, seal: bool) -> None:
    """A core must survive every frame that the check accepts."""
    raw = bytearray(valid(kind)[:64] + body)
    frame = resealed(raw) if seal else bytes(raw)
    code, need = check_frame(frame)
    if code == OK and need == len(frame):
        core = Core(1, frames.members(3))
        core.start(0)
        core.receive(1, frame)
        core.tick(10**9)
    else:
        assert code != OK or need < len(frame)


@given(st.data())
def test_a_mutated_frame_never_crashes_a_core(data: st.DataObject) -> None:
    raw = bytearray(valid(data.draw(st.sampled_from(KINDS))))
    for _ in range(data.draw(st.integers(1, 8))):
        raw[data.draw(st.integers(12, len(raw) - 1))] = data.draw(st.integers(0, 255))
    frame = resealed(raw)
    if check_frame(frame)[0] == OK:
        core = Core(1, frames.members(3))
        core.start(0)
        core.receive(1, frame)
        core.durable(2, core.state()["logged"])
        core.pump(3)
        core.tick(10**9)


@given(st.binary(max_size=200), st.integers(0, 0xFFFFFFFF))
def test_the_checksum_is_crc32c(data: bytes, before: int) -> None:
    assert checksum(data, before) == google_crc32c.extend(before, data)


GUARDED = """
import ctypes, mmap, sys
sys.path.append("tests")
from model_checking._bare_core import check_frame
page = mmap.PAGESIZE
area = mmap.mmap(-1, 5 * page)
start = ctypes.addressof(ctypes.c_char.from_buffer(area))
assert ctypes.CDLL(None).mprotect(ctypes.c_void_p(start + 4 * page), ctypes.c_size_t(page), 0) == 0
for line in sys.stdin:
    frame = bytes.fromhex(line)
    view = memoryview(area)[4 * page - len(frame) : 4 * page]
    view[:] = frame
    print(check_frame(view)[0])
"""


def test_no_bytes_after_a_member_table_are_read() -> None:
    """The frame ends at the end of the accessible memory. Reading on would kill the process."""
    bad = [
        [ROW.pack(1, 0, 7, 11, 0, 0, 1)],
        [row(1), ROW.pack(2, 0, 7, 11, 0, 0, 255)],
        [row(1), row(2, address=b"x" * 255)[:-1]],
        [row(1), row(2)[:-1]],
        [row(1), row(2)[:1]],
    ]
    sent = [told(membership(TABLE)), frames.frame(ACCEPT, 2, data=table(TABLE), value=(0, CHANGE))]
    for rows in bad:
        sent += [told(membership(rows, before=0)), frames.frame(ACCEPT, 2, data=table(rows), value=(0, CHANGE))]
    short = struct.pack("<II", 0, 31)  # more rows than the frame holds
    sent += [told(bytes(4) + short[4:] + bytes(48)), frames.frame(ACCEPT, 2, data=short, value=(0, CHANGE))]
    sent += [frames.frame(ACCEPT, 2, data=bytes(size), value=(0, CHANGE)) for size in range(8)]
    sent += [told(membership([row(1)])[:size]) for size in range(MEMBERSHIP_HEAD.size)]
    done = subprocess.run(
        [sys.executable, "-c", GUARDED],
        input="\n".join(frame.hex() for frame in sent),
        text=True,
        capture_output=True,
        cwd=TOP,
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert [int(line) for line in done.stdout.split()] == [OK, OK] + [BODY] * (len(sent) - 2)


# ---- the code that reads a member table must survive every table that the check accepts ----

numbers = st.one_of(st.integers(0, 40), st.sampled_from([0xFF, 0x100, 0xFFFF, 0x7FFFFFFF, 0x80000000, 0xFFFFFFFF]))


@st.composite
def tables(draw: st.DrawFn) -> list[bytes]:
    """Rows that may be valid or nearly valid."""
    rows = []
    for _ in range(draw(st.integers(0, 34))):
        node, role, since, instead = draw(numbers), draw(st.integers(0, 4)), draw(numbers), draw(st.integers(0, 4))
        inc = draw(st.sampled_from([(0, 0), frames.incarnation(node), frames.OTHER_INCARNATION]))
        address = draw(st.one_of(st.just(b""), st.binary(max_size=300), st.just(b"host:1")))
        rows.append(
            VACATED
            if draw(st.booleans()) and node > 4
            else row(node, role, inc, since=since, instead=instead, address=address)
        )
    return rows


def mangled(draw: st.DrawFn, data: bytes) -> bytes:
    """The data with some bytes changed, removed or added."""
    raw = bytearray(data)
    for _ in range(draw(st.integers(0, 3))):
        if raw:
            raw[draw(st.integers(0, len(raw) - 1))] = draw(st.integers(0, 255))
    cut = draw(st.one_of(st.just(0), st.integers(0, len(raw))))
    return bytes(raw[: len(raw) - cut]) + draw(st.one_of(st.just(b""), st.binary(max_size=50)))


@st.composite
def change_values(draw: st.DrawFn) -> bytes:
    rows = draw(st.one_of(tables(), st.just(TABLE), st.just([row(1), row(2), row(3)])))
    return mangled(draw, table(rows, draw(st.one_of(st.just(0), numbers))))


@st.composite
def memberships(draw: st.DrawFn) -> bytes:
    rows = draw(st.one_of(tables(), st.just(TABLE), st.just([row(1), row(2, inc=(5, 5)), row(3)])))
    head = {
        name: draw(numbers)
        for name in ("version", "leadership", "leader_as_of", "lease", "in_force", "as_of", "leader")
    }
    return mangled(draw, membership(rows, **head, before=draw(st.one_of(st.integers(0, 31), numbers))))


@pytest.mark.long
@given(st.lists(change_values(), min_size=1, max_size=3))
def test_a_core_survives_any_chosen_member_table(values: list[bytes]) -> None:
    core = Core(1, frames.members(3))
    core.start(0)
    for data in values:
        chosen = core.state()["chosen"]
        noops = VALUE.pack(0, 0, 0, 0) * 70  # until the change is in force, and some more
        learned = frames.frame(
            LEARNED,
            2,
            chosen=chosen + 71,
            first=chosen,
            count=71,
            data=VALUE.pack(len(data), 0, CHANGE, 0) + data + noops,
        )
        if check_frame(learned)[0] != OK:
            assert changed(data) == BODY
            continue
        core.receive(1, learned)
        core.pump(2)
        core.tick(core.deadline())
        state = core.state()
        assert any(m[0] and role == 0 for m, role in zip(state["members"], state["roles"], strict=True)), (
            "at least one member votes"
        )
        assert check_frame(told(core.membership()))[0] == OK, "the membership can be sent to other nodes"
        if 1 in [m[0] for m in state["members"]]:
            again = Core(1, core.membership(), incarnation=frames.incarnation(1))
            assert again.state()["members"] == state["members"]


@pytest.mark.long
@given(memberships(), st.sampled_from([WELCOME, MEMBERS]))
def test_a_joining_node_survives_any_membership_it_receives(data: bytes, kind: int) -> None:
    core = BootstrapCore(2, [1, 2], (7, 7), (3, 4))
    core.start(0)
    hello = frames.frame(
        HELLO, 1, cluster_token=6, token_hi=5, token_lo=6, to=2, restart_count=1, state=2, config=1, oldest=1, newest=1
    )
    core.receive(1, hello)
    frame = told(data, kind)
    if check_frame(frame)[0] != OK:
        return
    _, effects = core.receive(2, frame)
    core.durable(3, 2)
    core.tick(10**9)
    for effect in effects:
        if effect[0] == "log" and effect[2] == 3:
            again = BootstrapCore(2, [1, 2], (7, 7), (8, 9))
            assert again.restore(3, effect[3]), "the node can read the records that it logs"
            assert again.state()[1:3] == core.state()[1:3]
            if effect[3][20:24] == bytes(4):  # otherwise it has version 0, and is logged like the first members
                replica = Core(2, effect[3][24:], incarnation=(7, 7))
                replica.start(4)
                replica.tick(replica.deadline())


@given(memberships())
def test_a_core_survives_any_membership_at_the_start_of_its_log(data: bytes) -> None:
    base = frames.BALLOT.pack(1, *frames.incarnation(2), 2, 0) + struct.pack("<II", 77, 1) + data
    core = Core(1, frames.members(3))
    taken = core.restore_base(100, base)
    version, _, leadership, _, _, in_force, as_of, *_ = MEMBERSHIP_HEAD.unpack_from(data.ljust(56, b"\0"))
    if version > 1 << 31 or max(leadership, in_force, as_of) > 1 << 56:
        return  # other nodes refuse this membership (rule 32)
    assert not (taken and check_frame(told(data))[0] != OK), "the check is the same as for frames of other nodes"
    if taken:
        core.start(0)
        core.tick(core.deadline())
        assert check_frame(told(core.membership()))[0] == OK


@given(st.binary(max_size=400), st.booleans())
def test_random_member_tables_are_refused(data: bytes, welcome: bool) -> None:
    if welcome:
        assert check_frame(told(data))[0] == BODY
    else:
        assert changed(data) == BODY
