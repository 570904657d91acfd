"""Looks into the store of a database, and corrupts it."""

from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from paxos.sql.page_store import PageReader
from paxos.sql.protocol import PAGE_BYTES


class Seen(NamedTuple):
    serving: bool
    position: int
    base: bytes
    pages: list[bytes]


def seen_in(path: str | Path) -> Seen:
    """Returns what a reader finds."""
    with closing(PageReader(Path(path))) as reader:
        serving, position, base, root = reader.look()
        return Seen(serving, position, base, [reader.read(root, number, 1) for number in range(root[2])])


def slots_of(path: str | Path, number: int) -> list[int]:
    """Returns the slots from the root down to a page, if there is such a page."""
    with closing(PageReader(Path(path))) as reader:
        root = reader.look()[3]
        return reader.path(root, number) if number < root[2] else []


def read_slot(path: str | Path, slot: int) -> bytes:
    return Path(path).read_bytes()[slot * PAGE_BYTES :][:PAGE_BYTES]


def write_slot(path: str | Path, slot: int, data: bytes = b"broken") -> None:
    with open(path, "r+b") as file:
        file.seek(slot * PAGE_BYTES)
        file.write(data)


def corrupt_page(path: str | Path, number: int) -> None:
    for slot in slots_of(path, number)[-1:]:
        write_slot(path, slot)
