"""Compares this node's table of groups with those of the other nodes, and stops all groups if it differs (rule 19).

The table turns the name of a group into its id, and the nodes know each other's groups only by id. So a node with another table
would give one tenant the rows of another one, although all its logs have the right values.

The checksums of the tables travel with those of the first group's values; see :mod:`paxos.group.checks.divergence`. A node
answers even after it has stopped. A node of a release without this comparison sends no checksum, and counts as silent.

    the majority has another table --> stop all groups and all votes. The next start sets the log and all checkpoints aside
    no majority has the same table --> stop all groups, and keep everything. The next start compares again

A replay could build the wrong table again: the log does not show whether nodes of format 5 have refused a name. So a node whose
table was wrong applies nothing until it has a checkpoint of the first group from another node.
"""

from collections.abc import Mapping
from functools import partial
from typing import Final

from paxos.errors import Diverged
from paxos.group.checks.divergence import OPEN_ROUNDS, Agreement, decide
from paxos.group.group_runtime import GroupRuntime
from paxos.group.members.known_members import electorate
from paxos.group.members.member_table import node_names
from paxos.group.system.wrong_state import note_wrong
from paxos.native.log.quarantine_mark import mark, replace
from paxos.node.cluster.groups import Groups

#: The file that says that this node's table has once been wrong.
WRONG_TABLE: Final = "wrong-table"
FETCH_AGAIN_SECONDS: Final = 0.5


class TableComparison:
    """The :class:`paxos.group.checks.divergence.TableCheck` of a node. Use it on the applying thread only."""

    def __init__(self, groups: Groups) -> None:
        self._groups, self._first = groups, groups.first
        self._undecided = 0
        self._has_compared = self._is_confirmed = self._is_wrong = False
        first = self._first
        if WRONG_TABLE in first.engine.files().names() and first.checkpoints.supported and not first.checkpoints.newest:
            first.recovery.await_checkpoint()
            first.tasks.start(self._fetch_table())

    async def _fetch_table(self) -> None:
        while not self._first.checkpoints.newest:
            self._first.fetcher.fetch_at_least(1, urgent=True)
            await self._first.tasks.sleep(FETCH_AGAIN_SECONDS)
        self._first.engine.poke()

    @property
    def is_due(self) -> bool:
        return bool(self._undecided or (self._groups.table.rows and not self._is_confirmed))

    @property
    def is_urgent(self) -> bool:
        return not self._has_compared and bool(self._groups.table.rows)

    def _applied(self) -> int:
        """Returns the last instance that the table surely has. -1: the table is being replaced, or may be torn."""
        applier = self._first.applier
        is_rebuilt = applier.marked is not None and applier.marked.is_catching_up()
        is_unsure = applier.applying or applier.machines.system.torn or applier.state.needs_checkpoint or is_rebuilt
        return -1 if is_unsure else applier.table_applied

    def _checksum_after(self, instance: int) -> int | None:
        return self._groups.table.checksum_after(instance) if 0 <= instance <= self._applied() else None

    def checksum_up_to(self, instance: int) -> tuple[int, int] | None:
        instance = min(instance, self._applied())
        return None if (checksum := self._checksum_after(instance)) is None else (instance, checksum)

    def conclude(self, answers: Mapping[int, tuple[int, int]], *, final: bool) -> None:
        # The answers may concern different instances. So 0 stands for each checksum that this node had there, too.
        differences = {
            node: 0 if checksum == own else checksum + 1
            for node, (instance, checksum) in answers.items()
            if (own := self._checksum_after(instance)) is not None
        }
        if self._is_wrong or not differences:
            return
        voters = electorate(self._first.engine)
        agreement = decide(0, differences, voters)
        self._is_confirmed |= voters.votes(0, differences).count(0) >= voters.majority
        self._has_compared |= final or differences.keys() >= self._first.engine.node.peers().keys()
        if final:
            self._undecided = self._undecided + 1 if agreement is Agreement.OPEN else 0
        others = node_names(sorted(node for node, differs in differences.items() if differs))
        text = (
            f"the table of groups of this node is not that of {others}, so a name may lead to the data of another group"
        )
        if agreement is Agreement.WRONG:
            self._is_wrong, divergence = True, self._first.divergence
            self._stop(
                f"{text}. The majority is right. This node stops all groups, and its votes; {divergence.way_out}"
            )
            divergence.give_up_log(partial(_mark_as_wrong, [*self._groups.running.values()], text))
        elif (
            agreement is Agreement.NOBODY or (final and self._undecided >= OPEN_ROUNDS)
        ) and self._groups.stopped_by is None:
            self._stop(
                f"{text}. No majority agrees, so this node stops all groups, but still votes. Start all other voters with "
                "this release, and then restart this node. If it stops again, see `paxos help repair`"
            )

    def _stop(self, text: str) -> None:
        self._groups.stop_all(Diverged(text))
        self._first.alarms.sound("diverged", "%s", text, instance=self._first.applier.table_applied)


def _mark_as_wrong(groups: list[GroupRuntime], why: str) -> None:
    """Makes the next start distrust all states, because a group may have run with the kind of another one.

    The first group comes last. If a crash interrupts this, the node keeps its table, and finds the difference again.
    """
    for group in sorted(groups, key=lambda group: group.id, reverse=True):
        if group.applier.machines.stored():
            note_wrong(group.engine.files(), why)
        mark(group.engine.files(), 0, why)
        if not group.id:
            replace(group.engine.files(), WRONG_TABLE, why.encode())
