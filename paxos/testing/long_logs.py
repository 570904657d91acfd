"""The judge of the length of all logs, and a tenant of the workload ``service`` that fills them while its snapshot fails."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

from paxos.api.node import Node
from paxos.errors import DiskFull, OutcomeUnknown, PaxosError, Refused
from paxos.machine.statemachine import SnapshotReader, SnapshotWriter, StateMachine
from paxos.testing.cluster import Cluster, Replica, Violation
from paxos.testing.simcluster import SimCluster

__all__ = ["TALLY", "TRIMMED_WITHIN", "FailingSnapshots", "Tally", "judge_logs", "logs_over_budget"]

#: The kind of the tenant, and the name of its group.
TALLY: Final = "tally"
#: Each log must be within its budget this many simulated seconds after the last fault. A failed checkpoint is repeated after 60.
TRIMMED_WITHIN: Final = 70
#: The tenant proposes these values in each call. Each is too small to travel in parts.
VALUES: Final = [bytes(500)] * 60


def logs_over_budget(cluster: Cluster, replicas: Iterable[Replica]) -> str:
    """Describes the logs of running nodes that exceed their budget. The text is empty if there are none."""
    return "; ".join(
        f"the log of node {replica.id} has {size} bytes, {TRIMMED_WITHIN} s after the last fault; its budget is "
        f"{cluster.policy.budget}, and the group {replica.handle.oldest_log_user()} needs its oldest part"
        for replica in replicas
        if replica.handle is not None and (size := replica.handle.log_used()) > cluster.policy.budget
    )


class SnapshotFault(Exception):
    """The error of a snapshot that fails on purpose."""


class Tally(StateMachine):
    """Counts its values. Its snapshot fails while ``node`` is among the nodes ``failing``."""

    def __init__(self, failing: set[int], node: int) -> None:
        self._failing, self._node = failing, node
        self._count = 0

    def apply(self, instance: int, value: bytes) -> int:
        self._count += 1
        return self._count

    def read(self, query: object) -> int:
        return self._count

    def snapshot(self, writer: SnapshotWriter) -> None:
        if self._node in self._failing:
            raise SnapshotFault
        writer.write(self._count.to_bytes(8, "little"))

    def restore(self, reader: SnapshotReader) -> None:
        self._count = int.from_bytes(reader.read(8), "little")


class FailingSnapshots:
    """Writes more than the budget of the log to a group whose snapshot fails on one node, or on all.

    ``failing`` is the set that the state machines of the kind ``TALLY`` have. ``voters`` chooses the voters of the group.
    ``hits`` counts what happened.
    """

    def __init__(
        self, sim: SimCluster, failing: set[int], voters: Callable[[Node], tuple[int, ...] | None], hits: Counter[str]
    ) -> None:
        self._voters = voters
        self._sim = sim
        self._failing = failing
        self._hits = hits
        self._dice = random.Random(f"failing snapshots {sim.seed}")
        self._least = 0  # the highest count that an answer has shown
        self._most = 0  # the number of values that were proposed

    async def run(self) -> None:
        """In a quarter of the runs: writes until the faults end, and judges the logs while the snapshot still fails."""
        sim = self._sim
        if self._dice.random() >= 0.25:
            return
        nodes = [replica.id for replica in sim.cluster.replicas]
        self._failing.update(nodes if self._dice.random() < 0.7 else [self._dice.choice(nodes)])
        made = False
        while sim.now < sim.seconds:
            with suppress(PaxosError):
                node = sim.node(id_ := self._dice.choice(nodes))
                if not made:
                    await node.create_group(TALLY, kind=TALLY, voters=self._voters(node), timeout=1)
                    made = True
                await self._write(id_)
            await asyncio.sleep(sim.seconds / 80)
        await judge_logs(sim)
        self._hits["values copied out of a log"] += any(
            group.checkpoints.unapplied.size for replica in sim.cluster.replicas for group in replica.sides.values()
        )
        self._failing.clear()
        if made:
            await self._judge_counts()

    async def _write(self, node: int) -> None:
        self._most += len(VALUES)
        with suppress(OutcomeUnknown):
            try:
                results = await self._sim.node(node).group(TALLY).propose_many(VALUES, timeout=1)
            except DiskFull as error:
                self._hits["values beyond a share"] += "share" in str(error)
            else:
                self._least = max([self._least, *(count for count in results if isinstance(count, int))])

    async def _judge_counts(self) -> None:
        """Asks for checkpoints, as an operator would. Then checks that no voter has lost a value."""
        sim, end = self._sim, self._sim.now + TRIMMED_WITHIN
        while True:
            for node in sim.nodes:
                with suppress(PaxosError):
                    await node.group(TALLY).checkpoint()
            try:
                counts = {id_: await sim.node(id_).group(TALLY).read(None, timeout=1) for id_ in _voters(sim, TALLY)}
            except Refused as error:
                if sim.now > end:
                    raise Violation(
                        f"group {TALLY!r} does not recover from its failing snapshots: {error!r}"
                    ) from error
                await asyncio.sleep(0.5)
            else:
                if not all(self._least <= count <= self._most for count in counts.values()):
                    raise Violation(f"group {TALLY!r} must have {self._least} to {self._most} values, but has {counts}")
                return


def _voters(sim: SimCluster, name: str = "") -> list[int]:
    """Returns the voters of a group, or of the cluster, except those that cannot start because their log is damaged."""
    if (newest := sim.cluster.newest()) is None:
        return []
    node = sim.node(newest.id)
    voters = (
        [id_ for each in node.groups() if each.name == name for id_ in each.voters] if name else node.members().voters
    )
    return [id_ for id_ in voters if sim.cluster.replicas[id_ - 1].damaged is None]


async def judge_logs(sim: SimCluster) -> None:
    """Waits until the log of each voter is within its budget. Raises Violation if this takes too long."""
    end = sim.now + TRIMMED_WITHIN
    while wrong := logs_over_budget(sim.cluster, [sim.cluster.replicas[id_ - 1] for id_ in _voters(sim)]):
        if sim.now > end:
            raise Violation(wrong)
        await asyncio.sleep(0.2)
