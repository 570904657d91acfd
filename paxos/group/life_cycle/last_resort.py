"""Lets a node whose state machine has failed or hangs lead its group, as long as no other node does (rule 17).

Even a failed group needs a leader for the library's own records: to change its members, to skip a value, and to be dropped. The
protocol does not need the state machine of the leader. So healthy nodes are preferred for better service, not for safety.
"""

from typing import Final

from paxos.group.life_cycle.group_state import GroupState
from paxos.group.members.leadership import Leadership
from paxos.group.tasks.peers import Peers
from paxos.group.tasks.runner import Signal, Task, Tasks
from paxos.native.engine._node_engine import GroupEngine

#: A failed node waits this many election timeouts for another leader. Healthy nodes start an election within two timeouts.
ELECTION_TIMEOUTS: Final = 3


class LastResort:
    """Decides when a failed node stands for election. A hang counts as a failure. Use it on the applying thread.

    ``election_timeout`` is in seconds. The steps of ``tasks`` must not wait for the state machines.
    """

    __slots__ = ("_changed", "_engine", "_leadership", "_max_wait", "_peers", "_state", "_task", "_tasks")

    def __init__(
        self,
        engine: GroupEngine,
        peers: Peers,
        state: GroupState,
        leadership: Leadership,
        tasks: Tasks,
        election_timeout: float,
    ) -> None:
        self._engine = engine
        self._peers = peers
        self._state = state
        self._leadership = leadership
        self._tasks = tasks
        self._max_wait = ELECTION_TIMEOUTS * election_timeout
        self._changed = Signal()
        self._task: Task | None = None

    def follow_changes(self) -> None:
        """Call this after the state of the group, or its leader, has changed."""
        if self._task is not None and not self._task.done():
            self._changed.notify()
        elif self._failed():
            self._task = self._tasks.start(self._stand_in_for_leaders())

    def _failed(self) -> bool:
        # A diverged node never leads: it must neither spread its own values nor add values to a foreign state.
        state = self._state
        return (state.error is not None or state.hangs) and not state.differs and not state.closed

    async def _stays(self, leader: int, max_wait: float | None = None) -> bool:
        """Returns whether ``leader`` (0: none) is unchanged for ``max_wait`` seconds, while this node remains failed."""
        deadline = None if max_wait is None else self._peers.deadline(max_wait, ELECTION_TIMEOUTS)
        return not await self._changed.until(
            lambda: self._leadership.leader_id != leader or not self._failed(), deadline
        )

    async def _stand_in_for_leaders(self) -> None:
        """Stands for election after a time without any leader. As the leader, keeps trying to hand over to a healthy node."""
        while self._failed():
            if leader := self._leadership.leader_id:
                await self._stays(leader)
            elif await self._stays(0, self._max_wait):
                self._state.lead_as_last_resort(True)
                await self._stays(0)
                while await self._stays(self._state.node_id, self._max_wait):
                    self._engine.transfer(0)  # has no effect until a node with a working state machine can take over
                self._state.lead_as_last_resort(False)
