"""Faults that hit the state on disk. The workloads ``files`` and ``sql`` add them to the faults of their schedule.

A node may set its state aside only if such a fault has hit it, because a needless repair would hide a bug. The one exception is
a state with a value that the log has lost in a crash.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path

from paxos.group.system.folders import SET_ASIDE
from paxos.group.system.marked_machines import MOST_REPAIRS, NEVER_COMPARED
from paxos.testing.cluster import SimReplica, Violation
from paxos.testing.faults import GROUPS
from paxos.testing.simcluster import SimCluster
from paxos.testing.simfolders import Image, image_of, put_image

__all__ = ["StateFaults"]


class StateFaults:
    """Cuts the power of nodes, corrupts their states, and puts other states into their folders.

    The log and the checkpoints of a node can always replace its state. So these faults may hit all nodes. ``corrupt`` changes the
    state in a folder, in a way that its state machine finds. Each of ``harmless`` hits a folder, but is not corruption.
    """

    def __init__(
        self,
        sim: SimCluster,
        hits: Counter[str],
        corrupt: Callable[[Path, random.Random], object],
        *harmless: Callable[[Path, random.Random], object],
    ) -> None:
        self._harmless = harmless
        self._sim = sim
        self._hits = hits
        self._spoil = corrupt
        self._dice = random.Random(f"state faults {sim.seed}")
        #: Earlier states of any node, each with its place in the data directory.
        self.seen: list[tuple[Path, Image]] = []
        self._hit: set[Path] = set()  # the folders of the state machines of all groups whose state a fault has changed
        self._corruptions: Counter[tuple[Path, int]] = Counter()  # by the folder and the life of the process

    async def run(self, foreign: Sequence[tuple[Path, Image]] = ()) -> None:
        """Works until the other faults end. ``foreign`` has states of another cluster."""
        sim, dice = self._sim, self._dice
        self.seen += foreign
        all_faults = self._lose_power, self._lose_power_everywhere, self._corrupt, self._exchange
        faults = [fault for fault in all_faults if dice.random() < 0.6]
        if self._harmless and dice.random() < 0.5:
            faults.append(self._hinder)
        gap = dice.choice([0.3, 1])
        while faults and sim.now + (pause := dice.expovariate(1 / gap)) < sim.seconds:
            await asyncio.sleep(pause)
            states = [(replica, state) for replica in sim.cluster.replicas for state in replica.folder.in_use]
            if states:
                replica, state = dice.choice(states)
                self.seen.append((state.relative_to(replica.folder.path), image_of(state)))
                dice.choice(faults)(*dice.choice(states))
        self._hits["states set back"] += sum(replica.folder.set_back for replica in sim.cluster.replicas)

    def check(self) -> None:
        """Checks that no node has set a sound state aside. Its repair would hide the bug from all other checks."""
        if any(self._sim.faults.hits[kind] for kind in GROUPS["rot"]):
            return  # a state goes with its log
        for replica in self._sim.cluster.replicas:
            for why in sorted(replica.folder.path.glob(f"{SET_ASIDE}/*/why.txt")):
                place, _, reason = why.read_text().strip().partition(": ")
                # A crash may take a value from the log that the node has applied before its write was durable.
                if (replica.folder.path / place).parent not in self._hit and not reason.startswith(NEVER_COMPARED):
                    raise Violation(f"node {replica.id} has set {place} aside, although no fault has hit it: {reason}")

    def _lose_power(self, replica: SimReplica, state: Path) -> None:
        self._sim.cluster.crash(replica, power=True)

    def _lose_power_everywhere(self, replica: SimReplica, state: Path) -> None:
        for each in self._sim.cluster.replicas:
            if each.up:
                self._lose_power(each, state)

    def _hinder(self, replica: SimReplica, state: Path) -> None:
        self._dice.choice(self._harmless)(state, self._dice)

    def _corrupt(self, replica: SimReplica, state: Path) -> None:
        """Corrupts a state while its node runs."""
        self._corruptions[key := (state, self._sim.cluster.world.run_number(replica.index))] += 1
        if self._corruptions[key] < MOST_REPAIRS:  # the process may have begun with a corrupt state
            self._hit.add(state.parent)
            self._spoil(state, self._dice)
            self._hits["states corrupted"] += 1

    def _exchange(self, replica: SimReplica, state: Path) -> None:
        """Ends a node, and gives it no state, or that of another time, node, group or cluster."""
        self._sim.cluster.crash(replica)
        of_group = [each for each in self.seen if replica.folder.path / each[0] == state]
        nothing: list[tuple[Path, Image]] = [(Path(), {})]
        place, image = self._dice.choice(self._dice.choice([of_group or self.seen, self.seen, nothing]))
        put_image(state, image)
        self._hit.add(state.parent)
        replica.folder.replace(image_of(replica.folder.path))
        origin = "no" if not image else "the same" if replica.folder.path / place == state else "another"
        self._hits[f"states of {origin} group put in"] += 1
