"""Deletes the files of dropped groups."""

from __future__ import annotations

import contextlib
from functools import partial
from pathlib import Path
from typing import Final

from paxos.group.system.folders import DISCARDED
from paxos.group.system.group_table import GroupTable, group_of_file
from paxos.group.system.marks import MarkedMachines
from paxos.group.tasks.runner import Task, Tasks
from paxos.logger import logger
from paxos.native.engine._node_engine import NodeEngine
from paxos.native.log.freeing import remove_tree

#: Seconds until the files of a dropped group are deleted, and until the next attempt after a failure.
AFTER: Final = 1.0
AGAIN: Final = 60.0


class DroppedFiles:
    """The files of dropped groups on one node. Use it on the applying thread only.

    The state machines of groups may have files in ``directory``.
    """

    def __init__(self, engine: NodeEngine, table: GroupTable, tasks: Tasks, directory: Path) -> None:
        self._engine = engine
        self._table = table
        self._tasks = tasks
        self._directory = directory
        self._erasing: Task | None = None
        self._requested = False  # whether `erase` was called after the present pass over the files began
        self._open: dict[int, MarkedMachines] = {}  # the dropped groups that may still use their files

    def wait_for(self, id_: int, machines: MarkedMachines) -> None:
        """Keeps the files of a dropped group until its state machines have closed them (rule 61)."""
        self._open[id_] = machines

    def erase(self) -> None:
        """Deletes the files of all dropped groups soon. By then, the log says that they were dropped.

        Also deletes the stored states of the groups that have left this node.
        """
        if self._table.newest > len(self._table.rows) or any(self._directory.glob(f"{DISCARDED}/*/*")):
            self._requested = True
            if self._erasing is None or self._erasing.done():
                self._erasing = self._tasks.start(self._erase_until_none_is_left())

    async def _erase_until_none_is_left(self) -> None:
        pause = AFTER
        while self._requested:
            await self._tasks.sleep(pause)
            self._open = {id_: machines for id_, machines in self._open.items() if not machines.ended}
            self._requested, pause = bool(self._open), AFTER
            alive = frozenset([*self._table.rows, *self._open])
            deleting = self._tasks.submit(partial(self._delete, self._table.newest, alive))
            if (error := await deleting.error()) is not None:
                logger.warning("the files of a dropped group could not be removed: %s", error)
                self._requested, pause = True, AGAIN
            elif deleting.result():
                self._requested = True  # work that was under way may have written more files

    def _delete(self, newest: int, alive: frozenset[int]) -> int:
        """Runs on a background thread. Returns the number of deleted files in the data directory."""

        def gone(group: int) -> bool:
            return 0 < group <= newest and group not in alive

        files = self._engine.group(0).files()
        names = [name for name in files.names() if gone(group_of_file(name))]
        for name in names:
            with contextlib.suppress(FileNotFoundError):  # a checkpoint that was under way removes its own files
                files.remove_in_steps(name)
        for folder in self._directory.glob("group-*"):
            if folder.name[6:].isdecimal() and gone(int(folder.name[6:])):
                remove_tree(folder, lambda: files.hurried)
                names.append(folder.name)
        for folder in list(self._directory.glob(f"{DISCARDED}/*/*")):  # skips empty parents: a move may be in progress
            remove_tree(folder.parent, lambda: files.hurried)
        return len(names)
