"""Recovery from a simulated disk: every crash point, torn write and flipped byte, and each row of the table in
_recovery.pyx."""

import itertools
import struct
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

import google_crc32c
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from log_layout import Layout
from paxos.native.log._recovery import RecoveredLog, recover

BLOCK = 4096
SIZE = 65536
INCARNATION = (0xFEEDFACE12345678, 0x0123456789ABCDEF)
IDENTITY, BOOTSTRAP, BOOTSTRAPPED, PROMISE, ACCEPT, LEARN, WATERMARK = range(2, 9)
Entry = tuple[int, int, int, bytes]  # type, group, instance, body
Files = dict[int, bytes]


@dataclass(frozen=True)
class Op:
    """One disk operation: begin a segment (atomic, because it is renamed when its header is durable), or write."""

    segment: int
    offset: int
    data: bytes
    records: tuple[Entry, ...] = ()


def put(files: Files, segment: int, offset: int, data: bytes) -> Files:
    old = files[segment]
    return {**files, segment: old[:offset] + data + old[offset + len(data) :]}


@dataclass
class Writer:
    """A log on a simulated disk. It does the same as _segments, in the same order, and records every step."""

    log: Layout = field(default_factory=lambda: Layout(SIZE, node=1, incarnation=INCARNATION))
    spare: bytes = bytes(SIZE)
    ops: list[Op] = field(default_factory=list)
    pending: list[Entry] = field(default_factory=list)

    def begin(self) -> Writer:
        self.ops.append(Op(1, 0, self.log.header(1)))
        return self.identify(1)

    def identify(self, restart_count: int) -> Writer:
        return self.write((IDENTITY, 0, 0, struct.pack("<QQII", *INCARNATION, 1, restart_count)))

    def write(self, *entries: Entry, empty: bool = False) -> Writer:
        for entry in entries:
            if not self.log.fits(len(entry[3])):
                self.rotate()
            self.log.append(*entry)
            self.pending.append(entry)
        self._close(empty=empty)
        return self

    def _close(self, end: bool = False, empty: bool = False, before: Op | None = None) -> None:
        position, data = self.log.close_write(end=end, empty=empty)
        if end:
            self.ops.append(Op(self.log.position[0] + 1, 0, self.log.header(self.log.position[0] + 1)))
        self.ops.append(Op(position // SIZE, position % SIZE, data, tuple(self.pending)))
        self.pending.clear()
        self.log.written()

    def rotate(self) -> Writer:
        self._close(end=True)
        self.log.next_segment()
        return self

    def run(self, files: Files, count: int | None = None) -> Files:
        for op in self.ops[:count]:
            files = self.step(files, op, op.data)
        return files

    def step(self, files: Files, op: Op, data: bytes) -> Files:
        if op.segment not in files:
            files = {**files, op.segment: self.spare}
        return put(files, op.segment, op.offset, data)

    def entries(self, count: int | None = None) -> list[Entry]:
        return [entry for op in self.ops[:count] for entry in op.records]


def recover_files(files: Files) -> RecoveredLog:
    return recover(list(files.items()))


def entries(found: RecoveredLog) -> list[Entry]:
    return [record[1:] for record in found.records]


def repair(files: Files, found: RecoveredLog) -> tuple[Files, Writer]:
    """Repairs the log as a start does: drops, erases, writes again, and continues under the next restart count."""
    for number in found.drop:
        files = {n: data for n, data in files.items() if n != number}
    for segment, offset, length in found.erase:
        files = put(files, segment, offset, bytes(length))
    for segment, offset, length in found.rewrite:
        assert offset % BLOCK == 0 == length % BLOCK
        files = put(files, segment, offset, files[segment][offset : offset + length])
    assert found.cut is not None
    log = Layout(SIZE, node=1, incarnation=INCARNATION)
    log.resume(*found.cut, found.previous, found.restart_count + 1, min(files))
    writer = Writer(log)
    return files, writer.identify(found.restart_count + 1)


def all_types() -> list[Entry]:
    return [
        (BOOTSTRAP, 0, 0, bytes(range(96))),
        (BOOTSTRAPPED, 0, 0, b""),
        (PROMISE, 1, 0, b"\x07" * 32),
        (ACCEPT, 1, 0, b"\x08" * 64 + b"value" * 99),
        (LEARN, 2, 1, b"\x09" * 32 + b"learnt"),
        (WATERMARK, 1, 2, b"\x0a" * 16),
    ]


def small() -> Writer:
    """All record types, writes of one block and of several, and a sealed end."""
    kinds = all_types()
    writer = Writer().begin().write(*kinds[:3]).write(kinds[3], (ACCEPT, 1, 1, b"\x5a" * 6000), kinds[4])
    return writer.write(kinds[5]).write(empty=True)


def two_segments(fill: int = 9000) -> Writer:
    writer = Writer().begin()
    for i in range(14):
        writer.write((ACCEPT, 0, i, bytes([65 + i]) * (fill if i % 3 == 0 else 100)))
    assert writer.log.position[0] == 2
    return writer


def torn(old: bytes, new: bytes) -> Iterator[bytes]:
    """The states of a torn write that are tested: prefixes, suffixes, one lost unit, and one unit that arrived."""
    for unit in (512, BLOCK):
        n = len(new) // unit
        masks: set[tuple[bool, ...]] = set()
        for i in range(n + 1):
            masks.add(tuple(j < i for j in range(n)))
            masks.add(tuple(j >= i for j in range(n)))
        for i in range(n):
            masks.add(tuple(j != i for j in range(n)))
            masks.add(tuple(j == i for j in range(n)))
        for mask in masks:
            yield b"".join((new if kept else old)[i * unit : (i + 1) * unit] for i, kept in enumerate(mask))


def recycled() -> bytes:
    """A recycled segment. It still holds the records and the header of its former number."""
    writer = Writer(Layout(SIZE, node=1, incarnation=INCARNATION, restart_count=9))
    writer.log.resume(77, BLOCK, 5, 9, 77)
    for i in range(30):
        if writer.log.fits(3000):
            writer.write((ACCEPT, 0, 1000 + i, b"old" * 900))
    return put(writer.run({77: bytes(SIZE)}), 77, 0, writer.log.header(77))[77]


@pytest.mark.parametrize("spare", [bytes(SIZE), recycled()], ids=["zeroed", "recycled"])
@pytest.mark.parametrize("make", [small, two_segments])
def test_every_crash_and_torn_write_keeps_all_complete_writes(make: Callable[[], Writer], spare: bytes) -> None:
    writer = make()
    writer.spare = spare
    cases = 0
    for count, op in enumerate(writer.ops):
        before = writer.run({}, count)
        if op.offset == 0:
            states = [before]
        else:
            old = before[op.segment][op.offset : op.offset + len(op.data)]
            states = [writer.step(before, op, data) for data in torn(old, op.data)]
        whole = writer.step(before, op, op.data)
        for files in states:
            found = recover_files(files)
            if not files:
                assert found.outcome == "empty"
                continue
            expected = writer.entries(count + 1 if files == whole else count)
            assert found.outcome in ("good", "torn"), (count, found.outcome, found.where, found.why)
            assert entries(found) == expected
            fixed, after = repair(files, found)
            again = recover_files(after.run(fixed))
            assert again.outcome == "good", (count, again.why)
            assert entries(again) == expected + after.entries()
            assert again.restart_count == found.restart_count + 1
            cases += 1
    assert cases > 150


def test_records_that_were_cut_stay_lost_after_a_second_crash() -> None:
    """The first write after a cut is torn as well. It begins where the cut write began, and is long enough to reach its
    blocks."""
    first = Writer().begin().write((ACCEPT, 0, 0, b"kept"))
    base = first.run({})
    first.write(*[(ACCEPT, 0, 1 + i, b"lost" * 600) for i in range(6)])
    op = first.ops[-1]
    old = base[op.segment][op.offset : op.offset + len(op.data)]
    cases = 0
    for data in torn(old, op.data):
        if data == op.data:
            continue
        files, writer = repair(first.step(base, op, data), recover_files(first.step(base, op, data)))
        files = writer.run(files)
        writer.write(*[(ACCEPT, 0, 1 + i, b"next" * 600) for i in range(6)])
        last = writer.ops[-1]
        was = files[last.segment][last.offset : last.offset + len(last.data)]
        for again in itertools.islice(torn(was, last.data), 0, None, 7):
            found = recover_files(writer.step(files, last, again))
            assert found.outcome in ("good", "torn")
            kept = writer.entries(-1 if again != last.data else None)
            assert entries(found) == first.entries(-1) + kept
            cases += 1
    assert cases > 300


def test_every_flipped_byte_is_corruption_or_cuts_the_last_write() -> None:
    """A flipped byte is corruption. In the last write, which nothing seals, it cuts that write. After the last write it is
    erased."""
    writer = small()
    good = writer.run({})
    all_entries = writer.entries()
    assert entries(recover_files(good)) == all_entries
    last = writer.ops[-1]
    data = bytearray(good[1])
    end = last.offset + len(last.data)
    seen = {"corrupt": 0, "cut": 0, "erased": 0}
    for at in range(SIZE):
        for flip in (0xFF, 1 << at % 8) if at < end else (0x10,):
            data[at] ^= flip
            found = recover([(1, data)])
            if at < last.offset:
                assert found.outcome == "corrupt", at
                seen["corrupt"] += 1
            else:
                assert found.outcome == "torn", at
                assert found.cut == (1, last.offset if at < end else end)
                assert any(offset <= at < offset + length for _, offset, length in found.erase)
                assert entries(found) == all_entries  # the seal holds no record
                seen["cut" if at < end else "erased"] += 1
            del found
            data[at] ^= flip
    assert all(seen.values())


def test_a_flipped_byte_in_an_unsealed_last_write_cuts_it() -> None:
    writer = Writer().begin().write(*all_types()).write(*all_types())
    good = writer.run({})
    last = writer.ops[-1]
    data = bytearray(good[1])
    for at in range(BLOCK, last.offset + len(last.data)):
        data[at] ^= 0x40
        found = recover([(1, data)])
        if at < last.offset:
            assert found.outcome == "corrupt", at
        else:
            assert found.outcome == "torn", at
            assert entries(found) == writer.entries(-1)
        del found
        data[at] ^= 0x40


def test_a_flipped_byte_in_either_of_two_segments_is_corruption() -> None:
    writer = two_segments(3000)
    good = writer.run({})
    last = writer.ops[-1]
    files = {number: bytearray(data) for number, data in good.items()}
    ended = next(op for op in reversed(writer.ops) if op.segment == 1 and op.offset)
    for number, at in itertools.chain(
        ((1, i) for i in range(0, ended.offset + len(ended.data), 3)), ((2, i) for i in range(0, last.offset, 3))
    ):
        files[number][at] ^= 0x81
        found = recover(list(files.items()))
        assert found.outcome == "corrupt", (number, at)
        del found
        files[number][at] ^= 0x81


# ---- the table, row by row ----


def header_of_version(header: bytes, version: int) -> bytes:
    changed = header[:8] + struct.pack("<I", version) + header[12:]
    return changed[:4] + struct.pack("<I", google_crc32c.value(changed[8:])) + changed[8:]


def reseal(data: bytes, number: int) -> bytes:
    """The record with a correct crc."""
    seed = google_crc32c.value(struct.pack("<QQQ", *INCARNATION, number))
    size = struct.unpack_from("<I", data, 8)[0]
    return struct.pack("<I", google_crc32c.extend(seed, data[4 : 32 + size])) + data[4:]


def test_row_1_no_segment_is_a_new_log() -> None:
    found = recover([])
    assert (found.outcome, found.row, found.restart_count, found.records) == ("empty", 1, 0, [])


@pytest.mark.parametrize("number", [1, 2])
def test_row_2_a_bad_header_of_a_used_segment_is_corruption(number: int) -> None:
    found = recover_files(put(two_segments().run({}), number, 20, b"\xff"))
    assert (found.outcome, found.row, found.where) == ("corrupt", 2, (number, 0))


def test_row_2_a_lost_header_of_an_unwritten_segment_is_corruption() -> None:
    writer = Writer().begin().rotate()
    assert recover_files(writer.run({})).outcome == "good"
    found = recover_files(put(writer.run({}), 2, 0, bytes(BLOCK)))
    assert (found.row, found.where) == (2, (2, 0))


@pytest.mark.parametrize("data", [b"", bytes(100), bytes(SIZE), b"\xff" * SIZE])
def test_row_2_a_first_segment_without_a_header_is_corruption(data: bytes) -> None:
    assert recover_files({1: data}).row == 2


def test_row_3_a_segment_of_a_later_version_is_unsupported() -> None:
    files = small().run({})
    found = recover_files(put(files, 1, 0, header_of_version(files[1][:BLOCK], 13)))
    assert (found.outcome, found.row) == ("unsupported", 3)
    assert "version 13" in found.why


@pytest.mark.parametrize(("at", "value"), [(12, 2), (13, 12), (13, 0), (13, 255)])
def test_row_3_a_record_of_a_later_version_or_type_is_unsupported(at: int, value: int) -> None:
    writer = Writer().begin().write((WATERMARK, 0, 0, b"x" * 16))
    files = writer.run({})
    place = writer.ops[-1].offset + 56
    record = bytearray(files[1][place : place + 48])
    record[at] = value
    found = recover_files(put(files, 1, place, reseal(bytes(record), 1)))
    assert (found.outcome, found.row) == ("unsupported", 3)


def test_row_3_a_write_of_a_later_version_is_unsupported() -> None:
    writer = Writer().begin().write((WATERMARK, 0, 0, b"x" * 16))
    files = writer.run({})
    place = writer.ops[-1].offset
    head = bytearray(files[1][place : place + 56])
    head[12] = 2
    assert recover_files(put(files, 1, place, reseal(bytes(head), 1))).outcome == "unsupported"


def three_segments() -> Files:
    return Writer().begin().rotate().write((ACCEPT, 0, 1, b"a")).rotate().write((ACCEPT, 0, 2, b"b")).run({})


def test_row_4_a_missing_middle_segment_is_corruption() -> None:
    files = three_segments()
    del files[2]
    found = recover_files(files)
    assert (found.outcome, found.row, found.where) == ("corrupt", 4, (2, 0))


def test_row_5_a_missing_oldest_segment_is_corruption_unless_it_was_recycled() -> None:
    files = three_segments()
    del files[1]
    assert (recover_files(files).row, recover_files(files).where) == (5, (1, 0))
    writer = Writer().begin().rotate().write((ACCEPT, 0, 1, b"a")).rotate()
    writer.log.oldest = 2
    files = writer.write(empty=True).run({})
    assert recover_files(files).outcome == "good"
    del files[1]
    found = recover_files(files)
    assert found.outcome == "good"
    assert entries(found) == [(ACCEPT, 0, 1, b"a")]
    del files[2]
    assert recover_files(files).row == 5


def test_row_6_segments_of_different_logs_are_corruption() -> None:
    files = three_segments()
    other = Layout(SIZE, node=1, incarnation=(1, 1))
    assert recover_files(put(files, 2, 0, other.header(2))).row == 6
    assert recover_files(put(files, 2, 0, Layout(SIZE, node=2, incarnation=INCARNATION).header(2))).row == 6
    assert recover_files(put(files, 2, 0, files[3][:BLOCK])).row == 6
    assert recover_files({**files, 3: files[3][:-BLOCK]}).row == 6
    assert recover_files({**files, 3: files[3] + bytes(BLOCK)}).row == 6
    other_log = Writer().begin().write((ACCEPT, 0, 9, b"z")).rotate().run({})
    assert recover_files({1: files[1], 2: other_log[2]}).row == 6


def test_row_7_a_missing_newest_segment_is_corruption() -> None:
    files = three_segments()
    del files[3]
    found = recover_files(files)
    assert (found.outcome, found.row, found.where) == ("corrupt", 7, (3, 0))
    del files[2]
    assert (recover_files(files).row, recover_files(files).where) == (7, (2, 0))


def test_row_8_a_bad_place_below_the_durable_end_is_corruption() -> None:
    """Rule 13: such a record was durable once, so this is no torn write."""
    writer = small()
    files = writer.run({})
    op = writer.ops[2]
    found = recover_files(put(files, 1, op.offset, bytes(len(op.data))))
    assert (found.outcome, found.row, found.where) == ("corrupt", 8, (1, op.offset))
    assert found.why.endswith(f"durable up to segment 1, offset {writer.ops[-1].offset}")
    files = two_segments().run({})
    assert recover_files(put(files, 1, BLOCK, bytes(SIZE - BLOCK))).row == 8


def test_row_8_a_torn_write_can_prove_earlier_ones_durable() -> None:
    writer = Writer().begin().write((ACCEPT, 0, 0, b"a")).write((ACCEPT, 0, 1, b"b" * 9000))
    files = writer.run({})
    files = put(files, 1, writer.ops[-1].offset + BLOCK, bytes(BLOCK))
    assert recover_files(files).outcome == "torn"
    assert recover_files(put(files, 1, writer.ops[-2].offset + 60, b"\xff")).row == 8


@pytest.mark.parametrize("field_at", [32, 40, 44, 48, 8, 16])
def test_row_9_a_write_with_impossible_fields_is_corruption(field_at: int) -> None:
    writer = Writer().begin().write((ACCEPT, 0, 0, b"a"))
    files = writer.run({})
    place = writer.ops[-1].offset
    head = bytearray(files[1][place : place + 56])
    head[field_at : field_at + 4] = {8: b"\x10\0\0\0", 40: b"\0\0\0\0"}.get(field_at, b"\xff\xff\xff\x7f")
    found = recover_files(put(files, 1, place, reseal(bytes(head), 1)))
    assert (found.outcome, found.row) == ("corrupt", 9)


def test_row_9_an_identity_of_another_node_is_corruption() -> None:
    writer = Writer().begin()
    writer.write((IDENTITY, 0, 0, struct.pack("<QQII", *INCARNATION, 2, 1)))
    assert recover_files(writer.run({})).row == 9


def test_rows_10_and_11_bytes_after_the_last_write_are_erased() -> None:
    writer = small()
    files = writer.run({})
    found = recover_files(files)
    assert (found.outcome, found.row, found.erase) == ("good", 10, [])
    assert found.cut is not None
    found = recover_files(put(files, 1, SIZE - 1, b"\x01"))
    assert (found.outcome, found.row, found.erase) == ("torn", 11, [(1, SIZE - BLOCK, BLOCK)])


def test_a_write_that_is_not_proven_durable_is_written_again() -> None:
    writer = Writer().begin().write((ACCEPT, 0, 0, b"a" * 5000))
    last = writer.ops[-1]
    assert recover_files(writer.run({})).rewrite == [(1, last.offset, len(last.data))]
    files = writer.run({})
    writer.write((ACCEPT, 0, 1, b"b" * 9000))
    files = writer.run({})
    torn_write = writer.ops[-1]
    found = recover_files(put(files, 1, torn_write.offset + BLOCK, bytes(BLOCK)))
    assert found.outcome == "torn"
    assert found.rewrite == []  # the torn write says that everything before it was durable
    writer.rotate()
    end = writer.ops[-1]
    found = recover_files(writer.run({}))
    assert found.cut == (2, BLOCK)
    assert found.rewrite == [(1, end.offset, len(end.data))]


def unfinished() -> Writer:
    """Segment 2 has begun, but the write that ends segment 1 has not arrived."""
    return Writer().begin().write((ACCEPT, 0, 0, b"a")).rotate()


@pytest.mark.parametrize("header", ["good", "zero", "torn"])
def test_row_12_an_unfinished_new_segment_is_dropped(header: str) -> None:
    writer = unfinished()
    files = writer.run({}, -1)
    if header != "good":
        files = put(files, 2, 0, bytes(BLOCK) if header == "zero" else b"\xff" * 512)
    found = recover_files(files)
    assert (found.outcome, found.row, found.drop) == ("torn", 12, [2])
    assert entries(found) == writer.entries()
    fixed, after = repair(files, found)
    assert sorted(fixed) == [1]
    after.rotate().write((ACCEPT, 0, 1, b"c"))
    again = recover_files(after.run(fixed))
    assert (again.outcome, entries(again)) == ("good", writer.entries() + after.entries())


def test_row_13_an_impossible_later_segment_is_corruption() -> None:
    writer = unfinished()
    files = writer.run({}, -1)
    longer = Writer().begin().write((ACCEPT, 0, 0, b"a")).write((ACCEPT, 0, 1, b"a")).run({})
    assert recover_files({1: longer[1], 2: files[2]}).row == 13
    assert recover_files({**files, 3: bytes(SIZE)}).outcome == "corrupt"


def test_log_bytes_within_a_value_prove_nothing() -> None:
    """The value in a torn write contains a valid write of this log, at a block boundary. There it proves nothing."""
    later = Writer()
    later.log.resume(1, 13 * BLOCK, 0, 1, 1)
    copied = later.write((ACCEPT, 0, 9, b"z")).ops[-1].data
    writer = small()
    filler = (ACCEPT, 0, 7, b"\x01" * (BLOCK - 56 - 64))
    files = writer.write(filler, (ACCEPT, 0, 8, copied)).run({})
    op = writer.ops[-1]
    assert recover_files(files).outcome == "good"
    assert files[1][op.offset + BLOCK :].startswith(copied)
    hurt = put(files, 1, op.offset, bytes(BLOCK))
    assert recover_files(hurt).outcome == "torn"
    # At the position that it names, it would be a proof.
    assert recover_files(put(hurt, 1, 13 * BLOCK, copied)).row == 8


def test_a_record_of_another_history_is_cut() -> None:
    """The crc of the record is correct, but it names another crc as that of the record before it."""
    writer = Writer().begin().write((WATERMARK, 0, 0, b"x" * 16))
    files = writer.run({})
    place = writer.ops[-1].offset + 56
    changed = bytearray(files[1][place : place + 48])
    changed[4] ^= 1
    found = recover_files(put(files, 1, place, reseal(bytes(changed), 1)))
    assert (found.outcome, entries(found)) == ("torn", writer.entries(-1))


@pytest.mark.parametrize("field_at", [4, 24])
def test_a_write_of_another_history_or_position_is_cut(field_at: int) -> None:
    """There is no other record in the write or after it that could reveal the error."""
    writer = Writer().begin().write(empty=True)
    files = writer.run({})
    place = writer.ops[-1].offset
    changed = bytearray(files[1][place : place + 56])
    changed[field_at] ^= 8
    found = recover_files(put(files, 1, place, reseal(bytes(changed), 1)))
    assert (found.outcome, found.cut) == ("torn", (1, place))


def test_a_recycled_segment_never_shows_its_old_records() -> None:
    old = recycled()
    writer = Writer(spare=old).begin().write((ACCEPT, 0, 1, b"new"))
    found = recover_files(writer.run({}))
    assert (found.outcome, entries(found)) == ("torn", writer.entries())
    assert sum(length for *_, length in found.erase) > SIZE // 2
    assert old[BLOCK:].strip(b"\0") != b""


def test_recovery_returns_identity_and_restart_count() -> None:
    found = recover_files(small().run({}))
    assert (found.incarnation, found.node, found.restart_count, found.segment_size) == (INCARNATION, 1, 1, SIZE)
    files, writer = repair(small().run({}), found)
    assert recover_files(writer.run(files)).restart_count == 2


# ---- arbitrary input ----

BASE = two_segments(3000)
GOOD = BASE.run({})
TRUE = BASE.entries()


@given(st.lists(st.tuples(st.integers(0, 2**64 - 1), st.binary(max_size=6000)), max_size=3))
def test_random_bytes_never_crash_the_recovery(segments: list[tuple[int, bytes]]) -> None:
    found = recover(segments)
    assert found.outcome == ("empty" if not segments else "corrupt")


@settings(max_examples=300, deadline=None)
@given(
    st.lists(
        st.tuples(st.sampled_from([1, 2]), st.integers(0, SIZE - 1), st.binary(min_size=1, max_size=200)), max_size=4
    ),
    st.lists(
        st.tuples(st.sampled_from([1, 2]), st.integers(0, SIZE // BLOCK), st.integers(0, SIZE // BLOCK)), max_size=2
    ),
    st.sampled_from([None, None, None, 1, 2]),
)
@example([], [(2, 0, 14), (2, 0, 15)], 2)
def test_no_corruption_ever_yields_a_changed_record(
    patches: list[tuple[int, int, bytes]], moves: list[tuple[int, int, int]], missing: int | None
) -> None:
    files = dict(GOOD)
    for number, offset, data in patches:
        files = put(files, number, offset, data[: SIZE - offset])
    for number, source, target in moves:
        block = files[number][source * BLOCK : (source + 1) * BLOCK]
        files = put(files, 3 - number, target * BLOCK, block) if target * BLOCK + len(block) <= SIZE else files
    if missing is not None:
        del files[missing]
    found = recover_files(files)
    got = entries(found)
    if found.outcome in ("good", "torn"):
        assert got == TRUE[: len(got)]
        sealed = len(TRUE) - 1  # only the last write, which nothing seals, may be cut
        if missing == 2:
            # If the end of segment 1 is destroyed, too, no byte tells of the later writes. The log then looks like an old
            # copy, which only other nodes can notice (rule 31). Block n of this segment seals n - 1 entries.
            sound = [at for at in range(0, SIZE, BLOCK) if files[1][at : at + BLOCK] == GOOD[1][at : at + BLOCK]]
            sealed = sound[-1] // BLOCK - 1
        assert len(got) >= sealed
    else:
        assert (found.outcome, got) == ("corrupt", [])
        assert found.why


def test_a_segment_whose_positions_do_not_fit_into_64_bits_is_corruption() -> None:
    """Otherwise recovery would look for the last write before the first segment."""
    number = (1 << 64) // SIZE + 1
    log = Layout(SIZE, oldest=number)  # its positions are those of segment 1, as after an overflow
    write = struct.pack("<IIBBH8xQQIIII", 0, 24, 1, 1, 0, log.durable, log.durable, 1, BLOCK, 0, 1)
    crc = google_crc32c.value(struct.pack("<QQQ", *log.incarnation, number) + write)
    found = recover({number: (log.header(number) + struct.pack("<I", crc) + write).ljust(SIZE, b"\0")})
    assert (found.outcome, found.row, found.where) == ("corrupt", 6, (number, 0))
    assert "too high" in found.why
