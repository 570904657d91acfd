"""Guards what is good today, so that a repair does not lose it. Three sites, 100 ms apart; then a LAN on which the leader is killed.
Right, and so today: a write takes 1 round trip at the leader and 2 elsewhere, also while 40 other writes a second are under way.
On the LAN, writes go on within 0.25 s after `kill -9` of the leader (the median of three; a quiet machine needs about 0.05 s).
"""
import asyncio
import statistics
import time

from common import Cluster, Store, run, write

RTT = 0.1


async def steady(node):
    async def one():
        begun = time.monotonic()
        await node.execute(Store.put(0, b"x"))
        return (time.monotonic() - begun) / RTT

    calls = []
    for _ in range(120):
        calls.append(asyncio.create_task(one()))
        await asyncio.sleep(0.025)
    return statistics.median(await asyncio.gather(*calls))


def main():
    with Cluster() as cluster:
        cluster.start().lead(1)
        pauses = []
        for _ in range(3):
            cluster.begin(2, write, 1, 10, 1.5)
            time.sleep(0.5)
            cluster.kill(1)
            pauses.append(cluster.result(2)[1][-1])
            cluster.start(1).lead(1)
        cluster.net.mesh(rtt=RTT)
        here, there = (cluster.at(i, steady) for i in (1, 2))
        told = f"{here:.2f} round trips at the leader, {there:.2f} elsewhere; failover on a LAN {statistics.median(pauses) * 1e3:.0f} ms"
        print(told)
        if here > 1.3 or there > 2.4 or statistics.median(pauses) > 0.25:
            return told


if __name__ == "__main__":
    run(main)
