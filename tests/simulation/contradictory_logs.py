"""Changes the log of a node so that its newest write contradicts earlier records, although all checksums are correct."""

import struct
from collections.abc import Callable, Sequence
from typing import Final

from paxos.native.protocol._codec import checksum
from paxos.testing._simdisk import SimDataDir

#: The size of a segment's header.
BLOCK_BYTES: Final = 4096
#: The position of the first record in a write. The write itself begins with a record that describes the write.
RECORD_OFFSET: Final = 56

_BOOTSTRAP, _BOOTSTRAPPED, _PROMISE, _ACCEPT, _LEARN, _WATERMARK, _BASE = 3, 4, 5, 6, 7, 8, 9
#: For each type of record, the possible changes: (format of the field, position of the field in the record, function
#: that changes the field). The body of a record begins at position 32.
_CONTRADICTIONS: Final[dict[int, list[tuple[str, int, Callable[[int], int]]]]] = {
    _PROMISE: [("B", 13, lambda _: _WATERMARK), ("B", 13, lambda _: _BOOTSTRAPPED)],
    _ACCEPT: [
        ("B", 13, lambda _: _PROMISE),
        ("B", 13, lambda _: _WATERMARK),
        ("B", 13, lambda _: _LEARN),
        ("B", 13, lambda _: _BOOTSTRAP),
        ("B", 13, lambda _: _BOOTSTRAPPED),
        ("I", 16, lambda _: 1 << 30),  # group
        ("Q", 24, lambda instance: instance + (1 << 30)),
        ("Q", 32, lambda _: 0),  # round of the ballot
        ("Q", 64, lambda _: 1 << 40),  # chosen
        ("I", 72, lambda chain: chain ^ 1),
        ("I", 80, lambda size: size + 1),
        ("I", 88, lambda _: 9),  # kind of the value
    ],
    _LEARN: [
        ("B", 13, lambda _: _WATERMARK),
        ("B", 13, lambda _: _ACCEPT),
        ("Q", 24, lambda instance: instance + 5),
        ("Q", 32, lambda _: 1 << 40),  # chosen
        ("I", 40, lambda chain: chain ^ 1),
        ("I", 48, lambda size: size + 1),
        ("I", 56, lambda _: 9),  # kind of the value
    ],
    _WATERMARK: [("Q", 32, lambda _: 1 << 40), ("I", 40, lambda chain: chain ^ 1), ("B", 13, lambda _: _PROMISE)],
}


def seed_of(segment: bytearray) -> int:
    """Returns the start value for the checksums of all records in this segment."""
    high, low = struct.unpack_from("<QQ", segment, 32)
    return checksum(struct.pack("<QQQ", high, low, *struct.unpack_from("<Q", segment, 16)))


def writes_of(segment: bytearray) -> list[list[int]]:
    """Returns the positions of the records in each write. The first record of a write describes the write."""
    seed, found, at = seed_of(segment), [], BLOCK_BYTES
    while at < len(segment) and struct.unpack_from("<I", segment, at)[0] == checksum(
        segment[at + 4 : at + RECORD_OFFSET], seed
    ):
        length, count = struct.unpack_from("<II", segment, at + 44)
        records, place = [at], at + RECORD_OFFSET
        for _ in range(count):
            records.append(place)
            place += 32 + (struct.unpack_from("<I", segment, place + 8)[0] + 7) // 8 * 8
        found.append(records)
        at += length
    return found


def seal(segment: bytearray, records: Sequence[int], previous: int) -> None:
    """Corrects the checksum of each record, and its link to the record before it. ``previous`` is the first link."""
    seed = seed_of(segment)
    for at in records:
        struct.pack_into("<I", segment, at + 4, previous)
        size = struct.unpack_from("<I", segment, at + 8)[0]
        previous = checksum(segment[at + 4 : at + 32 + size], seed)
        struct.pack_into("<I", segment, at, previous)


def contradict(folder: SimDataDir, number: int) -> bool:
    """Changes a record of the newest write so that it contradicts earlier records.

    ``number`` selects the record and the change. Returns False if there is no record to change.
    """
    names = sorted(name for name in folder.names() if name.endswith(".seg"))
    segment = bytearray(folder.view(names[-1])) if names else bytearray()
    writes = writes_of(segment) if segment else []
    if not writes:
        return False
    newest, *records = writes[-1]
    # Choose a record after the last RECORD_BASE. Recovery does not check earlier records for contradictions.
    begin = max((at for at in records if segment[at + 13] == _BASE), default=0)
    # The records of a dropped group contradict nothing, so choose one of the first group.
    fitting = [
        at
        for at in records
        if at > begin and segment[at + 13] in _CONTRADICTIONS and not struct.unpack_from("<I", segment, at + 16)[0]
    ]
    if not fitting:
        return False
    at = fitting[number % len(fitting)]
    changes = _CONTRADICTIONS[segment[at + 13]]
    form, place, change = changes[number // 7 % len(changes)]
    old = struct.unpack_from("<" + form, segment, at + place)[0]
    struct.pack_into("<" + form, segment, at + place, change(old))
    seal(segment, records, struct.unpack_from("<I", segment, newest)[0])
    folder.replace(names[-1], bytes(segment))
    return True
