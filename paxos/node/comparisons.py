"""Decides when the groups compare their values and results with those of other nodes: a few in each second."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Final
from weakref import WeakSet

from paxos.group.group import Group

#: The largest number of groups that begin a comparison in one second.
MOST: Final = 50
#: The largest number of groups whose leader does a step of the check of results in one second. A record takes two or three.
MOST_STEPS: Final = 200


class Comparisons:
    """Gives each of the ``running`` groups with new values its turn. Use it on the applying thread only."""

    def __init__(self, running: Mapping[int, Group]) -> None:
        self._running = running
        self._waiting: dict[int, None] = {}  # groups that may have values that no other node has confirmed
        self._begun: list[int] = []  # groups whose comparison has begun in the last second
        self._unchecked: dict[int, None] = {}  # groups whose log may lack checksums of results
        self._due: WeakSet[Group] = WeakSet()  # groups whose step waits for a method of a state machine
        self._others = 0  # the number of busy groups, less one

    def continue_with(self, active: Mapping[int, None]) -> None:
        """Ends the comparisons of the last second, and begins others. The groups ``active`` may have new values."""
        self._waiting |= active
        self._unchecked |= active
        self._others = max(len(active) - 1, 0)
        self._check_some()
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

    def _check_some(self) -> None:
        steps = 0
        for id_ in list(self._unchecked):
            del self._unchecked[id_]
            if (group := self._running.get(id_)) is not None:
                self.check_results(group)
                if (steps := steps + group.leads()) >= MOST_STEPS:
                    break

    def check_results(self, group: Group) -> None:
        """Lets a group do the next step of its check of results."""
        if group not in self._due:  # the steps of a group whose method hangs must not pile up
            self._due.add(group)
            group.applier.when_idle(partial(self._check, group))

    def _check(self, group: Group) -> None:
        self._due.discard(group)
        if group.checks.step(group.leads(), self._others) and group.id:
            self._unchecked[group.id] = None

    def _begin(self, group: Group) -> None:
        if group.divergence.catch_up(group.applied + 1):
            self._begun.append(group.id)

    def _end(self, group: Group) -> None:
        if group.divergence.catch_up(group.applied + 1):
            self._waiting[group.id] = None
