"""A part of the workload ``service``: an operator who deploys the typed ledgers by restarts, and drops old data (rule 38).

The ledgers themselves notice a lost value or a wrong index; see :mod:`simulation.table_ledgers`.
"""

import asyncio
import io
import random
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractContextManager
from functools import partial
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

from paxos.errors import NotAvailable, SchemaDiffers
from paxos.group.system.recorded_schemas import RecordedSchemas
from paxos.typed.bookkeeping import applied_state
from paxos.typed.releases.schema import schema_of
from simulation import brought_back
from simulation.ledgers import KIND, THREAD_KIND, AnyLedger, Release
from simulation.table_ledgers import ADDED_NAMES, RETIRED_NAMES, AnyTableLedger

if TYPE_CHECKING:
    from simulation.service import Service, ServiceCluster

__all__ = ["Restarts", "copy_as", "small_pages"]


def small_pages(seed: int) -> AbstractContextManager[object]:
    """Lets an index or a drop take many write sets, so that faults and restarts meet them."""
    return patch("paxos.typed.tables.backfills.PAGE_ROWS", random.Random(f"pages {seed}").choice([1, 3, 20]))


def copy_as(cls: Any, machine: Any) -> Any:
    """Returns an object without a node that has the state of ``machine``."""
    applied_state(machine).snapshot(data := io.BytesIO())()
    copy = cls()
    copy.restore(io.BytesIO(data.getvalue()))
    return copy


class Restarts:
    """Deploys release 2 in some runs. In the others, the nodes go back and forth among three releases."""

    def __init__(self, sim: ServiceCluster, service: Service) -> None:
        self._sim, self._service, self._hits = sim, service, service.hits
        self._dice = dice = random.Random(f"deployments {sim.seed}")
        self.varied = dice.random() < (0.9 if sim.tables else 0.5)
        # No run has both: only release 1 can correct the rows of an old backup, and a drop may forget that release.
        self._spoils = sim.tables and dice.random() < 0.4
        self._drops = sim.tables and self.varied and not self._spoils and dice.random() < 0.7
        #: The release that all nodes have in the end.
        self.last = dice.choice([2, 3]) if self.varied else 2
        self._readers = {1, 2, 3}  # the releases that must find all their values in the end
        self._spoiled: set[tuple[str, int]] = set()  # groups, each with a release that it has to refuse
        self._newest = 1  # the last release that was introduced
        self._is_restored = False
        self.done = False

    async def run(self) -> None:
        await self._repeat("the record of release 1", partial(self._check_recorded, 1))
        for release in (2, 3) if self.varied else (2,):
            await self._introduce(release)
        if self.varied:
            await self._mix()
        if self._drops:
            await self._drop_data()
        await self._roll_out(self.last)
        self._hits["deployments"] += 1
        self.done = True

    def release_for_restore(self, kinds: Mapping[str, RecordedSchemas]) -> int:
        """Release 2 replaces tables, so a backup that does not know the last release begins with the first one."""
        return 1 if self._spoils or (self._sim.tables and not self._is_recorded(self.last, kinds)) else self.last

    async def continue_after_restore(self, old: Restarts) -> None:
        self.last, self._readers, self._is_restored = old.last, old._readers, True
        if self._spoils:
            await self._repeat("the correction of the rows", partial(self._spoil, 0))
        if any(each.number != self.last for each in self._sim.code.values()):
            await self._roll_out(self.last)

    async def check(self, group: str) -> None:
        """Checks that the voters of a group are ready, and that each release finds what it has written."""
        sim = self._sim
        for node in self._service.hosts(group):
            try:
                await sim.ledger(sim.node(node), group).wait_ready(timeout=1)
            except SchemaDiffers as error:  # it may not have noticed the correction of the rows yet
                raise NotAvailable(str(error)) from error
        if not sim.tables:
            return
        await sim.ledger(sim.node(node), group).execute(AnyTableLedger.spoil(0))
        for release in self._readers:
            copy = copy_as(sim.releases[Release(release)].plain, sim.machine(node, group=group))
            copy.entries()
            if release == 4 and not self._is_restored and any(copy.all_points().values()):
                raise NotAvailable("the group still has the dropped points")

    # -- restarts

    async def _repeat(self, what: str, attempt: Callable[[], Awaitable[object]]) -> None:
        await self._service.repeat("", what, attempt)

    def _shuffled(self) -> list[int]:
        return self._dice.sample(list(self._sim.code), len(self._sim.code))

    async def _pause(self) -> None:
        steps = len(self._sim.code) * (4 if self.varied else 1)
        await asyncio.sleep(self._dice.uniform(0.1, 1) * self._sim.seconds / steps)

    def _restart(self, node: int, release: int) -> None:
        sim = self._sim
        self._hits["ways back"] += release < sim.code[node].number
        sim.install(node, Release(release))
        sim.faults.reopen(sim.cluster.replicas[node - 1])
        self._hits["three releases at once"] += len(set(sim.code.values())) == 3

    async def _roll_out(self, release: int) -> None:
        is_sudden = self.varied and self._dice.random() < 0.2
        self._hits["restarts of all nodes at once"] += is_sudden
        for node in self._shuffled():
            if not is_sudden:
                await self._pause()
            self._restart(node, release)

    def _is_recorded(self, release: int, kinds: Mapping[str, RecordedSchemas]) -> bool:
        own = schema_of({0: self._sim.releases[Release(release)].plain()})
        assert own is not None
        return all(kind in kinds and kinds[kind].number(own.checksum) for kind in ("", KIND, THREAD_KIND))

    async def _check_recorded(self, release: int) -> None:
        """A class may be refused if it first appears after its successor. So the operator waits for each record."""
        newest = self._sim.cluster.newest()
        if newest is None or not self._is_recorded(release, newest.groups.first.agreed.versions.classes):
            raise NotAvailable(f"release {release} is not recorded")

    async def _introduce(self, release: int) -> None:
        """Gives a new release to one voter. Some groups may have rows that refuse it."""
        sim, before = self._sim, dict(self._sim.code)
        self._newest = release

        async def start_canary() -> None:
            voters = self._service.hosts("")
            if all(sim.code[node].number != release for node in voters):
                self._restart(self._dice.choice(voters), release)
            await self._check_recorded(release)

        if self._spoils:
            await self._repeat("a bad row", partial(self._spoil, release))
        await self._pause()
        await self._repeat(f"the record of release {release}", start_canary)
        await self._pause()
        if self._spoils:
            await self._repeat(f"the refusal of release {release}", partial(self._check_refused, release))
            canaries = [node for node in before if sim.code[node] != before[node]]
            if self._service.changing or len(before) < 3 or self._dice.random() < 0.3:  # it may be the only voter
                for node in canaries:
                    self._restart(node, before[node].number)
            await self._repeat("the correction of the rows", partial(self._spoil, 0))
            for node in canaries:
                self._restart(node, release)

    async def _mix(self) -> None:
        for _ in range(self._dice.randint(1, 2)):
            for number, node in enumerate(self._shuffled()):
                await self._pause()
                self._restart(node, 1 + number % 3)
            if self._dice.random() < 0.5:
                group = self._dice.choice(self._service.groups)
                await self._service.repeat(group, "the lead of the newest class", partial(self._check_leader, group))
            if self._dice.random() < 0.4:  # the groups forget the newer indexes, and must fill them again
                await self._roll_out(1)

    async def _check_leader(self, group: str) -> None:
        sim, voters = self._sim, self._service.hosts(group)
        newest = max(sim.code[node].number for node in voters)
        if not sim.tables:  # releases 2 and 3 are one class
            newest = min(newest, 2)
        handle = sim.ledger(sim.node(self._dice.choice(voters)), group)
        if (leading := await handle.execute(AnyLedger.release(), timeout=1)) < newest:
            raise NotAvailable(f"release {leading} leads, but a voter has release {newest}")
        self._hits["leads of the newest class"] += 1

    # -- data

    async def _spoil(self, release: int) -> None:
        """Gives about half of the groups a row that refuses ``release``. 0: corrects all groups, also unused ones."""
        sim = self._sim
        node = sim.node(node_id := self._shuffled()[0])
        await node.read_many((), timeout=1)
        groups = [each for each in await node.groups() if each.kind in ("", KIND, THREAD_KIND) and each.voters]
        hosts = {each.name: self._dice.choice(each.voters) for each in groups} | {"": node_id}
        hosts.pop(brought_back.NAME, None)
        key = f"spoil {release}" if release else f"correct {self._newest}"  # so that a late attempt undoes nothing
        for name, host in hosts.items():
            if not release or random.Random(f"{sim.seed} {key} {name}").random() < 0.6:
                await sim.ledger(sim.node(host), name).execute(AnyTableLedger.spoil(release), key=key, timeout=1)
                self._spoiled.add((name, release))

    async def _check_refused(self, release: int) -> None:
        sim = self._sim
        for group in [each for each in self._service.groups if (each, release) in self._spoiled]:
            for node in [each for each in self._service.hosts(group) if sim.code[each].number == release]:
                try:
                    await sim.ledger(sim.node(node), group).wait_ready(timeout=1)
                except SchemaDiffers:
                    self._hits[f"rows that refuse release {release}"] += 1
                else:
                    raise NotAvailable(f"node {node} is ready in group {group!r}")

    async def _drop_data(self) -> None:
        """Withdraws release 3, and drops its values. The class of release 4 then shows that they are gone."""
        await self._roll_out(2)
        names, self._readers, self.last = ADDED_NAMES, {1, 2, 4}, 2
        if self._dice.random() < 0.5:
            names, self._readers = ADDED_NAMES + RETIRED_NAMES, {2, 4}
        titles = {prefix + name for prefix in ("", f"{KIND}:", f"{THREAD_KIND}:") for name in names}
        await self._repeat(f"the drop of {names}", partial(self._drop, titles, set()))
        self._hits["drops of data"] += 1

    async def _drop(self, titles: set[str], asked: set[str]) -> None:
        admin = self._sim.node(self._shuffled()[0]).admin
        due = [each for each in await admin.unused_data(timeout=2) if each.name in titles]
        asked.update(each.name for each in due)
        await admin.drop_data(due, timeout=self._dice.choice([0.02, 2]))
        if asked != titles:
            raise NotAvailable(f"a member still has {titles - asked}")
