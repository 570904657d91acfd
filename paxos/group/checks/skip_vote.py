"""Lets the nodes agree to skip a value that none of them can apply (rule 33).

A value is skipped by a chosen record; see :mod:`paxos.group.system.skip_list`. Before a node proposes this record, it takes two
steps:

1. It asks the voters whether their state machines have failed at this value, until a majority has said yes.
2. It asks the voters to agree. A node that agrees stores this in a file. From then on it never applies the value, even
   after a restart with other code. The record is proposed after a majority has agreed.

So when the record is chosen, a majority has not applied the value. These nodes still have the log and a checkpoint
below the value. Together they have all chosen values.

A node can skip the value only after a restart. The state machine that raised the exception has applied the value in part, and may
share data with other objects of the process. The alarm ``restart-needed`` says which nodes must be reopened.

If all nodes have failed, one of them leads, so that the record can be chosen: see :mod:`paxos.group.life_cycle.last_resort`.
"""

from __future__ import annotations

import enum
import logging
from collections.abc import Callable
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
from paxos.group.checkpoints.manager import CheckpointManager
from paxos.group.checks.voters import electorate
from paxos.group.system.answers import Runs
from paxos.group.system.records import SKIPS, Skip
from paxos.group.system.skip_list import UNDECIDED, ValueId, skipped_by
from paxos.group.tasks.completion import Completion, complete, nanoseconds
from paxos.group.tasks.messages import AskSkip, SkipReply
from paxos.group.tasks.peers import Peers
from paxos.group.tasks.runner import Future, Tasks
from paxos.logger import logger
from paxos.native.engine._node_engine import GroupEngine

#: Seconds until the nodes that have not answered are asked again.
AGAIN: Final = 0.2
#: Seconds between two polls by a node that has agreed to a skip, but has not learned the decision yet.
ASK_FOR_DECISION: Final = 2.0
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
        # The calls that have proposed their skip record. Another node's record may be chosen first, so `learn` completes them.
        self._proposed: dict[Future[None], ValueId] = {}
        peers.on(AskSkip, self._on_question)

    def begin(self, completion: Completion, value: ValueId, timeout: float) -> None:
        """Begins to skip a value. ``completion`` gets its result after the cluster has decided. May be called on any
        thread."""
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
        return self._applier.machines.skips.decided(value) not in (None, UNDECIDED)

    @staticmethod
    def _question(value: ValueId, agree: bool) -> AskSkip:
        return AskSkip(agree, value.instance, value.index, int(value.checksum, 16))

    def await_decisions(self) -> None:
        """Call this at the start. Asks for the decision about each value that an earlier process has agreed to skip."""
        for values in self._applier.machines.skips.instances.values():
            for value in values:
                if not self._is_skipped(value):
                    self._tasks.start(self._ask_for_decision(value))

    async def _ask_for_decision(self, value: ValueId) -> None:
        """Polls the other nodes for the decision, because they may trim the skip record before this node has seen it.

        Without knowing the instance of that record, this node would refuse all their checkpoints (rule 34).
        """
        while not self._is_skipped(value):
            deadline = self._peers.deadline(ASK_FOR_DECISION)
            others = sorted(self._engine.node.peers())
            answers = await self._peers.ask(others, self._question(value, False), SkipReply, deadline)
            if decided := [answer.decided for answer in answers.values() if answer.decided]:
                self._note_decision(value, min(decided))
            else:
                await self._tasks.sleep(ASK_FOR_DECISION)

    async def _skip(self, value: ValueId, deadline: int) -> None:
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
        question = self._question(value, agree)
        replies: dict[int, int] = {}
        ask_at = 0
        while not self._is_skipped(value):
            voters = electorate(self._engine)
            if self._node in voters.nodes:
                replies[self._node] = self._reply(value, agree)
            failed = [node for node in voters.nodes if replies.get(node) == Reply.FAILED]
            applied = [node for node in voters.nodes if replies.get(node) == Reply.APPLIED]
            if len(failed) >= voters.majority:
                return
            if len(voters.nodes) - len(applied) < voters.majority:
                raise Refused(
                    f"nodes {', '.join(map(str, sorted(applied)))} have applied this value, so it cannot be skipped. Restart "
                    "this node. If it fails again, let a node with a new id take its place: `paxos member replace`"
                )
            others = [node for node in sorted(voters.nodes) if node not in failed]
            if (now := self._engine.now()) >= deadline:
                raise NotAvailable(
                    f"a value is skipped only if a majority of the voters has failed at it. This was not heard from nodes "
                    f"{', '.join(map(str, others))}. Start them, and try again"
                )
            if now < ask_at:  # all nodes have answered at once, but too few have failed
                await self._tasks.sleep((ask_at - now) / 1e9)
            ask_at = min(self._peers.deadline(AGAIN), deadline)
            answers = await self._peers.ask(
                [node for node in others if node != self._node], question, SkipReply, ask_at
            )
            replies |= {node: answer.reply for node, answer in answers.items()}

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
                    skips.add(value)
                    self._tasks.start(self._ask_for_decision(value))
            except OSError as error:
                logger.error("this node cannot agree to skip a value, because it cannot store this: %s", error)
                return Reply.ELSEWHERE
        return Reply.FAILED

    def _on_question(self, node: int, question: AskSkip) -> None:
        value = ValueId(question.instance, question.index, f"{question.checksum:08x}")
        decided = self._applier.machines.skips.decided(value) if self._is_skipped(value) else None
        self._peers.send(node, SkipReply(question, self._reply(value, question.agree), decided or 0))

    def learn(self, instance: int, runs: Runs) -> None:
        """Handles the records of an instance that decide to skip a value.

        The group calls this as soon as the engine has delivered the instance. So a node that catches up usually learns
        of the record before it reaches the value.
        """
        for record in [record for id_, records in runs if id_ == SKIPS for record in records]:
            if instance <= self._applier.applied:
                return  # the state comes from a later checkpoint
            try:
                value = skipped_by(record)
            except UnknownVersion as error:
                self._diverged(instance, Diverged(str(error)))
                return
            if value is not None:
                self._note_decision(value, instance)

    def _note_decision(self, value: ValueId, instance: int) -> None:
        """Notes that the record in ``instance`` has decided to skip a value."""
        if not self._is_skipped(value):
            # A retry may log a second skip record for the value. This node's checkpoint may already contain the first record.
            earlier = self._applier.machines.system.skipped
            failed = value == self._applier.machines.failed  # with a verdict, a node stops after applying (rule 64)
            applied = value.instance <= self._applier.applied and value not in earlier and not failed
            instance = earlier.get(value, instance)
            self._applier.machines.skips.decide(value, instance, applied)
            what = f"the cluster has skipped the value at index {value.index} of instance {value.instance}"
            if applied:
                self._diverged(instance, Diverged(f"{what}, but this node has applied it. {RESTART}"))
            if self._applier.stopped:
                self._alarms.sound(
                    "value-skipped", "%s. %s", what, RESTART, level=logging.WARNING, instance=value.instance,
                    index=value.index, checksum=value.checksum,
                )  # fmt: skip
            else:
                logger.info("%s", what)
        for decision, proposed in self._proposed.items():
            if proposed == value:
                decision.set_result(None)
