"""A part of the workload ``files``: an operator who upgrades the ledgers of bytes, and the checker of their versions (rule 38).

Each entry names the release that has made it. The checker knows only what the operator has done, and when.
"""

import asyncio
import math
import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from paxos.errors import OutcomeUnknown, Refused, VersionRefused
from paxos.testing.cluster import SimReplica, Violation
from simulation.ledgers import Entry, Release

if TYPE_CHECKING:
    from simulation.service import Service, ServiceCluster

__all__ = ["Upgrades", "Version", "check_releases"]


@dataclass(slots=True)
class Version:
    """A release that has come into force between two real times."""

    release: int
    earliest: float = -math.inf
    latest: float = math.inf


def check_releases(
    group: str,
    versions: Sequence[Version],
    entries: Sequence[Entry],
    asked: Mapping[str, float],
    answered: Mapping[int, float],
) -> None:
    """Checks that the code in force has made each entry. The times are by request, and by place."""
    left = list(versions)
    for entry in entries:
        begun = asked.get(entry.request, -math.inf)
        while left and (left[0].release != entry.release or any(later.latest < begun for later in left[1:])):
            del left[0]
        if not left or answered.get(entry.place, math.inf) < left[0].earliest:
            raise Violation(
                f"in group {group!r}, code that was not in force has made {entry}. The versions: {versions}"
            )


class Upgrades:
    """Deploys release 2 in half of the runs. The other runs have up to two upgrades, with detours."""

    def __init__(self, sim: ServiceCluster, service: Service) -> None:
        self._sim, self._service, self._hits = sim, service, service.hits
        self._dice = dice = random.Random(f"deployments {sim.seed}")
        #: Whether the run has more than the plain deployment. Each kind in use must then always have a group. Otherwise its
        #: next group would put the deployed code in force, and end the way back.
        self.varied = dice.random() < 0.5
        #: The release that all nodes have in the end.
        self.last = dice.choice([2, 3, 3, 3, 3]) if self.varied else 2
        self._seen = {1}  # the releases that any node has had
        self.versions = [Version(1)]
        self.done = False

    async def run(self) -> None:
        for release in range(2, self.last + 1):
            if self.varied and self._dice.random() < 0.6:
                await self._make_detour(release)
            await self._roll_out(release)
            await self._upgrade(release)
            self.versions[-1].latest = self._service.real_time()
            self._hits["deployments" if release == 2 else "further upgrades"] += 1
        self.done = True

    def release_for_restore(self, _kinds: object) -> int:
        return self.last

    async def continue_after_restore(self, old: Upgrades) -> None:
        self.versions = [Version(each.release) for each in old.versions]
        await self._upgrade(self.last)

    async def check(self, group: str) -> None:
        answers, versions = self._service.answers[group], self.versions
        if group:  # a leader that is cut off hears of an upgrade late. A kind without groups needs no upgrade
            versions = [Version(each.release, each.earliest if self.varied else -math.inf) for each in versions]
        check_releases(group, versions, answers.entries, answers.asked, answers.answered)

    async def _upgrade(self, release: int) -> None:
        async def upgrade() -> int:
            await self._remove_corrupt_nodes()
            return await self._try_upgrade(2)

        version = await self._service.repeat("", "upgrade()", upgrade)
        if version != release:
            raise Violation(f"all nodes have release {release}, but upgrade() has returned version {version}")

    async def _remove_corrupt_nodes(self) -> None:
        """A node that refuses its corrupt log holds an upgrade back. The refusal of the upgrade advises to remove it."""
        for replica in self._sim.cluster.replicas:
            if replica.log_corruption is not None:
                node = self._sim.node(self._shuffled()[0].id)
                if replica.id in (await node.members()).ids:
                    await node.admin.remove(replica.id, timeout=5)

    async def _try_upgrade(self, timeout: float) -> int:
        return await self._sim.node(self._shuffled()[0].id).admin.upgrade(timeout=timeout)

    def _shuffled(self) -> list[SimReplica]:
        return self._dice.sample(self._sim.cluster.replicas, len(self._sim.cluster.replicas))

    def _restart(self, replica: SimReplica, release: Release) -> None:
        self._seen.add(release.number)
        self._sim.install(replica.id, release)
        self._sim.faults.reopen(replica)

    async def _pause(self) -> None:
        steps = len(self._sim.cluster.replicas) * (self.last - 1) * (1 + self.varied)
        await asyncio.sleep(self._dice.uniform(0.1, 1) * self._sim.seconds / steps)

    async def _deploy(self, release: int, replicas: Sequence[SimReplica]) -> None:
        for replica in replicas:
            await self._pause()
            self._restart(replica, Release(release))

    async def _make_detour(self, goal: int) -> None:
        """Gives other code to some nodes, or to all. They go back, or keep it until the next deployment replaces it."""
        in_force, replicas = self.versions[-1].release, self._shuffled()
        other = self._dice.choice([each for each in (2, 3) if each != in_force])
        await self._deploy(other, some := replicas[: self._dice.randint(1, len(replicas))])
        if other == goal:
            await self._deploy(in_force, some)
        self._hits["ways back" if other == goal else "deployments replaced"] += 1

    async def _roll_out(self, release: int) -> None:
        # The row of a node may still name code that it had before. Then an early upgrade may succeed.
        too_early = release not in self._seen and not self._service.changing and self._dice.random() < 0.5
        *others, last = self._shuffled()
        await self._deploy(release, others)
        if too_early and self._sim.code[last.id].number == self.versions[-1].release:
            await self._upgrade_too_early(last.id)
        await self._deploy(release, [last])
        self.versions.append(Version(release, self._service.real_time()))

    async def _upgrade_too_early(self, old_node: int) -> None:
        try:
            version = await self._try_upgrade(0.5)
        except (Refused, OutcomeUnknown) as error:
            self._hits["upgrades refused"] += isinstance(error, VersionRefused)
            return
        if version != len(self.versions):
            raise Violation(f"upgrade() has returned version {version}, but node {old_node} has the old code")
