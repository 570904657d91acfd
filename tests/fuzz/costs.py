"""Checks the time and the memory that one input takes, and makes large inputs from small ones."""

import time
from collections.abc import Callable
from random import Random
from typing import Any

from fuzz.app import CUT

LARGE_BYTES = 1 << 20
# Sanitizers and counters slow Python down. The limits pass linear work on a slow machine, but no quadratic work on a megabyte.
BASE_SECONDS, SECONDS_PER_BYTE = 5.0, 60e-6
BASE_BYTES, BYTES_PER_BYTE = 32 << 20, 256


def stretched(data: bytes) -> bytes:
    """Repeats a part of an input, which gives long words, long lists and deep nests. The input decides which part."""
    dice = Random(data)
    at = dice.randrange(len(data) or 1)
    part = data[at : at + dice.choice([1, 2, dice.randint(3, 16), dice.randint(17, 256)])] or b"\0"
    room = (LARGE_BYTES >> dice.choice([0, 3, 6])) - len(data)
    if (
        CUT in part * 2 or b"\n" in part
    ):  # a short command may rightly take a millisecond, so only seeds have long pipelines
        room = 100 * len(part)
    return data[:at] + part * (room // len(part)) + data[at:]


def with_cost_check(target: Callable[[bytes], None], memory: Any, large: bool) -> Callable[[bytes], None]:
    """Returns a target that also fails if an input is too expensive. ``memory`` is the module ``_memory``."""

    def run(data: bytes) -> None:
        if large and len(data) < LARGE_BYTES // 16:
            data = stretched(data)
        memory.begin()
        begun = time.process_time()  # other processes on the machine must not count
        target(data)
        seconds, size = time.process_time() - begun, len(data)
        assert seconds <= BASE_SECONDS + SECONDS_PER_BYTE * size, f"{size} bytes took {seconds:.1f} s"
        assert memory.growth() <= BASE_BYTES + BYTES_PER_BYTE * size, f"{size} bytes took {memory.growth() >> 20} MiB"

    return run
