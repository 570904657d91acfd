"""Rolls back the last release (rule 38).

A rollback is an upgrade to a frozen copy. So it is a new version, and all acknowledged writes stay. A node refuses the previous
build until it has stored that version, so the call waits for all members.
"""

from __future__ import annotations

from paxos.errors import OutcomeUnknown, PaxosError, VersionRefused, kind_title
from paxos.group.group import GroupRuntime
from paxos.group.members.member_table import node_names
from paxos.group.system.deploy.schemas import GUIDE
from paxos.group.system.records import Rollback
from paxos.group.tasks.completion import Completion, nanoseconds
from paxos.group.tasks.runner import Tasks
from paxos.node.cluster.deploy.versions import Versions


class Rollbacks:
    """The calls of ``admin.rollback`` at one node."""

    def __init__(self, first: GroupRuntime, versions: Versions, tasks: Tasks) -> None:
        self._first, self._versions, self._tasks = first, versions, tasks
        self._table = first.agreed.versions

    def start(self, completion: Completion, timeout: float) -> None:
        """``completion`` gets the version of each kind that was rolled back. May be called on any thread."""
        self._tasks.start(self._run(self._tasks.now() + nanoseconds(timeout)), completion)

    async def try_rollback(self, deadline: int) -> list[str]:
        """Runs the checks and the trials for a rollback. Returns the lines for the operator."""
        await self._versions.catch_up(deadline)
        builds = await self._versions.builds(deadline)
        return [] if self._unfinished(builds) else await self._check(builds)

    async def _run(self, deadline: int) -> dict[str, int]:
        try:
            await self._versions.catch_up(deadline)
            builds = await self._versions.builds(deadline)
            if not (kinds := self._unfinished(builds)):
                left, record = deadline - self._tasks.now(), Rollback(self._table.schemas.versions())
                kinds = [*self._table.schemas.previous()]
                await self._check(builds)
                deadline = self._tasks.now() + left  # exclude the trials from the timeout: large states take longer
                await self._versions.commit(record.encode(), deadline)
                if not self._table.schemas.withdrawn.keys() >= {*kinds}:
                    raise _refusal("the versions have changed meanwhile. Look at `paxos status`")
            versions = {kind: self._table.version_of(kind) for kind in kinds}
            if silent := await self._versions.trials.await_groups(kinds, deadline):
                raise OutcomeUnknown(silent)
            await self._await_members(versions, deadline)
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
                "the last release was taken back already. To go further back, deploy that code as a new release. If a group "
                "has refused the rollback, first start the nodes with the build that was taken back, and repeat the rollback"
            )
        return [*release.before]

    async def _check(self, builds: dict[int, dict[str, str]]) -> list[str]:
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
        tried = [await self._versions.trials.run(kind, each.code) for kind, each in previous.items()]
        return [line for _, lines in tried for line in lines]

    async def _await_members(self, versions: dict[str, int], deadline: int) -> None:
        begun = self._tasks.now()

        def missing() -> list[int]:
            stored = {node: each.stored for node, each in self._versions.reports(begun).items()}
            stored[self._first.node_id] = self._versions.schemas.stored_versions()
            return [
                node
                for node, _ in self._versions.members()
                if any(stored.get(node, {}).get(kind, 0) < version for kind, version in versions.items())
            ]

        if not await self._versions.poll(lambda: not missing(), deadline, ask=True) and missing():
            raise OutcomeUnknown(
                f"the previous code is in force, but this is not stored on {node_names(missing())}, where the previous build may "
                "not start. Run these nodes with the newer build, and repeat the rollback, which then only waits"
            )


def _refusal(why: str) -> VersionRefused:
    return VersionRefused(f"nothing was rolled back: {why}")
