"""The workload ``zones``: the service on nine nodes in three zones, with three voters for each group (rules 80 and 81).

An operator rebalances, and moves groups away and back. Some faults hit a whole zone. The client knows one node of each zone,
and must find the others. After the faults, each group must serve without any one zone.
"""

import asyncio
import random
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

from paxos import Group, Node, NotAvailable, PaxosError
from paxos.testing.cluster import Violation
from paxos.testing.faults import GROUPS, Fault
from simulation.ledgers import AnyLedger
from simulation.service import FIRST, Service, ServiceCluster

__all__ = ["ZONES", "ZonedService", "with_lost_zones"]

#: The zone of each node.
ZONES: Final = dict(enumerate("abc" * 3, 1))
REPLICAS: Final = 3
#: A call must succeed within this many simulated seconds after the loss of a zone.
SERVED_WITHIN_SECONDS: Final = 20


def _nodes_in(zone: str) -> list[int]:
    return [node for node in ZONES if ZONES[node] == zone]


def with_lost_zones(seed: int, faults: Sequence[Fault]) -> Iterator[Fault]:
    """Lets a third of the crashes, pauses and isolations of a node hit its whole zone."""
    dice, kinds = random.Random(f"lost zones {seed}"), (*GROUPS["crash"], *GROUPS["pause"], "isolate")
    for fault in faults:
        if fault.kind in kinds and fault.target in ZONES and dice.random() < 1 / 3:
            yield from (replace(fault, target=node) for node in _nodes_in(ZONES[fault.target]))
        else:
            yield fault


class ZonedService(Service):
    def __init__(self, sim: ServiceCluster, **options: Any) -> None:
        super().__init__(sim, **options)
        self._remote = random.Random(f"clients of the service {sim.seed}")
        self._known = [self._dice.choice(_nodes_in(zone)) for zone in "abc"]
        # A rebalancing may bring any two nodes into one group.
        sim.faults.limit_rot(lambda replica: sim.faults.rotten.keys() <= {replica.id})

    def _node(self) -> Node:
        return self._sim.node(self._any_node())

    async def _caller(self, node: int, group: str) -> tuple[Group, type[AnyLedger]]:
        """Prefers the voters of the group, because the other nodes only refuse."""
        return await super()._caller(self._dice.choice([node, *self.hosts(group)]), group)

    # -- during the faults

    async def _move_tenants(self) -> None:
        await asyncio.gather(super()._move_tenants(), self._operate(), self._move_away_and_back())

    async def _operate(self) -> None:
        sim, dice = self._sim, self._dice
        await asyncio.sleep(dice.choice([0, 0, sim.seconds / 4]))  # until then, new groups are on all nodes
        await self.repeat(FIRST, "set_replicas()", lambda: self._node().admin.set_replicas(REPLICAS, timeout=1))
        while sim.now + (pause := dice.expovariate(5 / sim.seconds)) < sim.seconds:
            await asyncio.sleep(pause)
            with suppress(PaxosError, TimeoutError):
                await asyncio.wait_for(self._rebalance(), dice.choice([0.05, 3]))

    async def _rebalance(self) -> None:
        moved = await self._node().admin.rebalance(unpin=self.groups[1:], timeout=5)
        self.hits["zones: groups rebalanced"] += len(moved)

    async def _move_away_and_back(self) -> None:
        """A group returns before its old nodes delete their copies, or meanwhile, or afterwards."""
        sim, dice = self._sim, self._dice

        async def move(name: str, voters: list[int]) -> object:
            return await self._node().admin.set_voters(name, voters, timeout=1)

        while sim.now < sim.seconds:
            await asyncio.sleep(dice.expovariate(40 / sim.seconds))
            if rows := [row for row in sim.cluster.rows().values() if row.name in self.groups]:
                row = dice.choice(rows)
                home = [*dict.fromkeys([*row.voters, *ZONES])][:REPLICAS]
                for voters in dice.sample(sorted(ZONES.keys() - home), REPLICAS), home:
                    moved = await self.repeat(row.name, "set_voters()", partial(move, row.name, voters))
                    await asyncio.sleep(dice.choice([0, 0.3, 3]) * dice.random())
                self.hits["zones: moves away and back"] += moved is not None

    # -- after the last fault

    async def _check_voters(self, group: str) -> None:
        for counts in self.wanted, self.ever_wanted:
            counts[group].add(REPLICAS)
        await super()._check_voters(group)

    async def _follow_procedure(self) -> bool:
        self._calm_since = self._sim.now
        await self.repeat(FIRST, "rebalance()", self._rebalance)
        for name in self.groups[1:]:
            if sorted(ZONES[node] for node in self.hosts(name)) != [*"abc"]:
                raise Violation(f"after a rebalancing, group {name!r} has the voters {self.hosts(name)}")
            await self.repeat(name, "the deletion of the old copies", partial(self._check_freed, name))
        for zone in "abc":
            await self._lose(zone)
        await super()._follow_procedure()
        return True

    async def _check_freed(self, name: str) -> None:
        replicas = self._sim.cluster.replicas
        holders = [each.id for each in replicas if any(side.name == name for side in each.sides.values())]
        if holders != sorted(self.hosts(name)):
            raise NotAvailable(f"the nodes {holders} run the group, but its voters are {self.hosts(name)}")

    async def _check_votes(self) -> None:
        cluster = self._sim.cluster
        if lacking := [each.id for each in cluster.replicas if not (each.up and cluster.votes(each))]:
            raise NotAvailable(f"the nodes {lacking} lack a vote")

    async def _lose(self, zone: str) -> None:
        """Checks that a single call of a client succeeds in each group, while a zone has no power or is cut off."""
        sim, lost = self._sim, _nodes_in(zone)

        async def write(group: str) -> None:
            request, payload = self._new_request()
            handle = sim.ledger(client, group)
            try:
                entry = await handle.execute(AnyLedger.enter(request, payload, False), timeout=SERVED_WITHIN_SECONDS)
            except PaxosError as error:
                raise Violation(f"group {group!r} does not serve at the loss of zone {zone}: {error!r}") from error
            self._note(group, request, payload, entry)

        await self.repeat(FIRST, "the check of the votes", self._check_votes)
        async with await sim.connect(*self._known) as client:
            await asyncio.gather(*map(write, self.groups[::2]))  # the client now knows the way to some of the groups
            if self._dice.random() < 0.5:
                sim.partition(lost, sorted(ZONES.keys() - lost))
            else:
                await asyncio.gather(*(sim.crash(node, power=True) for node in lost))
            await asyncio.gather(*map(write, self.groups))
        sim.heal()
        for node in lost:
            sim.faults.held.discard(node)
            sim.faults.revive(sim.cluster.replicas[node - 1])
        self._calm_since = sim.now
        self.hits["zones: losses checked"] += 1
