"""Three sites, 100 ms apart. Linearizable reads arrive every 7 ms, at the leader, and then at another node.
Right: a read costs what it costs alone: one round trip at the leader, and at most two elsewhere (a quarter more is accepted).
Today: a node has one question under way, and later reads wait for its answer first. So the mean is 1.5 times as long.
With the argument `control`, each read begins after the one before it.
"""
import asyncio
import statistics
import sys
import time

from common import Cluster, Store, run

RTT = 0.1


async def reads(node, alone):
    async def one():
        begun = time.monotonic()
        await node.read(Store.total())
        return (time.monotonic() - begun) / RTT

    if alone:
        return statistics.median([await one() for _ in range(10)])
    calls = []
    for _ in range(400):
        calls.append(asyncio.create_task(one()))
        await asyncio.sleep(0.007)
    return statistics.median(await asyncio.gather(*calls))


def main():
    with Cluster() as cluster:
        cluster.start().lead(1)
        cluster.net.mesh(rtt=RTT)
        alone = [cluster.at(i, reads, True) for i in (1, 2)]
        busy = [cluster.at(i, reads, "control" in sys.argv) for i in (1, 2)]
        told = "round trips of a read at the leader and elsewhere: {:.2f} and {:.2f} alone, {:.2f} and {:.2f} beside others".format(*alone, *busy)
        print(told)
        if busy[0] > 1.25 or busy[1] > 2.5:
            return told


if __name__ == "__main__":
    run(main)
