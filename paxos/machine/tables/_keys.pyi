"""Encodes keys as bytes that sort like the keys. Equal keys have equal bytes. See docs/internals/value-format.md."""

from collections.abc import Sequence
from typing import Any, Final

#: The code of each class of keys. A *key type* is such a code, or a sequence of key types for a tuple.
CODES: Final[dict[type, int]]
#: Stands for the dots in ``tuple[int, ...]``.
DOTS: Final[int]

def decode_key(key_type: int | Sequence[Any], data: bytes) -> Any: ...
def encode_bound(key_type: int | Sequence[Any], key: object, is_prefix: bool) -> bytes:
    """Returns the bytes of a key, or of its beginning. Raises TypeError or ValueError, whose text continues a sentence."""

def has_datetimes(key_type: int | Sequence[Any]) -> bool: ...
def check_zones(key: object, other: object) -> None:
    """Raises TypeError if only one of two keys has a time zone. Python cannot order naive and aware datetimes."""
