"""Simulated disks that become full."""

from collections.abc import Callable

from calls import Call
from paxos.errors import DiskFull
from paxos.testing.cluster import Cluster, SimReplica

ACCEPT = 6


def work(cluster: Cluster, at: SimReplica, until: Callable[[], bool], size: int = 4000, most: int = 400) -> int:
    """Proposes until the condition holds, and returns how many proposals succeeded."""
    answered = 0
    for number in range(most):
        if until():
            return answered
        try:
            call = Call(at, b"set:k:%d:%b" % (number, b"." * size), 2)
        except DiskFull:
            cluster.run(0.05)
            continue
        cluster.run_until(call.done, 3)
        answered += call.error is None
    raise AssertionError(f"not after {most} proposals")


def fill(cluster: Cluster, replica: SimReplica) -> None:
    """Fills the disk of a node, and waits until the node has noticed."""
    cluster.world.disk(replica.index, full=True)
    other = next(each for each in cluster.replicas if each is not replica and each.up)
    work(cluster, other, lambda: replica.status().disk_full)
