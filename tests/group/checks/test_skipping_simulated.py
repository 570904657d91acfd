"""Simulated nodes that cannot apply some values. An operator skips these values, while nodes crash and restart."""

import contextlib
import random
from typing import Any
from unittest.mock import patch

import pytest

import paxos
from failing import Failing, Fussy, ThreadFussy, fill
from marks import long_cases
from paxos.errors import CorruptCheckpoint
from paxos.group.checks.skip_vote import SkipVote
from paxos.testing.cluster import Cluster, SimReplica
from simulation.callback import Callback

pytestmark = pytest.mark.slow

POISON = b"poison"


class Indigestible(Exception):
    pass


class Log(paxos.StateMachine):
    """Keeps all values, but cannot apply those that begin with POISON, unless it ``is_immune``."""

    def __init__(self, is_immune: bool) -> None:
        self.is_immune = is_immune
        self.values: list[bytes] = []

    def apply(self, instance: int, value: bytes) -> bytes:
        if value.startswith(POISON) and not self.is_immune:
            self.values.append(b"half applied")
            raise Indigestible(value)
        self.values.append(value)
        return value

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        writer.write(b" ".join(self.values))

    def restore(self, reader: paxos.SnapshotReader) -> None:
        self.values = reader.read(1 << 20).split()


class Differing(Cluster):
    """A cluster in which only some processes can apply POISON. So the results of the nodes may differ for a time."""

    def compare(self, *_: object) -> None:
        """Accepts everything. The test compares the states at the end."""


class Operator:
    """Proposes values, skips those that cannot be applied, and restarts nodes, each at random moments.

    With ``fickle``, half of the processes can apply POISON.
    """

    def __init__(self, seed: int, fickle: bool) -> None:
        self.dice = random.Random(seed)
        self.cluster = (Differing if fickle else Cluster)(
            lambda node, before: Log(fickle and self.dice.random() < 0.5),
            nodes=self.dice.choice([1, 3, 5]),
            seed=seed,
            may_raise=(Indigestible, paxos.StateMachineFailed, *([paxos.Diverged] if fickle else [])),
        )
        self.acknowledged: list[bytes] = []
        self.proposed = 0
        self.refused: set[SimReplica] = set()

    def propose(self, replica: SimReplica) -> None:
        self.proposed += 1
        value = (POISON if self.dice.random() < 0.1 else b"") + b"%d" % self.proposed
        with contextlib.suppress(paxos.PaxosError):  # this node may take no proposals now
            replica.submit(Callback(self.acknowledged.append), value, timeout=2)

    def skip(self, replica: SimReplica) -> None:
        assert replica.group is not None
        if (value := replica.group.applier.machines.failed) is not None:

            def failed(error: paxos.PaxosError) -> None:
                if "the value was applied" in str(error):
                    self.refused.add(replica)

            replica.group.skip_vote.begin(Callback(failed=failed), value, self.dice.choice([0.5, 5]))

    def restart(self, replica: SimReplica) -> None:
        if replica.up:
            self.cluster.crash(replica, power=self.dice.random() < 0.5)
        else:
            replica.start()

    def checkpoint(self, replica: SimReplica) -> None:
        assert replica.group is not None
        replica.group.checkpoint(Callback())

    def work(self) -> None:
        for _ in range(150):
            replica = self.dice.choice(self.cluster.replicas)
            actions = [self.propose] * 12 + [self.skip] * 4 + [self.checkpoint]
            act = self.dice.choice([*actions, self.restart, self.restart]) if replica.up else self.restart
            act(replica)
            self.cluster.run(self.dice.choice([0, 0.001, 0.05, 0.5]))

    def settle(self) -> None:
        """Skips and restarts until all nodes have applied everything. If a node has agreed to skip a value that a
        majority has applied, it gets an empty disk, as the error says."""
        for _ in range(100):
            for replica in self.cluster.replicas:
                if not replica.up:
                    assert replica.start()
            if self.cluster.run_until(lambda: self.cluster.level() and self.cluster.leader() is not None, 3):
                return
            failed = [each for each in self.cluster.replicas if each.group is not None and each.group.error is not None]
            self.refused.clear()
            for replica in failed:
                self.skip(replica)
            self.cluster.run(6)
            agreed = [each for each in failed if isinstance(each.group and each.group.error, paxos.StateMachineFailed)]
            for replica in failed:
                self.cluster.crash(replica)
            for replica in [each for each in agreed if each in self.refused][:1]:
                self.cluster.world.wipe(replica.index)
        raise AssertionError("the nodes do not settle")

    def states(self) -> list[list[bytes]]:
        return [replica.machine.values for replica in self.cluster.replicas]  # type: ignore[union-attr]


@pytest.mark.parametrize("fickle", [False, True])
@pytest.mark.parametrize("seed", [*range(2), *long_cases(*range(2, 12))])
def test_skipping_loses_no_acknowledged_value_and_no_node_differs(seed: int, fickle: bool) -> None:
    """Rules 33 and 34."""
    operator = Operator(seed, fickle)
    try:
        operator.work()
        operator.settle()
        first, *others = operator.states()
        assert all(state == first for state in others)
        assert {value for value in operator.acknowledged if not value.startswith(POISON)} <= set(first)
        assert not any(value.startswith(b"half" if fickle else (POISON, b"half")) for value in first)
        assert len(first) == len(set(first))
    finally:
        operator.cluster.close()


@pytest.mark.parametrize(
    ("name", "code", "meanwhile"),
    [
        ("", Fussy, ""),
        ("shop", ThreadFussy, ""),
        ("shop", Fussy, "full log"),
        ("", Fussy, "new group"),
        ("shop", Fussy, "failed restore"),
    ],
)
def test_a_node_that_restarts_before_the_decision_goes_on_by_itself(name: str, code: Any, meanwhile: str) -> None:
    """But not if its table of groups is ahead of the value, or if a restore may have changed a part of its state."""

    async def story() -> None:
        await sim.make(name, busy=True)
        value = await sim.poison(name, 1, 2, 3)
        with patch.object(SkipVote, "_decide", side_effect=paxos.NotAvailable), pytest.raises(paxos.OutcomeUnknown):
            await sim.at(1, name).admin.skip(*value)
        await sim.restart(1, 2, 3)
        await sim.until(lambda: all(sim.failed(node, name) for node in (1, 2, 3)))
        if meanwhile == "full log":
            await fill(sim, "busy", 2.5)
        elif meanwhile == "new group":
            await sim.node(1).create_group("new", kind="sum", timeout=30)
        elif meanwhile == "failed restore":
            applier = sim.node(2)._local.runtime.groups.get(name).applier
            applier.failures.restore_failed(applier.applied, value[0] + 1, CorruptCheckpoint("half read"))
        await sim.at(1, name).admin.skip(*value)
        await sim.sleep(3)
        asking = {alarm.node_id for alarm in sim.alarms if alarm.kind == "restart-needed"}
        assert asking == {"new group": {1, 2, 3}, "failed restore": {2}}.get(meanwhile, set())
        await sim.restart(*asking or [3])  # a replay must give the same state
        assert await sim.total(1, name) == 100
        await sim.at(1, name).propose(b"1")
        assert [await sim.total(node, name) for node in (1, 2, 3)] == [101] * 3
        await sim.settle()

    with Failing(code) as sim:
        sim.run(story())
