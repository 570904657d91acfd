"""Keeps the garbage collector from walking a large state again and again, in the processes that the library owns."""

from __future__ import annotations

import gc
import sys
import time
from typing import Final

#: The survivors of a full collection are frozen if it has taken this many seconds of processor time.
SLOW: Final = 0.01
#: Commands may drop frozen cycles. So all objects are unfrozen when they have doubled, but at most once in this many seconds.
RARELY: Final = 600.0

_begun, _walked_at, _blocks = 0.0, time.monotonic(), 0


def freeze_if_slow(phase: str, info: dict[str, int]) -> None:
    """An entry for ``gc.callbacks``. It concerns the whole process, so only ``paxos run`` and the mirror add it."""
    global _begun, _walked_at, _blocks
    if info["generation"] == 2 and phase == "start":
        _begun = time.thread_time()
        if time.monotonic() - _walked_at >= RARELY and sys.getallocatedblocks() > 2 * _blocks:
            _walked_at, _blocks = time.monotonic(), 0
            gc.unfreeze()
    elif info["generation"] == 2 and time.thread_time() - _begun >= SLOW:
        _blocks = _blocks or sys.getallocatedblocks()
        gc.freeze()


def unfreeze() -> None:
    """Call this after a state was dropped or replaced. The next full collection then frees its cycles."""
    if freeze_if_slow in gc.callbacks:
        gc.unfreeze()
