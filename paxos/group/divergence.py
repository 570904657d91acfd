"""Checks that all nodes have the same values, by comparing their chain checksums after the same instance.

Once a second, each node selects an instance, and asks the other nodes for their chain checksums after this instance. It
selects the highest instance that a majority of the voters knows. If the node has not learned this instance yet, it
selects its own newest instance. Each node knows the checksums of all instances in its log, so the other nodes can
answer for the same instance.

The majority of the voters decides which node is wrong (rule 19). Members without a vote are compared as well, but do
not count for the majority. A node that differs from the majority takes these steps:

- It stops applying values, and gives up the mastership.
- It stops voting (rule 28). Its log holds values that were not chosen, so its promises and accepted values are not
  reliable either. At its next start, the node sets the log aside and joins again.
- At its next start it does not trust its checkpoints either, except those that hold only instances in which it agreed
  with a majority earlier.

If no majority agrees, all nodes stop applying, because it is not known which nodes are right. If missing answers could
still lead to a majority, a node first waits for them, for at most 10 comparisons.

The messages are little-endian like those in checkpoints/transfer.py: type u8, then

    CHAIN?    number u32, instance u64
    CHAIN     number u32, instance u64, chain u32 (0: not known there), chosen u64, first_kept u64 (not used)
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import Final

from paxos.alarm import Alarms
from paxos.engine._node_base import NodeBase
from paxos.errors import Diverged
from paxos.members.membership import voters as voters_of
from paxos.system.results import RESULTS, UNDECIDED, Results, Verdict, decide
from paxos.tasks.background import Background

__all__ = ["MESSAGES", "Reconcile"]

ASK_CHAIN, CHAIN = 16, 17
MESSAGES: Final = (ASK_CHAIN, CHAIN, RESULTS)
_ASK: Final = struct.Struct("<BIQ")
_CHAIN: Final = struct.Struct("<BIQIQQ")

#: Seconds between two comparisons. Each comparison waits this long for answers.
EVERY: Final = 1.0
#: Seconds between two attempts to mark a wrong log.
MARK_AGAIN: Final = 10


class Reconcile:
    """Compares this node's values in one group with the values of the other nodes. Use it on the applying thread only.

    If ``results`` is given, the results of the state machines are compared as well. If this node turns out to be wrong
    and ``heal`` is True, it writes a mark into its data directory. Because of this mark, the next start sets the log
    aside. Without ``timed``, the owner calls ``turn``.
    """

    def __init__(
        self,
        engine: NodeBase,
        background: Background,
        alarms: Alarms,
        *,
        results: Results | None = None,
        heal: bool = True,
        timed: bool = True,
    ) -> None:
        self._engine = engine
        self._background = background
        self._alarms = alarms
        self._heal = heal
        self.results = results
        self._number = 0  # number of the present comparison
        self._instance = -1  # the instance of the present comparison; -1: no comparison is running
        self._own = 0  # this node's chain checksum at `_instance`; 0: not known
        self._answers: dict[int, int] = {}  # chain checksums of the other nodes, by node
        self._chosen: dict[int, int] = {}  # chosen watermarks from the answers to the previous comparison, by node
        self._heard: dict[int, int] = {}  # chosen watermarks from the answers to the present comparison, by node
        # Callbacks that wait for a chain checksum from this node's engine, by instance.
        self._wanted: dict[int, list[Callable[[int], object]]] = {}
        self._undecided = 0
        self._closed = False
        #: A function that makes this node stop applying values. The group sets this function.
        self.stop: Callable[[int, Diverged], object] = lambda instance, error: None
        #: This node and a majority have the same values in all instances below this one.
        self.compared = 0
        #: The reason why this node has stopped applying. None: no difference was found.
        self.diverged: Diverged | None = None
        if timed:
            background.later(EVERY, self._tick)

    def close(self) -> None:
        """Ends the comparisons."""
        self._closed = True
        self.stop = lambda instance, error: None

    # -- comparing

    def _tick(self) -> None:
        self.turn()
        if not self._closed and self.diverged is None:
            self._background.later(EVERY, self._tick)

    def turn(self) -> None:
        """Ends the present comparison, and begins the next one. Without ``timed``, call this about once a second."""
        if self._closed or self.diverged is not None:
            return
        if self._instance >= 0:
            self._conclude()
        self._compare_results()
        self.compare()

    def catch_up(self, chosen: int) -> bool:
        """Does the next step of a comparison: begins it, or ends it.

        Begins none if all instances below ``chosen`` were compared. Returns whether another step must follow.
        """
        if self._closed or self.diverged is not None:
            return False
        if self._instance >= 0:
            self._conclude()
        elif self.compared < chosen:
            self.turn()
            return True
        return self.compared < chosen

    def compare(self) -> None:
        """Starts a comparison now. Asks all other nodes for their chain checksum at one instance."""
        status = self._engine.status()
        if not status["formed"] or self.diverged is not None or self._closed:
            return
        voters, votes = self._electorate()
        known = [chosen for node, chosen in self._chosen.items() if node in voters]
        if votes or not known:
            known.append(status["chosen"])
        known.sort(reverse=True)
        common = known[min((len(voters) + votes) // 2, len(known) - 1)]
        instance = min(status["chosen"], common) - 1
        self._number = (self._number + 1) & 0xFFFFFFFF
        self._instance = max(instance, 0)
        self._own = 0
        self._answers, self._heard = {}, {}
        for node in status["peers"]:
            self._engine.send(node, _ASK.pack(ASK_CHAIN, self._number, self._instance))
        number = self._number
        self._want(self._instance, lambda chain: self._have_own(number, chain))

    def _compare_results(self) -> None:
        if self.results is None or self.diverged is not None:
            return
        self.results.tell(self._engine.status()["peers"])
        if (found := self.results.compare(*self._electorate())) is not None:
            instance, self.diverged = found
            self.stop(instance, self.diverged)

    def _electorate(self) -> tuple[frozenset[int], bool]:
        """Returns the other voters, and whether this node votes."""
        own, all_ = self._engine.status()["node_id"], voters_of(self._engine.membership())
        return all_ - {own}, own in all_

    def _have_own(self, number: int, chain: int) -> None:
        if number == self._number:
            self._own = chain

    def _conclude(self) -> None:
        """Ends the present comparison, and acts on its answers."""
        instance, self._instance = self._instance, -1
        self._chosen, answers = self._heard, self._answers
        if not self._own or not answers:
            return
        voters, votes = self._electorate()
        verdict = decide(self._own, answers, voters, votes)
        self._undecided = self._undecided + 1 if verdict is Verdict.OPEN else 0
        if verdict is Verdict.EQUAL:
            if 2 * (len(voters & answers.keys()) + votes) > len(voters) + votes:
                self.compared = instance + 1
        elif verdict is Verdict.WRONG:
            self._in_the_minority(instance)
        elif verdict is Verdict.NOBODY or self._undecided >= UNDECIDED:
            self._nobody_is_right(instance, answers)

    # -- diverged

    def _in_the_minority(self, instance: int) -> None:
        todo = (
            "restart this node: it then sets its log aside, and fetches everything from the other nodes"
            if self._heal
            else "open this node again with the option heal_divergence=True: it then moves its log to quarantine/, and "
            "fetches everything from the other nodes"
        )
        error = self.diverged = Diverged(
            f"the values of this node are not those of the majority: the first difference is between instances "
            f"{self.compared} and {instance}. This node stops applying and voting; {todo}"
        )
        self.stop(instance, error)
        self._engine.part()
        if self._heal:
            self._distrust(self.compared, str(error))

    def old_copy(self, why: str) -> None:
        """Call this if the log is an old copy (rule 31). Even if the next start reaches no other node, it sets the log
        aside. The values in the log were chosen, so the checkpoints stay."""
        self._distrust((1 << 64) - 1, why)

    def _distrust(self, first: int, why: str) -> None:
        """Marks the log as wrong from instance ``first`` on. If the disk refuses the mark, tries again later."""

        def marked(_: None, error: BaseException | None) -> None:
            if error is None or self._closed:
                return
            self._alarms.sound(
                "heal-failed",
                "this node cannot mark its log as wrong: %s. It tries again every %d seconds. Do not restart the node "
                "before the disk takes the mark, because the next start would use the log again",
                error,
                MARK_AGAIN,
            )
            self._background.later(MARK_AGAIN, lambda: self._distrust(first, why))

        self._background.run(lambda: self._engine.distrust(first, why), marked)

    def _nobody_is_right(self, instance: int, answers: dict[int, int]) -> None:
        said = ", ".join(f"node {node}: {chain:08x}" for node, chain in sorted(answers.items()))
        self.diverged = Diverged(
            f"the values of the nodes differ, and no majority agrees: the chain checksum after instance {instance} is "
            f"{self._own:08x} here, {said}. All nodes stop applying, because it is not known which nodes are right. "
            "Keep all data directories, compare the logs, and restore a backup into new directories"
        )
        self.stop(instance, self.diverged)

    # -- messages

    def receive(self, node: int, data: bytes) -> None:
        """Handles a message from another node that begins with one of ``MESSAGES``."""
        if self._closed:
            return
        if data[0] == RESULTS:
            if self.results is not None:
                self.results.receive(node, data)
        elif data[0] == ASK_CHAIN and len(data) == _ASK.size:
            _, number, instance = _ASK.unpack(data)
            self._want(instance, lambda chain: self._answer(node, number, instance, chain))
        elif data[0] == CHAIN and len(data) == _CHAIN.size:
            _, number, instance, chain, chosen, _ = _CHAIN.unpack(data)
            if number == self._number:
                self._heard[node] = chosen
                if chain and instance == self._instance:
                    self._answers[node] = chain

    def _answer(self, node: int, number: int, instance: int, chain: int) -> None:
        status = self._engine.status()
        data = _CHAIN.pack(CHAIN, number, instance, chain, status["chosen"], status["first_kept"])
        self._engine.send(node, data)

    # -- checksums from the engine

    def _want(self, instance: int, call: Callable[[int], object]) -> None:
        waiting = self._wanted.setdefault(instance, [])
        waiting.append(call)
        if len(waiting) == 1:
            self._engine.ask_chain(instance)

    def known(self, instance: int, chain: int) -> None:
        """Handles the engine's answer to ``ask_chain``. ``chain`` is 0 if the engine does not know the checksum."""
        for call in self._wanted.pop(instance, ()):
            call(chain)
