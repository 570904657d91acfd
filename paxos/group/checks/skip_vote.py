"""Lets the nodes agree to skip a value that none of them can apply (rules 33 and 78).

A value is skipped by a chosen record; see :mod:`paxos.group.system.skip_list`. Before a node proposes this record, it takes two
steps:

1. It asks the voters whether their state machines have failed at this value, until a majority has said yes.
2. It asks the voters to agree. A node that agrees stores this in a file. From then on it never applies the value, even
   after a restart with other code. The record is proposed after a majority has agreed.

So when the record is chosen, a majority has not applied the value. These nodes still have the log and a checkpoint
below the value. Together they have all chosen values.

A *witness* is a member that has applied the value, and so may have acknowledged it. A known witness prevents the skip.

A state machine that has applied the value in part may share data with other objects of the process. So its node can skip the
value only after a restart. The alarm ``restart-needed`` says which nodes must be reopened.

If the call was undone or not begun, the group only pauses, and puts the first question to all members. It runs the call again if
one of them has succeeded. If all have failed at their first attempt, the leader proposes that the call fails.

If all nodes have failed, one of them leads, so that the record can be chosen: see :mod:`paxos.group.life_cycle.last_resort`.
"""

from __future__ import annotations

import enum
import logging
import math
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from paxos.alarm import Alarms
from paxos.errors import (
    ConfigError,
    Diverged,
    NotAvailable,
    OutcomeUnknown,
    PaxosError,
    Refused,
    UnknownVersion,
    group_title,
)
from paxos.group.applying.applier import Applier
from paxos.group.calls.proposals import Proposals
from paxos.group.checkpoints.manager import CheckpointManager
from paxos.group.checks.voters import electorate
from paxos.group.life_cycle.failures import Pause
from paxos.group.members.member_table import MembershipTable, true_from
from paxos.group.system.answers import Runs
from paxos.group.system.failed_calls import as_verdict, comparisons_in
from paxos.group.system.records import SKIPS_ID, SYSTEM_ID, AboutValue, Check, Failed, Failing, Skip, TryAgain
from paxos.group.system.rulings import Ruling
from paxos.group.system.skip_list import UNDECIDED, ValueId, record_in, value_of
from paxos.group.tasks.completion import Completion, complete, nanoseconds
from paxos.group.tasks.messages import AskSkip, SkipReply
from paxos.group.tasks.peers import Peers
from paxos.group.tasks.runner import Future, Signal, Task, Tasks
from paxos.logger import logger
from paxos.machine.failed_calls import CallUndone
from paxos.machine.replicated import expect_replay
from paxos.native.engine._node_engine import GroupEngine
from paxos.native.engine._receiver import json_records
from paxos.status import FailedValue

#: Seconds until the nodes that have not answered are asked again.
ASK_AGAIN_SECONDS: Final = 0.2
#: Seconds between two polls by a node that has failed at a value, or has agreed to skip it.
DECISION_POLL_SECONDS: Final = 2.0
#: Seconds until a paused node first repeats its question. The time doubles up to ``ASK_AGAIN_SECONDS``.
FIRST_PAUSE_SECONDS: Final = 0.002
#: After its first attempt, a paused node waits this many seconds for a decision before it counts as failed. Another member may
#: begin the call late, or run another group's call up to the time limit first.
PATIENCE_SECONDS: Final = 15.0
#: The same after a restart in the middle of the vote. The others have usually decided by then.
SHORT_PATIENCE_SECONDS: Final = 3.0
#: A node may have restarted because of a decision within this many instances of the end of its log.
RECENT_INSTANCES: Final = 64
RESTART: Final = "Restart this node: it then builds its state without the value"


class Reply(enum.IntEnum):
    """The statement of a node about a value. The numbers are part of the messages."""

    FAILED = 1
    """The state machine of this node has failed at this value. If it was asked to agree, it has agreed. A node that knows
    that the value is skipped gives the same reply."""
    APPLIED = 2
    ELSEWHERE = 3
    """The node has not reached the value, or has failed at another one."""


class Skipping:
    """The requests to skip a value at one node. Use it on the applying thread only, except :meth:`begin`.

    ``diverged(instance, error)`` must make this node stop applying values.
    """

    def __init__(
        self,
        engine: GroupEngine,
        peers: Peers,
        tasks: Tasks,
        alarms: Alarms,
        applier: Applier,
        proposals: Proposals,
        checkpoints: CheckpointManager,
        diverged: Callable[[int, Diverged], object],
    ) -> None:
        self._engine = engine
        self._peers = peers
        self._tasks = tasks
        self._alarms = alarms
        self._applier = applier
        self._proposals = proposals
        self._checkpoints = checkpoints
        self._diverged = diverged
        self._node = applier.state.node_id
        self._skips = applier.machines.skips
        self._changed = Signal()
        log = engine.recovered()
        self._first_logged, self._replayed = log.first_instance, log.chosen
        # No earlier process of this node has run the instances from this one on. The log cannot tell: it may lack its end.
        self._fresh_from = math.inf if log.formed else 0
        self._read = 0  # this node has read all records from its next instance up to this one
        self._joins = False  # whether this node may not have read the log up to its own admission
        self._pruned = 0  # the newest checkpoint when the rulings were last pruned
        self._polling: Task | None = None
        applier.failures.watch_pauses(self._on_pause)
        # The calls that have proposed their record. Another node's record may be chosen first, so `learn` completes them.
        self._proposed: dict[Future[None], AboutValue] = {}
        peers.on(AskSkip, self._on_question)

    def begin(self, completion: Completion, value: ValueId, timeout: float, retry: bool = False) -> None:
        """Begins to skip or retry a value. ``completion`` gets its result after the cluster has decided. May be called on any
        thread."""
        self._engine.node.ensure_process()
        if self._applier.state.closed:
            raise self._applier.state.gone()
        # Answer the simple cases without a task, because a task would have to wait while `apply` runs on its own thread.
        failed = self._applier.machines.failed
        if self._is_skipped(value) and not retry:
            complete(completion, None)
        elif value == failed or self._is_skipped(value):
            work = self._retry if retry else self._skip
            self._tasks.start(work(value, self._engine.now() + nanoseconds(timeout)), completion)
        else:
            at = "at no value" if failed is None else f"at the value {' '.join(map(str, failed))}"
            raise ConfigError(
                f"this node has not failed at the value {' '.join(map(str, value))} (instance, index, checksum) in "
                f"{group_title(self._applier.state.name)}, but {at}. Take the numbers and the group from the alarm "
                "apply-failed, and ask the node that has raised it"
            )

    def _is_skipped(self, value: ValueId) -> bool:
        return self._skips.is_left_out(value)

    @staticmethod
    def _question(value: ValueId, agree: bool) -> AskSkip:
        return AskSkip(agree, value.instance, value.index, int(value.checksum, 16))

    def await_decisions(self) -> None:
        """Call this at the start. Asks for the decision about each value that an earlier process has agreed to skip."""
        self._joins = self._applier.machines.is_typed
        self._end_replay_at_stop()
        for values in self._skips.instances.values():
            for value in values:
                if not self._is_skipped(value):
                    self._tasks.start(self._ask_for_decision(value))

    def _end_replay_at_stop(self) -> None:
        """The calls behind a value at which the last process stood are in the log, but have never run. So they need the limit."""
        first = max(self._checkpoints.newest, self._applier.machines.results.tail_end)
        for value in self._skips.values():
            _, decided = self._skips.decision(value) or (None, 0)
            if value.instance >= first and (
                self._skips.held(value.instance) or (decided and decided + RECENT_INSTANCES > self._replayed)
            ):
                self._replayed = min(self._replayed, value.instance)
                for machine in self._applier.machines.agreed.typed.machines.values():
                    expect_replay(machine, self._replayed)
                return

    async def _ask_for_decision(self, value: ValueId) -> None:
        """Polls the other nodes for the decision, because they may trim the skip record before this node has seen it.

        Without knowing the instance of that record, this node would refuse all their checkpoints (rule 34).
        """
        while not self._is_skipped(value):
            await self._ask_members(value, DECISION_POLL_SECONDS)
            if not self._is_skipped(value):
                await self._tasks.sleep(DECISION_POLL_SECONDS)

    def _members(self) -> list[int]:
        return sorted(row.node for row in MembershipTable.decode(self._engine.membership()).rows if row.node)

    def follow_failure(self) -> None:
        """Call this after the group has failed. Looks for witnesses now, because they may be down when the operator comes."""
        if self._polling is not None:
            self._polling.cancel()
        if (value := self._applier.machines.failed) is not None and self._applier.pause is None:  # a pause asks anyway
            self._polling = self._tasks.start(self._look_for_witnesses(value))

    async def _look_for_witnesses(self, value: ValueId) -> None:
        seconds = FIRST_PAUSE_SECONDS
        while value == self._applier.machines.failed and not self._is_skipped(value):
            await self._ask(self._members(), value, self._peers.deadline(ASK_AGAIN_SECONDS))
            await self._tasks.sleep(seconds)
            seconds = min(2 * seconds, DECISION_POLL_SECONDS)

    async def _ask(
        self, nodes: list[int], value: ValueId, deadline: int, *, agree: bool = False
    ) -> dict[int, SkipReply]:
        """Returns what the others among ``nodes`` say about a value. Stores the witnesses."""
        others = [node for node in nodes if node != self._node]
        answers = await self._peers.ask(others, self._question(value, agree), SkipReply, deadline)
        witnesses = {node for each in answers.values() for node in each.witnesses}
        if self._reply(value, False) == Reply.APPLIED:
            witnesses.add(self._node)
        witnesses |= {node for node, each in answers.items() if each.reply == Reply.APPLIED}
        if not self._is_skipped(value):
            self._skips.note_witnesses(value, witnesses)
            self._applier.failures.renew_advice(value)
        return answers

    async def _ask_members(self, value: ValueId, seconds: float) -> dict[int, SkipReply]:
        """Returns what this node and the other members say about a value. Follows a decision that one of them knows."""
        answers = await self._ask(self._members(), value, self._peers.deadline(seconds))
        for answer in sorted(answers.values(), key=lambda each: each.decided):
            if answer.decided and (record := record_in(answer.record)) is not None:
                self._follow(record, answer.decided)
        return {**answers, self._node: self._answer(self._question(value, False))}

    # -- the calls of an operator

    async def _retry(self, value: ValueId, deadline: int) -> None:
        if self._skips.decided(value) == UNDECIDED:
            raise Refused("this node has agreed to skip the value, so it never runs it again. Repeat the skip")
        if not self._is_skipped(value):
            await self._decide(TryAgain(*value), deadline)
        if self._is_skipped(value):
            raise Refused("the cluster has decided to leave this call out. Send it as a new call")

    async def next_failure(self, before: int, deadline: int) -> FailedValue | None:
        """Waits until this node stops at a value, and describes it. None: it has passed the instances below ``before``."""
        applier = self._applier
        async for _ in self._tasks.attempts(deadline):
            if (value := applier.machines.failed) is None:
                if applier.stopped or applier.applied + 1 >= before:
                    return None
            elif not (applier.pause and self._is_skipped(value) and applier.failures.can_go_on(applier.pause)):
                what = str(applier.pause.error) if applier.pause else _cause_of(applier.state.error)
                answers = await self._ask_members(value, ASK_AGAIN_SECONDS)
                behind = any(each.reply == Reply.ELSEWHERE for each in answers.values())
                if value != applier.machines.failed or (
                    before and behind and self._peers.deadline(PATIENCE_SECONDS) < deadline
                ):
                    continue
                succeeded = bool(applier.failures.why_not_skip(value)) or any(
                    each.succeeded for each in answers.values()
                )
                sure = [node for node, each in answers.items() if each.reply == Reply.FAILED and not each.restarted]
                unsure = [node for node in self._members() if node not in sure]
                return FailedValue(value, what, self._engine.chosen(), self._is_skipped(value), succeeded, unsure)
        raise NotAvailable("this node is still applying the later values: watch its alarms")

    async def _skip(self, value: ValueId, deadline: int) -> None:
        await self._ask_members(value, ASK_AGAIN_SECONDS)  # an observer may be a witness, too
        await self._win_majority(value, deadline, agree=False)
        try:
            await self._win_majority(value, deadline, agree=True)
            if not self._is_skipped(value):
                await self._decide(Skip(*value), deadline)
        except Refused as error:  # Refused would wrongly tell the caller that the call had no effect
            raise OutcomeUnknown(f"{error}. Some nodes may have agreed to skip the value: repeat the call") from error

    async def _decide(self, record: AboutValue, deadline: int) -> None:
        decision: Future[None] = Future()
        self._proposals.propose_unapplied(decision, record.encode(), deadline)
        self._proposed[decision] = record
        try:
            await decision
        finally:
            del self._proposed[decision]

    async def _win_majority(self, value: ValueId, deadline: int, *, agree: bool) -> None:
        """Asks the voters until a majority reports a failure at the value, or until the cluster has skipped the value."""
        replies: dict[int, int] = {}
        ask_at = 0
        while not self._is_skipped(value):
            if why_not := self._applier.failures.why_not_skip(value):
                raise Refused(why_not)
            voters = electorate(self._engine)
            if self._node in voters.nodes:
                replies[self._node] = self._reply(value, agree)
            failed = [node for node in voters.nodes if replies.get(node) == Reply.FAILED]
            if len(failed) >= voters.majority:
                return
            others = [node for node in sorted(voters.nodes) if node not in failed]
            if (now := self._engine.now()) >= deadline:
                raise NotAvailable(
                    f"a value is skipped only if a majority of the voters has failed at it. This was not heard from nodes "
                    f"{', '.join(map(str, others))}. Start them, and try again"
                )
            if now < ask_at:  # all nodes have answered at once, but too few have failed
                await self._tasks.sleep((ask_at - now) / 1e9)
            ask_at = min(self._peers.deadline(ASK_AGAIN_SECONDS), deadline)
            answers = await self._ask(others, value, ask_at, agree=agree)
            replies |= {node: answer.reply for node, answer in answers.items()}

    # -- a pause (rule 78)

    def needs_read_index(self) -> bool:
        """Whether this node must still learn which instances were chosen before it opened the group."""
        return self._fresh_from == math.inf and self._applier.machines.is_typed

    def note_read_index(self, index: int) -> None:
        self._fresh_from = min(self._fresh_from, index)

    def _on_pause(self, pause: Pause) -> None:
        value, ruling = pause.value, self._skips.rulings[pause.value]
        self._read = max(self._read, value.instance + 1)  # an instance on the fast path has no records
        may_be_decided = ruling.counts or ruling.announced_at > 0
        if isinstance(pause.error, CallUndone) and value.instance >= self._replayed and ruling == Ruling():
            may_be_decided = True
            self._store(value, Ruling(held=pause.error.what, outcome=pause.error.outcome))
        # The start reads the files of unapplied values only once, and the table of groups needs their records.
        if not may_be_decided or value.instance < self._first_logged:
            self._applier.failures.give_up(pause)
        self._tasks.start(self._wait_for_decision(pause, ruling))

    def _store(self, value: ValueId, failure: Ruling) -> None:
        """Stores a failure of this process. If it counts, this is a promise not to run the call again without a reason."""
        try:
            self._skips.rulings.store(value, replace(failure, counts=value.instance >= self._fresh_from))
        except OSError as error:
            logger.error("this node cannot say that a call has failed, because it cannot store this: %s", error)

    def _is_decided(self, value: ValueId, before: Ruling) -> bool:
        """Whether a paused node may go on. ``before`` is the ruling under which it has paused."""
        ruling = self._skips.rulings[value]
        again = ruling.retried_at > before.retried_at or ruling.succeeded > before.succeeded
        return self._is_skipped(value) or (again and self._skips.decided(value) is None)

    async def _wait_for_decision(self, pause: Pause, before: Ruling) -> None:
        applier, value, seconds = self._applier, pause.value, FIRST_PAUSE_SECONDS
        until = self._peers.deadline(SHORT_PATIENCE_SECONDS if before.held else PATIENCE_SECONDS, 6)

        def is_over() -> bool:
            return applier.pause is not pause or self._is_decided(value, before)

        while not is_over():
            ruling = self._skips.rulings[value]
            if ruling.outcome and not ruling.counts and value.instance >= self._fresh_from:
                self._store(value, ruling)  # the read index has arrived after the call
            answers = await self._ask_members(value, ASK_AGAIN_SECONDS)
            if is_over():
                break
            succeeded = self._skips.is_checked(value.instance) or any(each.succeeded for each in answers.values())
            if succeeded and not ruling.succeeded:
                self._skips.note_success(value)
            elif self._engine.leader_id() == self._node:
                with suppress(PaxosError):  # the next round tries again
                    await self._fail_if_all_have(value, {node for node, each in answers.items() if each.counts})
            # A failed node fetches the checkpoint of a member that is too far ahead to vouch for the call.
            is_late = self._engine.now() >= until or any(each.reply == Reply.APPLIED for each in answers.values())
            failed = [each.counts for each in answers.values() if each.reply == Reply.FAILED]
            is_late |= seconds >= ASK_AGAIN_SECONDS and len(failed) == len(self._members()) and not all(failed)
            if is_late and not (is_over() or applier.stopped or self._proposed):
                missing = [node for node in self._members() if not (node in answers and answers[node].counts)]
                applier.failures.give_up(
                    pause, f". Nodes {missing} report no failure at their first attempt" * bool(missing)
                )
                applier.suspend()  # the table of groups needs the instances that the pause has dropped
            await self._changed.until(is_over, self._engine.now() + nanoseconds(seconds))
            seconds = min(2 * seconds, DECISION_POLL_SECONDS if applier.stopped else ASK_AGAIN_SECONDS)
        if self._skips.decision(value) and not self._skips.rulings[value].failed_at:
            await self._tasks.sleep(ASK_AGAIN_SECONDS)  # answer the operator first: the next call may end this process
        if applier.pause is pause:
            self._go_on(pause)

    async def _fail_if_all_have(self, value: ValueId, failed: set[int]) -> None:
        """A node that joins before the announcement prevents the decision. One that joins later reads it, and waits."""

        def all_have_failed() -> bool:
            everybody = failed.issuperset(self._members()) and true_from(self._engine.membership()) <= value.instance
            return everybody and self._skips.rulings[value].counts

        if all_have_failed() and not self._skips.rulings[value].announced_at:
            await self._decide(Failing(*value), self._peers.deadline(DECISION_POLL_SECONDS, 2))
        if 0 < self._skips.rulings[value].announced_at < self._engine.chosen() and all_have_failed():
            await self._decide(
                Failed(*value, self._skips.rulings[value].outcome), self._peers.deadline(DECISION_POLL_SECONDS, 2)
            )

    def _go_on(self, pause: Pause) -> None:
        applier, value = self._applier, pause.value
        if not applier.failures.can_go_on(pause):
            self._ask_for_restart(value)
            return
        if not self._is_skipped(value):
            self._alarms.log(
                logging.WARNING, "instance %d: %s. It runs again, without a time limit", value.instance, pause.error
            )
        elif isinstance(pause.error, CallUndone) and self._skips.rulings[value].failed_at:
            error = pause.error.__cause__
            applier.failed_calls.report(
                pause.error.what, value.instance, error if isinstance(error, Exception) else pause.error
            )
        if self._checkpoints.newest > self._pruned:
            self._pruned = self._checkpoints.newest
            self._skips.prune(min(self._engine.first_instance(), self._checkpoints.oldest(), value.instance))
        applier.go_on(pause)

    def _ask_for_restart(self, value: ValueId) -> None:
        text = f"{_has_skipped(value)}. {RESTART}"
        if not self._is_skipped(value):
            text = f"the value at index {value.index} of instance {value.instance} may run again. Restart this node"
        self._alarms.sound(
            "value-skipped", "%s", text, level=logging.WARNING, instance=value.instance, index=value.index,
            checksum=value.checksum,
        )  # fmt: skip

    def follow_members(self) -> None:
        """Keeps a new member from applying values until it has read the records that were decided without it."""
        if self._joins and self._read:
            membership = self._engine.membership()
            own = MembershipTable.decode(membership).find(self._node)
            if self._engine.replaced():
                self._joins = False
            elif own is not None and own.incarnation == self._engine.node.incarnation:
                self._joins = self._read < min(own.since, true_from(membership))
            self._applier.read_ahead(self._joins)

    # -- answers and records

    def _reply(self, value: ValueId, agree: bool) -> Reply:
        """Returns what this node says about a value. With ``agree``, it agrees to skip the value if it has failed."""
        skips = self._applier.machines.skips
        if self._is_skipped(value):
            return Reply.FAILED
        # If a failed node has a checkpoint beyond the value, it has fetched that checkpoint, and no longer has the earlier log.
        there = max(self._applier.sure, self._checkpoints.newest)
        if value != self._applier.machines.failed or value.instance < there:
            return Reply.APPLIED if value.instance < there else Reply.ELSEWHERE
        if agree:
            try:
                if skips.decided(value) is None:
                    if self._applier.failures.why_not_skip(value):
                        return Reply.ELSEWHERE
                    skips.add(value)
                    self._tasks.start(self._ask_for_decision(value))
            except OSError as error:
                logger.error("this node cannot agree to skip a value, because it cannot store this: %s", error)
                return Reply.ELSEWHERE
        return Reply.FAILED

    def _has_passed(self, value: ValueId) -> bool:
        begun, applied = self._applier.machines.begun, self._applier.applied
        return value.instance <= applied or (
            begun is not None and value.instance == applied + 1 and begun.has_passed(value.index)
        )

    def _answer(self, question: AskSkip) -> SkipReply:
        value = ValueId(question.instance, question.index, f"{question.checksum:08x}")
        reply, ruling = self._reply(value, question.agree), self._skips.rulings[value]
        record, decided = self._skips.decision(value) or (None, 0)
        # Below its checkpoint, a node may not know that it has left the call out.
        succeeded = (
            self._has_passed(value)
            and value.instance >= self._checkpoints.newest
            and reply != Reply.FAILED
            and not ruling.held
        )
        restarted, witnesses = value.instance < self._fresh_from, self._applier.failures.witnesses(value)
        if value.instance < self._applier.machines.results.tail_end and self._skips.decided(value) is None:
            witnesses += (self._node,)  # its last process has applied the value
        return SkipReply(
            question, reply, decided, record.encode() if record else b"", ruling.counts, succeeded, restarted, witnesses
        )

    def _on_question(self, node: int, question: AskSkip) -> None:
        self._peers.send(node, self._answer(question))

    def learn(self, instance: int, runs: Runs) -> None:
        """Handles the records of an instance that say what becomes of an earlier value.

        The group calls this as soon as the engine has delivered the instance. So a node that catches up usually learns
        of the record before it reaches the value.
        """
        if instance <= (applied := self._applier.applied):
            return  # the state comes from a later checkpoint
        if has_all := instance == self._read or instance == applied + 1 > self._read:
            self._read = instance + 1
        for id_, data in json_records(runs):
            if id_ == SKIPS_ID:
                self._read_record(instance, data, has_all)
            elif has_all:
                self._read_checksums(data)
        if self._joins:
            self.follow_members()

    def _read_checksums(self, data: bytes) -> None:
        with suppress(UnknownVersion):  # the group stops when it applies the record
            for check in comparisons_in([(SYSTEM_ID, [data])]):
                if (verdict := as_verdict(check, 0)) is not None:
                    # A verdict without failures may rest on one node alone (rule 64).
                    self._skips.note_checked(
                        verdict.end, by_majority=isinstance(check, Check) or bool(verdict.failures)
                    )
                    self._applier.running.prove(verdict.end)

    def _read_record(self, instance: int, data: bytes, has_all: bool) -> None:
        try:
            record = record_in(data)
        except UnknownVersion as error:
            self._diverged(instance, Diverged(str(error)))
            return
        # After a gap, or after a checkpoint beyond the value, this node may have missed an earlier decision.
        if isinstance(record, Skip) or (record is not None and has_all and record.instance >= self._applier.sure):
            self._follow(record, instance)

    def _follow(self, record: AboutValue, instance: int) -> None:
        value, applier = value_of(record), self._applier
        before = self._skips.decision(value)
        if not isinstance(record, Skip):
            self._skips.follow(record, instance)
        elif not self._is_skipped(value):
            self._note_skip(value, instance)
        is_stuck = applier.stopped and (applier.pause is None or applier.differs)
        if (
            is_stuck
            and self._skips.decision(value) != before
            and (value == applier.machines.failed or isinstance(record, Skip))
        ):
            self._ask_for_restart(value)
        if applier.pause is not None and applier.pause.value == value and self._is_skipped(value):
            applier.failures.take_calls(applier.pause)
        self._changed.notify()
        for decision, proposed in self._proposed.items():
            if value_of(proposed) == value and (
                self._is_skipped(value) or (proposed == record and (record, instance) != before)
            ):
                decision.set_result(None)

    def _note_skip(self, value: ValueId, instance: int) -> None:
        """Notes that the record in ``instance`` has decided to skip a value."""
        # A retry may log a second skip record for the value. This node's checkpoint may already contain the first record.
        earlier, failed = self._applier.machines.system.skipped, self._applier.machines.failed
        # With a verdict, a node stops after applying (rule 64).
        applied = self._has_passed(value) and value not in earlier and value != failed
        instance = earlier.get(value, instance)
        self._skips.decide(value, instance, applied)
        logger.info("%s", _has_skipped(value))
        if applied:
            self._diverged(instance, Diverged(f"{_has_skipped(value)}, but this node has applied it. {RESTART}"))


def _has_skipped(value: ValueId) -> str:
    return f"the cluster has skipped the value at index {value.index} of instance {value.instance}"


def _cause_of(error: BaseException | None) -> str:
    """Names the user's method that has raised an error, and the class of the error."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__ if error else None)]
    own = [each.f_code.co_qualname for each in frames if not each.f_globals.get("__name__", "").startswith("paxos.")]
    return f"{own[0] if own else 'the state machine'} has raised {type(error).__name__}"
