"""The limits of batches, and the numbers of a caller; see :mod:`paxos.system.callers`. Nodes and clients use the same ones."""

from __future__ import annotations

from typing import Final

from paxos.group._batches import Numbers, Ticket

__all__ = ["MOST_BYTES", "MOST_VALUES", "Numbers", "Ticket"]

#: A batch has at most this many values, and this many bytes unless it has only one value.
MOST_VALUES: Final = 1024
MOST_BYTES: Final = 128 << 10
