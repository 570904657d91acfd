"""Faults that wait for a change of the members. Faults at random times almost never meet one, because it takes only milliseconds.

Each scene aims at some of the states in ``model_checking._rare_states``. Half of the runs with spare nodes have these scenes.
"""

import random
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from paxos.group.members.member_table import MembershipTable
from paxos.testing.cluster import MS, SimReplica
from paxos.testing.faults import NETWORK, Faults

__all__ = ["Rivals"]

#: Types of frames.
ACCEPT: Final = 22
ACCEPTED: Final = 23
POLL_NS: Final = MS // 10
MOST_POLLS: Final = 2000

#: A scene yields the ns that it waits.
Scene = Iterator[int]


class Rivals:
    """Plays at most one scene at a time. ``change`` asks a leader for a random change of the members."""

    def __init__(self, seed: int, faults: Faults, change: Callable[[SimReplica], None]) -> None:
        self._dice = random.Random(f"rivals {seed}")
        self.active = self._dice.random() < 0.5
        self._faults = faults
        self._cluster = faults.cluster
        self._change = change
        self._playing = False

    def change(self, leader: SimReplica) -> None:
        """Asks for a change, sometimes within a scene."""
        if not self.active or self._playing or not self._faults.log:  # a run without faults stays so
            self._change(leader)
            return
        self._playing = True
        self._faults.hits["rivals"] += 1
        scenes = [self._at_the_last_moment, self._at_the_last_moment, self._straggler, self._duel]
        if self._others(leader)[1]:
            scenes += [self._behind_its_back, self._deaf_caller] * 3
        self._play(self._dice.choice(scenes)(leader))

    def _play(self, scene: Scene) -> None:
        if self._faults.over:
            return
        world = self._cluster.world
        if (wait := next(scene, None)) is not None:
            world.call_at(world.now + wait, lambda: self._play(scene))
            return
        self._playing = False
        world.heal()
        world.picky({})
        world.network(**NETWORK)

    def _others(self, leader: SimReplica) -> tuple[list[SimReplica], list[SimReplica]]:
        """Returns the other voters, and the members without a vote."""
        assert leader.handle is not None
        table = MembershipTable.decode(leader.handle.group(0).membership())
        others = [each for each in self._cluster.replicas if each is not leader and table.find(each.id) is not None]
        voters = [each for each in others if each.id in table.voters]
        return voters, [each for each in others if each not in voters]

    def _stand(self, replicas: Sequence[SimReplica]) -> None:
        if running := [replica for replica in replicas if replica.up]:
            self._cluster.world.stand(self._dice.choice(running).index, 0)

    # -- the scenes

    def _behind_its_back(self, leader: SimReplica) -> Scene:
        """A rival takes over and changes the members. The old leader hears of it only from nodes without a vote."""
        voters, rest = self._others(leader)
        self._cluster.cut([leader], voters + rest)
        self._stand(voters)
        yield 10 * MS
        for rival in voters:
            if rival.up and rival.status().role == "leader":
                self._change(rival)
        yield self._dice.randint(3, 20) * MS
        self._cluster.world.heal()
        self._cluster.cut([leader], voters)
        self._cluster.cut(rest, voters)
        yield 150 * MS

    def _at_the_last_moment(self, leader: SimReplica) -> Scene:
        """The old voters elect a rival just as the change comes into force. They do not know that yet."""
        voters, _ = self._others(leader)
        began, window = leader.status().chosen, self._dice.choice([1, 2, 8])
        self._change(leader)
        for _ in range(MOST_POLLS):
            yield POLL_NS
            if leader.handle is None:
                return
            in_force = MembershipTable.decode(leader.handle.group(0).membership()).in_force
            if began < in_force <= leader.status().chosen + window:  # the last Accept for the old voters may have left
                break
        self._cluster.cut([leader], voters, both=False)
        yield self._dice.randint(5, 30) * MS
        self._stand(voters)
        yield 50 * MS

    def _straggler(self, leader: SimReplica) -> Scene:
        """A voter misses one change, and stands during the next one."""
        voters, _ = self._others(leader)
        late = voters[-1:]
        self._cluster.cut(late, self._cluster.replicas)
        for wait in 100 * MS, self._dice.randint(1, 10) * MS:
            self._change(leader)
            yield wait
        self._cluster.world.heal()
        self._stand(late)
        yield 20 * MS

    def _deaf_caller(self, leader: SimReplica) -> Scene:
        """The nodes without a vote hear nothing, so they forward their values again. Meanwhile one may get a vote."""
        voters, rest = self._others(leader)
        self._cluster.cut([leader, *voters], rest, both=False)
        for _ in range(6):
            yield 150 * MS
            self._change(leader)

    def _duel(self, leader: SimReplica) -> Scene:
        """The voters depose each other every few milliseconds. Most votes are lost, late or doubled."""
        voters, _ = self._others(leader)
        self._change(leader)
        self._cluster.world.picky({ACCEPT: 0.5, ACCEPTED: 0.3})
        self._cluster.world.network(duplicate=0.3, late=(0.2, 20 * MS))
        for _ in range(12):
            yield self._dice.randint(1, 5) * MS
            self._stand([leader, *voters])
