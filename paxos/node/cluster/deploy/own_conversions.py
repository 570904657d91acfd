"""Answers the questions of :mod:`paxos.node.cluster.deploy.trials` for the groups that this node holds (rule 38)."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from operator import methodcaller
from typing import Final

from paxos.errors import PaxosError
from paxos.group.checkpoints.mirror import Tried, error_lines
from paxos.group.group import GroupRuntime
from paxos.group.system.deploy.code_in_force import Goal
from paxos.group.system.deploy.schemas import Schemas
from paxos.group.system.records import EMPTY, ConvertAgain
from paxos.group.tasks.messages import AskConversions, ConversionReply
from paxos.group.tasks.runner import Tasks
from paxos.machine.deploy.comparison import summed

#: Seconds for which a node keeps its answer to another node.
ANSWER_KEPT_SECONDS: Final = 10
#: Seconds that the groups get to apply the chosen values, and to choose a record.
CATCH_UP_SECONDS, COMMIT_SECONDS = 0.05, 1.0
#: An answer has at most this many bytes of an error.
LONGEST_ERROR_BYTES: Final = 1 << 16


def ways_on(schemas: Schemas, kind: str) -> str:
    """Returns the advice for a group whose conversion or reverse has failed."""
    failed, other = ("rollback", "upgrade") if kind in schemas.withdrawn else ("upgrade", "rollback")
    return (
        f"The group serves with the code from before the {failed}. Keep the newer build on all nodes, or start it "
        f"again. Then correct the data, and repeat `paxos admin {failed}`. Or run `paxos admin {other}`. Until then, further "
        "releases are refused" + ", except one that corrects the conversion" * (failed == "upgrade")
    )


class OwnConversions:
    """The trials and conversions of the ``running`` groups. Use it on the applying thread."""

    def __init__(self, first: GroupRuntime, running: Mapping[int, GroupRuntime], tasks: Tasks) -> None:
        self._table, self._peers, self._running, self._tasks = first.agreed.versions, first.peers, running, tasks
        self._answers: dict[tuple[int, AskConversions], ConversionReply] = {}
        self._alarmed: dict[int, int] = {}  # by group: the instance of the failed conversion
        first.peers.on(AskConversions, self._on_question)

    def update_alarm(self, group: GroupRuntime) -> None:
        """Call this after the agreed state of a group has changed."""
        agreed = group.agreed
        if agreed.in_force == agreed.goal:
            self._alarmed.pop(group.id, None)
            group.alarms.end("conversion-failed")
        elif (instance := agreed.failed_at) is not None and self._alarmed.get(group.id) != instance:
            self._alarmed[group.id] = instance
            group.alarms.sound(
                "conversion-failed", "the conversion of version %d has failed. %s", agreed.in_force,
                ways_on(agreed.typed.schemas(), group.kind), level=logging.ERROR, instance=instance, error=agreed.typed.error,
            )  # fmt: skip

    def _on_question(self, node: int, question: AskConversions) -> None:
        async def work() -> None:
            try:
                self._answers[key] = await self.answer(question)
                await self._tasks.sleep(self._peers.stretch(ANSWER_KEPT_SECONDS))
            finally:
                del self._answers[key]

        if (key := (node, question)) not in self._answers:
            self._answers[key] = ConversionReply(question, done=False)
            self._tasks.start(work())
        self._peers.send(node, self._answers[key])

    async def answer(self, question: AskConversions) -> ConversionReply:
        """Runs the trials up to the first one that fails, or finds the outcomes of the conversions."""
        held = [group for id_ in question.groups if (group := self._running.get(id_)) is not None]
        members = [group for group in held if group.members.now.get(group.node_id) and group.kind == question.kind]
        # Without a leader, this node may lack acknowledged writes, so its trial would prove nothing.
        chosen = {group: _chosen(group) for group in members if group.leadership.settled}
        if question.code and any(group.applied + 1 < end for group, end in chosen.items()):
            await self._tasks.sleep(CATCH_UP_SECONDS)
        # After `paxos recover`, a group may wait for an upgrade that only the first group has lost.
        found = {group.id: Tried() for group in held if group.recovery.awaited > question.version}
        for group in members:
            is_current = group in chosen and group.applier.sure >= chosen[group]
            tried = await (
                self._trial(group, question, is_current) if question.code else self._outcome(group, question)
            )
            if tried is not None:
                found[group.id] = tried
                if tried.error and question.code:
                    group.alarms.log(logging.ERROR, "the trial of a conversion has failed\n%s", tried.trace)
                    break
        failed = {id_: each.error for id_, each in found.items() if each.error}
        return ConversionReply(
            question, True, tuple(id_ for id_ in found if id_ not in failed), tuple(failed),
            tuple(group.id for group in held if group.error is not None or group.state.hangs),
            next(iter(failed.values()), "").encode(errors="replace")[:LONGEST_ERROR_BYTES],
            sum(each.seconds for each in found.values()), summed(each.counts for each in found.values()),
        )  # fmt: skip

    async def _trial(self, group: GroupRuntime, question: AskConversions, is_current: bool) -> Tried | None:
        agreed, schema = group.agreed, self._table.schemas.texts.get(question.code)
        if schema is None or not group.state.serves or agreed.code.lacks(schema):
            return None
        goal = Goal(schema, question.drop, question.only_defaults)

        async def attempt() -> Tried | None:
            if group.error is not None or not _has_settled(group, question.version):
                return None
            has_code = agreed.typed.schemas().schema(group.kind, agreed.in_force) == schema
            if has_code or (agreed.failed_at is None and not agreed.typed.needs_trial(goal)):
                return Tried()
            return await group.checkpoints.run_trial(methodcaller("try_upgrade", goal)) if is_current else None

        group.tasks.start(attempt(), done := self._tasks.future())  # it runs between two instances
        if (failure := await done.error()) is None:
            tried: Tried | None = done.result()
            return tried
        return None if group.tasks.closed else Tried(error=error_lines(failure))

    async def _outcome(self, group: GroupRuntime, question: AskConversions) -> Tried | None:
        agreed = group.agreed
        if not _has_settled(group, question.version):
            return None
        if (failed_at := agreed.failed_at) is None:
            return Tried()
        try:  # even an empty record proves that this node has not missed a later attempt
            record = ConvertAgain(failed_at).encode() if question.again else EMPTY
            await group.proposals.commit(record, group.peers.deadline(COMMIT_SECONDS, 2))
        except PaxosError:
            if agreed.failed_at == failed_at:
                return None  # the question comes again
        if question.again:
            return Tried()  # a further question asks for the outcome
        error = error_lines(agreed.typed.error) if agreed.typed.error else "the logs of its nodes show the error"
        return Tried(error=error) if agreed.failed_at == failed_at else None


def _chosen(group: GroupRuntime) -> int:
    return max(group.engine.chosen(), group.engine.backlog()[0])


def _has_settled(group: GroupRuntime, version: int) -> bool:
    """Whether a group has no state yet, or has the verdict on its conversion to ``version``."""
    agreed = group.agreed
    if not agreed.typed.begun:  # a node that is behind may be the only one without the state
        return group.leadership.settled and group.applied + 1 >= _chosen(group)
    has_switched = agreed.typed.taking.version == agreed.in_force and group.applier.sure > agreed.typed.converted_at
    return agreed.goal >= version and not agreed.converts and has_switched
