from collections.abc import Callable
from typing import Final

from typing_extensions import disjoint_base

from paxos.typed.tables._journal import Journal
from paxos.typed.tables._rows import Rows
from paxos.typed.tables.index import IndexSpec

@disjoint_base
class TrackedRows:
    """Changes a section, and remembers enough to undo that, or to write it to a journal."""

    rows: Final[Rows]
    def __init__(self, rows: Rows) -> None: ...
    def swap(self, key: bytes, value: bytes | None) -> bytes | None: ...
    def clear(self) -> int: ...
    def write_to(self, journal: Journal, is_cleared: bool) -> int: ...

@disjoint_base
class Entries(TrackedRows):
    """The entries of one index. The store of its table, or an ``IndexKeeper``, keeps them up to date."""

    spec: Final[IndexSpec]
    def __init__(self, spec: IndexSpec, rows: Rows) -> None: ...
    def head(self, values: tuple[object, ...]) -> bytes | None:
        """Returns None if a row with these values has no entry. An absent row has no values. Raises TypeError or ValueError."""

    def move(
        self,
        key: bytes,
        old: tuple[object, ...],
        old_head: bytes | None,
        new: tuple[object, ...],
        new_head: bytes | None,
    ) -> int: ...
    def keys_at(self, head: bytes) -> list[bytes]:
        """Returns the keys of the first two rows with this head."""

    def check(self, location: Callable[[bytes], str]) -> int:
        """Raises DuplicateKey or TypeError if no transaction may end with these entries. ``location`` names a row by its key."""
