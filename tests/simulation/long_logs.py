"""The checker of the length of all logs, and a tenant of the workload ``service`` that fills them while it fails or hangs."""

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from paxos.api.node import Node
from paxos.errors import DiskFull, PaxosError, Refused
from paxos.machine.statemachine import SnapshotReader, SnapshotWriter, StateMachine
from paxos.testing.cluster import Cluster, SimReplica, Violation
from paxos.testing.simbackground import hang_while
from paxos.testing.simcluster import SimCluster

__all__ = [
    "TALLY",
    "THREAD_TALLY",
    "TRIMMED_WITHIN_SECONDS",
    "Tally",
    "ThreadTally",
    "TroubledTenant",
    "Troubles",
    "check_logs",
    "logs_over_budget",
]

#: The kind of the tenant, and the name of its group.
TALLY: Final = "tally"
THREAD_TALLY: Final = "tally with own_thread"
#: The possible troubles of the tenant. Each run draws a number from 0 to 1, and gets the first trouble with a higher number.
TROUBLES: Final = {"snapshot fails": 0.15, "apply hangs": 0.22, "snapshot hangs": 0.29}
#: Each log must be within its budget this many simulated seconds after the last fault. A failed checkpoint is repeated after 60.
TRIMMED_WITHIN_SECONDS: Final = 70
#: The tenant proposes these values in each call. Each is too small to travel in parts.
VALUES: Final = [bytes(500)] * 60


def logs_over_budget(cluster: Cluster, replicas: Iterable[SimReplica]) -> str:
    """Describes the logs of running nodes that exceed their budget. The text is empty if there are none."""
    return "; ".join(
        f"the log of node {replica.id} has {size} bytes, {TRIMMED_WITHIN_SECONDS} s after the last fault; its budget is "
        f"{cluster.policy.budget}, and the group {replica.handle.oldest_log_user()} needs its oldest part"
        for replica in replicas
        if replica.handle is not None and (size := replica.handle.log_used()) > cluster.policy.budget
    )


class SnapshotFault(Exception):
    """The error of a snapshot that fails on purpose."""


@dataclass(slots=True)
class Troubles:
    """The failure or the hang of the state machines of the tenant, and the nodes that have it."""

    what: str = ""
    """One of ``TROUBLES``."""
    nodes: set[int] = field(default_factory=set)
    met: bool = False
    """Whether a method has failed or hung."""

    def hits(self, what: str, node: int) -> bool:
        found = what == self.what and node in self.nodes
        self.met |= found
        return found

    def begin(self, what: str, nodes: Iterable[int]) -> None:
        self.what, self.nodes = what, set(nodes)

    def end(self) -> None:
        self.nodes.clear()


class Tally(StateMachine):
    """Counts its values on the ``node``, and fails or hangs as ``troubles`` say."""

    def __init__(self, troubles: Troubles, node: int) -> None:
        self._hits = partial(troubles.hits, node=node)
        self._count = 0

    def apply(self, instance: int, value: bytes) -> int:
        if self._count > len(VALUES) and self._hits("apply hangs"):
            hang_while(partial(self._hits, "apply hangs"))
        self._count += 1
        return self._count

    def read(self, query: object) -> int:
        return self._count

    def snapshot(self, writer: SnapshotWriter) -> None:
        if self._hits("snapshot fails"):
            raise SnapshotFault
        hang_while(partial(self._hits, "snapshot hangs"))
        writer.write(self._count.to_bytes(8, "little"))

    def restore(self, reader: SnapshotReader) -> None:
        self._count = int.from_bytes(reader.read(8), "little")


class ThreadTally(Tally):
    own_thread = True


class TroubledTenant:
    """Writes more than the budget of the log to a group that fails or hangs on one node, or on all.

    The state machines of the group have the same ``troubles``. ``voters`` chooses the voters of the group. ``hits`` counts
    what happened.
    """

    def __init__(
        self, sim: SimCluster, troubles: Troubles, voters: Callable[[Node], tuple[int, ...] | None], hits: Counter[str]
    ) -> None:
        self._voters = voters
        self._sim = sim
        self._troubles = troubles
        self._hits = hits
        self._dice = random.Random(f"failing snapshots {sim.seed}")
        self._made = False
        self._least = 0  # the highest count that an answer has shown
        self._most = 0  # the number of values that were proposed

    async def run(self) -> None:
        """In some runs: writes until the faults end. The trouble lasts until ``recover``."""
        sim = self._sim
        chance = self._dice.random()
        what = next((what for what, below in TROUBLES.items() if chance < below), None)
        if what is None:
            return
        nodes = [replica.id for replica in sim.cluster.replicas]
        self._troubles.begin(what, nodes if self._dice.random() < 0.6 else [self._dice.choice(nodes)])
        kind = TALLY if what == "snapshot fails" else THREAD_TALLY
        writes = []
        while sim.now < sim.seconds:
            with suppress(PaxosError):
                node = sim.node(id_ := self._dice.choice(nodes))
                if not self._made:
                    await node.create_group(TALLY, kind=kind, voters=self._voters(node), timeout=1)
                    self._made = True
                writes.append(asyncio.create_task(self._write(id_)))
                await asyncio.wait(writes[-1:], timeout=0.05)  # a node that hangs gives no answer
            await asyncio.sleep(sim.seconds / 80)
        await asyncio.gather(*writes)

    async def recover(self) -> None:
        """Call this after the other groups and the logs were checked. Ends the trouble, and checks the group."""
        if not self._made:
            self._troubles.end()
            return
        if self._troubles.what != "snapshot fails" and len(self._troubles.nodes) == 1:
            await self._check_other_voters()
        self._hits[f"tenants whose {self._troubles.what}"] += self._troubles.met
        self._hits["values copied out of a log"] += any(
            group.checkpoints.unapplied.size
            for replica in self._sim.cluster.replicas
            for group in replica.sides.values()
        )
        self._troubles.end()
        await self._check_counts()

    async def _check_other_voters(self) -> None:
        """Checks that a group that hangs on one node takes values at its other voters."""
        sim, end = self._sim, self._sim.now + TRIMMED_WITHIN_SECONDS
        while len(others := set(_voters(sim, TALLY)) - self._troubles.nodes) > 1:
            try:
                for node in sorted(others):
                    self._most += 1
                    await sim.node(node).group(TALLY).propose(b"", timeout=1)
            except PaxosError as error:
                if sim.now > end:
                    raise Violation(
                        f"group {TALLY!r} hangs on one node, but fails on node {node}: {error!r}"
                    ) from error
                await asyncio.sleep(0.5)
            else:
                self._hits["writes beside a node that hangs"] += self._troubles.met
                return

    async def _write(self, node: int) -> None:
        self._most += len(VALUES)
        with suppress(PaxosError):
            try:
                results = await self._sim.node(node).group(TALLY).propose_many(VALUES, timeout=1)
            except DiskFull as error:
                self._hits["values beyond a share"] += "share" in str(error)
            else:
                self._least = max([self._least, *(count for count in results if isinstance(count, int))])

    async def _check_counts(self) -> None:
        """Asks for checkpoints, as an operator would. Then checks that no voter has lost a value."""
        sim, end = self._sim, self._sim.now + TRIMMED_WITHIN_SECONDS
        while True:
            for node in sim.nodes:
                with suppress(PaxosError):
                    await node.group(TALLY).admin.checkpoint()
            try:
                counts = {id_: await sim.node(id_).group(TALLY).read(None, timeout=1) for id_ in _voters(sim, TALLY)}
            except Refused as error:
                if sim.now > end:
                    raise Violation(
                        f"group {TALLY!r} does not recover after its trouble has ended: {error!r}"
                    ) from error
                await asyncio.sleep(0.5)
            else:
                if not all(self._least <= count <= self._most for count in counts.values()):
                    raise Violation(f"group {TALLY!r} must have {self._least} to {self._most} values, but has {counts}")
                return


def _voters(sim: SimCluster, name: str = "") -> list[int]:
    """Returns the voters of a group, or of the cluster, except those that cannot start because their log is corrupt."""
    if (newest := sim.cluster.newest()) is None:
        return []
    node = sim.node(newest.id)
    voters = (
        [id_ for each in node.groups().result() if each.name == name for id_ in each.voters]
        if name
        else node.members().result().voters
    )
    return [id_ for id_ in voters if sim.cluster.replicas[id_ - 1].log_corruption is None]


async def check_logs(sim: SimCluster) -> None:
    """Waits until the log of each voter is within its budget. Raises Violation if this takes too long."""
    end = sim.now + TRIMMED_WITHIN_SECONDS
    while wrong := logs_over_budget(sim.cluster, [sim.cluster.replicas[id_ - 1] for id_ in _voters(sim)]):
        if sim.now > end:
            raise Violation(wrong)
        await asyncio.sleep(0.2)
