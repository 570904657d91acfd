"""The format of a cluster: which records of the library its values and checkpoints may contain.

Format 1 has sessions, groups and skipped values. Format 2 adds the records in :mod:`paxos.system.agreed`. A node writes
nothing in a newer format than that of its cluster, so each node can go back to the older release until the format is raised.

The signature of a cluster names the format with which the cluster was formed, as a UUID names its version. So each node
knows this format before the first value is chosen. A chosen record raises the format later.
"""

from __future__ import annotations

from typing import Final

__all__ = ["NEWEST", "first_format", "marked"]

#: The newest format that this release knows.
NEWEST: Final = 2
#: Bytes 4 to 6 of a signature that names a format. Byte 7 is the format.
_MARK: Final = b"fmt"


def marked(high: int) -> int:
    """Returns the first half of the signature for a new cluster. ``high`` has 64 random bits."""
    return high >> 32 << 32 | int.from_bytes(_MARK + bytes([NEWEST]))


def first_format(signature: str) -> int:
    """Returns the format with which a cluster was formed. ``signature`` has 32 hexadecimal digits."""
    return NEWEST if bytes.fromhex(signature)[4:8] == _MARK + bytes([NEWEST]) else 1
