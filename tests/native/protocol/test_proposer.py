"""One test for each transition of the proposer: votes, notices, forwarded chunks, deadlines, window and batches."""

import struct
from typing import Any

import pytest

from frames import (
    ACCEPT,
    ACCEPTED,
    ASK_TRANSFER,
    FORWARD,
    FORWARD_REFUSED,
    HEARTBEAT,
    LEADER,
    LEARNED,
    NOT_AVAILABLE,
    OVERLOADED,
    PREPARE,
    PREVOTE_REPLY,
    PROMISE,
    PROMISE_VALUE,
    REJECT,
    REQUEST_ID,
    UNKNOWN,
    VALUE,
    WRITE_SETS_ID,
    ballot,
    chain,
    chunk,
    frame,
    short,
    takeover,
)
from steps import ALPHA, MS, T, X, Y, Z, agree, candidate, follower, kinds, leader, node

TAKEN_OVER = ["chosen", "leadership", "leader", "heartbeat"]

# ---- leader: acceptances ----


def test_the_leaders_own_vote_counts_only_when_it_is_durable() -> None:
    core = leader(takeover=False)
    assert (
        core.receive(T, frame(ACCEPTED, 2, ballot=ballot(1, 1))) == []
    )  # node 2 alone is no quorum, and the leader's own record is not durable yet
    assert core.state()["chosen"] == 0
    assert short(core.durable(T, 2)) == [
        ("chosen", 0, LEADER, 0, takeover(1)),
        ("leadership", 1, 1, 0),
        ("leader", 1, 1, True),
        ("send", "heartbeat", [2, 3], 1, {"ballot": (1, 1), "settled": 1, "sent_at": T, "n": 1}, b""),
    ]


def test_the_leaders_write_and_one_more_vote_choose_a_value() -> None:
    core = leader(takeover=False)
    assert core.durable(T, 2) == []
    assert kinds(core.receive(T, frame(ACCEPTED, 3, ballot=ballot(1, 1)))) == TAKEN_OVER


def test_other_voters_can_choose_a_value_before_the_leaders_write() -> None:
    core = leader(takeover=False)
    assert core.receive(T, frame(ACCEPTED, 2, ballot=ballot(1, 1))) == []
    assert kinds(core.receive(T, frame(ACCEPTED, 3, ballot=ballot(1, 1)))) == TAKEN_OVER
    assert core.state()["durable"] == 1


def test_a_repeated_vote_counts_once() -> None:
    core = leader(takeover=False)
    for _ in range(3):
        assert core.receive(T, frame(ACCEPTED, 2, ballot=ballot(1, 1))) == []


def test_a_vote_under_another_ballot_does_not_count() -> None:
    core = leader(takeover=False)
    core.durable(T, 2)
    for other in (ballot(2, 1), ballot(0, 1), (1, 1, 99, 99)):
        assert core.receive(T, frame(ACCEPTED, 2, ballot=other)) == []
    assert core.receive(T, frame(ACCEPTED, 2, ballot=ballot(1, 1), first=1, last=5)) == []
    assert core.state()["chosen"] == 0


def test_instances_chosen_out_of_order_are_delivered_in_order() -> None:
    core = leader()
    core.submit(T, 1, [b"a"], T + 2000 * MS)
    core.pump(T)
    core.submit(T, 2, [b"b"], T + 2000 * MS)
    core.pump(T)
    core.durable(T, 4)
    assert core.receive(T, frame(ACCEPTED, 2, ballot=ballot(1, 1), first=2, last=2)) == []
    assert core.receive(T, frame(ACCEPTED, 2, ballot=ballot(1, 1), first=1, last=1)) == [
        ("chosen", 1, 1, 1, chunk(1, 1, [b"a"])),
        ("chosen", 2, 1, 1, chunk(1, 2, [b"b"])),
    ]


def test_an_accept_is_sent_again_to_nodes_that_have_not_answered() -> None:
    core = leader(5)
    core.submit(T, 1, [b"a"], T + 2000 * MS)
    core.pump(T)
    core.receive(T, frame(ACCEPTED, 3, ballot=ballot(1, 1), first=1, last=1))
    for peer in (2, 3, 4, 5):
        core.receive(T + 150 * MS, frame(PREVOTE_REPLY, peer))
    found = short(core.tick(T + 200 * MS))
    assert found[0] == ("send", "accept", [2, 4, 5], 1,
                        {"ballot": (1, 1), "instance": 1, "value": (1, 1), "n": 1}, chunk(1, 1, [b"a"]))  # fmt: skip
    assert [effect[1] for effect in found] == ["accept", "heartbeat"]


def test_only_a_reject_of_the_present_ballot_ends_the_leadership() -> None:
    core = leader()
    assert core.receive(T, frame(REJECT, 2, ballot=ballot(0, 1), promised=ballot(5, 2))) == []
    assert core.receive(T, frame(REJECT, 2, ballot=ballot(1, 1), promised=ballot(5, 2))) == [("leader", 0, 0, False)]
    assert core.state()["role"] == "follower"
    effects = short(core.tick(core.deadline() + 600 * MS))
    assert effects[0] == ("send", "prevote", [2, 3], 0, {"ballot": (6, 1), "n": 1}, b"")


def test_a_prepare_of_a_higher_ballot_ends_the_leadership() -> None:
    core = leader()
    assert short(core.receive(T, frame(PREPARE, 2, ballot=ballot(2, 2), first=1))) == [
        ("leader", 0, 0, False),
        ("log", 3, "promise", 0, {"ballot": (2, 2)}, b""),
        ("send", "promise", [2], 3, {"ballot": (2, 2), "n": 1}, b""),
    ]


def test_a_leader_that_hears_no_quorum_steps_down() -> None:
    core = leader()
    assert core.state()["role"] == "leader"
    effects = short(core.tick(T + 600 * MS))
    assert effects[0] == ("send", "ask_transfer", [2, 3], 0, {"ballot": (1, 1), "n": 1}, b""), (
        "the leader tells the others that it steps down"
    )
    assert effects[1] == ("leader", 0, 0, False)
    assert core.state()["role"] == "follower"


def test_a_node_stands_soon_after_its_leader_gives_up() -> None:
    later = T + 50 * MS
    core = node()
    core.receive(T, frame(HEARTBEAT, 2, ballot=ballot(1, 2), settled=1))
    core.receive(later, frame(ASK_TRANSFER, 3, ballot=ballot(1, 2), reachable=7))
    core.receive(later, frame(ASK_TRANSFER, 2, ballot=ballot(0, 2)))
    assert core.deadline() > T + 250 * MS, "another node says so, or the leader of an older ballot"
    core.receive(later, frame(ASK_TRANSFER, 2, ballot=ballot(1, 2)))
    assert core.deadline() <= later + 50 * MS
    assert kinds(core.tick(core.deadline()))[-1] == "prevote"


def test_a_leader_that_resigned_does_not_stand_until_it_may() -> None:
    core = leader()
    assert core.resign(T, False) == [("leader", 0, 0, False)]
    assert core.tick(core.deadline()) == []
    assert core.state()["role"] == "follower"
    core.resign(T + 5000 * MS, True)
    assert kinds(core.tick(core.deadline())) == ["prevote"]


# ---- heartbeats and notices ----


def test_a_heartbeat_names_the_leader_and_is_answered() -> None:
    core = node()
    assert short(core.receive(T, frame(HEARTBEAT, 2, ballot=ballot(1, 2), settled=1, sent_at=77))) == [
        ("leader", 2, 1, True),
        ("send", "heartbeat_reply", [2], 0, {"ballot": (1, 2), "sent_at": 77, "priority": 1}, b""),
    ]


def test_a_heartbeat_of_an_old_ballot_is_rejected() -> None:
    core = node()
    core.receive(T, frame(PREPARE, 3, ballot=ballot(2, 3)))
    assert short(core.receive(T, frame(HEARTBEAT, 2, ballot=ballot(1, 2), sent_at=77))) == [
        ("send", "reject", [2], 1, {"ballot": (1, 2), "promised": (2, 3)}, b""),
    ]
    assert core.state()["leader"] == 0


def test_a_notice_applies_values_accepted_under_its_ballot() -> None:
    core = node()
    core.receive(T, frame(ACCEPT, 2, ballot=ballot(1, 2), instance=0, data=X))
    assert core.receive(T, frame(HEARTBEAT, 2, chosen=1, chain=chain([(1, X)]), ballot=ballot(1, 2)))[0] == (
        "chosen", 0, 1, 1, X)  # fmt: skip
    assert core.state()["chain"] == chain([(1, X)])


def test_the_next_accept_carries_the_notice() -> None:
    core = node()
    core.receive(T, frame(ACCEPT, 2, ballot=ballot(1, 2), instance=0, data=X))
    found = core.receive(T, frame(ACCEPT, 2, chosen=1, chain=chain([(1, X)]), ballot=ballot(1, 2), instance=1, data=Y))
    assert kinds(found) == ["log", "accepted", "chosen"]


def test_a_newer_notice_does_not_apply_an_older_accepted_value() -> None:
    core = node()
    core.receive(T, frame(ACCEPT, 2, ballot=ballot(1, 2), instance=0, data=X))
    found = short(core.receive(T, frame(HEARTBEAT, 3, chosen=1, chain=chain([(1, Z)]), ballot=ballot(2, 3))))
    assert found == [
        ("leader", 3, 2, False),
        ("send", "learn", [3], 0, {"end": 1, "max_bytes": 1 << 20}, b""),
    ]
    assert core.state()["chosen"] == 0


def test_a_notice_does_not_cover_instances_below_own_from() -> None:
    core = node()
    core.receive(T, frame(ACCEPT, 2, ballot=ballot(1, 2), instance=0, data=X))
    found = core.receive(T, frame(HEARTBEAT, 2, chosen=1, chain=chain([(1, Z)]), ballot=ballot(1, 2), own_from=1))
    assert kinds(found) == ["leader", "learn"] or kinds(found) == ["learn"]
    assert core.state()["chosen"] == 0


def test_without_a_new_accept_a_heartbeat_carries_the_notice() -> None:
    core = leader()
    core.submit(T, 1, [b"a"], T + 2000 * MS)
    core.pump(T)
    core.durable(T, 3)
    core.receive(T, frame(ACCEPTED, 2, ballot=ballot(1, 1), first=1, last=1))
    assert core.pump(T) == []
    assert core.deadline() == T + MS
    core.tick(T + MS)
    assert short(core.pump(T + MS)) == [
        ("send", "heartbeat", [2, 3], 1, {"ballot": (1, 1), "settled": 1, "n": 2}, b"")]  # fmt: skip


def test_only_notices_that_nobody_waits_for_take_more_time() -> None:
    """A node with many busy groups saves most notices, because the next Accept comes earlier."""
    for own in (True, False):
        core = leader(group=1, notice_wait=30 * MS)
        if own:
            core.submit(T, 1, [b"a"], T + 2000 * MS)
        else:
            core.receive(T, frame(FORWARD, 2, ballot=ballot(1, 1), restart_count=1, count=1, data=X))
        core.pump(T)
        agree(core, 1, T)
        sent = short(core.pump(T))
        assert core.deadline() == T + 31 * MS
        core.tick(T + 31 * MS)
        sent += short(core.pump(T + 31 * MS))
        assert [effect[2] for effect in sent] == ([[2, 3]] if own else [[2], [2, 3]])


def test_accepts_save_a_busy_group_most_heartbeats() -> None:
    core, now, beats = leader(group=1), T, []
    for i in range(1, 61):
        now += 50 * MS
        core.submit(now, i, [b"a"], now + 2000 * MS)
        core.pump(now)
        agree(core, core.state()["chosen"], now, peers=(2, 3))
        if core.deadline() <= now and "heartbeat" in kinds(core.tick(now)):
            beats.append(now - T)
    assert 2 <= len(beats) <= 4, f"3 s with values, and heartbeats at {beats}"
    while "heartbeat" not in kinds(core.tick(core.deadline())):
        assert core.deadline() <= now + 200 * MS, "without values, the others soon hear a heartbeat"


# ---- forwarding ----


def test_a_proposal_is_forwarded_under_the_leaders_ballot() -> None:
    core = follower()
    assert core.submit(T, 1, [b"a", b"b"], T + 2000 * MS) == []
    core.submit(T, 2, [b"c"], T + 2000 * MS)
    data = chunk(1, 1, [b"a", b"b"]) + chunk(1, 2, [b"c"])
    assert short(core.pump(T)) == [
        ("send", "forward", [2], 0, {"ballot": (1, 2), "restart_count": 1, "count": 2}, data)
    ]
    assert core.pump(T) == []


def test_nothing_is_forwarded_to_an_unreachable_leader() -> None:
    """The proposal stays queued. At its deadline it is certainly not executed, and the next leader can take it."""
    core = follower()
    core.peer(T, 1, False)
    core.submit(T, 1, [b"a"], T + 20 * MS)
    assert core.pump(T) == []
    core.submit(T, 2, [b"b"], T + 2000 * MS)
    assert ("settled", 1, NOT_AVAILABLE) in core.tick(T + 30 * MS)
    core.peer(T + 31 * MS, 1, True)
    core.receive(T + 31 * MS, frame(HEARTBEAT, 2, ballot=ballot(1, 2)))  # meanwhile the node had asked for an election
    sent = short(core.pump(T + 31 * MS))
    assert sent == [
        ("send", "forward", [2], 0, {"ballot": (1, 2), "restart_count": 1, "count": 1}, chunk(1, 2, [b"b"]))
    ]


def test_a_leader_that_is_heard_counts_as_reachable() -> None:
    core = follower()
    core.peer(T, 1, False)
    core.submit(T, 1, [b"a"], T + 2000 * MS)
    core.receive(T, frame(HEARTBEAT, 2, ballot=ballot(1, 2)))
    assert [kinds for _, kinds, *_ in short(core.pump(T))] == ["forward"]


def test_a_forwarded_chunk_is_taken_once_under_the_right_ballot() -> None:
    core = leader()
    forward = frame(FORWARD, 2, ballot=ballot(1, 1), restart_count=1, count=2, data=X + Y)
    assert core.receive(T, forward) == []
    assert core.receive(T, forward) == []
    assert short(core.pump(T))[0] == (
        "send", "accept", [2, 3], 1, {"ballot": (1, 1), "instance": 1, "value": (2, 1), "n": 1}, X + Y)  # fmt: skip
    assert core.receive(T, forward) == []
    assert core.pump(T) == []


@pytest.mark.parametrize(
    ("machine", "values"),
    [(WRITE_SETS_ID, [b"rows"]), (REQUEST_ID, [bytes(12)]), *[(REQUEST_ID, [bytes(n), b"call"]) for n in (4, 11, 13)]],
)
def test_a_forward_brings_no_write_set_and_no_malformed_request(machine: int, values: list[bytes]) -> None:
    core = leader()
    forged = chunk(2, 1, values, machine=machine)
    assert core.receive(T, frame(FORWARD, 2, ballot=ballot(1, 1), restart_count=1, count=1, data=forged)) == []
    assert core.pump(T) == []


@pytest.mark.parametrize(("machine", "sent"), [(REQUEST_ID, 1990 * MS), (0, T + 2000 * MS)])
def test_a_forward_has_the_time_left_of_a_request_and_leaves_other_chunks_alone(machine: int, sent: int) -> None:
    core = follower()
    core.submit(T, 1, [struct.pack("<Iq", 7, T + 2000 * MS), b"call"], T + 2000 * MS, machine)
    (forward,) = short(core.pump(T + 10 * MS))
    assert forward[-1] == chunk(1, 1, [struct.pack("<Iq", 7, sent), b"call"], machine=machine)


def test_a_request_waits_for_room_in_the_window() -> None:
    core = leader(window=1)
    core.submit(T, 1, [b"a"], T + 2000 * MS)
    core.submit(T, 2, [bytes(12), b"call"], T + 2000 * MS, REQUEST_ID)
    assert "request" not in [effect[0] for effect in core.pump(T)]
    agree(core, 1, T)
    assert ("request", 2, 1) in core.pump(T)


def test_a_chunk_forwarded_under_another_ballot_is_not_taken() -> None:
    core = leader()
    for other in (ballot(2, 1), (1, 1, 0, 0)):
        assert core.receive(T, frame(FORWARD, 2, ballot=other, restart_count=1, count=1, data=X)) == []
    assert core.state()["queued"] == 0
    assert core.receive(T, frame(FORWARD, 2, ballot=ballot(1, 1), restart_count=1, count=1, data=Z)) == []
    assert core.state()["queued"] == 0, "the sender forwards a chunk of another node"
    assert core.state()["refused"] == 1


def test_a_chunk_of_an_earlier_start_is_not_taken() -> None:
    core = leader()
    core.receive(
        T, frame(FORWARD, 2, ballot=ballot(1, 1), restart_count=2, count=1, data=chunk(2, 1, [b"new"], restart_count=2))
    )
    assert core.state()["queued"] == 1
    core.receive(T, frame(FORWARD, 2, ballot=ballot(1, 1), restart_count=1, count=1, data=Y))
    assert core.state()["queued"] == 1


def test_a_full_queue_refuses_a_chunk_and_its_late_copies() -> None:
    """An empty queue takes a chunk of any size. Otherwise a node with higher limits could never propose its largest
    values."""
    core = leader(queue_bytes=200)
    big = chunk(2, 2, [b"x" * 300])
    forward = frame(FORWARD, 2, ballot=ballot(1, 1), restart_count=1, count=2, data=X + big)
    assert short(core.receive(T, forward)) == [
        (
            "send",
            "forward_refused",
            [2],
            0,
            {"ballot": (1, 1), "restart_count": 1, "reason": OVERLOADED, "count": 1, "incarnation_tag": 22, "n": 1},
            struct.pack("<Q", 2),
        ),
    ]
    core.pump(T)
    small = frame(
        FORWARD, 2, ballot=ballot(1, 1), restart_count=1, count=1, data=Y
    )  # the same sequence number as the refused one
    assert core.receive(T, small) == []
    assert core.pump(T) == []


def test_a_leader_that_stepped_down_refuses_chunks_and_remembers_them() -> None:
    core = leader()
    core.receive(T, frame(REJECT, 2, ballot=ballot(1, 1), promised=ballot(1, 1)))
    forward = frame(FORWARD, 2, ballot=ballot(1, 1), restart_count=1, count=1, data=X)
    assert short(core.receive(T, forward)) == [
        (
            "send",
            "forward_refused",
            [2],
            0,
            {"ballot": (1, 1), "restart_count": 1, "reason": NOT_AVAILABLE, "count": 1, "incarnation_tag": 22, "n": 1},
            struct.pack("<Q", 1),
        ),
    ]
    assert core.receive(T, forward) == []


def test_a_leader_that_steps_down_returns_forwarded_chunks() -> None:
    core = leader(window=1)
    core.submit(T, 1, [b"mine"], T + 2000 * MS)
    core.pump(T)  # fills the window
    core.submit(T, 2, [b"mine too"], T + 2000 * MS)
    core.receive(T, frame(FORWARD, 2, ballot=ballot(1, 1), restart_count=1, count=1, data=X))
    core.receive(T, frame(FORWARD, 3, ballot=ballot(1, 1), restart_count=1, count=1, data=Z))
    refused = {"ballot": (1, 1), "restart_count": 1, "reason": NOT_AVAILABLE, "count": 1, "incarnation_tag": 22, "n": 1}
    assert short(core.receive(T, frame(REJECT, 2, ballot=ballot(1, 1), promised=ballot(2, 2)))) == [
        ("send", "forward_refused", [2], 0, refused, struct.pack("<Q", 1)),
        ("send", "forward_refused", [3], 0, {**refused, "incarnation_tag": 33}, struct.pack("<Q", 1)),
        ("leader", 0, 0, False),
    ]
    # The chunk that had not left goes to the next leader. The proposed one does not.
    core.receive(T, frame(HEARTBEAT, 2, ballot=ballot(2, 2)))
    assert short(core.pump(T)) == [
        (
            "send",
            "forward",
            [2],
            0,
            {"ballot": (2, 2), "restart_count": 1, "count": 1, "n": 1},
            chunk(1, 2, [b"mine too"]),
        )
    ]


def refusal() -> bytes:
    """Node 2 has certainly not proposed the first chunk of node 1."""
    return frame(
        FORWARD_REFUSED,
        2,
        ballot=ballot(1, 2),
        restart_count=1,
        reason=NOT_AVAILABLE,
        count=1,
        incarnation_tag=11,
        data=struct.pack("<Q", 1),
    )


def test_a_chunk_refused_after_a_hand_over_goes_to_the_new_leader() -> None:
    core = follower()
    core.submit(T, 1, [b"a"], T + 2000 * MS)
    core.pump(T)
    core.receive(T, frame(HEARTBEAT, 3, ballot=ballot(2, 3)))
    assert core.pump(T) == [], "the old leader may still propose the chunk"
    assert core.receive(T, refusal()) == []
    assert short(core.pump(T)) == [
        ("send", "forward", [3], 0, {"ballot": (2, 3), "restart_count": 1, "count": 1}, chunk(1, 1, [b"a"]))
    ]


def test_a_refused_chunk_goes_only_to_the_next_leader() -> None:
    core = follower()
    core.submit(T, 1, [b"a"], T + 2000 * MS)
    core.pump(T)
    assert core.receive(T, refusal()) == []
    assert core.pump(T) == [], "this leader would take a second copy for a duplicate"
    core.receive(T, frame(HEARTBEAT, 3, ballot=ballot(2, 3)))
    assert short(core.pump(T)) == [
        ("send", "forward", [3], 0, {"ballot": (2, 3), "restart_count": 1, "count": 1}, chunk(1, 1, [b"a"]))
    ]
    # A late copy of the old refusal does not count for the new leader.
    assert core.receive(T, refusal()) == []
    core.receive(T, frame(HEARTBEAT, 2, ballot=ballot(3, 2)))
    assert core.pump(T) == []


def test_an_overload_refusal_settles_the_chunk() -> None:
    core = follower()
    core.submit(T, 1, [b"a"], T + 2000 * MS)
    core.pump(T)
    for restart_count, incarnation_tag in (
        (2, 11),
        (1, 99),
        (1, 11),
    ):  # another start, another incarnation, and the present ones
        found = core.receive(
            T,
            frame(
                FORWARD_REFUSED,
                2,
                ballot=ballot(1, 2),
                restart_count=restart_count,
                incarnation_tag=incarnation_tag,
                reason=OVERLOADED,
                count=1,
                data=struct.pack("<Q", 1),
            ),
        )
        assert found == ([("settled", 1, OVERLOADED)] if (restart_count, incarnation_tag) == (1, 11) else [])


def test_a_forwarded_chunk_is_unknown_after_the_next_leader_is_established() -> None:
    core = follower()
    core.submit(T, 1, [b"a"], T + 2000 * MS)
    core.pump(T)
    assert core.receive(T, frame(HEARTBEAT, 3, ballot=ballot(2, 3))) == [("leader", 3, 2, False)]
    assert core.receive(T, frame(HEARTBEAT, 3, ballot=ballot(2, 3), settled=1))[0] == ("leader", 3, 2, True)
    # The take-over of the new leader ends below instance 1, which is not applied here yet.
    assert core.state()["chosen"] == 0
    learned = frame(LEARNED, 3, chosen=1, chain=chain([(0, b"")]), count=1, data=VALUE.pack(0, 0, 0, 0))
    # The old leader is still connected, and may yet say that it has not taken the chunk.
    assert "settled" not in kinds(core.receive(T, learned))
    assert ("settled", 1, UNKNOWN) not in core.tick(T + 299 * MS)
    assert core.deadline() <= T + 300 * MS
    assert ("settled", 1, UNKNOWN) in core.tick(T + 300 * MS)


def test_a_chunk_forwarded_to_a_lost_leader_is_unknown_at_once() -> None:
    core = follower()
    core.submit(T, 1, [b"a"], T + 2000 * MS)
    core.pump(T)
    core.receive(T, frame(HEARTBEAT, 3, ballot=ballot(2, 3), settled=1))
    learned = frame(LEARNED, 3, chosen=1, chain=chain([(0, b"")]), count=1, data=VALUE.pack(0, 0, 0, 0))
    core.receive(T, learned)
    assert ("settled", 1, UNKNOWN) in core.peer(T + MS, 1, False)
    core = follower()
    core.submit(T, 1, [b"a"], T + 2000 * MS)
    core.pump(T)
    core.peer(T, 1, False)
    core.receive(T, frame(HEARTBEAT, 3, ballot=ballot(2, 3), settled=1))
    assert core.receive(T, learned)[-1] == ("settled", 1, UNKNOWN)


def test_a_late_refusal_of_the_old_leader_still_counts() -> None:
    """A leader that hands over refuses chunks that come too late. The news of the next leader may arrive first."""
    core = follower()
    core.submit(T, 1, [b"a"], T + 2000 * MS)
    core.pump(T)
    core.receive(T, frame(HEARTBEAT, 3, ballot=ballot(2, 3), settled=1))
    core.receive(T, frame(LEARNED, 3, chosen=1, chain=chain([(0, b"")]), count=1, data=VALUE.pack(0, 0, 0, 0)))
    assert core.receive(T + MS, refusal()) == []
    assert short(core.pump(T + MS)) == [
        ("send", "forward", [3], 0, {"ballot": (2, 3), "restart_count": 1, "count": 1, "n": 1}, chunk(1, 1, [b"a"])),
    ]
    assert "settled" not in kinds(core.tick(T + 400 * MS))


# ---- deadlines of proposals ----


def test_an_unsent_proposal_is_not_available_at_its_deadline() -> None:
    core = node()
    core.submit(T, 1, [b"a"], T + 10 * MS)
    core.submit(T, 2, [b"b"], T + 2000 * MS)
    assert ("settled", 1, NOT_AVAILABLE) in core.tick(T + 20 * MS)
    core.receive(T + 20 * MS, frame(HEARTBEAT, 2, ballot=ballot(1, 2)))
    assert short(core.pump(T + 20 * MS))[0][5] == chunk(1, 2, [b"b"])


def test_a_leader_does_not_propose_an_expired_chunk() -> None:
    core = leader(window=1)
    core.submit(T, 1, [b"fills the window"], T + 2000 * MS)
    core.pump(T)
    core.submit(T, 2, [b"late"], T + 10 * MS)
    core.pump(T)
    assert ("settled", 2, NOT_AVAILABLE) in core.tick(T + 20 * MS)
    core.durable(T + 20 * MS, 3)
    core.receive(T + 20 * MS, frame(ACCEPTED, 2, ballot=ballot(1, 1), first=1, last=1))
    assert "accept" not in kinds(core.pump(T + 20 * MS))


@pytest.mark.parametrize("where", ["proposed", "forwarded"])
def test_a_sent_proposal_is_unknown_at_its_deadline(where: str) -> None:
    core = leader() if where == "proposed" else follower()
    core.submit(T, 1, [b"a"], T + 10 * MS)
    assert len(core.pump(T)) > 0
    assert ("settled", 1, UNKNOWN) in core.tick(T + 20 * MS)


def test_a_checkpoint_ends_only_the_proposals_that_it_may_cover() -> None:
    core = follower()
    for seq, watermark in (1, 19), (2, 20):
        core.receive(T, frame(HEARTBEAT, 2, chosen=watermark, ballot=ballot(1, 2)))
        core.submit(T, seq, [b"forwarded"], T + 9000 * MS)
        core.pump(T)
    assert "forward" in kinds(core.peer(T, 1, True))  # the leader may have chosen the first copies
    core.submit(T, 3, [b"queued"], T + 9000 * MS)
    assert [e for e in core.install(T, 20, 4711) if e[0] == "settled"] == [("settled", 1, UNKNOWN)]


def test_a_proposal_wakes_its_node_only_when_something_is_due() -> None:
    core = follower()
    core.submit(T, 1, [b"a"], T + 2000 * MS)
    core.pump(T)
    assert core.deadline() >= T + 300 * MS


def test_a_chosen_proposal_does_not_expire() -> None:
    core = leader()
    core.submit(T, 1, [b"a"], T + 10 * MS)
    core.pump(T)
    core.durable(T, 3)
    core.receive(T, frame(ACCEPTED, 2, ballot=ballot(1, 1), first=1, last=1))
    assert [e for e in core.tick(T + 20 * MS) if e[0] == "settled"] == []


# ---- window, batches, alpha ----


def test_the_window_limits_instances_in_flight_and_waiting_chunks_are_packed() -> None:
    core = leader(window=2)
    for seq in range(1, 6):
        core.submit(T, seq, [b"%d" % seq], T + 2000 * MS)
        core.pump(T)
    assert core.state()["next"] == 3
    core.durable(T, 99)
    core.receive(T, frame(ACCEPTED, 2, ballot=ballot(1, 1), first=1, last=1))
    found = short(core.pump(T))
    assert kinds(core.pump(T)) == []
    assert [(e[0], e[5]) for e in found if e[0] == "log"] == [
        ("log", chunk(1, 3, [b"3"]) + chunk(1, 4, [b"4"]) + chunk(1, 5, [b"5"]))]  # fmt: skip


@pytest.mark.parametrize(
    ("limits", "batches"),
    [({"batch_values": 3}, [[1], [2, 3]]), ({"batch_bytes": 80}, [[1], [2, 3]]), ({"batch_values": 1}, [[1], [2]])],
)
def test_batches_keep_their_limits(limits: dict[str, Any], batches: list[list[int]]) -> None:
    """Chunks of 1, 1 and 2 values wait for room in the window. A chunk above a limit is proposed alone."""
    core = leader(window=1, **limits)
    core.submit(T, 1, [b"a", b"b", b"c", b"d"], T + 2000 * MS)
    for seq in (2, 3, 4):
        core.submit(T, seq, [b"e"] if seq < 4 else [b"f", b"g"], T + 2000 * MS)
    found = []
    for instance in (1, 2):
        logs = [e for e in short(core.pump(T)) if e[0] == "log"]
        assert len(logs) == 1
        assert isinstance(logs[0][5], bytes)
        at, seqs = 0, []
        while at < len(logs[0][5]):
            seqs.append(int.from_bytes(logs[0][5][at + 16 : at + 24], "little"))
            at += 32 + int.from_bytes(logs[0][5][at : at + 4], "little")
        found.append(seqs)
        core.durable(T, 99)
        core.receive(T, frame(ACCEPTED, 2, ballot=ballot(1, 1), first=instance, last=instance))
    assert found == batches


def test_nothing_is_proposed_alpha_instances_above_the_watermark() -> None:
    core = candidate()
    core.receive(
        T, frame(PROMISE_VALUE, 2, ballot=ballot(1, 1), accepted=(1, 0, 0, 0), instance=200, attempt=1, data=X)
    )
    core.receive(T, frame(PROMISE, 2, ballot=ballot(1, 1), attempt=1, count=1))
    core.submit(T, 1, [b"a"], T + 2000 * MS)
    logs = [e for e in core.pump(T) if e[0] == "log"]
    assert [e[3] for e in logs] == list(range(ALPHA))
    core.durable(T, 999)
    core.receive(T, frame(ACCEPTED, 2, ballot=ballot(1, 1), first=0, last=9))
    assert [e[3] for e in core.pump(T) if e[0] == "log"] == list(range(ALPHA, ALPHA + 10))
