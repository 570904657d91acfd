"""Overwrites the unused bytes of a database with zeros, for a purge (rule 105). SQLite leaves deleted rows in them.

The node is a writer like any other: it takes the write lock, and commits pages on a base (rule 54). No cell moves, so unlike
VACUUM, this keeps all rowids, and needs none of the program's collations. See https://www.sqlite.org/fileformat2.html.
"""

import contextlib
import itertools
import struct
from collections.abc import Awaitable, Callable, Iterator
from typing import Final

from paxos.errors import NotAvailable, StorageError, ValueTooLarge
from paxos.group.tasks.runner import Tasks
from paxos.sql import protocol as p
from paxos.sql.page_store import PageReader

_OWNER_ID: Final = 1
_LEASE_SECONDS, _PAUSE_SECONDS = 10.0, 0.05
_PAGES_AT_ONCE: Final = 8192  # between two renewals of the lock
#: From this size on, the first byte of an overflow page may equal the type of a b-tree page.
_MOST_PAGES: Final = 2 << 24
_INTERIOR_INDEX, _INTERIOR_TABLE, _LEAF_INDEX, _LEAF_TABLE = _TYPES = 2, 5, 10, 13

#: The number of a page, counted from 1, and its unused ranges.
type _Unused = tuple[int, list[tuple[int, int]]]


async def clear(
    pin: Callable[[], tuple[bytes, PageReader]], tasks: Tasks, propose: Callable[[bytes], Awaitable[bytes]]
) -> None:
    """``pin`` returns the base and a reader of the present state. The lock stays held, since a commit can move unused bytes."""
    with contextlib.closing(pin()[1]) as reader:
        _check_size(reader.pages[2])  # the caller retries, and each attempt with the lock would delay the writers
    take = p.Take(_OWNER_ID, _LEASE_SECONDS, name="paxos admin purge").encode()
    while p.read_lock(await propose(take)).holder != _OWNER_ID:
        await tasks.sleep(_PAUSE_SECONDS)
    try:
        await _overwrite(*pin(), tasks, propose)
    except Exception:  # the writers get their turn before the next attempt
        await propose(p.Leave(_OWNER_ID).encode())
        raise
    await propose(p.Leave(_OWNER_ID).encode())


async def _overwrite(
    base: bytes, reader: PageReader, tasks: Tasks, propose: Callable[[bytes], Awaitable[bytes]]
) -> None:
    with contextlib.closing(reader):
        batches = _batches(lambda number: reader.read(reader.pages, number - 1, 1), size := reader.pages[2])
        while (batch := await tasks.run(lambda: next(batches, None))) is not None:
            parts = [batch]
            while parts:
                changes = parts.pop()
                write = p.Write(_OWNER_ID, base, p.pack(changes) + p.pack_summary(["purge"]), size, True)
                try:
                    outcome, lock = p.read_written(await propose(write.encode()))
                except ValueTooLarge:  # the node has a small max_value
                    if not (half := len(changes) // 2):
                        raise
                    parts += changes[half:], changes[:half]
                    continue
                if outcome is not p.WriteOutcome.DONE:
                    raise NotAvailable(f"its free pages could not be cleared: {outcome.name}")
                base = lock.base


def _check_size(pages: int) -> None:
    if pages >= _MOST_PAGES:
        raise StorageError("a database of 128 GiB or more cannot be purged. Delete rows, and run VACUUM")


def _batches(read: Callable[[int], bytes], size: int) -> Iterator[list[p.Change]]:
    for some in itertools.batched(_unused(read, size), _PAGES_AT_ONCE, strict=False):
        changes = []
        for number, ranges in sorted(some):
            new = bytearray(old := read(number))
            for start, end in ranges:
                new[start:end] = bytes(len(new[start:end]))
            changes += [(number - 1, old, bytes(new))] if new != old else []
        yield from [changes[at : at + p.MOST_PAGES] for at in range(0, len(changes) or 1, p.MOST_PAGES)]


def _unused(read: Callable[[int], bytes], size: int) -> Iterator[_Unused]:
    if not (head := read(1)).startswith(b"SQLite format 3\0"):
        return
    _check_size(size)
    usable, has_pointer_maps, trunk = p.PAGE_BYTES - head[20], any(head[52:56]), int.from_bytes(head[32:36])
    free: dict[int, int] = {}  # by page of the freelist: its used bytes
    while trunk and trunk not in free:
        following, count = struct.unpack_from(">II", page := read(trunk))
        free |= dict.fromkeys(struct.unpack_from(f">{count}I", page, 8), 0) | {trunk: 8 + 4 * count}
        trunk = following
    for number in range(1, size + 1):
        if number in free:
            yield number, [(free[number], usable)]
        elif not (has_pointer_maps and (number - 2) % (usable // 5 + 1) == 0):
            yield from _unused_in_tree(read, number, usable)


def _unused_in_tree(read: Callable[[int], bytes], number: int, usable: int) -> Iterator[_Unused]:
    """Yields the gap and the freeblocks of a b-tree page, and the ends of its chains of overflow pages."""
    page, header = read(number), 100 if number == 1 else 0
    kind, block, count, content = struct.unpack_from(">BHHH", page, header)
    if kind not in _TYPES:
        return
    pointers = header + (8 if kind >= _LEAF_INDEX else 12)
    ranges = [(pointers + 2 * count, content)]
    while block > ranges[-1][0] - 1:  # the freeblocks ascend, and the last one points to 0
        following, length = struct.unpack_from(">HH", page, block)
        ranges.append((block + 4, block + length))
        block = following
    yield number, ranges
    most, least = usable - 35 if kind == _LEAF_TABLE else (usable - 12) * 64 // 255 - 23, (usable - 12) * 32 // 255 - 23
    for cell in struct.unpack_from(f">{count}H", page, pointers) if kind != _INTERIOR_TABLE else ():
        payload, at = _varint(page, cell + 4 * (kind == _INTERIOR_INDEX))
        full, rest = divmod(payload - least, usable - 4)
        if payload > most and least + rest > most:  # otherwise the cell takes the rest, and all overflow pages are full
            at = (_varint(page, at)[1] if kind == _LEAF_TABLE else at) + least
            last = int.from_bytes(page[at : at + 4])
            for _ in range(full):
                last = int.from_bytes(read(last)[:4])
            yield last, [(4 + rest, usable)]


def _varint(page: bytes, at: int) -> tuple[int, int]:
    """Returns the number at an offset, and the offset after it. Only a rowid has nine bytes, and its value is not needed."""
    value, last = 0, at + 8
    while page[at] >= 128 and at < last:
        value, at = (value | page[at] & 127) << 7, at + 1
    return value | page[at], at + 1
