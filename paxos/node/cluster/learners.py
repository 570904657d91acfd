"""Lets a learner of a named group become a voter only when it can serve the group (rule 83).

The engine knows only whether a learner has the log. So the learner tells the voters when it has also applied that log. It tells
all of them, because a leader that is being replaced leaves the promotion to the next leader.
"""

import itertools
import math
from collections.abc import Mapping
from functools import partial
from typing import Final

from paxos.group.group_runtime import GroupRuntime
from paxos.group.members.member_table import NO_NODE_ID, true_from
from paxos.group.system.group_table import GroupTable
from paxos.group.tasks.messages import AskPromotion
from paxos.group.tasks.runner import Task

#: The pause between two checks of a learner grows in these steps, up to a second.
PAUSE_STEP_SECONDS: Final = 0.05
#: A learner has caught up if it applies its whole backlog in this time.
SHORT_ROUND_NS: Final = 10**9


class Learners:
    """Asks for promotions in the ``running`` groups, and grants them. Use it on the applying thread only."""

    def __init__(self, table: GroupTable, running: Mapping[int, GroupRuntime]) -> None:
        self._table, self._running, self._first = table, running, running[0]
        self._asking: dict[int, Task] = {}  # by group
        self._ready: dict[int, set[int]] = {}  # by group: the learners that may become voters
        self._first.peers.on(AskPromotion, self._grant)

    def admit(self, group: GroupRuntime) -> None:
        """Call this after a named group has started."""
        group.engine.promote_only(NO_NODE_ID)
        group.members.after_each_read(partial(self._follow_members, group))
        self._follow_members(group)

    def forget(self, group: GroupRuntime) -> None:
        """Call this after a named group was closed."""
        self._asking.pop(group.id, None)
        self._ready.pop(group.id, None)

    def _follow_members(self, group: GroupRuntime) -> None:
        if group.id in self._ready:
            self._allow_next_promotion(group)
        if group.node_id not in group.members.now.learners:
            if (task := self._asking.pop(group.id, None)) is not None:
                task.cancel()
        elif group.id not in self._asking:
            self._asking[group.id] = group.maintenance.start(self._ask(group))

    # -- on a learner

    async def _ask(self, group: GroupRuntime) -> None:
        """Applies the backlog in rounds, as in section 4.2.1 of Ongaro's thesis. Then asks until it is promoted."""
        engine, caught_up, last_round = group.engine, False, math.inf
        begun, target = engine.now(), max(engine.chosen(), true_from(engine.membership()))
        for number in itertools.count(1):
            if not caught_up and group.applied + 1 >= target:
                this_round = engine.now() - begun
                # Under a load that a learner can only just follow, further rounds would never get shorter.
                worth_another_round = SHORT_ROUND_NS < this_round < last_round
                caught_up = not worth_another_round or group.applied + 1 >= engine.chosen()
                begun, target, last_round = engine.now(), engine.chosen(), this_round
            message = AskPromotion(group.id, caught_up and not _is_broken(group), _is_broken(group))
            self._first.peers.tell(group.members.now.voters, message)
            await group.maintenance.sleep(min(number * PAUSE_STEP_SECONDS, 1))

    # -- on a voter

    def _grant(self, node: int, message: AskPromotion) -> None:
        row, group = self._table.rows.get(message.group), self._running.get(message.group)
        if row is None or group is None or (learner := group.members.now.get(node)) is None:
            return
        up = self._first.engine.node.peers()
        old_voters = [learner.replaces] if learner.replaces else group.members.now.voters
        needs_vote = any(voter != group.node_id and not up.get(voter) for voter in old_voters)
        # A group on all nodes cannot choose another node, and a broken node votes like any other (rule 17).
        waits_in_vain = _is_broken(group) or (message.broken and row.everywhere)
        ready = self._ready.setdefault(group.id, set())
        if message.caught_up or needs_vote or waits_in_vain:
            ready.add(node)
        else:
            ready.discard(node)
        self._allow_next_promotion(group)

    def _allow_next_promotion(self, group: GroupRuntime) -> None:
        """Names the one learner that the engine may promote. Ready learners take turns, so that a dead one holds up no other."""
        ready = sorted(self._ready.pop(group.id).intersection(group.members.now.learners))
        if ready:
            self._ready[group.id] = set(ready)
        group.engine.promote_only(ready[group.engine.now() // 10**9 % len(ready)] if ready else NO_NODE_ID)


def _is_broken(group: GroupRuntime) -> bool:
    return group.state.stopped or group.state.hangs
