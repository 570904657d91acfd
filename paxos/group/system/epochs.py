"""The numbers of epochs (rule 43). :class:`paxos.Context` explains what state machines do with them."""

from __future__ import annotations

from typing import Final

from paxos.machine.context import COUNTER_BITS

#: Epochs count milliseconds from 2020 on. This is the start of 2020, in ns since 1970.
_BEGIN_NS: Final = 1_577_836_800 * 10**9
#: A wall clock after the year 2087 is clamped to that year. So a wrong clock leaves room for 2**36 further epochs.
_LATEST_MS: Final = (1 << (63 - COUNTER_BITS)) - (1 << 36)


def epoch_at(wall: int) -> int:
    """Returns the lowest epoch that may begin at the wall-clock time ``wall``, which is in ns since 1970."""
    return min(max((wall - _BEGIN_NS) // 10**6, 0), _LATEST_MS)
