"""Loads that fill the links of a cluster of ``Registers``, and their checkers: bytes, elections and reads.

During a burst, no call may fail, and no node may begin an election, except after a hand-over. No node may be sent much more
than the bytes of the values. All calls must end within the time that the values need to cross the slowest link twice.
"""

import random
from collections import Counter
from collections.abc import Sequence
from typing import Final

from paxos.errors import PaxosError, Refused
from paxos.testing.cluster import SECOND, Cluster, SimReplica, Violation
from simulation.callback import Callback
from simulation.sites import round_trips

__all__ = ["Loop", "Meter", "check_burst"]

#: A node may get this many times the bytes of the values.
OVERHEAD_FACTOR: Final = 1.2
#: It may also get so many bytes per second from each peer, for heartbeats, probes and some reads.
CONTROL_BYTES_PER_SECOND: Final = 4000
#: And it may get this share of the bytes that it sends, for votes and receipts.
ANSWER_SHARE: Final = 0.1


class Loop:
    """Callers at one node. Each makes one call, and then further ones until ``seconds`` have passed.

    They propose values of ``size`` bytes. Without a size, they read.
    """

    def __init__(
        self,
        replica: SimReplica,
        *,
        size: int = 0,
        callers: int = 1,
        seconds: float = 0,
        pause: float = 0,
        group: int = 0,
    ) -> None:
        self._replica, self._size, self._pause, self._group = replica, size, pause, group
        self._cluster = replica.cluster
        self._begun = self._cluster.now
        self._seconds = seconds
        self._made = 0
        self.busy = callers
        #: For each answered call: when it began, and how long it took, in seconds.
        self.calls: list[tuple[float, float]] = []
        for _ in range(callers):
            self._call()

    @property
    def written(self) -> int:
        """The bytes of the answered proposals."""
        return self._size * len(self.calls)

    def slowest(self, after: float = 0) -> float:
        """The seconds of the slowest call of those that began ``after`` so many seconds."""
        return max(took for begun, took in self.calls if begun >= after)

    def finish(self) -> Loop:
        """Runs the cluster until the last call has its answer. Raises Violation if a call fails."""
        if not self._cluster.run_until(lambda: not self.busy, self._seconds + 61):
            raise Violation(f"a call at node {self._replica.id} has outlived its time limit")
        return self

    def _now(self) -> float:
        return (self._cluster.now - self._begun) / SECOND

    def _call(self) -> None:
        begun, replica, world = self._now(), self._replica, self._cluster.world

        def answered(result: object) -> None:
            self.calls.append((begun, self._now() - begun))
            if self._now() < self._seconds:
                world.call_at(world.now + int(self._pause * SECOND), self._call)
            else:
                self.busy -= 1

        def failed(error: PaxosError) -> None:
            raise Violation(f"without a fault, a call at node {replica.id} has failed: {error!r}")

        self._made += 1
        try:
            if self._size:
                value = (b"set:load:%d %d:" % (world.now, self._made)).ljust(self._size)
                replica.submit(Callback(answered, failed), value, 60, group=self._group)
            else:
                replica.read(Callback(answered, failed), b"load", 60, group=self._group)
        except Refused as error:
            failed(error)


class Meter:
    """Checks what the nodes send from now on."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._begun = cluster.now
        self._carried = cluster.carried()
        self._unasked = cluster.world.counts()["unasked"]

    @property
    def seconds(self) -> float:
        return (self._cluster.now - self._begun) / SECOND

    def check_elections(self) -> None:
        """Checks that the leadership of each group has only moved by hand-overs."""
        if self._cluster.world.counts()["unasked"] != self._unasked:
            raise Violation("without a fault, a node has begun an election")

    def check_bytes(self, needed: int) -> None:
        """Checks that no node was sent much more than the ``needed`` bytes."""
        carried = self._cluster.carried() - self._carried
        for replica in self._cluster.replicas:
            sizes = [
                max(size - CONTROL_BYTES_PER_SECOND * self.seconds - ANSWER_SHARE * carried[to, source], 0)
                for (source, to), size in carried.items()
                if to == replica.id
            ]
            if sum(sizes) > OVERHEAD_FACTOR * needed:
                raise Violation(
                    f"node {replica.id} was sent {sum(sizes):,.0f} bytes in {self.seconds:.1f} s, but needed only {needed:,}"
                )


def check_burst(cluster: Cluster, dice: random.Random, replicas: Sequence[SimReplica]) -> Counter[str]:
    """Proposes many bytes at once at one node of a calm cluster, while all nodes read. Returns what it has checked."""
    total, callers = dice.choice([200_000, 400_000]), dice.choice([1, 4, 40])
    writer, ballots = dice.choice(replicas), cluster.world.ballots
    # The values may cross two links, one after the other. Their windows need some round trips to open.
    within = (
        2 * OVERHEAD_FACTOR * total / min(link.rate for link in cluster.links.values()) + round_trips(cluster, 12) + 0.2
    )
    meter, leader = Meter(cluster), writer.status().leader_id  # a hand-over may have begun already
    writes = Loop(writer, size=total // callers, callers=callers)
    reads = [Loop(replica, seconds=within / 2, pause=within / 8) for replica in replicas]
    cluster.run(within)
    late = [loop for loop in (writes, *reads) if loop.busy]
    prompt = [Loop(replica) for replica in replicas]
    for loop in late + prompt:
        loop.finish()
    meter.check_elections()
    if cluster.world.ballots != ballots or writer.status().leader_id != leader:
        return Counter(["bursts with a hand-over"])  # the new leader sends the open values again
    meter.check_bytes(total)
    if late or max(loop.slowest() for loop in prompt) > round_trips(cluster, 3) + 0.01:
        raise Violation(
            f"a burst of {total:,} bytes at node {writer.id} has held up calls for {meter.seconds:.2f} s, but the links "
            f"need at most {within:.2f} s"
        )
    return Counter(["bursts checked"])
