"""Draws the moves of a guided search. It wants what random faults seldom give: rival leaders that stay alive.

A run is a row of *episodes*. In each, something happens to one node, and then some nodes talk. These are mostly a bare majority, so the
others know nothing of it. The talk is often cut after a few frames or instances, and mostly loses the frames that would depose a leader.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from random import Random
from typing import Any, Final, TypeVar

from proof._bare_cluster import FRAMES, BareCluster, Node
from proof.schedules import Move, Schedule, play

__all__ = ["Adversary", "draw_cluster"]

T = TypeVar("T")

#: All frames but those that confirm a read.
ALL_BUT_READS: Final = "accept,learn,learned,prepare"


def _text(ids: Iterable[int | str]) -> str:
    return "".join(sorted(map(str, ids)))


def draw_cluster(dice: Random) -> Move:
    """Draws the first line of a schedule. Alpha is small, so that several changes fit into a short run."""
    nodes = dice.choice([3, 4, 4, 5, 5, 6])
    voters = min(nodes, dice.choice([1, 2, 3, 3, 3, 3, 4, 5, 5]))
    options: dict[str, Any] = {"nodes": nodes, "voters": _text(range(1, voters + 1))}
    options |= {"alpha": dice.choice([1, 2, 2, 3, 4]), "window": dice.choice([1, 2, 8])}
    options |= {name: True for name in ("named", "far", "small_queue") if dice.random() < 0.25}
    if dice.random() < 0.5:
        options["slow_clocks"] = _text(dice.sample(range(1, nodes + 1), nodes // 2))
    return Move("cluster", (), options)


class Adversary:
    """Plays a schedule, and then extends it."""

    def __init__(self, schedule: Schedule, dice: Random) -> None:
        self.schedule = list(schedule)
        self.cluster: BareCluster = play(schedule)
        self._dice = dice
        self._nodes = self.cluster.nodes
        self._shield = dice.choice([0, 0.9, 1, 1])
        # Each run uses only some kinds of episodes, so it goes deep in those. See Groce et al., "Swarm Testing", 2012.
        always = {self._elect: 2, self._work: 4, self._fetch: 2, self._write: 2}
        themes = (
            {self._change: 4}, {self._change: 4, self._forward_again: 2}, {self._read: 3}, {self._repeat: 3}, {self._lease: 2},
            {self._crash: 2, self._stall: 1}, {self._wipe: 0.5, self._join: 2}, {self._checkpoint: 2, self._crash: 1},
            {self._tell: 1}, {self._hand_over: 2}, {self._request: 3, self._commit: 3}, {self._tick: 2}, {self._rest: 1},
            {self._elect: 4}, {self._forward_again: 2, self._resign: 1, self._write: 4},
        )  # fmt: skip
        weights: dict[Callable[[], None], float] = dict(always)
        for theme in dice.sample(themes, dice.randint(1, 4)):
            weights |= theme
        self._episodes, self._weights = list(weights), list(weights.values())

    def episode(self) -> None:
        """Plays one more episode."""
        episode = self._dice.choices(self._episodes, self._weights)[0]
        if not self._leaders() and self._chance(0.6):
            episode = self._elect
        episode()
        if self._chance(0.6):
            self._move("drop")
        self._ask_lagging_leaders()

    # -- dice

    def _chance(self, share: float) -> bool:
        return self._dice.random() < share

    def _any(self, choices: Iterable[T], otherwise: T) -> T:
        listed = list(choices)
        return self._dice.choice(listed) if listed else otherwise

    def _node(self) -> Node:
        return self._dice.choice(self._nodes)

    def _leaders(self) -> list[Node]:
        return [node for node in self._nodes if node.leads]

    def _leader(self) -> Node:
        return self._any(self._leaders(), self._node())

    def _leader_of(self, node: Node) -> Node:
        return self._nodes[node.leader - 1] if node.leader else self._leader()

    def _ahead(self) -> Node:
        """Returns a node that probably knows more than others."""
        return max(self._dice.sample(self._nodes, 3), key=lambda node: node.chosen)

    def _majority(self, node: Node, voters: str) -> set[str]:
        """Returns a bare majority of some voters. It prefers those that would not refuse the node."""

        def rank(digit: str) -> tuple[bool, bool, float]:
            other = self._nodes[int(digit) - 1]
            refuses = other.leads or other.promised > node.ballot or not node.knows(other)
            return other is not node, refuses and self._chance(0.9), self._dice.random()

        return set(sorted(voters, key=rank)[: len(voters) // 2 + 1])

    def _hearers(self, node: Node) -> set[str]:
        """Returns the nodes that hear what a node does next."""
        share = self._dice.random()
        if share < 0.08:
            return set(_text(each.id for each in self._nodes))
        if share < 0.16:
            return {str(self._node().id)}
        hearers = self._majority(node, node.voters)
        if share < 0.35:
            hearers |= self._majority(node, node.newest_voters)
        return hearers

    # -- moves

    def _move(self, name: str, *arguments: int | str, **options: int | str) -> None:
        given = {option: value for option, value in options.items() if value}
        self.schedule.append(Move(name, arguments, given))
        getattr(self.cluster, name)(*arguments, **given)

    def _talk(self, node: Node, hearers: set[str], *, cut: float = 0.6, lose: str = "") -> None:
        dice = self._dice
        is_cut, by_frames = self._chance(cut), self._chance(0.45)
        self._move(
            "talk",
            str(node.id) + _text(hearers - {str(node.id)}),
            frames=dice.randint(1, dice.choice([3, 8, 20])) if is_cut and by_frames else 0,
            instances=dice.randint(1, dice.choice([1, 3, 5])) if is_cut and not by_frames else 0,
            lose=lose or (dice.choice(list(FRAMES)) if self._chance(cut / 3) else ""),
            shield=self._chance(self._shield),
            portion=dice.randint(1, 3) if self._chance(cut / 4) else 0,
        )

    def _ask_lagging_leaders(self) -> None:
        """A leader that lacks a chosen value must confirm no read. So each such leader is asked for one."""
        for node in self._leaders():
            if node.chosen < self.cluster.chosen and self._chance(0.7 if node.established else 0.2):
                self._move("read", node.id)
                hearers = self._majority(node, node.voters) | self._majority(node, node.newest_voters)
                self._talk(node, hearers, cut=0, lose=ALL_BUT_READS)

    # -- episodes of leaders

    def _elect(self) -> None:
        node = self._any((each for each in self._nodes if each.votes and not each.leads), self._node())
        if self._chance(0.1):
            node = self._node()
        hearers = self._hearers(node)
        for other in self._nodes if self._chance(0.8) else ():
            if (other is node or str(other.id) in hearers) and self.cluster.is_bound(other):
                self._move("outwait", other.id)
        self._move("stand", node.id)
        self._talk(node, hearers)

    def _work(self) -> None:
        """A leader or a candidate repeats what is open."""
        node = self._any((each for each in self._nodes if each.leads or each.stands), self._node())
        hearers = self._hearers(node)
        for digit in sorted(hearers) if self._chance(0.7) else ():
            if self._nodes[int(digit) - 1].chosen < node.chosen:
                self._move("fetch", int(digit), node.id)
        self._move("connect", node.id, _text(hearers) or str(node.id))
        if node.extending or node.stands:
            self._talk(node, hearers, cut=0)
            self._move("wait", 110)
            self._move("tick", node.id)
        self._talk(node, hearers)

    def _hand_over(self) -> None:
        node, to = self._leader(), self._node()
        hearers = self._hearers(node) | {str(to.id)}
        self._move("connect", node.id, str(to.id))
        self._talk(node, hearers, cut=0)
        self._move("transfer", node.id, to.id)
        self._talk(node, hearers)

    def _resign(self) -> None:
        node = self._leader()
        self._move("resign", node.id)
        self._talk(node, self._hearers(node))

    def _lease(self) -> None:
        node = self._leader()
        hearers = self._hearers(node)
        if not node.has_leases or self._chance(0.2):
            self._move("lease", node.id, self._dice.choice([0, 200, 500, 500, 2000]))
            self._talk(node, hearers, cut=0.2)
        self._move("connect", node.id, _text(hearers) or str(node.id))
        if self._chance(0.3):  # the grants are slow
            self._move("talk", str(node.id) + _text(hearers), frames=len(hearers - {str(node.id)}))
            self._move("wait", 100)
        self._talk(node, hearers, cut=0.2)

    def _tick(self) -> None:
        node = self._leader() if self._chance(0.5) else self._node()
        self._move("wait", self._dice.choice([1, 60, 150, 350, 700]))
        self._move("tick", node.id)
        self._talk(node, self._hearers(node))

    def _rest(self) -> None:
        """A leader is idle for so long that a named group falls asleep."""
        node = self._leader()
        hearers = self._hearers(node)
        for _ in range(4):
            self._move("wait", 200)
            self._move("tick", node.id)
            self._talk(node, hearers, cut=0)

    # -- episodes of callers

    def _caller(self) -> Node:
        """Returns a leader, or a node that follows one."""
        if self._chance(0.4):
            return self._leader()
        node, leader = self._node(), self._leader()
        if node.leader != leader.id and self._chance(0.7):
            self._move("connect", leader.id, str(node.id))
            self._talk(leader, {str(node.id)}, cut=0)
        return node

    def _call(self, move: str, node: Node, **options: int) -> None:
        """After a call, its node talks to its leader. Often it does not hear the rest."""
        self._move(move, node.id, **options)
        leader = self._leader_of(node)
        if leader is not node and self._chance(0.5):
            self._move("talk", f"{node.id}{leader.id}", frames=self._dice.randint(1, 2))
            self._talk(leader, self._hearers(leader) - {str(node.id)})
        elif self._chance(0.85):
            self._talk(leader, self._hearers(leader) | {str(node.id)})

    def _propose(self, move: str) -> None:
        node, expires = self._caller(), self._chance(0.15)
        self._call(move, node, timeout_ms=20 * expires)
        if expires:
            self._move("wait", 30)
            self._move("tick", node.id)

    def _write(self) -> None:
        self._propose("write")

    def _request(self) -> None:
        self._propose("request")

    def _commit(self) -> None:
        node = self._any((each for each in self._nodes if each.requests), self._leader())
        self._move("commit", node.id, skip=self._chance(0.2))
        self._talk(node, self._hearers(node))

    def _read(self) -> None:
        self._call("read", self._caller())

    def _forward_again(self) -> None:
        node = self._any((each for each in self._nodes if each.forwarded_to), self._node())
        leader = self._leader_of(node)
        self._move("connect", node.id, str(leader.id))
        self._talk(leader, self._hearers(leader) | {str(node.id)})

    # -- episodes of members

    def _change(self) -> None:
        node, dice = self._leader(), self._dice
        everybody = _text(each.id for each in self._nodes)
        voters, others = set(node.newest_voters), sorted(set(everybody) - set(node.newest_voters))
        share = dice.random()
        if share < 0.1:
            voters = set(dice.sample(everybody, dice.randint(1, len(everybody))))
        if 0.1 <= share < 0.75 and others:
            voters.add(dice.choice(others))
        if 0.35 <= share < 0.95 and len(voters) > 1:
            voters.discard(dice.choice(sorted(voters)))
        # Most other members stay. Some leave, and some that have left come back.
        staying = [each for each in everybody if each not in voters and self._chance(0.7 if each in node.members else 0.5)]
        learners = {each for each in staying if self._chance(0.1)}
        self._move("change", node.id, _text(voters), observers=_text(set(staying) - learners), learners=_text(learners))
        if self._chance(0.3):
            self._move("write", node.id)
        self._talk(node, self._hearers(node))

    def _wipe(self) -> None:
        node = self._node()
        self._move("wipe", node.id)
        if self._chance(0.5):
            self._move("fetch", node.id, self._ahead().id)

    def _join(self) -> None:
        leader = self._leader()
        node = self._any((each for each in self._nodes if not leader.knows(each)), self._node())
        if self._chance(0.3):
            self._move("wait", 610)  # the old incarnation must have been silent
            self._move("join", node.id, leader.id)
        else:
            observers = set(leader.members) - set(leader.newest_voters)
            self._move("change", leader.id, leader.newest_voters, observers=_text(observers))
        self._talk(leader, self._hearers(leader))

    def _tell(self) -> None:
        self._move("tell", self._node().id, self._ahead().id)

    # -- episodes of the network and the disks

    def _fetch(self) -> None:
        node = self._any((each for each in self._nodes if each.chosen < self.cluster.chosen), self._node())
        source = self._any((each for each in self._nodes if each.chosen > node.chosen), node)
        if str(source.id) not in node.members:
            self._move("tell", node.id, source.id)
        self._move("fetch", node.id, source.id, instances=self._dice.choice([0, 0, 1, 2, 3, 5]))
        if node.leads or node.stands:
            self._talk(node, self._hearers(node))

    def _repeat(self) -> None:
        node = self._node()
        for _ in range(self._dice.randint(1, 3)):
            self._move("repeat", node.id, self._dice.choice(list(FRAMES)), age=self._dice.choice([0, 0, 1, 2, 3, 7]))
        self._talk(node, self._hearers(node))

    def _stall(self) -> None:
        node = self._any((each for each in self._nodes if each.slow and self._chance(0.7)), self._node())
        if node.slow:
            self._move("sync", node.id, records=self._dice.choice([0, 1, 2]))
        else:
            self._move("stall", node.id)
        self._talk(node, self._hearers(node))

    def _crash(self) -> None:
        node = self._node()
        if self._chance(0.3):
            self._move("seal", node.id)
        self._move("crash", node.id, keep=self._dice.randint(0, node.unsynced_records))

    def _checkpoint(self) -> None:
        source = self._ahead()
        if not source.checkpoint or self._chance(0.7):
            self._move("checkpoint", source.id, hold=self._dice.choice([0, 0, 1, 3]))
        if self._chance(0.6):
            self._move("install", self._node().id, source.id)
