"""Schedules that would break the core without one of the safety rules."""

import pytest

from frames import (
    ACCEPT,
    ACCEPTED,
    HEARTBEAT,
    LEARNED,
    OBSERVER,
    PREPARE,
    PREVOTE,
    PREVOTE_REPLY,
    PROMISE,
    PROMISE_VALUE,
    VALUE,
    VOTER,
    ballot,
    chain,
    chunk,
    frame,
    members,
    parse,
    takeover,
)
from model_checking._bare_core import Core
from steps import ALPHA, leader, learned, noops

MS = 1_000_000
T = 1000 * MS
Effects = list[tuple[object, ...]]


def sent_to(peer: int, effects: Effects) -> list[bytes]:
    return [
        e[3]
        for e in effects
        if e[0] == "send" and isinstance(e[1], int) and e[1] >> (peer - 1) & 1 and isinstance(e[3], bytes)
    ]


def test_a_deposed_leader_gives_no_notice_of_a_fetched_value() -> None:
    """Rule 5. Node 1 is the leader of ballot (1, 1). Node 2 has accepted the reported value X from it, at instance 0. The others
    know nothing of that, elect node 5 and choose W at 0. Node 1 has not heard of that ballot, but fetches W from node 4.
    The notice of node 1 must not make node 2 apply X."""
    w, x = chunk(5, 1, [b"w"]), chunk(2, 1, [b"x"])
    one, two = Core(1, members(5)), Core(2, members(5))
    one.start(T)
    two.start(T)
    one.tick(one.deadline())
    for peer in (2, 3):
        one.receive(T, frame(PREVOTE_REPLY, peer, ballot=ballot(1, 1), granted=1))
    one.durable(T, 1)
    one.receive(T, frame(PROMISE_VALUE, 2, ballot=ballot(1, 1), accepted=(1, 0, 9, 9), attempt=1, data=x))
    for peer in (2, 3):
        one.receive(T, frame(PROMISE, peer, ballot=ballot(1, 1), attempt=1, count=int(peer == 2)))
    for raw in sent_to(2, one.pump(T)):
        two.receive(T, raw)
    two.durable(T, 1)
    assert two.state()["accepted"] == [(0, ballot(1, 1), x), (1, ballot(1, 1), takeover(1))]

    one.receive(T, frame(PREVOTE, 4, chosen=1, chain=chain([(1, w)]), ballot=ballot(3, 4)))
    learned = frame(LEARNED, 4, chosen=1, chain=chain([(1, w)]), count=1, data=VALUE.pack(len(w), 1, 1, 0) + w)
    effects = one.receive(T, learned)
    assert ("chosen", 0, 1, 1, w) in effects
    effects += one.pump(T + 10 * MS) + one.tick(T + 50 * MS)
    assert not [e for e in effects if e[0] == "leader" and e[3]], "no instance of its own ballot is chosen"
    notices = [raw for raw in sent_to(2, effects) if parse(raw).kind in (ACCEPT, HEARTBEAT)]
    assert notices, "the leader does not know yet that it is deposed"
    for raw in notices:
        assert not [e for e in two.receive(T + 60 * MS, raw) if e[0] == "chosen"], "an older accepted value was applied"


@pytest.mark.parametrize("established", [False, True])
def test_a_leader_that_fetches_from_its_take_over_on_steps_down(established: bool) -> None:
    """Rule 27. Only a rival can have chosen the value. Even a no-op may stand in place of the take-over."""
    core = leader(takeover=established)
    core.receive(T, learned(int(established), noops(1)))
    assert core.state()["role"] == "follower"


def test_votes_survive_a_crash_and_ballots_are_not_reused() -> None:
    """Rule 1: promises and acceptances bind the node after a restart, and a ballot belongs to one start of a node."""
    core = Core(1, members(3))
    core.start(T)
    disk = [
        e for e in core.receive(T, frame(ACCEPT, 2, ballot=ballot(4, 2), data=chunk(2, 1, [b"x"]))) if e[0] == "log"
    ]
    disk += [e for e in core.receive(T, frame(PREPARE, 3, ballot=ballot(6, 3))) if e[0] == "log"]
    again = Core(1, members(3), restart_count=2)
    for _, _, kind, instance, body in disk:
        assert again.restore(kind, instance, body)
    again.start(T)
    assert again.state()["promised"] == ballot(6, 3)
    kinds = [parse(raw).kind for raw in sent_to(2, again.receive(T, frame(ACCEPT, 2, ballot=ballot(4, 2), data=b"")))]
    assert ACCEPTED not in kinds
    again.tick(again.deadline())
    again.receive(T, frame(PREVOTE_REPLY, 2, ballot=ballot(7, 1), granted=1))
    assert again.state()["ballot"] == ballot(7, 1)


class Five:
    """Five replicas. At first, nodes 1 to 3 vote. No frame is forged, but many are lost."""

    def __init__(self) -> None:
        self.cores = {node: Core(node, self.table(1, 2, 3)) for node in range(1, 6)}
        self.chosen: dict[int, list[tuple[int, bytes]]] = {node: [] for node in self.cores}
        self.now = T
        for core in self.cores.values():
            core.start(T)

    def table(self, *voters: int) -> list[tuple[int, ...]]:
        return [(*member, VOTER if member[0] in voters else OBSERVER) for member in members(5)]

    def play(self, node: int, effects: Effects, among: tuple[int, ...], below: int = 1000) -> None:
        """Lets some nodes talk until they are quiet. A frame arrives only if its watermark is lower than ``below``."""
        steps = [(node, effects)]
        for at, done in steps:
            core = self.cores[at]
            done.extend(core.pump(self.now) + core.durable(self.now, core.state()["logged"]))
            self.chosen[at] += [(effect[2], effect[4]) for effect in done if effect[0] == "chosen"]
            for to in among:
                arriving = [raw for raw in sent_to(to, done) if parse(raw).chosen < below]
                if arriving:
                    steps.append((to, [each for raw in arriving for each in self.cores[to].receive(self.now, raw)]))

    def fetch(self, node: int, source: int, end: int, among: tuple[int, ...]) -> None:
        self.play(node, self.cores[node].receive(self.now, learned(0, self.chosen[source][:end], source)), among)

    def stand(self, node: int, voter: int) -> None:
        self.now += T
        self.play(node, self.cores[node].tick(self.now), (node, voter))


@pytest.mark.parametrize("pieces", [1, 2])
def test_a_leader_that_fetches_a_second_change_skips_no_voters(pieces: int) -> None:
    """Rule 8. The voters change from {1, 2, 3} to {1, 3, 4}, and then to {1, 3, 5}. Only the first set elects node 3."""
    five = Five()
    one, in_force = five.cores[1], 1 + ALPHA
    five.stand(1, 2)
    five.play(1, one.change(five.now, five.table(1, 3, 4))[1], (1, 2), below=in_force)
    five.fetch(3, 2, in_force, ())
    five.stand(3, 2)
    assert five.cores[3].state()["role"] == "leader"

    # Node 1 goes on with node 4, under its lower ballot. Node 4 does not hear that the last values are chosen.
    five.fetch(4, 1, in_force, (1, 4))
    five.play(1, one.peer(five.now, 3, True), (1, 4))
    five.play(1, one.tick(five.now), (1, 4))
    five.play(1, one.change(five.now, five.table(1, 3, 5))[1], (1, 4), below=in_force + 3)
    known = len(five.chosen[4])
    assert in_force + 1 < known < len(five.chosen[1])

    if pieces == 2:
        five.fetch(3, 4, in_force + 1, ())
    five.cores[3].submit(five.now, 1, [b"other"], five.now + T)
    five.fetch(3, 4, known, (3, 4))
    five.stand(3, 4)
    assert five.chosen[3][known] == five.chosen[1][known]
