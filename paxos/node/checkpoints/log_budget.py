"""Tells the operator which group takes too much of the disk, and stops a group that has used up its share.

A group that cannot make checkpoints keeps its values in files; see :mod:`paxos.group.checkpoints.unapplied`. All such groups of a
node split an allowance equally. The allowance is as large as the log budget.

A group *differs* if its replica on this node has diverged. A node that *abstains* neither votes nor learns in that group.
"""

import logging
from collections.abc import Mapping
from typing import Final

from paxos.errors import group_title
from paxos.group.checkpoints.checkpoint_manager import HUNG
from paxos.group.group_runtime import GroupRuntime
from paxos.group.system.group_table import GroupTable
from paxos.native.engine._node_engine import NodeEngine

#: A log is too long if it has more than this many times its budget for ``GRACE_NS``.
TOO_LONG_FACTOR: Final = 2
GRACE_NS: Final = 5_000_000_000

STOPPED: Final = (
    "the state machine of this group has stopped, and no other node has a newer checkpoint. Its values held back the deletion "
    "of the log of all groups, so this node has copied them to files beside its checkpoints. Correct the state machine, and "
    "restart the nodes: they apply these values then. If you do not need the group any more, drop it"
)
DIFFERS: Final = (
    "this node differs from the others in this group. The values of the group held back the deletion of the log of all groups, "
    "so this node has copied them to files beside its checkpoints. Follow the earlier alarm of the group"
)
ABSTAINS: Final = (
    "this node neither votes nor learns in this group any more, until it restarts. It differs from the others, so it takes none "
    "of their checkpoints, and its copied values take {size} bytes, more than the share of the group ({share} bytes). Follow "
    "the earlier alarm of the group soon, because the group tolerates one failure less"
)
NO_SPACE: Final = (
    "this node takes no more values for this group. The group cannot make a checkpoint ({why}), and its values since the last "
    "one take {size} bytes, more than its share of the disk ({share} bytes). Correct the code and restart the nodes, or drop "
    "the group. If a value can correct the state, call admin.checkpoint() of the group at this node: even if that call "
    "fails, the node takes values again for a while. Then propose the value, and call admin.checkpoint() once more"
)


class LogBudget:
    """Watches the log of a node, and the files of its ``running`` groups. Use it on the applying thread only.

    ``budget`` is the option ``log_budget``.
    """

    def __init__(self, engine: NodeEngine, running: Mapping[int, GroupRuntime], table: GroupTable, budget: int) -> None:
        self._engine = engine
        self._running = running
        self._table = table
        self._budget = budget
        self._long_since: int | None = None  # the time since which the log has been too long
        self._reported = 0  # the size of the log at the last alarm; 0: the log has been within its budget since then
        self._alarmed: dict[int, GroupRuntime] = {}  # by id: the groups whose copied values have raised an alarm
        self._abstaining: set[int] = set()

    def check(self) -> None:
        """Call this every second."""
        self._check_shares()
        self._check_length()

    def _check_shares(self) -> None:
        copying = [group for group in self._running.values() if group.checkpoints.unapplied.size]
        previous, self._alarmed = self._alarmed, {}  # the groups that stay in `previous` have recovered
        share = self._running[0].checkpoints.budget() // len(copying) if copying else 0
        for group in copying:
            group.guard(group.checkpoints.start_if_due)  # only a checkpoint frees the files
            size = group.checkpoints.unapplied.size
            why = HUNG if group.state.hangs else group.checkpoints.failures.last  # None: checkpoints work
            if group.state.differs and size > share and group.id not in self._abstaining:
                # The other nodes go on writing. For them, this node is now down in this group, which is always safe.
                self._abstaining.add(group.id)
                group.engine.abstain(True)
                previous.pop(group.id, None)
                text = ABSTAINS.format(size=size, share=share)
            elif group.error is not None:
                text = DIFFERS if group.state.differs else STOPPED
            elif why is not None and size > share and size != group.checkpoints.unapplied.excused:
                text = NO_SPACE.format(why=why, size=size, share=share)
                group.proposals.refuse_values(text)
            else:
                continue
            self._alarmed[group.id] = group
            if previous.pop(group.id, None) is None:
                group.alarms.sound("checkpoint-failed", "%s", text, level=logging.ERROR)
        for group in previous.values():
            group.proposals.refuse_values(None)

    def _check_length(self) -> None:
        used, now = self._engine.log_used(), self._engine.now()
        budget = self._budget + self._running[0].checkpoints.extra_budget()
        if used <= budget and self._reported:
            self._reported = 0
            for group in self._running.values():
                group.alarms.end("log-too-long")
        if used <= TOO_LONG_FACTOR * max(budget, self._reported):
            self._long_since = None
        elif self._long_since is None:
            self._long_since = now
        elif now - self._long_since >= GRACE_NS:
            self._reported = used
            self._report(used)

    def _report(self, used: int) -> None:
        id_ = self._engine.oldest_log_user() or 0
        if (group := self._running.get(id_)) is None:
            row = self._table.rows.get(id_)
            title = f"the group with the id {id_}" if row is None else group_title(row.name)
            why = "it does not run on this node; an earlier alarm says why"
        else:
            title = group_title(group.name)
            why = group.checkpoints.why_impossible() or (
                HUNG
                if group.applier.applying
                else "its checkpoints do not keep up with the writes; raise log_budget, or write less"
            )
        (group or self._running[0]).alarms.sound(
            "log-too-long",
            "the log has %d bytes, but log_budget is %d. The oldest part cannot be deleted, because %s needs it: %s",
            used, self._budget, title, why, level=logging.ERROR,
        )  # fmt: skip
