"""Rolls back the last release (rule 38).

A rollback is an upgrade to a frozen copy. So it is a new version, and all acknowledged writes stay. The previous build lacks
the newer code. That build can start only from checkpoints made after the rollback, so the call waits until they exist.
"""

from __future__ import annotations

from collections.abc import Sequence

from paxos.errors import OutcomeUnknown, PaxosError, VersionRefused, kind_title, listed
from paxos.group.group import GroupRuntime
from paxos.group.members.member_table import node_names
from paxos.group.system.deploy.code_in_force import Goal
from paxos.group.system.deploy.schemas import BYTES, GUIDE, Schemas, Version
from paxos.group.system.records import Rollback
from paxos.group.tasks.completion import Completion, nanoseconds
from paxos.group.tasks.runner import Tasks
from paxos.node.cluster.deploy.deployment import Deployment
from paxos.node.cluster.deploy.versions import Versions


class Rollbacks:
    """The calls of ``admin.rollback`` at one node."""

    def __init__(self, first: GroupRuntime, versions: Versions, deployment: Deployment, tasks: Tasks) -> None:
        self._first, self._versions, self._deployment, self._tasks = first, versions, deployment, tasks
        self._table = first.agreed.versions

    def start(self, completion: Completion, drop: Sequence[str], timeout: float) -> None:
        """``completion`` gets the version of each kind that was rolled back. May be called on any thread."""
        self._tasks.start(self._run(tuple(drop), self._tasks.now() + nanoseconds(timeout)), completion)

    async def try_reverses(self, drop: Sequence[str], deadline: int) -> list[str]:
        """Runs the checks and the trials for a rollback. Returns the lines for the operator."""
        await self._versions.catch_up(deadline)
        builds = await self._versions.builds(deadline)
        return [] if self._unfinished(builds) else await self._check(builds, tuple(drop))

    async def _run(self, drop: tuple[str, ...], deadline: int) -> dict[str, int]:
        try:
            await self._versions.catch_up(deadline)
            builds = await self._versions.builds(deadline)
            kinds = unfinished = self._unfinished(builds)
            if not unfinished:
                left, record = deadline - self._tasks.now(), Rollback(self._table.schemas.versions(), drop)
                kinds = [*self._table.schemas.previous()]
                await self._check(builds, drop)
                deadline = self._tasks.now() + left  # exclude the trials from the timeout: large states take longer
                await self._versions.commit(record.encode(), deadline)
                if not self._table.schemas.withdrawn.keys() >= {*kinds}:
                    raise _refusal("the versions have changed meanwhile. Look at `paxos status`")
            versions = {kind: self._table.version_of(kind) for kind in kinds}
            if silent := await self._versions.trials.await_groups(kinds, deadline, again=bool(unfinished)):
                raise OutcomeUnknown(silent)
            await self._await_checkpoints(versions, deadline)
        except PaxosError as error:
            if self._tasks.closed:
                raise OutcomeUnknown(f"{error}. Repeat the rollback at another node") from error
            raise
        return versions

    def _unfinished(self, builds: dict[int, dict[str, str]]) -> list[str]:
        """Returns the kinds of the last rollback if a member still has the withdrawn build. A repeated call finishes it."""
        if (release := self._table.schemas.release) is None or not release.rolled_back:
            return []
        if not any(build.get(kind) == release.codes[kind] for build in builds.values() for kind in release.before):
            raise _refusal(
                "the last release was taken back already. To go further back, deploy that code as a new release. If a reverse "
                "has failed, first start the nodes with the build that was taken back, and repeat the rollback"
            )
        return [*release.before]

    async def _check(self, builds: dict[int, dict[str, str]], drop: tuple[str, ...]) -> list[str]:
        """Returns the lines of the trials. Raises VersionRefused if a kind cannot be rolled back."""
        schemas = self._table.schemas
        if not (previous := schemas.previous()):
            raise _refusal(f"no upgrade of a paxos.Replicated is left to take back; see {GUIDE}")
        expected = {
            kind: ("", schemas.in_force(kind).code, schemas.withdrawn.get(kind), schemas.awaited().get(kind))
            for kind in self._versions.in_use(schemas.bound)
        }
        for node, build in sorted(builds.items()):
            for kind in [kind for kind in expected if build.get(kind, "") not in expected[kind]]:
                if kind not in previous or build[kind] != previous[kind].code or node == self._first.node_id:
                    raise _refusal(
                        f"node {node} has code for {kind_title(kind)} that is not in force. To withdraw that code, start the "
                        "node with the build that is in force. Roll back only if that build must go, too"
                    )
        if lacking := [each[0] for each in self._versions.members() if not self._table.has_code(each, previous)]:
            raise _refusal(
                f"there is no frozen copy of the previous code on {node_names(lacking)}. Add it to the present build with "
                "`paxos freeze MODULE:CLASS --from OLD_CHECKOUT`, and restart the nodes with it"
            )
        checked = {kind: each for kind, each in previous.items() if not await self._may_lack_reverse(schemas, kind)}
        needed = sorted({name for kind, each in checked.items() for name in self._needed_drops(kind, each)})
        if not {*needed} <= {*drop}:
            raise _refusal(
                f"the previous code lacks {listed(needed)}. To give up these values in all groups, add "
                f"`--drop {' --drop '.join(needed)}`, or drop={needed}. Only a backup has them afterwards"
            )
        run = self._versions.trials.run
        tried = [await run(kind, each.code, Goal(schemas.texts[each.code], drop)) for kind, each in previous.items()]
        return [line for _, lines in tried for line in lines]

    async def _may_lack_reverse(self, schemas: Schemas, kind: str) -> bool:
        """Whether a conversion without a reverse has failed. The trial then refuses only if another group has converted.

        The failure proves that the kind has verdicts. So a group that converts after the trial only gets a failed reverse.
        """
        assert schemas.release is not None
        lacks = schemas.lacks_reverse(kind, schemas.newest(kind), schemas.release.before[kind])
        return lacks and await self._versions.trials.has_failed(kind)

    def _needed_drops(self, kind: str, version: Version) -> tuple[str, ...]:
        checks, schemas = self._versions.schemas, self._table.schemas
        if (live := checks.codes.get(kind) or BYTES) is BYTES:
            raise _refusal(f"this node lacks {kind_title(kind)}, so it cannot check its code. Ask a node that has it")
        try:
            code = live.frozen(schemas.texts[version.code], checks.machines(kind))
            return schemas.check_change(kind, code, live, may_drop=True)
        except TypeError as error:
            why = str(error).partition(". Give ")[0]  # drop the advice to add a method: the previous code is frozen
            raise _refusal(f"only a new release can take {kind_title(kind)} back, because {why}") from None

    async def _await_checkpoints(self, versions: dict[str, int], deadline: int) -> None:
        begun, applied = self._tasks.now(), self._first.applied

        def missing() -> list[str]:
            reports = self._versions.reports(begun)
            told = {node: each.unsaved for node, each in reports.items() if each.applied >= applied}
            told[self._first.node_id] = self._deployment.unsaved()
            return [
                f"node {node} has none of {told[node][kind]}" if node in told else f"node {node} is down or behind"
                for node, _ in self._versions.members()
                for kind in ([each for each in versions if each in told[node]] if node in told else [""])
            ]

        if not await self._versions.poll(lambda: not missing(), deadline, ask=True) and missing():
            raise OutcomeUnknown(
                f"the previous code is in force, but the previous build needs new checkpoints: {listed(missing(), '; ')}. "
                "Run these nodes with the newer build, and repeat the rollback, which then only waits"
            )


def _refusal(why: str) -> VersionRefused:
    return VersionRefused(f"nothing was rolled back: {why}")
