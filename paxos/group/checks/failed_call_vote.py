"""Lets the nodes agree whether an undeclared exception is the outcome of its call (rule 64).

A node on which a call has raised an undeclared exception is *in doubt*: it holds back all answers, reads, events and checkpoints.
It asks the other nodes for their failed calls and their checksums, and proposes the verdict. The leader asks at once. A follower
asks only if no verdict arrives in time.

A node in doubt pauses after the instance with the failed call. It searches the later instances for the verdict without applying
them, so all nodes compare the same state. One verdict settles all calls that are in doubt, so a stream of failing calls cannot
starve reads and checkpoints. The leader first applies its whole backlog, so that one verdict covers many calls. Safety does not
depend on where a node pauses.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from paxos.alarm import Alarms
from paxos.errors import PaxosError, ValueTooLarge
from paxos.group.applying.applier import Applier
from paxos.group.calls.proposals import Proposals
from paxos.group.calls.reads import Reads
from paxos.group.calls.withheld import ANY_NODE_ID
from paxos.group.checks.checksum_vote import OVERHEAD_BYTES, RECORD_SECONDS
from paxos.group.checks.voters import electorate
from paxos.group.members.known_leader import Leadership
from paxos.group.members.member_table import ALPHA, NOBODY, MembershipTable
from paxos.group.system.deploy.initial import other_initial
from paxos.group.system.failed_calls import OtherInitial, OtherOutcome, as_verdict, comparisons_in, first_difference
from paxos.group.system.records import NO_STATE, SYSTEM_ID, Check, Checksums, Scope, Verdict
from paxos.group.system.results import difference
from paxos.group.tasks.background import Background
from paxos.group.tasks.messages import MOST_FAILURES, AskFailures, Failures
from paxos.group.tasks.peers import Peers
from paxos.group.tasks.runner import Future
from paxos.native.engine._node_engine import GroupEngine
from paxos.native.engine.engine_events import Chosen, EngineEvent

#: Seconds until a node that waits for a verdict asks the other nodes again.
ASK_AGAIN_SECONDS: Final = 0.25
#: The node applies its backlog of instances once per this many retries. Otherwise the backlog could fill its memory.
CATCH_UP_RETRIES: Final = 8
#: The node raises an alarm after this many retries without a verdict.
OVERDUE_RETRIES: Final = 40
#: Once a majority agrees, the verdict waits up to this many ns for answers from the nodes at which the calls were made.
SILENT_NS: Final = 3 * 10**9
#: The minimum interval between two digests, as a multiple of the time that a digest takes.
SPACING_FACTOR: Final = 40
#: The same exception of the same method raises at most one alarm in this many ns.
QUIET_NS: Final = 60 * 10**9
#: An upper bound on the size of one failure in a record, in bytes.
FAILURE_BYTES: Final = 156


class _Round:
    """The state of the vote on instance ``first``. When the vote began, ``chosen`` instances were known to be chosen."""

    def __init__(self, first: int, chosen: int, leads: bool) -> None:
        self.first, self.chosen = first, chosen
        #: The node applies the instances below this one, and then waits.
        self.goal = 0
        self.ticks = 0
        #: Whether this node must send a request at its next step, and whether it first applies its whole backlog.
        self.asks = self.catches_up = leads
        self.question: AskFailures | None = None
        #: The checksums of this node, keyed by (end instance, scope).
        self.checksums: dict[tuple[int, int], Checksums] = {}
        #: The newest answer of each node, including this node.
        self.heard: dict[int, Failures] = {}
        #: The outcome on which a majority agrees, and the time at which this node learned of it.
        self.agreed: tuple[Verdict, int] | None = None
        self.proposed: Future[object] | None = None


class Verdicts:
    """Obtains the verdicts on the failed calls of one group. Use it on the applying thread only.

    The functions in ``released`` resume work that waited for a verdict. The callbacks of ``background`` run between instances.
    """

    __slots__ = (
        "_alarmed",
        "_alarms",
        "_applier",
        "_background",
        "_backlog",
        "_calls",
        "_digested",
        "_engine",
        "_leadership",
        "_peers",
        "_proposals",
        "_questions",
        "_read",
        "_reads",
        "_records",
        "_released",
        "_replayed",
        "_results",
        "_round",
        "busy",
    )  # fmt: skip

    def __init__(
        self,
        engine: GroupEngine,
        peers: Peers,
        background: Background,
        alarms: Alarms,
        applier: Applier,
        proposals: Proposals,
        reads: Reads,
        leadership: Leadership,
        released: Sequence[Callable[[], object]],
    ) -> None:
        self._engine, self._peers, self._background, self._alarms = engine, peers, background, alarms
        self._applier, self._proposals, self._leadership, self._released = applier, proposals, leadership, released
        self._calls, self._results = applier.failed_calls, applier.machines.results
        self._reads = reads
        self._round: _Round | None = None
        self._backlog: deque[Chosen] | None = None  # the unapplied instances; None takes less memory than a deque
        self._records: list[tuple[int, Check | Verdict]] = []  # (instance, record) for the records in the backlog
        self._read = 0  # `_records` is complete below this instance
        self._questions: dict[int, AskFailures] = {}  # the requests that this node cannot answer yet, by sender
        self._digested = 0  # the time at which this node has last asked for a digest
        self._alarmed: dict[str, int] = {}  # the time of the last alarm for each text
        self._replayed = engine.recovered().chosen
        #: Whether all events must go through :meth:`next_event`. A plain flag, so that successful calls have no overhead.
        self.busy = False
        self._calls.watch(self._on_doubt)
        peers.on(AskFailures, self._on_question)
        peers.on(Failures, self._on_answer)

    def _on_doubt(self) -> None:
        """Runs in the middle of an instance, on the thread of the state machine."""
        self.busy = True
        if self._leadership.leader_id == self._applier.state.node_id and not self._applier.own_thread:
            self._reads.prompt()  # triggers heartbeats, so the followers apply the instance at the same time

    def _has_work(self) -> bool:
        calls = self._calls
        return bool(calls.raised or calls.unreported or self._round or self._backlog or self._questions)

    # -- the order of events

    def next_event(self, events: deque[EngineEvent]) -> EngineEvent | None:
        """Consumes ``events``, and returns the next event for the group. None: there is no event, or the group must wait."""
        applier = self._applier
        while events:
            if type(event := events.popleft()) is not Chosen or not self._has_work():
                return event
            self._keep(event)
        while self._has_work() and not applier.applying and not applier.state.closed:
            if applier.halted or applier.suspended:
                self._answer_questions()
            elif self._is_released():
                self._release()
                continue
            elif self._calls.doubt is None:
                self._answer_questions()
            elif self._step(round_ := self._present_round(self._calls.doubt)):
                continue
            elif self._backlog and round_.goal <= self._backlog[0].instance == applier.applied + 1:
                return None
            return self._backlog.popleft() if self._backlog else None
        self.busy = applier.applying or self._has_work()  # a call may be failing on another thread right now
        return None

    def _keep(self, event: Chosen) -> None:
        self._backlog = self._backlog or deque()
        self._backlog.append(event)
        applied = self._applier.applied
        if event.instance == max(self._read, applied + 1):  # no gaps: the first verdict could be in a missing instance
            self._read = event.instance + 1
            if found := [(event.instance, record) for record in comparisons_in(event.runs)]:
                self._records = [each for each in self._records if each[0] > applied] + found

    def _present_round(self, first: int) -> _Round:
        if self._round is None:
            leads = self._leadership.leader_id == self._applier.state.node_id
            self._round = _Round(first, max(self._engine.chosen(), self._results.tail_end), leads)
            self._background.later(self._peers.stretch(ASK_AGAIN_SECONDS), partial(self._tick, first))
        return self._round

    def _step(self, round_: _Round) -> bool:
        """Does the next step of the vote. Returns False if the node must first wait for an instance, a message or a timer."""
        end = self._applier.applied + 1
        try:
            if (verdict := self._verdict_on(round_.first)) is not None:
                round_.goal = verdict.end
                return self._follow(round_, verdict, end)
        except OtherOutcome as error:
            self._applier.failures.overruled(end - 1, error)
            return True
        if max(self._read, end) >= round_.chosen and round_.catches_up:
            round_.goal, round_.catches_up = max(round_.goal, self._read), False
        questions = [each for each in self._questions.values() if each.first == round_.first]
        round_.goal = max([round_.goal, *(each.end for each in questions)])
        if end < round_.goal and self._backlog:
            return False
        if any(each.end == end and self._computes(round_, each.scope) for each in questions):
            return True
        self._answer_questions()
        if (
            round_.asks and end >= round_.goal and max(self._read, end) >= round_.chosen
        ):  # unread log may have a verdict
            self._ask(round_, end)
            return True
        return False

    def _computes(self, round_: _Round, scope: Scope) -> bool:
        """Begins to compute the checksums of the present state, perhaps on another thread. False: they are known already."""
        applier = self._applier
        if (key := (applier.applied + 1, scope)) in round_.checksums:
            return False

        def done(checksums: Checksums | None, error: BaseException | None) -> None:
            if checksums is not None:
                round_.checksums[key] = checksums
            elif error is not None:
                applier.fail(error)

        applier.run(partial(applier.machines.checksums, key[0], scope), done)
        return True

    # -- a chosen verdict

    def _verdict_on(self, instance: int) -> Verdict | None:
        """Returns the verdict on ``instance`` from the backlog, or None. Raises OtherOutcome if an earlier verdict disagrees."""
        judged = self._calls.judged
        for at, record in self._records:
            if at > self._applier.applied and (verdict := as_verdict(record, judged)) is not None and verdict.end <= at:
                if (judged := verdict.end) > instance:
                    return verdict
                self._calls.compare(verdict, instance)
        return None

    def _follow(self, round_: _Round, verdict: Verdict, end: int) -> bool:
        """Accepts a verdict, or raises OtherOutcome on a mismatch. Returns False if more instances must be applied first."""
        if end < verdict.end and verdict.failures:
            return False
        self._calls.compare(verdict, end)
        if (theirs := verdict.checksums) is not None and verdict.revision == self._results.revision:
            if theirs.end == end and self._computes(round_, theirs.scope):
                return True
            if (found := difference(round_.checksums.values(), [theirs])) is not None:
                raise OtherOutcome(found[0], round_.first)
        self._calls.confirm(verdict.end)
        own = MembershipTable.decode(self._engine.membership()).find(self._engine.node.node_id) or NOBODY
        # This node joined ALPHA instances before `since`. When an observer joins, no leader fills those ALPHA instances.
        joining, new = own.incarnation != self._engine.node.incarnation, max(self._replayed, own.since - ALPHA)
        if joining or any([record is verdict and at < new for at, record in self._records]):
            self._calls.unreported.clear()  # neither a restart nor a new disk may repeat old alarms
        return True

    def _is_released(self) -> bool:
        return bool(self._calls.unreported) or (self._round is not None and self._round.first != self._calls.doubt)

    def _release(self) -> None:
        round_, own = self._round, self._applier.state.node_id
        if round_ and round_.proposed is not None and self._applier.withheld.takers_since(round_.first) - {own}:
            self._reads.prompt()  # the callers at other nodes wait for the verdict, too
        self._round, now = None, self._engine.now()
        for what in list(self._calls.unreported):
            instance, error = self._calls.unreported.pop(what)
            if now - self._alarmed.get(what, now - QUIET_NS) >= QUIET_NS:
                self._alarmed[what] = now
                self._alarms.sound(
                    "command-failed",
                    "%s at instance %d. The nodes go on. The call has changed nothing. "
                    "Deploy a correction, or declare the exception with raises=; see docs/how-to/repair.md. This alarm "
                    "comes at most once in a minute",
                    what, instance, level=logging.ERROR, instance=instance, error=error,
                )  # fmt: skip
        self._applier.withheld.release(self._applier.sure)
        self._reads.answer()
        for call in self._released:
            call()

    # -- all members

    def _on_question(self, node: int, question: AskFailures) -> None:
        self.busy = True
        self._questions[node] = question

    def _answer_questions(self) -> None:
        applier, calls = self._applier, self._calls
        if max(self._read, applier.applied + 1) < self._results.tail_end and not applier.stopped:
            return  # after a crash, this node may not know yet that a verdict from its last run is chosen
        for node, question in list(self._questions.items()):
            if question.first >= calls.judged:  # else the sender will find the verdict in the log
                own = self._own_answer(question)
                follows = own.sure == question.first and own.end < question.end and not applier.stopped
                if own.sure >= question.first and own.end > question.first and not follows:
                    self._peers.send(node, own)
                elif not applier.stopped:
                    continue
            del self._questions[node]

    def _own_answer(self, question: AskFailures) -> Failures:
        calls, results, end = self._calls, self._results, self._applier.applied + 1
        compared = results.tail is not None and results.tail.revision == results.revision
        if compared and calls.sure(end) <= question.first < results.tail_end:
            # The last run awaited no verdict when it saved its checksums. So the call succeeded, unless the log has a verdict.
            return Failures(question.first, results.tail_end, results.tail_end, [], False, None, None)
        failures = [each.key for each in calls.open.values() if each.instance >= question.first]
        known = failures[MOST_FAILURES][0] if len(failures) > MOST_FAILURES else end
        own = None if self._round is None else self._round.checksums.get((question.end, question.scope))
        sure, stopped = min(calls.sure(end), known), self._applier.stopped and not self._applier.paused
        initial = calls.open[question.first].initial if question.first in calls.open else ()
        return Failures(question.first, sure, end, failures[:MOST_FAILURES], stopped, results.revision, own, initial)

    # -- the node that asks

    def _tick(self, first: int) -> None:
        if (round_ := self._round) is None or not first == round_.first == self._calls.doubt:
            return
        if self._applier.halted:
            self._round = None  # the vote begins again if the group goes on
            return
        round_.ticks += 1
        round_.asks = True
        round_.catches_up |= round_.ticks % CATCH_UP_RETRIES == 0
        if round_.ticks == OVERDUE_RETRIES:
            what, error = next(iter(self._calls.raised[first].errors.items()), ("__init__ has run", None))
            self._alarms.sound(
                "command-failed",
                "%s at instance %d. This node answers no calls until a majority of the voters has the same outcome. It has "
                "only heard the nodes %s: start or repair the others",
                what, first, sorted(round_.heard), instance=first, error=error,
            )  # fmt: skip
        self._background.later(self._peers.stretch(ASK_AGAIN_SECONDS), partial(self._tick, first))
        self._engine.poke()

    def _due_scope(self) -> Scope:
        """Returns the scope for a question. It covers the state only if a digest is due."""
        now = self._engine.now()
        if self._results.revision is None or now - self._digested < SPACING_FACTOR * self._results.cost:
            return NO_STATE
        self._digested = now
        return self._results.scope()

    def _ask(self, round_: _Round, end: int) -> None:
        if round_.question is None or round_.question.end != end:
            if end > round_.first + 1 or self._applier.own_thread:  # otherwise `_on_doubt` has already called `prompt`
                self._reads.prompt()  # otherwise the other nodes would learn some ms later that the instance is chosen
            round_.question = AskFailures(round_.first, end, self._due_scope())
        if not self._computes(round_, round_.question.scope):
            round_.asks = False
            self._peers.tell(self._engine.node.peers(), round_.question)
            self._on_answer(self._applier.state.node_id, self._own_answer(round_.question))

    def _on_answer(self, node: int, answer: Failures) -> None:
        round_, own = self._round, self._applier.state.node_id
        if round_ is None or not answer.first == round_.first == self._calls.doubt or self._applier.halted:
            return
        round_.heard[node] = answer
        if round_.question is None or own not in round_.heard:
            return
        takers = self._applier.withheld.takers_since(round_.first)
        if ANY_NODE_ID in takers:
            takers = {own, *self._engine.node.peers()}
        if any([_has_succeeded(round_.heard[node]) for node in takers & round_.heard.keys()]):
            self._propose(round_, Verdict(round_.first, round_.first + 1))
            return
        if round_.agreed is None:
            self._count(round_, round_.question)
        if round_.agreed is not None:
            verdict, since = round_.agreed
            if takers <= round_.heard.keys() or self._engine.now() - since >= SILENT_NS:
                self._propose(round_, verdict)
        elif answer.sure == round_.first and answer.end > round_.question.end and not answer.stopped:
            round_.goal, round_.asks = max(round_.goal, answer.end), True  # that node cannot rewind, so catch up

    def _count(self, round_: _Round, question: AskFailures) -> None:
        """Sets ``agreed`` if a majority agrees with this node's outcome. Stops this node if such a majority is impossible."""
        voters = electorate(self._engine)
        majority, own = voters.majority, self._own_answer(question)
        failed = bool(self._calls.raised[round_.first].errors)
        shared = [
            _shared(own, answer, question.end, failed) for node, answer in round_.heard.items() if node in voters.nodes
        ]
        ends = sorted([end for end in shared if end is not None and end > round_.first], reverse=True)
        if len(voters.nodes) - shared.count(round_.first) < majority or _has_succeeded(own):
            why = max(other_initial(own.initial, answer.initial) for answer in round_.heard.values())
            self._applier.failures.overruled(self._applier.applied, OtherInitial(why, round_.first) if why else None)
        elif len(ends) >= majority:
            room = max(self._proposals.max_value - OVERHEAD_BYTES, 0) // 2
            most = min(room // FAILURE_BYTES + 1, MOST_FAILURES)
            failures = [
                each for each in self._calls.open.values() if round_.first <= each.instance < ends[majority - 1]
            ]
            end = failures[most].instance if len(failures) > most else ends[majority - 1]
            checksums = Checksums(*own.checksums) if own.checksums and end == question.end else None
            verdict = Verdict(round_.first, end, failures[:most], own.revision, checksums)
            round_.agreed = verdict, self._engine.now()

    def _propose(self, round_: _Round, verdict: Verdict) -> None:
        if round_.proposed is None or round_.proposed.done():
            round_.proposed, deadline = Future(), self._engine.now() + int(RECORD_SECONDS * 1e9)
            try:
                self._proposals.submit_unchecked(round_.proposed, verdict.encode(), deadline, SYSTEM_ID)
            except ValueTooLarge:  # max_value has no room for any verdict
                self._applier.failures.overruled(self._applier.applied)
            except PaxosError as error:
                round_.proposed.set_exception(error)  # the next answer triggers a retry


def _has_succeeded(answer: Failures) -> bool:
    """Returns whether all calls of the disputed instance succeeded at a node. If so, that node may have acknowledged them."""
    return answer.sure > answer.first and not (answer.failures and answer.failures[0][0] == answer.first)


def _shared(own: Failures, other: Failures, end: int, failed: bool) -> int | None:
    """Returns the instance below which two nodes have the same outcomes, up to ``end``. None: it is not known yet.

    ``failed``: whether a call of the first instance has failed here.
    """
    same = first_difference(own.failures, other.failures, end)
    if other.sure > other.first:
        return min(same, other.sure)
    if same < min(end, other.end):
        return same  # a later call differs, so the checksums say nothing about the earlier ones
    if own.checksums is None or other.checksums is None or own.checksums[1:3] != other.checksums[1:3]:
        if other.stopped and not failed:
            return own.first + 1  # otherwise nodes restarted one by one with matching arguments would each stop again
        return own.first if other.stopped else None
    differs = own.revision == other.revision and difference([Checksums(*own.checksums)], [Checksums(*other.checksums)])
    return own.first if differs else end
