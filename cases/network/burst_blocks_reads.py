"""Three sites, 40 ms and 5 Mbit/s apart. 16 callers at the leader write values of 50 KB for 3 s, and then stop.
Right: their last writes, 800 KB, need 1.3 s on such a link. From 4 s after the burst on, each read at each node takes under 1 s.
Today: the leader repeats each unanswered ACCEPT every 100 ms, and the copies block the links long after the burst.
With the argument `control`, only one caller writes. Three numbers as arguments give callers, bytes and Mbit/s.
"""
import asyncio
import sys
import time

import paxos
from common import Cluster, Store, run, status, write

CALLERS, SIZE, MBIT = 1 if "control" in sys.argv else 16, 50_000, 5
if len(sys.argv) > 3:
    CALLERS, SIZE, MBIT = map(int, sys.argv[1:4])


async def reads(node):
    """Begins after the burst. Returns the seconds until the last failure of a read; 6 s without one end the search."""
    await asyncio.sleep(3)
    begun = failed = time.monotonic()
    while time.monotonic() < min(failed + 6, begun + 60):
        try:
            await node.read(Store.total(), timeout=1)
        except paxos.PaxosError:
            failed = time.monotonic()
        await asyncio.sleep(0.1)
    return round(failed - begun, 1)


async def burst(node):
    return await asyncio.gather(reads(node), write(node, CALLERS, SIZE, 3))


def main():
    with Cluster() as cluster:
        cluster.start().lead(1).at(1, write, 1, 10, 0.1)
        cluster.net.mesh(rtt=0.04, mbit=MBIT)
        before = cluster.at(1, status)
        for i in 1, 2, 3:
            cluster.begin(i, burst if i == 1 else reads)
        (first, (outcomes, _)), *others = [cluster.result(i) for i in (1, 2, 3)]
        after, waits = cluster.at(1, status), [first, *others]
        print(f"writes: {dict(outcomes)}; seconds until reads work: {waits}; new leaders: {after.leadership - before.leadership}")
        print(f"{outcomes.total() * SIZE / 1e6:.1f} MB written, {cluster.net.carried(1, 2) / 1e6:.1f} MB sent from node 1 to node 2")
        if max(waits) > 4:
            return f"after a burst of 3 s, reads failed for {max(waits)} s (the case waits 60 s at most)"


if __name__ == "__main__":
    run(main)
