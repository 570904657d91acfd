"""Checks that all nodes have the same values, by comparing their chain checksums after the same instance.

The *chain checksum* of an instance covers all chosen values up to it. So one equal checksum confirms the whole prefix of the log.

Once a second, each node selects an instance, and asks the other nodes for their chain checksums after this instance. It
selects the highest instance that a majority of the voters has learned. If the node itself is not that far yet, it
selects its own newest instance. Each node knows the checksums of all instances in its log, so the other nodes can
answer for the same instance. A node that has compared all its instances asks only every ten seconds.

The majority of the voters decides which node is wrong (rule 19). Members without a vote are compared as well, but do
not count toward the majority. A node that differs from the majority takes these steps:

- It stops applying values, and gives up the leadership.
- It stops voting (rule 28). Its log holds values that were not chosen, so its promises and accepted values are not
  reliable either. At its next start, the node sets the log aside and joins again.
- At its next start, it also distrusts its checkpoints. A checkpoint is exempt if an earlier comparison with a majority has
  confirmed all its instances.

If no majority agrees, all nodes stop applying, because it is not known which nodes are right. If missing answers could
still lead to a majority, a node first waits for them, for at most 10 comparisons.

In the first group, each answer also has a checksum of the table of groups; see :mod:`paxos.node.checks.table_comparison`.
"""

import enum
import itertools
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, Protocol

from paxos.alarm import Alarms
from paxos.errors import Diverged
from paxos.group.members.known_members import Voters, electorate
from paxos.group.tasks.completion import nanoseconds
from paxos.group.tasks.messages import AskChain, Chain
from paxos.group.tasks.peers import Peers
from paxos.group.tasks.runner import Future, Tasks
from paxos.native.engine._node_engine import GroupEngine

#: Seconds between two comparisons. Each comparison waits this long for answers.
COMPARE_SECONDS: Final = 1.0
#: The first and the longest pause between the comparisons of a node that has just started, in seconds.
EARLY_PAUSE_SECONDS: Final = 0.01, 0.1
#: Without new instances, a node compares only once in this many intervals.
IDLE_FACTOR: Final = 10
#: Seconds between two attempts to write the marker file for a diverged log.
MARK_AGAIN_SECONDS: Final = 10
#: If this many comparisons in a row find a difference but no majority, a node stops waiting for missing answers.
OPEN_ROUNDS: Final = 10


class Agreement(enum.Enum):
    """The outcome of a comparison of checksums for this node (rule 19)."""

    EQUAL = "all nodes that answered agree with this one"
    RIGHT = "the majority agrees with this node"
    WRONG = "the majority has another checksum"
    OPEN = "no majority agrees yet, but the missing answers may lead to a majority"
    NOBODY = "no majority agrees, and the missing answers cannot change that"
    UNANSWERED = "no voter has answered"


def decide(own: int, answers: Mapping[int, int], voters: Voters) -> Agreement:
    """Decides whether this node is wrong.

    - ``own``: the checksum of this node.
    - ``answers``: the checksums of the other nodes that have answered. Those of members without a vote are compared, but
      do not count toward the majority.
    """
    if {own}.issuperset(answers.values()):
        return Agreement.EQUAL
    counted = Counter(voters.votes(own, answers))
    if {own}.issuperset(counted):
        return Agreement.RIGHT if counted else Agreement.UNANSWERED
    value, count = counted.most_common(1)[0]
    if count >= voters.majority:
        return Agreement.RIGHT if value == own else Agreement.WRONG
    return Agreement.OPEN if count + len(voters.nodes) - counted.total() >= voters.majority else Agreement.NOBODY


class TableCheck(Protocol):
    """The part of a comparison that concerns the table of groups. A checksum comes with the instance after which it holds."""

    @property
    def is_due(self) -> bool:
        """Whether even an idle node must compare, because no majority has confirmed its table, or a difference is open."""

    def checksum_up_to(self, instance: int) -> tuple[int, int] | None:
        """Returns this node's checksum after this instance or an earlier one, or None."""

    @property
    def is_urgent(self) -> bool:
        """Whether the node has groups, and has not compared its table since its start."""

    def conclude(self, answers: Mapping[int, tuple[int, int]], *, final: bool) -> None:
        """Acts on the checksums of the other nodes. ``final``: this comparison gets no more answers."""


class Divergence:
    """Compares this node's values in one group with the values of the other nodes. Use it on the applying thread only.

    ``stop(instance, error)`` must make this node stop applying values. If this node turns out to be wrong and ``heal`` is True,
    it writes a marker file into its data directory. So the next start sets the log aside. With ``timed``, a task
    compares once a second. Otherwise the owner calls ``catch_up``, so that an idle group needs no timer.
    """

    def __init__(
        self,
        engine: GroupEngine,
        peers: Peers,
        tasks: Tasks,
        alarms: Alarms,
        stop: Callable[[int, Diverged], object],
        *,
        heal: bool = True,
        timed: bool = True,
    ) -> None:
        self._engine = engine
        self._peers = peers
        self._tasks = tasks
        self._stop = stop
        self._alarms = alarms
        self._heal = heal
        self._number = 0  # number of the present comparison
        self._instance = -1  # the instance of the present comparison; -1: no comparison is running
        self._own = 0  # this node's chain checksum at `_instance`; 0: not known
        self._answers: dict[int, int] = {}  # chain checksums of the other nodes, by node
        self._tables: TableCheck | None = None  # only the first group has one
        self._table_answers: dict[int, tuple[int, int]] = {}  # by node
        self._chosen: dict[int, int] = {}  # chosen watermarks from the answers to the previous comparison, by node
        self._next_chosen: dict[int, int] = {}  # chosen watermarks from the answers to the present comparison, by node
        # By instance: the requests that wait for a chain checksum from this node's engine, with their senders.
        self._questions: dict[int, list[tuple[int, AskChain]]] = {}
        self._awaited: dict[int, Future[int]] = {}  # likewise, for `chain_after`
        self._undecided = 0  # the number of consecutive comparisons with the outcome OPEN
        #: This node and a majority have the same values in all instances below this one.
        self.compared = 0
        #: The reason why this node has stopped applying. None: no difference was found.
        self.diverged: Diverged | None = None
        self._answered_by = 0  # until this time, answers may be in flight
        peers.on(AskChain, self._on_question)
        peers.on(Chain, self._on_answer)
        if timed:
            tasks.start(self._compare_regularly())

    def compare_tables_with(self, tables: TableCheck | None) -> None:
        """Adds the table of groups to the comparisons. That part needs all groups, so it is made later."""
        self._tables = tables

    # -- comparing

    @property
    def _ended(self) -> bool:
        return self._tasks.closed or self.diverged is not None

    async def _compare_regularly(self) -> None:
        for interval in itertools.cycle(range(IDLE_FACTOR)):
            await self._tasks.sleep(max(COMPARE_SECONDS, self._peers.stretch(0)))
            if self._ended:
                return
            if self._instance >= 0:
                self._conclude()
            is_undecided = self._undecided or (self._tables is not None and self._tables.is_due)
            if interval == 0 or is_undecided or self.compared < self._engine.chosen():
                self.compare()

    def catch_up(self, chosen: int) -> bool:
        """Does the next step of a comparison: begins it, or ends it.

        No comparison begins if all instances below ``chosen`` were compared. Returns whether another step must follow.
        """
        if self._ended:
            return False
        if self._instance >= 0:
            if self._tasks.now() < self._answered_by:
                return True
            self._conclude()
        elif self.compared < chosen:
            self.compare()
            return True
        return self.compared < chosen

    def leader_found(self) -> None:
        """Call this when a leader has taken over. The node is about to serve, so its table cannot wait for the timer."""
        if self._tables is not None and self._tables.is_urgent:
            self._tasks.start(self._compare_early(self._tables))

    async def _compare_early(self, tables: TableCheck) -> None:
        async for _ in self._tasks.attempts(self._tasks.now() + nanoseconds(COMPARE_SECONDS), *EARLY_PAUSE_SECONDS):
            if not tables.is_urgent:
                return
            self.compare()

    def compare(self) -> None:
        """Starts a comparison now. Asks all other nodes for their chain checksum at one instance."""
        if not self._engine.node.bootstrapped() or self._ended:
            return
        own = self._engine.chosen()
        voters = electorate(self._engine)
        known = sorted(voters.votes(own, self._chosen), reverse=True) or [own]
        common = known[min(voters.majority, len(known)) - 1]
        instance = min(own, common) - 1
        self._number = (self._number + 1) & 0xFFFFFFFF
        self._instance = max(instance, 0)
        self._own = 0
        self._answers, self._table_answers, self._next_chosen = {}, {}, {}
        self._answered_by = self._peers.deadline(0)
        for node in self._engine.node.peers():
            self._peers.send(node, AskChain(self._number, self._instance))
        self._ask_engine(self._instance)

    def _conclude(self) -> None:
        """Ends the present comparison, and acts on its answers."""
        instance, self._instance = self._instance, -1
        self._chosen = self._next_chosen
        if self._own and self._answers:
            self._compare_chains(instance, self._answers)
        if self._tables is not None and self.diverged is None:
            self._tables.conclude(self._table_answers, final=True)

    def _compare_chains(self, instance: int, answers: dict[int, int]) -> None:
        voters = electorate(self._engine)
        agreement = decide(self._own, answers, voters)
        self._undecided = self._undecided + 1 if agreement is Agreement.OPEN else 0
        if agreement is Agreement.EQUAL:
            if len(voters.votes(self._own, answers)) >= voters.majority:
                self.compared = instance + 1
        elif agreement is Agreement.WRONG:
            self._in_the_minority(instance)
        elif agreement is Agreement.NOBODY or self._undecided >= OPEN_ROUNDS:
            self._nobody_is_right(instance, answers)

    # -- diverged

    @property
    def way_out(self) -> str:
        """The advice for a node in the minority."""
        if self._heal:
            return "restart this node: it then sets its log aside, and fetches everything from the other nodes"
        return (
            "open this node again with the option self_repair=True, and restart it when this alarm returns: it then moves its "
            "log to quarantine/, and fetches everything from the other nodes"
        )

    def _in_the_minority(self, instance: int) -> None:
        error = self.diverged = Diverged(
            f"the values of this node are not those of the majority: the first difference is between instances "
            f"{self.compared} and {instance}. This node stops applying and voting; {self.way_out}"
        )
        self._stop(instance, error)
        self.give_up_log(partial(self._engine.distrust, self.compared, str(error)))

    def give_up_log(self, mark: Callable[[], None]) -> None:
        """Stops voting (rule 28). With ``heal``, ``mark`` writes the files that make the next start set the log aside."""
        self._engine.node.stop_voting()
        if self._heal:
            self._distrust(mark)

    def old_copy(self, why: str) -> None:
        """Call this if the log is an old copy (rule 31). The node sets the log aside at its next start, even if it reaches no
        other node. The values in the log were chosen, so the checkpoints stay."""
        # The alarm asks for a restart. Without the marker file, the next start could vote with this log.
        mark = partial(self._engine.distrust, (1 << 64) - 1, why)
        self._distrust(mark, lambda: self._alarms.sound("old-copy", "%s", why))

    def _distrust(self, mark: Callable[[], None], then: Callable[[], None] = lambda: None) -> None:
        """Marks the log as wrong with ``mark``, and calls ``then``. Retries after a disk error."""
        # The first write begins now, and not in a later step, because the program may close the node after the alarm.
        self._tasks.start(self._repeat_until_marked(self._tasks.submit(mark), mark, then))

    async def _repeat_until_marked(
        self, writing: Future[None], mark: Callable[[], None], then: Callable[[], None]
    ) -> None:
        while (error := await writing.error()) is not None:
            self._alarms.sound(
                "heal-failed",
                "this node cannot mark its log as wrong: %s. It tries again every %d seconds. Do not restart the node "
                "before the marker file is written, because the next start would use the log again",
                error,
                MARK_AGAIN_SECONDS,
            )
            await self._tasks.sleep(MARK_AGAIN_SECONDS)
            writing = self._tasks.submit(mark)
        then()

    def _nobody_is_right(self, instance: int, answers: dict[int, int]) -> None:
        said = ", ".join(f"node {node}: {chain:08x}" for node, chain in sorted(answers.items()))
        self.diverged = Diverged(
            f"the values of the nodes differ, and no majority agrees: the chain checksum after instance {instance} is "
            f"{self._own:08x} here, {said}. All nodes stop applying, because it is not known which nodes are right. "
            "Keep all data directories, compare the logs, and restore a backup into new directories"
        )
        self._stop(instance, self.diverged)

    # -- messages

    def _on_question(self, node: int, question: AskChain) -> None:
        self._ask_engine(question.instance, (node, question))

    def _on_answer(self, node: int, answer: Chain) -> None:
        if answer.number == self._number:
            self._next_chosen[node] = answer.chosen
            if answer.chain and answer.instance == self._instance:
                self._answers[node] = answer.chain
            if answer.table is not None and self._tables is not None and not self._ended:
                self._table_answers[node] = answer.table
                self._tables.conclude(self._table_answers, final=False)

    # -- checksums from the engine

    def _ask_engine(self, instance: int, *questions: tuple[int, AskChain]) -> None:
        if instance not in self._questions:
            self._questions[instance] = []
            self._engine.ask_chain(instance)
        self._questions[instance] += questions

    def chain_after(self, instance: int) -> Future[int]:
        """Returns the chain checksum after a chosen instance. It is 0 if the log no longer has that instance."""
        self._ask_engine(instance)
        return self._awaited.setdefault(instance, Future())

    def known(self, instance: int, chain: int) -> None:
        """Handles the engine's answer to ``ask_chain``. ``chain`` is 0 if the engine does not know the checksum."""
        if instance == self._instance:
            self._own = chain
        if instance in self._awaited:
            self._awaited.pop(instance).set_result(chain)
        for node, question in self._questions.pop(instance, ()):
            table = None if self._tables is None else self._tables.checksum_up_to(instance)
            self._peers.send(node, Chain(question.number, instance, chain, self._engine.chosen(), table))
