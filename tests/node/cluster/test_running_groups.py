"""The groups of one node, with a scripted engine."""

import itertools
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, cast
from unittest.mock import Mock

import pytest

from nodes import Journal, table
from paxos.alarm import Alarms
from paxos.errors import ConfigError, NotAvailable
from paxos.group.applying.applier import TURN_NS
from paxos.group.checkpoints.checkpoint_manager import CheckpointManager
from paxos.group.checkpoints.schedule import CheckpointPolicy, StoredSizes
from paxos.group.members.member_table import MembershipTable
from paxos.group.system.group_table import GroupRow, GroupTable
from paxos.group.system.key_table import KeyTable
from paxos.group.system.records import CreateGroup, DropGroup, KnownKinds, SetHosts
from paxos.native.engine.engine_events import ClusterBootstrapped, LeaderChanged
from paxos.node.node_runtime import NodeRuntime
from scripted_engine import Script, node

pytestmark = pytest.mark.slow


class Other(Script):
    """The engine of a node whose log already has group 7."""

    def __init__(self) -> None:
        super().__init__()
        self.is_bootstrapped = True
        self.made: list[int] = []
        self.dropped: list[int] = []

    def group_ids(self) -> list[int]:
        return [7]

    def make_group(self, id_: int, members: bytes) -> None:
        if not self.is_bootstrapped:
            raise NotAvailable("the cluster is not bootstrapped")
        self.made.append(id_)

    def drop_group(self, id_: int) -> None:
        self.dropped.append(id_)

    def knows_cluster(self) -> bool:
        return False

    def bootstrapped(self) -> bool:
        return self.is_bootstrapped


def mock_group(row: GroupRow) -> Any:
    side = Mock(id=row.id, applied=0)
    side.handle.return_value = False
    side.leads.return_value = side.waits.return_value = side.applier.applying = False
    side.applier.when_idle = lambda call: call()
    side.applier.machines.machines = {}
    side.checkpoints.start_if_due.return_value = True
    side.checkpoints.running_or_postponed = False
    side.checkpoints.unapplied.size = 0
    side.members.now.members = side.members.now.learners = ()
    side.agreed.keys, side.agreed.pauses = KeyTable(), {}
    side.agreed.times.time = side.agreed.times.wall = 0
    side.members.read.return_value = (MembershipTable.decode(table((1, 0))), 5)
    return side


def node_of(engine: Other, make: Callable[[GroupRow], Any] = mock_group) -> NodeRuntime:
    """Returns a node that has caught up. Its first group is real, and ``make`` returns the others."""
    made = engine.runtime = node(engine, kinds={"ledger": Journal})
    made.groups._builder = Mock(named=make)
    made.cluster.versions.starting = False
    made.cluster.steps._ensure_announced = Mock(return_value=True)  # type: ignore[method-assign]
    return made


def named(runtime: NodeRuntime) -> dict[int, Any]:
    """Returns the running groups without the first one."""
    return {id_: side for id_, side in runtime.groups.running.items() if id_}


def fill(table: GroupTable, *names: str) -> None:
    """Adds groups to a table. The node learns of them in ``follow`` or ``restore``."""
    table.change(1, KnownKinds(1, ("ledger",)))
    for name in names:
        assert table.change(2, CreateGroup(name, "ledger", [(1, "01" * 16)], True)).group


def follow(engine: Other) -> None:
    """Lets the node follow the records that have changed its table."""
    engine.poke()
    engine.drain_while_readable()


def install(runtime: NodeRuntime, last: int) -> None:
    """Makes the present table that of a checkpoint that ends with instance ``last``. So the node gets no single changes."""
    runtime.groups._changes.clear()
    runtime.first.applier.restored(Mock(instance=last + 1, chain=1))


def restore(engine: Other, last: int) -> None:
    """Makes the groups of a checkpoint that ends with instance ``last``."""
    install(engine.runtime, last)
    engine.drain_while_readable()


def test_events_of_a_group_that_is_not_open_yet_are_ignored() -> None:
    engine, make = Other(), Mock()
    runtime = node_of(engine, make)
    engine.events = [[LeaderChanged(0, Script.node_id, 1, True), LeaderChanged(7, 3, 1, False)]]
    runtime.drain()
    assert (runtime.first.leadership.leader_id, runtime.first.leadership.settled) == (Script.node_id, True)
    make.assert_not_called()


def test_groups_that_are_newer_than_the_checkpoint_stay() -> None:
    """The log has a group that was made after the newest checkpoint of the first group. A start must not drop it."""
    engine = Other()
    table = node_of(engine).groups.table
    fill(table, *"abcdef")
    restore(engine, 5)
    assert engine.dropped == []
    fill(table, "g")
    table.change(3, DropGroup("g"))
    restore(engine, 6)
    assert engine.dropped == [7]


def test_a_node_without_log_makes_its_groups_after_it_has_joined() -> None:
    """The node has a checkpoint with groups, but its log was set aside."""
    engine = Other()
    engine.is_bootstrapped = False
    runtime = node_of(engine)
    fill(runtime.groups.table, "a")
    restore(engine, 5)
    assert engine.made == []
    engine.is_bootstrapped = True
    engine.events = [[ClusterBootstrapped()]]
    runtime.drain()
    assert engine.made == [1]


def test_the_events_of_many_groups_are_handled_in_slices() -> None:
    """Without breaks, the engine would take the Python side for dead, and the node would give up all leaderships."""
    engine, at = Other(), 0
    seen, handled = [0], []

    def work(id_: int) -> None:
        nonlocal at
        at += TURN_NS // 2
        handled.append(id_)

    def slow(row: GroupRow) -> Any:
        work(row.id)
        side = mock_group(row)
        side.handle.side_effect = lambda events, notify, until: work(row.id)
        return side

    runtime = node_of(engine, slow)
    engine.now = lambda: at  # type: ignore[method-assign]
    engine.report_alive = lambda: seen.append(at)  # type: ignore[method-assign]
    take = engine.drain

    def drain(max_values: int) -> list[Any]:
        engine.report_alive()  # the real engine takes a drain as a sign of life, too
        return take(max_values)

    engine.drain = drain  # type: ignore[method-assign]
    fill(runtime.groups.table, *map(str, range(30)))
    restore(engine, 5)
    handled.clear()
    engine.poke = Mock()  # type: ignore[method-assign]
    engine.events = [[LeaderChanged(id_, 1, 1, True) for id_ in named(runtime)], [LeaderChanged(1, 1, 1, True)]]
    drains = 0
    while len(handled) <= 30:
        before = len(handled)
        runtime.drain()
        drains += 1
        assert 0 < len(handled) - before <= 2
        assert engine.poke.called == (len(handled) < 30)
        engine.poke.reset_mock()
    assert handled == [*named(runtime), 1]
    assert drains == 16
    assert max(after - before for before, after in itertools.pairwise(seen)) <= TURN_NS // 2


def test_a_node_starts_before_its_groups_are_made() -> None:
    """Its vote must not wait for thousands of groups. Each group is made when it is needed, or later."""
    engine, at = Other(), 0

    def slow(row: GroupRow) -> Any:
        nonlocal at
        at += TURN_NS // 2
        return mock_group(row)

    runtime = node_of(engine, slow)
    groups, table = runtime.groups, runtime.groups.table
    fill(table, *"abcdefgh")
    engine.now = lambda: at  # type: ignore[method-assign]
    install(runtime, 5)
    assert list(named(runtime)) == []
    with ThreadPoolExecutor() as pool, pytest.raises(NotAvailable, match="'h' does not run on this node yet"):
        pool.submit(groups.get, "h").result()  # only the applying thread may make a group
    assert groups.get("h") is named(runtime)[8]
    table.change(6, DropGroup("a"))
    for made in ([8, 2, 3], [8, 2, 3, 4, 5], [8, 2, 3, 4, 5, 6, 7]):
        runtime.drain()
        assert list(named(runtime)) == made


def turns(runtime: NodeRuntime, ticks: int) -> list[int]:
    """Calls tick() several times. Returns how often each group was asked to compare its values meanwhile."""
    asked = [side.divergence.catch_up for side in named(runtime).values()]
    before = [each.call_count for each in asked]
    for side in named(runtime).values():
        side.guard, side.closed, side.checks.step.return_value = runtime.first.guard, False, False
    for side in runtime.groups.running.values():
        side.checkpoints.has_timed_policy = side.checkpoints.replay_ns_saved.return_value = False
    for _ in range(ticks):
        runtime.engine.now = lambda later=runtime.engine.now() + 10**9: later  # noqa: B008
        runtime.do_regular_work()
    return [each.call_count - old for each, old in zip(asked, before, strict=True)]


def test_a_tick_costs_idle_groups_nothing() -> None:
    """A node may have thousands of idle groups."""
    engine = Other()
    runtime = node_of(engine)
    table = runtime.groups.table
    fill(table, "a", "b")
    restore(engine, 5)
    for side in named(runtime).values():
        side.divergence.catch_up.return_value = False
    turns(runtime, 2)
    assert turns(runtime, 3) == [0, 0]
    engine.events = [[LeaderChanged(2, 1, 1, True)]]
    runtime.drain()
    assert turns(runtime, 3) == [0, 1]


@pytest.mark.long
def test_busy_groups_do_not_keep_others_from_being_compared() -> None:
    """A node compares the values of only some groups in a second. So it must not begin with the same ones each time."""
    engine = Other()
    runtime = node_of(engine)
    table = runtime.groups.table
    fill(table, *map(str, range(120)))
    restore(engine, 5)
    assert min(turns(runtime, 5)) > 0


def test_a_node_that_still_votes_in_a_group_that_moves_away_runs_it() -> None:
    """It may be the leader, and then nobody else can change the members of the group."""
    engine, own = Other(), Script.node_id
    runtime = node_of(engine)
    table = runtime.groups.table
    for id_ in (own, own + 1):
        table.change(1, KnownKinds(id_, ("ledger",)))
    row = table.change(2, CreateGroup("a", "ledger", [(own, "01" * 16), (own + 1, "02" * 16)], False)).group
    assert row is not None
    table.change(3, SetHosts(row.id, [own + 1, own + 2]))
    restore(engine, 5)  # the node restarts
    assert list(named(runtime)) == [row.id]


def test_a_checkpoint_that_had_to_wait_goes_on() -> None:
    """That includes groups that do not hold the log back. Otherwise ``checkpoint()`` would never end."""
    engine, done = Other(), Mock()
    runtime = node_of(engine)
    fill(runtime.groups.table, "a")
    restore(engine, 5)
    (side,) = named(runtime).values()
    policy = CheckpointPolicy(1 << 30)
    state = Mock(by_id={}, applied=-1, busy=0, stopped=False, suspended=False, applying=True)
    state.unverified.return_value = False
    side.checkpoints = CheckpointManager(
        cast("Any", engine), Mock(), Mock(), Mock(), state, policy, Mock(), Path(), Alarms(1),
        lambda mirror: True, lambda: 1 << 40, StoredSizes(),
    )  # fmt: skip
    side.guard = lambda call: call()
    side.checkpoints.make(done)
    done.assert_not_called()
    state.applying = False
    runtime.do_regular_work()
    done.assert_called_once()


def test_a_refused_change_of_members_does_not_stop_the_others() -> None:
    engine = Other()
    runtime = node_of(engine)
    fill(runtime.groups.table, "a", "b")
    follow(engine)
    for side in (sides := named(runtime).values()):
        side.leads.return_value = True
        side.engine.change_members.side_effect = ConfigError("these bytes are not a table of members")
    runtime.cluster.steps.reconcile({})
    assert [side.engine.change_members.call_count for side in sides] == [1, 1]


def test_a_group_whose_events_wait_follows_the_cluster_later() -> None:
    """This node becomes the leader during a slow method of the state machine. The group must not keep its old members."""
    engine = Other()
    runtime = node_of(engine)
    fill(runtime.groups.table, "a")
    follow(engine)
    (side,) = named(runtime).values()
    side.applier.applying = True
    runtime.cluster.steps.reconcile({1: None})
    side.engine.change_members.assert_not_called()
    side.applier.applying, side.leads.return_value = False, True
    runtime.cluster.steps.reconcile({})
    side.engine.change_members.assert_called_once()


def test_a_lost_request_for_another_host_is_repeated() -> None:
    """Otherwise a node that leaves would keep its vote in the group for ever."""
    engine, at = Other(), 1
    runtime = node_of(engine)
    for id_ in (1, 2):
        runtime.groups.table.change(id_, KnownKinds(id_, ("ledger",)))
    runtime.groups.table.change(3, CreateGroup("a", "ledger", [(1, "01" * 16), (2, "02" * 16)], False))
    runtime.groups.table.leaving[2] = 0
    follow(engine)
    (side,) = named(runtime).values()
    side.leads.return_value = True
    side.members.read.return_value = (MembershipTable.decode(table((1, 0), (2, 0))), 5)
    submitted = engine.submitted
    engine.now = lambda: at  # type: ignore[method-assign]
    runtime.cluster.steps.reconcile({})
    at += 3 * 10**9
    runtime.cluster.steps.reconcile({})
    assert engine.submitted == submitted + 2


def test_a_group_is_made_after_its_voters_were_replaced() -> None:
    """A replacement that began before there were groups ends without them. Two could leave a group without a majority."""
    engine, done, at = Other(), Mock(done=lambda: False), 1
    engine.now = lambda: at  # type: ignore[method-assign]
    runtime = node_of(engine)
    runtime.groups.table.change(1, KnownKinds(1, ("ledger",)))
    runtime.first.leadership.observe(1, True)
    leaving = runtime.cluster._leaving = Mock(return_value=[1, 2, 3])  # type: ignore[method-assign]
    background: Any = runtime.tasks.background
    runtime.cluster.create_group(done, "a", "ledger", None, 1.0)
    background.deliver()
    leaving.assert_called_once()
    assert engine.submitted == 0
    leaving.return_value = []
    ((_, again), _) = background.later.call_args
    at += 10**8
    again()
    background.deliver()
    assert engine.submitted == 1
