"""A part of the workload ``service``: an operator who follows documented procedures slowly.

Before each step the operator pauses, and often restarts a node. Each step must succeed within a limited time. After each
procedure, all groups must have the voters that they want.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from functools import partial
from typing import Final

from paxos.api.node import Node
from paxos.errors import NotAvailable, PaxosError, UnknownGroup
from paxos.testing.cluster import Violation
from paxos.testing.simcluster import SimCluster

__all__ = ["SlowOperator"]

#: Each step must succeed within this many simulated seconds without faults.
STEP_WITHIN_SECONDS: Final = 90
#: The name of a group whose only voter is lost.
LOST: Final = "lost"


class SlowOperator:
    """Operates a cluster whose members are the ``voters``. No other code may change the members, or destroy a log.

    ``hits`` counts what happened.
    """

    def __init__(self, sim: SimCluster, voters: Collection[int], hits: Counter[str]) -> None:
        self._sim = sim
        self._dice = random.Random(f"slow operator {sim.seed}")
        self._voters = sorted(voters)
        self._hits = hits

    # -- docs/how-to/members.md

    async def add(self, node: int) -> None:
        """Adds a node that is down and has an empty disk."""
        await self._step(f"add({node})", lambda at: at.admin.add(node, f"node{node}:7101", timeout=2))
        await self._start_late(node, [*self._voters, node])
        self._hits["late additions"] += 1

    async def replace(self, old: int, new: int) -> None:
        """Replaces a voter by a node that is down and has an empty disk. Then destroys the old node."""
        await self._step(f"replace({old}, {new})", lambda at: at.admin.replace(old, new, f"node{new}:7101", timeout=2))
        await self._start_late(new, [new, *(node for node in self._voters if node != old)])
        await self.destroy(old)
        self._hits["late replacements"] += 1

    async def remove(self, node: int) -> None:
        """Removes a voter, and destroys it."""
        force = self._dice.random() < 0.5
        self._voters.remove(node)
        await self._step(f"remove({node})", lambda at: at.admin.remove(node, force=force))
        await self.destroy(node)
        await self.settle()

    async def give_up(self, node: int, kind: str) -> None:
        """Makes a group of this ``kind`` whose only voter then dies. Only giving up the group may remove this voter (rule 44)."""
        await self._step("create_group()", lambda at: at.create_group(LOST, kind=kind, voters=[node]))
        self._voters.remove(node)
        await self.destroy(node)
        try:
            await self._any_voter().admin.remove(node, force=True, timeout=self._dice.choice([2, 8]))
        except PaxosError:
            self._hits["forced removals held up"] += 1
        else:
            raise Violation(f"the forced removal of node {node} has taken the only copy of group {LOST!r}")
        await self._step(f"remove({node})", lambda at: at.admin.remove(node, force=True, give_up=[LOST]))
        await self._step("drop_group()", _drop_lost_group)
        await self.settle()

    async def destroy(self, node: int) -> None:
        """Ends a node and empties its disk. The node stays down until a procedure starts it."""
        await self._sim.crash(node)
        self._sim.cluster.wipe(self._sim.cluster.replicas[node - 1])
        self._sim.cluster.world.configured = list(self._voters)

    async def _start_late(self, node: int, voters: Collection[int]) -> None:
        """Starts a new node after some time, and waits until the cluster has these voters."""
        await asyncio.sleep(self._dice.choice([0, 3, 3, 12]))
        self._start(node)
        self._voters = sorted(voters)
        await self.settle()
        self._sim.cluster.world.configured = list(self._voters)

    def _start(self, node: int) -> None:
        self._sim.faults.held.discard(node)
        self._sim.faults.revive(self._sim.cluster.replicas[node - 1])

    # -- docs/how-to/change-your-code.md

    async def remove_old_rules(
        self, checkpoint: Callable[[int], Awaitable[object]], install: Callable[[int], object]
    ) -> None:
        """Follows "Remove old rules". Then one node loses its disk, and finds old values in the logs of the others.

        ``checkpoint(node)`` makes the checkpoints of a node. ``install(node)`` gives a node the code without the old rules.
        """
        for node in self._voters:
            await self._pause()
            await self._repeat(f"the checkpoints of node {node}", partial(checkpoint, node))
        await asyncio.sleep(2)  # a node that restarts right after a checkpoint deletes the old values
        for node in self._dice.sample(self._voters, len(self._voters)):
            await self._pause()
            install(node)
            self._sim.faults.reopen(self._sim.cluster.replicas[node - 1])
        await self.settle()
        await self.destroy(node := self._dice.choice(self._voters))
        await self._pause()
        self._start(node)
        await self.settle()
        self._hits["versions retired"] += 1

    # -- steps

    async def settle(self) -> None:
        """Waits until the voters are the only members, and each group has the voters that it wants, as far as there are nodes."""
        await self._repeat("the check of all voters", self._check_voters)

    async def _check_voters(self) -> None:
        sim = self._sim
        for id_ in self._voters:
            node = sim.node(id_)
            members = await node.members()
            if not sorted(members.ids) == sorted(members.voters) == self._voters:
                raise NotAvailable(f"the members must be the voters {self._voters}, but node {id_} knows {members}")
            if not sim.cluster.votes(sim.cluster.replicas[id_ - 1]):
                raise NotAvailable(f"node {id_} lacks its vote in a group")
            for group in await node.groups():
                complete = len(set(group.voters).intersection(self._voters)) == min(group.wanted, len(self._voters))
                if not complete or group.joining or group.leaving or group.dropping:
                    raise NotAvailable(f"the cluster has the voters {self._voters}, but node {id_} knows {group}")

    def _any_voter(self) -> Node:
        return self._sim.node(self._dice.choice(self._voters))

    async def _pause(self) -> None:
        await asyncio.sleep(self._dice.choice([0, 0.05, 0.5, 2]))
        if self._dice.random() < 0.3:
            self._sim.faults.reopen(self._sim.cluster.replicas[self._dice.choice(self._voters) - 1])
            self._hits["restarts between steps"] += 1

    async def _step(self, what: str, call: Callable[[Node], Awaitable[object]]) -> None:
        await self._pause()
        await self._repeat(what, lambda: call(self._any_voter()))

    async def _repeat(self, what: str, attempt: Callable[[], Awaitable[object]]) -> None:
        end = max(self._sim.now, self._sim.seconds) + STEP_WITHIN_SECONDS
        while True:
            try:
                await attempt()
            except PaxosError as error:
                if self._sim.now > end:
                    raise Violation(
                        f"{what} still fails after {STEP_WITHIN_SECONDS} s without faults: {error!r}"
                    ) from error
                await asyncio.sleep(0.25)
            else:
                return


async def _drop_lost_group(node: Node) -> None:
    with suppress(UnknownGroup):  # an earlier attempt has dropped it
        await node.drop_group(LOST, force=True)
