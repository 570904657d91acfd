"""Nodes 1 and 2 are 2 ms apart, and have all callers. Node 3 is 200 ms away. It is the leader, as after a failover. No options.
Right: within 45 s of steady use, reads at node 1 are fast again (under 100 ms), because a near node has taken over.
Today: the far node stays the leader for ever, and each read takes two of its round trips.
With the argument `control`, node 1 has priority=2: that works today.
"""
import statistics
import sys
import time

from common import Cluster, Store, run, status


async def use(node):
    times = []
    await node.execute(Store.put(0, b"x"))
    for _ in range(5):
        begun = time.monotonic()
        await node.read(Store.total())
        times.append(time.monotonic() - begun)
    return statistics.median(times)


def main():
    with Cluster(each={1: {"priority": 2}} if "control" in sys.argv else {}) as cluster:
        cluster.start().lead(1)
        cluster.net.mesh(rtt=0.2)
        cluster.net.link(1, 2, rtt=0.002)
        near = cluster.at(1, use)
        cluster.net.mesh()
        cluster.lead(3)
        cluster.net.mesh(rtt=0.2)
        cluster.net.link(1, 2, rtt=0.002)
        begun = time.monotonic()
        while (far := cluster.at(1, use)) > 0.1:
            if time.monotonic() > begun + 45:
                return f"after 45 s, node {cluster.at(1, status).leader_id} is the leader; a read takes {far * 1e3:.0f} ms instead of {near * 1e3:.0f} ms"
        print(f"node {cluster.at(1, status).leader_id} is the leader after {time.monotonic() - begun:.0f} s")


if __name__ == "__main__":
    run(main)
