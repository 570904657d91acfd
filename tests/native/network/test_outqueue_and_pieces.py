"""Rule 22: large frames travel in pieces. Tests the queue of a peer, its flow control, and the check of received pieces."""

import struct
from collections import defaultdict, deque
from collections.abc import Callable, Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import frames
from frames import ACCEPT, FORWARD, HEARTBEAT, HELLO, LEARNED, PIECE
from model_checking._bare_core import check_frame
from model_checking._large_frames import Assembly, SendQueue

WHOLE = 131_072  # the largest frame that is sent whole
MAX_FRAME = 4 << 20
FIRST = 262_144  # memory that a transfer reserves at first
ACCEPT_HEAD = 128
PIECE_HEAD = 80
PIECE_BYTES = 130_992
MS = 1_000_000


def large(number: int, size: int, group: int = 0) -> bytes:
    """An Accept of about this size."""
    value = frames.chunk(2, number + 1, [bytes([number % 251]) * (size - ACCEPT_HEAD - 36)])
    return frames.frame(ACCEPT, 2, data=value, instance=number, value=(1, 1), group=group)


def small(number: int) -> bytes:
    return frames.frame(HEARTBEAT, 2, sent_at=number)


def push(queue: SendQueue, frame: bytes) -> None:
    if frame[13] == ACCEPT:
        queue.push(frame[:ACCEPT_HEAD], frame[ACCEPT_HEAD:])
    else:
        queue.push(frame)


def pieces(frame: bytes, transfer: int = 1, size: int = PIECE_BYTES) -> list[bytes]:
    """The pieces into which a sender cuts the frame."""
    return [piece(frame[at : at + size], transfer, len(frame), at) for at in range(0, len(frame), size)]


def piece(data: bytes, transfer: int, total: int, offset: int, sender: int = 2) -> bytes:
    return frames.frame(PIECE, sender, data=data, transfer=transfer, total=total, offset=offset)


def fetched(number: int, size: int) -> bytes:
    value = frames.chunk(2, 1, [bytes(size)])
    return frames.frame(LEARNED, 2, first=number, count=1, data=frames.VALUE.pack(len(value), 1, 1, 0) + value)


class End:
    """One end of a link. ``got`` has the frames that have arrived, by type."""

    def __init__(self, clock: int = 1000 * MS) -> None:
        self.queue = SendQueue(clock)
        self.stream = b""
        self.lanes = [Assembly(MAX_FRAME), Assembly(MAX_FRAME)]
        self.got: defaultdict[int, list[bytes]] = defaultdict(list)

    def write(self) -> bytes:
        data = b""
        while front := self.queue.front(128):
            self.queue.consume(len(front))
            data += front
        return data

    def read(self, data: bytes) -> None:
        self.stream += data
        while True:
            code, need = check_frame(self.stream, WHOLE)
            if code == 1:
                return
            assert code == 0, "every frame on the wire is whole and small"
            frame, self.stream = self.stream[:need], self.stream[need:]
            if not self.queue.heard(frame) and (
                whole := self.lanes[frame[68]].take(frame) if frame[13] == PIECE else frame
            ):
                self.got[whole[13]].append(whole)


def drain(here: End, there: End) -> None:
    here.read(there.write())
    while data := here.write():
        there.read(data)
        here.read(there.write())


# A frame and its size, or the share of the ready bytes that a system call takes.
steps = st.lists(
    st.tuples(st.sampled_from([large, fetched]), st.integers(200, 3 * WHOLE)) | st.none() | st.floats(0, 1)
)


@settings(max_examples=60, deadline=None)
@given(steps, st.integers(3, 40))
def test_the_frames_of_each_lane_arrive_whole_and_in_order(
    steps: list[tuple[Callable[[int, int], bytes], int] | float | None], parts: int
) -> None:
    here, there = End(), End()
    sent = defaultdict(list)
    for number, step in enumerate(steps):
        if isinstance(step, float):
            front = here.queue.front(parts)
            assert len(front) < 3 * WHOLE + 1000 * len(steps), "a control frame would wait behind too much"
            here.queue.consume(size := int(len(front) * step))
            there.read(front[:size])
            here.read(there.write())
        else:
            push(here.queue, frame := step[0](number, step[1]) if step else small(number))
            sent[frame[13]].append(frame)
    drain(here, there)
    assert (here.queue.waiting, there.stream) == (0, b"")
    assert there.got == sent


def test_control_and_short_frames_of_other_groups_pass_a_full_window() -> None:
    here, there = End(), End()
    push(here.queue, large(0, 1 << 20))
    there.read(data := here.write())
    assert len(data) < 70_000
    others = [large(number, 3000, group=1) for number in range(5)]
    for frame in [large(1, 200), *others, small(1)]:
        push(here.queue, frame)
    there.read(here.write())
    assert there.got == {HEARTBEAT: [small(1)], ACCEPT: others[:2]}


def test_the_peer_knows_of_waiting_data_before_a_frame_overtakes_it() -> None:
    here, there = End(), End()
    push(here.queue, large(0, 20_000))
    push(here.queue, small(1))
    before, _, after = here.write().partition(small(1))
    there.read(before)
    assert there.queue.link["backlog"] == [True, False]
    there.read(after)
    assert there.queue.link["backlog"] == [False, False]


def test_the_queue_copies_no_values_and_takes_no_large_frame_twice() -> None:
    here, frame = End(), large(7, 1 << 20)
    queue, head = here.queue, frame[:ACCEPT_HEAD]
    push(queue, frame)
    assert queue.memory < 1000
    queue.push_again(
        frames.frame(ACCEPT, 2, data=frame[ACCEPT_HEAD:], instance=7, value=(1, 1), chosen=5)[:ACCEPT_HEAD]
    )
    assert queue.waiting == len(frame), "only its news of chosen instances is newer"
    for other in (large(8, 1 << 20), large(7, 1 << 20, group=1), head[:13] + bytes([FORWARD]) + head[14:]):
        queue.push_again(other[:ACCEPT_HEAD])
    assert queue.waiting == 4 * len(frame)


def test_a_receipt_from_an_earlier_connection_opens_no_window() -> None:
    here, there = End(), End()
    push(here.queue, large(0, 1 << 20))
    there.read(here.write())
    here.queue.now += MS
    here.queue.reconnect()
    assert here.queue.waiting == 0
    push(here.queue, large(0, 1 << 20))
    here.write()
    here.read(there.write())
    assert here.queue.link["in_flight"] == 65_536


# ---- flow control ----


class Path:
    """Two ends with different clocks, and a router that queues any number of bytes. Times are in ms."""

    def __init__(self, round_trip: int, bytes_per_ms: int) -> None:
        self.ends = End(), End(clock=10**15)
        self.round_trip, self.rate, self.now = round_trip, bytes_per_ms, 0
        self.routers = bytearray(), bytearray()
        self.flying: list[deque[tuple[int, bytes]]] = [deque(), deque()]

    def run(self, time: int, *loads: Sequence[bytes]) -> tuple[float, float]:
        """Keeps the lanes of the ends filled. Returns the least share of the rate that was used, and the longest queue."""
        carried, longest = [0, 0], 0
        for _ in range(time // 5):
            self.now += 5
            for i, end in enumerate(self.ends):
                end.queue.now += 5 * MS
                while self.flying[1 - i] and self.flying[1 - i][0][0] <= self.now:
                    end.read(self.flying[1 - i].popleft()[1])
                for lane, frame in enumerate(loads[i] if i < len(loads) else ()):
                    while end.queue.link["waiting"][lane] < 200_000:
                        push(end.queue, frame)
                self.routers[i].extend(end.write())
                data = bytes(self.routers[i][: 5 * self.rate])
                del self.routers[i][: len(data)]
                self.flying[i].append((self.now + self.round_trip // 2, data))
                carried[i], longest = carried[i] + len(data), max(longest, len(self.routers[i]))
        return min(carried[: len(loads)], default=0) / self.rate / time, longest / self.rate


LOAD = [large(0, 50_000)]


@pytest.mark.parametrize("directions", [1, 2])
@pytest.mark.parametrize(("round_trip", "rate"), [(10, 125), (40, 1250), (600, 250)])
def test_the_window_fills_a_link_and_keeps_its_queue_short(round_trip: int, rate: int, directions: int) -> None:
    path = Path(round_trip, rate)
    path.run(1000)
    path.run(2000 + 10 * round_trip, *[LOAD] * directions)
    used, queue = path.run(10_000, *[LOAD] * directions)
    # With data in both directions, receipts wait behind it, and come in bursts.
    assert used > (0.97 if directions == 1 else 0.8)
    assert queue < 2 * directions * (round_trip + 80)
    assert [end.queue.link["round_trip"] // MS for end in path.ends] == [round_trip] * 2, "queues do not count"


@pytest.mark.parametrize(("round_trip", "rate"), [(400, 1000), (20, 200)])
def test_the_window_follows_a_route_that_changes_under_load(round_trip: int, rate: int) -> None:
    path = Path(20, 1000)
    path.run(2000, LOAD)
    path.round_trip, path.rate = round_trip, rate
    path.run(10_000, LOAD)
    used, queue = path.run(3000, LOAD)
    assert used > 0.97
    assert queue < 2 * (round_trip + 80)
    assert path.ends[0].queue.link["round_trip"] // MS == pytest.approx(round_trip, rel=0.1)


def test_bulk_gets_a_quarter_and_both_ends_see_old_frames_arrive() -> None:
    path = Path(40, 1000)
    path.run(5000, [*LOAD, fetched(0, 50_000)])
    here, there = path.ends
    assert len(there.got[ACCEPT]) / len(there.got[LEARNED]) == pytest.approx(3, rel=0.1)
    assert 300 * MS < here.queue.now - here.queue.link["delivered_until"] < 800 * MS
    assert 200 * MS < there.queue.now - there.queue.link["arrived_until"][0] < 1000 * MS


# ---- refused pieces ----

FRAME = large(3, 5 * PIECE_BYTES)


def changed(at: int, data: bytes, seal: bool = True) -> bytes:
    """FRAME with some changed bytes, and a correct crc unless ``seal`` is false."""
    raw = bytearray(FRAME)
    raw[at : at + len(data)] = data
    if seal:
        raw[8:12] = struct.pack("<I", frames.crc(bytes(raw[12:])))
    return bytes(raw)


def refusal(sequence: list[bytes]) -> str:
    """The reason why the last piece is refused. All others must be accepted."""
    assembly = Assembly(MAX_FRAME)
    for frame in sequence[:-1]:
        assert assembly.take(frame) is None
    with pytest.raises(ValueError, match="a piece is refused") as info:
        assembly.take(sequence[-1])
    return str(info.value).partition(": ")[2]


GOOD = pieces(FRAME)
NOT_NEXT = "it does not fit the pieces before it"


@pytest.mark.parametrize(
    ("sequence", "reason"),
    [
        pytest.param([GOOD[1]], NOT_NEXT, id="the first piece is missing"),
        pytest.param([GOOD[0], GOOD[2]], NOT_NEXT, id="a piece is missing"),
        pytest.param([GOOD[0], GOOD[1], GOOD[1]], NOT_NEXT, id="a piece comes twice"),
        pytest.param([GOOD[0], GOOD[0]], NOT_NEXT, id="the transfer begins again"),
        pytest.param([GOOD[0], pieces(FRAME, 2)[0]], NOT_NEXT, id="another transfer begins meanwhile"),
        pytest.param([GOOD[0], pieces(FRAME, 2)[1]], NOT_NEXT, id="a piece of another transfer"),
        pytest.param(pieces(FRAME, 0)[:1], NOT_NEXT, id="the first transfer has number 0"),
        pytest.param(pieces(FRAME, 2)[:1], NOT_NEXT, id="the first transfer has number 2"),
        pytest.param(
            [GOOD[0], piece(FRAME[PIECE_BYTES:-1], 1, len(FRAME) - 1, PIECE_BYTES)], NOT_NEXT, id="a shorter total"
        ),
        pytest.param([piece(FRAME[:1000], 1, len(FRAME) + 8, 0)], NOT_NEXT, id="total is not the frame's length"),
        pytest.param([piece(FRAME[:63], 1, len(FRAME), 0)], NOT_NEXT, id="no frame head in the first piece"),
        pytest.param([piece(b"x" * 1000, 1, len(FRAME), 0)], NOT_NEXT, id="no frame"),
        pytest.param([piece(FRAME[:1000], 1, len(FRAME), 0, sender=3)], NOT_NEXT, id="a frame of another sender"),
        pytest.param([pieces(changed(13, bytes([HELLO])))[0]], NOT_NEXT, id="a frame that belongs to no group"),
        pytest.param([pieces(changed(13, bytes([PIECE])))[0]], NOT_NEXT, id="pieces of pieces"),
        pytest.param([piece(FRAME[:1000], 1, MAX_FRAME + 1, 0)], "length", id="too large"),
        pytest.param(pieces(changed(3 * PIECE_BYTES, b"?", seal=False)), "crc", id="wrong checksum of the whole frame"),
        pytest.param(pieces(changed(13, bytes([99]))), "type", id="unknown type"),
        pytest.param(pieces(changed(12, b"\x11")), "version", id="unknown version"),
        pytest.param(pieces(changed(ACCEPT_HEAD + 4, b"\2")), "body", id="malformed value"),
    ],
)
def test_invalid_pieces_are_refused_with_a_reason(sequence: list[bytes], reason: str) -> None:
    assert refusal(sequence) == reason


def test_transfers_follow_one_another_and_free_their_memory() -> None:
    assembly = Assembly(MAX_FRAME)
    for transfer, size in enumerate((200_000, MAX_FRAME - 100, 150_000), 1):
        frame = large(transfer, size)
        *some, last = pieces(frame, transfer)
        assert all(assembly.take(part) is None for part in some)
        assert assembly.take(last) == frame
        assert assembly.memory < MAX_FRAME // 2 + FIRST, "the memory of one large frame is not kept"


def test_a_frame_header_alone_reserves_little_memory() -> None:
    frame = large(1, MAX_FRAME - 100)
    assembly = Assembly(MAX_FRAME)
    assert assembly.take(piece(frame[:100], 1, len(frame), 0)) is None
    assert assembly.memory == FIRST
    got = 100
    while got + 10_000 < len(frame):
        assert assembly.take(piece(frame[got : got + 10_000], 1, len(frame), got)) is None
        got += 10_000
        assert assembly.memory <= max(FIRST, min(2 * got, len(frame)))


@settings(deadline=None)
@given(st.data())
def test_random_pieces_are_accepted_or_refused(data: st.DataObject) -> None:
    """Pieces of any size and in any order, some with changed bytes."""
    assembly = Assembly(MAX_FRAME)
    taken = 0
    for _ in range(data.draw(st.integers(1, 12))):
        transfer = data.draw(st.integers(0, 2))
        at = data.draw(st.sampled_from([0, taken, taken % len(FRAME), 1000]))
        size = data.draw(st.sampled_from([1, 100, PIECE_BYTES, WHOLE - PIECE_HEAD]))
        total = data.draw(st.sampled_from([len(FRAME), len(FRAME) + 1, MAX_FRAME, 0xFFFFFFFF]))
        raw = bytearray(piece(FRAME[at : at + size], transfer, total, at))
        for _ in range(data.draw(st.integers(0, 2))):
            raw[data.draw(st.integers(12, len(raw) - 1))] = data.draw(st.integers(0, 255))
        raw[8:12] = struct.pack("<I", frames.crc(bytes(raw[12:])))
        try:
            whole = assembly.take(bytes(raw))
        except ValueError:
            return  # the connection ends here
        taken += len(raw) - PIECE_HEAD
        assert assembly.memory <= max(FIRST, 2 * taken)
        if whole is not None:
            assert check_frame(whole, MAX_FRAME) == (0, len(whole))
            taken = 0
