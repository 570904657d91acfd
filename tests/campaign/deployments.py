"""A part of the workload ``service``: an operator who deploys the releases of the ledgers, and the judge of these (rule 38).

Each entry names the release that has made it. The judge knows only what the operator has done, and when.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from campaign.ledgers import Entry, Release
from campaign.misfits import Misfits, is_misfit, late_rows
from paxos.errors import NotAvailable, OutcomeUnknown, Refused, UnknownVersion, VersionRefused
from paxos.testing.cluster import SimReplica, Violation

if TYPE_CHECKING:
    from campaign.service import ServiceCluster

__all__ = ["Deployments", "Version", "judge_releases"]


@dataclass(slots=True)
class Version:
    """A release that has come into force between two real times."""

    release: int
    earliest: float = -math.inf
    latest: float = math.inf


def judge_releases(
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


class Deployments:
    """Deploys release 2 in half of the runs. The other runs have up to three upgrades, with detours and rollbacks.

    ``repeat(what, attempt)`` repeats a call until it succeeds. ``now()`` reads the real time. ``changing``: the members change.
    """

    def __init__(
        self,
        sim: ServiceCluster,
        repeat: Callable[[str, Callable[[], Awaitable[Any]]], Awaitable[Any]],
        now: Callable[[], float],
        hits: Counter[str],
        *,
        changing: bool,
    ) -> None:
        self._sim, self._repeat, self._now, self._hits, self._changing = sim, repeat, now, hits, changing
        self._dice = dice = random.Random(f"deployments {sim.seed}")
        #: Whether the run has more than the plain deployment. Each kind in use must then always have a group. Otherwise its
        #: next group would put the deployed code in force, and end the way back.
        self.varied = dice.random() < (0.8 if sim.tables else 0.5)
        self._plan = dice.choice([[2], [3], [2, 3], [3, 2], [2, 3, 2]]) if self.varied else [2]
        if sim.tables:  # release 2 does not retire what release 3 adds
            self._plan = sorted({*self._plan})
        if sim.on_disk:  # the versions of a state machine of bytes only rise
            self._plan = [*range(2, max(self._plan) + 1)]
        self._failures = random.Random(f"misfits {sim.seed}")
        self._misfits = Misfits(sim, self._failures)
        self._seen = {1}  # the releases that any node has had
        self.versions = [Version(1)]
        self.done = False

    def versions_of(self, group: str) -> list[Version]:
        """Returns the versions with the times that hold for a group."""
        if not group:
            return self.versions
        # A leader that is cut off hears of an upgrade late. A kind without groups needs no upgrade.
        return [Version(each.release, each.earliest if self.varied else -math.inf) for each in self.versions]

    async def run(self) -> None:
        for release in self._plan:
            if self.varied and self._dice.random() < 0.6:
                await self._make_detour(release)
            is_free = self.varied and not self._sim.on_disk
            stops = is_free and self._dice.random() < 0.3
            await (self._stop_and_start(release) if stops else self._roll_out(release))
            goes_back = is_free and not stops and self._dice.random() < 0.5
            await self._put_in_force(release, may_fail=not stops, may_give_up=goes_back)
            if goes_back:
                if await self._roll_back(self.versions[-2].release):
                    await self._roll_out(release)
                else:
                    self.versions.append(Version(release, self._now()))
                await self._put_in_force(release)
        self.done = True

    async def _switch(self, what: str, attempt: Callable[[], Awaitable[Any]], may_fail: bool, may_give_up: bool) -> Any:
        """Repeats an upgrade or a rollback, which may meet rows that do not fit. Returns None if the operator gives it up."""

        async def once() -> Any:
            try:
                return await attempt()
            except VersionRefused as error:
                if not is_misfit(error):
                    raise
                return None

        async def correcting() -> Any:
            if (result := await once()) is None:  # a backup may bring bad rows back
                await self._misfits.correct()
                raise NotAvailable("the rows of a group do not fit")
            return result

        if may_fail and self._sim.tables and self._failures.random() < 0.6:
            await self._repeat("a bad row", partial(self._misfits.spoil, f"spoil {len(self.versions)}"))
            is_late = self._failures.random() < 0.7
            with late_rows() if is_late else nullcontext():
                is_refused = await self._repeat(f"{what}()", once) is None
            self._hits[f"{what}s refused by {'a group' if is_late else 'a trial'}"] += is_refused
            await self._pause()  # the clients go on with the code that has stayed
            await self._repeat("the correction of the rows", self._misfits.correct)
            if is_refused and is_late and may_give_up and self._failures.random() < 0.5:
                self._hits[f"{what}s given up"] += 1
                return None
        return await self._repeat(f"{what}()", correcting)

    async def _put_in_force(self, release: int, *, may_fail: bool = True, may_give_up: bool = False) -> None:
        version = await self._switch("upgrade", partial(self._try_upgrade, 2), may_fail, may_give_up)
        self._hits["upgrades" if len(self.versions) == 2 else "further upgrades"] += 1
        if version is None:
            return
        if version != len(self.versions):
            raise Violation(f"upgrade() has returned version {version}, but the versions are {self.versions}")
        self.versions[-1].latest = self._now()
        self._hits["upgrades to earlier code"] += release in [each.release for each in self.versions[:-1]]

    async def _roll_back(self, previous: int) -> bool:
        """Takes the last release back, and starts the previous build, which has no copy of it. False: a group has refused."""
        await self._pause()
        self.versions.append(Version(previous, self._now()))
        versions = await self._switch(
            "rollback", lambda: self._sim.node(self._shuffled()[0].id).admin.rollback(timeout=3), True, True
        )
        if versions is None:
            return False
        if versions[""] != len(self.versions):
            raise Violation(f"rollback() has returned {versions}, but the versions are {self.versions}")
        self.versions[-1].latest = self._now()
        self._hits["rollbacks to release 1" if previous == 1 else "rollbacks"] += 1
        # Release 1 rightly refuses a disk that has missed the rollback: an older one, or that of a node that was no member.
        # So does release 2 with tables, which lacks a stored name of release 3.
        lacks_names = previous == 1 or (previous == 2 and self._sim.tables)
        may_miss = lacks_names and (self._changing or self._sim.disks_go_back)
        for replica in () if may_miss else self._shuffled():
            await self._pause()
            self._restart(replica, Release(previous, copies=previous == 1))
        return True

    async def upgrade(self) -> int:
        """Upgrades the cluster, and returns the version."""
        version: int = await self._switch("upgrade", partial(self._try_upgrade, 2), False, False)
        return version

    async def _try_upgrade(self, timeout: float) -> int:
        return await self._sim.node(self._shuffled()[0].id).admin.upgrade(timeout=timeout)

    def _shuffled(self) -> list[SimReplica]:
        return self._dice.sample(self._sim.cluster.replicas, len(self._sim.cluster.replicas))

    def _restart(self, replica: SimReplica, release: Release) -> None:
        self._seen.add(release.number)
        self._sim.install(replica.id, release)
        self._sim.faults.reopen(replica)

    async def _pause(self) -> None:
        steps = len(self._sim.cluster.replicas) * len(self._plan) * (1 + self.varied)
        await asyncio.sleep(self._dice.uniform(0.1, 1) * self._sim.seconds / steps)

    # -- with frozen copies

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
        too_early = release not in self._seen and not self._changing and self._dice.random() < 0.5
        *others, last = self._shuffled()
        await self._deploy(release, others)
        if too_early and self._sim.code[last.id].number == self.versions[-1].release:
            await self._upgrade_too_early(last.id)
        await self._deploy(release, [last])
        self.versions.append(Version(release, self._now()))

    async def _upgrade_too_early(self, old_node: int) -> None:
        try:
            version = await self._try_upgrade(0.5)
        except (Refused, OutcomeUnknown) as error:
            self._hits["upgrades refused"] += isinstance(error, VersionRefused)
            return
        if version != len(self.versions):
            raise Violation(f"upgrade() has returned version {version}, but node {old_node} has the old code")

    # -- without them

    async def _stop_and_start(self, release: int) -> None:
        """Closes all nodes, and starts them without copies. Unless a node needs one, they must upgrade by themselves."""
        sim = self._sim
        await self._pause()
        for replica in self._shuffled():
            if replica.up:
                await sim.node(replica.id).close()
            await sim.crash(replica.id)
        self.versions.append(Version(release, self._now()))
        for replica in self._shuffled():
            await asyncio.sleep(self._dice.choice([0, 0, 0.3]))
            sim.faults.held.discard(replica.id)
            self._restart(replica, Release(release, copies=False))
        await self._repeat("the start without frozen copies", self._check_started)

    async def _check_started(self) -> None:
        if any(release.copies for release in self._sim.code.values()):
            return
        if len(self.versions) not in [(await node.status()).version for node in self._sim.nodes]:
            raise NotAvailable("the new code is not in force, and no node asks for a copy")
        self._hits["upgrades without copies"] += 1

    async def add_copies(self) -> None:
        """Gives the frozen copies to each node that says that it needs them. Works until it is cancelled."""
        while self.varied:
            await asyncio.sleep(self._dice.choice([0.3, 3]))
            for replica in self._sim.cluster.replicas:
                if not (release := self._sim.code[replica.id]).copies and _needs_copies(replica):
                    self._restart(replica, Release(release.number))
                    self._hits["copies added"] += 1


def _needs_copies(replica: SimReplica) -> bool:
    if not replica.up or replica.group is None:
        return False
    errors = [replica.runtime.cluster.deployment.refusal, *(group.error for group in replica.groups.running.values())]
    return any(isinstance(error, UnknownVersion) for error in errors)
