"""The limits of batches, and the sequence numbers that a caller gives them; see :mod:`paxos.group.system.caller_table`.

Nodes and clients share these definitions.
"""

from __future__ import annotations

from typing import Final

from paxos.group.calls._caller import Numbers, Ticket
from paxos.group.system.caller_table import MOST_VALUES

__all__ = ["MARGIN_NS", "MAX_EXPIRY_NS", "MOST_BYTES", "MOST_VALUES", "Numbers", "Ticket"]

#: A batch has at most this many bytes, unless it has only one value.
MOST_BYTES: Final = 128 << 10
#: A record expires this many ns after its call's timeout, because a chosen value may be delayed.
MARGIN_NS: Final = 10 * 10**9
#: A batch expires after at most this many ns, so that the group forgets a caller that has died.
MAX_EXPIRY_NS: Final = 3600 * 10**9
