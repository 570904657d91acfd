"""Frames that no correct node sends, although their checksums are correct. The receiver must refuse or drop each of
these frames, and must not change its state.

Each entry has four parts:

- the type of the frame;
- its body;
- ``own``: if true, the simulator writes the receiver's newest ballot and the sender's present restart count into the
  frame. This is for FORWARD frames that are wrong only in other fields;
- the header fields that differ from those of a correct frame. If ``to`` is present, the simulator writes the id of the
  receiver into a HELLO frame.
"""

import struct
from typing import Final

#: type, body, own, header
type Forged = tuple[int, bytes, bool, dict[str, int]]

HELLO, REFUSE, BOOTSTRAP = 1, 2, 3
PREPARE, PROMISE_VALUE, ACCEPT, HEARTBEAT = 18, 19, 22, 24
LEARN, LEARNED, FORWARD, FORWARD_REFUSED = 26, 27, 28, 29
NOOP, BATCH = 0, 1
FAR: Final = 1 << 40


def _ballot() -> bytes:
    """Returns a ballot of a node that does not exist."""
    return struct.pack("<QQQII", FAR, 7, 7, 999, 0)


def _accept(size: int, count: int, kind: int, data: bytes = b"", zero: int = 0) -> Forged:
    return ACCEPT, _ballot() + struct.pack("<QQIIII", 0, 0, size, count, kind, zero) + data, False, {}


def _chunk(size: int, count: int, data: bytes) -> bytes:
    return struct.pack("<IIIIQII", size, count, 999, 1, FAR, 0, 0) + data


def _batch(chunks: bytes, count: int) -> Forged:
    return _accept(len(chunks), count, BATCH, chunks)


def _learned(count: int, data: bytes) -> Forged:
    return LEARNED, struct.pack("<QII", FAR, count, 0) + data, False, {}


def _head(size: int, count: int, kind: int) -> bytes:
    return struct.pack("<IIII", size, count, kind, 0)


_WORD = struct.pack("<I", 1) + b"x"
_HEARTBEAT = _ballot() + bytes(32)
_HELLO = struct.pack("<QQIIIIII", 1, 1, 0, 1, 2, 0, 1, 1) + bytes(352)  # of a member; no receiver is named

FORGED: Final[list[Forged]] = [
    # Malformed frames: the receiver closes the connection.
    _accept(100, 1, BATCH, b"short"),
    _accept(0, 0, BATCH),
    _accept(0, 0, 9),
    _accept(0, 1, NOOP),
    _accept(0, 0, NOOP, zero=1),
    _batch(b"half a chunk", 1),
    _batch(_chunk(0, 0, b""), 0),
    _batch(_chunk(100, 1, _WORD), 1),
    _batch(_chunk(5, 2, _WORD), 2),
    _batch(_chunk(5, 1, struct.pack("<I", 9) + b"x"), 1),
    _batch(_chunk(6, 1, _WORD + b"y"), 1),
    _batch(_chunk(5, 1, _WORD), 2),
    (PROMISE_VALUE, _ballot() + bytes(48) + _head(9, 0, NOOP), False, {}),
    _learned(1, b""),
    _learned(1, _head(9, 1, BATCH)),
    _learned(1, _head(0, 0, NOOP) + b"more"),
    (FORWARD, _ballot() + struct.pack("<II", 1, 2) + _chunk(5, 1, _WORD), False, {}),
    (FORWARD_REFUSED, _ballot() + struct.pack("<IIII", 1, 9, 0, 0), False, {}),
    (FORWARD_REFUSED, _ballot() + struct.pack("<IIII", 1, 1, 2, 0) + bytes(8), False, {}),
    (BOOTSTRAP, bytes(24), False, {}),
    (REFUSE, struct.pack("<II", 1, 2000) + bytes(2000), False, {}),
    (HEARTBEAT, _HEARTBEAT + bytes(8), False, {}),
    (LEARN, bytes(24), False, {"flags": 1}),
    (LEARN, bytes(24), False, {"version": 1}),
    (LEARN, bytes(24), False, {"length": 1 << 30}),
    (LEARN, bytes(24), False, {"length": 70}),
    (LEARN, bytes(24), False, {"length": 96}),
    (99, bytes(24), False, {}),
    # Frames of another cluster, of an unknown group, or of a node that does not exist.
    (LEARN, bytes(24), False, {"cluster_token": 1}),
    (LEARN, bytes(24), False, {"sender": 999}),
    (LEARN, bytes(24), False, {"inc": 1}),
    (LEARN, bytes(24), False, {"group": 5}),
    (REFUSE, bytes(8), False, {"sender": 999}),
    (REFUSE, bytes(8), False, {}),
    (HELLO, _HELLO, False, {}),
    (HELLO, _HELLO, False, {"to": 1, "sender": 999}),
    (HELLO, _HELLO, False, {"to": 1}),
    # Well-formed frames with a ballot that no node has used, or with instances far above the chosen instances.
    _accept(0, 0, NOOP),
    (HEARTBEAT, _HEARTBEAT, False, {}),
    (PREPARE, _ballot() + bytes(16), False, {}),
    _learned(0, b""),
    (FORWARD_REFUSED, _ballot() + struct.pack("<IIII", 0xFFFFFFFF, 1, 1, 0) + bytes(8), False, {}),
    (FORWARD, _ballot() + struct.pack("<II", 0, 1) + _chunk(5, 1, _WORD), True, {}),
]
