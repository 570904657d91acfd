"""The loads. A cluster gets them in this order, so large values have no effect on the figures of small ones."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Load:
    """``clients`` callers each wait for one call, or for ``pipeline`` SET commands. Values have ``size`` bytes."""

    title: str
    clients: int
    size: int = 100
    pipeline: int = 0


LOADS = {
    "1": Load("1 call under way, 100 bytes", 1),
    "10": Load("10 calls under way, 100 bytes", 10),
    "100": Load("100 calls under way, 100 bytes", 100),
    "1000": Load("1,000 calls under way, 100 bytes", 1000),
    "1k": Load("100 calls under way, 1 KiB", 100, 1 << 10),
    "16k": Load("100 calls under way, 16 KiB", 100, 16 << 10),
    "256k": Load("16 calls under way, 256 KiB", 16, 256 << 10),
    "set1": Load("SET, 1 connection", 1, pipeline=1),
    "set50": Load("SET, 50 connections", 50, pipeline=1),
    "set50x16": Load("SET, 50 connections, 16 in a pipeline", 50, pipeline=16),
}
SETS = tuple(name for name, load in LOADS.items() if load.pipeline)
CALLS = tuple(name for name in LOADS if name not in SETS)
SMALL = tuple(name for name in CALLS if LOADS[name].size == 100)
