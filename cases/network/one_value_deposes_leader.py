"""Three sites, 40 ms and 2 Mbit/s apart. The cluster is idle. One caller at the leader writes one value of 900 KB.
Right: the call returns after about 4 s (12 s are accepted), and the leader stays.
Today: heartbeats wait behind the pieces of the value, and arriving pieces do not count as a sign of life. Each leader is
deposed, the next one must fetch the value again, and the call fails after 30 s.
With the argument `control`, the links have 100 Mbit/s.
"""
import sys
import time

from common import Cluster, run, status, write

SIZE, MBIT = 900_000, 100 if "control" in sys.argv else 2


def main():
    with Cluster() as cluster:
        cluster.start().lead(1).at(1, write, 1, 10, 0.1)
        cluster.net.mesh(rtt=0.04, mbit=MBIT)
        before, begun = [cluster.at(i, status) for i in (1, 2, 3)], time.monotonic()
        outcomes, _ = cluster.at(1, write, 1, SIZE, 0.001)
        seconds = time.monotonic() - begun
        time.sleep(2)
        elections = sum(cluster.at(i, status).elections - before[i - 1].elections for i in (1, 2, 3))
        times = cluster.net.carried() / 2 / SIZE
        told = f"one value: {dict(outcomes)} after {seconds:.1f} s, {elections} elections, {times:.1f} times the needed bytes"
        print(told)
        if elections or "ok" not in outcomes or seconds > 12:
            return told


if __name__ == "__main__":
    run(main)
