"""Drops groups, so that no name ever refers to two working groups (rule 41).

A drop has three steps. Each is a record in a log, so the nodes finish a drop by themselves, even after a restart.

1. ``BeginDrop`` marks the group in the table of groups.
2. The nodes of the group propose a ``Tombstone`` in the log of the group. No node applies the instance with this record, or a
   later one. So no write is acknowledged any more, and no read index is reached.
3. A node that has seen the tombstone proposes ``DropGroup``. This record frees the name. Then the nodes delete their files.

A forced drop has only the last step.
"""

import contextlib
from typing import Final

from paxos.errors import OutcomeUnknown, PaxosError
from paxos.group.group_runtime import GroupRuntime
from paxos.group.system.group_table import GroupAnswer, GroupRow
from paxos.group.system.records import BeginDrop, DropGroup, Tombstone
from paxos.group.tasks.retry import Retry
from paxos.group.tasks.runner import Future, Signal, Tasks
from paxos.logger import logger
from paxos.node.cluster.commits import commit
from paxos.node.cluster.groups import Groups

#: The time limit of one attempt to get a record chosen, and the pause between two attempts, in seconds.
ATTEMPT_SECONDS: Final = 2.0
PAUSE_SECONDS: Final = 0.1
RISK: Final = (
    "nodes of the group that are cut off may still answer reads, and acknowledge writes that are lost, until they learn of "
    "the drop"
)


class Drops:
    """The drops that one node begins or finishes. ``tasks`` are those of the node. Use it on the applying thread only."""

    def __init__(self, groups: Groups, tasks: Tasks) -> None:
        self._first = groups.first
        self._table = groups.table
        self._running = groups.running
        self._tasks = tasks
        self._finishing: set[int] = set()  # the groups that have a task
        self._table_changed = Signal()

    def follow_table(self) -> None:
        """Call this after the running groups have been updated to match the table of groups."""
        self._table_changed.notify()
        for id_ in self._table.dropping:
            if id_ in self._running and id_ not in self._finishing:
                self._finishing.add(id_)
                self._tasks.start(self._finish(id_))

    async def drop(self, name: str, id_: int, force: bool, deadline: int) -> None:
        """Begins a drop, and waits until the group with this id is gone. ``deadline`` is a time of the engine in ns."""
        record = (DropGroup if force else BeginDrop)(name, id_).encode()
        answer: GroupAnswer = await commit(self._first, self._tasks, record, Retry(deadline / 1e9), repeatable=True)
        if (row := answer.group) is None:
            return  # an earlier attempt or another caller has dropped it
        if force:
            logger.warning("group %r was dropped by force: %s", name, RISK)
        try:
            dropped = await self._table_changed.until(lambda: row.id not in self._table.rows, deadline)
        except PaxosError as closed:
            raise OutcomeUnknown(f"{closed}. The drop has begun, and the cluster finishes it by itself") from closed
        if not dropped:
            raise _unfinished(row)

    async def _finish(self, id_: int) -> None:
        """Does the remaining steps. All nodes of the group do them, because any of these nodes may be cut off."""
        try:
            while id_ in self._table.dropping and (group := self._running.get(id_)) is not None:
                deadline = group.peers.deadline(ATTEMPT_SECONDS, 4)
                with contextlib.suppress(PaxosError):  # the next attempt follows
                    if not group.state.tombstoned:
                        await _propose_tombstone(group, deadline)
                    if group.state.tombstoned and id_ in self._table.dropping:
                        await self._first.proposals.commit(DropGroup(group.name, id_).encode(), deadline)
                await self._tasks.sleep(PAUSE_SECONDS)
        finally:
            self._finishing.discard(id_)


async def _propose_tombstone(group: GroupRuntime, deadline: int) -> None:
    """Returns when the proposal has ended. No node applies a tombstone, so the proposal fails even if it is chosen."""
    ended: Future[None] = Future()
    group.proposals.propose_unapplied(ended, Tombstone(group.id).encode(), deadline)
    await ended.wait()


def _unfinished(row: GroupRow) -> OutcomeUnknown:
    return OutcomeUnknown(
        f"the drop has begun, but has not ended in time. It needs a majority of the cluster, and a majority of the nodes "
        f"{list(row.voters)} of the group. The cluster then finishes it by itself. If these nodes are gone for good, use "
        f"`paxos admin drop --force`, or force=True. The risk: {RISK}"
    )
