"""Tries the conversion of an upgrade or a rollback on copies of the states, because a failure would stop all nodes."""

from __future__ import annotations

from collections.abc import Mapping
from operator import methodcaller
from typing import Final

from paxos.errors import SchemaDiffers, VersionRefused, group_title, kind_title
from paxos.group.group import GroupRuntime
from paxos.group.system.deploy.code_in_force import Goal
from paxos.group.tasks.completion import nanoseconds
from paxos.group.tasks.runner import Future, Tasks
from paxos.logger import logger
from paxos.node.cluster.deploy.schema_guard import SchemaChecks

#: After a conversion has failed its trial, the option auto_upgrade waits for this many ns. The result of a long, successful trial
#: is cached for the same time, so a repeated call needs no new trial.
NEXT_TRIAL: Final = 60 * 10**9
#: An upgrade warns of a conversion that takes at least this many seconds.
NOTICEABLE = 0.1
#: Seconds between a long trial and the conversion.
PAUSE: Final = 0.05


class Trials:
    """The trials for the ``running`` groups of one node. Use it on the applying thread."""

    def __init__(
        self, first: GroupRuntime, running: Mapping[int, GroupRuntime], tasks: Tasks, schemas: SchemaChecks
    ) -> None:
        self._table, self._running, self._tasks, self._schemas = first.agreed.versions, running, tasks, schemas
        #: By kind: the time and the error of its last trial, if that has failed. Any thread may read it.
        self.failed: dict[str, tuple[int, VersionRefused]] = {}
        self._trials: dict[object, Future[str]] = {}  # running trials, and cached results

    def has_just_failed(self) -> bool:
        """Whether the option auto_upgrade must wait."""
        return any(self._tasks.now() < at + NEXT_TRIAL for at, _ in self.failed.values())

    def goal(self, kind: str) -> Goal:
        """Returns the upgrade to the live code of a kind. Raises VersionRefused if the schemas show that it would fail."""
        try:
            return self._schemas.goal(kind)
        except SchemaDiffers as error:
            logger.error("%s", error)
            self.failed[kind] = self._tasks.now(), VersionRefused(*error.args)
            raise self.failed[kind][1] from None

    async def run(self, kind: str, goal: Goal) -> str:
        """Converts a copy of each state of a kind that needs a trial. Returns a warning if writes will wait.

        Raises VersionRefused if a conversion fails.
        """
        key = kind, self._table.version_of(kind), repr(goal)

        async def share(outcome: Future[str]) -> None:
            self._tasks.start(self._try_groups(kind, goal), outcome)
            if await outcome.error() is None and outcome.result():
                await self._tasks.sleep(NEXT_TRIAL / 1e9)
            del self._trials[key]

        if key not in self._trials:
            self._trials[key] = self._tasks.future()
            self._tasks.start(share(self._trials[key]))
        return await self._trials[key]

    async def _try_groups(self, kind: str, goal: Goal) -> str:
        begun, seconds = self._tasks.now(), list[float]()

        async def attempt(group: GroupRuntime) -> None:
            if group.error is not None or group.agreed.in_force != self._table.version_of(kind):
                return
            if not group.agreed.typed.needs_trial(goal):
                return
            tried = await group.checkpoints.run_trial(methodcaller("try_upgrade", goal))
            seconds.append(tried.seconds)
            if tried.error:
                refusal = VersionRefused(
                    f"the code cannot convert the state of {group_title(group.name)}: {tried.error}. Nothing was "
                    "changed. Correct the code, and deploy it. If a reverse has failed, deploy a further conversion in its place"
                )
                logger.error("%s\n%s", refusal, tried.trace)
                refusal.__cause__ = Exception(tried.trace)  # so the server knows that the text may quote data
                self.failed[kind] = self._tasks.now(), refusal

        self.failed.pop(kind, None)
        for group in [group for group in self._running.values() if group.kind == kind and group.agreed.code.name]:
            if not group.state.hangs:
                group.tasks.start(attempt(group), done := self._tasks.future())  # it runs between two instances
                if (failure := await done.error()) is not None and not group.tasks.closed:
                    raise failure
            if kind in self.failed:
                raise self.failed[kind][1]
        if self._tasks.now() - begun > nanoseconds(NOTICEABLE):
            await self._tasks.sleep(PAUSE)  # yield to the application before the upgrade blocks it again
        if not seconds or sum(seconds) < NOTICEABLE:
            return ""
        warning = f"writes will wait for up to about {sum(seconds):.1f} s while the nodes convert {kind_title(kind)}"
        logger.warning("%s", warning)
        return warning
