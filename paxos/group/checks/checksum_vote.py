"""Lets the nodes of a group agree on the checksums of their results and states, and writes them into the log (rule 19).

This finds a replica whose state machine has computed something else than the others. :mod:`paxos.group.system.results` computes
the checksums, and defines the terms: Check records divide the log into *ranges*, and the newest range is *open*. A *digest* is a
checksum of the whole state, so it may be expensive. node/checks/comparisons.py calls :meth:`ChecksumVote.step` once a second.

    leader                                  each other member
      |-- AskResults, with its checksums ------>|
      |<---------- ResultChecksums, to all -----|     each node compares; one that differs from the majority stops
      |   a majority of the voters agrees
      |-- proposes a Check record ------------->|     every later execution of the log is compared with the record

**Why this is enough.** A checksum enters the log only after a majority has computed it, so a wrong leader cannot record its own.
Each node gets all answers, and so can tell by itself whether it is the wrong one. If no majority agrees, all nodes stop.

- In a busy group, no two nodes are at the same instance. So one record closes a range, and the next record carries the checksums
  of that range. A record piggybacks on another proposal, and needs no log write of its own.
- In an idle group, all nodes are at the same instance. They compare the range that is still open, so a single record both closes
  the range and carries its checksums. Afterwards the group has no work, and no timer.

**Objections** cover the instances that no record had covered before a restart. A node whose replay differs from the checksums
that it saved at shutdown (its *tail*) stops, and sends the tail to the others. A node that saved no tail can then check itself.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from paxos.errors import Diverged, PaxosError
from paxos.group.applying.applier import Applier
from paxos.group.calls.proposals import Proposals
from paxos.group.checks.divergence import OPEN_ROUNDS, Agreement, decide
from paxos.group.members.known_members import electorate
from paxos.group.system.records import NO_STATE, Check, Checksums, Scope
from paxos.group.system.results import OtherResults, describe
from paxos.group.tasks.messages import AskResults, Objection, ResultChecksums
from paxos.group.tasks.peers import Peers
from paxos.group.tasks.runner import Future
from paxos.native.engine._node_engine import GroupEngine

#: A group is idle after this many ns without an instance.
IDLE_NS: Final = 1_900_000_000
#: A busy group needs a record after this many ns. ``step`` runs once a second, so IDLE_NS and BUSY_NS are just below whole
#: seconds.
BUSY_NS: Final = 900_000_000
#: A check record waits to piggyback on another proposal. After this many instances, or this many ns, it is proposed alone.
ALONE_INSTANCES: Final = 64
ALONE_NS: Final = 10 * 10**9
#: The minimum interval between two digests, as a multiple of the time that a digest takes: for a busy group, and for an idle one.
SPACING_FACTOR: Final = 100
IDLE_SPACING_FACTOR: Final = 10
#: The time limit for a record, in seconds.
RECORD_SECONDS: Final = 10.0
#: An upper bound on the size of a record, in bytes.
OVERHEAD_BYTES: Final = 512
_FIELDS: Final = ("results", "state")
#: For each objecting node: its objection if not evaluated yet, otherwise the difference that was found, or None if there is none.
_Objections = dict[int, Objection | OtherResults | None]


class _Round:
    """The progress of a comparison whose checksums are not in the log yet. An idle group has no such object."""

    def __init__(self, first: int, applied: int, now: int) -> None:
        #: The beginning of the open range, and the time at which the leader has noticed it.
        self.first = first
        self.begun = now
        #: The last applied instance, and the time at which the leader has noticed it.
        self.applied = applied
        self.applied_at = now
        #: The newest checksums of each other node, by their keys.
        self.received: dict[int, dict[tuple[int, int, int], Checksums]] = {}
        #: The leader's pending request for checksums. It is cleared when the record is proposed.
        #: In an idle group, its ``end`` is the end of the open range. In a busy group, ``end`` is 0.
        self.asked: AskResults | None = None
        #: The outcome of the proposal, once the leader has proposed the check record.
        self.proposed: Future[Any] | None = None
        #: The number of consecutive comparisons in which the nodes differed, but no majority agreed.
        self.undecided = 0
        #: The scope for the record of a busy group.
        self.scope: Scope = NO_STATE
        #: Whether the record is proposed at once, instead of waiting to piggyback on another proposal.
        self.hurried = False


class ChecksumVote:
    """Compares the checksums of one group with those of the other nodes. Use it on the applying thread only."""

    __slots__ = (
        "_applier",
        "_cost",
        "_digest_asked_at",
        "_engine",
        "_objections",
        "_peers",
        "_proposals",
        "_results",
        "_round",
    )

    def __init__(
        self,
        engine: GroupEngine,
        peers: Peers,
        applier: Applier,
        proposals: Proposals,
    ) -> None:
        self._engine = engine
        self._peers = peers
        self._applier = applier
        self._proposals = proposals
        self._results = applier.machines.results
        self._round: _Round | None = None
        self._digest_asked_at = 0  # the time at which this node has last asked for a digest
        self._cost = 0  # see `take_cost`
        self._objections: _Objections | None = None
        peers.on(Objection, self._on_objection)
        peers.on(AskResults, self._on_question)
        peers.on(ResultChecksums, self._on_answer)

    def _present_round(self) -> _Round:
        """Returns the round of the open range. Begins a new round if a record has closed the range of the old one."""
        if self._round is None or self._round.first != self._results.first:
            self._proposals.withdraw_piggyback()
            self._round = _Round(self._results.first, self._applier.applied, self._engine.now())
        return self._round

    @property
    def enabled(self) -> bool:
        """Whether the options allow checks."""
        return self._results.revision is not None and self._proposals.max_value >= OVERHEAD_BYTES

    def confirms(self, end: int) -> bool:
        """Returns whether the checks have confirmed the state after ``end`` instances, or are not enabled (rule 75)."""
        return not self.enabled or self._results.confirms(end)

    # -- the leader

    def step(self, leads: bool, hurried: bool) -> bool:
        """Call this at most once a second after the group had events. Returns whether another step must follow.

        ``hurried``: a node seems to differ, so the check runs without the usual delays.
        """
        applier, results = self._applier, self._results
        self.evaluate_objections()
        has_work = results.unrecorded and self.enabled and not applier.stopped and applier.state.serves
        if not has_work:
            self._round = None
        if not (has_work and leads):
            self._proposals.withdraw_piggyback()
            if self._round is not None:
                self._round.asked = self._round.proposed = None
            return False

        round_ = self._present_round()
        now = self._engine.now()
        round_.hurried = hurried
        if round_.applied != applier.applied:
            round_.applied = applier.applied
            round_.applied_at = now
        idle = now - round_.applied_at >= IDLE_NS
        if idle and hurried:  # an idle check needs a digest. If none is allowed yet, check at once, as in a busy group
            idle = self._may_digest(IDLE_SPACING_FACTOR)

        if round_.proposed is not None and not round_.proposed.done():
            waited_too_long = applier.applied - round_.first >= ALONE_INSTANCES or now - round_.begun >= ALONE_NS
            if not (idle or hurried or waited_too_long):
                return True
            withdrawn = self._proposals.withdraw_piggyback()
            if withdrawn is None:
                return True  # the record is already in flight
            if not idle:
                self._propose(round_, withdrawn, piggyback=False)
                return True
            # The group has become idle. Drop the record, and ask for one that also covers the open range.
        round_.proposed = None

        if idle:  # this may be the last record for a long time, so wait until a new digest is allowed
            due = round_.asked is not None or self._may_digest(IDLE_SPACING_FACTOR)
        else:
            has_just_applied = round_.applied_at == now
            due = hurried or (has_just_applied and now - round_.begun >= BUSY_NS)
        if due and not applier.suspended:
            self._ask(round_, idle)
        return True

    def _may_digest(self, spacing: int) -> bool:
        """Returns whether ``spacing`` times the duration of a digest has passed since the last one."""
        spacing = IDLE_SPACING_FACTOR if self._results.digest_wanted else spacing
        return self._engine.now() - self._digest_asked_at >= spacing * self._results.cost

    def take_cost(self) -> int:
        """Returns the ns that the digest of the last step will cost when its record is applied. Resets this cost to 0."""
        cost, self._cost = self._cost, 0
        return cost

    def _next_scope(self) -> Scope:
        """Returns the scope for a new digest, and notes its time. A range without values needs no digest."""
        if not self._results.tally.used:
            return NO_STATE
        self._digest_asked_at = self._engine.now()
        return self._results.scope()

    def _ask(self, round_: _Round, idle: bool) -> None:
        """Computes the leader's own checksums, and then asks all members for theirs."""
        end = self._applier.applied + 1 if idle else 0
        if round_.asked is None or round_.asked.end != end:
            assert self._results.revision is not None
            round_.asked = AskResults(self._results.revision, [], end, self._next_scope() if idle else NO_STATE)
        # In a busy group, the record itself tells all nodes to take a digest when they apply it.
        may_add_digest = not idle and not round_.hurried and round_.scope == NO_STATE
        if may_add_digest and self._may_digest(SPACING_FACTOR):
            round_.scope = self._next_scope()
            self._cost = self._results.cost
        self._compute(round_.asked, partial(self._send_question, round_, round_.asked))

    def _send_question(self, round_: _Round, question: AskResults) -> None:
        if round_.asked is question:  # otherwise the request was replaced while a worker thread took the digest
            own = [each for each in self._results.computed() if each.end in (round_.first, question.end)]
            round_.asked = AskResults(question.revision, list(own), question.end, question.scope)
            if own:
                self._broadcast(round_.asked)
            self._check_round(round_, asked=True)

    def _record_if_agreed(self, round_: _Round, question: AskResults) -> None:
        """Proposes the record, unless a checksum still lacks a majority that it may get, or the voters disagree on it."""
        voters = electorate(self._engine)
        connected = self._engine.node.peers()
        majority = voters.majority
        agreed = []
        for own in map(Checksums._make, question.checksums):
            answers = self._answers(round_, own)
            votes = voters.votes(own, answers)
            missing = voters.nodes - {voters.own, *answers}
            has_all_answers = len(votes) >= majority and not any([connected.get(node) for node in missing])
            values: list[int | None] = []
            for field in _FIELDS:
                known = [value for each in votes if (value := getattr(each, field)) is not None]
                most_common = max(known, key=known.count, default=None)
                count = known.count(most_common)
                if count >= majority:
                    values.append(most_common)
                    continue
                is_expected = field == "results" or own.scope != NO_STATE
                voters_disagree = count < len(known)
                if is_expected and (voters_disagree or not has_all_answers):
                    return
                values.append(None)  # too few nodes know this checksum, so it stays unchecked
            agreed.append(Checksums(*own.key, *values))
        round_.asked = None
        idle = question.end != 0
        record = Check(round_.first, question.revision, question.scope if idle else round_.scope, agreed)
        self._propose(round_, record.encode(), piggyback=not (idle or round_.hurried))

    def _propose(self, round_: _Round, record: bytes, *, piggyback: bool) -> None:
        outcome: Future[Any] = Future()
        round_.proposed = outcome
        try:
            if piggyback:
                self._proposals.add_piggyback(outcome, record)
            else:
                self._proposals.submit_record(outcome, record, RECORD_SECONDS)
        except PaxosError as error:
            outcome.set_exception(error)  # the next step tries again

    # -- all members

    def _compute(self, question: AskResults, then: Callable[[], object]) -> None:
        """Computes the checksums of the open range, if the request refers to the current state. Then calls ``then``."""
        applier = self._applier
        if question.end != applier.applied + 1 or applier.stopped or question.revision != self._results.revision:
            then()
            return
        work = partial(applier.machines.checksums, question.end, question.scope)
        if question.scope != NO_STATE:  # a digest runs the user's code, which may need its own thread
            applier.run(work, lambda checksums, error: then() if error is None else None)  # the leader will retry
        else:
            work()
            then()

    def _on_question(self, node: int, question: AskResults) -> None:
        self.send_objection()
        self._receive(node, question)
        self._compute(question, partial(self._answer, question))

    def _answer(self, question: AskResults) -> None:
        """Broadcasts this node's checksums for the requested ranges. Omits ranges that this node may still compute later."""
        same_revision = question.revision == self._results.revision
        own = {each.key: each for each in self._results.computed()} if same_revision else {}
        computes_no_more = self._applier.stopped or not same_revision
        answers = []
        for asked in map(Checksums._make, question.checksums):
            if asked.key in own:
                answers.append(own[asked.key])
            elif computes_no_more or asked.end <= self._results.first:  # or this node has passed the range
                answers.append(asked.unknown())
        self._broadcast(ResultChecksums(question.revision, list(answers)))
        self._check_round(self._present_round(), asked=True)

    def _broadcast(self, message: ResultChecksums) -> None:
        self._peers.tell(self._engine.node.peers(), message)

    def _on_answer(self, node: int, answer: ResultChecksums) -> None:
        self._receive(node, answer)
        self._check_round(self._present_round())

    def _receive(self, node: int, message: ResultChecksums) -> None:
        if message.revision == self._results.revision:
            by_key = {each.key: each for each in map(Checksums._make, message.checksums)}
            self._present_round().received[node] = by_key

    @staticmethod
    def _answers(round_: _Round, own: Checksums) -> dict[int, Checksums]:
        return {node: received[own.key] for node, received in round_.received.items() if own.key in received}

    def _check_round(self, round_: _Round, *, asked: bool = False) -> None:
        """Stops this node if it is wrong, or if no majority agrees. Otherwise the leader may propose the check record.

        ``asked``: a request of the leader has caused this call. Only such calls count towards ``OPEN_ROUNDS``.
        """
        if self._applier.stopped or self._applier.state.closed or self._results.revision is None:
            return
        voters = electorate(self._engine)
        undecided = False
        for own in self._results.computed():
            answers = self._answers(round_, own)
            for field in _FIELDS:
                known = {node: value for node, each in answers.items() if (value := getattr(each, field)) is not None}
                if getattr(own, field) is None or not known:
                    continue
                agreement = decide(getattr(own, field), known, voters)
                undecided = undecided or agreement is Agreement.OPEN
                if agreement is Agreement.WRONG:
                    self._applier.failures.diverge(
                        own.first, self._applier.failures.explain(OtherResults(describe(own, field), own.first))
                    )
                    return
                if agreement is Agreement.NOBODY or (agreement is Agreement.OPEN and round_.undecided >= OPEN_ROUNDS):
                    self._applier.failures.diverge(
                        own.first, self._nobody_is_right(describe(own, field), self._results.revision)
                    )
                    return
        if asked:
            round_.undecided = round_.undecided + 1 if undecided else 0
        if round_.asked is not None and round_ is self._present_round() and self._has_own_checksums(round_.asked):
            self._record_if_agreed(round_, round_.asked)

    # -- the last results before a restart

    def send_objection(self) -> None:
        """Warns the peers if the replay contradicts the last run's checksums. They may run the same code, but have saved none."""
        if self._results.contradicts_own_tail and (tail := self._results.tail) is not None:
            self._broadcast(Objection(tail.revision, [tail.checksums[-1]], tail.checksums[-1].end, tail.scope))

    def _on_objection(self, node: int, objection: Objection) -> None:
        if objection.revision == self._results.revision and objection.checksums:
            self._objections = {node: objection} | (self._objections or {})
            self.evaluate_objections()

    def evaluate_objections(self) -> None:
        """Stops this node if a majority objects, and this node contradicts what an objector computed before restarting."""
        applier, objections = self._applier, self._objections
        if objections is None or applier.stopped:
            return
        for node, objection in objections.items():
            if not isinstance(objection, Objection):
                continue  # it was evaluated already
            if objection.end <= applier.applied + 1 and not applier.applying:
                tail = Checksums(*objection.checksums[-1])
                work = partial(applier.machines.contradicts, tail, objection.scope, applier.applied + 1)
                applier.run(work, partial(self._objection_checked, objections, node, tail.first))

    def _objection_checked(self, objections: _Objections, node: int, first: int, what: str | None, _: object) -> None:
        """``what`` names the checksum in which this node differs from the objection of ``node``. None: they agree."""
        objections[node] = None if what is None else OtherResults(what, first)
        voters = electorate(self._engine)
        against = voters.nodes & objections.keys()
        # Often only the leader has applied the last values. So one objector is enough to show a difference.
        errors = [error for each in sorted(against) if isinstance(error := objections[each], OtherResults)]
        if errors and len(against) >= voters.majority and not self._applier.stopped:
            self._applier.failures.diverge(errors[0].instance, self._applier.failures.explain(errors[0]))
        self.evaluate_objections()

    def _has_own_checksums(self, question: AskResults) -> bool:
        """Returns whether the request already includes all of this node's checksums. Another thread may still take a digest."""
        if question.end == 0:  # a busy group computes nothing for a request
            return True
        return any([Checksums(*each).end == question.end for each in question.checksums])

    def _nobody_is_right(self, what: str, revision: int) -> Diverged:
        text = (
            f"{what} differ between the nodes, and no majority agrees. All nodes stop applying, because it is not known "
            "which nodes are right"
        )
        recover = "their checkpoints differ: make a new cluster from their directories with `paxos recover --copies`"
        return Diverged(f"{text}. {self._applier.machines.replication.advice_without_majority(recover, revision)}")
