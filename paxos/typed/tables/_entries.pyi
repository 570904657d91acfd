from typing import Final

from typing_extensions import disjoint_base

from paxos.typed.tables._journal import Journal
from paxos.typed.tables._rows import Rows
from paxos.typed.tables.index import IndexSpec

def row_key(entry: bytes, value: bytes) -> bytes: ...

@disjoint_base
class TrackedRows:
    """Changes a section, and remembers enough to undo that, or to write it to a journal."""

    rows: Final[Rows]
    def __init__(self, rows: Rows) -> None: ...
    def swap(self, key: bytes, value: bytes | None) -> bytes | None: ...
    def write_to(self, journal: Journal, is_cleared: bool) -> int: ...

@disjoint_base
class Entries(TrackedRows):
    """The entries of one index. The store of its table, or an ``IndexKeeper``, keeps them up to date."""

    spec: Final[IndexSpec]
    def __init__(self, spec: IndexSpec, rows: Rows) -> None: ...
    def head(self, values: tuple[object, ...]) -> bytes | None:
        """Returns None if a row with these values has no entry. An absent row has no values. Raises TypeError or ValueError."""

    def keys_at(self, head: bytes) -> list[bytes]:
        """Returns the keys of the first two rows with this head."""
