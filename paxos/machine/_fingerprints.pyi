"""Hashes keys and requests. All functions may be called on any thread."""

from typing import Any

__test__: dict[str, str]

def key_bytes(key: str | bytes) -> bytes:
    """Returns a key as bytes. A str and its UTF-8 are the same key."""

def key_checksum(key: str | bytes) -> bytes:
    """Returns the 16 bytes that stand for a key in records."""

def digests(calls: list[tuple[str | bytes, bytes]], machine: int, forms: Any) -> bytes:
    """See :func:`paxos.typed.fingerprints.fingerprints`. ``forms`` is None if the state machine takes bytes."""
