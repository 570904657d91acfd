"""An idle cluster with leases, for a long time. Two nodes must never hold a lease at the same moment.

``python -m simulation.idle_leases SECONDS [SEED]`` simulates SECONDS seconds (``make simulate-leases``).
"""

import random
import sys
import time
from functools import partial

from paxos.errors import PaxosError
from paxos.group.leader_calls import hand_over, set_lease
from paxos.testing.cluster import MS, SECOND, Cluster, SimReplica
from simulation.callback import Callback
from simulation.leases import DRIFT_PPM
from simulation.workload import Registers

__all__ = ["idle", "main"]


def _start(replica: SimReplica) -> None:
    if not replica.up:
        replica.start()


def idle(seconds: float, *, seed: int = 0, drift: int = DRIFT_PPM) -> dict[str, int]:
    """Simulates an idle cluster for this many seconds and returns counts of what happened.

    From time to time, the simulation pauses, cuts off or kills the present leader, asks it to hand over the leadership,
    or changes the length of leases. Each clock is fast or slow by ``drift`` millionths. Raises Violation if two nodes
    hold a lease at the same moment.
    """
    dice = random.Random(seed)
    cluster = Cluster(
        lambda node, before: before or Registers(), seed=seed, heartbeat_ns=200 * MS, election_min_ns=600 * MS,
        election_max_ns=1200 * MS,
    )  # fmt: skip
    world = cluster.world
    done = {"changes": 0, "pauses": 0, "cuts": 0, "kills": 0, "sieges": 0, "late cuts": 0, "transfers": 0}
    try:
        turn = dice.randrange(7)
        end = cluster.now + int(seconds * SECOND)
        cluster.run_until(lambda: cluster.leader() is not None, 60)
        if (first := cluster.leader()) is not None and first.group is not None:
            set_lease(first.group, 2.0, Callback())
            cluster.run(5.0)
        while cluster.now < end:
            cluster.run_until(lambda: cluster.leader() is not None, 60)
            leader = cluster.leader()
            if leader is None or leader.group is None:
                continue
            for replica in cluster.replicas:
                world.clock(replica.index, ppm=dice.choice([-drift, drift]))
            kind = turn % 7
            turn += 1
            try:
                if kind == 0:
                    set_lease(leader.group, dice.choice([1.0, 2.0, 5.0]), Callback())
                    done["changes"] += 1
                elif kind == 1:
                    hand_over(leader.group, 0, Callback())
                    done["transfers"] += 1
            except PaxosError:
                continue
            if kind == 2:
                world.pause(leader.index, dice.randint(1, 10) * SECOND)
                done["pauses"] += 1
            elif kind == 3:
                cluster.cut([leader], cluster.replicas, both=dice.random() < 0.5)
                world.call_at(cluster.now + dice.randint(1, 10) * SECOND, world.heal)
                done["cuts"] += 1
            elif kind == 4:
                cluster.crash(leader)
                world.call_at(cluster.now + dice.randint(1, 3) * SECOND, partial(_start, leader))
                done["kills"] += 1
            elif kind == 5:
                # The leader is paused while it holds a lease. Meanwhile, the nodes that granted the lease restart.
                world.pause(leader.index, dice.randint(1, 10) * SECOND)
                for replica in cluster.replicas:
                    if replica is not leader and replica.up:
                        cluster.crash(replica)
                        world.call_at(cluster.now + dice.randint(1, 100) * MS, partial(_start, replica))
                done["sieges"] += 1
            elif kind == 6:
                # Some answers to heartbeats are delayed, and reach the leader after it was cut off.
                world.network(late=(0.5, 3 * SECOND))
                cluster.run(2.0)
                world.network(late=(0.0, 0))
                cluster.cut([leader], cluster.replicas)
                world.call_at(cluster.now + 10 * SECOND, world.heal)
                done["late cuts"] += 1
            # Most of the time nothing happens, because this simulation is about idle clusters.
            cluster.run(min(dice.expovariate(1 / 50), max((end - cluster.now) / SECOND, 0.001)))
        done["events"] = world.counts()["events"]
        done["events with a lease held"] = world.counts()["leased"]
        done["leaders"] = len(cluster.leaders)
    finally:
        cluster.close()
    return done


def main(arguments: list[str]) -> int:
    """Runs the command that the docstring of this module describes."""
    seconds, seed = float(arguments[0]), int(arguments[1]) if len(arguments) > 1 else 0
    begun = time.monotonic()
    found = idle(seconds, seed=seed)
    words = ", ".join(f"{name} {count:,}" for name, count in found.items())
    print(f"{seconds:,.0f} idle seconds in {time.monotonic() - begun:.0f} s, never two leases: {words}")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
