"""Stale and wrong input is refused before it reaches an invariant. A step of ``Core`` raises if it breaks one."""

import pytest

from frames import ACCEPT, CHANGE, PROMISE_VALUE, ballot, frame, membership, row
from model_checking._bare_core import Core
from steps import (
    ALPHA,
    MS,
    RING,
    T,
    X,
    Y,
    agree,
    change,
    follower,
    leader,
    learned,
    node,
    noops,
    proposed,
    replace_voter,
)

ROWS = [row(1), row(2), row(3)]
LATER = T + 10_000 * MS


def test_a_log_with_a_vote_below_its_watermark_is_corrupt() -> None:
    core, restarted = follower(), Core(1, membership(ROWS))
    (_, _, kind, _, vote), *_ = core.receive(T, frame(ACCEPT, 2, ballot=ballot(1, 2), data=X))
    assert restarted.restore(kind, 0, vote)
    assert not restarted.restore(kind, RING, vote)
    core.receive(T, frame(ACCEPT, 2, ballot=ballot(1, 2), instance=1, chosen=1, data=X))
    (_, _, kind, _, vote), *_ = core.receive(T, frame(ACCEPT, 2, ballot=ballot(1, 2), instance=2, data=Y))
    assert not restarted.restore(kind, 0, vote)


def test_votes_for_distant_instances_are_all_kept() -> None:
    core = follower()
    for instance in (0, ALPHA // 2):
        core.receive(T, frame(ACCEPT, 2, ballot=ballot(1, 2), instance=instance, data=X))
    assert len(core.state()["accepted"]) == 2


def test_an_old_checkpoint_changes_nothing() -> None:
    core = node()
    core.install(T, 9, 0)
    assert core.install(T, 5, 0) == []


def test_an_old_membership_changes_nothing() -> None:
    core = node()
    core.told(T, membership(ROWS, 2, as_of=9))
    assert core.told(T, membership(ROWS, 1, as_of=5)) == []


def test_the_log_does_not_begin_above_the_watermark() -> None:
    assert node().base(T, 1, 0) == []


def test_a_report_that_nobody_asked_for_is_ignored() -> None:
    core = leader()
    replace_voter(core, 2)
    assert core.state()["extending"]
    report = {"ballot": ballot(1, 1), "accepted": ballot(1, 3), "attempt": core.state()["attempt"]}
    core.receive(T, frame(PROMISE_VALUE, 3, instance=2, data=X, **report))
    assert dict(proposed(core.pump(T)))[2] != X


def test_a_leader_steps_down_if_a_membership_contradicts_its_log() -> None:
    core = leader()
    for seq in (1, 2):
        core.submit(T, seq, [b"v"], LATER)
        core.pump(T)
    agree(core, 2, T)
    core.told(LATER, membership([*ROWS, row(4), row(5)], 1))
    agree(core, 1, LATER, (2, 3))
    assert (core.state()["role"], core.state()["chosen"]) == ("follower", 1)


def test_the_version_of_the_membership_does_not_wrap_around() -> None:
    """Rule 32, as the next two tests."""
    core = Core(1, membership(ROWS, 2**32 - 1))
    core.receive(T, learned(0, [(CHANGE, change(3, 2**32 - 1))]))
    assert core.state()["version"] == 2**32 - 1


def test_a_log_that_begins_at_an_absurd_instance_is_corrupt() -> None:
    core = node()
    core.receive(T, learned(0, noops(1)))
    ((*_, base),) = core.base(T, 1, 0)
    assert Core(1, membership(ROWS)).restore_base(1, base)
    assert not Core(1, membership(ROWS)).restore_base(2**64 - 1, base)


def test_a_change_at_an_absurd_instance_is_no_membership() -> None:
    with pytest.raises(ValueError, match="no membership"):
        Core(1, membership(ROWS, 1, in_force=2**64 - 1))
