"""Three sites, 300 ms apart, on fast links. A node makes a few single writes. Then it proposes 200 small values a second for 6 s.
Right: all are taken. The cluster is nearly idle, and each value needs about 0.6 s, which is below max_wait.
Today: the node takes the distance for a queue, and refuses many with Overloaded.
With the argument `control`, the sites are 20 ms apart.
"""
import asyncio
import collections
import sys
import time

import paxos
from common import Cluster, Store, run, write

RTT = 0.02 if "control" in sys.argv else 0.3


async def steady(node):
    outcomes, times = collections.Counter(), [0]

    async def one():
        begun = time.monotonic()
        try:
            await node.propose(Store.put(0, b"x" * 100))
            outcomes["ok"] += 1
            times.append(time.monotonic() - begun)
        except paxos.PaxosError as error:
            outcomes[type(error).__name__] += 1

    calls = []
    for _ in range(300):
        calls += [asyncio.create_task(one()) for _ in range(4)]
        await asyncio.sleep(0.02)
    await asyncio.gather(*calls)
    return dict(outcomes), sorted(times)[len(times) // 2]


def main():
    refused = {}
    for where in 1, 2:
        with Cluster() as cluster:
            cluster.start().lead(1)
            cluster.net.mesh(rtt=RTT)
            cluster.at(where, write, 2, 100, 2)
            outcomes, median = cluster.at(where, steady)
            print(f"at node {where} (the leader is 1): {outcomes}, median {median:.2f} s")
            refused[where] = outcomes.get("Overloaded", 0)
    if any(refused.values()):
        return f"of 1,200 small values, the leader refused {refused[1]} and another node {refused[2]} with Overloaded"


if __name__ == "__main__":
    run(main)
