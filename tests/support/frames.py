"""A second implementation of the frames and records of the core, for tests. docs/reference/ describes both formats."""

import struct
from dataclasses import dataclass, field

import google_crc32c

from paxos.native.protocol._codec import checksum

HELLO, REFUSE, BOOTSTRAP, BOOTSTRAP_OK, BOOTSTRAPPED, PIECE, JOIN, WELCOME, MEMBERS, STARTS, ALIVE, PROBE, RECEIPT = (
    range(1, 14)
)
PREVOTE, PREVOTE_REPLY, PREPARE, PROMISE_VALUE, PROMISE, REJECT, ACCEPT, ACCEPTED = range(16, 24)
HEARTBEAT, HEARTBEAT_REPLY, LEARN, LEARNED, FORWARD, FORWARD_REFUSED = range(24, 30)
LOG_TRUNCATED = 30
READ_INDEX, READ_INDEX_REPLY, TRANSFER, ASK_TRANSFER, SLEEP, ASK_SHARE, SHARE = range(32, 39)
RECORD_BOOTSTRAP, RECORD_BOOTSTRAPPED, RECORD_PROMISE, RECORD_ACCEPT, RECORD_LEARN, RECORD_WATERMARK, RECORD_BASE = (
    range(3, 10)
)
REQUEST_ID, WRITE_SETS_ID = 0xFFFF_FFF0, 0xFFFF_FFF1
NOOP, BATCH, CHANGE, LEADER = 0, 1, 2, 3
VOTER, LEARNER, OBSERVER, LEAVING = 0, 1, 2, 3
NOT_AVAILABLE, OVERLOADED, UNKNOWN = 1, 2, 3

HEAD = struct.Struct("<IIIBBHIIQQQQII")
BALLOT = struct.Struct("<QQQII")
CHUNK = struct.Struct("<IIIIQII")
VALUE = struct.Struct("<IIII")
MEMBERSHIP_HEAD = struct.Struct("<IIQQQQQII")
ROW = struct.Struct("<IIQQQII")

NAMES = {
    HELLO: "hello", REFUSE: "refuse", BOOTSTRAP: "bootstrap", BOOTSTRAP_OK: "bootstrap_ok",
    BOOTSTRAPPED: "bootstrapped", PIECE: "piece",
    PREVOTE: "prevote", JOIN: "join", WELCOME: "welcome", MEMBERS: "members", STARTS: "starts",
    PREVOTE_REPLY: "prevote_reply", PREPARE: "prepare", PROMISE_VALUE: "promise_value", PROMISE: "promise",
    REJECT: "reject", ACCEPT: "accept", ACCEPTED: "accepted", HEARTBEAT: "heartbeat",
    HEARTBEAT_REPLY: "heartbeat_reply", LEARN: "learn", LEARNED: "learned", FORWARD: "forward",
    FORWARD_REFUSED: "forward_refused", LOG_TRUNCATED: "log_truncated", READ_INDEX: "read_index",
    READ_INDEX_REPLY: "read_index_reply", TRANSFER: "transfer", ASK_TRANSFER: "ask_transfer", SLEEP: "sleep", ALIVE: "alive",
    PROBE: "probe", RECEIPT: "receipt", ASK_SHARE: "ask_share", SHARE: "share",
}  # fmt: skip

# A start of a node, in HELLO, in STARTS and in the log.
START = [("inc_hi", "Q"), ("inc_lo", "Q"), ("number", "Q"), ("began", "Q"), ("position", "Q"), ("node", "I"),
         ("count", "I")]  # fmt: skip

# The fixed fields of each body. "A" stands for an address, "B" for a ballot, and "V" for a value head. The bytes after
# them are kept as they are.
LAYOUTS: dict[int, list[tuple[str, str]]] = {
    HELLO: [
        ("token_hi", "Q"), ("token_lo", "Q"), ("to", "I"), ("restart_count", "I"), ("state", "I"), ("config", "I"),
        ("oldest", "I"), ("newest", "I"), *((f"own_{name}", code) for name, code in START),
        *((f"known_{name}", code) for name, code in START), ("address", "A"),
    ],
    STARTS: START,
    REFUSE: [("reason", "I"), ("size", "I")],
    BOOTSTRAP: [("token_hi", "Q"), ("token_lo", "Q"), ("alpha", "I"), ("count", "I")],
    PROBE: [("sent_at", "q"), ("since", "q"), ("oldest_data", "q"), ("oldest_bulk", "q"), ("bytes_before", "Q"),
            ("in_flight", "I"), ("busy", "I"), ("arrived_at", "q"), ("log_write", "q")],
    PIECE: [("transfer", "I"), ("lane", "I"), ("total", "I"), ("offset", "I")],
    JOIN: [("inc_hi", "Q"), ("inc_lo", "Q")],
    PREVOTE: [("ballot", "B"), ("cut_off", "I"), ("zero", "I")],
    PREVOTE_REPLY: [("ballot", "B"), ("promised", "B"), ("granted", "I"), ("zero", "I")],
    PREPARE: [("ballot", "B"), ("released", "B"), ("first", "Q"), ("attempt", "I"), ("zero", "I")],
    PROMISE_VALUE: [("ballot", "B"), ("accepted", "B"), ("instance", "Q"), ("attempt", "I"), ("zero", "I"),
                    ("value", "V")],
    PROMISE: [("ballot", "B"), ("zero", "Q"), ("attempt", "I"), ("count", "I")],
    REJECT: [("ballot", "B"), ("promised", "B")],
    ACCEPT: [("ballot", "B"), ("instance", "Q"), ("own_from", "Q"), ("value", "V")],
    ACCEPTED: [("ballot", "B"), ("first", "Q"), ("last", "Q")],
    HEARTBEAT: [("ballot", "B"), ("own_from", "Q"), ("settled", "Q"), ("sent_at", "Q"), ("every", "Q")],
    HEARTBEAT_REPLY: [("ballot", "B"), ("sent_at", "Q"), ("lease", "Q"), ("priority", "I"), ("full", "I")],
    LEARN: [("first", "Q"), ("end", "Q"), ("max_bytes", "I"), ("zero", "I")],
    LEARNED: [("first", "Q"), ("count", "I"), ("zero", "I")],
    FORWARD: [("ballot", "B"), ("restart_count", "I"), ("count", "I")],
    FORWARD_REFUSED: [("ballot", "B"), ("restart_count", "I"), ("reason", "I"), ("count", "I"),
                      ("incarnation_tag", "I")],
    LOG_TRUNCATED: [("asked", "Q"), ("first_instance", "Q")],
    TRANSFER: [("ballot", "B")],
    SLEEP: [("ballot", "B")],
    ALIVE: [("every", "Q"), ("wall", "q"), ("asks", "Q")],
    ASK_TRANSFER: [("ballot", "B"), ("reachable", "I"), ("busy", "I")],
    ASK_SHARE: [("ballot", "B"), ("token", "Q"), ("restart_count", "I"), ("incarnation_tag", "I")],
    SHARE: [("ballot", "B"), ("token", "Q"), ("restart_count", "I"), ("incarnation_tag", "I")],
    READ_INDEX: [("promised", "B"), ("token", "Q"), ("restart_count", "I"), ("incarnation_tag", "I")],
    READ_INDEX_REPLY: [("token", "Q"), ("restart_count", "I"), ("incarnation_tag", "I"), ("index", "Q")],
}  # fmt: skip
LAYOUTS[BOOTSTRAP_OK] = LAYOUTS[BOOTSTRAPPED] = LAYOUTS[WELCOME] = LAYOUTS[MEMBERS] = LAYOUTS[BOOTSTRAP]
LAYOUTS[RECEIPT] = LAYOUTS[PROBE]

MEMBERSHIP = [
    ("version", "I"),
    ("count", "I"),
    ("leadership", "Q"),
    ("leader_as_of", "Q"),
    ("lease", "Q"),
    ("in_force", "Q"),
    ("as_of", "Q"),
    ("leader", "I"),
    ("before", "I"),
]

RECORDS: dict[int, list[tuple[str, str]]] = {
    RECORD_BOOTSTRAP: LAYOUTS[BOOTSTRAP],
    RECORD_BOOTSTRAPPED: [],
    RECORD_PROMISE: [("ballot", "B")],
    RECORD_ACCEPT: [("ballot", "B"), ("chosen", "Q"), ("chain", "I"), ("zero", "I"), ("value", "V")],
    RECORD_LEARN: [("chosen", "Q"), ("chain", "I"), ("zero", "I"), ("value", "V")],
    RECORD_WATERMARK: [("chosen", "Q"), ("chain", "I"), ("zero", "I")],
    RECORD_BASE: [("promised", "B"), ("chain", "I"), ("was_member", "I"), *MEMBERSHIP],
}

Ballot = tuple[int, int, int, int]  # round, node, inc_hi, inc_lo, in the order of Core.state()


#: The incarnation that tests give to a node that has lost its disk.
OTHER_INCARNATION = (7001, 7002)


def incarnation(node: int) -> tuple[int, int]:
    """The incarnation that tests give to a node."""
    return node * 7, node * 11


def members(count: int) -> list[tuple[int, int, int]]:
    return [(node, *incarnation(node)) for node in range(1, count + 1)]


def ballot(round_: int, node: int) -> Ballot:
    return (round_, node, *incarnation(node))


def crc(data: bytes, before: int = 0) -> int:
    if google_crc32c.implementation == "python" and len(data) >= 1 << 16:
        return checksum(
            data, before
        )  # pure Python takes seconds for a large value, and the peer would give up meanwhile
    found: int = google_crc32c.extend(before, data)
    return found


def chain(values: list[tuple[int, bytes]], start: int = 0, before: int = 0) -> int:
    """The chain checksum after the values [(kind, bytes), ...] from instance ``start`` on."""
    for instance, (kind, data) in enumerate(values, start):
        before = crc(struct.pack("<QII", instance, len(data), kind) + data, before)
    return before


def chunk(
    origin: int,
    seq: int,
    values: list[bytes],
    restart_count: int = 1,
    machine: int = 0,
    incarnation_tag: int | None = None,
) -> bytes:
    body = b"".join(struct.pack("<I", len(value)) + value for value in values)
    incarnation_tag = incarnation(origin)[1] if incarnation_tag is None else incarnation_tag
    return CHUNK.pack(len(body), len(values), origin, restart_count, seq, machine, incarnation_tag) + body


def row(
    node: int,
    role: int = VOTER,
    inc: tuple[int, int] | None = None,
    *,
    since: int = 0,
    instead: int = 0,
    address: bytes = b"",
) -> bytes:
    """A row of a member table. Node 0 makes an empty place."""
    return ROW.pack(node, role, *(inc or incarnation(node)), since, instead, len(address)) + address


def table(rows: list[bytes], version: int = 0) -> bytes:
    """The value that changes the membership to these rows."""
    return struct.pack("<II", version, len(rows)) + b"".join(rows)


def membership(
    rows: list[bytes],
    version: int = 0,
    *,
    leadership: int = 0,
    leader_as_of: int = 0,
    lease: int = 0,
    in_force: int = 0,
    as_of: int = 0,
    leader: int = 0,
    before: int | None = None,
) -> bytes:
    """A membership as a BASE record, a WELCOME frame and the manifest of a checkpoint hold it."""
    if before is None:
        before = sum(1 << i for i, data in enumerate(rows) if data[:4] != bytes(4) and data[4:8] == bytes(4))
    head = (version, len(rows), leadership, leader_as_of, lease, in_force, as_of, leader, before)
    return MEMBERSHIP_HEAD.pack(*head) + b"".join(rows)


def takeover(node: int, above: int = 0) -> bytes:
    """The value by which a leader announces that it has taken over."""
    return struct.pack("<IIQQQ", node, 1, *incarnation(node), above)


def lasting(node: int, lease: int) -> bytes:
    """The value by which a leader sets the length of leases, in nanoseconds."""
    return struct.pack("<IIQQQ", node, 0, *incarnation(node), lease)


def chunks(data: bytes) -> list[tuple[int, int, int]]:
    """(origin, restart_count, seq) of each chunk in a batch value or after the head of a Forward."""
    found = []
    at = 0
    while at < len(data):
        size, _, origin, restart_count, seq, _, _ = CHUNK.unpack_from(data, at)
        found.append((origin, restart_count, seq))
        at += CHUNK.size + size
    return found


def pack(layout: list[tuple[str, str]], given: dict[str, object], data: bytes) -> bytes:
    out = b""
    for name, code in layout:
        value = given.pop(name, None)
        if code == "B":
            round_, node, inc_hi, inc_lo = value if isinstance(value, tuple) else (0, 0, 0, 0)
            out += BALLOT.pack(round_, inc_hi, inc_lo, node, 0)
        elif code == "A":
            out += (value if isinstance(value, bytes) else b"").ljust(256, b"\0")
        elif code == "V":
            count, kind = value if isinstance(value, tuple) else (1 if data else 0, BATCH if data else NOOP)
            out += VALUE.pack(len(data), count, kind, 0)
        else:
            out += struct.pack("<" + code, value or 0)
    assert not given, f"no such fields: {sorted(given)}"
    return out + data


def unpack(layout: list[tuple[str, str]], body: bytes) -> tuple[dict[str, object], bytes]:
    found: dict[str, object] = {}
    at = 0
    for name, code in layout:
        if code == "B":
            round_, inc_hi, inc_lo, node, zero = BALLOT.unpack_from(body, at)
            assert zero == 0
            found[name] = (round_, node, inc_hi, inc_lo)
            at += BALLOT.size
        elif code == "A":
            found[name] = body[at : at + 256].rstrip(b"\0") or 0
            at += 256
        elif code == "V":
            size, count, kind, zero = VALUE.unpack_from(body, at)
            assert zero == 0
            assert size == len(body) - at - VALUE.size
            found[name] = (count, kind)
            at += VALUE.size
        else:
            (number,) = struct.unpack_from("<" + code, body, at)
            at += struct.calcsize("<" + code)
            if name == "zero":
                assert number == 0
            else:
                found[name] = number
    return found, body[at:]


def frame(
    kind: int,
    sender: int,
    *,
    chosen: int = 0,
    chain: int = 0,
    data: bytes = b"",
    group: int = 0,
    cluster_token: int = 1,
    inc: tuple[int, int] | None = None,
    **fields: object,
) -> bytes:
    """A valid frame. Fields that are not given are zero. ``data`` determines the value head: one value, or a no-op."""
    body = pack(LAYOUTS[kind], dict(fields), data)
    inc_hi, inc_lo = incarnation(sender) if inc is None else inc
    rest = (
        struct.pack("<BBHIIQQQQII", 13, kind, 0, group, sender, cluster_token, inc_hi, inc_lo, chosen, chain, 0) + body
    )
    return struct.pack("<III", 0x31465850, 12 + len(rest), crc(rest)) + rest


def resealed(frame: bytearray) -> bytes:
    """The same with length and crc made right: what a bug of a sender, not a broken line, would look like."""
    frame[4:8] = struct.pack("<I", len(frame))
    frame[8:12] = struct.pack("<I", crc(bytes(frame[12:])))
    return bytes(frame)


def record(kind: int, *, data: bytes = b"", **fields: object) -> bytes:
    """The body of a log record."""
    return pack(RECORDS[kind], dict(fields), data)


@dataclass(frozen=True)
class Message:
    """A decoded frame."""

    kind: int
    sender: int
    chosen: int
    chain: int
    fields: dict[str, object] = field(default_factory=dict)
    data: bytes = b""


def parse(raw: bytes) -> Message:
    magic, length, check, version, kind, flags, _, sender, _, inc_hi, inc_lo, chosen, chain_at, zero = HEAD.unpack_from(
        raw
    )
    assert (magic, length, version, flags, zero) == (0x31465850, len(raw), 13, 0, 0)
    assert check == crc(raw[12:])
    assert (inc_hi, inc_lo) in (incarnation(sender), OTHER_INCARNATION)
    fields, data = unpack(LAYOUTS[kind], raw[HEAD.size :])
    return Message(kind, sender, chosen, chain_at, fields, data)


def peers(mask: int) -> list[int]:
    """The node ids 1, 2, ... in a mask of members."""
    return [index + 1 for index in range(31) if mask >> index & 1]


def short(effects: list[tuple[object, ...]]) -> list[tuple[object, ...]]:
    """Effects with decoded bytes, in a form that is easy to compare with literals.

    - A message is ("send", name, [nodes], after, {fields}, data).
    - A log record is ("log", number, name, instance, {fields}, data).
    - All other effects stay as they are.

    Ballots are (round, node). The chosen watermark of the sender is the field "n", unless it is 0. Heartbeats are shown
    without the field "every", which is the same in all of them.
    """

    def small(fields: dict[str, object]) -> dict[str, object]:
        return {
            k: v[:2] if isinstance(v, tuple) and len(v) == 4 else v
            for k, v in fields.items()
            if v not in (0, (0, 0, 0, 0)) and k != "every"
        }

    found: list[tuple[object, ...]] = []
    for effect in effects:
        if effect[0] == "send":
            _, mask, after, raw = effect
            assert isinstance(raw, bytes)
            assert isinstance(mask, int)
            message = parse(raw)
            fields = small(message.fields)
            if message.chosen:
                fields["n"] = message.chosen
            found.append(("send", NAMES[message.kind], peers(mask), after, fields, message.data))
        elif effect[0] == "log":
            _, number, kind, instance, raw = effect
            assert isinstance(raw, bytes)
            assert isinstance(kind, int)
            fields, data = unpack(RECORDS[kind], raw)
            name = {
                RECORD_PROMISE: "promise",
                RECORD_ACCEPT: "accept",
                RECORD_LEARN: "learn",
                RECORD_WATERMARK: "watermark",
            }[kind]
            found.append(
                ("log", number, name, instance, {k: v for k, v in small(fields).items() if k != "chain"}, data)
            )
        else:
            found.append(effect)
    return found
