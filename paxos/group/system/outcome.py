"""The part of :mod:`paxos.group.system.keys` that clients need. It is separate so that they need not import the key table."""

from __future__ import annotations

from dataclasses import dataclass

from paxos.errors import ConfigError
from paxos.machine._calls import key_bytes


@dataclass(frozen=True, slots=True)
class Outcome:
    """The final outcome of a key, as ``abandon`` returns it. Attempts that are still under way cannot change it.

    To get the result of a value that was applied, repeat ``execute`` with the key.
    """

    applied: bool
    """True: the value was applied exactly once. False: it was not applied, and it never will be."""


def required_key(key: object) -> bytes:
    """Returns the key of a caller as bytes. Raises ConfigError if it is not valid."""
    if not isinstance(key, (str, bytes)) or not 0 < len(key) <= 1024:
        shown = f"{key[:20]!r}... (length {len(key)})" if isinstance(key, (str, bytes)) and key else f"{key!r:.80}"
        raise ConfigError(f"key={shown} must be a str or bytes with a length of 1 to 1024")
    return key_bytes(key)
