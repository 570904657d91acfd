"""Holds encoded calls, and hashes keys and requests. All functions may be called on any thread."""

from collections.abc import Callable
from types import GenericAlias
from typing import Any, final

from typing_extensions import disjoint_base

__test__: dict[str, str]

@disjoint_base
class EncodedCall:
    """A method with its encoded arguments: the base class of commands and queries."""

    def __init__(self, method: Any, data: bytes) -> None: ...
    @property
    def method(self) -> Any: ...
    @property
    def data(self) -> bytes: ...

@final
class Query[R](EncodedCall):
    """A call of a query, ready for ``node.read(Bank.balance("alice"))``."""

    def __class_getitem__(cls, item: Any, /) -> GenericAlias: ...

def encoded_by_method(
    values: list[Any], encode: Callable[[Any], tuple[bytes, Any]]
) -> tuple[list[bytes], list[Any], list[Any]]:
    """Returns the bytes of each value, the form of its result, and the values that ``encode`` has seen.

    ``encode`` checks a value, and returns its bytes and its form. It sees only the first of consecutive calls of one method.
    """

def is_in_call() -> bool:
    """Whether a node runs a command, a query or a timer on this thread."""

def key_bytes(key: str | bytes) -> bytes:
    """Returns a key as bytes. A str and its UTF-8 are the same key."""

def key_checksum(key: str | bytes) -> bytes:
    """Returns the 16 bytes that stand for a key in records."""

def digests(calls: list[tuple[str | bytes, bytes]], machine: int, forms: list[bytes] | None) -> bytes:
    """See :func:`paxos.machine.calls.fingerprints`. ``forms`` is None if the state machine takes bytes."""
