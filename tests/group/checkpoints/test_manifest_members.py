"""The membership in a checkpoint, in the simulated world."""

from contextlib import closing
from typing import Any

from msgspec.structs import replace

from calls import Call, leader_of
from paxos.group.checkpoints.checkpoint_manager import MakeWhere
from paxos.group.checkpoints.manifest import Manifest
from paxos.group.checkpoints.schedule import CheckpointPolicy
from paxos.group.members.member_table import MembershipTable, true_from
from paxos.testing.cluster import Cluster
from simulation.workload import Registers


def machine(node: int, before: Any) -> Registers:
    return before if before is not None else Registers()


def test_a_checkpoint_waits_until_its_membership_is_correct() -> None:
    """Otherwise a node that installs it has no vote until it has learned later instances, and all nodes that know them
    may be gone."""
    with closing(Cluster(machine, nodes=3, seed=1)) as cluster:
        leader = leader_of(cluster)
        other = next(replica for replica in cluster.replicas if replica is not leader)
        for number in range(3):
            call = Call(leader, b"set:key:%d:" % number)
            assert cluster.run_until(call.done, 5)
        cluster.run(1.0)
        # Node `other` knows the change, but its state machine lags behind.
        cluster.world.pause_python(other.index, True)
        assert leader.handle is not None
        table = MembershipTable.decode(leader.handle.group(0).membership())
        rows = tuple(replace(row, address=f"elsewhere:{row.node}") for row in table.rows)
        leader.handle.group(0).change_members(replace(table, rows=rows).change())
        assert other.handle is not None
        assert cluster.run_until(
            lambda: (
                other.handle is not None and MembershipTable.decode(other.handle.group(0).membership()).version == 1
            ),
            5,
        )
        made: list[Manifest | None] = []
        assert other.group is not None
        manager = other.group.checkpoints
        manager._schedule.policy = CheckpointPolicy(budget=1 << 22, instances=1)
        manager.make(lambda manifest, error: made.append(manifest), in_process=True)
        assert made == []
        for _ in range(5):
            cluster.run(0.1)
            manager.start_if_due()  # a checkpoint is due all the time, but no further request joins the waiting one
        assert len(manager._waiting) == 1
        manager.make(lambda manifest, error: None)
        assert manager._postponed is MakeWhere.IN_PROCESS, (
            "the first request said how to make the checkpoint, and that still counts"
        )
        assert true_from(other.handle.group(0).membership()) > other.group.applied + 1
        cluster.world.pause_python(other.index, False)
        assert cluster.run_until(lambda: bool(made), 10)
        assert made[0] is not None
        assert true_from(made[0].membership) <= made[0].instance
