"""The core, step by step: new incarnations of lost members, the base of the log, and checkpoints of other nodes."""

import struct

import pytest

from frames import (
    ACCEPT,
    ACCEPTED,
    CHANGE,
    HEARTBEAT,
    LEARN,
    LEAVING,
    LOG_TRUNCATED,
    OBSERVER,
    PREPARE,
    PREVOTE,
    PREVOTE_REPLY,
    PROMISE,
    PROMISE_VALUE,
    RECORD_ACCEPT,
    RECORD_BASE,
    RECORD_LEARN,
    RECORD_PROMISE,
    RECORD_WATERMARK,
    REJECT,
    VOTER,
    Ballot,
    ballot,
    chain,
    frame,
    members,
    record,
    row,
    short,
    table,
)
from model_checking._bare_core import Core
from steps import (
    ALPHA,
    MS,
    NEW,
    RING,
    Effects,
    T,
    X,
    Y,
    agree,
    asked,
    candidate,
    change,
    follower,
    kinds,
    leader,
    learned,
    node,
    noops,
    proposed,
    replace_voter,
)

LONG = 700 * MS  # more than the longest election timeout: a node that was not heard for so long counts as gone


# ---- a new incarnation is chosen ----


def test_a_leader_proposes_a_new_incarnation_after_the_old_one_is_silent() -> None:
    core = leader()
    core.receive(T + LONG - 100 * MS, frame(HEARTBEAT, 3, ballot=ballot(0, 3)))
    assert asked(core, T + LONG, 3) == [], "the old incarnation still runs: two processes use one node id"
    later = T + 2 * LONG
    core.receive(later, frame(ACCEPTED, 2, ballot=ballot(1, 1), first=0, last=0))
    assert asked(core, later, 3) == [(1, change(3))]
    assert asked(core, later, 3) == [], "it is proposed only once"
    assert asked(core, later, 2) == [], "node 2 is heard"
    effects = agree(core, 1, later)
    assert ("membership", 2, 1 + ALPHA) in effects
    assert core.state()["members"][2] == (3, *NEW, 1 + ALPHA)
    assert core.state()["version"] == 1
    assert {value for _, value in asked(core, later, 3)} == {b""}, "the new incarnation is a member now"


def test_a_change_waits_until_the_previous_one_is_in_force() -> None:
    """Node 3 was lost and replaced. Node 2 is paused for a moment, and a second process starts under its id. If node 2
    were replaced before the new node 3 votes, only node 1 would have a vote, and the cluster could not go on."""
    core = leader()
    now = T + 2 * LONG
    core.receive(now, frame(ACCEPTED, 2, ballot=ballot(1, 1), first=0, last=0))
    assert asked(core, now, 3) == [(1, change(3))]
    agree(core, 1, now)
    now += 2 * LONG  # node 2 is silent
    assert {value for _, value in asked(core, now, 2, (5, 5))} == {b""}, "only no-ops, until the change is in force"
    for instance in range(2, 1 + ALPHA):
        core.pump(now)
        agree(core, instance, now)
    now += 2 * LONG
    assert core.state()["chosen"] == 1 + ALPHA
    wanted = change(2, version=1, new=(5, 5), core=core)
    values = [value for _, value in asked(core, now, 2, (5, 5))]
    assert wanted not in values, "instance e is not chosen yet"
    agree(core, 1 + ALPHA, now)
    now += 2 * LONG
    assert asked(core, now, 2, (5, 5))[-1][1] == wanted


def test_a_new_incarnation_does_not_wait_for_queued_values() -> None:
    """With one instance in flight and a queue that is never empty, the window is always full."""
    core = leader(window=1)
    now = T + 2 * LONG
    core.receive(now, frame(ACCEPTED, 2, ballot=ballot(1, 1), first=0, last=0))
    for seq in range(1, 9):
        core.submit(now, seq, [b"v"], now + 10_000 * MS)
    core.pump(now)
    assert asked(core, now, 3) == []
    agree(core, 1, now)
    assert proposed(core.pump(now)) == [(2, change(3))]


def test_only_a_leader_proposes_a_new_incarnation() -> None:
    for core in (node(), candidate(), follower()):
        assert asked(core, T + LONG, 3) == []


def test_an_idle_leader_proposes_no_ops_until_a_change_is_in_force() -> None:
    """Rule 7: otherwise the new incarnation would get its vote only after 64 more proposals."""
    core = leader()
    now = T + 2 * LONG
    core.receive(now, frame(ACCEPTED, 2, ballot=ballot(1, 1), first=0, last=0))
    asked(core, now, 3)
    agree(core, 1, now)
    at = 2
    while at < 2 + ALPHA:
        accepts = proposed(core.pump(now))
        assert accepts
        assert all(value == b"" for _, value in accepts), f"no no-op is proposed at {at}"
        for instance, _ in accepts:
            assert instance == at
            agree(core, instance, now)
            at += 1
    assert core.state()["chosen"] == 2 + ALPHA, "the new voters choose the first instance at which they count"
    assert core.pump(now) == [], "and no further no-op follows"


ROWS = [row(1), row(2), row(3)]


@pytest.mark.parametrize(
    ("rows", "version"),
    [
        pytest.param([*ROWS[:2], row(3, inc=NEW)], 1, id="based on another version"),
        pytest.param(ROWS[:2], 0, id="a place is missing"),
        pytest.param([*ROWS[:2], bytes(40)], 0, id="a voter is removed at once"),
        pytest.param([*ROWS[:2], row(9)], 0, id="the place of a voter is given to another node"),
        pytest.param([row(2), row(1), row(3)], 0, id="voters exchange their places"),
        pytest.param([*ROWS[:2], row(3, LEAVING, NEW)], 0, id="another incarnation is leaving"),
        pytest.param([*ROWS, row(4, LEAVING)], 0, id="a node is leaving that was no member"),
    ],
)
def test_a_change_that_does_not_fit_the_membership_is_void(rows: list[bytes], version: int) -> None:
    core = follower()
    effects = core.receive(T, learned(0, [(CHANGE, table(rows, version))]))
    assert not [e for e in effects if e[0] == "membership"]
    assert core.state()["chosen"] == 1
    assert core.state()["members"] == [(*m, 0) for m in members(3)]
    assert core.state()["version"] == 0
    assert core.state()["in_force"] == 0


def test_a_change_during_a_pending_one_is_void() -> None:
    core = follower()
    core.receive(T, learned(0, [(CHANGE, change(3))]))
    more = table([row(1), row(2), row(3, inc=NEW), row(4, OBSERVER, (0, 0))], 1)
    core.receive(T, learned(1, [(CHANGE, more)]))
    assert core.state()["version"] == 1
    core.receive(T, learned(2, [*noops(ALPHA - 2), (CHANGE, more)]))
    assert core.state()["version"] == 1, "the first change is pending up to and including e"
    core.receive(T, learned(1 + ALPHA, [(CHANGE, more)]))
    assert core.state()["version"] == 2
    assert core.state()["roles"] == [VOTER, VOTER, VOTER, OBSERVER]


def test_a_repeated_change_counts_once() -> None:
    """A change is applied again if it follows a checkpoint that already includes it."""
    core = follower()
    core.receive(T, learned(0, [(CHANGE, change(3)), (CHANGE, change(3))]))
    assert core.state()["version"] == 1
    assert core.state()["members"][2] == (3, *NEW, ALPHA)


# ---- rule 8: the promises that a ballot needs ----


def elected_with_the_lost_one() -> tuple[Core, Effects]:
    """Node 1 was elected by itself and node 3, which was then lost and replaced. From instance 1 + ALPHA on, nodes 1, 2
    and the new 3 vote, and only node 1 has promised. Returns the core and the effects of the change."""
    core = candidate(core=node(window=1, batch_values=1))
    core.receive(T, frame(PROMISE, 3, ballot=ballot(1, 1), attempt=1))
    core.pump(T)
    agree(core, 0, T)
    assert core.state()["settled"]
    effects = replace_voter(core, 3)
    assert ("membership", 2, 1 + ALPHA) in effects
    return core, effects


def prepares(effects: Effects) -> list[tuple[object, object]]:
    """(nodes, fields) of each Prepare."""
    return [(e[2], e[4]) for e in short(effects) if e[0] == "send" and e[1] == "prepare"]


def promise(core: Core, peer: int, inc: tuple[int, int] | None = None, **fields: int) -> Effects:
    at = dict(chosen=core.state()["chosen"], chain=core.state()["chain"])
    return core.receive(T, frame(PROMISE, peer, inc=inc, **at, ballot=ballot(1, 1), attempt=2, **fields))


def carried(core: Core) -> None:
    """Nodes 1 and 2 accept everything that may be proposed now."""
    for seq in range(1, 2 * ALPHA):
        core.submit(T, seq, [b"v"], T + 10_000 * MS)
    while accepts := proposed(core.pump(T)):
        for instance, _ in accepts:
            agree(core, instance, T)


def test_a_leader_without_promises_of_the_new_voters_asks_for_them() -> None:
    """If the leader went on, it could pass over a new voter that has promised a higher ballot (rule 8). Its ballot is
    still valid below e. So it remains leader, and collects the missing promises under the same ballot."""
    core, effects = elected_with_the_lost_one()
    assert core.state()["role"] == "leader"
    assert core.state()["extending"]
    wanted = [([2, 3], {"ballot": (1, 1), "first": 1 + ALPHA, "attempt": 2, "n": 2})]
    assert prepares(effects) == wanted
    later = T + 100 * MS
    assert later >= core.deadline()
    assert prepares(core.tick(later)) == wanted, "a node that has not answered is asked again"
    carried(core)
    assert core.state()["chosen"] == 1 + ALPHA, "all instances below e are chosen, and none above"
    assert proposed(core.pump(T)) == []
    promise(core, 3)
    assert core.state()["extending"], "the old incarnation of node 3 is not a member any more"
    core.receive(T, frame(PROMISE, 2, chosen=1 + ALPHA, chain=core.state()["chain"], ballot=ballot(1, 1), attempt=1))
    assert core.state()["extending"], "this answers the question of the election, not the new one"
    promise(core, 2)
    assert not core.state()["extending"]
    assert core.state()["role"] == "leader"
    assert [instance for instance, _ in proposed(core.pump(T))] == [1 + ALPHA]


def test_the_new_incarnation_can_complete_the_quorum() -> None:
    core, _ = elected_with_the_lost_one()
    promise(core, 3, NEW)
    assert not core.state()["extending"]
    carried(core)
    assert core.state()["chosen"] > 1 + ALPHA


def test_values_reported_by_new_voters_are_proposed_before_new_ones() -> None:
    """Rule 4: another ballot may already have chosen a value there."""
    core, _ = elected_with_the_lost_one()
    carried(core)
    at = dict(chosen=core.state()["chosen"], chain=core.state()["chain"])
    core.receive(
        T,
        frame(
            PROMISE_VALUE, 2, **at, ballot=ballot(1, 1), accepted=(1, 0, 9, 9), instance=2 + ALPHA, attempt=2, data=Y
        ),
    )
    promise(core, 2)
    assert core.state()["extending"], "a report is still missing"
    promise(core, 2, count=1)
    assert not core.state()["extending"]
    assert proposed(core.pump(T))[:2] == [(1 + ALPHA, b""), (2 + ALPHA, Y)]


def test_a_higher_promise_of_a_new_voter_ends_the_leadership() -> None:
    core, _ = elected_with_the_lost_one()
    higher: Ballot = (2, 3, *NEW)
    core.receive(T, frame(REJECT, 3, inc=NEW, ballot=ballot(1, 1), promised=higher))
    assert core.state()["role"] == "follower"
    assert not core.state()["extending"]
    assert proposed(core.pump(T)) == []


def test_a_leader_with_a_quorum_of_other_promises_continues() -> None:
    core = leader()  # elected by nodes 1 and 2
    replace_voter(core, 3)
    assert core.state()["role"] == "leader"
    assert not core.state()["extending"], "nodes 1 and 2 have promised, and are a majority of the new voters"


def test_a_candidate_forgets_the_promise_of_a_replaced_incarnation() -> None:
    core = candidate(5)
    core.receive(T, frame(PROMISE, 4, ballot=ballot(1, 1), attempt=1))
    core.receive(T, learned(0, [(CHANGE, change(4, count=5))]))
    core.receive(T, frame(PROMISE, 2, chosen=1, chain=core.state()["chain"], ballot=ballot(1, 1), attempt=2))
    assert core.state()["role"] == "preparing", "nodes 1 and 2 are not a majority of five"
    core.receive(T, frame(PROMISE, 4, chosen=1, chain=core.state()["chain"], ballot=ballot(1, 1), attempt=2))
    assert core.state()["role"] == "preparing", "the promise of the old incarnation of node 4 does not count"
    core.receive(T, frame(PROMISE, 3, chosen=1, chain=core.state()["chain"], ballot=ballot(1, 1), attempt=2))
    assert core.state()["role"] == "leader"


# ---- rule 10: which incarnations vote ----


def newcomer() -> Core:
    """Node 3 as an incarnation that is not a member yet."""
    core = Core(3, members(3), incarnation=NEW)
    assert core.state()["outsider"]
    assert core.start(T) == []
    return core


def test_a_node_that_is_no_member_learns_but_does_not_vote() -> None:
    core = newcomer()
    assert core.receive(T, frame(PREPARE, 1, ballot=ballot(1, 1), attempt=1)) == []
    assert core.receive(T, frame(PREVOTE, 1, ballot=ballot(1, 1))) == []
    effects = core.receive(T, frame(ACCEPT, 1, ballot=ballot(1, 1), data=X))
    assert not [e for e in effects if e[0] in ("send", "log")]
    assert core.submit(T, 1, [b"mine"], T + 1000 * MS) == []
    assert kinds(core.pump(T)) == [], "no member would take the proposal"
    core.tick(core.deadline())
    assert core.state()["role"] == "follower"
    asked = core.receive(T, frame(HEARTBEAT, 2, chosen=5, ballot=ballot(1, 2)))
    assert [e for e in short(asked) if e[0] == "send" and e[1] == "learn" and e[2] == [2]]


def test_a_joining_node_learns_from_members_it_does_not_know() -> None:
    """All other members may have been replaced since the bootstrap. It still uses their watermarks and answers."""
    core = newcomer()
    asked = core.receive(T, frame(HEARTBEAT, 2, chosen=1, ballot=ballot(1, 2), inc=(5, 5)))
    assert kinds(asked) == ["learn"]
    assert core.state()["leader"] == 0, "but the node does not follow a leader that it does not know as a member"
    core.receive(T, learned(0, noops(1), inc=(5, 5)))
    assert core.state()["chosen"] == 1


def test_a_new_voter_votes_after_it_knows_all_earlier_instances() -> None:
    core = newcomer()
    core.receive(T, learned(0, [(CHANGE, change(3)), *noops(ALPHA - 2)]))
    assert not core.state()["outsider"]
    assert core.state()["chosen"] == ALPHA - 1
    at = dict(chosen=ALPHA - 1, chain=core.state()["chain"])
    assert core.receive(T, frame(PREPARE, 1, **at, ballot=ballot(1, 1), attempt=1)) == [], "one instance is missing"
    effects = core.receive(T, frame(ACCEPT, 1, **at, ballot=ballot(1, 1), instance=ALPHA - 1, data=X))
    assert "accepted" not in kinds(effects)
    effects = core.receive(T, learned(ALPHA - 1, noops(1)))
    (answer,) = [e for e in short(effects) if e[0] == "send" and e[1] == "promise"]
    assert (answer[2], answer[4]) == ([1], {"ballot": (1, 1), "attempt": 1, "n": ALPHA}), (
        "a leader waits for the promise, so it is sent at once"
    )
    assert "promise" not in kinds(core.tick(T + MS)), "once"
    assert "promise" in kinds(core.receive(T, frame(PREPARE, 1, ballot=ballot(1, 1), attempt=1))), (
        "a repeated Prepare is answered, too"
    )


def test_a_new_voter_answers_only_the_newest_prepare() -> None:
    core = newcomer()
    core.receive(T, learned(0, [(CHANGE, change(3)), *noops(ALPHA - 2)]))
    at = dict(chosen=ALPHA - 1, chain=core.state()["chain"])
    for peer, number in ((1, 1), (2, 2), (2, 3)):
        assert core.receive(T, frame(PREPARE, peer, **at, ballot=ballot(number, peer), attempt=number)) == []
    effects = core.receive(T, learned(ALPHA - 1, noops(1)))
    answers = [(e[2], e[4]) for e in short(effects) if e[0] == "send" and e[1] == "promise"]
    assert answers == [([2], {"ballot": (3, 2), "attempt": 3, "n": ALPHA})]
    assert core.state()["promised"] == ballot(3, 2)


def test_a_member_ignores_the_old_incarnation_and_answers_the_new_one() -> None:
    core = follower(1, 2)
    core.receive(T, learned(0, [(CHANGE, change(3))]))
    refused = core.state()["refused"]
    assert core.receive(T, frame(PREPARE, 3, ballot=ballot(9, 3), attempt=1)) == []
    assert core.state()["refused"] == refused + 1
    raised = (9, 3, *NEW)
    assert "promise" in kinds(core.receive(T, frame(PREPARE, 3, inc=NEW, ballot=raised, attempt=1)))


def test_a_replaced_leader_steps_down_and_stays_silent() -> None:
    core = leader()
    effects = core.receive(T, learned(1, [(CHANGE, change(1))]))
    assert core.state()["outsider"]
    assert core.state()["role"] == "follower"
    assert not [e for e in effects if e[0] == "send" and e[1]]
    core.tick(core.deadline())
    assert core.state()["role"] == "follower"


# ---- the base of the log ----


def test_a_question_for_deleted_instances_gets_the_first_instance() -> None:
    core = follower()
    core.receive(T, learned(0, noops(10)))
    core.base(T, 6, 123)
    assert core.state()["first_instance"] == 6
    assert short(core.receive(T, frame(LEARN, 3, first=5, end=10, max_bytes=100)))[0][:5] == (
        "send", "log_truncated", [3], 0, {"asked": 5, "first_instance": 6, "n": 10})  # fmt: skip
    assert core.receive(T, frame(LEARN, 3, first=6, end=10, max_bytes=100)) == [("read", 0b100, 6, 10, 100)]


def test_the_host_is_told_if_no_member_has_the_needed_instances() -> None:
    core = follower()
    core.receive(T, frame(HEARTBEAT, 2, chosen=10, ballot=ballot(1, 2)))
    asked = short(core.receive(T, frame(LOG_TRUNCATED, 2, chosen=10, asked=0, first_instance=6)))
    assert [e[1:3] for e in asked] == [("learn", [3])], "another node may still have the instances"
    assert core.receive(T, frame(LOG_TRUNCATED, 3, chosen=10, asked=3, first_instance=6)) == [], (
        "the answer belongs to another question"
    )
    assert core.receive(T, frame(LOG_TRUNCATED, 3, chosen=10, asked=0, first_instance=7)) == [("behind", 7, 3)]
    assert core.receive(T, frame(LOG_TRUNCATED, 3, chosen=10, asked=0, first_instance=0)) == []


def test_the_host_is_told_if_the_only_member_with_the_instances_does_not_answer() -> None:
    core = follower()
    beat = frame(HEARTBEAT, 2, chosen=10, ballot=ballot(1, 2))
    assert ("learn", [2]) in [e[1:3] for e in short(core.receive(T, beat))]
    late = core.deadline()
    assert ("learn", [3]) in [e[1:3] for e in short(core.tick(late))], "node 2 has not answered"
    core.receive(late, frame(HEARTBEAT, 2, chosen=11, ballot=ballot(1, 2)))
    assert core.receive(late, frame(LOG_TRUNCATED, 3, chosen=10, asked=0, first_instance=6)) == [("behind", 6, 3)]


def test_a_log_base_never_goes_back_nor_above_the_watermark() -> None:
    core = follower()
    core.receive(T, learned(0, noops(10)))
    assert core.base(T, 11, 1) == []
    assert core.base(T, 0, 1) == []
    assert [e[2] for e in core.base(T, 10, 1)] == [RECORD_BASE]
    assert core.base(T, 10, 1) == []
    assert core.base(T, 9, 1) == []


def test_a_node_that_needs_a_checkpoint_gets_no_prevote() -> None:
    core = follower()
    core.receive(T, learned(0, noops(10)))
    core.base(T, 6, 123)
    later = T + 5000 * MS
    (reply,) = short(core.receive(later, frame(PREVOTE, 3, chosen=5, ballot=ballot(5, 3))))
    assert "granted" not in reply[4]
    (reply,) = short(core.receive(later, frame(PREVOTE, 3, chosen=6, ballot=ballot(5, 3))))
    assert reply[4]["granted"] == 1


def base_body(core: Core) -> bytes:
    """The body of a RECORD_BASE at the watermark."""
    (effect,) = [e for e in core.base(T, core.state()["chosen"], core.state()["chain"]) if e[0] == "log"]
    assert effect[2] == RECORD_BASE
    body = effect[4]
    assert isinstance(body, bytes)
    return body


def test_a_restart_begins_at_the_newest_log_base() -> None:
    """Rule 15: promise, chain checksum and membership come from the base. Records above the base are restored on top of
    it."""
    core = follower()
    core.receive(T, frame(PREPARE, 3, ballot=ballot(4, 3), attempt=1))
    core.receive(T, learned(0, [(CHANGE, change(2)), *noops(9)]))
    body = base_body(core)
    at, checksum = core.state()["chosen"], core.state()["chain"]
    again = node()
    assert again.restore_base(at, body)
    before = [
        (RECORD_PROMISE, 0, record(RECORD_PROMISE, ballot=ballot(3, 3))),
        (
            RECORD_LEARN,
            9,
            record(RECORD_LEARN, chosen=9, chain=77, data=X),
        ),  # deleted instances: not compared with anything
        (RECORD_WATERMARK, 0, record(RECORD_WATERMARK, chosen=4, chain=99)),
        (RECORD_ACCEPT, at + 1, record(RECORD_ACCEPT, ballot=ballot(4, 3), chosen=at - 1, chain=5, data=X)),
        (RECORD_BASE, at, body),
        (RECORD_WATERMARK, 0, record(RECORD_WATERMARK, chosen=at, chain=checksum)),
        (RECORD_BASE, at, body),  # written again, because the segment of the first one is corrupt
        (RECORD_WATERMARK, 0, record(RECORD_WATERMARK, chosen=at, chain=checksum)),
    ]
    for found in before:
        assert again.restore(*found), found
    state = again.state()
    assert (state["chosen"], state["chain"], state["first_instance"]) == (at, checksum, at)
    assert state["promised"] == ballot(4, 3)
    assert state["members"] == core.state()["members"]
    assert state["version"] == 1
    assert [row[0] for row in state["accepted"]] == [at + 1]


@pytest.mark.parametrize(
    ("kind", "instance", "body"),
    [
        (RECORD_WATERMARK, 0, record(RECORD_WATERMARK, chosen=4, chain=99)),
        (RECORD_LEARN, 4, record(RECORD_LEARN, chosen=4, chain=99, data=X)),
        (RECORD_ACCEPT, 4, record(RECORD_ACCEPT, ballot=ballot(9, 3), chosen=10, chain=0, data=X)),
        (RECORD_BASE, 9, b""),
        (RECORD_BASE, 11, b""),
    ],
)
def test_records_after_a_log_base_must_not_go_back(kind: int, instance: int, body: bytes) -> None:
    core = follower()
    core.receive(T, learned(0, noops(10)))
    base = base_body(core)
    again = node()
    assert again.restore_base(10, base)
    assert again.restore(RECORD_BASE, 10, base)
    assert not again.restore(kind, instance, body)


def test_a_malformed_log_base_is_corruption() -> None:
    core = follower()
    core.receive(T, learned(0, noops(10)))
    body = base_body(core)
    for wrong in (b"", body[:-1], body + b"\0", body[:36] + struct.pack("<I", 2) + body[40:],
                  body[:44] + struct.pack("<I", 4) + body[48:]):  # fmt: skip
        assert not node().restore_base(10, wrong)
    assert not node(1, 5).restore_base(10, body), "the base of a cluster of another size"
    assert not Core(1, [*members(3)[:2], (9, 1, 1)]).restore_base(10, body), (
        "the base of a cluster of the same size with another node"
    )


# ---- a checkpoint of another node ----


def test_an_installed_checkpoint_keeps_promises_and_acceptances() -> None:
    """Rule 15: a checkpoint neither lowers nor adds acceptor state."""
    core = follower()
    for instance in (5, 50):
        core.receive(T, frame(ACCEPT, 2, ballot=ballot(1, 2), instance=instance, data=X))
    core.receive(T, frame(PREPARE, 3, ballot=ballot(4, 3), attempt=1))
    new = [(*m, 0) for m in members(3)[:2]] + [(3, *NEW, 7)]
    effects = core.install(T, 20, 4711, new, 1)
    assert ("installed", 20, 4711) in effects
    assert ("membership", 2, 7) in effects
    assert [e[2] for e in effects if e[0] == "log"] == [RECORD_BASE]
    state = core.state()
    assert (state["chosen"], state["chain"], state["first_instance"]) == (20, 4711, 20)
    assert state["promised"] == ballot(4, 3)
    assert [row[0] for row in state["accepted"]] == [50]
    assert state["members"] == new


def test_an_older_checkpoint_changes_nothing() -> None:
    core = follower()
    core.receive(T, learned(0, noops(10)))
    assert core.install(T, 10, 1) == []
    assert core.install(T, 3, 1) == []
    assert core.state()["first_instance"] == 0


def test_a_checkpoint_far_ahead_removes_older_acceptances() -> None:
    core = follower()
    core.receive(T, frame(ACCEPT, 2, ballot=ballot(1, 2), instance=5, data=X))
    core.install(T, 3 * RING + 5, 1)
    core.receive(T, frame(ACCEPT, 2, chosen=3 * RING + 5, chain=1, ballot=ballot(2, 2), instance=3 * RING + 5))
    assert core.state()["accepted"] == [(3 * RING + 5, ballot(2, 2), b"")]


def test_learning_continues_after_a_checkpoint() -> None:
    core = follower()
    core.receive(T, frame(HEARTBEAT, 2, chosen=30, ballot=ballot(1, 2)))
    asked = short([e for e in core.install(T, 20, 4711) if e[0] == "send"])
    assert [e[4]["first"] for e in asked if e[0] == "send" and e[1] == "learn"] == [20]
    core.receive(T, learned(20, noops(10)))
    assert core.state()["chosen"] == 30
    assert core.state()["chain"] == chain(noops(10), 20, 4711)


def test_a_former_leader_that_installs_a_checkpoint_steps_down() -> None:
    core = leader()
    core.install(T, 20, 4711)
    assert core.state()["role"] == "follower"
    core.receive(T, frame(PREVOTE_REPLY, 2, ballot=ballot(1, 1), granted=1))
    assert core.state()["role"] == "follower"
