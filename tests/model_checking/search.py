"""A guided search over schedules of the real core, for clusters that are too large for the model checker.

    python -m model_checking.search --seconds 600
    python -m model_checking.search --replay FILE

The adversary draws the moves, and the safety checker checks each step. After each episode, the search reduces the cluster
to a few *abstract states*. For each of them it keeps some short schedules, and it extends those of the states seen least. So it
does not spend its time on the states that are easy to reach. The idea is that of Go-Explore (Ecoffet et al., Nature 590, 2021).

A violation shrinks to a short schedule, which ``schedules.replay`` plays in a test.
"""

import argparse
import secrets
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from random import Random
from typing import Final

from model_checking import _rare_states
from model_checking._bare_cluster import BareCluster, Node
from model_checking.adversary import SUBJECTS, Adversary, Plot, Tactics, draw_tactics
from model_checking.schedules import Move, Schedule, parse, play, shrink, text_of

__all__ = ["Result", "search"]

KEPT_SCHEDULES: Final = 4  # for each abstract state
MOST_EPISODES: Final = 8  # that one run adds
MOST_MOVES: Final = 250  # a longer schedule is not extended
#: Each round has other tactics. Most faults need the right tactics, and some need a long way. So each of these lengths gets the
#: same share of the time.
RUNS_PER_ROUND: Final = 100, 300, 1000, 3000


# ---- abstract states. Each view looks at one subject, because all subjects together would make each state a new one ----


def _leaders(cluster: BareCluster) -> list[Node]:
    """The two leaders with the highest ballots, the higher one last."""
    return sorted((node for node in cluster.nodes if node.leads), key=lambda node: node.ballot)[-2:]


def _voters(cluster: BareCluster, leader: Node) -> list[Node]:
    return [cluster.nodes[int(digit) - 1] for digit in leader.newest_voters]


def _rivals(cluster: BareCluster) -> Iterator[Hashable]:
    """How the leaders stand to each other, to the changes and to the log. Deposed leaders are common, and do not count."""
    newest = max(node.version for node in cluster.nodes)
    yield tuple(
        (node.established, node.taking_over, node.takes_over_far, node.extending, node.changing, min(newest - node.version, 2),
         node.chosen < cluster.chosen, node.open > 0)
        for node in _leaders(cluster) if not cluster.is_deposed(node)
    )  # fmt: skip


def _calls(cluster: BareCluster) -> Iterator[Hashable]:
    """How a node with a forwarded chunk stands to the node that has got it."""
    for node in cluster.nodes:
        if ballot := node.forwarded_to:
            leader = cluster.nodes[ballot[1] - 1]
            yield (
                leader.ballot == ballot, leader.leads, leader.requests + leader.open > 0,
                leader.knows(node), leader.admitted_above(node), node.admitted_since_forward, node.leader == leader.id,
            )  # fmt: skip


def _reads(cluster: BareCluster) -> Iterator[Hashable]:
    """The waiting reads, and the leaders that could answer them."""
    leaders = tuple(
        (
            cluster.is_deposed(node),
            node.established,
            node.changing,
            node.chosen < cluster.chosen,
            node.reading,
            node.asleep,
        )
        for node in _leaders(cluster)
    )
    yield leaders, any(node.reading and not node.leads for node in cluster.nodes)


def _sleepers(cluster: BareCluster) -> Iterator[Hashable]:
    """Who sleeps, and whether the others have gone on meanwhile."""
    sleepers = frozenset(
        (node.leads, node.votes, node.chosen < cluster.chosen) for node in cluster.nodes if node.asleep
    )
    yield sleepers, len(_leaders(cluster)), any(map(cluster.holds_lease, cluster.nodes))


def _leases(cluster: BareCluster) -> Iterator[Hashable]:
    """The holder of a lease, and the voters that are free to elect another leader."""
    for leader in _leaders(cluster):
        if leader.has_leases and leader.established:
            free = [node for node in _voters(cluster, leader) if node is not leader and not cluster.is_bound(node)]
            yield (
                cluster.holds_lease(leader), leader.changing, leader.extending, leader.gave_up_lease,
                leader.chosen < cluster.chosen, len(leader.newest_voters) // 2 - len(free), leader.ballot[0] > 1,
                any(node.stands for node in cluster.nodes),
            )  # fmt: skip


def _shares(cluster: BareCluster) -> Iterator[Hashable]:
    """How each holder stands to its leader, and to the rivals of that leader."""
    for node in cluster.nodes:
        if cluster.holds_share(node):
            leader = cluster.nodes[node.promised[1] - 1]
            rivals = tuple(
                (each.established, each.extending, each.ballot > node.promised)
                for each in _leaders(cluster)
                if each is not leader
            )
            yield (
                leader.leads and leader.ballot == node.promised, leader.awaits_holders, leader.paused, leader.version > 1,
                cluster.holds_lease(leader), node.chosen < cluster.chosen, bool(node.open_votes), rivals,
            )  # fmt: skip


def _have_promised(voters: list[Node], candidate: Node) -> bool:
    return 2 * sum(node.promised >= candidate.ballot for node in voters) > len(voters)


def _stragglers(cluster: BareCluster) -> Iterator[Hashable]:
    """Nodes that could win an election among old voters, and how many changes they have missed."""
    newest = max(node.version for node in cluster.nodes)
    for node in cluster.nodes:
        if node.votes and node.version < newest:
            as_old = [digit for digit in node.voters if cluster.nodes[int(digit) - 1].chosen <= node.chosen]
            stays = all(str(node.id) in each.newest_voters for each in cluster.nodes)
            willing = all(_have_promised(_voters(cluster, each), node) for each in cluster.nodes)
            yield min(newest - node.version, 3), node.takes_over_far, stays, willing, 2 * len(as_old) > len(node.voters)


def _promises(cluster: BareCluster) -> Iterator[Hashable]:
    """How the voters stand to the newest leader."""
    for leader in _leaders(cluster)[-1:]:
        kinds = {(node.promised < leader.ballot, node.votes, leader.knows(node)) for node in _voters(cluster, leader)}
        yield leader.changing, leader.chosen < cluster.chosen, frozenset(kinds)


def _reports(cluster: BareCluster) -> Iterator[Hashable]:
    """What a leader would get from the new voters whose promises count, after a rival has gone on."""
    for leader in _leaders(cluster):
        if leader.established and leader.extending and not cluster.is_deposed(leader):
            asked = [node for node in _voters(cluster, leader) if node.chosen <= leader.chosen]
            reports = [(at - leader.chosen, is_change) for node in asked for at, is_change, _ in node.open_votes]
            depth = max([-1, *(at for at, _ in reports)])
            change = max([-1, *(at for at, is_change in reports if is_change)])
            is_quorum = 2 * len(asked) > len(leader.newest_voters)
            yield is_quorum, min(cluster.chosen - leader.chosen, 4), min(depth, 4), min(change, 3)


def _votes(cluster: BareCluster) -> Iterator[Hashable]:
    """How the votes for each open instance are split among ballots, the highest ballot last."""
    ballots: dict[int, list[tuple[int, int]]] = {}
    for node in cluster.nodes:
        for instance, _, ballot in node.open_votes:
            ballots.setdefault(instance, []).append(ballot)
    leads = {node.ballot for node in cluster.nodes if node.leads}
    for instance, votes in ballots.items():
        split = tuple((votes.count(ballot), ballot in leads) for ballot in sorted(set(votes)))
        yield instance < cluster.chosen, split[-3:], len(ballots) > 1, any(node.stands for node in cluster.nodes)


def _lost_votes(cluster: BareCluster) -> Iterator[Hashable]:
    """The votes for values that were not chosen, and whether the leaders that have asked for them still lead."""
    for node in cluster.nodes:
        for instance, _, ballot in node.open_votes:
            if cluster.has_lost(node, instance):
                leader = cluster.nodes[ballot[1] - 1]
                yield (
                    leader is node, leader.leads and leader.ballot == ballot, leader.taking_over, min(leader.open, 3),
                    leader.chosen > instance, node.chosen == instance, node.promised == ballot,
                )  # fmt: skip


def _incarnations(cluster: BareCluster) -> Iterator[Hashable]:
    """Which of the two incarnations of a node can vote, and how the leaders stand to them."""
    for absent in cluster.absent:
        old, new = sorted((absent, cluster.nodes[absent.id - 1]), key=lambda node: not node.superseded)
        leaders = tuple(
            (node.knows(old), node.knows(new), node.established, node.changing, node.has_leases, node.chosen < cluster.chosen,
             old.promised > node.ballot)
            for node in _leaders(cluster)
        )  # fmt: skip
        yield old.votes, old.leads, new.votes, leaders


def _rare(cluster: BareCluster) -> Iterator[Hashable]:
    """The rare states of the last episode."""
    mask, leaders = cluster.recent_states(), _leaders(cluster)
    scene = len(leaders), any(map(cluster.holds_lease, leaders))
    while mask:
        yield mask & -mask, scene
        mask &= mask - 1


Look = Callable[[BareCluster], Iterator[Hashable]]
#: For each subject of the adversary.
VIEWS: Final[dict[str, Sequence[Look]]] = {
    "elections": (_votes,),
    "changes": (_rivals, _promises, _stragglers),
    "rivals": (_reports, _rivals),
    "calls": (_calls,),
    "reads": (_rivals, _reads),
    "idleness": (_sleepers,),
    "leases": (_rivals, _leases),
    "shares": (_rivals, _shares),
    "lost votes": (_votes, _lost_votes),
    "restarts": (_calls, _reads),
    "incarnations": (_incarnations,),
}


@dataclass
class _State:
    schedules: list[Schedule] = field(default_factory=list)
    """The shortest first."""
    visits: int = 0
    """How often a run has reached the state, or has begun there."""


class _View:
    """The abstract states of one view that the search has reached, with some ways to each."""

    def __init__(self, dice: Random) -> None:
        self.states: list[_State] = []
        self._by_key: dict[Hashable, _State] = {}
        self._dice = dice

    def note(self, key: Hashable, schedule: list[Move]) -> None:
        if (state := self._by_key.get(key)) is None:
            state = self._by_key[key] = _State()
            self.states.append(state)
        state.visits += 1
        known = state.schedules
        # Sometimes a longer way takes the last place. It may differ in what the view does not see.
        if len(known) < KEPT_SCHEDULES or len(schedule) < len(known[-1]) or self._dice.random() < 0.05:
            known[KEPT_SCHEDULES - 1 :] = [schedule.copy()]
            known.sort(key=len)

    def pick(self) -> Schedule:
        state = min(self._dice.choices(self.states, k=16), key=lambda each: each.visits)
        state.visits += 1
        return self._dice.choice(state.schedules)


# ---- the search ----


@dataclass
class Result:
    runs: int = 0
    steps: int = 0
    states: int = 0
    """The most abstract states of one round."""
    seconds: float = 0
    """Of processor time."""
    violation: str | None = None
    schedule: Schedule = ()
    """The shrunk schedule that leads to the violation."""
    rare_states: Counter[str] = field(default_factory=Counter)

    def __str__(self) -> str:
        return f"{self.runs:,} runs, {self.steps:,} steps of the core, {self.states:,} abstract states, {self.seconds:.1f} s"

    @property
    def missed(self) -> list[str]:
        return [name for name in _rare_states.NAMES if not self.rare_states[name]]


def _round(tactics: Tactics, views: dict[Look, _View], dice: Random) -> Iterator[tuple[Adversary, int]]:
    """Yields the adversary at the end of each run, and the number of abstract states so far."""
    while True:
        view = dice.choice(list(views.values()))
        adversary = Adversary(view.pick() if view.states and dice.random() < 0.95 else [tactics.cluster], tactics, dice)
        cluster, schedule = adversary.cluster, adversary.schedule
        cluster.recent_states()
        for _ in range(dice.randint(1, MOST_EPISODES)):
            adversary.episode()
            if cluster.violation is not None or len(schedule) > MOST_MOVES:
                break
            for look, view in views.items():
                for state in look(cluster):
                    view.note(state, schedule)
        adversary.endgame()
        yield adversary, sum(len(view.states) for view in views.values())


def _runs(dice: Random, plot: Plot | None, most: int) -> Iterator[tuple[Adversary, int]]:
    """Half of the rounds begin anew, because a view may not see what matters. The others go on from all that is known."""
    lasting: defaultdict[Look, _View] = defaultdict(lambda: _View(dice))
    while True:
        tactics, anew = draw_tactics(dice, plot), dice.random() < 0.5
        views = {look: _View(dice) if anew else lasting[look] for look in (*VIEWS[tactics.subject], _rare)}
        (runs,) = dice.choices(RUNS_PER_ROUND, [1 / each for each in RUNS_PER_ROUND])
        yield from islice(_round(tactics, views, dice), min(runs, most))


def search(seed: int, *, runs: int = 0, seconds: float = 0, plot: Plot | None = None, progress: bool = False) -> Result:
    """Searches for so many ``runs``, or else ``seconds`` of processor time. The first violation ends it early.

    The seed alone decides the runs.
    """
    result, begun, before = Result(), time.process_time(), _rare_states.counts()
    try:
        for adversary, states in _runs(Random(seed), plot, max(runs // 4, 1) if runs else sys.maxsize):
            result.runs += 1
            result.steps += adversary.cluster.steps
            result.states = max(result.states, states)
            result.seconds = time.process_time() - begun
            if progress and result.runs % 1000 == 0:
                print(f"\r{result}", end="\x1b[K", file=sys.stderr, flush=True)
            if adversary.cluster.violation is not None:
                result.schedule = shrink(adversary.schedule)
                result.violation = play(result.schedule).violation
            if result.violation is not None or (result.runs >= runs if runs else result.seconds >= seconds):
                break
    finally:
        if progress:
            print(f"\r{result if sys.exception() else ''}", end="\x1b[K", file=sys.stderr, flush=True)
    result.rare_states = _rare_states.counts() - before
    return result


def _replay(file: Path) -> int:
    cluster = play(parse(file.read_text()))
    print(f"{cluster.chosen} instances are chosen; {cluster.violation or 'no rule is broken'}")
    return int(cluster.violation is not None)


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="make search-schedules ARGS=",
        description="Searches schedules of up to six real cores for a broken rule. Exit status 1: it has found one.",
        epilog="Examples: ARGS='--seconds 3600 --rare-states'; ARGS='--seed 7 --runs 5000'; ARGS='--replay schedule.txt'",
    )
    parser.add_argument("--seconds", type=float, default=60, help="processor time to search for (default: 60)")
    parser.add_argument("--runs", type=int, help="number of runs, instead of a time")
    parser.add_argument("--subject", choices=SUBJECTS, help="search only this subject (default: all in turn)")
    parser.add_argument("--seed", type=int, help="the same seed gives the same runs (default: a new one)")
    parser.add_argument(
        "--rare-states", action="store_true", help="also fail if a rare state is never reached; needs minutes"
    )
    parser.add_argument(
        "--replay", type=Path, metavar="FILE", help="play the schedule in this file, and search nothing"
    )
    options = parser.parse_args(arguments)
    if not options.seconds > 0 or (options.runs is not None and options.runs <= 0):
        parser.error("--seconds and --runs must be positive")
    if options.replay is not None:
        try:
            return _replay(options.replay)
        except (OSError, ValueError) as error:
            parser.error(str(error))
    seed = secrets.randbelow(10**9) if options.seed is None else options.seed
    print(f"--seed {seed}", flush=True)
    plot = Plot(options.subject) if options.subject else None
    result = search(seed, runs=options.runs or 0, seconds=options.seconds, plot=plot, progress=sys.stderr.isatty())
    print(result)
    if result.violation is not None:
        print(f"VIOLATION: {result.violation}, after this schedule:\n\n{text_of(result.schedule)}")
        return 1
    for name in _rare_states.NAMES:
        print(f"{result.rare_states[name]:>14,}  {name}")
    for name in result.missed:
        print(f"NOT TESTED: no run has reached the state {name!r}. Search longer, or change the adversary")
    return int(options.rare_states and bool(result.missed))


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        print("\nstopped; nothing was found so far", file=sys.stderr)
        sys.exit(130)
