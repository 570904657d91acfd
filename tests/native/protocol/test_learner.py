"""One test for each transition of the learner, of the restored log, and of hints from the host."""

import pytest

from frames import (
    ACCEPT,
    HEARTBEAT,
    LEADER,
    LEARN,
    LEARNED,
    PREPARE,
    PREVOTE,
    PREVOTE_REPLY,
    RECORD_ACCEPT,
    RECORD_LEARN,
    RECORD_PROMISE,
    RECORD_WATERMARK,
    VALUE,
    ballot,
    chain,
    frame,
    members,
    record,
    short,
    takeover,
)
from model_checking._bare_core import Core
from steps import MS, RING, T, X, Y, Z, follower, kinds, leader, node

# ---- learning ----


def test_a_node_that_is_behind_asks_one_node_at_a_time() -> None:
    core = node()
    ahead = frame(PREVOTE_REPLY, 3, chosen=5, chain=99)
    assert short(core.receive(T, ahead)) == [("send", "learn", [3], 0, {"end": 5, "max_bytes": 1 << 20}, b"")]
    assert core.receive(T, ahead) == []
    # Without an answer the next node in turn is asked.
    assert [e for e in short(core.tick(T + 126 * MS)) if e[1] == "learn"] == [
        ("send", "learn", [2], 0, {"end": 5, "max_bytes": 1 << 20}, b"")]  # fmt: skip


def test_a_late_answer_does_not_delay_the_next_question() -> None:
    core = follower()
    known = {"chosen": 1, "chain": chain([(1, X)])}
    # Node 3 calls the first instance chosen, and this node asks for it. Then the leader's Accept and notice bring it.
    assert kinds(core.receive(T, frame(PREVOTE_REPLY, 3, **known))) == ["learn"]
    core.receive(T, frame(ACCEPT, 2, ballot=ballot(1, 2), instance=0, data=X))
    core.receive(T, frame(HEARTBEAT, 2, ballot=ballot(1, 2), settled=1, **known))
    assert core.state()["chosen"] == 1
    assert kinds(core.receive(T, frame(PREVOTE_REPLY, 3, chosen=2, chain=99))) == ["learn"]


def test_learned_values_are_logged_and_the_next_ones_requested() -> None:
    core = node()
    core.receive(T, frame(PREVOTE_REPLY, 3, chosen=3, chain=99))
    two = VALUE.pack(len(X), 1, 1, 0) + X + VALUE.pack(0, 0, 0, 0)
    learned = frame(LEARNED, 3, chosen=3, chain=99, count=2, data=two)
    assert short(core.receive(T, learned)) == [
        ("log", 1, "learn", 0, {"value": (1, 1)}, X),
        ("chosen", 0, 1, 1, X),
        ("log", 2, "learn", 1, {"chosen": 1, "value": (0, 0)}, b""),
        ("chosen", 1, 0, 0, b""),
        ("send", "learn", [3], 0, {"first": 2, "end": 3, "max_bytes": 1 << 20, "n": 2}, b""),
    ]
    assert core.state()["chain"] == chain([(1, X), (0, b"")])
    # A copy changes nothing, and triggers no further question.
    assert core.receive(T, learned) == []


def test_learned_values_above_a_gap_are_not_used() -> None:
    core = node()
    assert kinds(core.receive(T, frame(LEARNED, 3, chosen=3, first=1, count=1, data=VALUE.pack(0, 0, 0, 0)))) == [
        "learn"
    ]
    assert core.state()["chosen"] == 0


def test_learned_values_above_the_senders_watermark_are_refused() -> None:
    core = node()
    assert core.receive(T, frame(LEARNED, 3, chosen=0, count=1, data=VALUE.pack(0, 0, 0, 0))) == []
    assert core.state()["refused"] == 1


def test_a_node_serves_values_up_to_its_watermark() -> None:
    core = leader()
    assert core.receive(T, frame(LEARN, 2, first=0, end=9, max_bytes=1000)) == [("read", 0b10, 0, 1, 1000)]
    assert core.receive(T, frame(LEARN, 2, first=1, end=9, max_bytes=1000)) == []
    assert core.receive(T, frame(LEARN, 2, first=0, end=0, max_bytes=1000)) == []


def test_a_different_chain_checksum_is_reported_once() -> None:
    core = leader()
    good = frame(PREVOTE_REPLY, 2, chosen=1, chain=chain([(LEADER, takeover(1))]))
    bad = frame(PREVOTE_REPLY, 2, chosen=1, chain=chain([(LEADER, takeover(1))]) ^ 1)
    assert core.receive(T, good) == []
    assert core.receive(T, bad) == [("diverged", 1, 2)]
    assert core.receive(T, bad) == []


# ---- log ----


def test_a_seal_records_the_watermark() -> None:
    core = leader()
    assert short(core.seal()) == [("log", 3, "watermark", 0, {"chosen": 1}, b"")]


def restored(*records: tuple[int, int, bytes]) -> Core:
    core = Core(1, members(3), restart_count=2)
    for kind, instance, body in records:
        assert core.restore(kind, instance, body)
    return core


def test_a_restored_node_never_uses_a_promised_round_again() -> None:
    core = restored((RECORD_PROMISE, 0, record(RECORD_PROMISE, ballot=ballot(5, 1))),
                    (RECORD_PROMISE, 0, record(RECORD_PROMISE, ballot=ballot(4, 2))))  # fmt: skip
    assert core.state()["promised"] == ballot(5, 1), "the highest promise counts, not the last one"
    core.start(T)
    assert short(core.tick(core.deadline()))[0][4] == {"ballot": (6, 1)}
    assert short(core.receive(T, frame(PREPARE, 2, ballot=ballot(4, 2))))[0][1] == "reject"


def test_restored_acceptances_are_reported_in_promises() -> None:
    core = restored(
        (RECORD_ACCEPT, 0, record(RECORD_ACCEPT, ballot=ballot(2, 2), data=X)),
        (RECORD_ACCEPT, 0, record(RECORD_ACCEPT, ballot=ballot(1, 3), data=Z)),
    )
    assert core.state()["accepted"] == [(0, ballot(2, 2), X)], (
        "the highest ballot counts, not the last record (rule 14)"
    )
    core.start(T)
    assert kinds(core.receive(T, frame(PREPARE, 3, ballot=ballot(3, 3)))) == ["log", "promise_value", "promise"]
    again = short(core.receive(T, frame(ACCEPT, 3, ballot=ballot(3, 3), data=X)))
    assert again[0][:4] == ("log", 2, "accept", 0)


def test_a_restored_acceptance_implies_its_promise() -> None:
    core = restored((RECORD_ACCEPT, 0, record(RECORD_ACCEPT, ballot=ballot(7, 2), data=X)))
    assert core.state()["promised"] == ballot(7, 2)


def test_later_records_restore_the_watermark() -> None:
    one = chain([(1, X)])
    core = restored(
        (RECORD_ACCEPT, 0, record(RECORD_ACCEPT, ballot=ballot(1, 2), data=X)),
        (RECORD_ACCEPT, 1, record(RECORD_ACCEPT, ballot=ballot(1, 2), chosen=1, chain=one, data=Y)),
    )
    assert (core.state()["chosen"], core.state()["chain"]) == (1, one)
    core = restored(
        (RECORD_ACCEPT, 0, record(RECORD_ACCEPT, ballot=ballot(1, 2), data=X)),
        (RECORD_WATERMARK, 0, record(RECORD_WATERMARK, chosen=1, chain=one)),
        (RECORD_LEARN, 1, record(RECORD_LEARN, chosen=1, chain=one, data=Y)),
    )
    assert (core.state()["chosen"], core.state()["chain"]) == (2, chain([(1, X), (1, Y)]))
    assert core.state()["accepted"] == []


def test_after_a_restart_a_fetched_value_replaces_an_accepted_one() -> None:
    core = restored(
        (RECORD_ACCEPT, 0, record(RECORD_ACCEPT, ballot=ballot(1, 2), data=X)),
        (RECORD_LEARN, 0, record(RECORD_LEARN, data=Z)),
    )
    assert core.state()["chain"] == chain([(1, Z)])


GOOD = record(RECORD_ACCEPT, ballot=ballot(1, 2), data=X)


@pytest.mark.parametrize(
    ("kind", "instance", "body"),
    [
        (RECORD_PROMISE, 0, record(RECORD_PROMISE, ballot=ballot(1, 2))[:-1]),
        (RECORD_PROMISE, 0, b""),
        (RECORD_WATERMARK, 0, record(RECORD_WATERMARK) + b"\0"),
        (RECORD_WATERMARK, 0, record(RECORD_WATERMARK, chosen=2, chain=chain([(1, X), (0, b"")]))),
        (RECORD_WATERMARK, 0, record(RECORD_WATERMARK, chosen=1, chain=chain([(1, X)]) ^ 1)),
        (RECORD_WATERMARK, 0, record(RECORD_WATERMARK, chosen=0, chain=1)),
        (RECORD_ACCEPT, 0, GOOD[:-1]),
        (RECORD_ACCEPT, 0, GOOD + b"\0"),
        (RECORD_ACCEPT, 0, GOOD[:40]),
        (RECORD_ACCEPT, 0, record(RECORD_ACCEPT, ballot=(0, 0, 0, 0), data=X)),
        (RECORD_ACCEPT, RING, GOOD),
        (RECORD_ACCEPT, 1, record(RECORD_ACCEPT, ballot=ballot(1, 2), chosen=2, data=X)),
        (RECORD_ACCEPT, 0, record(RECORD_ACCEPT, ballot=ballot(1, 2), data=X, value=(2, 1))),
        (RECORD_ACCEPT, 0, record(RECORD_ACCEPT, ballot=ballot(1, 2), data=X, value=(1, 7))),
        (RECORD_LEARN, 0, record(RECORD_LEARN, data=X)[:-1]),
        (RECORD_LEARN, 1, record(RECORD_LEARN, data=X)),
        (RECORD_LEARN, 0, record(RECORD_LEARN, data=X, value=(0, 0))),
        (RECORD_LEARN, 0, b""),
        (1, 0, b""),
        (77, 0, b""),
    ],
)
def test_a_record_that_contradicts_the_log_is_corruption(kind: int, instance: int, body: bytes) -> None:
    core = restored((RECORD_ACCEPT, 0, GOOD))
    assert not core.restore(kind, instance, body)


def test_a_watermark_that_goes_back_is_corruption() -> None:
    core = restored(
        (RECORD_ACCEPT, 0, GOOD), (RECORD_WATERMARK, 0, record(RECORD_WATERMARK, chosen=1, chain=chain([(1, X)])))
    )
    assert not core.restore(RECORD_WATERMARK, 0, record(RECORD_WATERMARK))
    assert not core.restore(
        RECORD_ACCEPT, 0, record(RECORD_ACCEPT, ballot=ballot(2, 2), chosen=1, chain=chain([(1, X)]), data=X)
    )


# ---- hints of the host ----


def test_a_lost_connection_to_the_leader_shortens_the_election_timeout() -> None:
    core = follower()
    before = core.deadline()
    assert core.peer(T, 1, False) == []
    assert core.deadline() < before
    assert core.deadline() <= T + 50 * MS
    assert short(core.receive(T, frame(PREVOTE, 3, ballot=ballot(2, 3))))[0][4] == {"ballot": (2, 3), "granted": 1}


def test_a_reconnected_peer_gets_the_instances_in_flight() -> None:
    core = leader()
    core.submit(T, 1, [b"a"], T + 2000 * MS)
    core.pump(T)
    assert [e[1:3] for e in short(core.peer(T, 2, True))] == [("accept", [3]), ("heartbeat", [3])]


def test_a_reconnected_leader_gets_forwarded_proposals_again() -> None:
    core = follower()
    core.submit(T, 1, [b"a"], T + 2000 * MS)
    first = core.pump(T)
    assert core.peer(T, 1, True) == first


def test_invalid_frames_change_nothing() -> None:
    core = node()
    good = frame(PREPARE, 2, ballot=ballot(3, 2))
    for bad in (b"", good[:-1], good + b"\0", good[:20] + b"\xff" + good[21:]):
        with pytest.raises(ValueError, match="not one whole valid frame"):
            core.receive(T, bad)
    assert core.state()["promised"] == (0, 0, 0, 0)
