"""Deletes the files of dropped groups, and the states of groups that have moved away.

The ids of groups only rise. So an id up to the table's ``newest`` that has no row belongs to a dropped group. A *placement*
counts the moves of a group. Before the state of a moved group is deleted, the file ``freed-<placement>`` records that.
"""

import contextlib
import sys
from functools import partial
from pathlib import Path
from typing import Final

from paxos.group.checkpoints.checkpoint_store import SUSPECT
from paxos.group.checkpoints.files import FREED, MANIFEST, freed_at, parse_name
from paxos.group.checkpoints.unapplied import FILE
from paxos.group.system.group_table import GroupTable, files_of_group, group_of_file
from paxos.group.system.marked_machines import MarkedMachines
from paxos.group.tasks.garbage import CLEAN_UP_SECONDS, collect
from paxos.group.tasks.runner import Task, Tasks
from paxos.logger import logger
from paxos.native.engine._node_engine import NodeEngine
from paxos.native.log.freeing import remove_tree
from paxos.syscalls import sync_path

#: Seconds until the files of a dropped group are deleted, and until the next attempt after a failure.
DELETE_AFTER_SECONDS: Final = 1.0
RETRY_SECONDS: Final = 60.0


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
        self._collecting: Task | None = None
        self._requested = False  # whether `erase` was called after the present pass over the files began
        self._open: dict[int, MarkedMachines] = {}  # the closed groups that may still use their files
        #: The groups whose states are not deleted yet, each with the placement under which it has left. They must not start.
        self.freeing: dict[int, int] = {}

    @property
    def is_erasing(self) -> bool:
        return self._erasing is not None and not self._erasing.done()

    def wait_for(self, id_: int, machines: MarkedMachines) -> None:
        """Keeps the files of a closed group until its state machines have closed them (rule 61)."""
        self._open[id_] = machines

    def erase(self) -> None:
        """Deletes the files of all dropped groups soon. By then, the log says that they were dropped.

        Also deletes the states of the groups in ``freeing``.
        """
        if self._table.newest > len(self._table.rows) or self.freeing:
            self._requested = True
            if self._erasing is None or self._erasing.done():
                self._erasing = self._tasks.start(self._erase_until_none_is_left())

    def free_memory(self) -> None:
        """Frees the memory of closed groups soon. That pauses the node, so a series of moves ends with only one collection."""
        if self._collecting is not None:
            self._collecting.cancel()
        self._collecting = self._tasks.start(self._collect())

    async def _collect(self) -> None:
        await self._tasks.sleep(CLEAN_UP_SECONDS)
        collect()

    async def _erase_until_none_is_left(self) -> None:
        pause = DELETE_AFTER_SECONDS
        while self._requested:
            await self._tasks.sleep(pause)
            self._open = {id_: machines for id_, machines in self._open.items() if not machines.ended}
            self._requested, pause = bool(self._open), DELETE_AFTER_SECONDS
            alive = frozenset([*self._table.rows, *self._open])
            freeing = {id_: at for id_, at in self.freeing.items() if id_ not in self._open}
            deleting = self._tasks.submit(partial(self._delete, self._table.newest, alive, freeing))
            if (error := await deleting.error()) is not None:
                logger.warning("the files of a dropped or moved group could not be removed: %s", error)
                self._requested, pause = True, RETRY_SECONDS
                continue
            self._requested |= bool(deleting.result())  # work that was in progress may have written more files
            for id_ in sorted(freeing.keys() & self._engine.group_ids()):
                self._engine.group(id_).trim_log_below(sys.maxsize)  # the engine keeps the records of rule 15
            for id_ in freeing.keys() - deleting.result():
                del self.freeing[id_]

    def _delete(self, newest: int, alive: frozenset[int], freeing: dict[int, int]) -> set[int]:
        """Runs on a background thread. Returns the groups that had anything to delete."""

        def gone(group: int) -> bool:
            return 0 < group <= newest and group not in alive

        def is_freed(name: str) -> bool:
            own = name.partition("-")[2]
            return group_of_file(name) in freeing and (parse_name(own) is not None or own.startswith((SUSPECT, FILE)))

        files = self._engine.group(0).files()
        for id_, placement in freeing.items():
            if not gone(id_) and freed_at(part := files_of_group(files, id_)) != placement:
                part.create(f"{FREED}{placement}").close()
        if freeing:
            files.sync_directory()  # after a crash, the node must know that it lacks these states (rule 80)
        names = [name for name in files.names() if gone(group_of_file(name)) or is_freed(name)]
        for name in sorted(names, key=lambda name: MANIFEST not in name):
            with contextlib.suppress(FileNotFoundError):  # a checkpoint that was in progress removes its own files
                files.remove_in_steps(name)
        found = set(map(group_of_file, names))
        for folder in self._directory.glob("group-*"):
            if folder.name[6:].isdecimal() and (gone(id_ := int(folder.name[6:])) or id_ in freeing):
                remove_tree(folder, lambda: files.hurried)
                sync_path(self._directory)  # a group that returns must not find a part of its old state
                found.add(id_)
        return found
