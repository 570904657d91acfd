"""Many Paxos groups on real engines, which share the log and the connections of their node."""

import shutil
import time
from typing import Any

import pytest
from msgspec.structs import replace

from engines import HOUR_NS, Engines, MakeEngines
from nodes import flip
from paxos.errors import ConfigError, CorruptLog, NodeClosed, NotAvailable
from paxos.group.members.member_table import LEAVING, MembershipTable
from paxos.native.engine.engine_events import PeerMessage
from paxos.offline.stopped_node import StoppedNode

pytestmark = pytest.mark.slow


def started(make_engines: MakeEngines, *groups: int, **options: Any) -> Engines:
    c = make_engines(**options)
    c.start()
    c.wait_leader()
    c.make_groups(*groups)
    return c


def test_each_group_has_its_own_values_and_instances(make_engines: MakeEngines) -> None:
    groups = range(1, 21)
    c = started(make_engines, *groups)
    for group in groups:
        c.propose(group % 3 + 1, b"%d" % group, b"of %d" % group, group=group)
    c.propose(1, b"first group")
    for group in groups:
        c.wait_level(group=group)
        for node in c.running:
            assert c.values(node, group) == [b"%d" % group, b"of %d" % group]
            assert [i for i, _ in c.chosen(node, group)] == list(range(c.last(node, group) + 1))
    c.wait_level()
    assert all(c.values(node) == [b"first group"] for node in c.running)
    assert c.running[1].group_ids() == list(groups)


def test_groups_return_from_the_log_after_a_restart(make_engines: MakeEngines) -> None:
    c = started(make_engines, 1, 2, 7)
    for group in (1, 2, 7):
        c.propose(1, b"before %d" % group, group=group)
        c.wait_level(group=group)
    c.stop()
    c.start()
    assert all(engine.group_ids() == [1, 2, 7] for engine in c.running.values())
    for group in (1, 2, 7):
        c.make_groups(group)  # changes nothing, because the group exists
        c.propose(2, b"after %d" % group, group=group)
        c.wait_level(group=group)
        assert all(c.values(node, group) == [b"before %d" % group, b"after %d" % group] for node in c.running)


def test_each_group_has_its_own_leader(make_engines: MakeEngines) -> None:
    c = started(make_engines, 1, 2, 3)
    for group in (1, 2, 3):
        c.lead(group, group)
    c.running[2].group(2).allow_leading(False)
    c.until(lambda: c.leader(group=2) in (1, 3))
    assert c.wait_leader(group=1) == 1
    assert c.wait_leader(group=3) == 3
    c.propose(2, b"2 must not lead", group=2)


def test_a_node_that_makes_a_group_late_keeps_its_connections(make_engines: MakeEngines) -> None:
    c = started(make_engines)
    c.make_groups(1, nodes=(1, 2))
    for i in range(10):
        c.propose(1, b"%d" % i, group=1)
    c.until(lambda: c.running[3].group(0).status().frames_refused["group"] > 0)
    assert all(c.running[3].group(0).status().peers.values())
    c.make_groups(1, nodes=(3,))
    c.wait_level(group=1)
    assert c.values(3, 1) == [b"%d" % i for i in range(10)]


def test_a_dropped_group_never_returns(make_engines: MakeEngines) -> None:
    """Otherwise its replicas would have forgotten their promises (rule 35)."""
    c = started(make_engines, 1, 2)
    views = {node: engine.group(1) for node, engine in c.running.items()}
    for group in (1, 2):
        c.propose(1, b"%d" % group, group=group)
    for engine in c.running.values():
        engine.drop_group(1)
        assert engine.group_ids() == [2]
    with pytest.raises(NodeClosed, match="group 1 has been dropped"):
        views[1].submit(0, [b"late"], c.running[1].now() + HOUR_NS)
    with pytest.raises(ConfigError, match="no group 1"):
        c.running[1].group(1)
    c.propose(2, b"more", group=2)
    for _ in range(2):
        c.stop()
        c.start()
        assert all(engine.group_ids() == [2] for engine in c.running.values())
        c.make_groups(1, 2)  # as after a restart from a checkpoint that is older than the drop
        c.propose(2, b"still", group=2)
        assert all(engine.group(1).status().chosen == 0 for engine in c.running.values())
        seq = c.running[1].group(1).submit(0, [b"nobody takes it"], c.running[1].now() + HOUR_NS)
        c.until(lambda seq=seq: seq in c.settled(1, 1))  # type: ignore[misc]
        assert c.settled(1, 1)[seq] == 1
    c.wait_level(group=2)
    assert c.values(1, 2) == [b"2", b"more", b"still", b"still"]


def test_messages_of_python_name_their_group(make_engines: MakeEngines) -> None:
    c = started(make_engines, 4)
    c.propose(1, b"made everywhere", group=4)
    c.wait_level(group=4)
    c.running[1].group(0).send(2, b"for the first group")
    c.running[1].group(4).send(2, b"for group 4")
    c.until(lambda: sum(isinstance(e, PeerMessage) for e in c.events[2]) == 2)
    assert [e for e in c.events[2] if isinstance(e, PeerMessage)] == [
        PeerMessage(0, 1, b"for the first group"),
        PeerMessage(4, 1, b"for group 4"),
    ]


def test_no_group_is_made_before_the_cluster_is_bootstrapped(make_engines: MakeEngines) -> None:
    c = make_engines()
    c.start(1)
    c.start(2)
    with pytest.raises(NotAvailable, match="group 3"):
        c.running[1].make_group(3, c.members(1, 2))
    assert c.running[1].group_ids() == []


def test_a_group_may_be_dropped_before_the_cluster_is_bootstrapped(make_engines: MakeEngines) -> None:
    c = make_engines()
    c.start(1)
    c.running[1].drop_group(7)
    c.until(lambda: c.running[1].group(0).status().log_writes > 2)
    c.start(2, 3)
    c.wait_leader()
    c.make_groups(7)
    c.until(lambda: c.leader((2, 3), group=7) != 0)
    assert not c.running[1].group(7).status().votes


@pytest.mark.parametrize("table", [b"", b"x" * 56, "version", "unknown incarnation"])
def test_a_wrong_first_membership_is_refused(make_engines: MakeEngines, table: bytes | str) -> None:
    c = started(make_engines, count=1)
    engine = c.running[1]
    good = c.members()
    if isinstance(table, str):
        table = b"\2" + good[1:] if table == "version" else good[:64] + bytes(16) + good[80:]
    with pytest.raises(ConfigError, match="first membership of group 1"):
        engine.make_group(1, table)
    with pytest.raises(ConfigError, match="id of a group"):
        engine.make_group(0, good)
    assert engine.group_ids() == []


def wait_quiet(c: Engines) -> None:
    """Waits until the nodes send no more than the messages of the first group, and one ALIVE for all others."""
    period = 0.5

    def quiet() -> bool:
        sent = [engine.group(0).status().frames_sent for engine in c.running.values()]
        end = time.monotonic() + period
        while time.monotonic() < end:
            c.pump()
        after = [engine.group(0).status().frames_sent for engine in c.running.values()]
        return sum(after) - sum(sent) <= 11 * period * 20

    c.until(quiet)


def test_groups_without_work_send_nothing(make_engines: MakeEngines) -> None:
    groups = range(1, 31)
    c = started(make_engines, *groups)
    for group in groups:
        c.propose(1, b"%d" % group, group=group)
    wait_quiet(c)
    for group in (3, 17):
        c.propose(2, b"awake", group=group)
        c.wait_level(group=group)
    wait_quiet(c)


def test_sleeping_groups_replace_a_lost_leader(make_engines: MakeEngines) -> None:
    groups = range(1, 7)
    c = started(make_engines, *groups)
    for group in groups:
        c.propose(1, b"before", group=group)
        c.lead(group % 3 + 1, group)
    wait_quiet(c)
    c.running.pop(3).stop()
    for group in groups:
        c.until(lambda group=group: c.leader(group=group) in (1, 2))  # type: ignore[misc]
        c.propose(1, b"after", group=group)
    wait_quiet(c)
    c.start(3)
    c.make_groups(*groups, nodes=(3,))
    for group in groups:
        c.wait_level(group=group)
        assert c.values(3, group) == [b"before", b"after"]


@pytest.mark.long
def test_a_node_without_its_log_votes_again_in_all_groups(make_engines: MakeEngines) -> None:
    groups = range(1, 71)  # the node asks only a few of them at a time, and the others sleep
    c = started(make_engines, *groups)
    for group in groups:
        c.propose(1, b"before", group=group)
    c.stop(3)
    shutil.rmtree(c.directory / "3")
    c.wait_leader()
    c.start(3)
    c.until(lambda: c.running[3].group(0).status().bootstrapped)
    c.make_groups(*groups, nodes=(3,))
    assert not any(c.running[3].group(group).status().votes for group in groups)
    c.until(lambda: all(c.running[3].group(group).status().votes for group in (0, *groups)))
    c.stop(1)  # from now on, the new incarnation is needed for each majority
    for group in groups:
        c.propose(2, b"after", group=group)
        c.wait_level(group=group)
        assert c.values(3, group)[0] == b"before"


@pytest.mark.parametrize("late", [(), (2,)], ids=["in step", "one node applies late"])
def test_idle_groups_do_not_hold_the_log_back(make_engines: MakeEngines, late: tuple[int, ...]) -> None:
    c = started(make_engines, *range(1, 9), log_budget=1 << 20, log_hold=1000)
    for group in range(1, 9):
        c.propose(1, b"%d" % group, group=group)
        c.wait_level(group=group)
    made: set[int] = set()

    def make_checkpoints() -> int:
        """As the Python side does, for the group that holds the log back. Returns the size of the largest log."""
        for node, engine in c.running.items():
            oldest = engine.oldest_log_user()
            if oldest is not None:
                made.add(oldest)
                engine.group(oldest).trim_log_below(c.last(node, oldest) + 1)
        return max(engine.group(0).status().log_size for engine in c.running.values())

    for i in range(40):
        c.propose(1, b"%d" % i + b"x" * 100_000, group=1, silent=late)
        # These engines cannot fetch a checkpoint, so each must have the value before another one trims it.
        c.until(lambda: all(engine.group(1).status().chosen > c.last(1, 1) for engine in c.running.values()), late)
        make_checkpoints()
    c.wait_level(group=1)
    c.until(lambda: make_checkpoints() <= 5 << 18)
    assert made >= {0, 1, 2, 8}
    last = {(node, group): c.last(node, group) for node in c.running for group in range(9)}
    c.stop()
    for node in c.addresses:
        c.start(node, applied=last[node, 0])
        for group in range(1, 9):
            c.make_groups(group, nodes=(node,), applied=last[node, group])
    for group in range(1, 9):
        c.propose(2, b"after", group=group)
        c.wait_level(group=group)
        assert all(c.values(node, group)[-1] == b"after" for node in c.running)


def test_accepted_values_outlive_the_segment_that_held_them(make_engines: MakeEngines) -> None:
    c = started(make_engines, 2, log_budget=2 << 20, log_hold=1000)
    c.lead(1, 0, 2)
    for group in (0, 2):
        c.propose(1, b"before", group=group)
        c.wait_level(group=group)
    node = c.running[1]
    node.make_group(1, c.members(1))  # only node 1 has this group, so it goes on alone
    node.group(1).start(-1)
    large = [b"%d" % i + b"x" * 100_000 for i in range(13)]
    c.propose(1, *large[:1], group=1)
    for value in large[1:4]:
        c.propose(1, value, group=1)
    c.stop(2, 3)
    for group in (0, 2):
        node.group(group).submit(0, [b"accepted"], node.now() + HOUR_NS)
    for value in large[4:]:
        c.propose(1, value, group=1)
    last = {group: c.last(1, group) for group in range(3)}
    for group in (1, 2, 0):
        c.until(lambda group=group: node.oldest_log_user() == group or group)  # type: ignore[misc]
        node.group(group).trim_log_below(last[group] + 1)
    c.until(lambda: node.log_span()[0] > 3)
    c.stop(1)
    c.start(1, applied=last[0])
    c.start(2)
    c.make_groups(2, nodes=(1,), applied=last[2])
    c.make_groups(2, nodes=(2,))
    for group in (0, 2):
        c.until(lambda group=group: b"accepted" in c.values(2, group))  # type: ignore[misc]


def test_the_checkpoint_of_a_dropped_group_holds_up_no_other_group(make_engines: MakeEngines) -> None:
    """The log is at its budget, so new values wait for the checkpoint of group 1. But this group is dropped before."""
    c = started(make_engines, 1, 2, count=1, log_budget=1)
    node = c.running[1]
    node.group(1).report_checkpoint(True, 1)
    for making in (True, False):
        node.group(2).report_checkpoint(making, 1)  # its checkpoint says nothing about the one of group 1
    node.group(2).submit(0, [b"waits"], node.now() + HOUR_NS)
    c.until(lambda: node.group(2).status().pending_chunks == 1)
    assert c.values(1, 2) == []
    node.drop_group(1)
    c.until(lambda: c.values(1, 2) == [b"waits"])


def test_corruption_below_idle_groups_leaves_the_log(make_engines: MakeEngines) -> None:
    c = started(make_engines, 1, 2, count=1)
    node = c.running[1]
    for group in (1, 2, 2, 2):
        c.propose(1, b"x" * 100_000, group=group)
    node.report_corrupt_segment(1)

    def gone() -> bool:
        oldest = node.oldest_log_user()
        if oldest is not None:
            node.group(oldest).trim_log_below(c.last(1, oldest) + 1)
        return node.log_span()[0] > 1

    c.until(gone)


def test_the_end_of_a_group_is_proven_durable(make_engines: MakeEngines) -> None:
    """Rules 13 and 35: after the record, there is another write."""
    c = started(make_engines, 1, count=1)
    wait_quiet(c)
    writes = c.running[1].group(0).status().log_writes
    c.running[1].drop_group(1)
    c.until(lambda: c.running[1].group(0).status().log_writes > writes)
    c.stop()
    types = [record.type for record in StoppedNode(c.directory / "1").records()]
    assert types[types.index("dropped") :] == ["dropped", "watermark"]


def remove(c: Engines, node: int, group: int) -> None:
    """Removes a voter from one group."""
    leader = c.running[c.wait_leader(group=group)].group(group)
    table = MembershipTable.decode(leader.membership())
    rows = tuple(replace(row, role=LEAVING) if row.node == node else row for row in table.rows)
    leader.change_members(replace(table, rows=rows).change())
    c.until(lambda: MembershipTable.decode(leader.membership()).find(node) is None)


def test_a_change_of_voters_concerns_only_its_group(make_engines: MakeEngines) -> None:
    """Rule 7."""
    c = started(make_engines, 1, 2)
    c.lead(1, 0, 1, 2)
    remove(c, 3, group=1)
    c.wait_level(1, 2, group=1)
    c.stop(2)
    c.running[1].group(1).submit(0, [b"needs node 2"], c.running[1].now() + HOUR_NS)
    for group in (0, 2):
        c.propose(1, b"nodes 1 and 3 are enough", group=group)
    c.until(lambda: not c.running[1].group(1).status().established)
    assert c.values(1, 1) == []
    c.start(2)
    c.until(lambda: c.values(1, 1) == [b"needs node 2"])


def test_a_group_replaces_a_leader_that_left_the_cluster(make_engines: MakeEngines) -> None:
    c = started(make_engines, 1)
    c.lead(1, 0)
    c.lead(3, 1)
    wait_quiet(c)
    remove(c, 3, group=0)
    c.until(lambda: c.leader((1, 2), group=1) in (1, 2))


def test_a_wiped_node_and_a_late_one_choose_nothing(make_engines: MakeEngines) -> None:
    """Rules 9 and 10: node 3 has never had the group, and node 2 has forgotten it."""
    c = started(make_engines)
    c.make_groups(1, nodes=(1, 2))
    c.propose(1, b"chosen", group=1)
    c.stop()
    shutil.rmtree(c.directory / "2")
    c.start(2, 3)
    c.until(lambda: c.running[2].group(0).status().bootstrapped)
    c.make_groups(1)
    late = c.running[3].group(1)
    seq = late.submit(0, [b"late"], c.running[3].now() + 10**9)
    c.until(lambda: seq in c.settled(3, 1))
    assert c.settled(3, 1)[seq] == 1
    c.start(1)
    c.until(lambda: c.values(3, 1) == c.values(2, 1) == [b"chosen"])


@pytest.mark.parametrize("others", ["too few", "majority", "dropped"])
def test_a_corrupt_log_stays_if_a_group_needs_it(make_engines: MakeEngines, others: str) -> None:
    """Rule 9: the others take the node in again only in groups in which they are a majority."""
    c = started(make_engines)
    for node in (2, 3):
        c.running[node].make_group(1, c.members(*((1, 2, 3) if others == "majority" else (2, 3))))
        c.running[node].group(1).start(-1)
    c.propose(3, b"needle", group=1)
    if others == "dropped":
        c.running[3].drop_group(1)
        c.until(lambda: 1 not in c.running[3].group_ids())
        c.propose(3, b"between")  # the log names the dropped group before the last value, in an earlier write
    c.propose(3, b"last")
    c.stop()
    segment = min((c.directory / "3").rglob("*.seg"))
    flip(segment, segment.read_bytes().index(b"last" if others == "dropped" else b"needle"))
    if others == "too few":
        with pytest.raises(CorruptLog, match="in at least one group"):
            c.open(3)
    else:
        assert c.open(3).group(0).status().quarantined
