"""The workload ``purges``: an operator purges the cluster again and again, while callers write (rule 105).

Each call adds a live row, and leaves a secret in the log, in its result and in an event. After a purge has returned, no disk
of a member may have the secret of a call that had returned before. No row may be lost, and no call may run twice.
"""

import asyncio
import itertools
import random
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

import paxos
from paxos.errors import PaxosError, ResultNotKept
from paxos.testing.cluster import Violation
from paxos.testing.faults import GROUPS, Fault
from paxos.testing.simcluster import SimCluster
from paxos.testing.simlinks import Links
from simulation.callers import FIRST, SERVED_WITHIN_SECONDS, Caller, Callers, CallersCluster
from support.disk_machines import Tidy
from support.erased import files_below, secret, secrets_among

__all__ = ["Purges", "PurgesCluster", "Vault", "secrets_at"]

TYPED, ON_DISK = "vault", "cellar"
#: These faults put old data back on a disk, or make a node fetch it again after its own purge.
SETBACKS: Final = GROUPS["rot"]


class Vault(paxos.Replicated):
    emits = str
    rows: paxos.Table[int, int]

    @paxos.command
    def add(self, number: int) -> str:
        self.rows[len(self.rows)] = number
        self.emit("added", secret(number))
        return secret(number)

    @paxos.query
    def numbers(self) -> list[int]:
        return list(self.rows.values())


class Cellar(Tidy):
    """The same on disk. Its marks have the secrets."""

    def apply(self, instance: int, value: bytes) -> object:
        self.insert(int(value))
        self.emit("added", text := secret(int(value)).encode())
        return text


def secrets_at(sim: SimCluster, node: int) -> set[str]:
    """Searches the disk of a node. A simulated quarantine is left out: it is no folder, and nothing reads it."""
    replica, world = sim.cluster.replicas[node - 1], sim.cluster.world
    if replica.up:
        _, files, _ = world.snapshot(replica.index)
    else:
        disk = world.folder(replica.index)
        files = [(name, bytes(disk.view(name))) for name in disk.names()]
    return secrets_among(
        [*(data for name, data in files if not name.endswith(".old")), *files_below(replica.folder.path)]
    )


class PurgesCluster(CallersCluster):
    """The cluster of this workload. The ``first`` nodes bootstrap it."""

    def __init__(
        self,
        seed: int,
        nodes: int,
        first: int,
        seconds: float,
        schedule: Sequence[Fault],
        links: Links | None,
        archive: str | None = None,
    ) -> None:
        dice = random.Random(f"purges options {seed}")
        super().__init__(
            {TYPED: Vault, ON_DISK: Cellar}, dice.choice([TYPED, TYPED, ON_DISK]), first, nodes=nodes, seed=seed,
            seconds=seconds, schedule=schedule, links=links, archive=archive,
            tuning=paxos.Tuning(log_hold=dice.choice([0, 1000]), checkpoint_instances=dice.choice([0, 15, 40])),
        )  # fmt: skip


class Purges:
    """Runs the workload with about ``rate`` calls per second, in the first group and in so many named ``groups``.

    ``changing`` says whether the members change during the run. ``hits`` counts what happened.
    """

    def __init__(self, sim: PurgesCluster, *, groups: int, rate: float, changing: bool) -> None:
        self._sim, self._dice, self._rate = sim, sim.random, rate
        self._callers = Callers(sim, clients=1, breaks=self._dice.choice([0, 0.05]), changing=changing)
        self._kinds = {FIRST: sim.first_kind} | {f"g{n}": self._dice.choice([TYPED, ON_DISK]) for n in range(groups)}
        self._added: dict[int, str] = {}  # the calls that have returned, and their groups
        self._purged: set[str] = set()  # the secrets that a purge has reported as gone
        self.hits = self._callers.hits

    async def run(self) -> None:
        """Runs the workload until the faults end, and checks the disks and the rows. Raises Violation."""
        sim, callers = self._sim, self._callers
        await asyncio.gather(
            callers.end_faults(), callers.upset_leaders(), self._write(), self._operate(),
            *(callers.live(client, lambda caller: None, 3) for client in callers.clients),
        )  # fmt: skip
        await callers.finish()
        while left := self._left():  # a node whose disk went back must purge again by itself
            if sim.now > sim.seconds + SERVED_WITHIN_SECONDS:
                raise Violation(f"the nodes still have purged secrets: {left}")
            await asyncio.sleep(1)
        await callers.repeat("the last purge", partial(self._purge, is_calm=True))
        for group in callers.groups:
            await callers.repeat("the last read", partial(self._check_rows, group))

    async def _write(self) -> None:
        callers = self._callers
        for number in itertools.count():
            await asyncio.sleep(self._dice.expovariate(self._rate))
            if self._sim.now >= self._sim.seconds:
                return
            if (group := self._dice.choice([*self._kinds])) not in callers.groups:
                with suppress(PaxosError):
                    await callers.make_group(group, self._kinds[group])
            elif (caller := self._dice.choice(callers.all)).up:
                callers.start(caller, self._add(caller, group, number))

    async def _add(self, caller: Caller, group: str, number: int, key: str | None = None) -> None:
        is_retry, key = key is not None, key or self._dice.choice([None, f"key {number}"])
        call: Any = Vault.add(number) if self._kinds[group] == TYPED else b"%d" % number
        try:
            await self._callers.handle(caller, group).execute(call, key=key, timeout=1)
        except ResultNotKept:
            self.hits["results dropped by a purge"] += 1
        except PaxosError:
            return
        self._added[number] = group
        if key is not None and not is_retry and self._dice.random() < 0.2:
            await asyncio.sleep(self._dice.uniform(0, 5))
            await self._add(caller, group, number, key)

    async def _operate(self) -> None:
        while self._sim.now + (pause := self._dice.uniform(0, 3)) < self._sim.seconds:
            await asyncio.sleep(pause)
            try:
                await self._purge(is_calm=False)
            except PaxosError:
                self.hits["purges left to the cluster"] += 1

    async def _purge(self, *, is_calm: bool) -> None:
        before = set(map(str, self._added))
        await self._callers.any_node().admin.purge(timeout=20 if is_calm else self._dice.choice([0.5, 5]))
        self._purged |= before
        self.hits["purges"] += 1
        if (is_calm or not any(map(self._sim.faults.hits.get, SETBACKS))) and (left := self._left()):
            raise Violation(f"a purge has returned, but the nodes still have secrets: {left}")

    def _left(self) -> dict[int, list[str]]:
        """Returns the purged secrets that are on the disks of the members."""
        newest = self._sim.cluster.newest()
        members = () if newest is None else newest.groups.first.members.now.ids
        return {node: sorted(left) for node in members if (left := secrets_at(self._sim, node) & self._purged)}

    async def _check_rows(self, group: str) -> None:
        query: Any = Vault.numbers() if self._kinds[group] == TYPED else b""
        rows = await self._callers.handle(self._callers.at_nodes, group).read(query)
        if len(set(rows)) < len(rows):
            raise Violation(f"group {group!r} has run a call twice: {sorted(rows)}")
        if lost := {number for number, name in self._added.items() if name == group}.difference(rows):
            raise Violation(f"group {group!r} has lost the rows {sorted(lost)}")
