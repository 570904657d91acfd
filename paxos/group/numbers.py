"""The ids of a caller, and the numbers of its batches; see :mod:`paxos.system.callers`. Nodes and clients use the same code."""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from paxos.system import callers

__all__ = ["MOST_BYTES", "MOST_VALUES", "Numbers", "Ticket"]

#: A batch has at most this many values, and this many bytes unless it has only one value.
MOST_VALUES: Final = 1024
MOST_BYTES: Final = 128 << 10


@dataclass(slots=True)
class _Series:
    """The batches under one id."""

    id: bytes
    next: int = 0
    open: OrderedDict[int, None] = field(default_factory=OrderedDict)


class Ticket(NamedTuple):
    """The name of a batch, which all its attempts share."""

    series: _Series
    number: int


class Numbers:
    """Gives each batch of a caller a name that no other batch has. All methods may be called on any thread."""

    __slots__ = ("_lock", "_series")

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._series: _Series | None = None

    def open(self, new_id: Callable[[], bytes]) -> Ticket:
        """Returns the ticket for a new batch. ``new_id()`` returns 16 bytes that no caller has had.

        If one slow batch has filled the window, later batches continue under a new id. So no batch waits for another one.
        """
        with self._lock:
            series = self._series
            if series is None or (series.open and series.next - next(iter(series.open)) >= callers.WINDOW):
                series = self._series = _Series(new_id())
            series.open[series.next] = None
            series.next += 1
            return Ticket(series, series.next - 1)

    def name(self, ticket: Ticket) -> tuple[bytes, int, int]:
        """Returns the id of the caller, the number and the watermark for the next attempt of an open batch."""
        with self._lock:
            return ticket.series.id, ticket.number, next(iter(ticket.series.open))

    def close(self, ticket: Ticket) -> None:
        """Call this when a batch makes no more attempts. The group may then drop its results."""
        with self._lock:
            ticket.series.open.pop(ticket.number, None)
