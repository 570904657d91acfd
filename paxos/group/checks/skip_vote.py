"""Lets the nodes agree to skip a value that none of them can apply (rule 33).

A chosen value whose ``apply`` raises an exception on every node stops the whole group, and each restart runs into it again. An
operator can then order a skip, which arrives at :meth:`SkipVote.begin`. The log is not edited. Instead, a later chosen record
tells all nodes to leave the value out; see :mod:`paxos.group.system.skip_list`. Before a node proposes this record, it takes two
steps, as in a two-phase commit:

1. It asks the voters whether their state machines have failed at this value, until a majority has said yes.
2. It asks the voters to agree. A node that agrees stores this in a file. From then on it never applies the value, even
   after a restart with other code. The record is proposed after a majority has agreed.

So when the record is chosen, a majority has not applied the value. These nodes still have the log and a checkpoint
below the value. Together they have all chosen values.

A *witness* is a member that has applied the value, and so may have acknowledged it. A known witness prevents the skip.

A state machine that has applied the value in part may share data with other objects of the process. So its node can skip the
value only after a restart. The alarm ``restart-needed`` says which nodes must be reopened.

If all nodes have failed, one of them leads, so that the record can be chosen: see :mod:`paxos.group.life_cycle.last_resort`.
"""

import enum
import logging
import math
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from paxos.alarm import Alarms
from paxos.errors import (
    ConfigError,
    Diverged,
    NotAvailable,
    OutcomeUnknown,
    Refused,
    UnknownVersion,
    group_title,
)
from paxos.group.applying.applier import Applier
from paxos.group.calls.proposals import Proposals
from paxos.group.checkpoints.checkpoint_manager import CheckpointManager
from paxos.group.members.known_members import electorate
from paxos.group.members.member_table import MembershipTable
from paxos.group.system.answers import Runs
from paxos.group.system.machines import ValueBlocked, checks_in
from paxos.group.system.records import SKIPS_ID, SYSTEM_ID, Skip
from paxos.group.system.skip_list import ValueId, record_in, value_of
from paxos.group.tasks.completion import Completion, complete, nanoseconds
from paxos.group.tasks.messages import AskSkip, SkipReply
from paxos.group.tasks.peers import Peers
from paxos.group.tasks.runner import Future, Task, Tasks
from paxos.logger import logger
from paxos.native.engine._node_engine import GroupEngine
from paxos.native.engine._receiver import json_records
from paxos.status import FailedValue

#: Seconds until the nodes that have not answered are asked again.
ASK_AGAIN_SECONDS: Final = 0.2
#: Seconds between two polls by a node that has failed at a value, or has agreed to skip it.
DECISION_POLL_SECONDS: Final = 2.0
#: Seconds until a failed node first repeats its question. The time doubles up to ``DECISION_POLL_SECONDS``.
FIRST_PAUSE_SECONDS: Final = 0.002
#: ``next_failure`` waits for members that are behind until this many seconds before its deadline.
RESERVE_SECONDS: Final = 15.0
RESTART: Final = "Restart this node: it then builds its state without the value"


class Reply(enum.IntEnum):
    """The statement of a node about a value. The numbers are part of the messages."""

    FAILED = 1
    """The state machine of this node has failed at this value. If it was asked to agree, it has agreed. A node that knows
    that the value is skipped gives the same reply."""
    APPLIED = 2
    ELSEWHERE = 3
    """The node has not reached the value, or has failed at another one."""


class SkipVote:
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
        # No earlier process of this node has run the instances from this one on. The log cannot tell: it may lack its end.
        self._fresh_from = math.inf if engine.recovered().bootstrapped else 0
        self._polling: Task | None = None
        # The calls that have proposed their record. Another node's record may be chosen first, so `learn` completes them.
        self._proposed: dict[Future[None], ValueId] = {}
        peers.on(AskSkip, self._on_question)

    def begin(self, completion: Completion, value: ValueId, timeout: float) -> None:
        """Begins to skip a value. ``completion`` gets its result after the cluster has decided. Any thread may call it."""
        self._engine.node.ensure_process()
        if self._applier.state.closed:
            raise self._applier.state.gone()
        # Answer the simple cases without a task, because a task would have to wait while `apply` runs on its own thread.
        failed = self._applier.machines.failed
        if self._is_skipped(value):
            complete(completion, None)
        elif value == failed:
            self._tasks.start(self._skip(value, self._engine.now() + nanoseconds(timeout)), completion)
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
        for values in self._skips.instances.values():
            for value in values:
                if not self._is_skipped(value):
                    self._tasks.start(self._ask_for_decision(value))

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

    def start_witness_search(self) -> None:
        """Call this after the group has failed. Looks for witnesses now, because they may be down when the operator comes."""
        if self._polling is not None:
            self._polling.cancel()
        if (value := self._applier.machines.failed) is not None:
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
        if self._reply(value, agree=False) == Reply.APPLIED:
            witnesses.add(self._node)
        witnesses |= {node for node, each in answers.items() if each.reply == Reply.APPLIED}
        if not self._is_skipped(value):
            self._skips.note_witnesses(value, witnesses)
            self._applier.failures.renew_advice(value)
        return answers

    async def _ask_members(self, value: ValueId, seconds: float) -> dict[int, SkipReply]:
        """Returns what this node and the other members say about a value. Adopts a decision that one of them knows."""
        answers = await self._ask(self._members(), value, self._peers.deadline(seconds))
        for answer in sorted(answers.values(), key=lambda each: each.decided):
            if answer.decided:
                self._adopt_decision(value, answer.decided)
        return {**answers, self._node: self._answer(self._question(value, agree=False))}

    # -- the calls of an operator

    async def next_failure(self, before: int, deadline: int) -> FailedValue | None:
        """Waits until this node stops at a value, and describes it.

        Returns None if the node has passed the instances below ``before``, or has stopped for another reason. Unless ``before``
        is 0, also waits for the other members to reach the value, as long as the deadline allows.
        """
        applier = self._applier
        async for _ in self._tasks.attempts(deadline):
            if (value := applier.machines.failed) is None:
                if applier.stopped or applier.applied + 1 >= before:
                    return None
                continue
            what = _cause_of(applier.state.error)
            answers = await self._ask_members(value, ASK_AGAIN_SECONDS)
            if value != applier.machines.failed:
                continue  # this node has moved on while it waited for the answers
            some_are_behind = any(each.reply == Reply.ELSEWHERE for each in answers.values())
            if before != 0 and some_are_behind and self._peers.deadline(RESERVE_SECONDS) < deadline:
                continue
            succeeded = bool(applier.failures.why_not_skip(value))
            # A node that has restarted may have applied the value in its earlier process.
            sure = [node for node, each in answers.items() if each.reply == Reply.FAILED and not each.restarted]
            unsure = [node for node in self._members() if node not in sure]
            return FailedValue(value, what, self._engine.chosen(), self._is_skipped(value), succeeded, unsure)
        raise NotAvailable("this node is still applying the later values: watch its alarms")

    async def _skip(self, value: ValueId, deadline: int) -> None:
        """Takes the two steps of the module's description, and then proposes the record."""
        await self._ask_members(value, ASK_AGAIN_SECONDS)  # an observer may be a witness, too
        await self._win_majority(value, deadline, agree=False)
        try:
            await self._win_majority(value, deadline, agree=True)
            if not self._is_skipped(value):
                await self._decide(value, deadline)
        except Refused as error:  # Refused would wrongly tell the caller that the call had no effect
            raise OutcomeUnknown(f"{error}. Some nodes may have agreed to skip the value: repeat the call") from error

    async def _decide(self, value: ValueId, deadline: int) -> None:
        decision: Future[None] = Future()
        self._proposals.propose_unapplied(decision, Skip(*value).encode(), deadline)
        self._proposed[decision] = value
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
                    f"a value is skipped only if a majority of the voters has failed at it. No failure was reported by nodes "
                    f"{', '.join(map(str, others))}. Start them, and try again"
                )
            if now < ask_at:  # all nodes have answered at once, but too few have failed
                await self._tasks.sleep((ask_at - now) / 1e9)
            ask_at = min(self._peers.deadline(ASK_AGAIN_SECONDS), deadline)
            answers = await self._ask(others, value, ask_at, agree=agree)
            replies |= {node: answer.reply for node, answer in answers.items()}

    # -- answers and records

    def note_read_index(self, index: int) -> None:
        """Notes that no earlier process of this node has applied the instances from ``index`` on."""
        self._fresh_from = min(self._fresh_from, index)

    def _reply(self, value: ValueId, agree: bool) -> Reply:
        """Returns what this node says about a value. With ``agree``, it agrees to skip the value if it has failed."""
        skips = self._applier.machines.skips
        if self._is_skipped(value):
            return Reply.FAILED
        # If a failed node has a checkpoint beyond the value, it has fetched that checkpoint, and no longer has the earlier log.
        passed_end = max(self._applier.applied + 1, self._checkpoints.newest)
        if value.instance < passed_end:
            return Reply.APPLIED
        if value != self._applier.machines.failed:
            return Reply.ELSEWHERE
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

    def _answer(self, question: AskSkip) -> SkipReply:
        value = ValueId(question.instance, question.index, f"{question.checksum:08x}")
        reply = self._reply(value, question.agree)
        decided = self._skips.instances[value.instance][value] if self._is_skipped(value) else 0
        restarted = value.instance < self._fresh_from
        witnesses = self._applier.failures.witnesses(value)
        if value.instance < self._applier.machines.results.tail_end and self._skips.decided(value) is None:
            witnesses += (self._node,)  # its last process has applied the value
        return SkipReply(question, reply, decided, restarted, witnesses)

    def _on_question(self, node: int, question: AskSkip) -> None:
        self._peers.send(node, self._answer(question))

    def learn(self, instance: int, runs: Runs) -> None:
        """Handles the records of an instance that skip an earlier value, or show that a majority has applied it.

        The group calls this as soon as the engine has delivered the instance. So a node that catches up usually learns
        of the record before it reaches the value.
        """
        if instance <= self._applier.applied:
            return  # the state comes from a later checkpoint
        for id_, data in json_records(runs):
            if id_ == SKIPS_ID:
                self._read_skip(instance, data)
            else:
                self._read_checksums(data)

    def _read_checksums(self, data: bytes) -> None:
        """A Check record with a checksum of results shows that a majority has applied all values of that range."""
        with suppress(UnknownVersion):  # the group stops when it applies the record
            for check in checks_in([(SYSTEM_ID, [data])]):
                end = max([each.end for each in check.checksums if each.results is not None], default=0)
                self._skips.note_confirmed(end)
                self._applier.running.prove(end)

    def _read_skip(self, instance: int, data: bytes) -> None:
        try:
            record = record_in(data)
        except UnknownVersion as error:
            self._diverged(instance, Diverged(str(error)))
            return
        if record is not None:
            self._adopt_decision(value_of(record), instance)

    def _adopt_decision(self, value: ValueId, instance: int) -> None:
        """Learns that the record in ``instance`` skips a value. Completes the calls that wait for this decision."""
        if not self._is_skipped(value):
            self._note_skip(value, instance)
        for decision, proposed in self._proposed.items():
            if proposed == value:
                decision.set_result(None)

    def _note_skip(self, value: ValueId, instance: int) -> None:
        """Notes that the record in ``instance`` has decided to skip a value."""
        # A retry may log a second skip record for the value. This node's checkpoint may already contain the first record.
        earlier = self._applier.machines.system.skipped
        applied = value.instance <= self._applier.applied and value not in earlier
        instance = earlier.get(value, instance)
        self._skips.decide(value, instance, applied)
        logger.info("%s", _has_skipped(value))
        if applied:
            self._diverged(instance, Diverged(f"{_has_skipped(value)}, but this node has applied it. {RESTART}"))
        self._applier.resume_after_skip(value.instance)
        if self._applier.stopped:
            self._alarms.sound(
                "value-skipped", "%s. %s", _has_skipped(value), RESTART, level=logging.WARNING, instance=value.instance,
                index=value.index, checksum=value.checksum,
            )  # fmt: skip


def _has_skipped(value: ValueId) -> str:
    return f"the cluster has skipped the value at index {value.index} of instance {value.instance}"


def _cause_of(error: BaseException | None) -> str:
    """Names the user's method that has raised an error, and the class of the error."""
    if isinstance(error, ValueBlocked):
        return str(error)
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__ if error else None)]
    own = [each.f_code.co_qualname for each in frames if not each.f_globals.get("__name__", "").startswith("paxos.")]
    return f"{own[0] if own else 'the state machine'} has raised {type(error).__name__}"
