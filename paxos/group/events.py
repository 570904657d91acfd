"""The outcomes of this node's proposals, as the events of the engine report them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from paxos.errors import DiskFull, NotAvailable, OutcomeUnknown, Overloaded, PaxosError

__all__ = ["SETTLED", "UNKNOWN", "Settled"]

#: The proposals of this process in an instance, as (number, run, first value, number of values).
Settled = Sequence[tuple[int, int, int, int]]


UNKNOWN = 3
#: The errors of proposals that have ended without results, by the code in their event.
SETTLED: Final[dict[int, tuple[type[PaxosError], str]]] = {
    1: (NotAvailable, "no master could be reached in time; the proposal was not executed"),
    2: (Overloaded, "the master's queue is full; the proposal was not executed"),
    4: (DiskFull, "the disks of too many nodes are full; the proposal was not executed"),
    UNKNOWN: (
        OutcomeUnknown,
        "the time limit passed or the master changed while the proposal was under way; it may have been chosen",
    ),
}
