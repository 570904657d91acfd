"""Deletes the files of dropped groups."""

from __future__ import annotations

import contextlib
import logging
import shutil
from pathlib import Path
from typing import Final

from paxos.engine._node_base import NodeBase
from paxos.system.group_table import GroupTable, group_of_file
from paxos.tasks.background import Background

__all__ = ["DroppedFiles"]

logger = logging.getLogger("paxos")

#: Seconds until the files of a dropped group are deleted, and until the next attempt after a failure.
AFTER: Final = 1.0
AGAIN: Final = 60.0


class DroppedFiles:
    """The files of dropped groups on one node. Use it on the applying thread only.

    The state machines of groups may have files in ``directory``; None: the disk is simulated.
    """

    def __init__(self, engine: NodeBase, table: GroupTable, background: Background, directory: Path | None) -> None:
        self._engine = engine
        self._table = table
        self._background = background
        self._directory = directory
        self._erasing = False

    def erase(self, after: float = AFTER) -> None:
        """Deletes the files of all dropped groups soon. By then, the log says that they were dropped."""
        if not self._erasing and self._table.newest > len(self._table.rows):
            self._erasing = True
            self._background.later(after, self._erase_now)

    def _erase_now(self) -> None:
        files, place = self._engine.files(), self._directory
        newest, alive = self._table.newest, frozenset(self._table.rows)  # `work` runs on another thread

        def gone(group: int) -> bool:
            return 0 < group <= newest and group not in alive

        def work() -> int:
            names = [name for name in files.names() if gone(group_of_file(name))]
            for name in names:
                with contextlib.suppress(FileNotFoundError):  # a checkpoint that was under way removes its own files
                    files.remove_in_steps(name)
            for folder in place.glob("group-*") if place is not None else ():
                if folder.name[6:].isdecimal() and gone(int(folder.name[6:])):
                    shutil.rmtree(folder)
            return len(names)

        def done(count: int | None, error: BaseException | None) -> None:
            self._erasing = False
            if error is not None:
                logger.warning("the files of a dropped group could not be removed: %s", error)
                self.erase(AGAIN)
            elif count:
                self.erase()  # work that was under way may have written more files

        self._background.run(work, done)
