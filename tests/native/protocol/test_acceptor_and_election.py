"""One test for each transition of acceptor and election: all effects, with the records that they wait for."""

import pytest

from frames import (
    ACCEPT,
    HEARTBEAT,
    LEADER,
    LEARNED,
    PREPARE,
    PREVOTE,
    PREVOTE_REPLY,
    PROMISE,
    PROMISE_VALUE,
    REJECT,
    VALUE,
    ballot,
    chain,
    frame,
    short,
    takeover,
)
from steps import ALPHA, MS, RING, Effects, T, X, Y, Z, candidate, follower, kinds, leader, node

# ---- acceptor: prepare ----


def test_a_higher_ballot_is_promised_after_its_record_is_durable() -> None:
    core = node()
    assert short(core.receive(T, frame(PREPARE, 2, ballot=ballot(3, 2), attempt=7))) == [
        ("log", 1, "promise", 0, {"ballot": (3, 2)}, b""),
        ("send", "promise", [2], 1, {"ballot": (3, 2), "attempt": 7}, b""),
    ]
    assert core.state()["promised"] == ballot(3, 2)


def test_a_repeated_prepare_is_answered_without_a_new_record() -> None:
    core = node()
    core.receive(T, frame(PREPARE, 2, ballot=ballot(3, 2), attempt=7))
    assert short(core.receive(T, frame(PREPARE, 2, ballot=ballot(3, 2), attempt=8))) == [
        ("send", "promise", [2], 1, {"ballot": (3, 2), "attempt": 8}, b""),
    ]


@pytest.mark.parametrize("lower", [ballot(2, 3), ballot(3, 1)])
def test_a_prepare_of_a_lower_ballot_is_rejected(lower: tuple[int, int, int, int]) -> None:
    core = node(3) if lower[1] == 1 else node(1)
    core.receive(T, frame(PREPARE, 2, ballot=ballot(3, 2)))
    assert short(core.receive(T, frame(PREPARE, lower[1], ballot=lower))) == [
        ("send", "reject", [lower[1]], 1, {"ballot": lower[:2], "promised": (3, 2)}, b""),
    ]
    assert core.state()["promised"] == ballot(3, 2)


def test_a_node_without_a_higher_round_does_not_stand() -> None:
    core = node(1)
    core.receive(T, frame(PREPARE, 2, ballot=ballot(1 << 48, 2)))
    core.tick(T + 10**10)
    assert core.state()["role"] == "follower"


def test_one_forged_ballot_does_not_use_up_the_rounds() -> None:
    """Neither a request nor an answer with an absurdly high ballot has an effect."""
    core = node(1)
    core.receive(T, frame(PREPARE, 2, ballot=ballot(5, 2)))
    leap = 5 + (1 << 32)
    assert core.receive(T, frame(PREPARE, 3, ballot=ballot(leap + 1, 3))) == []
    assert core.receive(T, frame(PREVOTE_REPLY, 3, promised=ballot(1 << 48, 3))) == []
    assert core.state()["promised"] == ballot(5, 2)
    core.tick(T + 10**10)
    assert core.state()["role"] == "pre-candidate"
    core.receive(T, frame(PREPARE, 3, ballot=ballot(leap, 3)))
    assert core.state()["promised"] == ballot(leap, 3), "nobody can have missed more elections than these"


def test_a_promise_reports_accepted_values_after_they_are_durable() -> None:
    core = node()
    core.receive(T, frame(ACCEPT, 2, ballot=ballot(1, 2), instance=1, data=X))
    core.receive(T, frame(ACCEPT, 2, ballot=ballot(1, 2), instance=4, data=Y))
    assert short(core.receive(T, frame(PREPARE, 3, ballot=ballot(2, 3), attempt=1))) == [
        ("log", 3, "promise", 0, {"ballot": (2, 3)}, b""),
        ("send", "promise_value", [3], 3,
         {"ballot": (2, 3), "accepted": (1, 2), "instance": 1, "attempt": 1, "value": (1, 1)}, X),
        ("send", "promise_value", [3], 3,
         {"ballot": (2, 3), "accepted": (1, 2), "instance": 4, "attempt": 1, "value": (1, 1)}, Y),
        ("send", "promise", [3], 3, {"ballot": (2, 3), "attempt": 1, "count": 2}, b""),
    ]  # fmt: skip
    # Only instances from `first` on are reported.
    assert short(core.receive(T, frame(PREPARE, 3, ballot=ballot(2, 3), attempt=2, first=2)))[-1] == (
        "send", "promise", [3], 3, {"ballot": (2, 3), "attempt": 2, "count": 1}, b"")  # fmt: skip


def test_a_promise_reports_the_chosen_watermark() -> None:
    core = follower()
    core.receive(T, frame(ACCEPT, 2, ballot=ballot(1, 2), instance=0, data=X))
    core.receive(T, frame(HEARTBEAT, 2, chosen=1, chain=chain([(1, X)]), ballot=ballot(1, 2)))
    assert short(core.receive(T, frame(PREPARE, 3, ballot=ballot(2, 3)))) == [
        ("log", 2, "promise", 0, {"ballot": (2, 3)}, b""),
        ("send", "promise", [3], 2, {"ballot": (2, 3), "n": 1}, b""),
    ]


def test_a_ballot_counts_only_from_its_own_node() -> None:
    core = node()
    for kind in (PREPARE, ACCEPT, HEARTBEAT):
        assert core.receive(T, frame(kind, 3, ballot=ballot(3, 2))) == []
    assert core.receive(T, frame(PREPARE, 9, ballot=ballot(3, 9))) == []
    assert core.receive(T, frame(PREPARE, 1, ballot=ballot(3, 1))) == []
    assert core.state()["refused"] == 5
    assert core.state()["promised"] == (0, 0, 0, 0)


# ---- acceptor: accept ----


def test_an_accepted_higher_ballot_is_promised_by_the_same_record() -> None:
    core = node()
    assert short(core.receive(T, frame(ACCEPT, 2, ballot=ballot(1, 2), instance=3, data=X))) == [
        ("log", 1, "accept", 3, {"ballot": (1, 2), "value": (1, 1)}, X),
        ("send", "accepted", [2], 1, {"ballot": (1, 2), "first": 3, "last": 3}, b""),
        ("leader", 2, 1, False),
    ]
    assert core.state()["promised"] == ballot(1, 2)


def test_an_accept_of_the_promised_ballot_gets_a_vote() -> None:
    core = node()
    core.receive(T, frame(PREPARE, 2, ballot=ballot(3, 2)))
    assert short(core.receive(T, frame(ACCEPT, 2, ballot=ballot(3, 2), data=X))) == [
        ("log", 2, "accept", 0, {"ballot": (3, 2), "value": (1, 1)}, X),
        ("send", "accepted", [2], 2, {"ballot": (3, 2)}, b""),
        ("leader", 2, 3, False),
    ]


def test_an_accept_of_a_lower_ballot_is_rejected() -> None:
    core = node()
    core.receive(T, frame(PREPARE, 2, ballot=ballot(3, 2)))
    assert short(core.receive(T, frame(ACCEPT, 3, ballot=ballot(2, 3), data=X))) == [
        ("send", "reject", [3], 1, {"ballot": (2, 3), "promised": (3, 2)}, b""),
    ]
    assert core.state()["accepted"] == []


def test_a_repeated_accept_waits_for_the_same_record() -> None:
    core = node()
    again = frame(ACCEPT, 2, ballot=ballot(1, 2), data=X)
    core.receive(T, again)
    core.receive(T, frame(ACCEPT, 2, ballot=ballot(1, 2), instance=1, data=Y))
    assert short(core.receive(T, again)) == [("send", "accepted", [2], 1, {"ballot": (1, 2)}, b"")]


def test_a_second_value_under_one_ballot_gets_no_vote() -> None:
    core = node()
    core.receive(T, frame(ACCEPT, 2, ballot=ballot(1, 2), data=X))
    assert core.receive(T, frame(ACCEPT, 2, ballot=ballot(1, 2), data=Y)) == []


def test_a_value_of_a_higher_ballot_replaces_the_accepted_one() -> None:
    core = node()
    core.receive(T, frame(ACCEPT, 2, ballot=ballot(1, 2), data=X))
    core.receive(T, frame(ACCEPT, 3, ballot=ballot(2, 3), data=Z))
    assert core.state()["accepted"] == [(0, ballot(2, 3), Z)]


def test_an_accept_at_a_chosen_instance_is_answered_with_the_value() -> None:
    core = node()
    core.receive(T, frame(ACCEPT, 2, ballot=ballot(1, 2), data=X))
    core.receive(T, frame(HEARTBEAT, 2, chosen=1, chain=chain([(1, X)]), ballot=ballot(1, 2)))
    assert core.state()["chosen"] == 1
    assert short(core.receive(T, frame(ACCEPT, 3, ballot=ballot(2, 3), data=Z))) == [
        ("read", 0b100, 0, 1, 0),
        ("leader", 3, 2, False),
    ]


def test_an_accept_alpha_or_more_above_the_watermark_gets_no_vote() -> None:
    core = node()
    assert kinds(core.receive(T, frame(ACCEPT, 2, ballot=ballot(1, 2), instance=ALPHA - 1, data=X))) == [
        "log", "accepted", "leader"]  # fmt: skip
    assert core.receive(T, frame(ACCEPT, 2, ballot=ballot(1, 2), instance=ALPHA, data=X)) == []
    assert core.receive(T, frame(ACCEPT, 2, ballot=ballot(1, 2), instance=RING, data=X)) == []
    assert [a[0] for a in core.state()["accepted"]] == [ALPHA - 1]


# ---- election ----


def test_a_node_asks_the_others_before_it_raises_its_ballot() -> None:
    core = node()
    assert short(core.tick(core.deadline())) == [("send", "prevote", [2, 3], 0, {"ballot": (1, 1)}, b"")]
    assert core.state()["role"] == "pre-candidate"
    assert core.state()["promised"] == (0, 0, 0, 0)
    assert core.receive(T, frame(PREVOTE_REPLY, 2, ballot=ballot(1, 1), granted=0)) == []
    # An answer to another question does not count, nor does a repeated one.
    assert core.receive(T, frame(PREVOTE_REPLY, 3, ballot=ballot(9, 1), granted=1)) == []
    assert short(core.receive(T, frame(PREVOTE_REPLY, 3, ballot=ballot(1, 1), granted=1))) == [
        ("log", 1, "promise", 0, {"ballot": (1, 1)}, b""),
        ("send", "prepare", [2, 3], 1, {"ballot": (1, 1), "attempt": 1}, b""),
    ]


def test_a_repeated_prevote_grant_counts_once() -> None:
    core = node(count=5)
    core.tick(core.deadline())
    grant = frame(PREVOTE_REPLY, 2, ballot=ballot(1, 1), granted=1)
    assert core.receive(T, grant) == []
    assert core.receive(T, grant) == []
    assert core.state()["role"] == "pre-candidate"


def test_a_prevote_is_granted_unless_a_leader_is_heard() -> None:
    core = node()
    assert short(core.receive(T, frame(PREVOTE, 3, ballot=ballot(4, 3)))) == [
        ("send", "prevote_reply", [3], 0, {"ballot": (4, 3), "granted": 1}, b""),
    ]
    core.receive(T, frame(HEARTBEAT, 2, ballot=ballot(1, 2)))
    assert short(core.receive(T, frame(PREVOTE, 3, ballot=ballot(4, 3)))) == [
        ("send", "prevote_reply", [3], 0, {"ballot": (4, 3)}, b""),
    ]
    assert short(core.receive(T + 301 * MS, frame(PREVOTE, 3, ballot=ballot(4, 3)))) == [
        ("send", "prevote_reply", [3], 0, {"ballot": (4, 3), "granted": 1}, b""),
    ]


def test_a_leader_answers_a_prevote_with_a_refusal_and_a_heartbeat() -> None:
    core = leader()
    assert short(core.receive(T, frame(PREVOTE, 3, ballot=ballot(4, 3))))[:2] == [
        ("send", "prevote_reply", [3], 0, {"ballot": (4, 3), "promised": (1, 1), "n": 1}, b""),
        ("send", "heartbeat", [3], 1, {"ballot": (1, 1), "settled": 1, "n": 1}, b""),
    ]


def test_a_deposed_leader_gives_the_next_one_time_to_win() -> None:
    """The candidate may reach only some nodes, and not this leader. The refusal of one of them tells of its ballot."""
    core, now = leader(), 10 * T
    core.receive(now, frame(REJECT, 2, ballot=ballot(1, 1), promised=ballot(2, 3)))
    assert core.tick(now + MS) == []
    assert core.deadline() > now + 100 * MS
    assert kinds(core.tick(core.deadline())) == ["prevote"]


def test_a_new_ballot_is_higher_than_all_ballots_heard() -> None:
    core = node()
    core.receive(T, frame(PREPARE, 3, ballot=ballot(6, 3)))
    core.tick(core.deadline())
    core.receive(T, frame(PREVOTE_REPLY, 2, ballot=ballot(7, 1), promised=ballot(8, 2), granted=0))
    effects = short(core.receive(T, frame(PREVOTE_REPLY, 3, ballot=ballot(7, 1), promised=ballot(6, 3), granted=1)))
    assert effects[0] == ("log", 2, "promise", 0, {"ballot": (9, 1)}, b"")


def test_a_candidates_own_promise_counts_only_when_it_is_durable() -> None:
    core = node(count=3)
    core.tick(core.deadline())
    core.receive(T, frame(PREVOTE_REPLY, 2, ballot=ballot(1, 1), granted=1))
    # Prepare waits for the same record, so this answer cannot come in practice. It is no quorum alone.
    assert core.receive(T, frame(PROMISE, 2, ballot=ballot(1, 1), attempt=1)) == []
    assert short(core.durable(T, 1)) == [("leader", 1, 1, False)]


def test_a_repeated_promise_counts_once() -> None:
    core = candidate(5)
    promise = frame(PROMISE, 2, ballot=ballot(1, 1), attempt=1)
    assert core.receive(T, promise) == []
    assert core.receive(T, promise) == []
    assert core.state()["role"] == "preparing"
    assert short(core.receive(T, frame(PROMISE, 3, ballot=ballot(1, 1), attempt=1))) == [("leader", 1, 1, False)]


def test_a_promise_counts_only_with_all_its_reports() -> None:
    core = candidate()
    report = frame(PROMISE_VALUE, 2, ballot=ballot(1, 1), accepted=(1, 0, 0, 0), instance=0, attempt=1, data=X)
    other = frame(PROMISE_VALUE, 2, ballot=ballot(1, 1), accepted=(1, 0, 0, 0), instance=1, attempt=1, data=Y)
    assert core.receive(T, frame(PROMISE, 2, ballot=ballot(1, 1), attempt=1, count=2)) == []
    assert core.receive(T, report) == []
    assert core.receive(T, report) == []
    assert core.state()["role"] == "preparing"
    assert short(core.receive(T, other)) == [("leader", 1, 1, False)]


def test_promises_of_another_ballot_or_attempt_do_not_count() -> None:
    core = candidate()
    assert core.receive(T, frame(PROMISE, 2, ballot=ballot(1, 1), attempt=2)) == []
    assert core.receive(T, frame(PROMISE, 2, ballot=ballot(2, 1), attempt=1)) == []
    assert core.state()["role"] == "preparing"


def test_prepare_is_sent_again_to_nodes_that_have_not_promised() -> None:
    core = candidate(5)
    core.receive(T, frame(PROMISE, 3, ballot=ballot(1, 1), attempt=1))
    assert short(core.tick(core.deadline())) == [
        ("send", "prepare", [2, 4, 5], 1, {"ballot": (1, 1), "attempt": 1}, b"")]  # fmt: skip


def test_a_new_leader_proposes_reports_of_highest_ballots_and_fills_holes() -> None:
    core = node(count=5)
    core.receive(T, frame(ACCEPT, 2, ballot=ballot(2, 2), instance=0, data=X))
    core.receive(T, frame(PREPARE, 3, ballot=ballot(9, 3)))
    core.tick(core.deadline())
    for peer in (2, 3):
        core.receive(T, frame(PREVOTE_REPLY, peer, ballot=ballot(10, 1), granted=1))
    core.durable(T, core.state()["logged"])
    mine = ballot(10, 1)
    for peer, instance, accepted, data in [
        (2, 0, ballot(2, 2), X),
        (3, 0, ballot(3, 3), Z),
        (2, 2, ballot(4, 2), Y),
        (3, 2, ballot(1, 3), Z),
    ]:
        core.receive(
            T, frame(PROMISE_VALUE, peer, ballot=mine, accepted=accepted, instance=instance, attempt=1, data=data)
        )
    core.receive(T, frame(PROMISE, 2, ballot=mine, attempt=1, count=2))
    core.receive(T, frame(PROMISE, 3, ballot=mine, attempt=1, count=2))
    found = short(core.pump(T))
    values = [(0, (1, 1), Z), (1, (0, 0), b""), (2, (1, 1), Y), (3, (0, LEADER), takeover(1))]
    expected: Effects = []
    for number, (instance, head, data) in enumerate(values, 4):
        fields = {"ballot": (10, 1), "value": head} | ({"instance": instance} if instance else {})
        expected.append(("send", "accept", [2, 3, 4, 5], 3, fields, data))
        expected.append(("log", number, "accept", instance, {"ballot": (10, 1), "value": head}, data))
    assert found == expected


def test_a_candidates_own_acceptance_counts_as_a_report() -> None:
    core = node()
    core.receive(T, frame(ACCEPT, 2, ballot=ballot(5, 2), instance=0, data=X))
    core.tick(core.deadline())
    core.receive(T, frame(PREVOTE_REPLY, 3, ballot=ballot(6, 1), granted=1))
    core.durable(T, 2)
    core.receive(T, frame(PROMISE_VALUE, 3, ballot=ballot(6, 1), accepted=ballot(4, 3), instance=0, attempt=1, data=Z))
    core.receive(T, frame(PROMISE, 3, ballot=ballot(6, 1), attempt=1, count=1))
    assert short(core.pump(T))[0] == (
        "send", "accept", [2, 3], 2, {"ballot": (6, 1), "value": (1, 1)}, X)  # fmt: skip


def test_a_candidate_learns_chosen_values_before_it_counts_a_promise() -> None:
    """Rule 3: otherwise the candidate could propose another value for a chosen instance."""
    core = candidate()
    above = frame(PROMISE, 2, chosen=1, chain=chain([(1, X)]), ballot=ballot(1, 1), attempt=1)
    assert short(core.receive(T, above)) == [("send", "learn", [2], 0, {"end": 1, "max_bytes": 1 << 20}, b"")]
    assert core.state()["role"] == "preparing"
    learned = frame(LEARNED, 2, chosen=1, chain=chain([(1, X)]), count=1, data=VALUE.pack(len(X), 1, 1, 0) + X)
    assert short(core.receive(T, learned)) == [
        ("log", 2, "learn", 0, {"value": (1, 1)}, X),
        ("chosen", 0, 1, 1, X),
        ("send", "prepare", [2, 3], 1, {"ballot": (1, 1), "first": 1, "attempt": 2, "n": 1}, b""),
    ]
    # The promise of the first attempt no longer counts.
    assert core.receive(T, above) == []
    again = frame(PROMISE, 2, chosen=1, chain=chain([(1, X)]), ballot=ballot(1, 1), attempt=2)
    assert short(core.receive(T, again)) == [("leader", 1, 1, False)]
    assert core.state()["next"] == 1
