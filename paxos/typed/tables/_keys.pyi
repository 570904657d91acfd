"""Encodes keys as bytes that sort like the keys. Equal keys have equal bytes. See docs/internals/value-format.md."""

from enum import Enum
from typing import Any, Final, final

from paxos.typed.tables._rows import Rows

#: The code of each class of keys. A *key type* is such a code, the ``KeyEnum`` of an enum, or a list of key types for a tuple.
CODES: Final[dict[type, int]]
#: Stands for the dots in ``tuple[int, ...]``.
DOTS: Final[int]
#: The key type of ``X | None`` is ``[X, OR_NONE]``.
OR_NONE: Final[int]

@final
class RangeEnd:
    """The ``start`` or ``stop`` of a range. It joins ``pieces``, which :func:`encode_bound` must have accepted."""

    data: Final[bytes]
    member: Final[Enum | None]
    """The last member of an enum. In ``data``, it ends at the offset ``member_end``."""
    member_end: Final[int]
    def __init__(self, key_types: list[Any], pieces: list[Any]) -> None: ...
    def gap_at(self, key: bytes) -> bytes | None:
        """If a key has None in the first part where it differs, returns its bytes up to and with this None."""

def decode_key(key_type: object, data: bytes) -> Any: ...
def encode_key(key_type: object, key: object) -> bytes: ...
def encode_bound(key_type: object, key: object, is_prefix: bool) -> bytes:
    """Returns the bytes of a key, or of its beginning. Raises TypeError or ValueError, whose text continues a sentence."""

def ranked_members(key_types: list[Any], data: bytes) -> list[tuple[bytes, int, bytes]]:
    """For each member of an enum with ``ranks`` in joined keys: the bytes before it, its rank, and its name."""

def has_datetimes(key_type: object) -> bool: ...
def check_zones(key_type: object, key: object, data: bytes, rows: Rows) -> None:
    """Raises TypeError if a key with the bytes ``data`` would mix naive and aware datetimes, which Python cannot order.

    Any stored key may have None in that place. But if Python cannot order this key with some key, a neighbour is such a key.
    """
