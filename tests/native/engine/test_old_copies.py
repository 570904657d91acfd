"""Rule 31: a node whose data directory is an old copy does not vote. It recovers like a node that has lost its log."""

import importlib
import shutil
from collections.abc import Iterable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from random import Random

import pytest
from model_checking._known_starts import KnownStarts

import frames
from calls import ask, change, finish, leader_of
from engines import Engines
from paxos.alarm import Alarm
from paxos.config import parse_address
from paxos.group.members.member_table import ChangeKind, Members, MembershipChange
from paxos.native.log._segments import LogStore
from paxos.testing.cluster import MS, SECOND, Cluster, SimReplica
from simulation.callback import Callback
from simulation.runner import Plan, run
from simulation.workload import Registers
from sources import TOP
from virtual_time import raise_it

pytestmark = pytest.mark.slow


def write(cluster: Cluster, word: bytes) -> None:
    done = Callback(failed=raise_it)
    leader_of(cluster).submit(done, b"set:k:" + word + b":")
    assert cluster.run_until(done.done, 10)


@pytest.fixture
def alarms() -> list[Alarm]:
    return []


@pytest.fixture(params=[3, 5])
def cluster(request: pytest.FixtureRequest, alarms: list[Alarm]) -> Iterator[Cluster]:
    cluster = Cluster(lambda node, before: Registers(), nodes=request.param, seed=5, on_alarm=alarms.append)
    with closing(cluster):
        write(cluster, b"first")
        yield cluster


def follower(cluster: Cluster) -> SimReplica:
    return next(replica for replica in cluster.replicas if replica is not cluster.leader())


def put_back(cluster: Cluster, old: SimReplica) -> None:
    snapshot = cluster.world.snapshot(old.index)
    write(cluster, b"second")
    cluster.run(0.3)
    cluster.crash(old)
    cluster.world.restore(old.index, snapshot)


@pytest.mark.parametrize("in_background", [False, True])
def test_a_node_sets_an_old_copy_aside_when_it_starts(
    cluster: Cluster, alarms: list[Alarm], in_background: bool
) -> None:
    old = follower(cluster)
    if in_background:
        cluster.world.disk(old.index, low=5 * MS, high=5 * MS)
        write(cluster, b"slow")
        cluster.run(0.3)
    incarnation = cluster.world.incarnation(old.index)
    put_back(cluster, old)
    assert old.start()
    assert cluster.world.incarnation(old.index) != incarnation
    assert [alarm.cause for alarm in alarms] == ["log-set-aside"]
    assert "is an old copy" in alarms[0].text
    assert cluster.run_until(lambda: cluster.world.votes(old.index) and cluster.level(), 20)


def test_a_node_that_lost_nothing_keeps_its_log(cluster: Cluster, alarms: list[Alarm]) -> None:
    for _ in range(3):  # nothing is chosen meanwhile, so the node writes no vote
        quiet = follower(cluster)
        cluster.crash(quiet)
        assert quiet.start()
        cluster.run(0.3)
    for power in (False, True):
        for replica in cluster.replicas:
            cluster.crash(replica, power=power)
        for replica in cluster.replicas:
            assert replica.start()
        write(cluster, b"again")
    assert not alarms


def test_a_node_stops_voting_when_it_hears_late_that_it_is_old(cluster: Cluster, alarms: list[Alarm]) -> None:
    put_back(cluster, old := follower(cluster))
    cluster.cut([old], [replica for replica in cluster.replicas if replica is not old])
    cluster.world.disable_checker()  # the checker remembers the promises that the copy lacks
    assert old.start()
    cluster.run(1.0)
    assert not alarms
    cluster.world.heal()
    assert cluster.run_until(lambda: [alarm.cause for alarm in alarms] == ["old-copy"], 10)
    cluster.run(0.1)
    cluster.crash(old)
    cluster.cut([old], [replica for replica in cluster.replicas if replica is not old])
    assert old.start()
    cluster.world.heal()
    assert [alarm.cause for alarm in alarms] == ["old-copy", "log-set-aside"]
    assert cluster.run_until(lambda: cluster.world.votes(old.index) and cluster.level(), 20)


@pytest.mark.parametrize("cause", ["full disk", "no connection"])
def test_an_old_copy_is_found_after_many_starts(cluster: Cluster, alarms: list[Alarm], cause: str) -> None:
    """Each of these starts adds to the log. So the log gets as long as the others remember it."""
    put_back(cluster, old := follower(cluster))
    cluster.world.disable_checker()  # the checker remembers the promises that the copy lacks
    if cause == "full disk":
        cluster.world.disk(old.index, full=True)
    else:
        cluster.cut([old], [replica for replica in cluster.replicas if replica is not old])
    for _ in range(20):
        assert old.start() == (cause == "no connection")
        if old.up:
            cluster.run(0.2)
            cluster.crash(old)
    assert not alarms
    cluster.world.disk(old.index, full=False)
    cluster.world.heal()
    assert old.start()
    assert [alarm.cause for alarm in alarms] == ["log-set-aside"]


def test_what_others_know_survives_their_restart(cluster: Cluster, alarms: list[Alarm]) -> None:
    old = follower(cluster)
    snapshot = cluster.world.snapshot(old.index)
    write(cluster, b"second")
    cluster.run(0.5)
    for replica in cluster.replicas:
        cluster.crash(replica, power=True)
    cluster.world.restore(old.index, snapshot)
    for replica in sorted(cluster.replicas, key=lambda replica: replica is old):
        assert replica.start()
    assert [alarm.cause for alarm in alarms] == ["log-set-aside"]
    assert cluster.run_until(lambda: cluster.world.votes(old.index) and cluster.level(), 20)


def test_a_copied_directory_is_found_among_real_nodes(tmp_path: Path) -> None:
    with Engines(tmp_path) as c:
        c.start()
        c.propose(c.wait_leader(), b"v")
        c.wait_level()
        old = 1 + c.wait_leader() % 3
        shutil.copytree(tmp_path / str(old), tmp_path / "copy")
        c.propose(c.wait_leader(), b"w")
        c.wait_level()
        c.stop(old)
        (tmp_path / str(old)).rename(tmp_path / "gone")
        (tmp_path / "copy").rename(tmp_path / str(old))
        c.start(old)
        status = c.running[old].group(0).status()
        assert status.quarantined is not None
        assert "is an old copy" in status.corruption
        c.until(lambda: bool(c.running[old].group(0).status().votes))
        c.wait_level()
        assert c.values(old) == [b"v", b"w"]


def test_a_starting_copy_waits_until_far_nodes_have_connected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(TOP / "benchmarks")
    c = Engines(tmp_path)
    with importlib.import_module("harness.proxy").Proxy(binds := c.addresses, dict) as proxy:
        c.addresses = {node: parse_address(proxy.front(node, port)) for node, (_, port) in binds.items()}
        try:
            for node, bind in binds.items():
                c.start(node, bind=bind)
            old = 1 + c.wait_leader() % 3
            c.stop(old)
            shutil.copytree(tmp_path / str(old), tmp_path / "copy" / str(old))
            c.start(old, bind=binds[old])
            c.propose(c.wait_leader(), b"v")
            c.wait_level()
            c.stop(old)
            proxy.shape(0.5)
            proxy.shape(0.8, of=old)  # so the answers come before the connections of the others
            c.directory = tmp_path / "copy"
            assert c.open(old, bind=binds[old]).group(0).status().quarantined is not None
        finally:
            c.stop()


def test_a_copy_that_runs_beside_its_node_changes_nothing(tmp_path: Path) -> None:
    with Engines(tmp_path) as c:
        c.start()
        c.propose(c.wait_leader(), b"v")
        c.wait_level()
        leader = c.wait_leader()
        shutil.copytree(tmp_path / str(leader), tmp_path / "copy" / str(leader))
        before = {node: engine.group(0).status().elections for node, engine in c.running.items()}
        copy = Engines(tmp_path / "copy")
        copy.addresses = c.addresses | {leader: copy.addresses[leader]}
        try:
            copy.start(leader)
            copy.until(lambda: "refused this node" in copy.logs(leader))
            for number in range(20):
                c.propose(leader, b"%d" % number)
            assert c.leader() == leader
            assert {node: engine.group(0).status().elections for node, engine in c.running.items()} == before
            copy.pump()
            assert copy.values(leader) in ([], [b"v"]), "the copy learns nothing and decides nothing"
        finally:
            copy.stop()


@pytest.mark.parametrize("seed", range(4))
def test_values_that_copies_choose_do_not_reach_their_cluster(seed: int) -> None:
    """Two copies know each other's addresses and are a majority, while only one member runs. The checker watches it."""
    with closing(Cluster(lambda node, before: Registers(), nodes=3, seed=seed)) as cluster:
        write(cluster, b"first")
        cluster.run(0.5)
        assert cluster.clone([1, 3], together=True)
        for node in (1, 3):
            cluster.crash(cluster.replicas[node - 1])
        copies = list(cluster.copies.values())
        assert cluster.run_until(lambda: any(copy.status().role == "leader" for copy in copies), 20)
        leader = next(copy for copy in copies if copy.status().role == "leader")
        done = Callback(failed=raise_it)
        leader.submit(done, b"set:k:theirs:")
        assert cluster.run_until(done.done, 10)
        cluster.run(1)
        for node in (1, 3):
            assert cluster.replicas[node - 1].start()
        write(cluster, b"second")
        assert cluster.run_until(lambda: cluster.level(cluster.replicas[:3]), 20)


def test_copies_of_a_member_that_is_new_to_the_cluster_are_ignored() -> None:
    """Node 1 has lost its log. A group already counts its new incarnation 2, and the first group does not yet."""
    known = KnownStarts(1)
    known.answered(2, 10)
    known.greeted(2, 10)
    assert known.takes(2)
    known.greeted(2, 11)  # a copy that runs elsewhere
    assert not known.takes(2), "it may send values that only copies have chosen"


def test_a_new_member_is_heard_although_others_know_only_its_first_start() -> None:
    known = KnownStarts(1)
    known.answered(2, 11)
    known.greeted(2, 11)
    known.joined(2)
    known.told(2, 10)
    assert known.takes(2)


def test_a_removed_incarnation_is_heard_after_a_restart_but_its_copies_are_not() -> None:
    known = KnownStarts(1)
    known.answered(1, 10)
    known.joined(0)  # the node was removed and added again, so its row has no incarnation
    known.greeted(1, 11)
    assert not known.takes(1), "this start may run elsewhere"
    known.answered(1, 11)
    assert known.takes(1)
    known.answered(1, 10)
    known.greeted(1, 10)
    assert not known.takes(1), "this start is older than the known one"


@pytest.mark.parametrize("seed", [0, 1, 7])  # with 0 and 1, the learner crashes before it knows that it has joined
def test_a_learner_that_is_removed_restarted_and_added_again_is_not_ignored(seed: int) -> None:
    """It learns of its removal, so its alarm asks for a new directory (rule 30)."""
    cluster = Cluster(lambda node, before: Registers(), nodes=4, first=3, seed=seed)
    learner = cluster.replicas[3]
    try:
        leader = leader_of(cluster)
        ask(cluster, ChangeKind.ADD, 4)
        assert cluster.run_until(lambda: cluster.world.known_position(learner.index, [leader.id]) > 0, 10)
        cluster.crash(learner, power=True)
        change(cluster, ChangeKind.REMOVE, 4)
        assert learner.start()
        finish(cluster, ask(cluster, ChangeKind.ADD, 4))
        assert cluster.run_until(lambda: learner.runtime.cluster.own_membership.removed, 15)
        cluster.crash(learner)
        cluster.world.wipe(learner.index)
        assert learner.start()
        assert cluster.run_until(lambda: cluster.world.votes(learner.index), 15)
    finally:
        cluster.close()


def test_a_copy_without_a_cluster_takes_no_connections_of_its_node(cluster: Cluster) -> None:
    """The directory was copied after the node had lost its log, and before it was taken in again."""
    node = follower(cluster)
    cluster.crash(node)
    cluster.world.wipe(node.index)
    assert node.start()
    assert cluster.clone([node.id], together=False)
    assert cluster.run_until(lambda: cluster.world.votes(node.index) and cluster.level(), 20)
    cluster.run(1.0)
    for _ in range(20):
        done = Callback(failed=raise_it)
        node.submit(done, b"set:k:v:")
        assert cluster.run_until(done.done, 0.01)
        cluster.run(0.05)


def test_a_copy_with_more_starts_takes_no_connections_of_its_node(cluster: Cluster) -> None:
    """The copy looks like the next run of its node. Two followers send each other nothing that would show the node alive."""
    node = follower(cluster)
    cluster.run(1.0)
    assert cluster.clone([node.id], together=False)
    cluster.run(2.0)
    others = [other for other in cluster.replicas if other is not node]
    for _ in range(100):
        cluster.run(0.05)
        assert all(node.status().peers[other.id] for other in others)


def test_a_copy_of_an_earlier_incarnation_takes_no_connections_of_its_node(cluster: Cluster) -> None:
    node = follower(cluster)
    assert cluster.clone([node.id], together=False)
    cluster.crash(node)
    cluster.world.wipe(node.index)
    assert node.start()
    assert cluster.run_until(lambda: cluster.world.votes(node.index) and cluster.level(), 20)
    cluster.run(2.0)
    connected = [other for other in cluster.replicas if other is not node]
    for _ in range(100):
        cluster.run(0.05)
        assert all(node.status().peers[other.id] for other in connected)


def test_a_copy_from_before_the_node_was_a_member_is_set_aside(cluster: Cluster) -> None:
    """The log of the copy knows the cluster, but none of the promises that the node has made since."""
    node = follower(cluster)
    cluster.crash(node)
    cluster.world.wipe(node.index)
    assert node.start()
    assert cluster.run_until(lambda: bool(node.status().bootstrapped), 20)
    assert not cluster.world.votes(node.index)
    before = cluster.world.snapshot(node.index)
    assert cluster.run_until(lambda: cluster.world.votes(node.index) and cluster.level(), 20)
    write(cluster, b"second")
    cluster.run(0.5)
    cluster.crash(node)
    old = cluster.world.incarnation(node.index)
    cluster.world.restore(node.index, before)
    assert node.start()
    assert cluster.world.incarnation(node.index) != old


@pytest.mark.parametrize("cut_off", [False, True])
def test_members_that_copies_have_chosen_are_not_believed(cut_off: bool) -> None:
    """Nodes 1 and 2 were away when node 6 was added, so they do not know it. A copy of node 6 tells of other members.

    With ``cut_off``, node 1 runs all the time, and has just reached node 2 again when the copy tells it.
    """
    cluster = Cluster(lambda node, before: Registers(), nodes=6, first=5, seed=7)
    one, two, *others = cluster.replicas

    def change(replicas: Iterable[SimReplica], kind: ChangeKind, node: int) -> None:
        done = Callback(failed=raise_it)
        assert cluster.run_until(lambda: any(r.up and r.status().role == "leader" for r in replicas), 20)
        leader = next(r for r in replicas if r.up and r.status().role == "leader")
        assert leader.group is not None
        leader.runtime.cluster.changes.request(done, MembershipChange.checked(kind, node, 0, f"node{node}:7101"), 20)
        assert cluster.run_until(done.done, 20)

    def isolate() -> None:
        for copy in cluster.copies.values():
            cluster.cut([copy], cluster.replicas)

    try:
        write(cluster, b"first")
        assert cluster.run_until(lambda: cluster.level(cluster.replicas[:5]), 20)
        cluster.cut([one], cluster.replicas)
        for replica in [two] if cut_off else [one, two]:
            cluster.crash(replica)
        change(others, ChangeKind.ADD, 6)
        assert cluster.run_until(lambda: cluster.world.votes(5), 20)
        assert cluster.clone([3, 4, 5, 6], together=True)
        isolate()
        change(list(cluster.copies.values()), ChangeKind.REMOVE, 3)
        for replica in others:
            cluster.crash(replica)
        cluster.run(12)
        cluster.world.heal()
        isolate()
        for replica in [two] if cut_off else [one, two]:
            assert replica.start()
        assert cluster.run_until(lambda: one.status().peers.get(2), 5)
        cluster.world.heal()
        cluster.run(5)
        for replica in others:
            assert replica.start()
        write(cluster, b"second")
        assert cluster.run_until(lambda: cluster.level() and cluster.world.votes(one.index), 20)
    finally:
        cluster.close()


def test_a_node_that_is_cut_off_takes_nothing_from_copies_that_are_ahead(alarms: list[Alarm]) -> None:
    """Rule 30. The copies have added a node, which node 1 does not know. All of them dial node 1."""
    cluster = Cluster(lambda node, before: Registers(), nodes=5, first=3, seed=7, on_alarm=alarms.append)
    late, real = cluster.replicas[0], cluster.replicas[1:4]

    def leader(replicas: Iterable[SimReplica]) -> SimReplica:
        assert cluster.run_until(lambda: any(each.status().role == "leader" for each in replicas), 20)
        return next(each for each in replicas if each.status().role == "leader")

    def add(replicas: Iterable[SimReplica], node: int) -> None:
        request = MembershipChange.checked(ChangeKind.ADD, node, 0, f"node{node}:7101")
        leader(replicas).runtime.cluster.changes.request(done := Callback(failed=raise_it), request, 20)
        assert cluster.run_until(done.done, 20)

    with closing(cluster):
        cluster.crash(cluster.replicas[4])
        write(cluster, b"first")
        cluster.cut([late], cluster.replicas)
        add(real, 4)
        assert cluster.run_until(lambda: cluster.world.votes(3) and cluster.level(real), 20)
        assert cluster.clone([2, 3, 4], together=True)
        copies = list(cluster.copies.values())
        cluster.cut(copies, cluster.replicas)
        add(copies, 5)
        cluster.world.heal()
        cluster.cut([late, *copies], real)
        cluster.run(30)
        assert late.status().membership_version == 0
        assert [(alarm.node_id, alarm.kind) for alarm in alarms] == [(1, "no-live-member")]
        cluster.world.heal()
        write(cluster, b"second")
        assert cluster.run_until(lambda: cluster.level([late, *real]) and late.status().leader_id != 0, 30)
        assert members_of(late) == members_of(real[0])
        cluster.run(1)
        assert is_over(late, "no-live-member")


@pytest.mark.parametrize("restarts", [False, True])
def test_a_copy_at_the_address_of_a_removed_node_is_not_believed(restarts: bool) -> None:
    """Rule 30. Node 1 still has the removed node 3 in cluster=, and so dials its copy, whose members are newer."""
    with closing(Cluster(lambda node, before: Registers(), nodes=5, first=3, seed=7)) as cluster:
        one, two, three = cluster.replicas[:3]
        write(cluster, b"first")
        assert cluster.clone([2, 3], together=True)
        copies = list(cluster.copies.values())
        cluster.cut(copies, cluster.replicas)
        change(cluster, ChangeKind.REMOVE, 3)
        cluster.run(3)
        for kind, node, address in (
            (ChangeKind.ADD, 4, "a:1"),
            (ChangeKind.MOVE, 4, "b:1"),
            (ChangeKind.ADD, 5, "c:1"),
        ):
            request = MembershipChange.checked(kind, node, 0, address)
            copies[0].runtime.cluster.changes.request(done := Callback(failed=raise_it), request, 20)
            assert cluster.run_until(done.done, 20)
        own = members_of(one)
        assert own.ids == (1, 2)
        assert members_of(copies[1]).version > own.version
        for gone in (two, three):
            cluster.crash(gone)
        if restarts:
            cluster.crash(one)
            assert one.start()
        cluster.world.addresses(one.index, {3: copies[1].index})
        cluster.world.heal()
        cluster.run(20)
        assert members_of(one) == own


def members_of(replica: SimReplica) -> Members:
    assert replica.group is not None
    return replica.group.members.now


def is_over(replica: SimReplica, cause: str) -> bool:
    assert replica.group is not None
    return next(alarm.ended for alarm in replica.group.alarms.raised if alarm.cause == cause)


def replace_while_away(cluster: Cluster, *pairs: tuple[int, int]) -> None:
    """Cuts node 1 off, and replaces each old node by a new one meanwhile. The old nodes keep running."""
    write(cluster, b"first")
    cluster.cut(cluster.replicas[:1], cluster.replicas[1:])
    cluster.run(2)
    for old, new in pairs:
        change(cluster, ChangeKind.ADD, new)
        assert cluster.run_until(partial(cluster.world.votes, new - 1), 20)
        cluster.run(3)
        change(cluster, ChangeKind.REMOVE, old)
        cluster.run(3)


@pytest.mark.parametrize("priority", [0, 1])
def test_a_node_that_knows_no_live_member_needs_a_corrected_cluster(priority: int, alarms: list[Alarm]) -> None:
    """All members that it knows are gone. With priority 0, it never looks for a leader."""
    own = {1: {"priority": priority}}
    with closing(Cluster(lambda *_: Registers(), nodes=5, first=3, seed=7, own=own, on_alarm=alarms.append)) as cluster:
        one, two, three, *new = cluster.replicas
        replace_while_away(cluster, (2, 4), (3, 5))
        for old in (two, three):
            cluster.crash(old)
        alarms.clear()
        cluster.world.heal()
        cluster.run(20)
        assert [(alarm.node_id, alarm.kind) for alarm in alarms] == [(1, "no-live-member")]
        assert members_of(one).ids == (1, 2, 3)
        cluster.crash(one)
        cluster.world.configured = [1, 5]
        cluster.cut([one], new)  # the nodes in cluster= need not answer when the node starts
        assert one.start()
        cluster.run(10)
        cluster.world.heal()
        assert cluster.run_until(lambda: cluster.level([one, *new]), 5)
        assert len(alarms) == 1


@pytest.mark.parametrize("priority", [0, 1])
def test_any_live_member_leads_a_node_to_the_new_ones(priority: int, alarms: list[Alarm]) -> None:
    """Node 1 knows node 3, which follows a leader that node 1 does not know."""
    own = {1: {"priority": priority}, 3: {"priority": 0}}
    with closing(Cluster(lambda *_: Registers(), nodes=4, first=3, seed=7, own=own, on_alarm=alarms.append)) as cluster:
        one, two, three, four = cluster.replicas
        replace_while_away(cluster, (2, 4))
        cluster.crash(two)
        alarms.clear()
        cluster.world.heal()
        assert cluster.run_until(lambda: cluster.level([one, three, four]) and one.status().leader_id == 4, 5)
        cluster.run(10)
        assert not alarms


def test_a_node_that_catches_up_slowly_from_a_known_member_raises_no_alarm(alarms: list[Alarm]) -> None:
    """Nodes 1 and 3 are a majority of the old members, so node 1 waits for the log. The unknown leader dials it meanwhile."""
    own = {3: {"priority": 0}}
    with closing(Cluster(lambda *_: Registers(), nodes=4, first=3, seed=7, own=own, on_alarm=alarms.append)) as cluster:
        one, two, three, four = cluster.replicas
        replace_while_away(cluster, (2, 4))
        for old in (one, two):
            cluster.crash(old)
        alarms.clear()
        cluster.world.heal()
        cluster.world.picky({frames.LEARNED: 1.0})
        assert one.start()
        cluster.run(20)
        assert members_of(one).ids == (1, 2, 3)
        cluster.world.picky({})
        assert cluster.run_until(lambda: cluster.level([one, three, four]), 20)
        assert not alarms


def test_a_node_sends_no_members_whose_values_it_lacks() -> None:
    """Node 3 would lose its vote until it has those values. But it may be needed to choose them again."""
    with closing(Cluster(lambda *_: Registers(), nodes=4, first=3, seed=7)) as cluster:
        one, two, three, four = cluster.replicas
        write(cluster, b"first")
        cluster.crash(three)
        cluster.world.picky({frames.LEARNED: 1.0})
        ask(cluster, ChangeKind.ADD, 4)
        assert cluster.run_until(lambda: four.status().membership_version > 0, 20)
        for old in (one, two):
            cluster.crash(old)
        cluster.world.configured = [1, 2, 3, 4]
        assert three.start()
        cluster.run(10)
        assert (four.status().chosen, three.status().votes) == (0, True)


def test_a_node_that_hears_of_nobody_raises_the_alarm_later(cluster: Cluster, alarms: list[Alarm]) -> None:
    """Nobody dials a node that was removed while it was away. But the members may also just be down."""
    alone, *others = cluster.replicas
    for other in others:
        cluster.crash(other)
    cluster.run(25)
    assert not alarms
    cluster.run(120)
    assert [(alarm.node_id, alarm.kind) for alarm in alarms] == [(1, "no-live-member")]
    assert "No member answers" in alarms[0].text
    assert not is_over(alone, "no-live-member")
    for other in others:
        assert other.start()
    assert cluster.run_until(lambda: is_over(alone, "no-live-member"), 5)


def test_a_minority_that_knows_each_other_raises_no_alarm(alarms: list[Alarm]) -> None:
    with closing(Cluster(lambda *_: Registers(), nodes=5, seed=7, on_alarm=alarms.append)) as cluster:
        write(cluster, b"first")
        cluster.cut(cluster.replicas[:2], cluster.replicas[2:])
        cluster.run(120)
        assert not alarms


def test_a_node_that_was_removed_while_away_learns_that_from_its_cluster_option(alarms: list[Alarm]) -> None:
    with closing(Cluster(lambda *_: Registers(), nodes=5, first=3, seed=7, on_alarm=alarms.append)) as cluster:
        one, two, three, *_ = cluster.replicas
        replace_while_away(cluster, (2, 4), (3, 5))
        change(cluster, ChangeKind.REMOVE, 1)
        for old in (one, two, three):
            cluster.crash(old)
        alarms.clear()
        cluster.world.heal()
        cluster.world.configured = [4, 5]
        assert one.start()
        cluster.run(120)
        assert [(alarm.node_id, alarm.kind) for alarm in alarms] == [(1, "removed")]


def test_a_former_only_voter_does_not_lead_from_an_old_copy(alarms: list[Alarm]) -> None:
    """It needs no other node for a majority. But a member tells it that a newer incarnation has its place."""
    cluster = Cluster(lambda node, before: Registers(), nodes=3, first=1, seed=7, on_alarm=alarms.append)
    one, two, _ = cluster.replicas

    def votes(replica: SimReplica) -> None:
        assert cluster.run_until(lambda: cluster.world.votes(replica.index), 20)

    try:
        write(cluster, b"first")
        cluster.crash(two)
        change(cluster, ChangeKind.ADD, 2)
        write(cluster, b"second")
        cluster.run(1)
        snapshot = cluster.world.snapshot(one.index)
        assert two.start()
        votes(two)
        change(cluster, ChangeKind.ADD, 3)
        cluster.crash(one)
        cluster.world.wipe(one.index)
        cluster.world.configured = [1, 2, 3]
        assert one.start()
        votes(one)
        cluster.crash(one)
        write(cluster, b"third")
        cluster.world.restore(one.index, snapshot)
        cluster.world.disable_checker()  # the checker remembers the promises that the copy lacks
        assert not one.start(), "node 3 has newer members, and only cluster= names it"
        cluster.world.configured = [1, 2]
        assert one.start()
        assert cluster.run_until(lambda: alarms[-1].cause == "place-taken", 20)
        assert not one.status().votes
    finally:
        cluster.close()


def test_an_only_voter_starts_although_a_removed_node_knows_its_newest_change() -> None:
    """The change was chosen. But the log ends before it says so, because the disk is slow."""
    cluster = Cluster(lambda node, before: Registers(), nodes=3, first=1, seed=2)
    one, two, _ = cluster.replicas

    def version(replica: SimReplica) -> int:
        return int(replica.status().membership_version)

    def change(kind: ChangeKind, node: int) -> Callback:
        done = Callback(failed=raise_it)
        change = MembershipChange.checked(kind, node, 0, f"node{node}:7101" if kind is ChangeKind.ADD else "")
        one.runtime.cluster.changes.request(done, change, 20)  # type: ignore[union-attr]
        return done

    try:
        write(cluster, b"first")
        cluster.world.configured = [1, 2]
        assert cluster.run_until(change(ChangeKind.ADD, 2).done, 20)
        assert cluster.run_until(lambda: cluster.world.votes(two.index), 20)
        assert cluster.leader() is one
        assert cluster.run_until(change(ChangeKind.REMOVE, 2).done, 20)
        cluster.run(3)
        before = version(one)
        cluster.world.disk(one.index, low=2000 * MS, high=2000 * MS)
        change(ChangeKind.ADD, 3)
        assert cluster.run_until(lambda: version(two) > before, 20)
        cluster.crash(one)
        assert one.start(), one.error
    finally:
        cluster.close()


def test_a_node_without_a_vote_does_not_call_itself_the_only_voter() -> None:
    """Its table names the earlier incarnation of the node as the only voter. So its log is no old copy."""
    cluster = Cluster(lambda node, before: Registers(), nodes=3, first=1, seed=1)
    one, two, three = cluster.replicas

    def votes(replica: SimReplica) -> None:
        assert cluster.run_until(lambda: cluster.world.votes(replica.index), 20)

    try:
        write(cluster, b"first")
        change(cluster, ChangeKind.ADD_OBSERVER, 2)
        cluster.run(3)
        cluster.crash(two)
        change(cluster, ChangeKind.ADD, 3)
        votes(three)
        cluster.crash(three)
        cluster.crash(one)
        cluster.world.wipe(one.index)
        cluster.world.configured = [1, 2, 3]
        assert two.start()
        assert one.start()
        assert cluster.run_until(lambda: one.status().bootstrapped, 20), "node 2 passes on its old table"
        cluster.run(1)
        cluster.crash(one)
        cluster.crash(two)
        assert three.start()
        assert one.start(), one.error
    finally:
        cluster.close()


@pytest.mark.parametrize("restarted", [True, False])
def test_a_node_that_is_added_again_does_not_wait_for_a_removed_one(restarted: bool) -> None:
    """Node 6 knows only members that have since been removed. One of them still runs, and ends each connection.

    Without a restart, node 6 also remembers this node as its last leader. Its cluster= names the present members.
    """
    cluster = Cluster(lambda node, before: Registers(), nodes=6, first=3, seed=7)
    late = cluster.replicas[5]

    try:
        write(cluster, b"first")
        cluster.crash(late)
        cluster.world.wipe(late.index)
        change(cluster, ChangeKind.ADD, 6)
        cluster.world.configured = [1, 2, 3, 4, 5]
        assert late.start()
        assert cluster.run_until(lambda: late.status().leader_id != 0, 20)
        if restarted:
            cluster.crash(late)
        cluster.cut([late], cluster.replicas[:5])
        old = leader_of(cluster)
        assert old.group.members.now.get(6).incarnation == ""  # type: ignore[union-attr]
        change(cluster, ChangeKind.REMOVE, 6)
        write(cluster, b"second")  # the log of the old leader then says that the change is chosen
        assert cluster.run_until(lambda: cluster.level(cluster.replicas[:3]), 20)
        cluster.crash(old)
        change(cluster, ChangeKind.ADD, 4, 5)
        change(cluster, ChangeKind.REMOVE, 1, 2, 3)
        for replica in cluster.replicas[:3]:
            if replica is not old:
                cluster.crash(replica)
        assert old.start()
        cluster.world.heal()
        if restarted:
            assert late.start()
        begun = cluster.now
        change(cluster, ChangeKind.ADD, 6)
        if not restarted:  # the pauses between connections grow, so even a node that waits would get free in the end
            assert cluster.now - begun < SECOND
    finally:
        cluster.close()


@pytest.mark.parametrize("copy_after", [0.001, 0.003, 0.005, 0.02, 0.04])
def test_a_copy_of_an_earlier_incarnation_cannot_join_in_place_of_its_node(cluster: Cluster, copy_after: float) -> None:
    """The copy was made while its incarnation was joining. It still asks for this place after a newer one has it."""
    node = follower(cluster)
    for copied in (True, False):
        cluster.crash(node)
        cluster.world.wipe(node.index)
        assert node.start()
        assert cluster.run_until(lambda: bool(node.status().bootstrapped), 20)
        if copied:
            cluster.run(copy_after)  # until its log knows the cluster, too
            assert not cluster.world.votes(node.index)
            assert cluster.clone([node.id], together=False)
        assert cluster.run_until(lambda: cluster.world.votes(node.index) and cluster.level(), 20)
    newest = node.status().incarnation
    cluster.crash(node)
    cluster.run(5)
    leader = cluster.leader()
    assert leader is not None
    assert leader.group is not None
    member = leader.group.members.present().get(node.id)
    assert member is not None
    assert member.incarnation == newest


@pytest.mark.long
def test_simulated_rollbacks_lose_no_value() -> None:
    hits = 0
    for seed in Random(31).sample(range(10_000), 6):
        outcome = run(Plan(kinds=("rollback", "kill", "isolate")), seed)
        assert outcome.violation is None
        hits += outcome.faults["rollback"]
    assert hits


@pytest.mark.long
def test_simulated_staging_clusters_get_nothing_into_the_real_one() -> None:
    hits = 0
    for seed in range(12):
        outcome = run(Plan(kinds=("kill",), spares=2), seed)
        assert outcome.violation is None
        hits += outcome.faults["staging is ahead"]
    assert hits


def test_a_promise_of_an_absurd_round_costs_only_its_node(cluster: Cluster, alarms: list[Alarm]) -> None:
    """Rule 32. Corrupt memory could bring such a promise into a log."""
    node = follower(cluster)
    cluster.world.disable_checker()  # for the checker, the promise comes from nowhere
    cluster.crash(node)
    with LogStore(cluster.world.folder(node.index), node.id) as log:
        log.append(5, 0, 0, frames.BALLOT.pack((1 << 64) - 1, 1, 1, 1, 0))
        log.flush()
    assert node.start()
    assert "No cluster ever reaches this round" in alarms[0].text
    assert cluster.run_until(lambda: cluster.world.votes(node.index) and cluster.level(), 20)


def test_a_copy_that_started_first_does_not_keep_its_node_out(tmp_path: Path) -> None:
    """Nothing was written since the copy was made. So only the address shows which process is the member."""
    c = Engines(tmp_path)
    copy = Engines(tmp_path / "copy")
    try:
        c.start()
        c.propose(c.wait_leader(), b"v")
        c.wait_level()
        node = 1 + c.wait_leader() % 3
        c.stop(node)
        shutil.copytree(tmp_path / str(node), tmp_path / "copy" / str(node))
        copy.addresses = c.addresses | {node: copy.addresses[node]}
        copy.start(node)
        copy.until(lambda: all(copy.running[node].group(0).status().peers.values()))
        c.start(node)
        assert c.running[node].group(0).status().quarantined is None
        copy.until(lambda: "refused this node" in copy.logs(node))
        c.propose(node, b"w")
        c.wait_level()
        assert c.running[node].group(0).status().votes
    finally:
        copy.stop()
        c.stop()


def test_copies_of_all_nodes_do_not_disturb_their_cluster(tmp_path: Path) -> None:
    """Somebody has started copies of all directories, and they still connect to the members."""
    c = Engines(tmp_path)
    copies = [Engines(tmp_path / "copies") for _ in range(3)]
    try:
        c.start()
        c.propose(c.wait_leader(), b"v")
        c.wait_level()
        c.stop()
        for node, copy in enumerate(copies, 1):
            shutil.copytree(tmp_path / str(node), tmp_path / "copies" / str(node))
            copy.addresses = c.addresses | {node: copy.addresses[node]}
            copy.start(node)
        c.start()
        for number in range(20):
            c.propose(c.wait_leader(), b"%d" % number)
            for copy in copies:
                copy.pump(0)
        c.wait_level()
        for node in c.running:
            status = c.running[node].group(0).status()
            assert status.votes
            assert status.quarantined is None
    finally:
        for copy in copies:
            copy.stop()
        c.stop()
