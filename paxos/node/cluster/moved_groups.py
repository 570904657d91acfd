"""Decides when a node deletes the state of a group that has moved away, and when it votes in that group again (rule 80).

1. The node *abstains*: it neither votes nor learns in the group. It asks the new voters for their checkpoints.
2. When a majority has one, the node closes the group. It writes the file ``freed-<placement>``, and deletes the state.
3. If the group returns, the node fetches a checkpoint, removes that file, and stops abstaining.

A *placement* counts the changes of a group's hosts, so it tells a return from an old row that a replay of the table brings back.
The file makes the node abstain after a restart, too: it has deleted values that it had accepted, so it must not vote.

The invariant: a node deletes its state only if a majority of the new voters has durable checkpoints of all that the node has.
A *row* is the group's entry in the table of groups, which the *first group* replicates. To *free* a group is to delete its state.
"""

import itertools
from collections.abc import Callable
from functools import partial
from typing import Final

from paxos.group.checkpoints.files import FREED, freed_at
from paxos.group.group_runtime import GroupRuntime
from paxos.group.system.group_table import GroupRow, GroupTable, files_of_group, group_of_file
from paxos.group.tasks.messages import AskOffer, Offer
from paxos.group.tasks.runner import Task
from paxos.logger import logger
from paxos.native.engine._node_engine import NodeEngine
from paxos.native.log._python_files import Files
from paxos.node.cluster.dropped_files import DroppedFiles

#: The pause between two attempts. Between the questions to the new voters, it grows up to the longest one.
PAUSE_SECONDS: Final = 0.25
LONGEST_PAUSE_SECONDS: Final = 10.0


class MovedGroups:
    """The groups that leave one node, or return to it. Make it before the engine starts, and use it on the applying thread.

    ``archived(group)`` says whether the archive needs nothing more of a group from this node.
    """

    def __init__(
        self, engine: NodeEngine, table: GroupTable, files: DroppedFiles, archived: Callable[[GroupRuntime], bool]
    ) -> None:
        self._table, self._files, self._archived = table, files, archived
        #: By id: the task that asks the new voters.
        self.asking: dict[int, Task] = {}
        self._confirmed: dict[int, tuple[int, int]] = {}  # by id: the `_position` that a majority has confirmed
        self._unmarking: set[int] = set()
        folder, logged = engine.group(0).files(), set(engine.group_ids())
        #: The groups of which the log or the checkpoints had anything at the start.
        self.stored = logged.union(map(group_of_file, folder.names()))
        #: By id: the placement under which the state was deleted.
        self._freed = {id_: at for id_ in self.stored if (at := freed_at(files_of_group(folder, id_))) is not None}
        files.freeing.update(self._freed)  # an earlier process may have ended in the middle of the deletion
        for id_ in sorted(logged.intersection(self._freed)):
            engine.group(id_).abstain(True)
            engine.group(id_).allow_leading(False)

    def stays_away(self, row: GroupRow, wanted: bool) -> bool:
        """Whether a freed group must not start. A replay of the first group also brings rows from before the move."""
        return row.id in self._freed and (row.placement <= self._freed[row.id] or not wanted)

    # -- leaving

    def may_free(self, group: GroupRuntime) -> bool:
        """Returns whether the state of a group that has moved away may be deleted now. If not, works towards that."""
        confirmed = self._confirmed.pop(group.id, None)
        busy = group.leads() or group.applier.applying or group.checkpoints.running or group.id in self._unmarking
        # A replica that has diverged (`differs`) keeps its files: they are the evidence of which node is right (rule 19).
        # A group whose state machines cannot make checkpoints is kept, too, unless it has failed on this node.
        if busy or group.state.differs or not (group.checkpoints.supported or group.error) or not self._archived(group):
            return False
        if confirmed == _position(group):
            return True
        if group.id not in self.asking or self.asking[group.id].done():
            self.asking[group.id] = group.maintenance.start(self._ask_voters(group))
        return False

    async def _ask_voters(self, group: GroupRuntime) -> None:
        """Asks until a majority of the voters has checkpoints that cover this node's state, and records that position."""
        for number in itertools.count(1):
            if (row := self._table.rows.get(group.id)) is None:
                return
            members, _ = group.members.read()
            has_left = members.find(group.node_id) is None  # a voter keeps its row until the change is complete
            # Abstain before asking. Otherwise the group could move back meanwhile, and this node could accept values that
            # the answers do not cover, and then delete them. The engine handles the order before it sends the question.
            self._abstain(group, has_left)
            if has_left:
                _, needed = _position(group)
                question = AskOffer(number, needed)  # an idle voter makes a checkpoint for it
                deadline = group.peers.deadline(min(number, LONGEST_PAUSE_SECONDS))  # a busy voter answers late
                offers = await group.peers.ask(sorted(members.voters), question, Offer, deadline)
                # `proven`: the voter has verified its checkpoint, and keeps it after a restart.
                have = [offer for offer in offers.values() if offer.proven and offer.instance >= needed]
                if 2 * len(have) > len(members.voters):
                    self._confirmed[group.id] = members.version, needed
                    return
            # The group sends no changes of its members to a node that has left. So ask the voters for them, in turn.
            group.members.ask(row.voters[number % len(row.voters)])
            await group.maintenance.sleep(min(number * PAUSE_SECONDS, LONGEST_PAUSE_SECONDS))

    def _abstain(self, group: GroupRuntime, abstains: bool) -> None:
        if not (group.closed or group.state.differs or group.id in self._freed):
            group.engine.abstain(abstains)

    def stop_asking(self, group: GroupRuntime) -> None:
        """Call this if a group is closed, or wanted here again."""
        self._confirmed.pop(group.id, None)
        if (task := self.asking.pop(group.id, None)) is not None:
            task.cancel()
            self._abstain(group, False)

    def free(self, row: GroupRow) -> None:
        """Deletes the state of a closed group soon."""
        self._freed[row.id] = self._files.freeing[row.id] = max(row.placement, self._freed.get(row.id, 0))
        self._files.erase()
        self._files.free_memory()

    # -- returning

    def admit(self, group: GroupRuntime) -> None:
        """Call this after a group has started."""
        if group.id in self._freed:
            group.engine.abstain(True)  # after the loss of the log, the replica is new
            group.state.await_initial_checkpoint(True)
            group.maintenance.start(self._vote_after_checkpoint(group))

    async def _vote_after_checkpoint(self, group: GroupRuntime) -> None:
        """Fetches the state of a group that has returned, and then lets this node vote again."""
        checkpoints = group.checkpoints
        # `unapplied` has files with the values after a checkpoint. Wait until the newest checkpoint and these files cover
        # all instances that this node knows to be chosen, without a gap.
        while checkpoints.unapplied.first_missing(checkpoints.newest) < (needed := max(group.engine.chosen(), 1)):
            group.fetcher.fetch_at_least(needed, urgent=True)
            await group.maintenance.sleep(PAUSE_SECONDS)
        self._unmarking.add(group.id)
        while (error := await group.maintenance.submit(partial(_unmark, group.engine.files())).error()) is not None:
            logger.error("this node cannot vote in group %r until it can remove a file: %s", group.name, error)
            await group.maintenance.sleep(LONGEST_PAUSE_SECONDS)
        self._unmarking.remove(group.id)
        del self._freed[group.id]
        self.stop_asking(group)
        self._abstain(group, False)
        group.state.await_initial_checkpoint(False)


def _position(group: GroupRuntime) -> tuple[int, int]:
    """Returns the version of the members, and the instance of a checkpoint that would cover all that this node has."""
    members, chosen = group.members.read()
    # `last()` has the last applied instance of each state machine. A checkpoint at N covers the instances below N.
    return members.version, max(1, chosen, group.checkpoints.newest, max(group.applier.last().values()) + 1)


def _unmark(files: Files) -> None:
    for name in files.names():
        if name.startswith(FREED):
            files.remove(name)
    files.sync_directory()  # or the next start would delete a state with which this node has voted
