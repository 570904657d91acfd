"""Has each group try the conversion of an upgrade or a rollback on a copy of its state, and finds out how the real one has ended.

One node of each group answers for it; see :mod:`paxos.node.cluster.deploy.own_conversions` (rule 38).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import Final

from msgspec.structs import replace

from paxos.alarm import text_of_peer
from paxos.errors import SchemaDiffers, VersionRefused, group_title, kind_title, listed
from paxos.group.group import GroupRuntime
from paxos.group.system.deploy.code_in_force import Goal
from paxos.group.system.deploy.schemas import FIRST
from paxos.group.tasks.messages import AskConversions, ConversionReply
from paxos.group.tasks.runner import Future, Tasks
from paxos.logger import logger
from paxos.machine.deploy.comparison import summed
from paxos.node.cluster.deploy.own_conversions import OwnConversions, ways_on
from paxos.node.cluster.deploy.schema_guard import SchemaChecks

#: After a conversion has failed its trial, the option auto_upgrade waits for this many ns. The result of a long, successful trial
#: is cached for the same time, so a repeated call needs no new trial.
NEXT_TRIAL_NS: Final = 60 * 10**9
#: An upgrade warns of a conversion that takes at least this many seconds.
NOTICEABLE_SECONDS = 0.1
#: Seconds between a long trial and the conversion.
PAUSE_SECONDS: Final = 0.05
#: Seconds until a question is repeated, and seconds without progress until the groups without an answer count as silent.
ASK_AGAIN_SECONDS, SILENT_SECONDS = 0.25, 3.0
_REPAIR: Final = "`paxos status` says what is wrong there. Mend that, or drop the group. Then repeat the command"


class Trials:
    """The questions that one node asks about all groups. Use it on the applying thread."""

    def __init__(
        self, first: GroupRuntime, running: Mapping[int, GroupRuntime], tasks: Tasks, schemas: SchemaChecks
    ) -> None:
        self._first, self._table, self._tasks, self._schemas = first, first.agreed.versions, tasks, schemas
        self.own = OwnConversions(first, running, tasks)
        #: By kind: the time and the error of its last trial or conversion, if that has failed. Any thread may read it.
        self.failed: dict[str, tuple[int, VersionRefused]] = {}
        self._trials: dict[AskConversions, Future[tuple[float, list[str]]]] = {}  # running trials, and cached results

    def has_just_failed(self) -> bool:
        """Whether the option auto_upgrade must wait."""
        return any(self._tasks.now() < at + NEXT_TRIAL_NS for at, _ in self.failed.values())

    def goal(self, kind: str) -> Goal:
        """Returns the upgrade to the live code of a kind. Raises VersionRefused if the schemas show that it would fail."""
        try:
            return self._schemas.goal(kind)
        except SchemaDiffers as error:
            logger.error("%s", error)
            self.failed[kind] = self._tasks.now(), VersionRefused(*error.args)
            raise self.failed[kind][1] from None

    async def run(self, kind: str, code: str, goal: Goal) -> tuple[float, list[str]]:
        """Converts a copy of each state of a kind for the named ``code``. Returns the seconds, and the lines for the operator.

        Raises VersionRefused if a conversion fails, or if a group gives no answer.
        """
        if not code:
            return 0, []
        key = AskConversions(kind, self._table.version_of(kind), code, goal.drop, goal.only_defaults)

        async def share(outcome: Future[tuple[float, list[str]]]) -> None:
            self._tasks.start(self._try_groups(key), outcome)
            if await outcome.error() is None and outcome.result()[0] > NOTICEABLE_SECONDS:
                await self._tasks.sleep(NEXT_TRIAL_NS / 1e9)
            del self._trials[key]

        if key not in self._trials:
            self._trials[key] = self._tasks.future()
            self._tasks.start(share(self._trials[key]))
        return await self._trials[key]

    async def _try_groups(self, question: AskConversions) -> tuple[float, list[str]]:
        self.failed.pop(kind := question.kind, None)
        answers, silent = await self._survey(question, self._first.peers.deadline(SILENT_SECONDS))
        advice = "Nothing was changed. Correct the data or the code"
        if not question.only_defaults:  # only a rollback may drop other values
            advice += ". If a rollback needs other code, deploy a further conversion"
        self._raise_failure(answers, "the code cannot convert the state of", advice)
        if silent:
            raise VersionRefused(f"no node has tried the code on {silent}, so nothing was changed. {_REPAIR}")
        lines = [text.format(*numbers) for text, numbers in summed(each.counts for each in answers).items()]
        if (seconds := sum(each.seconds for each in answers)) > NOTICEABLE_SECONDS:
            lines.append(f"writes will wait for up to about {seconds:.1f} s while the nodes convert {kind_title(kind)}")
            await self._tasks.sleep(PAUSE_SECONDS)  # yield to the application before the upgrade blocks it again
        for line in lines:
            logger.warning("%s", line)
        return seconds, lines

    async def await_groups(
        self, kinds: Iterable[str], deadline: int, *, again: bool = False, strict: bool = False
    ) -> str:
        """Waits for the verdicts in the groups with tables. ``again``: failed conversions first run again.

        Raises VersionRefused if a conversion has failed. Returns a sentence about the groups without an answer, if there are any.
        Only with ``strict`` do these include the groups that have stopped before their verdict.
        """
        schemas = self._table.schemas
        for kind in kinds:
            if schemas.newest(kind) < 2 or not any(schemas.has_tables(kind, each) for each in schemas.bound[kind]):
                continue
            question, silent = AskConversions(kind, schemas.newest(kind)), ""
            if again:
                _, silent = await self._survey(replace(question, again=True), deadline)
            if not silent:
                answers, silent = await self._survey(question, deadline, strict=strict)
                what = "reverse" if kind in schemas.withdrawn else "conversion"
                self._raise_failure(answers, f"the {what} has failed in", ways_on(schemas, kind))
            if silent:
                return f"no node has reported that version {question.version} is in force in {silent}. {_REPAIR}"
            self.failed.pop(kind, None)
        return ""

    async def has_failed(self, kind: str) -> bool:
        """Returns whether a failed conversion keeps a group of a kind on earlier code."""
        question = AskConversions(kind, self._table.version_of(kind))
        answers, _ = await self._survey(question, self._first.peers.deadline(SILENT_SECONDS))
        return any(each.failed for each in answers)

    def _raise_failure(self, answers: list[ConversionReply], what: str, advice: str) -> None:
        if failures := [each for each in answers if each.failed]:
            kind, error = failures[0].question.kind, "\n".join(map(text_of_peer, failures[0].error.split(b"\n")))
            names = self._titles(kind, [id_ for each in failures for id_ in each.failed])
            error += "\n" if error.endswith("\n") else ". "
            self.failed[kind] = self._tasks.now(), VersionRefused(f"{what} {names}: {error}{advice}")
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

    async def _survey(
        self, question: AskConversions, deadline: int, *, strict: bool = False
    ) -> tuple[list[ConversionReply], str]:
        """Asks the members in turn, until one has answered for each group. Returns the answers, and names the silent groups."""
        own, answers, heard, pause = self._first.node_id, list[ConversionReply](), set[int](), PAUSE_SECONDS / 10
        while True:
            stops = Counter[int]()
            for node in own, *[node for node, up in self._first.engine.node.peers().items() if up]:
                groups = self._groups(question.kind)
                ids = tuple(id_ for id_ in groups if id_ not in heard and not self._has_left(id_, node))
                asked = replace(question, groups=ids, asked=self._tasks.now())
                if not ids or not (
                    answer := await (self.own.answer(asked) if node == own else self._ask(node, asked, deadline))
                ):
                    continue
                stops.update(id_ for id_ in answer.stopped if not strict and id_ in groups and node in groups[id_][1])
                if answer.passed or answer.failed:
                    answers.append(answer)
                    heard.update(answer.passed, answer.failed)
                    deadline = max(deadline, self._first.peers.deadline(SILENT_SECONDS))
                if answer.failed and question.code:
                    return answers, ""
            # A group that has stopped cannot answer, and the new code may be its repair.
            groups = self._groups(question.kind)
            silent = [id_ for id_, (_, voters) in groups.items() if id_ not in heard and 2 * stops[id_] <= len(voters)]
            if not silent or self._tasks.now() >= deadline:
                return answers, self._titles(question.kind, silent)
            await self._tasks.sleep(pause := min(2 * pause, ASK_AGAIN_SECONDS))

    async def _ask(self, node: int, question: AskConversions, deadline: int) -> ConversionReply | None:
        """Returns the answer of another node. A trial that has begun has no time limit, and may keep its node from answering."""
        peers, pause, has_begun = self._first.peers, PAUSE_SECONDS / 10, False
        while peers.link(node) is not None:
            answer = (await peers.ask([node], question, ConversionReply, peers.deadline(ASK_AGAIN_SECONDS))).get(node)
            if answer is not None and answer.done:
                return answer
            has_begun |= answer is not None
            if not has_begun or (not question.code and self._tasks.now() >= deadline):
                break
            await self._tasks.sleep(pause := min(2 * pause, ASK_AGAIN_SECONDS))
        return None
