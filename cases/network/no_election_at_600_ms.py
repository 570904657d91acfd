"""Three sites, 600 ms apart, as over a satellite. No options. The leader dies.
Right: a write succeeds within 30 s. If the timers do not adapt, the error at least names the round trip or `election_timeout`.
Today: each candidate gives up before its answers arrive, for ever, and nothing says why.
With the argument `control`, the nodes have election_timeout=2. A number as the argument is another round trip in seconds.
"""
import sys
import time

import paxos
from common import Cluster, Store, run, status, write

RTT = next((float(word) for word in sys.argv[1:] if word[0].isdigit()), 0.6)


async def attempt(node):
    try:
        await node.execute(Store.put(0, b"x"), timeout=30)
    except paxos.PaxosError as error:
        return f"{type(error).__name__}: {error}"


def main():
    with Cluster(**{"election_timeout": 2} if "control" in sys.argv else {}) as cluster:
        cluster.start().lead(1).at(2, write, 1, 10, 0.1)
        for step in range(1, 11):  # slowly, so that the change itself is no pause
            cluster.net.mesh(rtt=RTT * step / 10)
            time.sleep(0.3)
        time.sleep(3)
        cluster.kill(1)
        begun = time.monotonic()
        error = cluster.at(2, attempt)
        print(f"after {time.monotonic() - begun:.1f} s: {error or 'ok'}; ballots: {[cluster.at(i, status).elections for i in (2, 3)]}")
        if error and "election_timeout" not in error and "round trip" not in error:
            return f"at {RTT} s round trip, two healthy nodes of three found no leader in 30 s"


if __name__ == "__main__":
    run(main)
