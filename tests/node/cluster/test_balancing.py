"""Which groups node 1 offers to which nodes, second by second. Node 2 is an observer, and the voter 5 is down."""

import random
from collections import Counter
from types import SimpleNamespace as Fake
from typing import Any
from unittest.mock import Mock

import pytest

from marks import long_cases
from paxos.group.members.busy_leaders import BusyLeaders
from paxos.group.tasks.messages import Appointed, SpareMe
from paxos.node.cluster import balancer as balancing
from paxos.status import Leader

S, VOTERS = 10**9, (1, 3, 4, 5)
BETTER = {VOTERS: [(0.001, 3), (0.002, 4)]}
# The leaders of the groups a, b, c and so on; the circumstances; the offers, with a bar after each second.
CASES = [
    ("1134", {}, ""),
    ("11134", {}, "a3"),
    ("1" * 8 + "3" * 6 + "4" * 5, {}, "a4"),
    ("1" * 8 + "3" * 6 + "4" * 6, {}, ""),  # among many groups, a small difference is not worth a change
    ("1" * 16, {}, "a3b3c3|d4e4f4|g3h3i3|j4k4"),
    ("01111", {"refused": True}, "b3c3|b4c4||b3c3|b4c4||b3c3|b4c4"),
    ("1111", {"declining": {(3, VOTERS)}}, "a4b4"),
    ("1111", {"spared": [3]}, "a4b4|||||c3"),
    ("11134", {"appointed": 1}, "b3"),
    ("11134", {"appointed": 2}, "a3"),  # the operator has meant another leadership
    ("113344", {"writes": "04343434"}, ""),  # the instances of a and b in each second
    ("113344", {"writes": "04410000", "refused": True}, "||a3|a4"),
    ("113344", {"writes": "04420000", "refused": True}, "||a3|a4||a3"),
    ("1111", {"writes": "44444444", "spared": [3, 4]}, "|||||a3|c4"),
    ("134", {"better": BETTER, "refused": True}, "a4|a3||a4||||a3"),
    ("11113344", {"better": BETTER}, "a4b3c4|d3"),
    ("134", {"better": {(1, 3): [(0.001, 3)]}}, ""),
    ("134", {"better": BETTER, "appointed": 1}, ""),
    ("134", {"better": BETTER, "appointed": 1, "lost": 9}, "a4"),
    ("11134", {"appointed": 1, "lost": 9}, "b3"),
]


@pytest.mark.parametrize(("leaders", "case", "expected"), CASES)
def test_the_offers_of_each_second(leaders: str, case: Any, expected: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {
        "MOST_GROUPS": 3,
        "BUSY_INSTANCES": 8,
        "PERIOD_NS": 2 * S,
        "GIVE_AGAIN_NS": 3 * S,
    }.items():
        monkeypatch.setattr(balancing, name, value)
    monkeypatch.setattr("paxos.group.members.busy_leaders.SPARED_NS", 5 * S)

    def group(name: str, leader: int) -> Any:
        def transfer(to: int, forced: bool) -> None:
            offers.append(f"{name}{to}" + "!" * forced)
            led.now = led.now if "refused" in case else Leader(to, 2)

        led, engine = Fake(now=Leader(leader, 1) if leader else None), Fake(transfer=transfer)
        return Fake(name=name, node_id=1, applied=50, leadership=led, engine=engine, leads=lambda: led.now == mine)

    offers, handlers, mine = list[str](), dict[type, Any](), Leader(1, 1)
    groups = {at + 1: group(chr(ord("a") + at), int(leader)) for at, leader in enumerate(leaders)}
    engine = Fake(now=lambda: offers.count("|") * S, node=Fake(peers=lambda: {2: True, 3: True, 4: True, 5: False}))
    first = Mock(node_id=1, engine=engine, peers=Fake(on=handlers.setdefault), leads=lambda: False)
    scores = Mock(better=case.get("better", {}), declining=lambda: case.get("declining", set()))
    scores.present, scores.lost_with = lambda _: 0.1, lambda _: (0.1, case.get("lost", 0))
    first.busy_leaders = BusyLeaders(())
    balancer = balancing.Balancer(first, Mock(rows=dict.fromkeys(groups, Fake(voters=VOTERS))), groups, Mock(), scores)
    handlers[Appointed](3, Appointed(1 if "appointed" in case else 99, case.get("appointed", 1)))
    for node in case.get("spared", ()):
        handlers[SpareMe](node, SpareMe())
    for writes in case.get("writes", "0" * 8):
        groups[1].applied = groups[2].applied = groups[1].applied + int(writes)
        balancer.tick(False)
        balancer.balance(first)
        offers.append("|")
    assert "".join(offers).rstrip("|") == expected


@pytest.mark.parametrize(
    ("nodes", "count", "loss", "spread", "most"),
    [(9, 27, 0.3, 2, 27), *long_cases((30, 90, 0.1, 2, 90), (30, 3000, 0, 40, 600))],
)
def test_the_balancers_of_many_nodes_come_to_rest(nodes: int, count: int, loss: float, spread: int, most: int) -> None:
    """The last three nodes lead nothing at first. All nodes act at once, and messages take a second or are lost."""
    dice, ids, second = random.Random(1), range(1, nodes + 1), 0
    places = [node for _ in range(3 * count // nodes) for node in dice.sample(ids, nodes)]
    rows = {at + 1: Fake(voters=tuple(sorted(places[3 * at : 3 * at + 3]))) for at in range(count)}
    led = {
        id_: Fake(now=Leader(dice.choice([n for n in row.voters if n <= nodes - 3] or row.voters), 1))
        for id_, row in rows.items()
    }
    handlers: dict[int, dict[type, Any]] = {node: {} for node in ids}
    mail, moves = list[Any](), list[tuple[int, int, int]]()

    def group(me: int, id_: int) -> Any:
        engine = Fake(transfer=lambda to, forced: moves.append((second, id_, to)))
        return Fake(applied=0, leadership=led[id_], engine=engine, leads=lambda: led[id_].now.node_id == me)

    def balancer(me: int) -> Any:
        engine = Fake(now=lambda: second * S, node=Fake(peers=lambda: {node: True for node in ids if node != me}))
        peers = Fake(on=handlers[me].setdefault, send=lambda to, message: mail.append((me, to, message)))
        groups = {id_: group(me, id_) for id_, row in rows.items() if me in row.voters}
        scores = Mock(better={}, declining=set, priority=1, measure=bool)
        return balancing.Balancer(
            Mock(node_id=me, engine=engine, peers=peers, busy_leaders=BusyLeaders(())),
            Mock(rows=rows),
            groups,
            Mock(),
            scores,
        )

    balancers = {node: balancer(node) for node in ids}
    for second in range(100):
        for each in balancers.values():
            each.balance(None)
        for sender, to, message in mail:
            if dice.random() >= loss:
                handlers[to][type(message)](sender, message)
        mail.clear()
        for _, id_, to in [move for move in moves if move[0] == second]:
            led[id_].now = Leader(to, 1)
            for node in rows[id_].voters:
                balancers[node].tick(True)
    counts = Counter(each.now.node_id for each in led.values())
    assert max(counts.values()) - min(counts[node] for node in ids) <= spread
    assert moves[-1][0] < 50
    assert len(moves) <= most
