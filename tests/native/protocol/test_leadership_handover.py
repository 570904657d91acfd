"""One test for each transition of transfers and priorities: all effects, with the records that they wait for."""

from itertools import pairwise

import pytest

from frames import HEARTBEAT, PREPARE, PREVOTE_REPLY, TRANSFER, ballot, chain, chunk, frame, short
from leading import ELECTION_NS, GRANT_END_NS, HEARTBEAT_NS, LEASE_NS, VALUES, beat, bound, choose, leased, reply, told
from model_checking._bare_core import Core
from steps import MS, T, kinds, leader, node

# ---- handing over ----


def fit(core: Core, now: int, priority: int = 1) -> Core:
    """Makes node 2 able to take over."""
    reply(core, now, 2, beat(core, now), core.state()["leadership"][2], priority)
    return core


def test_a_transfer_waits_for_the_instances_in_flight() -> None:
    core = fit(leader(), T + HEARTBEAT_NS)
    now = T + HEARTBEAT_NS
    core.submit(now, 1, [b"a"], T + 5000 * MS)
    assert kinds(core.pump(now)) == ["accept", "log"]
    assert core.transfer(now, 2) == (True, [])
    assert core.pump(now) == []
    core.submit(now, 2, [b"b"], T + 5000 * MS)
    assert core.pump(now) == []  # a new proposal waits
    choose(core, now)
    assert short(core.pump(now)) == [("send", "transfer", [2], 1, {"ballot": (1, 1), "n": 2}, b"")]
    assert core.pump(now) == []
    assert core.state()["queued"] == 1
    # Node 2 stands for election. The waiting proposal goes to it as soon as it has taken over.
    found = core.receive(
        now + MS, frame(PREPARE, 2, chosen=2, chain=core.state()["chain"], ballot=ballot(2, 2), first=2)
    )
    assert kinds(found) == ["leader", "log", "promise"]
    core.receive(now + 2 * MS, frame(HEARTBEAT, 2, chosen=2, chain=core.state()["chain"], ballot=ballot(2, 2)))
    assert short(core.pump(now + 2 * MS)) == [
        ("send", "forward", [2], 0, {"ballot": (2, 2), "restart_count": 1, "count": 1, "n": 2}, chunk(1, 2, [b"b"])),
    ]


def test_a_leader_continues_if_its_successor_does_not_take_over() -> None:
    core = fit(leader(), T + HEARTBEAT_NS)
    assert core.transfer(T + HEARTBEAT_NS, 2) == (True, [])
    assert kinds(core.pump(T + HEARTBEAT_NS)) == ["transfer"]
    core.submit(T + HEARTBEAT_NS, 1, [b"a"], T + 5000 * MS)
    assert core.pump(T + HEARTBEAT_NS) == []
    assert "leader" not in kinds(core.tick(T + HEARTBEAT_NS + 300 * MS))
    assert kinds(core.pump(T + HEARTBEAT_NS + 300 * MS)) == ["accept", "log"]
    # Now leases are switched on. This ballot has given up its lease for good, so the leader needs a new one.
    core.lease(T + HEARTBEAT_NS + 300 * MS, LEASE_NS)
    core.pump(T + HEARTBEAT_NS + 300 * MS)
    choose(core, T + HEARTBEAT_NS + 300 * MS)
    assert kinds(core.tick(T + HEARTBEAT_NS + 301 * MS)) == ["leader", "prevote"]


def test_after_a_failed_transfer_with_leases_the_leader_takes_a_new_ballot() -> None:
    core = fit(leased(), T + HEARTBEAT_NS)
    assert core.state()["lease_until"] > T
    assert core.transfer(T + HEARTBEAT_NS, 2) == (True, [])
    assert core.state()["lease_until"] == 0  # before any node is told
    assert kinds(core.pump(T + HEARTBEAT_NS)) == ["transfer"]
    assert short(core.tick(T + HEARTBEAT_NS + 300 * MS)) == [
        ("leader", 0, 0, False),
        ("send", "prevote", [2, 3], 0, {"ballot": (2, 1), "n": 2}, b""),
    ]


def test_a_lease_is_resumed_if_no_successor_was_told() -> None:
    core = fit(leased(), T + HEARTBEAT_NS)
    now = T + HEARTBEAT_NS
    until = core.state()["lease_until"]
    core.submit(now, 1, [b"a"], T + 5000 * MS)
    core.pump(now)
    assert core.transfer(now, 2)[0]
    assert core.state()["lease_until"] == 0
    fit(core, now + 250 * MS)
    core.tick(now + 300 * MS)  # an instance is still in flight, so no node was told
    assert core.state()["role"] == "leader"
    assert core.state()["lease_until"] == until + 250 * MS
    # The lease is not resumed if another node was told before.
    core = fit(leased(), now)
    assert core.transfer(now, 2)[0]
    assert kinds(core.pump(now)) == ["transfer"]
    core.submit(now, 1, [b"a"], T + 5000 * MS)
    reply(core, now, 3, beat(core, now + HEARTBEAT_NS), LEASE_NS)
    assert core.transfer(now, 3)[0]
    assert "leader" in kinds(core.tick(now + HEARTBEAT_NS + 300 * MS))


def test_an_appointed_successor_stands_at_once_and_names_the_released_ballot() -> None:
    core = bound()
    assert short(core.receive(T + 2 * MS, frame(TRANSFER, 2, chosen=2, chain=chain(VALUES), ballot=ballot(1, 2)))) == [
        ("leader", 0, 0, False),
        ("log", 4, "promise", 0, {"ballot": (2, 1)}, b""),
        ("send", "prepare", [2, 3], 4, {"ballot": (2, 1), "released": (1, 2), "first": 2, "attempt": 1, "n": 2}, b""),
    ]
    # The election fails. Next time the node stands by itself, and no ballot was released for that.
    later = GRANT_END_NS + 2 * ELECTION_NS
    core.tick(later)
    core.receive(later, frame(PREVOTE_REPLY, 3, ballot=ballot(3, 1), granted=1))
    core.durable(later, core.state()["logged"])
    found = short(core.tick(later + 100 * MS))
    assert found == [("send", "prepare", [2, 3], 5, {"ballot": (3, 1), "first": 2, "attempt": 2, "n": 2}, b"")]


@pytest.mark.parametrize(
    ("by", "of"),
    [(2, ballot(2, 2)), (3, ballot(1, 2)), (3, ballot(1, 3))],
    ids=["another ballot", "the ballot of another node", "a node that is not the leader"],
)
def test_only_the_present_leader_can_hand_over(by: int, of: tuple[int, int, int, int]) -> None:
    assert bound().receive(T + 2 * MS, frame(TRANSFER, by, chosen=2, chain=chain(VALUES), ballot=of)) == []


def test_a_node_that_may_not_lead_ignores_a_transfer() -> None:
    core = bound(priority=0)
    assert core.receive(T + 2 * MS, frame(TRANSFER, 2, chosen=2, chain=chain(VALUES), ballot=ballot(1, 2))) == []
    core = bound()
    core.resign(T + MS, False)
    assert core.receive(T + 2 * MS, frame(TRANSFER, 2, chosen=2, chain=chain(VALUES), ballot=ballot(1, 2))) == []


def test_a_leader_hands_over_only_to_a_suitable_node() -> None:
    core = fit(leader(), T + HEARTBEAT_NS)
    assert core.transfer(T + HEARTBEAT_NS, 3) == (False, [])  # nothing was heard from node 3 yet
    assert core.transfer(T + HEARTBEAT_NS, 1) == (False, [])
    assert core.transfer(T + HEARTBEAT_NS, 9) == (False, [])
    core.peer(T + HEARTBEAT_NS, 1, False)
    assert core.transfer(T + HEARTBEAT_NS, 2) == (False, [])
    core.peer(T + HEARTBEAT_NS, 1, True)
    assert core.transfer(T + HEARTBEAT_NS + 300 * MS, 2) == (False, [])  # not heard for an election timeout
    assert told().transfer(T, 2) == (False, [])
    assert fit(leader(), T + HEARTBEAT_NS, priority=0).transfer(T + HEARTBEAT_NS, 2) == (False, [])


def test_a_resigning_leader_appoints_the_best_node_at_once() -> None:
    core = leader(5)
    asked = beat(core, T + HEARTBEAT_NS)
    for peer, priority, chosen in ((2, 1, 1), (3, 2, 1), (4, 2, 0), (5, 0, 1)):
        known = {} if chosen else {"chosen": 0, "chain": 0}
        reply(core, T + HEARTBEAT_NS, peer, asked, priority=priority, **known)
    core.submit(T + HEARTBEAT_NS, 1, [b"a"], T + 5000 * MS)
    core.pump(T + HEARTBEAT_NS)
    assert short(core.resign(T + HEARTBEAT_NS, False)) == [
        ("send", "transfer", [3], 1, {"ballot": (1, 1), "n": 1}, b""),
        ("leader", 0, 0, False),
    ]
    assert core.transfer(T + HEARTBEAT_NS) == (False, [])
    assert core.state()["role"] == "follower"


def test_a_transfer_without_a_target_goes_to_the_best_node() -> None:
    core = fit(leader(), T + HEARTBEAT_NS)
    assert core.transfer(T + HEARTBEAT_NS) == (True, [])
    assert short(core.pump(T + HEARTBEAT_NS)) == [("send", "transfer", [2], 1, {"ballot": (1, 1), "n": 1}, b"")]


# ---- priorities ----


def tick_and_hear(core: Core, now: int, priority: int) -> None:
    """Node 2 tells its priority, also if a leader at rest has not asked."""
    core.tick(now)
    reply(core, now, 2, 0, priority=priority)


def test_a_leader_hands_over_to_a_caught_up_node_of_higher_priority() -> None:
    core = leader()
    now = T
    while now < T + HEARTBEAT_NS + 2 * ELECTION_NS:
        now += HEARTBEAT_NS
        reply(core, now, 2, beat(core, now), priority=2)
        assert core.pump(now) == [], now - T
    now += HEARTBEAT_NS
    beat(core, now)
    assert short(core.pump(now)) == [("send", "transfer", [2], 1, {"ballot": (1, 1), "n": 1}, b"")]


def test_each_further_transfer_by_priority_waits_twice_as_long() -> None:
    """Few nodes may hear that node, so that it hands over again. Here it does not take over at all."""
    core = leader()
    now, told = T, []
    while len(told) < 4:
        now += HEARTBEAT_NS
        tick_and_hear(core, now, 2)
        if "transfer" in kinds(core.pump(now)):
            told.append(now)
    waits = [later - earlier for earlier, later in pairwise(told)]
    # Each wait begins when the previous transfer has been given up.
    assert [round((wait - ELECTION_NS // 2) / (2 * ELECTION_NS)) for wait in waits] == [2, 4, 8]


def test_the_wait_restarts_when_the_higher_priority_was_interrupted() -> None:
    core = leader()
    now, turn = T, 0
    while True:
        now, turn = now + HEARTBEAT_NS, turn + 1
        tick_and_hear(core, now, 1 if turn == 10 else 2)
        if core.pump(now):
            break
    # The leader compares priorities at each heartbeat, before the answers arrive.
    assert (turn - 12) * HEARTBEAT_NS == 2 * ELECTION_NS


def test_the_wait_goes_on_while_two_nodes_of_higher_priority_take_turns_at_knowing_the_most() -> None:
    core = leader()
    for turn, now in enumerate(range(T + HEARTBEAT_NS, T + 3 * ELECTION_NS, HEARTBEAT_NS)):
        core.tick(now)
        if "transfer" in kinds(core.pump(now)):
            return
        core.submit(now, turn + 1, [b"a"], T + 5000 * MS)
        core.pump(now)
        choose(core, now)
        reply(core, now, 2 + turn % 2, 0, priority=2)
    pytest.fail("the leader has not handed over")


def test_an_equal_priority_causes_no_transfer() -> None:
    core = leader()
    for now in range(T + HEARTBEAT_NS, T + 5 * ELECTION_NS, HEARTBEAT_NS):
        tick_and_hear(core, now, 1)
        assert core.pump(now) == []


def test_a_node_with_priority_0_never_stands() -> None:
    core = node(priority=0)
    for _ in range(10):
        assert core.tick(core.deadline()) == []
    assert core.state()["role"] == "follower"
    assert short(core.receive(T, frame(HEARTBEAT, 2, ballot=ballot(1, 2), settled=1, sent_at=77)))[-1] == (
        "send", "heartbeat_reply", [2], 0, {"ballot": (1, 2), "sent_at": 77}, b"")  # fmt: skip
    # It votes like any other node.
    assert kinds(core.receive(T + 5000 * MS, frame(PREPARE, 3, ballot=ballot(5, 3)))) == ["log", "promise"]
