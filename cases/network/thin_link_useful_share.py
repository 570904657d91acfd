"""Three sites, 40 ms and 10 Mbit/s apart. 32 callers write values of 10 KB for 10 s, at the leader, and then at another node.
Right: at least 80 % of the bytes on the fullest link are new values, and these use at least 45 % of its rate. No call fails.
Today: most bytes are copies of ACCEPT and FORWARD, although TCP has lost nothing.
With the argument `control`, the nodes have heartbeat=1, which also makes the timer for copies long.
"""
import sys
import time

from common import Cluster, run, status, total, write

SLOW_TIMERS = {"heartbeat": 1, "election_timeout": 3} if "control" in sys.argv else {}
RATE, SECONDS = 1_250_000, 10


def share(writer):
    with Cluster(**SLOW_TIMERS) as cluster:
        cluster.start().lead(1).at(writer, write, 1, 10, 0.1)
        cluster.net.mesh(rtt=0.04, mbit=10)
        cluster.begin(writer, write, 32, 10_000, SECONDS, 12)
        time.sleep(SECONDS)
        watcher = 1 if writer != 1 else 2
        useful = max(cluster.at(i, total) for i in (watcher, 3))
        sent, forwarded = cluster.net.carried(1, 3), cluster.net.carried(2, 1)
        outcomes, _ = cluster.result(writer)
        leader = cluster.at(1, status)
        print(
            f"callers at node {writer}: {useful / 1e6:.1f} MB applied, {sent / 1e6:.1f} MB from 1 to 3, {forwarded / 1e6:.1f} MB from 2 to 1; "
            f"{leader.rounds / leader.proposed_values:.1f} rounds for each value; {dict(outcomes)}"
        )
        part = useful / max(sent, forwarded)
        return part, part >= 0.8 and useful >= 0.45 * RATE * SECONDS and set(outcomes) == {"ok"}


def main():
    (here, good_here), (there, good_there) = share(1), share(2)
    told = f"new values were {here:.0%} of the bytes with callers at the leader, and {there:.0%} with callers at another node"
    print(told)
    if not (good_here and good_there):
        return told


if __name__ == "__main__":
    run(main)
