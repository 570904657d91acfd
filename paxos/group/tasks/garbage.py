"""Keeps the garbage collector from walking a large state again and again, in the processes that the library owns."""

import gc
import sys
import time
from typing import Final

from paxos.syscalls import available_memory, peak_memory, trim_heap

#: If a full collection takes at least this many CPU seconds, the surviving objects are frozen with ``gc.freeze``.
SLOW_GC_SECONDS: Final = 0.01
#: Frozen reference cycles may become garbage, which only a scan of all objects finds. Once the process uses this fraction of its
#: available memory, all objects are scanned whenever their number has doubled.
SCARCE_MEMORY_SHARE: Final = 1 / 16
#: For this many seconds, the node may still refer to a state that it has dropped.
CLEAN_UP_SECONDS: Final = 10.0

_begun, _blocks, _freezes_at = 0.0, 0, 0.0


def freeze_if_slow(phase: str, info: dict[str, int]) -> None:
    """An entry for ``gc.callbacks``. It concerns the whole process, so only ``paxos run`` and the mirror add it."""
    global _begun, _blocks
    if info["generation"] == 2 and phase == "start":
        _begun = time.thread_time()
        if sys.getallocatedblocks() >= 2 * _blocks and peak_memory() > SCARCE_MEMORY_SHARE * available_memory():
            _blocks = 0
            gc.unfreeze()
    elif info["generation"] == 2 and time.thread_time() - _begun >= SLOW_GC_SECONDS and time.monotonic() >= _freezes_at:
        _blocks = _blocks or sys.getallocatedblocks()
        gc.freeze()


def unfreeze() -> None:
    """Call this after a state was dropped or replaced. The next full collection then frees its cycles."""
    global _blocks, _freezes_at
    if freeze_if_slow in gc.callbacks:
        _blocks, _freezes_at = 0, time.monotonic() + CLEAN_UP_SECONDS
        gc.unfreeze()


def collect() -> None:
    """Frees the states of closed groups in ``paxos run``. An idle process would never begin a full collection."""
    if freeze_if_slow in gc.callbacks:
        gc.collect()
        trim_heap()
