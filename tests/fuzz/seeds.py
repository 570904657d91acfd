"""Valid inputs, from which the fuzzer starts. They follow a change of a format, and the corpus does not."""

import struct

import frames as f
from paxos.group.checkpoints.manifest import PIECE_BYTES, UNCOMPRESSED, ZSTD, Manifest, ManifestEntry

ROWS = [f.row(1, address=b"a:1"), f.row(2), f.row(3, f.LEARNER)]
FIRST = b"".join(struct.pack("<IIQQ", node, f.VOTER, high, low) for node, high, low in f.members(3))
CHUNK = f.chunk(2, 1, [b"one", b""])
VALUES = [((0, f.NOOP), b""), ((2, f.BATCH), CHUNK), ((0, f.CHANGE), f.table(ROWS)), ((0, f.LEADER), f.takeover(2))]
BALLOT = f.ballot(1, 2)


def frames() -> list[bytes]:
    made = [f.frame(kind, 2) for kind in f.LAYOUTS]
    made += [
        f.frame(kind, 2, token_lo=1, alpha=64, count=3, data=FIRST)
        for kind in (f.BOOTSTRAP, f.BOOTSTRAP_OK, f.BOOTSTRAPPED)
    ]
    made += [f.frame(kind, 2, token_lo=1, alpha=64, data=f.membership(ROWS, 1)) for kind in (f.WELCOME, f.MEMBERS)]
    made.append(f.frame(f.MEMBERS, 2, token_lo=1, data=f.membership([f.row(node) for node in range(1, 32)], 1)))
    made.append(f.frame(f.FORWARD, 2, ballot=f.ballot(1, 1), restart_count=1, count=1, data=CHUNK))
    for left_ns in -(2**63), 10**9, 2**63 - 1:
        request = f.chunk(2, 1, [struct.pack("<Iq", 0, left_ns), b"call"], machine=f.REQUEST_ID)
        made.append(f.frame(f.FORWARD, 2, ballot=f.ballot(1, 1), restart_count=1, count=1, data=request))
    made.append(f.frame(f.FORWARD_REFUSED, 2, ballot=BALLOT, reason=f.OVERLOADED, count=1, data=bytes(8)))
    for head, data in VALUES:
        made += [f.frame(kind, 2, ballot=BALLOT, value=head, data=data) for kind in (f.ACCEPT, f.PROMISE_VALUE)]
        made.append(f.frame(f.LEARNED, 2, chosen=1, count=1, data=f.VALUE.pack(len(data), *head, 0) + data))
    return [frame[:8] + bytes(4) + frame[12:] for frame in made]  # the target repairs an even crc


def pieces() -> list[bytes]:
    return [bytes(24), b"\0\0\xfe"]


def _forged(before: bytes, after: bytes) -> list[bytes]:
    """Sends each frame to node 1 with the event DISTURB. The byte of an event is 3 * Event + index of the node."""
    return [before + struct.pack("<BBH", 3, 0, len(frame)) + frame + after for frame in frames()]


def bootstrap() -> list[bytes]:
    greet, work = bytes([6, 1, 6, 2, 7, 0, 8, 0]), bytes([0, 9, 10, 11]) * 3
    join = bytes([17, 2, 6, 2, 0, 14, 0, 0])
    states = (
        b"",
        greet + b"\0",
        greet + work,
        greet + work + bytes([15, 2, 7, 0, 0]),
    )  # empty, bootstrapping, bootstrapped, joining
    return [greet + work + join, *(seed for state in states for seed in _forged(state, b"\0"))]


def replica() -> list[bytes]:
    elect, work = bytes([0, 12, 200, 6, 20]), bytes([16, 1, 6, 20, 12, 20, 6, 20])
    made = [elect + bytes([event, 2]) + work for event in range(0, 51, 3)]
    made += [elect + bytes([33, change, 6, 255]) + work for change in range(12)]
    made.append(b"\1" + elect[1:] + bytes([12, 20, 6, 20]) * 24 + work)  # the group falls asleep
    return made + _forged(elect, work)


def records() -> list[bytes]:
    def record(kind: int, body: bytes) -> bytes:
        return struct.pack("<BQH", kind, 0, len(body)) + body

    def valid(kind: int, **fields: object) -> bytes:
        return record(kind, f.record(kind, **fields))

    logs = [
        valid(f.RECORD_BOOTSTRAP, alpha=64, **members)
        + valid(f.RECORD_BOOTSTRAPPED)
        + valid(f.RECORD_PROMISE, ballot=BALLOT)
        for members in ({"count": 3, "data": FIRST}, {"data": f.membership(ROWS, 1)})
    ]
    logs.append(record(f.RECORD_BASE, bytes(40) + f.membership(ROWS, 1)) * 2)
    for head, data in VALUES:
        logs.append(valid(f.RECORD_LEARN, value=head, data=data))
        logs.append(valid(f.RECORD_ACCEPT, ballot=BALLOT, value=head, data=data) + valid(f.RECORD_WATERMARK, chosen=1))
    return [log + bytes([0, 12, 200, 6, 8]) for log in logs]


def segments() -> list[bytes]:
    size, block = 65536, 4096

    def segment(number: int, *flags: int) -> bytes:
        """Has one write for each of the flags. Flag 1 ends the segment."""
        durable = (number - 1) * size + block
        blocks = [struct.pack("<4sIII6QII", b"PXS1", 0, 12, 1, number, size, 7, 11, durable, 1, 0, 0)]
        for index, flag in enumerate(flags, 1):
            position = number * size + index * block
            write = struct.pack("<8xIBBH8xQQ4I", 24, 1, 1, flag, position, position, 1, block, 2, 1)
            identity = struct.pack("<8xIBB18xQQII", 24, 1, 2, 7, 11, 1, 1)
            blocks.append(write + identity + struct.pack("<8xIBB18x8s", 3, 1, f.RECORD_PROMISE, b"odd"))
        parts = [bytes([index, len(data)]) + data for index, data in enumerate(blocks)]
        return struct.pack("<B3xB", number, len(parts)) + b"".join(parts)

    logs = [segment(1, 0, 0), segment(1) + segment(2), *(segment(1, 1) + segment(2, *flags) for flags in ((), (0,)))]
    return [bytes(8) + log for log in logs]


def manifests() -> list[bytes]:
    entries = (
        ManifestEntry(0, "", 5, 5, UNCOMPRESSED, 1, (1,)),
        ManifestEntry(1, "groups", PIECE_BYTES + 1, 3 * PIECE_BYTES, ZSTD, 2, (3, 4)),
        ManifestEntry(1, "a", 0, 0, UNCOMPRESSED, 0, ()),
    )
    made = [Manifest(9, 1, bytes(16), b"members", entries[:count]).encode() for count in range(4)]
    return [data[:4] + bytes(4) + data[8:] for data in made]


def service() -> list[bytes]:
    return [
        b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n" * 2,
        b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1\r\nv\r\n" * 2,
        b"\1\2\0\1\0\0\0kv|\1\x11\1\0\0\0\1\0\0\0k|\1\2\0\1\0\0\0k|\1\5\1\0\0\0kv|\1\2\0\1\0\0\0k",
        b"\1\2\x20\1\0\0\0kv\5\0\0\0\0\0\0\0|\1\2\0\1\0\0\0k|\1\x16\x40\7\0\0\0\0\0\0\0k|\1\x1ak",
        b"\1\x08\2\0\0\0\1\0\0\0\1\0\0\0kv|\1\x21\0\0\0\0\0\0\0\0\1\0\0\0kw|\1\x1e\1\0\0\0\0\0\0\0\1\0\0\0k",
    ]


def resp() -> list[bytes]:
    # The fuzzer cannot guess a decimal number.
    at_the_limit = b"\0PING\r\n*1\r\n$%d\r\n$1\r\nx\r\n" % (1024 + (1 << 19))
    return [at_the_limit, b"\0*2\r\n$3\r\nGET\r\n$1\r\nk\r\n*0\r\n", b"\3PING\r\nSET 'a\\'' \"\\x41\\n\"\n"]
