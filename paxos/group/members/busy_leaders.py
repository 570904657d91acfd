"""Answers a busy leader, which cannot run its calls and asks for a takeover (rule 78).

The engine of the leader asks by itself, because its Python code may be blocked. See native/protocol/_requests.
"""

from collections.abc import Sized
from typing import Final

from paxos.native.engine._node_engine import GroupEngine
from paxos.native.engine.engine_events import LeaderBusy

#: ns for which a node gets no groups after it was busy, or has handed over all its own.
SPARED_NS: Final = 60 * 10**9
#: The thread of this node is not free if a question has waited for it longer than this many ns.
PROMPT_NS: Final = 250_000_000
#: After that, the node makes no offer for this many ns. Even a thread that is nearly always blocked sees some questions at once.
DECLINE_NS: Final = 500_000_000


class BusyLeaders:
    """Remembers which nodes were busy. All groups of a node share it. Use it on the applying thread only."""

    def __init__(self, queued: Sized) -> None:
        self._queued = queued  # the groups in the run queue of this node
        #: By node: the time until which the balancer gives it no groups.
        self.spared: dict[int, int] = {}
        self._declines_until = 0

    def spare(self, node: int, now: int) -> None:
        self.spared[node] = now + SPARED_NS

    def answer(self, engine: GroupEngine, question: LeaderBusy, is_eligible: bool) -> None:
        """Offers to take over, if this node is able to run the calls of the group, and its thread is free."""
        now = engine.now()
        self.spare(question.leader, now)
        if now - question.asked_at > PROMPT_NS:
            self._declines_until = now + DECLINE_NS
        elif is_eligible and now >= self._declines_until and not self._queued:
            engine.offer_takeover()
