"""Three sites, 60 ms apart, with leases switched on. A lone program uses `paxos.sql.connect`, at the leader and at another node.
Right: an INSERT costs 1 round trip at the leader and 2 elsewhere. 20 SELECTs cost about nothing at a leader with a lease. Some
consistency that is safe must offer this: the case tries the default and reads="lease".
Today: each statement first makes a linearizable read, and ignores the lease. The case also prints the cost of the ways around it.
"""
import asyncio
import statistics
import time

import paxos.sql
from common import Cluster, run

RTT = 0.06


async def make(node):
    await node.create_group("shop", kind="sql")


async def lease(node):
    await node.group("shop").admin.set_lease(1.0)


def measure(address, options):
    def trips(work, times):
        found = []
        for _ in range(times):
            begun = time.monotonic()
            work()
            found.append((time.monotonic() - begun) / RTT)
        return round(statistics.median(found), 1)

    def selects():
        for _ in range(20):
            db.execute("select count(*) from t").fetchall()

    try:
        db = paxos.sql.connect(address, "shop", isolation_level=None, **options)
    except (paxos.ConfigError, ValueError):
        return None
    db.execute("create table if not exists t (a)")
    db.execute("insert into t values (0)")
    found = {
        "INSERT": trips(lambda: db.execute("insert into t values (1)"), 7),
        "20 SELECTs": trips(selects, 1),
        "20 SELECTs in BEGIN": trips(lambda: (db.execute("begin"), selects(), db.execute("commit")), 3),
    }
    db.close()
    paxos.sql.disconnect()
    return found


async def use(_, address, options):
    return await asyncio.to_thread(measure, address, options)


def main():
    with Cluster() as cluster:
        sockets = {i: f"unix:{cluster.folder}/{i}.sock" for i in (1, 2, 3)}
        cluster.each = {i: {"serve": address} for i, address in sockets.items()}
        cluster.start().lead(1).at(1, make)
        cluster.lead(1, "shop").at(1, lease)
        cluster.net.mesh(rtt=RTT)
        found = {}
        for reads in "", "lease", "stale":
            found[reads] = [cluster.at(i, use, sockets[i], {"reads": reads} if reads else {}) for i in (1, 2)]
            print(f"reads={reads or 'default'}: at the leader {found[reads][0]}, elsewhere {found[reads][1]}")
        safe = [pair for reads, pair in found.items() if reads != "stale" and pair[0]]
        if not any(here["INSERT"] < 1.6 and there["INSERT"] < 2.8 and here["20 SELECTs"] < 5 for here, there in safe):
            return "round trips at the leader: {}; elsewhere: {}".format(*found[""])


if __name__ == "__main__":
    run(main)
