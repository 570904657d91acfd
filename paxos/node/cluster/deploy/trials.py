"""Asks one node of each group whether the stored data fit the code of an upgrade or a rollback (rule 38).

A write after this *trial* may still add a row that does not fit. The group then refuses the switch, and keeps its code. So the
same question comes again after the version has risen. A group that has refused repeats its switch if it now passes the trial.
"""

from __future__ import annotations

import contextlib
import logging
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final, NamedTuple

from msgspec.structs import replace

from paxos.alarm import text_of_peer
from paxos.errors import (
    PaxosError,
    SchemaDiffers,
    VersionRefused,
    error_repr,
    error_text,
    group_title,
    kind_title,
    listed,
)
from paxos.group.group import GroupRuntime
from paxos.group.system.deploy.schemas import FIRST, Schemas
from paxos.group.system.records import GroupSchema
from paxos.group.tasks.messages import AskTrial, TrialReply
from paxos.group.tasks.runner import Future, Tasks
from paxos.logger import logger
from paxos.node.cluster.deploy.schema_guard import SchemaChecks

#: After a failed trial, the option auto_upgrade waits for this many ns. The result of a long, successful trial
#: is cached for the same time, so a repeated call needs no new trial.
NEXT_TRIAL_NS: Final = 60 * 10**9
#: An upgrade warns of a switch that takes at least this many seconds.
NOTICEABLE_SECONDS = 0.1
#: Seconds between a long trial and the switch.
PAUSE_SECONDS: Final = 0.05
#: Seconds until a question is repeated, and seconds without progress until the groups without an answer count as silent.
ASK_AGAIN_SECONDS, SILENT_SECONDS = 0.25, 3.0
#: Seconds for which a node keeps its answer to another node.
ANSWER_KEPT_SECONDS: Final = 10
#: Seconds that the groups get to apply the chosen values, and to choose a record.
CATCH_UP_SECONDS, COMMIT_SECONDS = 0.05, 1.0
#: An answer has at most this many bytes of an error.
LONGEST_ERROR_BYTES: Final = 1 << 16
_REPAIR: Final = "`paxos status` says what is wrong there. Mend that, or drop the group. Then repeat the command"


class Tried(NamedTuple):
    """The outcome of the trial of an upgrade: its duration, or the text of its error."""

    seconds: float = 0.0
    error: str = ""


def tried(typed: CodeInForce, goal: GroupSchema, clock: Callable[[], int]) -> Tried:
    """Tries the switch to the code with the schema ``goal``. ``clock`` returns the time in ns."""
    begun = clock()
    try:
        typed.try_switch(goal)
    except Exception as error:
        name = "" if type(error) is TypeError else f"{type(error).__name__}: "
        return Tried(error=name + error_text(error))
    return Tried((clock() - begun) / 1e9)


class Trials:
    """The questions that one node asks about all groups. Use it on the applying thread."""

    def __init__(
        self, first: GroupRuntime, running: Mapping[int, GroupRuntime], tasks: Tasks, schemas: SchemaChecks
    ) -> None:
        self._first, self._table, self._tasks, self._schemas = first, first.agreed.versions, tasks, schemas
        self.own = OwnTrials(first, running, tasks)
        #: By kind: the time and the error of its last trial, if that has failed. Any thread may read it.
        self.failed: dict[str, tuple[int, VersionRefused]] = {}
        self._trials: dict[AskTrial, Future[tuple[float, list[str]]]] = {}  # running trials, and cached results

    def has_just_failed(self) -> bool:
        """Whether the option auto_upgrade must wait."""
        return any(self._tasks.now() < at + NEXT_TRIAL_NS for at, _ in self.failed.values())

    async def run_for_upgrade(self, kind: str, code: str) -> tuple[float, list[str]]:
        """Like :meth:`run`, but first judges the live code by the schemas."""
        try:
            self._schemas.check_upgrade(kind)
        except SchemaDiffers as error:
            logger.error("%s", error)
            self.failed[kind] = self._tasks.now(), VersionRefused(*error.args)
            raise self.failed[kind][1] from None
        return await self.run(kind, code) if code else (0, [])

    async def run(self, kind: str, code: str) -> tuple[float, list[str]]:
        """Tries the named ``code`` in each group of a kind. Returns the seconds, and the lines for the operator.

        Raises VersionRefused if the data of a group do not fit, or if a group gives no answer.
        """
        key = AskTrial(kind, self._table.version_of(kind), code)

        async def share(outcome: Future[tuple[float, list[str]]]) -> None:
            self._tasks.start(self._try_groups(key), outcome)
            if await outcome.error() is None and outcome.result()[0] > NOTICEABLE_SECONDS:
                await self._tasks.sleep(NEXT_TRIAL_NS / 1e9)
            del self._trials[key]

        if key not in self._trials:
            self._trials[key] = self._tasks.future()
            self._tasks.start(share(self._trials[key]))
        return await self._trials[key]

    async def _try_groups(self, question: AskTrial) -> tuple[float, list[str]]:
        self.failed.pop(kind := question.kind, None)
        answers, silent = await self._survey(question, self._first.peers.deadline(SILENT_SECONDS))
        self._raise_failure(answers, "Nothing was changed")
        if silent:
            raise VersionRefused(f"no node has tried the code on {silent}, so nothing was changed. {_REPAIR}")
        if (seconds := sum(each.seconds for each in answers)) <= NOTICEABLE_SECONDS:
            return seconds, []
        line = f"writes will wait for up to about {seconds:.1f} s while the nodes check the rows of {kind_title(kind)}"
        logger.warning("%s", line)
        await self._tasks.sleep(PAUSE_SECONDS)  # yield to the application before the upgrade blocks it again
        return seconds, [line]

    async def await_groups(self, kinds: Iterable[str], deadline: int, *, strict: bool = False) -> str:
        """Waits until the groups of these kinds run the code in force. Raises VersionRefused if the data of one do not fit.

        Returns a sentence about the groups without an answer, if there are any. Only with ``strict`` do these include the
        groups that have stopped before their switch.
        """
        schemas, refusals, unknown = self._table.schemas, list[VersionRefused](), ""
        for kind in [kind for kind in kinds if schemas.newest(kind) > 1]:
            self.failed.pop(kind, None)
            question = AskTrial(kind, schemas.newest(kind), schemas.in_force(kind).code)
            answers, silent = await self._survey(question, deadline, strict=strict)
            try:
                self._raise_failure(answers, _ways_on(schemas, kind))
            except VersionRefused as refusal:  # the corrected groups of the other kinds must still go on
                refusals.append(refusal)
            if silent:
                unknown = f"no node has reported that version {question.version} is in force in {silent}. {_REPAIR}"
        if refusals:
            raise VersionRefused(". And ".join(map(str, refusals))) from refusals[0].__cause__
        return unknown

    def _raise_failure(self, answers: list[TrialReply], advice: str) -> None:
        if failures := [each for each in answers if each.failed]:
            kind, error = failures[0].question.kind, "\n".join(map(text_of_peer, failures[0].error.split(b"\n")))
            names = self._titles(kind, [id_ for each in failures for id_ in each.failed])
            error += "\n" if "\n" in error else ". "
            self.failed[kind] = (
                self._tasks.now(),
                VersionRefused(f"the code does not fit the data of {names}: {error}{advice}"),
            )
            logger.error("%s", self.failed[kind][1])
            raise self.failed[kind][1] from Exception(error)  # so the server knows that the text may quote data

    # -- the questions

    def _groups(self, kind: str) -> dict[int, tuple[str, Collection[int]]]:
        """Returns the name and the voters of each group of a kind that takes calls, by its id."""
        table = self._first.applier.machines.system.table
        assert table is not None
        rows = [row for row in table.rows.copy().values() if not (row.restoring or row.id in table.dropping)]
        first = {0: ("", self._first.members.now.voters)} if kind == FIRST else {}
        return first | {row.id: (row.name, row.voters) for row in rows if row.kind == kind}

    def _has_left(self, id_: int, node: int) -> bool:
        """Whether a node has at most an old copy of a group. The node itself may not know that yet."""
        table = self._first.applier.machines.system.table
        row = table.rows.get(id_) if table else None
        return row is not None and not row.is_on(node) and node not in row.voters

    def _titles(self, kind: str, ids: Iterable[int]) -> str:
        groups = self._groups(kind)
        return listed([group_title(groups[id_][0]) if id_ in groups else "a dropped group" for id_ in ids])

    async def _survey(self, question: AskTrial, deadline: int, *, strict: bool = False) -> tuple[list[TrialReply], str]:
        """Asks the members in turn, until one has answered for each group. Returns the answers, and names the silent groups."""
        own, answers, heard, pause = self._first.node_id, list[TrialReply](), set[int](), PAUSE_SECONDS / 10
        while True:
            stops = Counter[int]()
            for node in own, *[node for node, up in self._first.engine.node.peers().items() if up]:
                groups = self._groups(question.kind)
                ids = tuple(id_ for id_ in groups if id_ not in heard and not self._has_left(id_, node))
                asked = replace(question, groups=ids, asked=self._tasks.now())
                if not ids or not (answer := await (self.own.answer(asked) if node == own else self._ask(node, asked))):
                    continue
                stops.update(id_ for id_ in answer.stopped if not strict and id_ in groups and node in groups[id_][1])
                if answer.passed or answer.failed:
                    answers.append(answer)
                    heard.update(answer.passed, answer.failed)
                    deadline = max(deadline, self._first.peers.deadline(SILENT_SECONDS))
            # A group that has stopped cannot answer, and the new code may be its repair.
            groups = self._groups(question.kind)
            silent = [id_ for id_, (_, voters) in groups.items() if id_ not in heard and 2 * stops[id_] <= len(voters)]
            if not silent or self._tasks.now() >= deadline:
                return answers, self._titles(question.kind, silent)
            await self._tasks.sleep(pause := min(2 * pause, ASK_AGAIN_SECONDS))

    async def _ask(self, node: int, question: AskTrial) -> TrialReply | None:
        """Returns the answer of another node. A trial that has begun has no time limit, and may keep its node from answering."""
        peers, pause, has_begun = self._first.peers, PAUSE_SECONDS / 10, False
        while peers.link(node) is not None:
            answer = (await peers.ask([node], question, TrialReply, peers.deadline(ASK_AGAIN_SECONDS))).get(node)
            if answer is not None and answer.done:
                return answer
            has_begun |= answer is not None
            if not has_begun:
                break
            await self._tasks.sleep(pause := min(2 * pause, ASK_AGAIN_SECONDS))
        return None


class OwnTrials:
    """Answers the questions of :class:`Trials` for the ``running`` groups. Use it on the applying thread."""

    def __init__(self, first: GroupRuntime, running: Mapping[int, GroupRuntime], tasks: Tasks) -> None:
        self._table, self._peers, self._running, self._tasks = first.agreed.versions, first.peers, running, tasks
        self._answers: dict[tuple[int, AskTrial], TrialReply] = {}
        self._alarmed: dict[int, int] = {}  # by group: the version that it has refused
        first.peers.on(AskTrial, self._on_question)

    def update_alarm(self, group: GroupRuntime) -> None:
        """Call this after the agreed state of a group has changed."""
        agreed = group.agreed
        if True:
            self._alarmed.pop(group.id, None)
            group.alarms.end("switch-refused")
        elif self._alarmed.get(group.id) != agreed.refused:
            self._alarmed[group.id] = agreed.refused
            group.alarms.sound(
                "switch-refused", "the code of version %d does not fit the stored data. %s", agreed.refused,
                _ways_on(agreed.typed.schemas(), group.kind), level=logging.ERROR, error=agreed.typed.misfit,
            )  # fmt: skip

    def _on_question(self, node: int, question: AskTrial) -> None:
        async def work() -> None:
            try:
                self._answers[key] = await self.answer(question)
                await self._tasks.sleep(self._peers.stretch(ANSWER_KEPT_SECONDS))
            finally:
                del self._answers[key]

        if (key := (node, question)) not in self._answers:
            self._answers[key] = TrialReply(question, done=False)
            self._tasks.start(work())
        self._peers.send(node, self._answers[key])

    async def answer(self, question: AskTrial) -> TrialReply:
        """Runs the trials of the groups that this node holds."""
        held = [group for id_ in question.groups if (group := self._running.get(id_)) is not None]
        members = [group for group in held if group.members.now.get(group.node_id) and group.kind == question.kind]
        # Without a leader, this node may lack acknowledged writes, so its trial would prove nothing.
        chosen = {group: _chosen(group) for group in members if group.leadership.settled}
        if any(group.applied + 1 < end for group, end in chosen.items()):
            await self._tasks.sleep(CATCH_UP_SECONDS)
        # After `paxos recover`, a group may wait for an upgrade that only the first group has lost.
        found = {group.id: Tried() for group in held if _is_ahead(group, question)}
        for group in members:
            is_current = group in chosen and group.applied + 1 >= chosen[group]
            if (outcome := await self._outcome(group, question, is_current)) is not None:
                found[group.id] = outcome
        failed = {id_: each.error for id_, each in found.items() if each.error}
        return TrialReply(
            question, True, tuple(id_ for id_ in found if id_ not in failed), tuple(failed),
            tuple(group.id for group in held if group.error is not None or group.state.hangs),
            next(iter(failed.values()), "").encode(errors="replace")[:LONGEST_ERROR_BYTES],
            sum(each.seconds for each in found.values()),
        )  # fmt: skip

    async def _outcome(self, group: GroupRuntime, question: AskTrial, is_current: bool) -> Tried | None:
        """Returns None if this node cannot answer for the group yet."""
        if _has_switched(group, question):
            return Tried()
        typed = group.agreed.typed
        if (newest := typed.bound(question.version)) is None:
            return None
        # Wait for the leader's switch to this code. Other code must not wait for it, because that switch may never succeed.
        if newest.code == question.code and typed.position.refused < question.version:
            return None
        if not typed.begun:  # a node that is behind may be the only one without the state
            return Tried() if is_current else None
        if not group.state.serves:
            return None
        group.tasks.start(self._try(group, question, is_current), done := self._tasks.future())
        if (failure := await done.error()) is not None:
            return None if group.tasks.closed else Tried(error=error_repr(failure))
        outcome: Tried | None = done.result()
        return outcome

    async def _try(self, group: GroupRuntime, question: AskTrial, is_current: bool) -> Tried | None:
        """Runs as a task of the group, and so between two instances."""
        agreed, schema = group.agreed, self._table.schemas.texts.get(question.code)
        if schema is None or group.error is not None or agreed.code.lacks(schema):
            return None
        if not agreed.typed.scans_for(schema):
            outcome = Tried(error=tried(agreed.typed, schema, self._tasks.now).error)
        elif is_current:
            outcome = tried(agreed.typed, schema, self._tasks.now)
        else:
            return None
        if outcome.error:
            return outcome if is_current else None
        if (refused := agreed.typed.bound(agreed.refused)) is None or refused.code != question.code:
            return outcome
        with contextlib.suppress(PaxosError):  # the question comes again
            await group.proposals.commit(SwitchAgain().encode(), group.peers.deadline(COMMIT_SECONDS, 2))
        return None  # the next question finds the outcome of the switch


def _chosen(group: GroupRuntime) -> int:
    return max(group.engine.chosen(), group.engine.backlog()[0])


def _is_ahead(group: GroupRuntime, question: AskTrial) -> bool:
    return group.agreed.in_force > max(question.version, group.agreed.typed.schemas().newest(group.kind))


def _has_switched(group: GroupRuntime, question: AskTrial) -> bool:
    """Whether a group runs the code that a question names, in its version or a later one."""
    version = group.agreed.typed.position.version
    bound = group.agreed.typed.bound(version)
    return version >= question.version and bound is not None and bound.code == question.code


def _ways_on(schemas: Schemas, kind: str) -> str:
    """Returns the advice for a group that has refused a switch."""
    refused, other = ("rollback", "upgrade") if kind in schemas.withdrawn else ("upgrade", "rollback")
    return (
        f"The group serves with the code from before the {refused}. Keep the newer build on all nodes, or start it again. "
        f"Then correct the data, and repeat `paxos admin {refused}`. Or run `paxos admin {other}`"
    )
