from collections.abc import Iterable, Iterator
from typing import final

from typing_extensions import disjoint_base

from paxos.group.tasks._forks import ProcessBound
from paxos.typed.tables._tracker import Tracker

def entries_in(label: str, pieces: Iterable[bytes]) -> Iterator[tuple[str, bytearray, bytearray]]:
    """Yields ``label`` with each key and row in the bytes of :meth:`Rows.pieces`, which may be cut anywhere."""

@final
class Pin(ProcessBound):
    """Says whether this process may read the trees in an arena. Only compiled code uses it."""

@disjoint_base
class Tree:
    """A reference to a tree, and a position in it."""

@final
class Subtree(Tree):
    """One of the lowest nodes of a tree. Two objects are equal if they are the same node."""

    def __iter__(self) -> Iterator[bytes]:
        """Yields copies of the blocks."""

    def sizes(self) -> dict[int, int]:
        """Returns the size of each block, by its address."""

@final
class Rows(Tree):
    """Encoded rows in the order of their encoded keys. One thread may change them while others read.

    ``pieces`` has the bytes from :meth:`pieces`, cut at any offsets. Raises ValueError if they are not valid.
    """

    zones: tuple[int, ...]
    """For an index, two numbers for each field: how many entries have a datetime without a zone there, and with a zone."""
    tracker: Tracker | None
    """Learns of each key and range that is read, under the number ``section``. A copy keeps both."""
    section: int
    def __init__(self, pieces: Iterable[bytes] = ()) -> None: ...
    @property
    def count(self) -> int: ...
    @property
    def size(self) -> int: ...
    @property
    def checksum(self) -> int:
        """The 64-bit sum of the checksums of all (key, row) pairs. Each change updates it."""

    def counted(self) -> int:
        """Returns ``count``, and tells the tracker that all rows were read."""

    def get(self, key: bytes) -> bytes | None: ...
    def swap(self, key: bytes, row: bytes | None) -> bytes | None:
        """Stores a row, and returns the row that it replaces. None stands for no row."""

    def after(self, key: bytes, inclusive: bool) -> tuple[bytes, bytes] | None:
        """Returns the next key with its row, or None."""

    def before(self, key: bytes | None) -> tuple[bytes, bytes] | None:
        """Returns the previous key with its row, or None. The key None comes after all keys."""

    def copy(self) -> Rows:
        """Returns a copy in constant time. Both objects share each block until one of them changes it."""

    def become(self, other: Rows) -> None:
        """Replaces all rows by those of ``other``, in constant time. The zones stay."""

    def changes_since(self, earlier: Rows) -> Iterator[tuple[bytes, bytes | None]]:
        """Yields each key whose row differs, with its present row or None. It does not read the blocks that both share."""

    def shares(self) -> Iterator[Subtree]:
        """Yields the lowest nodes of the tree. Each keeps a small part of the memory alive."""

    def pieces(self) -> Iterator[bytes]:
        """Yields all bytes. Raises ValueError, at the latest after the last piece, if they do not match ``checksum``."""
