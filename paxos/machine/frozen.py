"""Finds and loads the frozen copies of a class, which ``paxos freeze`` has written into the user's source tree."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from paxos.machine.source import source_of

__all__ = ["KEPT", "Copy", "copies_of"]

#: Classes in memory that count as copies of a class, the oldest first. The simulator and tests fill it.
KEPT: Final[dict[type, tuple[type, ...]]] = {}


@dataclass(frozen=True)
class Copy:
    """The code that a class had at some time. ``checksum`` and ``conversion`` are those of its :class:`Source`."""

    name: str
    checksum: str
    conversion: str
    load: Callable[[], type]
    """Returns the class, and always the same one. Raises ConfigError."""


def _kept(kind: type) -> Copy:
    source = source_of(kind)
    return Copy(kind.__name__, source.checksum, source.conversion, lambda: kind)


def copies_of(owner: type) -> Sequence[Copy]:
    """Returns the copies of a class, the oldest first. It imports none of them."""
    return [*map(_kept, KEPT.get(owner, ()))]
