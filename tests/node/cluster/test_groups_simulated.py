"""Simulated nodes with several groups on one log: random faults, restarts and old copies of a disk."""

import contextlib
import itertools
from collections.abc import Iterator, Sequence
from typing import Any, ClassVar
from unittest.mock import Mock

import pytest

from calls import Call, leader_of
from marks import long_cases, nightly
from paxos.alarm import Alarm
from paxos.errors import NotAvailable, PaxosError
from paxos.group.checkpoints.maker import Maker
from paxos.group.members.member_table import ChangeKind, MembershipChange
from paxos.testing.cluster import MS, Cluster
from paxos.testing.faults import Fault, Faults
from paxos.testing.simlinks import Link
from simulation.callback import Callback
from simulation.runner import Outcome, Plan, run
from simulation.workload import Registers

pytestmark = pytest.mark.slow


@pytest.mark.long
@pytest.mark.parametrize(("first", "seeds"), [(0, 4), *nightly((100, 150))])
def test_random_faults_violate_no_guarantee_of_any_group(first: int, seeds: int) -> None:
    total = Outcome()
    for seed in range(first, first + seeds):
        outcome = run(Plan(nodes=0, seconds=6, groups=2 + seed % 7), seed)
        assert outcome.violation is None, f"seed {seed}: {outcome.violation}"
        total.add(outcome)
    # Otherwise nothing was tested.
    assert total.operations["in groups: answered"] > 10 * seeds
    assert total.operations["groups dropped"] > seeds


@pytest.fixture
def cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """A test may give the seed as an indirect parameter."""
    kinds = {"registers": lambda node, before: Registers()}
    cluster = Cluster(lambda node, before: Registers(), kinds=kinds, seed=getattr(request, "param", 3))
    yield cluster
    cluster.close()


def wait(cluster: Cluster, call: Any) -> Any:
    """Begins a call, and returns its result."""
    results: list[Any] = []
    call(Callback(results.append))
    assert cluster.run_until(lambda: bool(results), 10)
    return results[0]


def make(cluster: Cluster, *voters: int, name: str = "one") -> int:
    """Makes a group with a value, and returns its id."""
    leader = leader_of(cluster)
    row = wait(cluster, lambda done: leader.runtime.cluster.create_group(done, name, "registers", voters or None, 10))
    assert cluster.run_until(lambda: cluster.leader(row.id) is not None, 10)
    write(cluster, row.id, b"word")
    return int(row.id)


def write(cluster: Cluster, group: int, value: bytes) -> None:
    assert cluster.run_until(lambda: cluster.leader(group) is not None, 10)
    leader = cluster.leader(group)
    assert leader is not None
    wait(cluster, lambda done: leader.submit(done, b"set:k:%b:" % value, group=group))


def replace(cluster: Cluster, group: int, old: int, new: int) -> None:
    """Lets a new node take the place of a member in the cluster and in the group. Then ends the old node."""
    leader, fresh = leader_of(cluster), cluster.replicas[new - 1]
    assert leader.group is not None
    cluster.world.configured = [*leader.group.members.now.ids, new]
    cluster.crash(fresh)
    assert fresh.start()
    change = MembershipChange.checked(ChangeKind.REPLACE, new, old, f"node{new}:7101")
    wait(cluster, lambda done: leader_of(cluster).runtime.cluster.changes.request(done, change, 10))  # type: ignore[union-attr]

    def replaced() -> bool:
        newest = cluster.newest()
        assert newest is not None
        assert newest.group is not None
        return newest.group.members.now.get(old) is None and new in cluster.rows()[group].voters

    assert cluster.run_until(replaced, 20)
    cluster.crash(cluster.replicas[old - 1])


@pytest.mark.parametrize(
    "cluster", range(1, 7), indirect=True
)  # the other group is faster with about half of the seeds
def test_a_node_that_lost_its_log_joins_the_first_group_first(cluster: Cluster) -> None:
    """The other group sleeps. So it has not heard the node for a while, and would take the new incarnation at once."""
    group = make(cluster)
    leader = leader_of(cluster)
    cluster.run(2)
    other = cluster.replicas[leader.index - 1]
    cluster.crash(other)
    cluster.world.wipe(other.index)
    assert other.start()

    def incarnation(id_: int) -> str:
        row = (leader.sides[id_] if id_ else leader.group).members.present().get(other.id)  # type: ignore[union-attr]
        assert row is not None
        return row.incarnation

    lost = incarnation(0)
    while incarnation(group) == lost:
        first = incarnation(0)
        assert cluster.run_until(lambda first=first: (incarnation(0), incarnation(group)) != (first, lost), 20)  # type: ignore[misc]
        assert incarnation(0) != lost
    assert incarnation(group) == incarnation(0)


def test_the_first_group_gets_no_voter_that_is_leaving(cluster: Cluster) -> None:
    """The removal began before there were groups, so it does not wait for this one."""
    leader = leader_of(cluster)
    changes = leader.runtime.cluster.changes  # type: ignore[union-attr]
    gone = cluster.replicas[leader.index - 1].id
    changes.request(Callback(), MembershipChange.checked(ChangeKind.REMOVE, gone, 0, ""), 10)
    assert cluster.run_until(lambda: gone in leader.group.members.present().leaving, 10)
    assert leader.runtime.cluster._leaving([(gone, ""), (leader.id, "")], "registers") == [gone]
    results: list[Any] = []
    leader.runtime.cluster.create_group(
        Callback(results.append, results.append), "one", "registers", (gone, leader.id), 5
    )
    assert cluster.run_until(lambda: bool(results), 10)
    assert isinstance(results[0], PaxosError)
    assert not cluster.rows()


def test_a_node_that_was_removed_can_be_added_at_once(cluster: Cluster) -> None:
    """The groups must have forgotten that it leaves. Otherwise they would remove it again."""
    group = make(cluster)

    def request_change(kind: ChangeKind, node: int) -> None:
        change = MembershipChange.checked(kind, node, 0, "" if kind is ChangeKind.REMOVE else f"node{node}:7101")
        wait(cluster, lambda done: leader_of(cluster).runtime.cluster.changes.request(done, change, 10))  # type: ignore[union-attr]

    node = next(replica for replica in cluster.replicas if replica is not leader_of(cluster))
    request_change(ChangeKind.REMOVE, node.id)
    cluster.crash(node)
    cluster.world.wipe(node.index)
    assert node.start()
    request_change(ChangeKind.ADD, node.id)
    cluster.run(10)
    members = leader_of(cluster).group.members.now  # type: ignore[union-attr]
    assert node.id in members.voters
    assert node.id in cluster.rows()[group].voters


def test_a_restart_keeps_groups_that_are_newer_than_the_checkpoint(cluster: Cluster) -> None:
    assert cluster.run_until(Call(leader_of(cluster), b"set:k:1:").done, 10)
    assert cluster.run_until(cluster.level, 10)
    for replica in cluster.replicas:
        wait(cluster, replica.group.checkpoint)  # type: ignore[union-attr]
    group = make(cluster)
    assert cluster.run_until(lambda: cluster.level(group=group), 10)
    for replica in cluster.replicas:
        cluster.crash(replica)
    for replica in cluster.replicas:
        assert replica.start()
    assert cluster.run_until(lambda: cluster.level() and cluster.level(group=group), 10)
    assert wait(cluster, lambda done: cluster.replicas[0].read(done, b"k", group=group))[1] == b"word"


def test_a_node_with_an_old_copy_votes_again_in_its_groups(cluster: Cluster) -> None:
    group = make(cluster)
    old = next(replica for replica in cluster.replicas if replica is not leader_of(cluster))
    assert cluster.run_until(cluster.level, 10)
    wait(cluster, old.group.checkpoint)  # type: ignore[union-attr]
    snapshot = cluster.world.snapshot(old.index)
    wait(cluster, lambda done: leader_of(cluster).submit(done, b"set:k:new:", group=group))
    cluster.run(0.5)
    cluster.crash(old)
    cluster.world.restore(old.index, snapshot)
    assert old.start()
    assert not old.status().bootstrapped
    assert cluster.run_until(lambda: cluster.level(group=group) and old.status(group).votes, 20)


def test_a_new_member_votes_in_all_groups_with_any_timeouts() -> None:
    """The leaders of groups send heartbeats so rarely that a short election timeout passes in between. They must not take a new
    member for a silent one."""
    cluster = Cluster(
        lambda node, before: Registers(), kinds={"registers": lambda node, before: Registers()}, nodes=4, first=3, seed=3,
        heartbeat_ns=50_000_000, election_min_ns=150_000_000, election_max_ns=600_000_000,
    )  # fmt: skip
    try:
        group = make(cluster)
        change = MembershipChange.checked(ChangeKind.ADD, 4, 0, "node4:7101")
        wait(cluster, lambda done: leader_of(cluster).runtime.cluster.changes.request(done, change, 10))  # type: ignore[union-attr]
        assert cluster.run_until(lambda: cluster.rows()[group].voters == (1, 2, 3, 4), 20)
    finally:
        cluster.close()


@pytest.mark.parametrize("kind", ["transfer", "stand"])
def test_simulated_faults_move_the_leadership_of_any_group(cluster: Cluster, kind: str) -> None:
    group = make(cluster)
    cluster.run(1)  # a node that is not yet in the group cannot stand
    first, before = cluster.leader(), cluster.leader(group)
    assert before is not None
    to = next(replica for replica in cluster.replicas if replica is not before)
    faults = Faults(cluster)
    faults.play([Fault(0, kind, 0 if kind == "transfer" else to.id, MS, number=0)])
    assert cluster.run_until(lambda: cluster.leader(group) not in (None, before), 5)
    assert faults.hits[kind] == 1
    cluster.run(1)
    assert cluster.leader() is first


@pytest.fixture
def roomy() -> Iterator[Cluster]:
    """Three members, and four nodes that may take their places."""
    cluster = Cluster(
        lambda node, before: Registers(),
        kinds={"registers": lambda node, before: Registers()},
        nodes=7,
        first=3,
        seed=3,
    )
    yield cluster
    cluster.close()


def test_a_node_returns_to_a_group_whose_other_members_are_new(roomy: Cluster) -> None:
    group = make(roomy)
    away = roomy.replicas[0]
    assert roomy.run_until(lambda: roomy.level(roomy.replicas[:3], group), 10)
    roomy.crash(away)
    replace(roomy, group, 2, 4)
    replace(roomy, group, 3, 5)
    write(roomy, group, b"new")
    assert away.start()
    members = [roomy.replicas[i] for i in (0, 3, 4)]
    assert roomy.run_until(lambda: roomy.level(members, group) and away.status(group).votes, 20)


def test_a_new_node_finds_a_group_whose_first_members_are_gone(roomy: Cluster) -> None:
    group = make(roomy)
    for old, new in ((1, 4), (2, 5), (3, 6), (4, 7)):
        replace(roomy, group, old, new)
    assert roomy.run_until(lambda: roomy.level(roomy.replicas[4:], group), 20)


def test_a_node_learns_that_a_group_has_moved_away() -> None:
    cluster = Cluster(
        lambda node, before: Registers(), kinds={"registers": lambda node, before: Registers()}, nodes=5, seed=3
    )
    try:
        group = make(cluster, 1, 2, 3)
        make(cluster, 1, 5, name="two")  # without node 5, this group keeps node 1 in the cluster
        gone = cluster.replicas[0]
        cluster.crash(gone)
        cluster.crash(cluster.replicas[4])
        change = MembershipChange.checked(ChangeKind.REMOVE, 1, 0, "")
        leader_of(cluster).runtime.cluster.changes.request(Callback(), change, 5)  # type: ignore[union-attr]
        assert cluster.run_until(lambda: cluster.rows()[group].voters == (2, 3, 4), 20)
        assert gone.start()
        assert cluster.run_until(lambda: gone.side(group) is not None, 10)
        side = gone.sides[group]
        assert cluster.run_until(lambda: side.state.outside is not None, 10)
        with pytest.raises(NotAvailable, match=r"moved away.*propose at another node"):
            side.proposals.submit(Callback(), b"set:k:late:", 5.0, 0)
        with pytest.raises(NotAvailable, match=r"'one'.*\[2, 3, 4\]"):
            gone.groups.get("one")
    finally:
        cluster.close()


BUDGET = 1 << 20


def test_a_group_that_has_moved_away_leaves_nothing_behind() -> None:
    """After a restart, nobody here makes a checkpoint of that group. If the log waited for one, it would fill the disk."""
    cluster = Cluster(
        lambda node, before: Registers(), kinds={"registers": lambda node, before: Registers()}, nodes=5, seed=3,
        segment_size=1 << 18, log_budget=BUDGET, log_hold=0,
    )  # fmt: skip
    try:
        group = make(cluster, 1, 2, 3)
        make(cluster, 1, 5, name="two")  # without node 5, this group keeps node 1 in the cluster
        gone = cluster.replicas[0]
        cluster.crash(cluster.replicas[4])
        change = MembershipChange.checked(ChangeKind.REMOVE, 1, 0, "")
        leader_of(cluster).runtime.cluster.changes.request(Callback(), change, 5)  # type: ignore[union-attr]
        assert cluster.run_until(lambda: gone.groups.table.rows[group].voters == (2, 3, 4), 20)
        wait(cluster, gone.group.checkpoint)  # type: ignore[union-attr]
        cluster.crash(gone)
        assert gone.start()
        assert cluster.run_until(lambda: group in gone.sides, 10)
        side = gone.sides[group]
        assert cluster.run_until(lambda: side.closed, 10)
        assert group not in gone.groups.running
        fill(cluster, 3)
        assert gone.status().log_size < 2 * BUDGET
        with pytest.raises(NotAvailable, match="moved away"):
            side.proposals.submit(Callback(), b"set:k:late:", 5.0, 0)
    finally:
        cluster.close()


class Indigestible(Exception):
    pass


class Fussy(Registers):
    """Cannot apply values with the key "poison" on the nodes in ``ill``."""

    ill: ClassVar[set[int]] = set()
    broken: ClassVar[set[int]] = set()  # the nodes on which no object can be made

    def __init__(self, node: int) -> None:
        super().__init__()
        self.node = node

    def apply_batch(self, instance: int, values: Sequence[bytes]) -> Sequence[object]:
        if self.node in self.ill and any(b":poison:" in value for value in values):
            raise Indigestible
        return super().apply_batch(instance, values)


def fragile(node: int, before: Any) -> Fussy:
    """The state machine of a group."""
    if node in Fussy.broken:
        raise Indigestible("no room")
    return Fussy(node)


@pytest.fixture
def small(monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """A cluster with a small log, whose groups may fail."""
    monkeypatch.setattr(Fussy, "ill", set())
    monkeypatch.setattr(Fussy, "broken", set())
    alarms.clear()
    cluster = Cluster(
        lambda node, before: Fussy(node),
        kinds={"registers": fragile},
        seed=3,
        segment_size=1 << 18,
        log_budget=BUDGET,
        log_hold=0,
        may_raise=(Indigestible,),
        on_alarm=alarms.append,
    )
    yield cluster
    cluster.close()


alarms: list[Alarm] = []


def fill(cluster: Cluster, times: int, group: int = 0) -> None:
    """Writes ``times`` the budget of the log to a group."""
    for _ in range(times * BUDGET // 60_000):
        cluster.run(0.2)  # a node needs some time to fetch a checkpoint
        write(cluster, group, b"x" * 60_000)


def longest(cluster: Cluster) -> int:
    return max(replica.status().log_size for replica in cluster.replicas)


def test_a_group_that_failed_on_one_node_does_not_hold_its_log_back(small: Cluster) -> None:
    Fussy.ill = {3}
    group = make(small)
    ill = small.replicas[2]
    wait(small, lambda done: small.replicas[0].submit(done, b"set:poison:1:", group=group))
    assert small.run_until(lambda: ill.sides[group].error is not None, 10)
    fill(small, 6)
    assert longest(small) < 2 * BUDGET
    Fussy.ill = set()
    small.crash(ill)
    assert ill.start()
    assert small.run_until(lambda: small.level(group=group), 10)
    assert wait(small, lambda done: ill.read(done, b"poison", group=group))[1] == b"1"


def test_a_kind_that_raises_on_one_node_does_not_hold_its_log_back(small: Cluster) -> None:
    group = make(small)
    ill = small.replicas[2]
    small.run(1)
    small.crash(ill)
    Fussy.broken = {3}
    assert ill.start()
    write(small, group, b"new")
    fill(small, 6)
    assert longest(small) < 2 * BUDGET
    with pytest.raises(NotAvailable, match=r"'one'.*no room"):
        ill.groups.get("one")
    Fussy.broken = set()
    small.crash(ill)
    assert ill.start()
    assert small.run_until(lambda: small.level(group=group), 10)


@pytest.mark.parametrize("first", [False, *long_cases(True)])
def test_a_group_that_failed_everywhere_does_not_stop_the_others(small: Cluster, first: bool) -> None:
    """The log must still get shorter, or all disks would fill up. The values of the group must survive this."""
    Fussy.ill = {1, 2, 3}
    group, other = (0, make(small)) if first else (make(small), 0)

    def restart() -> None:
        for replica in small.replicas:
            small.crash(replica, power=True)
            assert replica.start()

    def failed() -> bool:
        return all((side := replica.side(group)) is not None and side.error is not None for replica in small.replicas)

    for _ in range(5):
        write(small, group, b"x" * 60_000)
    write(small, group, b"new")
    small.leader(group).submit(Callback(), b"set:poison:1:", group=group)  # type: ignore[union-attr]
    assert small.run_until(failed, 10)
    fill(small, 6, other)
    assert longest(small) < 2 * BUDGET
    told = {alarm.node_id for alarm in alarms if first or ("group 'one'" in alarm.text and "drop it" in alarm.text)}
    assert told == {1, 2, 3}
    restart()
    assert small.run_until(failed, 10)
    fill(small, 3, other)
    assert longest(small) < 2 * BUDGET
    Fussy.ill = set()
    restart()
    assert small.run_until(lambda: small.level(group=group), 10)
    for replica in small.replicas:
        assert wait(small, lambda done, replica=replica: replica.read(done, b"k", group=group))[1] == b"new"
        assert wait(small, lambda done, replica=replica: replica.read(done, b"poison", group=group))[1] == b"1"
        wait(small, replica.side(group).checkpoint)
        assert not any("unapplied" in name for name in replica.handle.group(0).files().names())  # type: ignore[union-attr]


@pytest.mark.usefixtures("silent_witnesses")
def test_nodes_that_gave_up_their_log_do_not_agree_to_skip_a_value(
    small: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rule 33. Two nodes have failed at the value, and have fetched the checkpoint of the third, but cannot restore it."""
    Fussy.ill = {2, 3}
    group = make(small)
    small.leader(group).submit(Callback(), b"set:poison:1:", group=group)  # type: ignore[union-attr]
    ill = [small.replicas[i].sides[group] for i in (1, 2)]
    assert small.run_until(lambda: all(side.error is not None for side in ill), 10)
    value = ill[0].applier.machines.failed
    assert value is not None
    for side in ill:
        monkeypatch.setattr(side.applier.by_id[0], "restore", Mock(side_effect=side.error))
    fill(small, 6)
    assert small.run_until(lambda: all(side.checkpoints.newest > value.instance for side in ill), 10)
    errors: list[PaxosError] = []
    ill[0].skip_vote.begin(Callback(failed=errors.append), value, 5)
    assert small.run_until(lambda: bool(errors), 10)
    assert "the value was applied" in str(errors[0])


@pytest.mark.parametrize("hangs", [False, True])
def test_few_groups_make_checkpoints_at_the_same_time(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, hangs: bool
) -> None:
    """With 500 at once, a node would do nothing else for seconds. If the disk hangs, no call may wait for ever."""
    for number in range(20):
        make(cluster, name=str(number))
    node = leader_of(cluster)
    most, made, failed = 0, [], []

    def begin(maker: Maker, *arguments: Any, **options: Any) -> None:
        nonlocal most
        most = max(
            most,
            sum(
                side.checkpoints.running_or_postponed and side.checkpoints._postponed is None
                for side in node.sides.values()
            ),
        )
        if not hangs:
            make_one(maker, *arguments, **options)

    make_one = Maker.make
    monkeypatch.setattr(Maker, "make", begin)
    monkeypatch.setattr("paxos.testing.simbackground.SimMaker.progress", Maker.progress)
    for side in node.sides.values():
        side.checkpoint(Callback(made.append, failed.append))
    assert cluster.run_until(lambda: len(made) + len(failed) == 20, 70)
    assert (len(made), most) == ((0, 20) if hangs else (20, 4))


def test_idle_groups_send_nothing_and_write_nothing(cluster: Cluster) -> None:
    def used() -> tuple[int, int]:
        """Runs for some time. Returns the number of events, such as frames, and of log writes in this time."""
        events = cluster.world.counts()["events"]
        writes = sum(replica.status().log_writes for replica in cluster.replicas)
        cluster.run(5)
        return (
            cluster.world.counts()["events"] - events,
            sum(replica.status().log_writes for replica in cluster.replicas) - writes,
        )

    make(cluster)
    cluster.run(10)
    events, writes = used()
    for number in range(10):
        make(cluster, name=f"more {number}")
    cluster.run(10)
    more_events, more_writes = used()
    assert writes == more_writes == 0
    assert more_events < 1.02 * events


def test_the_elections_of_many_groups_begin_one_after_another() -> None:
    """If thousands of groups began their elections at once, none would end within its timeout."""
    cluster = Cluster(
        lambda node, before: Registers(), kinds={"registers": lambda node, before: Registers()}, nodes=1, seed=3,
        heartbeat_ns=1_000_000, election_min_ns=20_000_000, election_max_ns=40_000_000,
    )  # fmt: skip
    try:
        groups = [make(cluster, name=str(number)) for number in range(40)]
        (node,) = cluster.replicas
        cluster.world.disk(node.index, low=1000, high=1000)  # elections that are due during a write begin together
        cluster.crash(node)
        assert node.start()
        begun = []
        for _ in range(20):
            cluster.run(0.001)
            begun.append(sum(node.status(group).elections for group in groups))
        assert begun[-1] == 40
        assert max(after - before for before, after in itertools.pairwise([0, *begun])) <= 6  # in a millisecond
    finally:
        cluster.close()


def test_a_group_keeps_its_majority_if_a_voter_loses_its_log_while_another_leaves(cluster: Cluster) -> None:
    group = make(cluster)
    leader = cluster.leader(group)
    assert leader is not None
    lost, leaving = (replica for replica in cluster.replicas if replica is not leader)
    cluster.crash(lost)
    cluster.world.wipe(lost.index)
    assert cluster.run_until(lambda: not leader.status().peers[lost.id], 5)
    assert lost.start()
    assert cluster.run_until(lambda: bool(leader.status().peers[lost.id]), 5)
    until = cluster.now + 20 * MS
    side = leader.sides[group]
    while cluster.now < until:  # node `lost` answers, but the group has not taken its new incarnation in
        side.engine.change_members(side.members.read()[0].without(leaving.id).change())
        cluster.run(0.001)
    assert cluster.run_until(lambda: cluster.votes(lost), 20)
    write(cluster, group, b"after")


@pytest.mark.long
def test_the_first_values_of_a_new_group_meet_no_second_election(cluster: Cluster) -> None:
    """All nodes make the group at the same moment. If two of them stand for election, the first winner loses its values."""
    for replica in cluster.replicas:
        cluster.world.disk(replica.index, low=MS, high=30 * MS)
    leader = leader_of(cluster)
    for number in range(60):
        row = wait(
            cluster,
            lambda done, name=str(number): leader.runtime.cluster.create_group(done, name, "registers", None, 10),
        )
        outcomes: list[object] = []
        leader.submit(Callback(outcomes.append, outcomes.append), b"set:k:v:", group=row.id)
        assert cluster.run_until(outcomes.__len__, 10)  # type: ignore[arg-type]
        assert not isinstance(outcomes[0], PaxosError)
        assert sum(r.status(row.id).elections for r in cluster.replicas if r.side(row.id)) == 1


@pytest.mark.parametrize("kind", [ChangeKind.REMOVE, ChangeKind.REMOVE_FORCED])
def test_a_replacement_ends_when_the_new_node_is_removed_before_it_came(kind: ChangeKind) -> None:
    """For example, its address was wrong. Otherwise the old node would be leaving for ever, and no other one could."""
    kinds = {"registers": lambda node, before: Registers()}
    with contextlib.closing(Cluster(kinds["registers"], kinds=kinds, nodes=4, first=3)) as cluster:
        cluster.crash(cluster.replicas[3])
        group, runtime = make(cluster), leader_of(cluster).runtime
        groups = runtime.groups
        replacement = MembershipChange.checked(ChangeKind.REPLACE, 4, groups.first.node_id % 3 + 1, "node4:7101")
        wait(cluster, lambda done: runtime.cluster.changes.request(done, replacement, 10))
        wait(cluster, lambda done: runtime.cluster.changes.request(done, MembershipChange.checked(kind, 4, 0, ""), 10))
        assert cluster.run_until(lambda: not groups.table.leaving, 10)
        assert groups.first.members.now.ids == cluster.rows()[group].voters == (1, 2, 3)


@pytest.mark.parametrize("idle", [0, 5], ids=["about to sleep", "asleep"])
def test_a_leader_does_not_sleep_without_a_majority(cluster: Cluster, idle: int) -> None:
    """It would take the next proposal, whose outcome would then be unknown."""
    group = make(cluster, leader_of(cluster).id, leader_of(cluster).id % 3 + 1)
    cluster.run(0.3 + idle)
    leader = cluster.leader(group)
    assert leader is not None
    cluster.crash(next(r for r in cluster.replicas if r is not leader and r.id in cluster.rows()[group].voters))
    assert cluster.run_until(lambda: cluster.leader(group) is None, 2)


@pytest.mark.parametrize("idle", [0.001, 0.05, 0.1, 0.2, 5])
def test_a_leader_that_is_cut_off_steps_down_before_or_during_its_sleep(cluster: Cluster, idle: float) -> None:
    """Its subscribers would wait in silence for ever. No connection ends, so only the silence shows the partition."""
    group = make(cluster, 1, 2, 3)
    cluster.run(2)
    leader = cluster.leader(group)
    assert leader is not None
    leader.submit(call := Callback(), b"set:a:1:", group=group)
    assert cluster.run_until(call.done, 1)
    cluster.run(idle)
    cluster.cut([leader], cluster.replicas)
    assert cluster.run_until(lambda: leader.status(group).role != "leader", 3)


@pytest.mark.parametrize("heals", [True, False])
def test_a_sleeping_leader_learns_that_it_was_replaced(cluster: Cluster, heals: bool) -> None:
    """It still hears a majority, but not its successor. Its subscribers would wait in silence."""
    group = make(cluster, 1, 2, 3)
    cluster.run(2)
    old = cluster.leader(group)
    assert old is not None
    new = cluster.replicas[old.id % 3]
    cluster.cut([old], [new])
    if cluster.run_until(lambda: new.status(group).role == "leader", 5):
        cluster.run(0.6)
    if heals:
        cluster.world.heal()
    cluster.run(0.2 if heals else 3)
    assert [replica.status(group).role for replica in cluster.replicas].count("leader") == 1


@pytest.mark.long
@pytest.mark.parametrize("kind", [ChangeKind.REMOVE, ChangeKind.REPLACE])
def test_the_first_group_keeps_its_majority_if_a_voter_leaves_at_the_same_moment(kind: ChangeKind) -> None:
    """Without groups, a change of the members does not wait for any. So try each delay between the two calls."""
    kinds = {"registers": lambda node, before: Registers()}
    for delay in range(0, 30, 2):
        with contextlib.closing(Cluster(kinds["registers"], kinds=kinds, nodes=4, first=3)) as cluster:
            leader = leader_of(cluster)
            maker, goes = (replica for replica in cluster.replicas[:3] if replica is not leader)
            cluster.run(0.2)
            maker.runtime.cluster.create_group(Callback(), "one", "registers", (maker.id, goes.id), 2)
            cluster.run(delay / 1000)
            words = (goes.id, 0, "") if kind is ChangeKind.REMOVE else (4, goes.id, "node4:7101")
            leader.runtime.cluster.changes.request(Callback(), MembershipChange.checked(kind, *words), 20)
            assert cluster.run_until(lambda m=leader, id_=goes.id: id_ not in m.groups.first.members.now.ids, 20)  # type: ignore[misc]
            assert [row for row in cluster.rows().values() if goes.id in row.voters] == [], delay


def test_a_node_that_is_no_member_cannot_be_replaced(cluster: Cluster) -> None:
    make(cluster)
    errors: list[PaxosError] = []
    change = MembershipChange.checked(ChangeKind.REPLACE, 4, 9, "node4:7101")
    leader_of(cluster).runtime.cluster.changes.request(Callback(failed=errors.append), change, 5)
    cluster.run(1)
    assert "node 9 is not a member" in str(errors)


@pytest.mark.parametrize("stops", [False, True])
def test_a_node_that_is_removed_while_it_joins_a_group_leaves_that_group_first(stops: bool) -> None:
    """The table of groups learns of a new voter only a second after its promotion."""
    kinds = {"registers": lambda node, before: Registers()}
    with contextlib.closing(Cluster(kinds["registers"], kinds=kinds, nodes=4, first=3)) as cluster:
        group, leader = make(cluster), leader_of(cluster)
        changes, inside = leader.runtime.cluster.changes, leader.sides[group].members
        wait(
            cluster,
            lambda done: changes.request(done, MembershipChange.checked(ChangeKind.ADD, 4, 0, "node4:7101"), 10),
        )
        assert cluster.run_until(lambda: 4 in inside.now.voters, 10)
        if stops:
            cluster.crash(cluster.replicas[3])
        wait(cluster, lambda done: changes.request(done, MembershipChange.checked(ChangeKind.REMOVE, 4, 0, ""), 10))
        assert inside.present().voters == (1, 2, 3)


def test_a_leader_that_has_not_started_a_group_proposes_nothing_and_hands_over(cluster: Cluster) -> None:
    """Only Python knows whether the batches of the group need stamps (rule 37)."""
    group = make(cluster)
    other = cluster.leader(group)
    assert other is not None
    late = cluster.replicas[other.index - 1]
    cluster.run(2)
    cluster.crash(late)
    assert late.start()
    cluster.world.pause_python(late.index, True)
    cluster.run(1)
    cluster.world.stand(late.index, group)
    assert cluster.run_until(lambda: other.sides[group].leadership.leader_id == late.id, 5)
    wait(cluster, lambda done: other.submit(done, b"set:k:v:", group=group))
    assert late.status(group).proposed_values == 0


@pytest.mark.parametrize("step", ["announced", "learner"])
def test_a_node_that_stops_before_its_promotion_in_a_group_can_be_removed(step: str) -> None:
    kinds = {"registers": lambda node, before: Registers()}
    with contextlib.closing(Cluster(kinds["registers"], kinds=kinds, nodes=4, first=3)) as cluster:
        group, leader = make(cluster), leader_of(cluster)
        changes, inside = leader.runtime.cluster.changes, leader.sides[group].members
        wait(
            cluster,
            lambda done: changes.request(done, MembershipChange.checked(ChangeKind.ADD, 4, 0, "node4:7101"), 10),
        )
        assert cluster.run_until(lambda: bool(leader.runtime.cluster.steps.groups_needing(4)), 10)
        cluster.crash(cluster.replicas[3])
        assert cluster.run_until(lambda: (4 in inside.now.ids) == (step == "learner"), 10)
        assert [(info.joining, info.leaving) for info in leader.groups.infos()] == [((4,), ())]
        wait(cluster, lambda done: changes.request(done, MembershipChange.checked(ChangeKind.REMOVE, 4, 0, ""), 10))
        assert inside.present().ids == (1, 2, 3)


def test_an_idle_cluster_sends_little_and_still_notices_a_silent_leader() -> None:
    kinds = {"registers": lambda node, before: Registers()}
    with contextlib.closing(Cluster(kinds["registers"], kinds=kinds, seed=3, links=Link(round_trip=0.002))) as cluster:

        def bytes_a_second() -> float:
            cluster.run(8)
            before = cluster.carried()
            cluster.run(10)
            return (cluster.carried() - before).total() / 10

        assert bytes_a_second() < 5500
        group = make(cluster)
        assert bytes_a_second() < 7600
        old = cluster.leader(group)
        assert old is not None
        cluster.cut([old], [replica for replica in cluster.replicas if replica is not old])
        assert cluster.run_until(lambda: cluster.leader(group) not in (None, old), 0.5)
