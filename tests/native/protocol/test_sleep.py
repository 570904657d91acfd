"""One test for each transition of a group that sleeps: see native/protocol/_sleep."""

import pytest

from frames import FORWARD, HEARTBEAT_REPLY, READ_INDEX, REQUEST_ID, SLEEP, ballot, chunk, frame, short
from leading import reply, sent_at
from model_checking._bare_core import Core
from steps import MS, T, follower, kinds, leader, node

NEVER = (1 << 63) - 1
LONG = 10**6 * MS


def sleeping_leader(*received: bytes) -> tuple[Core, int]:
    core = leader(group=1)
    for data in received:
        core.receive(T, data)
    for _ in range(20):
        now = core.deadline()
        effects = core.tick(now)
        if "sleep" in kinds(effects):
            assert core.deadline() == NEVER
            return core, now
        for peer in (2, 3) if "heartbeat" in kinds(effects) else ():
            reply(core, now, peer, sent_at(effects))
        core.pump(now)
    raise AssertionError("this leader does not fall asleep")


def test_a_leader_without_work_sleeps_until_a_frame_arrives() -> None:
    core, now = sleeping_leader()
    state = core.state()
    level = {"chosen": state["chosen"], "chain": state["chain"], "ballot": state["ballot"]}
    core.receive(now + MS, frame(HEARTBEAT_REPLY, 2, **level))
    assert core.deadline() == NEVER, "this frame answers a heartbeat of before"
    core.receive(now + LONG, frame(SLEEP, 3, ballot=ballot(2, 3)))
    assert "heartbeat" in kinds(core.tick(core.deadline())), "node 3 has become leader without this one"


def test_a_leader_stays_awake_while_python_has_a_request() -> None:
    request = chunk(2, 1, [bytes(12), b"call"], machine=REQUEST_ID)
    with pytest.raises(AssertionError, match="does not fall asleep"):
        sleeping_leader(frame(FORWARD, 2, ballot=ballot(1, 1), restart_count=1, count=1, data=request))


def test_a_leader_stays_awake_while_a_follower_reads() -> None:
    core, now = sleeping_leader()
    level = {"chosen": core.state()["chosen"], "chain": core.state()["chain"]}
    for token in range(1, 21):
        for peer in (2, 3):
            question = frame(READ_INDEX, peer, promised=ballot(1, 1), token=token, **level)
            assert kinds(core.receive(now, question)) == ["read_index_reply"]
        now = core.deadline()
        assert "sleep" not in kinds(core.tick(now))


def test_a_sleeping_leader_wakes_if_others_know_more() -> None:
    core, now = sleeping_leader()
    core.receive(now + LONG, frame(HEARTBEAT_REPLY, 2, chosen=9, ballot=ballot(1, 1)))
    assert core.deadline() < NEVER


def test_sleep_does_not_count_as_silence_of_the_leader() -> None:
    core = follower(group=1)
    for i in range(3):
        core.receive(T + i * LONG, frame(SLEEP, 2, ballot=ballot(1, 2)))
        assert core.deadline() == NEVER
    now = T + 5 * LONG
    core.submit(now, 1, [b"x"], now + LONG)
    assert core.deadline() > now


def test_a_node_that_never_leads_asks_for_a_sleeping_leader() -> None:
    core = node(group=1, priority=0)
    assert short(core.tick(core.deadline()))[0][:2] == ("send", "learn")
