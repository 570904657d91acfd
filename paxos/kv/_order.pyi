"""Keys in the order of a number: their deadline, or their position for SCAN."""

from typing import final

def scan_position(key: bytes) -> int:
    """Returns the position of a key in the order of SCAN: its FNV-1a hash of 32 bits. It is the same in each process."""

@final
class Order:
    """A sorted set of pairs of a signed 64-bit number and a key. The answers depend only on the pairs, not on their history.

    The pairs are in small blocks, so a change moves few of them. Not thread-safe.
    """

    def add(self, number: int, key: bytes) -> None:
        """Adds a pair that the set does not have."""
    def add_key(self, key: bytes) -> None:
        """Adds a key with the number ``scan_position(key)``."""
    def remove(self, number: int, key: bytes) -> None:
        """Removes a pair. Raises KeyError if the set does not have it."""
    def first(self) -> tuple[int, bytes] | None:
        """Returns the lowest pair, or None if the set is empty."""
    def page(self, start: int, count: int) -> tuple[list[bytes], int | None]:
        """Returns ``count`` keys from the number ``start`` on, and the number of the next key, or None at the end.

        Keys with the same number stay together, so the page may have more keys.
        """
