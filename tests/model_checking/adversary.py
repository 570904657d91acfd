"""Draws the moves of a guided search. It wants what random faults seldom give: rival leaders that stay alive.

A run is a row of *episodes*. In each, something happens to one node, and then some nodes talk. These are mostly a bare majority,
so the others know nothing of it. The talk is often cut after a few frames or instances. It mostly loses the frames that would
depose a leader.

Each round of the search has a *subject*, such as changes or leases. Two incarnations of one node can run at once: the old one
keeps its memory, its disk and its lease, and votes until it learns of the new one. Each run has an *endgame*, in which old
frames arrive again, open calls complete, and a lagging leader fetches single instances and is asked for reads.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from random import Random
from typing import Any, Final, NamedTuple

from model_checking._bare_cluster import FRAMES, BareCluster, Node
from model_checking.schedules import Move, Schedule, play

__all__ = ["Adversary", "Plot", "Tactics", "draw_tactics"]


#: A leader with a read loses these frames, because they would tell it what it has missed.
NEWS: Final = "accept,accepted,learn,learned,prepare"
#: The old frames that could mislead a leader, a candidate, and a follower.
FOR_LEADERS: Final = "accepted", "reply", "forward", "question", "report", "promise", "ask_share"
FOR_CANDIDATES: Final = "report", "promise"
FOR_FOLLOWERS: Final = "prepare", "accept", "heartbeat", "index", "refusal", "transfer", "forward", "share"

#: In an endgame, a leader that lags learns at most so many instances.
SLOW_INSTANCES: Final = 8
#: An episode makes at most so many calls of one kind in a row. They fill the largest window and the queue behind it.
MOST_CALLS: Final = 8

#: The episodes, with their weights. Each is a method of Adversary.
ALWAYS: Final[dict[str, float]] = {"elect": 2, "work": 4, "fetch": 2, "write": 1}
EXTRAS: Final[dict[str, float]] = {
    "change": 3, "tell": 1, "wipe": 1, "checkpoint": 1, "crash": 1, "stall": 1, "repeat": 2, "tick": 1, "rest": 0.5,
    "resign": 1, "hand_over": 1, "lease": 1, "read": 1, "request": 3, "forward_again": 1, "leave_and_return": 1,
    "rotate": 3, "split": 2, "elect_straggler": 1, "overrule": 2, "flood": 2, "call_again": 2, "replace": 2, "swap": 1,
    "tie": 2, "pause": 1,
}  # fmt: skip
#: For each subject: the episodes of all its rounds, and those of every other one.
SUBJECTS: Final[dict[str, tuple[dict[str, float], tuple[str, ...]]]] = {
    "elections": ({"elect": 5, "write": 3, "repeat": 2}, ("rotate", "crash", "stall", "checkpoint", "overrule")),
    "changes": ({"change": 4, "elect": 3, "fetch": 3}, ("rotate", "elect_straggler", "wipe", "tell")),
    "rivals": ({"split": 3, "rotate": 6, "change": 1, "work": 1}, ("elect_straggler",)),
    "calls": ({"write": 3, "forward_again": 3}, ("change", "leave_and_return", "request", "resign", "repeat", "crash")),
    "reads": ({"read": 3}, ("change", "repeat", "crash", "wipe", "tie")),
    "idleness": ({"rest": 4}, ("change", "wipe", "read", "lease", "repeat")),
    "leases": ({"lease": 3}, ("change", "hand_over", "crash", "tick", "wipe")),
    "shares": (
        {"share": 6, "mislead_holder": 2},
        ("lease", "change", "split", "hand_over", "crash", "stall", "wipe", "checkpoint", "pause", "overrule", "rest"),
    ),
    "lost votes": ({"overrule": 4, "elect": 3, "write": 2}, ("crash", "checkpoint", "change", "repeat")),
    "restarts": ({"call_again": 4, "flood": 2, "write": 2}, ("read", "request", "resign", "repeat", "forward_again")),
    "incarnations": ({"replace": 3, "elect": 3, "swap": 1, "lease": 1}, ("read", "request", "stall", "change")),
}
#: The faults of these subjects need the longest ways, so they get twice as many rounds.
DEEP_SUBJECTS: Final = "rivals", "calls", "incarnations", "shares"
#: The numbers of nodes and of first voters that a cluster is drawn from.
USUAL_SIZES: Final = (3, 3, 4, 5, 5, 6), (1, 2, 3, 3, 4, 5, 5)
SIZES: Final[dict[str, tuple[Sequence[int], Sequence[int]]]] = {
    "changes": ((3, 4, 5, 5, 6, 6), (1, 1, 2, 3, 3, 5)),
    "rivals": ((3, 4, 5, 5, 6, 6), (1, 1, 2, 3, 3, 5)),
    "lost votes": ((3, 5, 5, 5, 6), (3, 5, 5, 5)),  # among five, a majority can miss a leader and one of its followers
    "shares": ((3, 3, 4, 5, 5), (3, 3, 3, 4, 5)),  # a majority must be able to do without a holder
    "incarnations": ((3, 3, 3, 4, 5), (3, 3, 3, 4, 5)),  # in a small cluster, a majority depends on the one node
}


def _text(ids: Iterable[int | str]) -> str:
    return "".join(sorted(map(str, ids)))


def _misleading(node: Node) -> Sequence[str]:
    return FOR_LEADERS if node.leads else FOR_CANDIDATES if node.stands else FOR_FOLLOWERS


@dataclass(frozen=True)
class Tactics:
    """What the runs of one round have in common.

    Each round uses only some kinds of episodes and faults, so it goes deep in those. See Groce et al., "Swarm Testing", 2012.
    """

    subject: str
    cluster: Move
    weights: dict[str, float]
    """Of the episodes."""
    story: Sequence[str]
    """The sets of voters that the changes go through. Empty: any."""
    shield: float
    """The share of the talks that lose all frames which would depose a leader. The next six fields are shares, too."""
    cut: float
    """Talks that end early."""
    minority: float
    """Talks in which a leader reaches one voter too few."""
    catching_up: float
    """Talks before which the hearers fetch what they lack."""
    gaps: float
    """Talks that lose one frame, or one type of frames."""
    twice: float
    """Talks in which each frame arrives twice."""
    backwards: float
    """Talks in which the newest frame arrives first."""
    lost: str
    """The types of frames that most talks lose."""
    spare_rounds: int
    """Some candidates skip so many rounds. That leaves room for rivals with lower ballots."""


class Plot(NamedTuple):
    """Narrows a search to one subject. With ``voters``, it has three nodes that go through these sets of voters."""

    subject: str
    voters: Sequence[str] = ()


def draw_tactics(dice: Random, plot: Plot | None = None) -> Tactics:
    subject, story = plot or (dice.choice([*SUBJECTS, *DEEP_SUBJECTS]), ())
    extras = {name: weight for name, weight in EXTRAS.items() if dice.random() < 0.15}
    usual, frequent = SUBJECTS[subject]
    weights = ALWAYS | extras | {name: EXTRAS[name] for name in frequent if dice.random() < 0.5} | usual
    weights |= {"change": 4} if story else {}
    return Tactics(
        subject,
        _draw_cluster(dice, story, subject),
        {name: weight * dice.choice([0.3, 1, 1, 2]) for name, weight in weights.items()},
        story,
        shield=dice.choice([0.5, 0.9, 1, 1]),
        cut=dice.choice([0.3, 0.6, 0.6]),
        minority=dice.choice([0.05, 0.05, 0.4]),
        catching_up=dice.choice([0.3, 0.7]),
        gaps=dice.choice([0, 0.1, 0.4]),
        twice=dice.choice([0, 0, 0.1, 0.6]),
        backwards=dice.choice([0, 0.1, 0.1, 0.6]),
        lost=dice.choice(["", "learn", "heartbeat,learn", dice.choice(["heartbeat", "learned", "refusal", "reject"])]),
        spare_rounds=dice.choice([5] * 9 + [2**32 - 2]),
    )


def _draw_cluster(dice: Random, story: Sequence[str], subject: str) -> Move:
    """Draws the first line of a schedule. Alpha is small, so that several changes fit into a short run."""
    node_counts, voter_counts = SIZES.get(subject, USUAL_SIZES)
    nodes = 3 if story else dice.choice(node_counts)
    voters = min(nodes, dice.choice(voter_counts))
    options: dict[str, Any] = {"nodes": nodes, "voters": story[0] if story else _text(range(1, voters + 1))}
    options |= {"alpha": dice.choice([1, 2, 2, 3, 4, 6, 6]), "window": dice.choice([1, 2, 8, 8])}
    options |= {name: True for name in ("named", "far", "small_queue") if dice.random() < 0.25}
    options |= {"named": True} if subject == "idleness" else {}  # the first group never sleeps
    options |= {"small_queue": True} if subject == "restarts" and dice.random() < 0.7 else {}
    if dice.random() < 0.5:
        options["slow_clocks"] = _text(dice.sample(range(1, nodes + 1), nodes // 2))
    return Move("cluster", (), options)


class Adversary:
    """Plays a schedule, and then extends it."""

    def __init__(self, schedule: Schedule, tactics: Tactics, dice: Random) -> None:
        self.schedule = list(schedule)
        self.cluster: BareCluster = play(schedule)
        self._tactics = tactics
        self._dice = dice
        self._nodes = self.cluster.nodes
        self._episodes: list[Callable[[], None]] = [getattr(self, f"_{name}") for name in tactics.weights]
        self._weights = list(tactics.weights.values())

    def episode(self) -> None:
        """Plays one more episode."""
        episode = self._dice.choices(self._episodes, self._weights)[0]
        lacks_leases = "lease" in self._tactics.weights and not any(node.has_leases for node in self._nodes)
        # A leader that still asks the new voters does not hinder their election.
        if all(node.extending or self.cluster.is_deposed(node) for node in self._leaders()) and self._chance(0.6):
            episode = self._elect
        elif lacks_leases and self._chance(0.5):  # leases matter only for what follows them, so they come early
            episode = self._lease
        elif "share" in self._tactics.weights and not self._holders() and self._chance(0.5):
            episode = self._share
        episode()
        if self._chance(0.6):
            self._move("drop")
        self._ask_lagging_leaders()

    def endgame(self) -> None:
        """Tries to turn a hidden fault into a violation. The moves are no beginning for other runs, so they may be many."""
        if self._holders() and self._chance(0.9):
            self._bypass(self._dice.choice(self._holders()))
        if self._chance(0.15):
            self._restore_from_disks()
            return
        for node in self._nodes:
            if node.leads or node.stands or node.forwarded_to or node.reading:
                self._repeat_all(node)
        if self.cluster.absent:
            self._ask_both_incarnations()
        for node in self._leaders():
            if self.cluster.holds_lease(node) and self._chance(0.3):
                self._revive_candidates()
            if self.cluster.holds_lease(node):
                self._outvote(node)
            self._advance_slowly(node)
        leader = self._leader()
        for node in self._nodes:
            if node.forwarded_to:
                self._catch_up(node, leader)
                self._move("connect", node.id, str(leader.id))
        for _ in range(2):
            self._talk_calmly(leader, set(leader.members))
            self._move("propose_write_set", leader.id)

    def _repeat_all(self, node: Node) -> None:
        """All old frames that could mislead a node arrive again."""
        for frame in _misleading(node):
            self._move("repeat", node.id, frame)

    def _ask_both_incarnations(self) -> None:
        """The two incarnations of a node have made different promises. So each leader that lags hears from both."""
        for _ in range(2):
            informed = max(self._nodes, key=lambda node: node.chosen)
            for node in list(self.cluster.absent):
                self._move("swap", node.id)
                if not node.leads and self._chance(0.7):
                    self._catch_up(node, informed)
            for node in self._leaders():
                if node.chosen < self.cluster.chosen:
                    self._ask_for_read(node)

    def _restore_from_disks(self) -> None:
        """The nodes that lag install a checkpoint, and all restart. The checks then show what either step has lost."""
        source = self._ahead()
        self._move("checkpoint", source.id)
        for node in self._nodes:
            if node.chosen < source.chosen:
                self._move("install", node.id, source.id)
        # The holder of a lease comes last, because its lease must outlast the restarts of the others.
        for node in sorted(self._nodes, key=self.cluster.holds_lease):
            self._move("crash", node.id)

    def _revive_candidates(self) -> None:
        """Old requests to take over arrive, and each candidate asks again. No such request may end a lease of today."""
        for node in self._nodes:
            self._move("repeat", node.id, "transfer")
            if node.stands:
                others = {str(each.id) for each in self._nodes if not each.leads}
                for digit in sorted(others):
                    self._move("repeat", int(digit), "prepare")
                self._move("talk", str(node.id) + _text(others - {str(node.id)}))

    def _outvote(self, holder: Node) -> None:
        """The voters whose grants end first elect a rival of a lease holder, as early as they can."""
        voters = [self._nodes[int(digit) - 1] for digit in holder.newest_voters]
        others = sorted((node for node in voters if node is not holder), key=lambda node: node.bound_until)
        if hearers := others[: len(voters) // 2 + 1]:
            for node in hearers:
                self._move("outwait", node.id)
                self._catch_up(node, holder)
            self._move("stand", hearers[0].id, above=max(node.promised[0] for node in hearers))
            self._talk_calmly(hearers[0], {str(node.id) for node in hearers})

    def _bypass(self, holder: Node) -> None:
        """The others try to choose values without a holder, at once and at the last moment of its share."""
        first = self._leader_of(holder)
        others = set(first.members) - {str(holder.id)} or {str(first.id)}
        self._move("repeat", first.id, "ask_share", age=self._dice.randint(0, 4))
        leader = self._change_leader(first, others)
        self._talk_calmly(leader, others)
        for node in self._nodes:
            if node.paused:
                self._move("resume", node.id)
        self._move("wait", 1)  # a new leader counts from its next reading of the clock
        for _ in range(2):
            self._move("write", leader.id)
            for _ in range(1 + leader.extending):
                self._work_calmly(leader, others)
            self._move("near_end", holder.id)
            self._work_calmly(leader, others)
        self._move(
            "wait", 2010 if leader.awaits_holders else 60
        )  # now the share has ended, and nothing may bring it back
        self._work_calmly(leader, others)
        if self._chance(0.5):
            self._move("lease", leader.id, 2000, shared=True)
            self._work_calmly(leader, others)
            self._catch_up(holder, leader)
            self._move("write", leader.id)
            self._work_calmly(leader, others)
        elif first is not leader:
            self._move("connect", first.id, str(holder.id))
            for _ in range(2):
                self._move("talk", f"{first.id}{holder.id}", lose=NEWS, shield=True)
                self._move("wait", 1)

    def _change_leader(self, leader: Node, voters: set[str]) -> Node:
        """Lets some voters get another ballot, in one of all ways, or keep the old one. Returns its leader."""
        how = self._dice.choice(["stay", "transfer", "resign", "crash", "elect", "elect"])
        others = [node for node in self._nodes if str(node.id) in voters and node is not leader]
        other = self._any((node for node in others if node.leads or node.paused), self._any(others, leader))
        for node in others if not other.leads else ():
            self._move("sync", node.id)
            self._catch_up(node, leader)
        if how == "stay":
            return leader
        if how in ("resign", "crash"):
            self._move(how, leader.id)
            self._move("stand", leader.id)
            return leader
        if how == "transfer" and not other.leads:
            self._work_calmly(leader, voters)
            self._move("transfer", leader.id, other.id)
            self._move("talk", _text(voters))
            return other
        for node in others:
            self._move("outwait", node.id)
        voters.discard(str(leader.id))
        if other.leads:  # a rival asks for promises again
            self._move("connect", other.id, _text(voters))
            self._move("talk", f"{other.id}{_text(voters)}", lose="learn,learned", shield=True)
            self._move("tick", other.id)
            self._move("talk", f"{other.id}{_text(voters)}", lose="learn,learned", shield=True)
        else:
            self._move("stand", other.id, above=max(node.promised[0] for node in self._nodes))
        return other

    def _work_calmly(self, leader: Node, hearers: set[str]) -> None:
        self._move("connect", leader.id, _text(hearers) or str(leader.id))
        self._talk_calmly(leader, hearers)

    def _advance_slowly(self, leader: Node) -> None:
        """A leader that lags learns one instance after the other. At each, it sends its notice and is asked for a read."""
        fetches = self._chance(0.5) or self.cluster.is_deposed(leader)
        for _ in range(min(self.cluster.chosen - leader.chosen, SLOW_INSTANCES)):
            if fetches:
                self._catch_up(leader, max(self._nodes, key=lambda node: node.chosen), 1)
                behind = _text(node.id for node in self._nodes if node.chosen < leader.chosen)
                self._move("connect", leader.id, behind or str(leader.id))
                self._move("talk", f"{leader.id}{behind}", lose="learn,learned", shield=True)
            else:
                behind = _text(node.id for node in self._nodes if node.chosen <= leader.chosen)
                self._move("connect", leader.id, behind)
                if leader.extending:
                    self._move("talk", f"{leader.id}{behind}", lose=NEWS, shield=True)
                    self._move("wait", 110)
                    self._move("tick", leader.id)
                self._move("talk", f"{leader.id}{behind}", instances=1, lose="learn,learned", shield=True)
            self._ask_lagging_leaders()

    # -- dice

    def _chance(self, share: float) -> bool:
        return self._dice.random() < share

    def _any[T](self, choices: Iterable[T], otherwise: T) -> T:
        listed = list(choices)
        return self._dice.choice(listed) if listed else otherwise

    def _node(self) -> Node:
        return self._dice.choice(self._nodes)

    def _leaders(self) -> list[Node]:
        return [node for node in self._nodes if node.leads]

    def _holders(self) -> list[Node]:
        return [node for node in self._nodes if self.cluster.holds_share(node)]

    def _leader(self) -> Node:
        """Returns a leader, mostly one that can still get values chosen."""
        leaders = self._leaders()
        eligible = [node for node in leaders if not self.cluster.is_deposed(node)]
        if eligible and self._chance(0.7):
            return min(eligible, key=lambda node: node.ballot)  # a higher one would soon depose it
        return self._any(eligible if eligible and self._chance(0.5) else leaders, self._node())

    def _leader_of(self, node: Node) -> Node:
        return self._nodes[node.leader - 1] if node.leader else self._leader()

    def _ahead(self) -> Node:
        """Returns a node that probably knows more than others."""
        return max(self._dice.sample(self._nodes, 3), key=lambda node: node.chosen)

    def _meet_known_incarnations(self, node: Node) -> None:
        """A node mostly reaches the incarnations that its table names."""
        for other in list(self.cluster.absent):
            if other.id != node.id and node.knows(other) and self._chance(0.8):
                self._move("swap", other.id)

    def _majority(self, node: Node, voters: str) -> set[str]:
        """Returns a bare majority of some voters. It avoids other leaders, and voters that would refuse the node."""
        highest = node.ballot if node.leads or node.stands else node.promised
        self._meet_known_incarnations(node)

        def rank(digit: str) -> tuple[bool, bool, float]:
            other = self._nodes[int(digit) - 1]
            refuses = other.leads or other.promised > highest or not node.knows(other)
            return other is not node, refuses and self._chance(0.9), self._dice.random()

        return set(sorted(voters, key=rank)[: len(voters) // 2 + 1])

    def _hearers(self, node: Node) -> set[str]:
        """Returns the nodes that hear what a node does next."""
        share = self._dice.random()
        if share < 0.08:
            return set(_text(each.id for each in self._nodes))
        hearers = self._majority(node, node.voters)
        if share < 0.3:
            hearers |= self._majority(node, node.newest_voters)
        elif share < 0.45:
            hearers.add(str(self._ahead().id))
        elif node.leads and self._chance(self._tactics.minority):
            hearers.discard(self._any(sorted(hearers - {str(node.id)}), ""))
        return hearers

    # -- moves

    def _move(self, name: str, *arguments: int | str, **options: int | str) -> None:
        given = {option: value for option, value in options.items() if value}
        self.schedule.append(Move(name, arguments, given))
        getattr(self.cluster, name)(*arguments, **given)

    def _talk(self, node: Node, hearers: set[str]) -> None:
        dice, tactics = self._dice, self._tactics
        is_cut, by_frames = self._chance(tactics.cut), self._chance(0.45)
        self._move(
            "talk",
            str(node.id) + _text(hearers - {str(node.id)}),
            frames=dice.randint(1, dice.choice([3, 8, 20])) if is_cut and by_frames else 0,
            instances=dice.randint(1, dice.choice([1, 3, 5])) if is_cut and not by_frames else 0,
            lose=dice.choice(list(FRAMES)) if self._chance(tactics.gaps) else tactics.lost if self._chance(0.9) else "",
            skip=dice.randint(1, 8) if self._chance(tactics.gaps) else 0,
            twice=self._chance(tactics.twice),
            backwards=self._chance(tactics.backwards),
            shield=self._chance(tactics.shield),
            portion=dice.randint(1, 3) if self._chance(0.15) else 0,
        )

    def _talk_calmly(self, node: Node, hearers: set[str]) -> None:
        self._move("talk", str(node.id) + _text(hearers - {str(node.id)}), lose=self._tactics.lost, shield=True)

    def _ask_lagging_leaders(self) -> None:
        """A leader that lacks a chosen value must confirm no read. So each such leader is asked for one."""
        for node in self._leaders():
            if node.chosen < self.cluster.chosen and self._chance(0.1 if self.cluster.is_deposed(node) else 0.8):
                self._ask_for_read(node)

    def _ask_for_read(self, leader: Node) -> None:
        self._move("read", leader.id)
        for _ in range(1 + leader.has_leases):  # a node grants a lease only after its promise is durable
            self._move("talk", str(leader.id) + _text(each.id for each in self._nodes), lose=NEWS, shield=True)
            if leader.has_leases:
                self._move("connect", leader.id, leader.members)
        if self._chance(0.3):
            self._move("repeat", leader.id, "reply")
        for node in self._nodes:  # a follower's question may need no round
            if node.leader == leader.id != node.id and leader.chosen < self.cluster.chosen:
                self._move("read", node.id)
                self._move("talk", f"{node.id}{leader.id}", lose=NEWS, shield=True)

    # -- episodes of leaders

    def _elect(self) -> None:
        """A node stands, mostly with the lowest ballot that can win. After a change, that may be below the ballot of a leader."""
        informed = max(self._nodes, key=lambda node: node.chosen) if self._chance(0.6) else self._node()
        voters = [self._nodes[int(digit) - 1] for digit in informed.voters]
        node = self._any((each for each in voters if not each.leads or self._chance(0.3)), self._node())
        if node.leads:
            self._move("resign", node.id)
        catches_up = self._chance(0.5)
        if catches_up:
            self._catch_up(node, informed)
        hearers = self._hearers(node)
        others = [self._nodes[int(digit) - 1] for digit in sorted(hearers)]
        if catches_up:
            for other in others if self._chance(0.5) else voters:
                self._catch_up(other, node)
        for other in [node, *others] if self._chance(0.8) else ():
            if self.cluster.is_bound(other):
                self._move("outwait", other.id)
        needed = max((other.promised[0] - (other.promised[1] < node.id) for other in others), default=0)
        spare = self._tactics.spare_rounds * self._chance(0.15 if self._leaders() else 0.7)
        self._move("stand", node.id, above=max(needed, 0) + spare if self._chance(0.9) else 0)
        # Sometimes its electors miss its first values, so that other nodes get them later.
        if self._chance(max(self._tactics.minority, 0.3 if "rotate" in self._tactics.weights else 0)):
            self._move("talk", str(node.id) + _text(hearers - {str(node.id)}), lose="accept")
            self._move("drop")
        else:
            self._talk(node, hearers)

    def _elect_straggler(self) -> None:
        """A node that has missed a change stands. It hears from a node that knows more, but wins among those that do not."""
        ahead = max(self._nodes, key=lambda node: node.chosen)
        behind = [node for node in self._nodes if node.version < ahead.version and not node.leads]
        node = self._any((each for each in behind if str(each.id) in ahead.newest_voters), self._node())
        by_watermark = sorted((self._nodes[int(digit) - 1] for digit in node.voters), key=lambda each: each.chosen)
        hearers = by_watermark[: len(by_watermark) // 2 + 1]
        self._catch_up(node, hearers[-1])
        self._move("stand", node.id, above=max(each.promised[0] for each in self._nodes))
        informed = self._any((each for each in self._nodes if each.chosen > node.chosen and each.open_votes), ahead)
        self._move("talk", f"{node.id}{informed.id}", lose="learn")
        self._move("talk", str(node.id) + _text(each.id for each in hearers), lose="accept,learn")

    def _tie(self) -> None:
        """A voter that has not heard of a leader stands in the same round, and wins by its id. Then the others read."""
        leader = self._leader()
        round_ = leader.ballot[0]
        voters = [self._nodes[int(digit) - 1] for digit in leader.voters]
        rivals = [node for node in voters if node.id > leader.id and node.promised[0] < round_]
        if not leader.established or not rivals:
            return
        rival, others = self._dice.choice(rivals), _text(node.id for node in voters if node is not leader)
        self._move("drop")
        self._catch_up(rival, leader)
        self._move("stand", rival.id, above=round_ - 1)
        self._move("talk", f"{rival.id}{others}", lose=self._dice.choice(["", "accept,heartbeat"]))
        self._ask_for_read(leader)
        node = self._dice.choice(voters)
        self._move("read", node.id)
        self._move("talk", f"{node.id}{leader.id}", lose=NEWS, shield=True)

    def _overrule(self) -> None:
        """The open values of a leader reach a minority. The other voters then elect a rival, which knows nothing of them."""
        leader = self._leader()
        if not leader.open:
            self._move("write", leader.id)
        others = [digit for digit in leader.voters if digit != str(leader.id)]
        self._dice.shuffle(others)
        others.sort(key=lambda digit: not self._nodes[int(digit) - 1].open_votes)  # those without open votes last
        ignorant = others[-(len(leader.voters) // 2 + 1) :]
        if not ignorant:
            return
        if (minority := _text(set(others) - set(ignorant))) and self._chance(0.7):
            self._move("connect", leader.id, minority)
            self._talk_calmly(leader, set(minority))
        self._move("drop")
        self._elect_among(ignorant)

    def _elect_among(self, voters: Sequence[str]) -> None:
        """Some voters wait until they are free, and elect one of them with the highest ballot."""
        rival = self._nodes[int(self._dice.choice(voters)) - 1]
        self._meet_known_incarnations(rival)
        nodes = [self._nodes[int(digit) - 1] for digit in voters]
        for node in nodes if self._chance(0.7) else ():
            self._catch_up(node, max(nodes, key=lambda each: each.chosen))
        for node in nodes:
            if self.cluster.is_bound(node):
                self._move("outwait", node.id)
        if rival.leads:
            self._move("resign", rival.id)
        self._move("stand", rival.id, above=max(each.promised[0] for each in self._nodes))
        if self._chance(0.5):
            self._talk(rival, set(voters))
            return
        # The rival fills its window before any vote arrives. So the order of the votes decides how far it gets.
        hearers = str(rival.id) + _text(set(voters) - {str(rival.id)})
        self._move("talk", hearers, lose="accept", shield=True)
        self._fill(rival)
        self._move("connect", rival.id, hearers)
        self._move("talk", hearers, lose="heartbeat", shield=True, backwards=self._chance(0.5))

    def _fill(self, leader: Node) -> None:
        """A leader gets writes until one of them must wait."""
        for _ in range(MOST_CALLS):
            if leader.leads and not leader.queues:
                self._move("write", leader.id)

    def _catch_up(self, node: Node, source: Node, instances: int = 0) -> None:
        if node.chosen < source.chosen:
            if str(source.id) not in node.members:
                self._move("tell", node.id, source.id)
            self._move("fetch", node.id, source.id, instances=instances)

    def _work(self) -> None:
        """A leader or a candidate repeats what is open."""
        node = self._any((each for each in self._nodes if each.stands and self._chance(0.3)), self._leader())
        hearers = self._hearers(node)
        for digit in sorted(hearers) if self._chance(self._tactics.catching_up) else ():
            self._catch_up(self._nodes[int(digit) - 1], node)
        self._move("connect", node.id, _text(hearers) or str(node.id))
        if node.extending or node.stands:
            self._talk_calmly(node, hearers)
            self._move("wait", 110)
            self._move("tick", node.id)
        self._talk(node, hearers)

    def _rotate(self) -> None:
        """Another majority or another ballot chooses each instance, and nobody catches up. So the voters miss what is chosen."""
        node = self._leader()
        for _ in range(self._dice.randint(2, 4)):
            hearers = _text(self._majority(node, node.voters))
            if node.established and self._chance(0.3):
                self._move("resign", node.id)
                self._move("stand", node.id)
            elif not node.open and "change" in self._tactics.weights:
                self._ask_for_change(node)
            elif not node.open:
                self._move("write", node.id)
            self._move("connect", node.id, hearers)
            instances = self._dice.randint(1, 3)
            self._move("talk", f"{node.id}{hearers}", instances=instances, lose="heartbeat,learn", shield=True)
            self._move("drop")

    def _split(self) -> None:
        """The old voters complete a change, and the new voters elect a rival before they hear of the leader."""
        node = self._leader()
        self._ask_for_change(node)
        self._move("talk", str(node.id) + _text(self._majority(node, node.voters)), lose="prepare", shield=True)
        self._move("drop")
        if node.extending:
            self._elect()

    def _hand_over(self) -> None:
        node, to = self._leader(), self._node()
        hearers = self._hearers(node) | {str(to.id)}
        self._move("connect", node.id, str(to.id))
        self._talk_calmly(node, hearers)
        self._move("transfer", node.id, to.id)
        if self._chance(0.4):  # the request is so late that the leader goes on, or wins another election
            self._move("drop")
            self._move("wait", 310)
            self._move("tick", node.id)
            self._talk_calmly(node, hearers if self._chance(0.5) else set(node.members) - {str(to.id)})
            self._move("repeat", to.id, "transfer")
        self._talk(node, hearers)

    def _resign(self) -> None:
        node = self._leader()
        self._move("resign", node.id)
        self._talk(node, self._hearers(node))

    def _lease(self) -> None:
        node = self._leader()
        hearers = self._hearers(node)
        if not node.has_leases or self._chance(0.2):
            shared = "share" in self._tactics.weights and self._chance(0.8)
            self._move("lease", node.id, self._dice.choice([0, 200, 500, 500, 2000]), shared=shared)
            self._talk_calmly(node, hearers)
        self._move("connect", node.id, _text(hearers) or str(node.id))
        if self._chance(0.3):  # the grants are slow
            self._move("talk", str(node.id) + _text(hearers), frames=len(hearers - {str(node.id)}))
            self._move("wait", 100)
        self._talk_calmly(node, hearers)

    # -- episodes of shares

    def _share(self) -> None:
        """A leader renews its lease, and some voters ask for shares. Some of the frames are slow."""
        leader = self._leader()
        hearers = self._hearers(leader) | set(leader.members if self._chance(0.6) else "")
        if leader.awaits_holders and self._chance(0.5):
            self._move("wait", self._dice.choice([210, 510, 2010]))
        if not leader.shares_leases:
            self._move("lease", leader.id, self._dice.choice([200, 500, 2000]), shared=True)
            self._talk_calmly(leader, hearers)
        for _ in range(self._dice.randint(1, 2)):
            self._move("wait", self._dice.choice([30, 30, 150]))
            self._work_calmly(leader, hearers)
        if self._chance(0.3):  # the shares are younger than the grants, so they outlast the leader's lease
            self._move("wait", self._dice.choice([100, 300]))
            self._move("connect", leader.id, leader.members)
            self._move("talk", f"{leader.id}{self._node().id}", lose="reply", shield=True)
        if self._chance(0.2):  # the leader goes on before it answers
            self._move("write", leader.id)
            self._talk_calmly(leader, self._hearers(leader))
        self._move("wait", self._dice.choice([1, 1, 1, 60]))
        if self._chance(0.9):
            self._talk_calmly(leader, hearers)

    def _mislead_holder(self) -> None:
        """Something makes a voter's share void, or lets the leader forget it. Then an old frame tries to bring it back."""
        node = self._any(self._holders(), self._node())
        leader = self._leader_of(node)
        how = self._dice.choice(["resign", "crash", "lease", "change", "lag"])
        self._move("wait", 30)
        self._move("connect", leader.id, leader.members)
        self._move("talk", f"{leader.id}{leader.members}", lose=self._dice.choice(["", "ask_share"]), shield=True)
        if how == "lag":  # its request is answered after the others have gone on
            self._move("write", leader.id)
            self._move("talk", f"{leader.id}{leader.members}", lose="heartbeat,learn", shield=True)
        self._move("wait", 1)
        self._move("drop")
        if how == "resign":
            self._move("resign", node.id)
        elif how == "crash":
            self._move("crash", node.id, boot_ms=self._dice.choice([0, 150]))
            self._move("connect", leader.id, leader.members)
            self._move("talk", f"{leader.id}{leader.members}", lose="ask_share", shield=True)
            self._catch_up(node, leader)
        elif how == "lease":
            self._move("lease", leader.id, self._dice.choice([0, 200, 2000]), shared=self._chance(0.5))
        elif how == "change":
            self._ask_for_change(leader)
        if how != "lag":
            self._move(
                "talk", f"{leader.id}{leader.members}", lose=self._dice.choice(["", "heartbeat,learn"]), shield=True
            )
        if self._chance(0.5):
            self._share()
        self._move("repeat", leader.id, "ask_share", age=self._dice.randint(0, 4))
        self._move("repeat", node.id, "share")

    # -- episodes of time

    def _pause(self) -> None:
        """A node goes on with an old reading of its clock."""
        node = self._any((each for each in self._nodes if each.paused and self._chance(0.7)), self._caller())
        self._move("resume" if node.paused else "pause", node.id)
        self._move("wait", self._dice.choice([1, 150, 400]))

    def _tick(self) -> None:
        node = self._leader() if self._chance(0.5) else self._node()
        self._move("wait", self._dice.choice([1, 60, 150, 350, 700]))
        self._move("tick", node.id)
        self._talk(node, self._hearers(node))

    def _rest(self) -> None:
        """A leader is idle for so long that its learners get a vote, and a named group falls asleep."""
        node = self._leader()
        hearers = _text(self._hearers(node) | set(node.members if self._chance(0.3) else ""))
        for digit in hearers:
            self._catch_up(self._nodes[int(digit) - 1], node)
        for _ in range(6):
            if node.leads and not node.asleep:
                self._move("wait", 200)
                self._move("tick", node.id)
                self._move("talk", f"{node.id}{hearers}", shield=True)

    # -- episodes of callers

    def _caller(self) -> Node:
        """Returns a leader, or a node that follows one."""
        if self._chance(0.4):
            return self._leader()
        node, leader = self._node(), self._leader()
        if node.leader != leader.id and self._chance(0.7):
            self._move("connect", leader.id, str(node.id))
            self._talk_calmly(leader, {str(node.id)})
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
        """A node gets a request, or answers some."""
        node = self._any((each for each in self._nodes if each.requests), None)
        if node is None or self._chance(0.6):
            self._propose("request")
            return
        self._move("propose_write_set", node.id, skip=int(self._chance(0.2)))
        if self._chance(0.3):  # its ballot ends while the write set is open
            self._move("resign", node.id)
            self._move("stand", node.id)
        self._talk(node, self._hearers(node))

    def _read(self) -> None:
        node = self._caller()
        if self._chance(0.2):  # the answer to an earlier read is late
            self._move("read", node.id)
            self._move("repeat", node.id, "reply" if node.leads else "index")
        else:
            self._call("read", node)

    def _flood(self) -> None:
        """A leader gets more writes than it may propose, and then the call of another node."""
        node = self._caller()
        leader = self._leader_of(node)
        self._fill(leader)
        self._move(self._dice.choice(["write", "request"]), node.id)
        self._move("talk", f"{node.id}{leader.id}", lose=self._dice.choice(["accept", "accept,refusal"]), shield=True)

    def _call_again(self) -> None:
        """A node starts again, and its new calls get the numbers of its old ones. Then the old frames arrive."""
        node = self._any((each for each in self._nodes if not each.leads and each.proposals + each.reads), self._node())
        leader, proposals, reads = self._leader_of(node), node.proposals, node.reads
        others = set(leader.members) - {str(node.id)}
        self._move("connect", leader.id, leader.members)
        self._talk_calmly(leader, others)
        if self._chance(0.5):
            self._move("crash", node.id)
        else:
            self._move("wipe", node.id, runs_on=self._chance(0.5))
            self._admit_newest(leader)
            self._talk_calmly(leader, others)
            node = self._nodes[node.id - 1]
            self._catch_up(node, leader)
        self._move("connect", leader.id, str(node.id))
        self._talk_calmly(leader, {str(node.id)})
        for move in ["write"] * min(proposals, MOST_CALLS) + ["read"] * min(reads, MOST_CALLS):
            self._move(move, node.id)
        if self._chance(0.7):
            self._move("talk", f"{node.id}{leader.id}", lose="accept,heartbeat,refusal,index", shield=True)
        self._repeat_all(node if self._chance(0.7) else leader)

    def _forward_again(self) -> None:
        node = self._any((each for each in self._nodes if each.forwarded_to), self._node())
        leader = self._leader_of(node)
        if self._chance(0.5):
            self._catch_up(node, leader)
        self._move("connect", node.id, str(leader.id))
        self._talk(leader, self._hearers(leader) | {str(node.id)})

    # -- episodes of members

    def _change(self) -> None:
        node = self._leader()
        self._ask_for_change(node)
        if self._chance(0.3):
            self._move("write", node.id)
        self._talk(node, self._hearers(node))

    def _ask_for_change(self, node: Node) -> None:
        dice = self._dice
        everybody = _text(each.id for each in self._nodes)
        voters, others = set(node.newest_voters), sorted(set(everybody) - set(node.newest_voters))
        how = dice.choice(["any", "unpromised", "add", "remove", "replace", "replace"])
        if how == "any":
            voters = set(dice.sample(everybody, dice.randint(1, len(everybody))))
        if how == "unpromised":  # all nodes that have not promised the leader's ballot
            voters = {str(each.id) for each in self._nodes if each is node or each.promised < node.ballot}
        if how in ("add", "replace") and others:
            voters.add(dice.choice(others))
        if how in ("remove", "replace") and len(voters) > 1:
            voters.discard(dice.choice(sorted(voters)))
        if node.newest_voters in (story := self._tactics.story)[:-1]:
            voters = set(story[story.index(node.newest_voters) + 1])
        # Most other members stay. Some leave, and some that have left come back.
        staying = [
            each for each in everybody if each not in voters and self._chance(0.7 if each in node.members else 0.5)
        ]
        learners = {each for each in staying if self._chance(0.2)}
        self._move("change", node.id, _text(voters), observers=_text(set(staying) - learners), learners=_text(learners))

    def _leave_and_return(self) -> None:
        """A leader removes a member, and takes it back. The member hears nothing of it."""
        leader = self._leader()
        node = self._any((each for each in self._nodes if each.forwarded_to and self._chance(0.8)), self._node())
        voters, observers = set(leader.newest_voters), set(leader.members) - set(leader.newest_voters)
        for away in {str(node.id)}, set():
            self._move("change", leader.id, _text(voters - away or voters), observers=_text(observers - away))
            self._talk_calmly(leader, voters - {str(node.id)})

    def _wipe(self) -> None:
        """A node loses its disk, or a leader gives such a node its place back."""
        leader = self._leader()
        node = self._any(
            (each for each in self._nodes if str(each.id) in leader.members and not leader.knows(each)), None
        )
        if node is None:
            self._move("wipe", self._node().id, runs_on=self._chance(0.3))
            return
        if self._chance(0.5):
            self._move("wait", 610)  # the old incarnation must have been silent
            self._move("join", node.id, leader.id)
        else:
            self._admit_newest(leader)
        self._talk(leader, self._hearers(leader))

    def _admit_newest(self, leader: Node) -> None:
        observers = set(leader.members) - set(leader.newest_voters)
        self._move("change", leader.id, leader.newest_voters, observers=_text(observers))

    def _replace(self) -> None:
        """A leader admits a new incarnation of a node, while the old one runs on. Often only the leader learns of it.

        Then the other voters may elect a rival, with the old incarnation.
        """
        leader = self._leader()
        node = self._any((each for each in self._nodes if each is not leader and leader.knows(each)), self._node())
        self._move("wipe", node.id, runs_on=True)
        self._admit_newest(leader)
        hearers = self._hearers(leader)
        if self._chance(0.5):
            self._move("talk", str(leader.id) + _text(hearers - {str(leader.id)}), instances=1, shield=True)
            self._move("drop")
        else:
            self._talk(leader, hearers)
        if (others := sorted(set(leader.voters) - {str(leader.id)})) and self._chance(0.5):
            self._move("swap", node.id)
            self._elect_among(others)

    def _swap(self) -> None:
        node = self._any(self.cluster.absent, self._node())
        self._move("swap", node.id)
        self._talk(node, self._hearers(node))

    def _tell(self) -> None:
        node = self._node()
        self._move("tell", node.id, (self._ahead() if self._chance(0.7) else self._node()).id)
        if self._chance(0.5):
            self._move("stand", node.id)
            self._talk(node, self._hearers(node))

    # -- episodes of the network and the disks

    def _fetch(self) -> None:
        node = self._any((each for each in self._nodes if each.chosen < self.cluster.chosen), self._node())
        source = self._any((each for each in self._nodes if each.chosen > node.chosen), node)
        self._catch_up(node, source, self._dice.choice([0, 0, 1, 2, 3, 5]))
        if node.leads or node.stands:
            self._talk(node, self._hearers(node))

    def _repeat(self) -> None:
        node = self._any((each for each in self._nodes if each.leads or each.stands or self._chance(0.3)), self._node())
        for _ in range(self._dice.randint(1, 3)):
            frame = self._dice.choice(_misleading(node))
            self._move("repeat", node.id, frame, age=self._dice.choice([0, 0, 0, 1, 2, 3]))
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
            node = self._node()
            if self._chance(0.5):  # the table of the source may be newer than its checkpoint
                self._move("tell", node.id, source.id)
            self._move("install", node.id, source.id)
