"""Leases in simulated clusters. The clusters of some seeds use leases. In these clusters, the length of leases changes
during the run, and the clocks are up to half a percent fast or slow. In half of them, the voters share the lease.

In half of the clusters with leases, the leadership often moves on and back within the length of one lease. Then the leader is cut
off, while it may still hold grants for an earlier ballot.

This module has its own random generator, so that it does not change the runs of seeds without leases. ``_world`` checks
after every event that at most one node holds a lease, and that it and each voter with a share have all chosen values.
``campaign`` checks that reads under a lease are linearizable.
"""

import random
from contextlib import suppress
from typing import Final

from paxos.errors import PaxosError
from paxos.group.leader_calls import hand_over, set_lease
from paxos.testing.cluster import MS, SECOND, Cluster
from simulation.callback import Callback

__all__ = ["DRIFT_PPM", "Leases", "lease_of"]

#: The largest error of a simulated clock, in millionths. A leader stops using its lease when 1/64 of the
#: granted time is left. So leases are safe while any two clocks differ by at most 1.5 percent. This allows each clock
#: to be up to 0.7 percent fast or slow.
DRIFT_PPM: Final = 5_000
#: Types of frames. A leader asks for grants with the first one, and gets them with the second one.
HEARTBEAT, HEARTBEAT_REPLY = 24, 25


class Leases:
    """Sets and changes the length of leases during one simulated run."""

    def __init__(self, dice: random.Random) -> None:
        self.dice = dice
        self.chosen = 0
        self.lengths = dice.choice([(0.5,), (0.1, 2.0), (1.0, 0.0), (0.3, 0.0, 1.5)])
        self.often = dice.choice([1.0, 5.0, 1000.0])
        self.racing = random.Random(dice.getstate()[1][0])  # does not change the other choices of the seed
        self.races = self.racing.random() < 0.5
        self.choosing = random.Random(f"groups {dice.getstate()[1][1]}")
        #: For each new length, one of these says whether the voters share the lease.
        self.sharing = random.Random(f"shares {dice.getstate()[1][2]}")
        self.shared = self.sharing.choice([(False,), (False,), (True,), (True, True, False)])

    def _group(self, cluster: Cluster) -> int:
        """The id of a random group. In half of the cases, it is the first one."""
        groups = sorted(cluster.rows())
        return self.choosing.choice([0] * len(groups) + groups) if groups else 0

    def _set(self, length: object) -> None:
        self.chosen += 1

    def drifts(self, nodes: int) -> list[int]:
        """Returns the error of each node's clock in millionths (negative: the clock is slow).

        In half of the runs, every clock has the largest error.
        """
        edge = self.dice.random() < 0.5
        return [
            self.dice.choice([-DRIFT_PPM, DRIFT_PPM]) if edge else self.dice.randint(-DRIFT_PPM, DRIFT_PPM)
            for _ in range(nodes)
        ]

    def begin(self, cluster: Cluster, seconds: float, changing: bool = False) -> None:
        """Sets the length of leases as soon as there is a leader, and changes the length from time to time. Each group has
        its own length.

        ``changing`` says whether the members change during the run.
        """
        end = cluster.now + int(seconds * SECOND)

        def set_length() -> None:
            group = self._group(cluster)
            leader = cluster.leader(group)
            wait = 100 * MS
            if leader is not None and (side := leader.side(group)) is not None:
                try:
                    set_lease(
                        side, self.dice.choice(self.lengths), Callback(self._set), self.sharing.choice(self.shared)
                    )
                    wait = int(self.dice.expovariate(1 / self.often) * SECOND) + MS
                except PaxosError:
                    pass  # the node is no longer leader
            if cluster.now < end:
                cluster.world.call_at(cluster.now + wait, set_length)

        cluster.world.call_at(cluster.now + 300 * MS, set_length)
        if self.races:
            cluster.world.call_at(cluster.now + SECOND, lambda: self._race(cluster, end, changing))

    def _race(self, cluster: Cluster, end: int, changing: bool) -> None:
        """Moves the leadership of a group on and back, or waits until the members change. Then cuts the leader off, so
        that the others elect another one."""
        dice, world, group = self.racing, cluster.world, self._group(cluster)
        first = cluster.leader(group)

        def move(to: int, late: bool) -> None:
            leader = cluster.leader(group)
            if cluster.now < end and leader is not None and (side := leader.side(group)) is not None:
                with suppress(PaxosError):
                    hand_over(side, 0 if to == leader.id else to, Callback())
                if late:  # the next leader reads the request after this leader has given up
                    world.pause(to - 1, dice.randint(100, 900) * MS)

        def lose() -> None:
            if cluster.now < end:
                world.picky({dice.choice([HEARTBEAT, HEARTBEAT_REPLY]): 1.0})

        def cut() -> None:
            leader = cluster.leader(group)
            if cluster.now < end and leader is not None:
                cluster.cut([leader], cluster.replicas)

        def versions() -> int:
            handles = [replica.handle for replica in cluster.replicas if replica.handle is not None]
            return sum(handle.group(0).status().membership_version for handle in handles)

        def changed(before: int, patience: int) -> None:
            if versions() > before or patience == 0:
                cut()
            else:
                world.call_at(cluster.now + MS, lambda: changed(before, patience - 1))

        def heal() -> None:
            if cluster.now < end:
                world.heal()
                world.picky({})
                self._race(cluster, end, changing)

        at = cluster.now + int(dice.expovariate(0.5) * SECOND) + MS
        if changing and dice.random() < 0.5:
            world.call_at(at, lambda: changed(versions(), 500))
            at += 500 * MS
        elif first is not None:
            late = dice.random() < 0.3
            if not late:
                world.call_at(at, lambda: move(0, False))
                at += dice.randint(10, 100) * MS
            world.call_at(at + dice.randint(-5, 5) * MS, lose)
            to = dice.randint(1, len(cluster.replicas)) if late else first.id
            world.call_at(at, lambda: move(to, late))
            at += dice.randint(5, 500 if late else 50) * MS
            world.call_at(at, cut)
        world.call_at(at + dice.randint(100, 2500) * MS, heal)


def lease_of(seed: int) -> Leases | None:
    """The leases of a seed, or None if the cluster of this seed uses no leases."""
    dice = random.Random(seed * 2 + 3)
    return Leases(dice) if dice.random() < 0.35 else None
