"""Samples of the state of a state machine, by which nodes, mirrors and replays compare their states (rule 19).

One node chooses a sample. Each copy of the state then takes this sample between the same two instances.
"""

from __future__ import annotations

from typing import Final

from paxos.machine._checksums import checksum_of
from paxos.machine.statemachine import StateMachine

__all__ = ["LARGEST", "choose", "take"]

#: The largest number of bytes that name a sample.
LARGEST: Final = 64 << 10


def choose(machine: StateMachine, seed: int) -> bytes | None:
    """Returns at most ``LARGEST`` bytes that name a sample, or None if this state machine has no comparable state.

    Empty bytes name the whole state. Another ``seed`` should give another sample. Call this between two instances. Only one
    node chooses, so the answer need not be deterministic.
    """
    return b"" if callable(getattr(machine, "digest", None)) else None


def take(machine: StateMachine, chosen: bytes) -> int:
    """Returns a checksum of 32 bits for the sample that ``chosen`` names. Equal states give equal checksums.

    The state may have changed since :func:`choose`. If this function raises an exception, the sample is not compared.
    """
    return checksum_of(machine.digest())  # type: ignore[attr-defined]
