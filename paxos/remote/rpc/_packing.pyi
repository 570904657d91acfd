from collections.abc import Iterable
from typing import Final, final

__test__: dict[str, str]

def size_if_bytes(items: Iterable[object]) -> int:
    """Returns about the length of ``packed(items)`` if all items are bytes, as the results of typed calls are. Otherwise -1."""

def packed(items: Iterable[object]) -> bytes:
    """Returns an array of bulk strings. Raises TypeError for an item that is not a str, bytes, an int or a float."""

def header_text(
    timeout: float, extension: float = 0, group_id: int = 0, after: tuple[int, int] | None = None, mixed: bool = False,
    begun: bool = False,
) -> bytes: ...  # fmt: skip

@final
class RequestHeader:
    """The options of a request, from their text. It skips the fields that it does not know. Raises ValueError."""

    timeout: Final[float]  # in seconds. 0 for a mixed batch, which waits neither for a leader nor for capacity
    extension: Final[float]  # the seconds by which a write may exceed its timeout while it makes progress
    group_id: Final[int]  # 0: the group that has the name now
    after: Final[
        tuple[int, int] | None
    ]  # the id of a group, and how many of its instances a stale read must show (rule 94)
    mixed: Final[bool]  # whether the calls of a batch have different deadlines
    begun: Final[bool]  # whether load must not refuse a batch: it is the rest of a split one, or in doubt

    def __init__(self, text: bytes) -> None: ...

@final
class Limits:
    """The times and limits of a group, which a client needs for its next writes."""

    now: int  # an upper bound for the group's steady time, in ns
    key_expiry: int  # the latest expiry for a call with a key
    size: int  # the maximum number of bytes in a batch of several values
    values: int  # the maximum number of values in a batch
    advised_values: int  # how many of them fit into the slice of a write set, at their recent cost
    refused: Final[bool]  # whether the node has refused the batch of this reply, because of bad values
    at: Final[float]  # the client's loop time at the request
    moves: Final[int]  # and its count of moves to a restored cluster

def packed_limits(now: int, key_expiry: int, size: int, values: int, advised: int, refused: bool, /) -> bytes:
    """Returns the :class:`Limits` as a node sends them."""
