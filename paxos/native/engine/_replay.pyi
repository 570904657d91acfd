"""Replays the log of a stopped node."""

from typing import Any, final

def voters_in(membership: bytes) -> tuple[tuple[int, int], list[int]] | None:
    """Returns the age of an encoded membership and the ids of its voters, or None if the bytes are malformed.

    The age is a pair: the version, and the first instance for which the membership is correct. A larger pair is newer.
    """

@final
class Replay:
    """Restores the records of a log, and returns the state that the next start of the node would find.

    ``bootstrap`` is the body of the newest bootstrap record. Raises ValueError if it is invalid or does not name the
    node. restore() and restore_base() return False if a record contradicts earlier records. Not thread-safe.
    """

    def __new__(
        cls, node: int, incarnation: tuple[int, int], restart_count: int, bootstrap: bytes, group: int
    ) -> Replay: ...
    def restore_base(self, first: int, body: bytes) -> bool:
        """Restores the newest BASE record. Call this before restore()."""
    def restore(self, type: int, instance: int, body: bytes) -> bool:
        """Restores the next record of the group, in the order of the log."""
    def membership(self) -> bytes:
        """Returns the membership in its encoded form."""
    def state(self) -> dict[str, Any]: ...
