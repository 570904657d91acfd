"""The events that the engine reports to the Python side of a group, and the errors of proposals without results."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from paxos.errors import DiskFull, NotAvailable, OutcomeUnknown, Overloaded, PaxosError

__all__ = ["SETTLED", "UNKNOWN", "Event", "Settled"]

#: The proposals of this process in an instance, as (number, run, first value, number of values).
Settled = Sequence[tuple[int, int, int, int]]


class Event:
    """The first item of each event of the engine; see ``_Event`` in engine/_node_base.pyi."""

    CHOSEN: Final = 0
    SETTLED: Final = 1
    MASTER: Final = 2
    LOG: Final = 3
    FORMED: Final = 4
    DIVERGED: Final = 5
    AHEAD: Final = 6
    BEHIND: Final = 7
    CARRY: Final = 8
    MEMBERSHIP: Final = 9
    CHAIN: Final = 10
    READ_INDEX: Final = 11
    MASTERSHIP: Final = 12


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
