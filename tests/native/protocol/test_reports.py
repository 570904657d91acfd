"""A node merges what several other nodes report. Each test tries all contents, and compares the result with the rule.

In a cluster of three, one other node is enough for every decision. So only larger clusters show that reports of two
other nodes are compared or counted wrongly. The rules are written here once more, in plain Python.
"""

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from itertools import combinations, permutations, product
from typing import Any

import pytest

from frames import (
    ACCEPT,
    ACCEPTED,
    ASK_TRANSFER,
    FORWARD,
    LEAVING,
    PREPARE,
    PREVOTE_REPLY,
    PROMISE,
    PROMISE_VALUE,
    VOTER,
    Ballot,
    ballot,
    chunk,
    frame,
    membership,
    row,
    short,
    takeover,
)
from leading import HEARTBEAT_NS, LEASE_MARGIN_NS, LEASE_NS, beat, leased, reply
from model_checking._bare_core import Core, KnownStarts
from steps import MS, Effects, T, kinds, leader, learned, node, noops, proposed

IN_FORCE = 3
"""The first instance that the new voters decide, if the voters change."""
FULL = 4


@dataclass(frozen=True)
class Voters:
    """The voters below the instance IN_FORCE, and those from this instance on. Node 1 always votes."""

    old: str
    new: str

    @property
    def others(self) -> list[int]:
        return sorted({int(node) for node in self.old + self.new} - {1})

    def since(self, node: int) -> int:
        return 0 if str(node) in self.old else IN_FORCE

    def core(self) -> Core:
        rows = [
            row(node, VOTER if str(node) in self.new else LEAVING, since=self.since(node)) for node in (1, *self.others)
        ]
        change = {} if self.old == self.new else {"in_force": IN_FORCE}
        before = sum(1 << int(node) - 1 for node in self.old)
        core = Core(1, membership(rows, 1, before=before, **change), batch_values=1)
        core.start(T)
        return core

    def leader(self) -> Core:
        """Node 1 as leader. All nodes have promised its ballot, and have accepted its first value."""
        core = self.core()
        core.tick(core.deadline())
        for peer in self.others:
            core.receive(T, frame(PREVOTE_REPLY, peer, ballot=ballot(1, 1), granted=1))
        for attempt, peer in product((1, 2), self.others):  # the second attempt asks the new voters
            core.durable(T, 1)
            core.receive(T, frame(PROMISE, peer, ballot=ballot(1, 1), attempt=attempt))
        assert not core.state()["extending"]
        core.pump(T)
        core.durable(T, core.state()["logged"])
        for peer in self.others:
            accept(core, peer, 0, 0)
        assert core.state()["settled"]
        assert core.state()["chosen"] == 1
        return core


def most(voters: str, nodes: Collection[int]) -> bool:
    """Whether these nodes are a majority of the voters."""
    return 2 * len([node for node in voters if int(node) in nodes]) > len(voters)


def subsets(nodes: Collection[int]) -> Iterator[tuple[int, ...]]:
    for count in range(len(nodes) + 1):
        yield from combinations(nodes, count)


def accept(core: Core, peer: int, first: int, last: int) -> None:
    core.receive(T, frame(ACCEPTED, peer, ballot=ballot(1, 1), first=first, last=last))


FIXED = [Voters("1234", "1234"), Voters("12345", "12345"), Voters("1234567", "1234567")]
CHANGING = [Voters("12345", "1236"), Voters("123", "14567"), Voters("12345", "12")]
every_electorate = pytest.mark.parametrize("voters", [*FIXED, *CHANGING], ids=lambda v: f"{v.old}-{v.new}")


# ---- counting ----


@every_electorate
def test_an_election_needs_a_majority_of_the_present_voters(voters: Voters) -> None:
    for some in subsets(voters.others):
        core = voters.core()
        core.tick(core.deadline())
        for peer in sorted(voters.others, key=some.__contains__):
            core.receive(T, frame(PREVOTE_REPLY, peer, ballot=ballot(1, 1), granted=int(peer in some)))
        assert (core.state()["role"] == "preparing") == most(voters.old, {1, *some}), some
        for peer in voters.others:
            core.receive(T, frame(PREVOTE_REPLY, peer, ballot=ballot(1, 1), granted=1))
        core.durable(T, 1)
        promised = {1}
        for peer in some:
            if not most(voters.old, promised):  # later answers to this attempt do not count
                promised.add(peer)
            core.receive(T, frame(PROMISE, peer, ballot=ballot(1, 1), attempt=1))
        elected = most(voters.old, {1, *some})
        assert (core.state()["role"] == "leader") == elected, some
        core.durable(T, 1)
        for peer in voters.others if elected else ():
            # Now the leader asks the new voters, until a majority of them has promised (rule 8).
            assert core.state()["extending"] == (not most(voters.new, promised)), promised
            core.receive(T, frame(PROMISE, peer, ballot=ballot(1, 1), attempt=2))
            promised.add(peer)


@every_electorate
@pytest.mark.parametrize("durable", [True, False])
def test_a_value_needs_a_majority_of_its_instances_voters(voters: Voters, durable: bool) -> None:
    """Some nodes accept the value of one instance, and all others accept the value of the next instance."""
    for some, at in product(subsets(voters.others), (1, IN_FORCE)):
        core = voters.leader()
        for seq in range(1, 9):
            core.submit(T, seq, [b"v"], T + 10_000 * MS)
        core.pump(T)
        if at == IN_FORCE:
            core.durable(T, core.state()["logged"])
            for peer in voters.others:
                accept(core, peer, 1, IN_FORCE - 1)
            core.pump(T)
        assert core.state()["chosen"] == at
        if durable:
            core.durable(T, core.state()["logged"])
        own = {1} if durable or core.state()["durable"] == core.state()["logged"] else set()
        deciding = voters.new if at == IN_FORCE else voters.old
        rest = set(voters.others) - set(some)
        for peer in some:
            accept(core, peer, at, at)
        for peer in rest:
            accept(core, peer, at + 1, at + 1)
        chosen = at + (most(deciding, own | {*some}) and 1 + most(deciding, own | rest))
        assert core.state()["chosen"] == chosen, (some, at)


@pytest.mark.parametrize("voters", [FIXED[1], CHANGING[0], CHANGING[2]], ids=lambda v: f"{v.old}-{v.new}")
def test_a_read_needs_a_majority_that_answers_its_round(voters: Voters) -> None:
    """Rule 20: answers to an earlier round do not count, and new voters count only after their change is in force."""
    for answered in product(range(3), repeat=len(voters.others)):
        core = voters.leader()
        now = T + 2 * HEARTBEAT_NS
        rounds = [0, beat(core, now), 0]
        core.read(now, 7)
        core.pump(now)
        rounds[2] = rounds[1] + 1
        effects: Effects = []
        for peer, which in zip(voters.others, answered, strict=True):
            effects += reply(core, now, peer, rounds[which])
        agree = {1} | {
            p for p, which in zip(voters.others, answered, strict=True) if which == 2 and voters.since(p) == 0
        }
        confirmed = most(voters.old, agree) and most(voters.new, agree)
        assert (("read_index", 1, 7) in effects) == confirmed, answered


def test_a_lease_ends_when_the_grants_of_a_majority_end() -> None:
    core = leased(5)
    now, ends = T, dict.fromkeys((2, 3, 4, 5), 0)
    for granted in product(range(4), repeat=4):
        asked = [beat(core, now := now + HEARTBEAT_NS) for _ in range(3)]
        for peer, which in zip(ends, granted, strict=True):
            reply(core, now, peer, asked[which - 1], LEASE_NS if which else 0)
            if which:
                ends[peer] = asked[which - 1] + LEASE_NS - LEASE_MARGIN_NS
        assert core.state()["lease_until"] == sorted(ends.values())[-2], granted


@every_electorate
def test_a_leader_refuses_proposals_if_too_many_disks_are_full(voters: Voters) -> None:
    for full in subsets(voters.others):
        core = voters.leader()
        now = T + 2 * HEARTBEAT_NS
        asked = beat(core, now)
        for peer in voters.others:
            reply(core, now, peer, asked, full=int(peer in full))
        sent = core.receive(
            now, frame(FORWARD, 2, ballot=ballot(1, 1), restart_count=1, count=1, data=chunk(2, 1, [b"v"]))
        )
        room = {1, *voters.others} - {*full}
        refused = [e[4]["reason"] for e in short(sent) if e[1] == "forward_refused"]  # type: ignore[index]
        assert refused == ([] if most(voters.old, room) and most(voters.new, room) else [FULL]), full


# ---- comparing ----


ACCEPTED_UNDER: list[Ballot | None] = [None, ballot(1, 5), ballot(2, 2), ballot(2, 3)]


def value_of(accepted: Ballot) -> bytes:
    return chunk(accepted[1], accepted[0], [b"v"])


@pytest.mark.parametrize("order", ["aAbB", "ABba", "baBA", "bABa"])
def test_a_new_leader_proposes_the_highest_ballot_of_all_reports(order: str) -> None:
    """Rule 4. Nodes 2 and 4 promise. In ``order``, "a" stands for the reports of node 2, and "A" for its promise."""
    mine = ballot(10, 1)
    for held in product(ACCEPTED_UNDER, repeat=3):
        # What this node and the two others have accepted at instance 0, and at instance 1.
        at = (held, held[1:] + held[:1])
        core = node(count=5)
        for under, instance in sorted((under, i) for i in range(2) if (under := at[i][0]) is not None):
            core.receive(T, frame(ACCEPT, under[1], ballot=under, instance=instance, data=value_of(under)))
        core.receive(T, frame(PREPARE, 3, ballot=ballot(9, 3)))
        core.tick(core.deadline())
        for peer in (3, 5):
            core.receive(T, frame(PREVOTE_REPLY, peer, ballot=mine, granted=1))
        core.durable(T, core.state()["logged"])
        missing = {"A", "B"} | {"ab"[who - 1] for who in (1, 2) if at[0][who] or at[1][who]}
        for step in order:
            assert (core.state()["role"] == "leader") == (not missing), (held, missing)
            missing.discard(step)
            who = "ab".index(step.lower()) + 1
            reports = [(i, under) for i in range(2) if (under := at[i][who]) is not None]
            if step.isupper():
                core.receive(T, frame(PROMISE, 2 * who, ballot=mine, attempt=1, count=len(reports)))
                continue
            for i, under in reports:
                body: dict[str, Any] = {"accepted": under, "instance": i, "attempt": 1}
                core.receive(T, frame(PROMISE_VALUE, 2 * who, ballot=mine, data=value_of(under), **body))
        assert core.state()["role"] == "leader", held
        known = [max((under for under in each if under is not None), default=None) for each in at]
        while known and known[-1] is None:
            known.pop()
        expected = [value_of(under) if under else b"" for under in known] + [takeover(1)]
        assert proposed(core.pump(T)) == list(enumerate(expected)), held


def test_a_leader_hands_over_to_the_best_of_all_nodes() -> None:
    """The highest priority decides, then the highest watermark, then the place. Nodes with priority 0 never lead."""
    for told in product(product((0, 1, 2), (0, 1)), repeat=3):
        core = leader(5)
        now = T + HEARTBEAT_NS
        asked = beat(core, now)
        for peer, (priority, chosen) in enumerate(told, 3):
            known = {} if chosen else {"chosen": 0, "chain": 0}
            reply(core, now, peer, asked, priority=priority, **known)
        eligible = [(priority, chosen, -peer) for peer, (priority, chosen) in enumerate(told, 3) if priority]
        assert core.transfer(now)[0] == bool(eligible), told
        to = [effect[2] for effect in short(core.pump(now)) if effect[1] == "transfer"]
        assert to == ([[-max(eligible)[2]]] if eligible else []), told


def test_a_leader_hands_over_to_a_node_that_hears_more_voters() -> None:
    for mine, his in product(subsets((3, 4, 5)), subsets((1, 3, 4, 5, 6))):
        core = leader(5)
        now = T + 700 * MS  # longer than the longest election timeout, so only the answers below count
        for peer in (2, *mine):
            reply(core, now, peer, 0)
        heard = sum(1 << peer - 1 for peer in (2, *his))
        core.receive(now, frame(ASK_TRANSFER, 2, ballot=ballot(1, 1), reachable=heard))
        # Node 6 is not a voter. Node 2 has the higher place, so it leads if both hear the same number of voters.
        better = len({2, *his} - {6}) >= len({1, 2, *mine})
        assert ("transfer" in kinds(core.pump(now))) == better, (mine, his)


def test_a_node_that_is_behind_fetches_up_to_the_highest_watermark() -> None:
    for marks in permutations((3, 5, 9)):
        core = node(count=5)
        asked = []
        for peer, mark in enumerate(marks, 2):
            asked += short(core.receive(T, frame(PREVOTE_REPLY, peer, chosen=mark, chain=9)))
        assert [(e[2], e[4]["end"]) for e in asked] == [([2], marks[0])]  # type: ignore[index]
        found = short(core.receive(T, learned(0, noops(marks[0]))))
        then = [(e[2], e[4]["end"]) for e in found if e[1] == "learn" and e[0] == "send"]  # type: ignore[index]
        assert then == ([] if marks[0] == 9 else [([marks.index(9) + 2], 9)]), marks


def test_knowledge_about_the_starts_of_a_node_never_goes_back() -> None:
    """Rule 31. Several nodes tell what they have heard of node 2, in any order."""
    told = [(1, 11, 4096, 12288), (1, 11, 4096, 20480), (2, 22, 20480, 24576), (2, 22, 20480, 40960)]
    for order in permutations(told):
        starts = KnownStarts()
        for number, start in enumerate(order, 1):
            starts.learn(*start)
            assert starts.known() == max(order[:number]), order
