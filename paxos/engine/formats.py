"""The format of a cluster: which records of the library its values and checkpoints may contain.

Every cluster begins with the format ``OLDEST``. ``upgrade()`` raises the format with a chosen record, but only after each
member has said that it knows the new format (rule 38). A node writes nothing in a newer format than that of its cluster. So
each node can go back to the older release until the format is raised.
"""

from __future__ import annotations

from typing import Final

__all__ = ["NEWEST", "OLDEST", "marked"]

#: The oldest and the newest format that this build knows.
OLDEST: Final = 3
NEWEST: Final = 3
#: Bytes 4 to 6 of a signature that names a format. Byte 7 is the format.
_MARK: Final = b"fmt"


def marked(high: int) -> int:
    """Returns the first half of the signature for a new cluster. ``high`` has 64 random bits."""
    return high >> 32 << 32 | int.from_bytes(_MARK + bytes([NEWEST]))
