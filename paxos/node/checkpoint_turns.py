"""Decides when the groups of a node make their checkpoints: a few at a time, so that the node can do other work."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Mapping

    from paxos.group.group import Group

__all__ = ["Saves"]

#: The largest number of timed checkpoints that begin in one second.
TIMED: Final = 20
#: The largest number of groups that make a checkpoint at the same time.
AT_ONCE: Final = 4


class Saves:
    """Gives the groups their turns to make checkpoints. Use it on the applying thread only.

    ``groups`` are the groups of the node, except the first one. ``holder`` returns the id of the group that holds back the
    deletion of old log. ``poke`` makes the applying thread call ``go_on`` soon.
    """

    def __init__(
        self, groups: Mapping[int, Group], holder: Callable[[], int | None], poke: Callable[[], object]
    ) -> None:
        self._groups = groups
        self._holder = holder
        self._poke = poke
        self._untimed: list[int] = []  # groups that have their turn for a timed checkpoint before all others
        self._busy: list[Group] = []  # groups that make a checkpoint
        self.waiting: dict[int, None] = {}  # ids of the groups whose checkpoint waits until others are made

    def add(self, id_: int, group: Group) -> None:
        """Lets a new group take part."""
        group.manager.may_begin = partial(self._may_begin, id_, group)

    def begin_timed(self) -> None:
        """Makes some of the timed checkpoints that are due. Call this every second."""
        self._untimed = self._untimed or list(self._groups)
        begun = 0
        while self._untimed and begun < TIMED:
            group = self._groups.get(self._untimed.pop())
            begun += group is not None and group.manager.look()

    def _crowded(self) -> bool:
        """Whether enough groups are making a checkpoint.

        If one of these checkpoints hangs, the others would probably hang, too. Then no caller waits longer for them.
        """
        self._busy = [group for group in self._busy if group.manager.under_way and not group.closed]
        return len(self._busy) >= AT_ONCE and not any([group.manager.hangs for group in self._busy])

    def _may_begin(self, id_: int, group: Group) -> bool:
        """Returns whether a group may make a checkpoint now. If not, ``go_on`` continues it later."""
        if self._crowded() and id_ != self._holder():
            self.waiting[id_] = None
            return False
        self._busy.append(group)
        return True

    def go_on(self) -> None:
        """Begins checkpoints that have waited for others."""
        for id_ in list(itertools.islice(self.waiting, AT_ONCE)):
            if self._crowded():
                return
            del self.waiting[id_]
            if (group := self._groups.get(id_)) is not None:
                group.manager.go_on()
        if self.waiting and not self._crowded():
            self._poke()
