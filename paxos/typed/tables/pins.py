"""Keeps tables as they were when their scans began, so that all pages of a scan show one moment.

A *pin* shares each block with its table until a write changes that block. A *moment* names a pin: a checksum of all that decides
which rows a scan meets, and a number. So any node whose table has that checksum can continue the scan.
"""

import weakref
from dataclasses import dataclass
from typing import Any, Final

from paxos.typed.tables._rows import Rows

#: For each state machine. Beyond a limit, the pins that have waited longest end.
MOST_PINS: Final = 64
#: Of old rows, in addition to the largest pin. So no write ends a lone scan.
MOST_PINNED_BYTES: Final = 64 << 20
#: A pin ends if its scan asks for no page for this long.
IDLE_SECONDS: Final = 600
_CHECK_SECONDS: Final = 5


class ScanConsistency(str):
    """The consistency for the pages of one scan that name a moment. A client that reads them itself keeps its ``pin`` here."""

    pin: Any = None


@dataclass(slots=True)
class _Pin:
    """The rows of a table, and perhaps the entries of an index."""

    copies: list[Rows]
    present: list[Rows]
    idle_seconds: int = 0

    def own_blocks(self) -> dict[int, int]:
        """Returns the size of each block that the table no longer has, by its address."""
        old, new = ({share for rows in each for share in rows.shares()} for each in (self.copies, self.present))
        kept = {block for share in new - old for block in share.sizes()}
        return {block: size for share in old - new for block, size in share.sizes().items() if block not in kept}


class Pins:
    """The pins of one state machine."""

    def __init__(self) -> None:
        self._tasks: Any = None  # None: there is no node
        self._pins: dict[bytes, _Pin] = {}  # the last one was used last
        self._number, self._is_watched = 0, False

    def watch_with(self, tasks: object) -> None:
        """Uses the timers of a group's tasks. These refer to the state machine, so the reference is weak."""
        self._tasks = weakref.proxy(tasks)

    def rows_at(self, moment: bytes) -> list[Rows] | None:
        return self._pins[moment].copies if moment in self._pins else None

    def keep(self, moment: bytes, checksum: bytes, present: list[Rows]) -> bytes:
        """Renews the pin of a moment, or else pins the present rows. Returns the moment for the next page."""
        if (pin := self._pins.pop(moment, None)) is None:
            self._number += 1
            moment, pin = b"%b%d" % (checksum, self._number), _Pin([each.copy() for each in present], present)
        self._pins[moment], pin.idle_seconds = pin, 0
        if len(self._pins) > MOST_PINS:
            self.end(next(iter(self._pins)))
        self._watch()
        return moment

    def end(self, moment: bytes) -> None:
        self._pins.pop(moment, None)

    def _watch(self) -> None:
        if self._pins and self._tasks is not None and not self._is_watched:
            self._is_watched = True
            self._tasks.background.later(_CHECK_SECONDS, self._check)

    def _check(self) -> None:
        sizes = [sum(each.size for each in pin.copies) for pin in self._pins.values()]
        most, blocks = MOST_PINNED_BYTES + max(sizes, default=0), dict[int, int]()
        for moment, pin in [*reversed(self._pins.items())]:
            if sum(sizes) > most >= sum(blocks.values()):  # otherwise the result is known
                blocks |= pin.own_blocks()
            if pin.idle_seconds >= IDLE_SECONDS or sum(blocks.values()) > most:
                self.end(moment)
            pin.idle_seconds += _CHECK_SECONDS
        self._is_watched = False
        self._watch()


_PINS: Final[dict[int, Pins]] = {}


def pins_of(machine: object) -> Pins:
    if id(machine) not in _PINS:
        _PINS[id(machine)] = Pins()
        weakref.finalize(machine, _PINS.pop, id(machine)).atexit = False
    return _PINS[id(machine)]
