"""A part of the workload ``service``: an operator drops a group and makes it again, often during a partition.

Each answer of such a group tells its epoch. So clients know which of the groups with this name has answered. They use new
handles and old ones, and check rules 41 to 43.
"""

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from paxos.api.client import Client
from paxos.api.group import Group
from paxos.api.node import Node
from paxos.errors import PaxosError, UnknownGroup
from paxos.testing.cluster import Violation
from paxos.testing.simcluster import SimCluster
from paxos.typed.commands import command, query
from paxos.typed.replicated import Replicated

__all__ = ["WITNESS", "ReusedNames", "Witness"]

#: The kind of these groups.
WITNESS: Final = "witness"
#: The cluster must finish each drop within this many simulated seconds after the last fault.
DROPPED_WITHIN_SECONDS: Final = 90


class Witness(Replicated):
    """Answers each call with the epoch of its group."""

    @command
    def write(self) -> int:
        return self.paxos.epoch

    @query
    def epoch(self) -> int:
        return self.paxos.epoch


@dataclass(slots=True)
class _Name:
    """The facts that the operator and the clients know about one name."""

    name: str
    newest: int = 0
    """The highest epoch in any answer."""
    dropped: int = 0
    """A drop that has returned has ended all groups up to this epoch."""
    life: object = None
    """A new object from the return of a create until the next drop begins. None: the group may not exist."""
    creates: int = 0
    """The calls of ``create_group`` that have begun."""
    ids: set[int] = field(default_factory=set)
    """The groups that the name has had."""


@dataclass(slots=True)
class _Handle:
    """A handle at a node or at a client, and the epoch of its first answer."""

    name: _Name
    at: str
    group: Group
    epoch: int = 0


class ReusedNames:
    """Runs the operator and the clients. ``voters`` chooses the voters of a new group. ``hits`` counts what happened."""

    def __init__(
        self, sim: SimCluster, voters: Callable[[Node], tuple[int, ...] | None], leased: bool, hits: Counter[str]
    ) -> None:
        self._sim = sim
        self._dice = random.Random(sim.random.getrandbits(64))
        self._voters = voters
        self._leased = leased
        self._hits = hits
        self._names = (_Name(f"again{number}") for number in itertools.count())
        self._name = next(self._names)
        self._handles: list[_Handle] = []
        self._operator: Client | None = None

    async def run(self) -> None:
        """Runs until the faults end, and then until all drops have ended. Raises Violation."""
        await asyncio.gather(self._operate(), self._use(), self._use())
        while unfinished := self._dropping():
            if self._sim.now > self._sim.seconds + DROPPED_WITHIN_SECONDS:
                raise Violation(
                    f"the drops of {unfinished} have not ended {DROPPED_WITHIN_SECONDS} s after the last fault"
                )
            await asyncio.sleep(0.5)

    def _dropping(self) -> list[str]:
        newest = self._sim.cluster.newest()
        return [] if newest is None else [group.name for group in newest.groups.infos() if group.dropping]

    def _running(self) -> list[int]:
        return [replica.id for replica in self._sim.cluster.replicas if replica.up]

    async def _pause(self, mean: float) -> bool:
        """Waits for a random time. Returns whether the workload continues, and a node runs."""
        while self._sim.now < self._sim.seconds:
            await asyncio.sleep(min(self._dice.expovariate(1 / mean), self._sim.seconds - self._sim.now) + 0.001)
            if self._running() and not self._sim.faults.over:
                return True
        return False

    # -- the operator

    async def _operate(self) -> None:
        while await self._pause(0.1):
            name, node = self._name, self._sim.node(self._dice.choice(self._running()))
            self._count_groups(name)
            name.creates += 1
            try:
                voters = self._voters(node)
                await (await self._at(node)).create_group(name.name, kind=WITNESS, voters=voters, timeout=3)
            except PaxosError:
                continue
            self._count_groups(name)
            name.life = object()
            if await self._pause(1):
                await self._drop(name, voters)

    async def _at(self, node: Node) -> Node | Client:
        """Returns the node, or a client whose requests may arrive long after it has repeated them."""
        if self._dice.random() < 0.5:
            return node
        self._operator = self._operator or await self._sim.connect(breaks=0.2, timeout=0.5)
        return self._operator

    def _count_groups(self, name: _Name) -> None:
        """Rule 92: a late attempt makes no second group."""
        name.ids |= {row.id for row in self._sim.cluster.rows().values() if row.name == name.name}
        if len(name.ids) > name.creates:
            raise Violation(
                f"{name.creates} calls of create_group({name.name!r}) have made the groups {sorted(name.ids)}"
            )

    async def _drop(self, name: _Name, voters: tuple[int, ...] | None) -> None:
        caller = self._dice.choice(self._running())
        cut = self._dice.random() < 0.4 and self._cut_off(caller, voters)
        name.life, seen = None, name.newest
        try:
            await (await self._at(self._sim.node(caller))).drop_group(
                name.name, timeout=self._dice.choice([0.01, 3, 3])
            )
        except PaxosError:
            self._name = next(self._names)  # this drop may come late, and would then end a later group with this name
            self._hits["drops left to the cluster"] += 1
        else:
            name.dropped = seen
            self._hits["drops during a partition" if cut else "names freed"] += 1
        if cut:
            asyncio.get_running_loop().call_later(self._dice.uniform(0.2, 2), self._sim.heal)

    def _cut_off(self, caller: int, voters: tuple[int, ...] | None) -> bool:
        """Cuts nodes of the group off from the caller, if possible a majority. Returns whether there are such nodes."""
        nodes = [replica.id for replica in self._sim.cluster.replicas]
        others = [node for node in voters or nodes if node != caller]
        away = self._dice.sample(others, min(len(others), 2 if voters else 1))
        # If the other voters still reach both sides, the drop can end, although the nodes that are away do not hear of it.
        bridges = voters if voters and self._dice.random() < 0.5 else ()
        if away:
            self._sim.partition(away, [node for node in nodes if node == caller or node not in (*away, *bridges)])
        return bool(away)

    # -- the clients

    async def _use(self) -> None:
        client: Client | None = None
        while await self._pause(0.1):
            if self._handles and self._dice.random() < 0.5:
                await self._call(self._dice.choice(self._handles), is_new=False)
                continue
            node = self._dice.choice(self._running())
            try:
                if self._dice.random() < 0.3:
                    client = client or await self._sim.connect(timeout=0.5)
                    handle = _Handle(self._name, "a client", client.group(self._name.name))
                else:
                    handle = _Handle(self._name, f"node {node}", self._sim.node(node).group(self._name.name))
            except PaxosError:
                continue
            await self._call(handle, is_new=True)
            if handle.epoch:
                self._handles = [*self._handles[-7:], handle]
        if client is not None:
            await client.close()

    async def _call(self, handle: _Handle, *, is_new: bool) -> None:
        name = handle.name
        life, dropped, where = name.life, name.dropped, f"group {name.name!r} at {handle.at}"
        try:
            if (choice := self._dice.random()) < 0.2:
                epoch = await handle.group.propose(Witness.write(), timeout=0.5)
            elif choice < 0.5:
                key = self._dice.choice([None, self._dice.randbytes(8)])
                epoch = await handle.group.execute(Witness.write(), key=key, timeout=0.5)
            else:
                epoch = await handle.group.read(
                    Witness.epoch(), consistency="lease" if self._leased else "linearizable", timeout=0.5
                )
        except UnknownGroup as error:
            if is_new and life is not None and life is name.life:
                raise Violation(f"create_group() had returned, but a call of {where} ends with {error!r}") from error
            self._hits["calls of dropped groups"] += 1
            return
        except PaxosError:
            return
        if epoch <= dropped:
            raise Violation(f"a drop up to epoch {dropped} had returned, but {where} answers with epoch {epoch}")
        if handle.epoch not in (0, epoch):
            raise Violation(f"a handle of {where} has moved on from epoch {handle.epoch} to epoch {epoch}")
        handle.epoch, name.newest = epoch, max(name.newest, epoch)
        self._hits["answers under a reused name"] += dropped > 0
