from collections.abc import Callable
from typing import final

@final
class KeyStore:
    """Maps keys of 16 bytes to a fingerprint of 16 bytes, a time, a state and a result. Only ``len`` is safe on other threads.

    A key takes 76 bytes, including a result of at most 14 bytes. Longer results together take at most ``budget`` bytes. The
    oldest of them are evicted for new ones, and their keys get the state 0.
    """

    def __new__(cls, budget: int) -> KeyStore: ...
    def __len__(self) -> int: ...
    @property
    def result_bytes(self) -> int:
        """The part of the budget that is used."""
    def get(self, key: bytes) -> tuple[bytes, int, int, bytes] | None:
        """Returns the fingerprint, the time, the state and the result of a key."""
    def keys_left(self, limit: int, user: int) -> int:
        """Returns how many more keys a user may add (rule 39). Only the user 0 can count on the whole ``limit``."""
    def kept_until(self, key: bytes) -> int:
        """Returns the time until which a key is kept, or -1."""

    def add(self, key: bytes, fingerprint: bytes, until: int, state: int, user: int) -> None:
        """Adds a key with an empty result, or replaces it."""
    def add_new(self, digests: bytes, start: int, until: int, limit: int, user: int) -> int:
        """Adds keys with the state 0, from index ``start`` on. ``digests`` has each key, followed by its fingerprint.

        Stops at a key that the store has, or when :meth:`keys_left` is 0. Returns the index of the first key that was not added.
        """
    def extend(self, key: bytes, until: int) -> None:
        """Raises the time of a key to ``until``, unless it is later already. Raises KeyError."""
    def keep(self, key: bytes, state: int, result: bytes) -> None:
        """Sets the state of a key, and its result of at most 4,096 bytes. Raises KeyError."""
    def keep_bytes(self, digests: bytes, state: int, results: list[object]) -> list[int]:
        """Like :meth:`keep` for each result of the type bytes that is not too long. Returns the indexes of other types."""
    def forget(self, time: int, most: int) -> None:
        """Removes at most ``most`` keys whose time is before ``time``, in the order of time and key."""
    def drop_results(self, states: tuple[int, ...]) -> None:
        """Drops the results of the keys in these states, and gives these keys the state 0."""
    def save(self, write: Callable[[bytes], object]) -> None:
        """Writes the keys in pieces. docs/internals/checkpoint-format.md has the layout."""
    def load(self, take: Callable[[int], bytes], states: int) -> None:
        """Reads what ``save`` has written into an empty store. Each state must be below ``states``. Raises ValueError."""
