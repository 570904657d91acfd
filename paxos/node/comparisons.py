"""Decides when the named groups compare their values with those of other nodes: a few in each second."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Final

from paxos.group.group import Group

__all__ = ["Comparisons"]

#: The largest number of groups that begin a comparison in one second.
MOST: Final = 50


class Comparisons:
    """Gives each of the ``running`` groups with new values its turn. Use it on the applying thread only."""

    def __init__(self, running: Mapping[int, Group]) -> None:
        self._running = running
        self._waiting: dict[int, None] = {}  # groups that may have values that no other node has confirmed
        self._begun: list[int] = []  # groups whose comparison has begun in the last second

    def continue_with(self, active: Mapping[int, None]) -> None:
        """Ends the comparisons of the last second, and begins others. The groups ``active`` may have new values."""
        self._waiting |= active
        begun, self._begun = self._begun, []
        for id_ in begun:
            if (group := self._running.get(id_)) is not None:
                group.applier.when_idle(partial(self._end, group))
        for id_ in list(self._waiting):
            if len(self._begun) >= MOST:
                break
            del self._waiting[id_]
            if (group := self._running.get(id_)) is not None:
                group.applier.when_idle(partial(self._begin, group))

    def _begin(self, group: Group) -> None:
        if group.divergence.catch_up(group.applied + 1):
            self._begun.append(group.id)

    def _end(self, group: Group) -> None:
        if group.divergence.catch_up(group.applied + 1):
            self._waiting[group.id] = None
