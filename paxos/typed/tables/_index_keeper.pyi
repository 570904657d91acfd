from collections.abc import Callable
from typing import Any, Final, final

from paxos.typed.tables._entries import Entries, TrackedRows
from paxos.typed.tables.stored import StoredState

@final
class IndexKeeper:
    """Changes the very rows of one index of ``state``. Its user writes ``tracked`` to a journal, or undoes them.

    The index has seen exactly the rows before its cursor. Until it is complete, it notes each fault. Afterwards it refuses them.
    """

    tracked: Final[tuple[Entries, TrackedRows]]
    def __init__(self, state: StoredState, index: bytes) -> None: ...
    def follow(self, changes: list[tuple[Any, ...]], is_cleared: bool, location: Callable[[bytes], str]) -> None:
        """Takes in each changed key, its old and its new row. A complete index raises DuplicateKey, TypeError or ValueError."""

    def fill(self, page: list[bytes]) -> tuple[TrackedRows, ...]:
        """Gives rows their entries, and notes their faults. The page has keys and rows in turn. Returns ``tracked``."""

    def place_of(self, data: bytes | None, is_new: bool = False) -> tuple[tuple[object, ...], bytes | None]:
        """Returns the fields of a row, and the head of its entry or None. Raises TypeError or ValueError for a fault."""
