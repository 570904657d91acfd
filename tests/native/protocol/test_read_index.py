"""One test for each transition of reads without the log: the answers that count, and what the leader and other nodes
remember."""

import pytest

from frames import (
    ACCEPTED,
    HEARTBEAT,
    HEARTBEAT_REPLY,
    LEAVING,
    NOOP,
    OTHER_INCARNATION,
    PREPARE,
    PREVOTE_REPLY,
    PROMISE,
    READ_INDEX,
    READ_INDEX_REPLY,
    REJECT,
    VOTER,
    Ballot,
    ballot,
    chain,
    frame,
    incarnation,
    members,
    short,
)
from model_checking._bare_core import Core
from steps import ALPHA, MS, T, agree, candidate, change, follower, kinds, leader, learned, node
from steps import asked as replacement

AT = T + 100 * MS  # after the election and the take-over


def beat(at: int, to: tuple[int, ...] = (2, 3), chosen: int = 1) -> tuple[object, ...]:
    """The heartbeat of the round that begins at this time. The time is the number of the round."""
    return ("send", "heartbeat", list(to), 1, {"ballot": (1, 1), "settled": 1, "sent_at": at, "n": chosen}, b"")


def answer(peer: int, sent_at: int, under: Ballot | None = None, inc: tuple[int, int] | None = None) -> bytes:
    return frame(HEARTBEAT_REPLY, peer, ballot=under or ballot(1, 1), sent_at=sent_at, inc=inc)


def ask(peer: int, token: int, restart_count: int = 1, incarnation_tag: int = 0) -> bytes:
    return frame(READ_INDEX, peer, token=token, restart_count=restart_count, incarnation_tag=incarnation_tag)


def told(
    peer: int, token: int, index: int, restart_count: int = 1, incarnation_tag: int = 0, chosen: int = 1
) -> tuple[object, ...]:
    """The leader's answer to the question of another node."""
    fields = {
        "token": token,
        "restart_count": restart_count,
        "incarnation_tag": incarnation_tag,
        "index": index,
        "n": chosen,
    }
    return ("send", "read_index_reply", [peer], 0, {name: value for name, value in fields.items() if value}, b"")


def readable(
    core: Core, token: int, index: int = 5, restart_count: int = 1, incarnation_tag: int = 11
) -> list[tuple[object, ...]]:
    return core.receive(
        AT,
        frame(
            READ_INDEX_REPLY, 2, token=token, restart_count=restart_count, incarnation_tag=incarnation_tag, index=index
        ),
    )


# ---- the leader ----


def test_a_single_node_confirms_reads_alone() -> None:
    core = Core(1, [(1, 7, 11)])
    core.start(T)
    core.tick(core.deadline())
    core.durable(T, 1)
    core.pump(T)
    assert core.read(T, 7) == []
    assert core.pump(T) == [], "no instance of its own ballot is chosen yet"
    assert [effect[0] for effect in core.durable(T, 2)] == ["chosen", "leadership", "leader"]
    assert core.pump(T) == [("read_index", 1, 7)]
    assert core.pump(T) == []
    core.read(T, 8)
    assert core.pump(T) == [("read_index", 1, 8)]


def test_one_round_confirms_all_waiting_reads() -> None:
    core = leader()
    assert core.read(AT, 7) == []
    assert core.receive(AT, ask(2, 70, incarnation_tag=22)) == []
    assert core.receive(AT, ask(3, 71, restart_count=4)) == []
    assert short(core.pump(AT)) == [beat(AT)]
    assert core.pump(AT) == []
    assert short(core.receive(AT, answer(3, AT))) == [
        ("read_index", 1, 7),
        told(2, 70, 1, incarnation_tag=22),
        told(3, 71, 1, restart_count=4),
    ]
    assert core.receive(AT, answer(2, AT)) == []
    assert core.pump(AT) == []


def test_a_leader_confirms_no_read_before_it_is_established() -> None:
    core = leader(takeover=False)
    core.read(T, 7)
    core.receive(T, ask(2, 70))
    assert core.pump(T) == []
    core.durable(T, core.state()["logged"])
    settled = core.receive(T, frame(ACCEPTED, 2, ballot=ballot(1, 1)))
    assert kinds(settled) == ["chosen", "leadership", "leader", "heartbeat"]
    assert core.receive(T, answer(2, T)) == [], "that heartbeat was not sent for the reads"
    assert short(core.pump(T)) == [beat(T + 1)], "a separate round with its own number"
    assert short(core.receive(T, answer(2, T + 1))) == [("read_index", 1, 7), told(2, 70, 1)]


def test_an_answer_to_an_earlier_round_does_not_confirm_a_read() -> None:
    """Rule 20: another leader may have been elected after that answer was sent."""
    core = leader()
    assert beat(AT) in short(core.tick(AT))  # its usual heartbeat
    core.read(AT, 7)
    assert short(core.pump(AT)) == [beat(AT + 1)]
    assert core.receive(AT, answer(2, AT)) == []
    assert core.receive(AT, answer(2, AT + 2)) == [], "nor does an answer to a round that was never sent"
    assert core.receive(AT, answer(2, AT + 1)) == [("read_index", 1, 7)]


def test_an_answer_to_a_later_heartbeat_confirms_a_read() -> None:
    core = leader()
    core.read(AT, 7)
    core.pump(AT)
    later = AT + 60 * MS
    assert beat(later) in short(core.tick(later))
    assert core.receive(later, answer(2, later)) == [("read_index", 1, 7)]
    assert core.receive(later, answer(3, AT)) == [], "a late answer to the first round changes nothing"


def test_answers_under_another_ballot_do_not_count() -> None:
    core = leader()
    core.read(AT, 7)
    core.pump(AT)
    for other in (ballot(0, 1), ballot(2, 1), (1, 1, 99, 99)):
        assert core.receive(AT, answer(2, AT, other)) == []
        assert core.receive(AT, answer(3, AT, other)) == []
    assert core.receive(AT, answer(2, AT)) == [("read_index", 1, 7)]


def test_a_node_that_is_no_member_neither_confirms_nor_reads() -> None:
    core = leader()
    core.read(AT, 7)
    assert core.receive(AT, frame(READ_INDEX, 2, token=70, inc=(5, 5))) == []
    core.pump(AT)
    assert core.receive(AT, answer(2, AT, inc=(5, 5))) == []
    assert core.state()["refused"] == 2
    assert core.receive(AT, answer(3, AT)) == [("read_index", 1, 7)]


def leader_with_a_new_voter(since: int) -> Core:
    core = node()
    three = (3, *OTHER_INCARNATION, since)
    core.install(T, 10, 5, [(1, *incarnation(1), 0), (2, *incarnation(2), 0), three], version=1)
    candidate(core=core)
    core.receive(T, frame(PROMISE, 2, ballot=ballot(1, 1), attempt=1))
    core.pump(T)
    core.durable(T, core.state()["logged"])
    core.receive(T, frame(ACCEPTED, 2, ballot=ballot(1, 1), first=10, last=10))
    return core


@pytest.mark.parametrize(("since", "counts"), [(12, False), (11, True)])
def test_a_new_voter_confirms_reads_after_its_change_is_in_force(since: int, counts: bool) -> None:
    core = leader_with_a_new_voter(since)
    assert (core.state()["settled"], core.state()["chosen"]) == (True, 11)
    core.read(AT, 7)
    core.pump(AT)
    found = core.receive(AT, answer(3, AT, inc=OTHER_INCARNATION))
    assert found == ([("read_index", 11, 7)] if counts else [])
    assert core.receive(AT, answer(2, AT)) == ([] if counts else [("read_index", 11, 7)])


def test_questions_and_answers_of_a_replaced_member_are_forgotten() -> None:
    core = leader()
    now = T + 1400 * MS
    core.receive(now, frame(ACCEPTED, 2, ballot=ballot(1, 1), first=0, last=0))
    assert replacement(core, now, 3) == [(1, change(3))]
    core.receive(now, ask(3, 71))
    core.read(now, 7)
    assert kinds(core.pump(now)) == ["heartbeat"]
    core.durable(now, core.state()["logged"])
    core.receive(now, frame(ACCEPTED, 2, ballot=ballot(1, 1), first=1, last=1))
    assert core.state()["members"][2] == (3, *OTHER_INCARNATION, 1 + ALPHA)
    assert core.receive(now, answer(3, now)) == [], "the old incarnation is not a member any more"
    assert core.receive(now, answer(2, now)) == [("read_index", 1, 7)], "and the node that asked question 71 is gone"


def test_the_read_index_is_the_watermark_when_the_round_began() -> None:
    core = leader()
    core.read(AT, 7)
    core.pump(AT)
    core.submit(AT, 1, [b"a"], AT + 2000 * MS)
    core.pump(AT)
    core.durable(AT, core.state()["logged"])
    core.receive(AT, frame(ACCEPTED, 3, ballot=ballot(1, 1), first=1, last=1))
    core.receive(AT, ask(2, 70))
    assert beat(AT + 1, chosen=2) in short(core.pump(AT))
    assert core.receive(AT, answer(3, AT)) == [("read_index", 1, 7)], "the first round confirms only the first read"
    assert short(core.receive(AT, answer(3, AT + 1))) == [told(2, 70, 2, chosen=2)]


def test_each_question_in_flight_waits_for_its_own_round() -> None:
    core = leader()
    for k in range(3):
        core.read(AT, 7 + k)
        core.receive(AT, ask(2, 70 + k))
        assert short(core.pump(AT)) == [beat(AT + k)]
    core.read(AT, 10)
    for k in range(3):
        assert sorted(short(core.receive(AT, answer(3, AT + k)))) == [("read_index", 1, 7 + k), told(2, 70 + k, 1)]
    assert short(core.pump(AT)) == [beat(AT + 3)], "the answers to earlier questions leave the newest one open"


def test_a_leader_keeps_a_limited_number_of_questions() -> None:
    core = leader()
    for token in range(1, 101):
        core.read(AT, token)
        core.pump(AT)
    assert core.receive(AT, answer(3, AT + 99)) == [("read_index", 1, token) for token in (*range(1, 49), 100)]


def test_a_repeated_question_starts_no_second_round() -> None:
    core = leader()
    core.receive(AT, ask(2, 70))
    assert short(core.pump(AT)) == [beat(AT)]
    core.receive(AT, ask(2, 70))
    assert core.pump(AT) == []
    assert short(core.receive(AT, answer(3, AT))) == [told(2, 70, 1)]
    # The repeated question shows that the answer was lost. That answer is still valid.
    assert short(core.receive(AT, ask(2, 70))) == [told(2, 70, 1)]
    assert core.pump(AT) == []


def test_a_late_question_does_not_replace_a_newer_one() -> None:
    core = leader()
    core.receive(AT, ask(2, 71))
    core.receive(AT, ask(2, 70))
    assert short(core.pump(AT)) == [beat(AT)]
    assert short(core.receive(AT, answer(3, AT))) == [told(2, 71, 1)]
    assert core.receive(AT, ask(2, 70)) == []
    assert core.pump(AT) == []


def test_a_round_is_not_repeated_while_answers_may_still_come() -> None:
    """Answers may take longer than the time after which a question is repeated."""
    core = leader()
    core.receive(AT, ask(2, 70))
    core.read(AT, 7)
    core.pump(AT)
    later = AT + 100 * MS
    assert core.pump(later) == [], "no node has answered yet, but the answers are on their way"
    assert short(core.receive(later, answer(3, AT))) == [("read_index", 1, 7), told(2, 70, 1)]


def test_a_round_is_repeated_when_a_change_comes_into_force() -> None:
    """Node 3 votes from instance 12 on, and no other node answers. So the first round cannot confirm the read."""
    core = leader_with_a_new_voter(12)
    core.read(AT, 7)
    core.pump(AT)
    assert core.receive(AT, answer(3, AT, inc=OTHER_INCARNATION)) == []
    core.submit(AT, 1, [b"x"], AT + 5000 * MS)
    core.pump(AT)
    core.durable(AT, core.state()["logged"])
    core.receive(AT, frame(ACCEPTED, 2, ballot=ballot(1, 1), first=11, last=11))
    assert core.state()["chosen"] == 12
    later = AT + 100 * MS
    core.pump(later - MS)
    assert core.receive(later - MS, answer(3, later, inc=OTHER_INCARNATION)) == [], "that round has not been sent"
    assert set(kinds(core.pump(later))) == {"heartbeat"}
    assert core.receive(later, answer(3, later, inc=OTHER_INCARNATION)) == [("read_index", 12, 7)]


def test_a_waiting_read_makes_a_cut_off_node_stand() -> None:
    """Rule 6: a node that reaches a majority, but not the leader that the others hear, finally stands for election
    itself."""
    for waits in (True, False):
        core = follower(of=3)
        if waits:
            core.read(AT, 7)
        now = AT
        raised = False
        for _ in range(60):
            now = max(core.deadline(), now + MS)
            core.tick(now)
            core.pump(now)
            core.receive(now, frame(PREVOTE_REPLY, 2, ballot=ballot(2, 1), promised=ballot(1, 3)))
            raised = raised or core.state()["role"] == "preparing"
        assert raised is waits


@pytest.mark.parametrize(("restart_count", "incarnation_tag"), [(2, 22), (1, 23)])
def test_a_token_of_another_restart_or_incarnation_is_a_new_question(restart_count: int, incarnation_tag: int) -> None:
    core = leader()
    core.receive(AT, ask(2, 70, incarnation_tag=22))
    core.pump(AT)
    core.receive(AT, ask(2, 70, restart_count, incarnation_tag))
    assert short(core.pump(AT)) == [beat(AT + 1)]
    assert short(core.receive(AT, answer(3, AT))) == [told(2, 70, 1, 1, 22)], "that round is for the old question"
    assert short(core.receive(AT, answer(3, AT + 1))) == [told(2, 70, 1, restart_count, incarnation_tag)]


def test_a_leader_that_steps_down_keeps_only_its_own_questions() -> None:
    core = leader()
    core.receive(AT, ask(2, 70))
    core.read(AT, 7)
    core.pump(AT)
    core.receive(AT, frame(REJECT, 3, ballot=ballot(1, 1), promised=ballot(1, 1)))
    assert core.state()["role"] == "follower"
    assert core.receive(AT, answer(2, AT)) == [], "a node that is not the leader confirms nothing"
    assert core.pump(AT) == []
    # Elected again, under ballot (2, 1).
    now = AT + 700 * MS
    core.tick(now)
    core.receive(now, frame(PREVOTE_REPLY, 2, ballot=ballot(2, 1), granted=1))
    core.durable(now, core.state()["logged"])
    core.receive(now, frame(PROMISE, 2, ballot=ballot(2, 1), attempt=2))
    core.pump(now)
    assert core.receive(now, answer(2, AT)) == [], "an answer under the previous ballot"
    core.durable(now, core.state()["logged"])
    core.receive(now, frame(ACCEPTED, 2, ballot=ballot(2, 1), first=1, last=1))
    assert kinds(core.pump(now)) == ["heartbeat"]
    assert core.receive(now, answer(3, now + 1, ballot(2, 1))) == [("read_index", 2, 7)]
    core.receive(now, ask(2, 70))
    assert kinds(core.pump(now)) == ["heartbeat"], "the question of node 2 counts as a new one"


def test_a_token_of_0_is_refused() -> None:
    with pytest.raises(ValueError, match="not 0"):
        leader().read(AT, 0)
    core = leader()
    core.receive(AT, ask(2, 0))
    assert core.pump(AT) == []


# ---- questions that need no round ----


def ask_as_voter(peer: int, token: int, promised: Ballot | None = None, inc: tuple[int, int] | None = None) -> bytes:
    return frame(READ_INDEX, peer, promised=promised or ballot(1, 1), token=token, restart_count=1, inc=inc)


def test_a_voter_and_the_leader_confirm_a_read_without_a_round() -> None:
    core = leader()
    watermark = ("send", "heartbeat", [2], 1, {"ballot": (1, 1), "settled": 1, "n": 1}, b"")  # it asks for no lease
    assert short(core.receive(AT, ask_as_voter(2, 70))) == [watermark, told(2, 70, 1)]
    assert core.pump(AT) == []
    assert short(core.receive(AT, ask_as_voter(2, 70))) == [told(2, 70, 1)], "the first answer was lost"
    assert core.receive(AT, ask_as_voter(2, 69)) == []


def test_a_voter_that_knows_the_watermark_gets_only_the_answer() -> None:
    core = leader()
    level = {"chosen": 1, "chain": core.state()["chain"]}
    question = frame(READ_INDEX, 2, promised=ballot(1, 1), token=70, restart_count=1, **level)
    assert short(core.receive(AT, question)) == [told(2, 70, 1)]


def test_a_question_with_a_higher_promise_needs_a_round() -> None:
    core = leader()
    assert core.receive(AT, ask_as_voter(2, 70, ballot(1, 3))) == []
    assert short(core.pump(AT)) == [beat(AT)]


@pytest.mark.parametrize("voters", [4, 5])
def test_with_more_voters_a_question_needs_a_round(voters: int) -> None:
    core = leader(voters)
    assert core.receive(AT, ask_as_voter(2, 70)) == []
    assert core.receive(AT, ask_as_voter(3, 71)) == [], "it may have been sent before the read of node 2 arrived"
    assert kinds(core.pump(AT)) == ["heartbeat"]


def test_while_voters_leave_a_question_needs_a_quorum_of_the_old_ones() -> None:
    core = leader(5)
    assert core.change(T, [(number, *own, VOTER if number <= 3 else LEAVING) for number, *own in members(5)])[0]
    core.pump(T)
    assert "chosen" in kinds(agree(core, 1, T, peers=(2, 3)))
    assert core.receive(T, ask_as_voter(2, 70)) == []


def test_a_question_waits_for_the_take_over() -> None:
    assert leader(takeover=False).receive(T, ask_as_voter(2, 70)) == []


@pytest.mark.parametrize(("since", "counts"), [(12, False), (11, True)])
def test_the_question_of_a_new_voter_counts_after_its_change_is_in_force(since: int, counts: bool) -> None:
    effects = leader_with_a_new_voter(since).receive(AT, ask_as_voter(3, 70, inc=OTHER_INCARNATION))
    assert ("read_index_reply" in kinds(effects)) is counts


def test_a_question_confirms_no_other_read() -> None:
    """Rule 20: the question may be older than these reads, and its sender may have promised a higher ballot since."""
    core = leader()
    core.read(AT, 7)
    core.receive(AT, ask(3, 71))
    core.pump(AT)
    assert short(core.receive(AT, ask_as_voter(2, 70)))[1:] == [told(2, 70, 1)]
    assert core.pump(AT) == []
    assert short(core.receive(AT, answer(2, AT))) == [("read_index", 1, 7), told(3, 71, 1)]


def test_a_question_names_a_promise_that_is_not_durable_yet() -> None:
    """Rule 2: the question depends on no record, so a read never waits for the disk of its node."""
    core = follower()
    core.receive(AT, frame(PREPARE, 3, ballot=ballot(2, 3), attempt=1))
    core.read(AT, 7)
    fields = {"promised": (2, 3), "token": 7, "restart_count": 1, "incarnation_tag": 11}
    assert short(core.pump(AT)) == [("send", "read_index", [2], 0, fields, b"")]


# ---- the other nodes ----


def test_a_node_asks_its_leader_once_for_the_read_index() -> None:
    core = follower()
    assert core.read(AT, 7) == []
    assert short(core.pump(AT)) == [
        ("send", "read_index", [2], 0, {"token": 7, "restart_count": 1, "incarnation_tag": 11}, b"")
    ]
    assert core.pump(AT) == []
    assert readable(core, 7, 42) == [("read_index", 42, 7)]
    assert readable(core, 7, 42) == [], "a second answer is ignored"
    assert core.pump(AT + 1000 * MS) == []


def test_an_answer_to_another_question_is_ignored() -> None:
    core = follower()
    assert readable(core, 7) == [], "no question was asked"
    core.read(AT, 7)
    core.pump(AT)
    for token, restart_count, incarnation_tag in ((6, 2, 11), (8, 1, 11), (7, 2, 11), (7, 0, 11), (7, 1, 12)):
        assert readable(core, token, 5, restart_count, incarnation_tag) == []
    core.read(AT, 8)
    assert readable(core, 7) == [("read_index", 5, 7)], "this does not answer the newer question"
    assert readable(core, 8) == [("read_index", 5, 8)]
    assert readable(core, 0) == []


def test_a_node_repeats_an_unanswered_question() -> None:
    core = follower()
    core.read(AT, 7)
    core.pump(AT)
    again = AT + 100 * MS
    assert core.deadline() == again
    assert core.pump(again - 1) == []
    core.tick(again)
    assert [words for words in kinds(core.pump(again)) if words == "read_index"] == ["read_index"]
    assert core.deadline() <= again + 100 * MS
    assert readable(core, 7) == [("read_index", 5, 7)]
    core.tick(again + 50 * MS)
    assert core.deadline() > again + 100 * MS, "an answered question is not repeated"


def test_a_question_to_a_far_leader_is_repeated_only_if_it_may_be_lost() -> None:
    core = follower()
    core.link(1, round_trip=200 * MS)
    core.read(AT, 7)
    core.pump(AT)
    assert core.pump(AT + 500 * MS) == []
    core.peer(AT + 500 * MS, 1, True)
    assert kinds(core.pump(AT + 500 * MS)) == ["read_index"]


def test_a_node_asks_a_new_leader_at_once() -> None:
    core = follower()
    core.read(AT, 7)
    core.pump(AT)
    core.receive(AT, frame(HEARTBEAT, 2, ballot=ballot(1, 2)))
    assert core.pump(AT) == [], "this leader has been asked already"
    core.receive(AT, frame(HEARTBEAT, 3, ballot=ballot(2, 3)))
    assert short(core.pump(AT)) == [
        ("send", "read_index", [3], 0, {"token": 7, "restart_count": 1, "incarnation_tag": 11}, b"")
    ]
    core.receive(AT, frame(HEARTBEAT, 3, ballot=ballot(3, 3)))
    assert kinds(core.pump(AT)) == ["read_index"], "under its new ballot the leader does not know the question"


def test_without_a_reachable_leader_no_question_is_sent() -> None:
    core = node()
    core.read(T, 7)
    assert core.pump(T) == []
    assert core.deadline() > T, "and no timer runs for the read"
    core.receive(T, frame(HEARTBEAT, 2, ballot=ballot(1, 2)))
    core.peer(T, 1, False)
    assert core.pump(T) == []
    assert core.deadline() > T
    core.peer(T, 1, True)
    core.receive(T, frame(HEARTBEAT, 2, ballot=ballot(1, 2)))
    assert kinds(core.pump(T)) == ["read_index"]


def test_only_a_leader_answers_questions() -> None:
    core = follower()
    assert core.receive(AT, ask(3, 70)) == []
    assert core.receive(AT, answer(3, AT)) == []
    assert core.pump(AT) == []


def test_a_waiting_read_is_confirmed_after_its_node_is_elected() -> None:
    core = follower(of=3)
    core.read(AT, 7)
    core.pump(AT)
    now = AT + 700 * MS
    core.tick(now)
    core.receive(now, frame(PREVOTE_REPLY, 2, ballot=ballot(2, 1), granted=1))
    core.durable(now, core.state()["logged"])
    core.receive(now, frame(PROMISE, 2, ballot=ballot(2, 1), attempt=1))
    core.pump(now)
    core.durable(now, core.state()["logged"])
    core.receive(now, frame(ACCEPTED, 2, ballot=ballot(2, 1)))
    assert kinds(core.pump(now)) == ["heartbeat"]
    assert core.receive(now, answer(2, now + 1, ballot(2, 1))) == [("read_index", 1, 7)]


def test_a_node_without_a_vote_says_so_in_its_answer() -> None:
    """The node answers all the same: the leader steps down if it hears no majority."""
    core = Core(3, [(i, *incarnation(i)) for i in (1, 2, 3)], incarnation=OTHER_INCARNATION)
    core.start(T)
    rows = [(1, *incarnation(1), 0), (2, *incarnation(2), 0), (3, *OTHER_INCARNATION, 12)]
    core.install(T, 11, chain([(NOOP, b"")] * 11), rows, version=1)
    heartbeat = frame(HEARTBEAT, 2, chosen=11, chain=core.state()["chain"], ballot=ballot(1, 2), sent_at=77)
    assert short(core.receive(T, heartbeat))[-1] == (
        "send", "heartbeat_reply", [2], 0, {"ballot": (1, 2), "priority": 1, "n": 11}, b"")  # fmt: skip
    core.receive(T, learned(11, [(NOOP, b"")]))
    assert core.state()["chosen"] == 12
    assert short(core.receive(T, heartbeat))[-1] == (
        "send", "heartbeat_reply", [2], 0, {"ballot": (1, 2), "sent_at": 77, "priority": 1, "n": 12}, b"")  # fmt: skip
