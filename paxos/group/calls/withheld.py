"""The answers that wait for a verdict, and the nodes that may already have answered their callers (rule 64)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from paxos.group.calls.proposals import Proposals
from paxos.native.engine.engine_events import UNKNOWN_CODE, Settled

#: Used instead of a node id if it is unknown at which nodes the calls were made.
ANY_NODE_ID: Final = 0


class Withheld:
    """Keeps the answers of one group for :mod:`paxos.group.checks.failed_call_vote`. Use it on the applying thread only."""

    __slots__ = ("_answers", "_proposals", "_takers")

    def __init__(self, proposals: Proposals) -> None:
        self._proposals = proposals
        self._answers: list[tuple[int, Sequence[Sequence[object]], Settled]] = []
        self._takers: dict[int, int] = {}  # by node: the last instance with a call that was made at that node

    def note_takers(self, instance: int, nodes: Sequence[int]) -> None:
        """Notes at which nodes the calls of an instance were made. The fast path does so only if a call has failed."""
        for node in nodes:
            if instance >= self._takers.get(node, 0):
                self._takers[node] = instance

    def takers_since(self, instance: int) -> set[int]:
        """Returns the nodes at which the calls of this instance, or of later instances, were made."""
        return {node for node, last in self._takers.items() if last >= instance}

    def add(self, instance: int, results: Sequence[Sequence[object]], settled: Settled) -> None:
        """Keeps the arguments of ``answer_all`` for an instance."""
        self._answers.append((instance, results, settled))

    def release(self, end: int) -> None:
        """Answers the callers of the instances below ``end``."""
        while self._answers and self._answers[0][0] < end:
            self._proposals.answer_all(*self._answers.pop(0)[1:])

    def discard(self) -> None:
        """Ends all calls without results. Call this after a checkpoint has replaced the state that gave the answers."""
        while self._answers:
            for seq, *_ in self._answers.pop()[2]:
                self._proposals.settle(seq, UNKNOWN_CODE)
