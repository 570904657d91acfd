"""One test for each transition of leadership and leases: all effects, with the records that they wait for."""

import pytest

from frames import (
    ACCEPT,
    ACCEPTED,
    BATCH,
    CHANGE,
    HEARTBEAT_REPLY,
    LEADER,
    OTHER_INCARNATION,
    PREPARE,
    PREVOTE,
    PREVOTE_REPLY,
    PROMISE,
    RECORD_ACCEPT,
    RECORD_BASE,
    RECORD_LEARN,
    RECORD_PROMISE,
    RECORD_WATERMARK,
    TRANSFER,
    ballot,
    chain,
    frame,
    lasting,
    record,
    short,
    takeover,
)
from leading import (
    ELECTION_NS,
    GRANT_END_NS,
    HEARTBEAT_NS,
    LEASE_MARGIN_NS,
    LEASE_NS,
    PROMISED,
    VALUES,
    beat,
    bound,
    choose,
    granted,
    heart,
    leased,
    prepare,
    reply,
    told,
)
from model_checking._bare_core import Core
from steps import MS, T, X, kinds, leader, node

# ---- the version ----


def test_the_first_value_of_a_new_leader_raises_the_version() -> None:
    core = leader(takeover=False)
    core.durable(T, 2)
    assert short(core.receive(T, frame(ACCEPTED, 2, ballot=ballot(1, 1), first=0, last=0))) == [
        ("chosen", 0, LEADER, 0, takeover(1)),
        ("leadership", 1, 1, 0),
        ("leader", 1, 1, True),
        ("send", "heartbeat", [2, 3], 1, {"ballot": (1, 1), "settled": 1, "sent_at": T, "n": 1}, b""),
    ]  # fmt: skip
    assert core.state()["leadership"] == (1, 1, 0)


def test_all_nodes_count_the_same_leadership_version() -> None:
    """Rule 27: each take-over raises the version by one."""
    core = told([(LEADER, takeover(2)), (BATCH, X), (LEADER, takeover(3))])
    values: list[tuple[int, bytes]] = [(LEADER, takeover(2)), (BATCH, X), (LEADER, takeover(3))]
    assert short(heart(core, T, values=values)) == [
        ("leader", 2, 1, True),
        ("chosen", 0, LEADER, 0, takeover(2)),
        ("leadership", 2, 1, 0),
        ("chosen", 1, BATCH, 1, X),
        ("chosen", 2, LEADER, 0, takeover(3)),
        ("leadership", 3, 2, 0),
    ]


def test_a_take_over_can_raise_the_version_but_never_lower_it() -> None:
    """Rule 27: the logs of a recovered cluster say how high its versions begin. Its new nodes know only these logs."""
    values: list[tuple[int, bytes]] = [(LEADER, takeover(2)), (LEADER, takeover(2, 7)), (LEADER, takeover(3, 1))]
    assert [e for e in heart(told(values), T, values=values) if e[0] == "leadership"] == [
        ("leadership", 2, 1, 0),
        ("leadership", 2, 8, 0),
        ("leadership", 3, 9, 0),
    ]


THREE: list[tuple[int, bytes]] = [(LEADER, takeover(2)), (LEADER, lasting(2, LEASE_NS)), (LEADER, takeover(3))]


def test_leader_version_and_lease_are_restored_from_the_log() -> None:
    core = Core(1, [(n, n * 7, n * 11) for n in (1, 2, 3)])
    for instance, (kind, data) in enumerate(THREE):
        assert core.restore(
            RECORD_ACCEPT, instance, record(RECORD_ACCEPT, ballot=ballot(1, 2), value=(0, kind), data=data)
        )
    assert core.restore(RECORD_WATERMARK, 0, record(RECORD_WATERMARK, chosen=3, chain=chain(THREE)))
    assert core.start(T) == []
    assert core.state()["leadership"] == (3, 2, LEASE_NS)


def test_take_overs_in_the_log_base_are_not_counted_twice() -> None:
    writer = told(THREE)
    heart(writer, T, values=THREE)
    [(_, _, kind, first, body)] = writer.base(T, 1, chain(THREE[:1]))
    assert (kind, first) == (RECORD_BASE, 1)
    core = Core(1, [(n, n * 7, n * 11) for n in (1, 2, 3)])
    assert core.restore_base(1, body)
    assert core.state()["leadership"] == (3, 2, LEASE_NS)
    assert core.restore(RECORD_BASE, 1, body)
    for instance in (1, 2):
        data = record(
            RECORD_LEARN, chosen=instance, chain=chain(THREE[:instance]), value=(0, LEADER), data=THREE[instance][1]
        )
        assert core.restore(RECORD_LEARN, instance, data)
    assert core.state()["leadership"] == (3, 2, LEASE_NS)
    assert core.state()["chosen"] == 3


def test_take_overs_in_a_checkpoint_are_not_counted_twice() -> None:
    core = told(THREE)
    assert core.install(T, 1, chain(THREE[:1]), leadership=(3, 2, LEASE_NS, 3))[:2] == [
        ("installed", 1, chain(THREE[:1])),
        ("leadership", 3, 2, LEASE_NS),
    ]
    assert [e for e in heart(core, T, values=THREE) if e[0] in ("chosen", "leadership")] == [
        ("chosen", 1, LEADER, 0, THREE[1][1]),
        ("chosen", 2, LEADER, 0, THREE[2][1]),
    ]
    assert core.state()["leadership"] == (3, 2, LEASE_NS)


def test_a_new_leader_does_not_undo_a_chosen_lease_length() -> None:
    """The length was chosen, and a node was told so, before the leader died. The next leader proposes the length again,
    and its own take-over right after it."""
    core = told([(LEADER, takeover(2))])
    heart(core, T, values=VALUES[:1])
    core.receive(T, frame(ACCEPT, 2, chosen=1, chain=chain(VALUES[:1]), ballot=ballot(1, 2), instance=1,
                          value=(0, LEADER), data=VALUES[1][1]))  # fmt: skip
    core.tick(T + 2 * ELECTION_NS)
    core.receive(T + 2 * ELECTION_NS, frame(PREVOTE_REPLY, 3, ballot=ballot(2, 1), granted=1))
    core.durable(T + 2 * ELECTION_NS, core.state()["logged"])
    core.receive(T + 2 * ELECTION_NS, frame(PROMISE, 3, ballot=ballot(2, 1), attempt=1))
    found = [(e[1], e[4], e[5]) for e in short(core.pump(T + 2 * ELECTION_NS)) if e[0] == "send"]
    assert found == [
        (
            "accept",
            {"ballot": (2, 1), "instance": 1, "own_from": 1, "value": (0, LEADER), "n": 1},
            lasting(2, LEASE_NS),
        ),
        ("accept", {"ballot": (2, 1), "instance": 2, "own_from": 1, "value": (0, LEADER), "n": 1}, takeover(1)),
    ]
    core.durable(T + 2 * ELECTION_NS, core.state()["logged"])
    core.receive(T + 2 * ELECTION_NS, frame(ACCEPTED, 3, ballot=ballot(2, 1), first=1, last=2))
    assert core.state()["leadership"] == (1, 2, LEASE_NS)


# ---- the length of leases ----


def test_the_lease_length_is_chosen_like_a_value_and_then_logged() -> None:
    core = leader()
    assert core.lease(T, LEASE_NS) == (True, [])
    assert short(core.pump(T)) == [
        (
            "send",
            "accept",
            [2, 3],
            1,
            {"ballot": (1, 1), "instance": 1, "value": (0, LEADER), "n": 1},
            lasting(1, LEASE_NS),
        ),
        ("log", 3, "accept", 1, {"ballot": (1, 1), "chosen": 1, "value": (0, LEADER)}, lasting(1, LEASE_NS)),
    ]
    assert core.pump(T) == []
    core.durable(T, 3)
    assert short(core.receive(T, frame(ACCEPTED, 3, ballot=ballot(1, 1), first=1, last=1))) == [
        ("chosen", 1, LEADER, 0, lasting(1, LEASE_NS)),
        ("leadership", 1, 1, LEASE_NS),
        ("log", 4, "watermark", 0, {"chosen": 2}, b""),
    ]


def test_only_a_leader_sets_the_lease_length_up_to_a_minute() -> None:
    assert told().lease(T, LEASE_NS) == (False, [])
    assert leader(takeover=False).lease(T, LEASE_NS) == (False, [])
    assert leader().lease(T, 60_000 * MS + 1) == (False, [])
    assert leader().lease(T, 60_000 * MS) == (True, [])


@pytest.mark.parametrize("length", [LEASE_NS * 2, LEASE_NS // 2, 0])
def test_a_new_lease_length_voids_earlier_grants(length: int) -> None:
    core = leased()
    asked = beat(core, T + HEARTBEAT_NS)
    reply(core, T + HEARTBEAT_NS, 2, asked, LEASE_NS)
    assert core.state()["lease_until"] == asked + LEASE_NS - LEASE_MARGIN_NS
    core.lease(T + HEARTBEAT_NS, length)
    core.pump(T + HEARTBEAT_NS)
    choose(core, T + HEARTBEAT_NS)
    assert core.state()["lease_until"] == 0
    # An answer from a node that did not know the new length no longer counts, whatever it grants.
    asked = beat(core, T + 2 * HEARTBEAT_NS)
    reply(
        core,
        T + 2 * HEARTBEAT_NS,
        2,
        asked,
        LEASE_NS,
        chosen=2,
        chain=chain([(LEADER, takeover(1)), (LEADER, lasting(1, LEASE_NS))]),
    )
    assert core.state()["lease_until"] == 0
    reply(core, T + 2 * HEARTBEAT_NS, 2, asked, length)
    assert core.state()["lease_until"] == (asked + length - length // 64 if length else 0)


# ---- the lease, for its holder ----


def test_a_lease_counts_from_its_request_minus_a_share_for_clock_drift() -> None:
    """Rule 21: the lease must end for its holder first."""
    core = leased()
    assert core.state()["lease_until"] == 0
    asked = beat(core, T + HEARTBEAT_NS)
    assert asked == T + HEARTBEAT_NS
    assert reply(core, T + HEARTBEAT_NS + 40 * MS, 2, asked, LEASE_NS) == []
    assert core.state()["lease_until"] == T + HEARTBEAT_NS + LEASE_NS - LEASE_MARGIN_NS
    # One of the two other nodes is enough, and the grant that lasts longer counts.
    later = beat(core, T + 2 * HEARTBEAT_NS)
    reply(core, T + 2 * HEARTBEAT_NS, 3, later, LEASE_NS)
    assert core.state()["lease_until"] == T + 2 * HEARTBEAT_NS + LEASE_NS - LEASE_MARGIN_NS
    # A late copy of an earlier answer does not shorten the lease.
    reply(core, T + 2 * HEARTBEAT_NS, 3, asked, LEASE_NS)
    assert core.state()["lease_until"] == T + 2 * HEARTBEAT_NS + LEASE_NS - LEASE_MARGIN_NS


def test_a_lease_lasts_as_long_as_a_quorum_has_granted_it() -> None:
    core = leased(5)
    asked = [beat(core, T + number * HEARTBEAT_NS) for number in (1, 2, 3)]
    reply(core, T + 3 * HEARTBEAT_NS, 2, asked[0], LEASE_NS)
    assert core.state()["lease_until"] == 0
    reply(core, T + 3 * HEARTBEAT_NS, 3, asked[1], LEASE_NS)
    assert core.state()["lease_until"] == asked[0] + LEASE_NS - LEASE_MARGIN_NS
    reply(core, T + 3 * HEARTBEAT_NS, 4, asked[2], LEASE_NS)
    assert core.state()["lease_until"] == asked[1] + LEASE_NS - LEASE_MARGIN_NS


def test_answers_without_a_grant_or_a_question_give_no_lease() -> None:
    core = leased()
    asked = beat(core, T + HEARTBEAT_NS)
    reply(core, T + HEARTBEAT_NS, 2, asked, 0)
    reply(core, T + HEARTBEAT_NS, 2, asked + 1, LEASE_NS)
    reply(core, T + HEARTBEAT_NS, 2, 0, LEASE_NS)  # the node has no vote
    core.receive(
        T + HEARTBEAT_NS,
        frame(
            HEARTBEAT_REPLY,
            2,
            chosen=2,
            chain=core.state()["chain"],
            ballot=ballot(1, 2),
            sent_at=asked,
            lease=LEASE_NS,
        ),
    )
    assert core.state()["lease_until"] == 0
    # A node that knows only a shorter length grants less.
    reply(core, T + HEARTBEAT_NS, 2, asked, LEASE_NS // 2)
    assert core.state()["lease_until"] == asked + LEASE_NS // 2 - LEASE_MARGIN_NS // 2
    reply(core, T + HEARTBEAT_NS, 2, asked, LEASE_NS * 4)
    assert core.state()["lease_until"] == asked + LEASE_NS - LEASE_MARGIN_NS


def test_a_member_of_a_pending_change_grants_no_lease() -> None:
    core = leased()
    core.replace(T + ELECTION_NS, 3, OTHER_INCARNATION)
    core.tick(T + ELECTION_NS - MS)
    reply(core, T + ELECTION_NS, 2, 0)
    core.replace(T + ELECTION_NS, 3, OTHER_INCARNATION)
    found = [e[4] for e in short(core.pump(T + ELECTION_NS)) if e[1] == "accept"]
    assert [fields["value"] for fields in found] == [(0, CHANGE)]  # type: ignore[index]
    choose(core, T + ELECTION_NS)
    assert core.state()["members"][2][3] > core.state()["chosen"]
    asked = beat(core, T + ELECTION_NS + HEARTBEAT_NS)
    reply(core, T + ELECTION_NS + HEARTBEAT_NS, 3, asked, LEASE_NS, inc=OTHER_INCARNATION)
    assert core.state()["lease_until"] == 0
    reply(core, T + ELECTION_NS + HEARTBEAT_NS, 2, asked, LEASE_NS)
    assert core.state()["lease_until"] == asked + LEASE_NS - LEASE_MARGIN_NS


def test_only_an_established_leader_holds_a_lease() -> None:
    core = told()
    heart(core, T)
    core.tick(T + ELECTION_NS)
    core.receive(T + ELECTION_NS, frame(PREVOTE_REPLY, 3, ballot=ballot(2, 1), granted=1))
    core.durable(T + ELECTION_NS, core.state()["logged"])
    core.receive(T + ELECTION_NS, frame(PROMISE, 3, chosen=2, chain=chain(VALUES), ballot=ballot(2, 1), attempt=1))
    assert core.state()["role"] == "leader"
    asked = beat(core, T + ELECTION_NS)
    reply(core, T + ELECTION_NS, 2, asked, LEASE_NS)
    assert core.state()["lease_until"] == 0
    core.pump(T + ELECTION_NS)
    choose(core, T + ELECTION_NS)
    assert core.state()["settled"]
    assert core.state()["lease_until"] == asked + LEASE_NS - LEASE_MARGIN_NS
    asked = beat(core, T + ELECTION_NS + HEARTBEAT_NS)
    reply(core, T + ELECTION_NS + HEARTBEAT_NS, 3, asked, LEASE_NS)
    assert core.state()["lease_until"] == asked + LEASE_NS - LEASE_MARGIN_NS
    found = core.receive(
        T + ELECTION_NS + HEARTBEAT_NS, frame(PREPARE, 3, ballot=ballot(3, 3), chosen=3, chain=core.state()["chain"])
    )
    assert kinds(found) == ["leader", "log", "promise"]
    assert core.state()["lease_until"] == 0


def test_a_single_node_holds_its_lease_alone() -> None:
    core = node(count=1)
    core.tick(core.deadline())
    core.durable(T, 1)
    core.pump(T)
    core.durable(T, 2)
    assert core.lease(T, LEASE_NS)[0]
    core.pump(T)
    core.durable(T, core.state()["logged"])
    assert core.state()["lease_until"] > T


# ---- the lease, for the nodes that grant it ----


def test_no_lease_is_granted_before_its_length_is_durable() -> None:
    core = told()
    assert short(heart(core, T, 77)) == [
        ("leader", 2, 1, True),
        ("chosen", 0, LEADER, 0, takeover(2)),
        ("leadership", 2, 1, 0),
        ("chosen", 1, LEADER, 0, lasting(2, LEASE_NS)),
        ("leadership", 2, 1, LEASE_NS),
        ("log", 3, "watermark", 0, {"chosen": 2}, b""),
        ("send", "heartbeat_reply", [2], 0, {"ballot": (1, 2), "sent_at": 77, "priority": 1, "n": 2}, b""),
    ]
    assert prepare(core, T) == PROMISED
    core = told()
    heart(core, T)
    core.durable(T, 3)
    assert short(heart(core, T, 78)) == [
        (
            "send",
            "heartbeat_reply",
            [2],
            0,
            {"ballot": (1, 2), "sent_at": 78, "lease": LEASE_NS, "priority": 1, "n": 2},
            b"",
        ),
    ]


def test_a_node_without_a_vote_grants_no_lease() -> None:
    core = Core(1, [(n, n * 7, n * 11) for n in (1, 2, 3)], incarnation=OTHER_INCARNATION)
    core.start(T)
    members = [(1, *OTHER_INCARNATION, 70), (2, 14, 22, 0), (3, 21, 33, 0)]
    core.install(T, 2, chain(VALUES), members, 1, leadership=(2, 1, LEASE_NS, 2))
    core.durable(T, core.state()["logged"])
    assert not core.state()["outsider"]
    assert granted(heart(core, T, 77)) == 0


def test_a_grant_counts_from_the_next_reading_of_the_clock() -> None:
    core = told()
    heart(core, T)
    core.durable(T, 3)
    heart(core, T, 77)
    assert core.deadline() == T + 1
    assert prepare(core, T) == []  # the grant binds at once
    # The thread was stopped for a second right after the answer.
    core.tick(T + 1000 * MS)
    assert prepare(core, T + 1000 * MS + LEASE_NS - 1) == []
    assert prepare(core, T + 1000 * MS + LEASE_NS) == PROMISED


def test_a_prepare_is_ignored_while_another_node_holds_a_lease() -> None:
    core = bound()
    assert prepare(core, T + MS) == []
    assert prepare(core, GRANT_END_NS - 1) == []
    assert core.state()["promised"] == ballot(1, 2)
    assert prepare(core, GRANT_END_NS) == PROMISED


def test_the_holder_of_a_lease_may_take_a_new_ballot() -> None:
    assert prepare(bound(), T + MS, 2) == PROMISED


def test_a_prepare_that_names_the_released_ballot_is_promised() -> None:
    assert prepare(bound(), T + MS, released=ballot(1, 2)) == PROMISED
    assert prepare(bound(), T + MS, released=ballot(2, 2)) == []
    assert prepare(bound(), T + MS, released=ballot(1, 1)) == []


def test_a_prevote_is_refused_while_another_node_holds_a_lease() -> None:
    core = bound()
    late = T + 400 * MS  # no leader is heard any more
    for by, fields in ((3, {}), (2, {"granted": 1})):
        assert short(core.receive(late, frame(PREVOTE, by, chosen=2, chain=chain(VALUES), ballot=ballot(5, by)))) == [
            ("send", "prevote_reply", [by], 0, {"ballot": (5, by), "promised": (1, 2), "n": 2} | fields, b""),
        ]
    assert kinds(core.receive(GRANT_END_NS, frame(PREVOTE, 3, chosen=2, chain=chain(VALUES), ballot=ballot(6, 3)))) == [
        "prevote_reply"
    ]


def test_no_node_stands_while_another_one_holds_a_lease() -> None:
    core = bound()
    assert core.tick(T + 2 * ELECTION_NS) == []
    assert core.state()["role"] == "follower"
    assert core.deadline() == GRANT_END_NS
    assert kinds(core.tick(GRANT_END_NS)) == ["leader", "prevote"]


def test_a_lease_is_granted_only_after_a_durable_promise() -> None:
    """Otherwise a late heartbeat of the previous leader, whose ballot is not below the promise, could take the grant
    back. Two nodes would then hold a lease."""
    core = bound()
    assert granted(heart(core, GRANT_END_NS, 77, of=3)) == 0
    assert core.state()["promised"] == ballot(1, 3)
    core.durable(GRANT_END_NS, core.state()["logged"])
    assert granted(heart(core, GRANT_END_NS, 78, of=3)) == LEASE_NS
    core.tick(GRANT_END_NS + MS)
    assert kinds(heart(core, GRANT_END_NS + 2 * MS, 79, of=2)) == ["reject"]
    assert prepare(core, GRANT_END_NS + 3 * MS, 2) == [], "the node is bound to node 3"
    assert prepare(core, GRANT_END_NS + 3 * MS, 3) == PROMISED


def test_no_second_lease_is_granted_while_one_lasts() -> None:
    """One leader may have been elected by the voters before a change, and the other, under a lower ballot, by the
    voters after it."""
    core = bound()
    for now in (T + 2 * MS, GRANT_END_NS - 1):
        assert granted(heart(core, now, 77, of=3)) == 0
        core.durable(now, core.state()["logged"])
        assert core.state()["promised"] == ballot(1, 2), "nor does it promise that ballot"
    assert prepare(core, GRANT_END_NS - 1, 3) == [], "it is still bound to node 2"


def test_a_released_lease_does_not_block_the_next_one() -> None:
    core = bound()
    assert prepare(core, T + MS, released=ballot(1, 2)) == PROMISED
    core.durable(T + MS, core.state()["logged"])
    assert granted(heart(core, T + 2 * MS, 77, of=3, round_=5)) == LEASE_NS


def test_a_starting_node_promises_no_ballot_for_one_lease_length() -> None:
    def started() -> Core:
        core = Core(1, [(n, n * 7, n * 11) for n in (1, 2, 3)])
        for instance, (kind, data) in enumerate(VALUES):
            core.restore(
                RECORD_ACCEPT, instance, record(RECORD_ACCEPT, ballot=ballot(1, 2), value=(0, kind), data=data)
            )
        core.restore(RECORD_WATERMARK, 0, record(RECORD_WATERMARK, chosen=2, chain=chain(VALUES)))
        core.start(T)
        return core

    core = started()
    for by in (2, 3):
        assert prepare(core, T + LEASE_NS - 1, by) == []
    assert core.tick(T + LEASE_NS - 1) == []
    assert prepare(core, T + LEASE_NS) == PROMISED
    # It does not grant a lease either.
    core = started()
    assert granted(heart(core, T + LEASE_NS - 1, 77)) == 0
    assert granted(heart(core, T + LEASE_NS, 77)) == LEASE_NS


def test_a_restarted_node_may_renew_the_lease_of_its_promised_ballot() -> None:
    """A node grants a lease only to the ballot it promised, and promised it while no other node held a lease. So the
    owner of this ballot is granted a lease again, and can hand over. A value may have been accepted while another node
    held a lease, so an acceptance alone allows no grant."""

    def started(*promises: tuple[int, int]) -> Core:
        core = Core(1, [(n, n * 7, n * 11) for n in (1, 2, 3)])
        for round_, by in promises:
            assert core.restore(RECORD_PROMISE, 0, record(RECORD_PROMISE, ballot=ballot(round_, by)))
        for instance, (kind, data) in enumerate(VALUES):
            core.restore(
                RECORD_ACCEPT, instance, record(RECORD_ACCEPT, ballot=ballot(1, 2), value=(0, kind), data=data)
            )
        core.restore(RECORD_WATERMARK, 0, record(RECORD_WATERMARK, chosen=2, chain=chain(VALUES)))
        core.start(T)
        return core

    core = started((1, 2))
    assert granted(heart(core, T + MS, 77)) == LEASE_NS
    assert prepare(core, T + 2 * MS) == []
    assert prepare(core, T + 2 * MS, released=ballot(1, 2)) == PROMISED
    core = started((1, 1))
    assert granted(heart(core, T + MS, 77)) == 0, "node 2 has a higher ballot, but no promise"
    assert prepare(core, T + 2 * MS, released=ballot(1, 2)) == []


def test_an_elected_leader_is_not_bound_by_its_earlier_grants() -> None:
    """Otherwise it could not promise the ballot of its successor until the previous lease would have ended."""
    core = bound()
    core.receive(T + 2 * MS, frame(TRANSFER, 2, chosen=2, chain=chain(VALUES), ballot=ballot(1, 2)))
    core.durable(T + 2 * MS, core.state()["logged"])
    core.receive(T + 2 * MS, frame(PROMISE, 3, chosen=2, chain=chain(VALUES), ballot=ballot(2, 1), attempt=1))
    assert core.state()["role"] == "leader"
    assert prepare(core, T + 3 * MS) == ["leader", *PROMISED]
