"""Nodes 1 and 2 share a LAN. Node 3 has links of 2 Mbit/s and 40 ms, and a reader. The leader 1 writes 1 MB/s for 8 s, then stops.
Right: node 3 falls behind, but disturbs nobody: no election, no slow write. It gets each byte about once, and is back within 45 s.
Today it is right. The case guards this: a limit for the bytes in flight must not let the slowest node set the pace.
With the argument `control`, the links of node 3 have 100 Mbit/s.
"""
import asyncio
import contextlib
import os
import sys
import time

import paxos
from common import Cluster, Store, run, status, write

MBIT = 100 if "control" in sys.argv else 2


async def steady(node):
    async def one():
        begun = time.monotonic()
        with contextlib.suppress(paxos.PaxosError):
            await node.execute(Store.put(0, os.urandom(20_000)), timeout=10)
        return time.monotonic() - begun

    calls = []
    for _ in range(400):
        calls.append(asyncio.create_task(one()))
        await asyncio.sleep(0.02)
    return max(await asyncio.gather(*calls))


async def reader(node):
    """Reads all the time. Returns the seconds after the writes until a read succeeds."""
    end = time.monotonic() + 8.5
    while time.monotonic() < end + 60:
        with contextlib.suppress(paxos.PaxosError):
            await node.read(Store.total(), timeout=1)
            if time.monotonic() > end:
                break
        await asyncio.sleep(0.05)
    return time.monotonic() - end


def main():
    with Cluster() as cluster:
        cluster.start().lead(1).at(1, write, 1, 10, 0.1)
        for i in 1, 2:
            cluster.net.link(i, 3, rtt=0.04, mbit=MBIT)
        before = [cluster.at(i, status) for i in (1, 2, 3)]
        cluster.begin(3, reader)
        slowest, back = cluster.at(1, steady), cluster.result(3)
        after = [cluster.at(i, status) for i in (1, 2, 3)]
        elections, times = [new.elections - old.elections for old, new in zip(before, after)], cluster.net.carried(None, 3) / 8e6
        told = (
            f"elections by node {elections}, leader now {after[0].leader_id}, slowest write {slowest:.2f} s; "
            f"node 3 was sent {times:.1f} times the values, and read again after {back:.0f} s"
        )
        print(told)
        if any(elections) or slowest > 1 or times > 1.3 or back > 45:
            return told


if __name__ == "__main__":
    run(main)
