"""The limits of batches, and the numbers of a caller; see :mod:`paxos.group.system.callers`.

Nodes and clients use the same ones.
"""

from __future__ import annotations

from typing import Final

from paxos.group.calls._caller import Numbers, Ticket

__all__ = ["LONGEST", "MARGIN", "MOST_BYTES", "MOST_VALUES", "Numbers", "Ticket"]

#: A batch has at most this many values, and this many bytes unless it has only one value.
MOST_VALUES: Final = 1024
MOST_BYTES: Final = 128 << 10
#: A record expires this many ns after the time limit of its call, because a chosen value may be late.
MARGIN: Final = 10 * 10**9
#: A batch expires after at most this many ns, so that the group forgets a caller that has died.
LONGEST: Final = 3600 * 10**9
