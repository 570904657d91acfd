"""The groups of one node, with a scripted engine."""

from __future__ import annotations

import itertools
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, cast
from unittest.mock import Mock

import pytest
from paxos.node.group_calls import Creating

from nodes import STATUS, table
from paxos.alarm import Alarms
from paxos.checkpoints.manager import CheckpointManager
from paxos.checkpoints.policy import CheckpointPolicy
from paxos.errors import ConfigError, NotAvailable
from paxos.group.group import Group
from paxos.members.mastership import Master
from paxos.members.membership import Table
from paxos.node.groups import Groups
from paxos.system.group_table import GroupRow, GroupTable
from paxos.system.records import CreateGroup, DropGroup, KnownKinds, SetHosts
from paxos.tasks.runner import Tasks
from scripted_engine import Script, group
from virtual_time import raise_it

MASTER = 2


class Other(Script):
    """The engine of a node whose log already has group 7."""

    def __init__(self) -> None:
        super().__init__()
        self.formed = True
        self.made: list[int] = []
        self.dropped: list[int] = []
        self.poked: set[int] = set()

    def group_ids(self) -> list[int]:
        return [7]

    def make_group(self, id_: int, members: bytes) -> None:
        if not self.formed:
            raise NotAvailable("the cluster is not formed")
        self.made.append(id_)

    def drop_group(self, id_: int) -> None:
        self.dropped.append(id_)

    def group(self, id_: int) -> None:
        """Nobody uses the object."""

    def status(self) -> dict[str, Any]:
        return {**super().status(), "holder": None, "formed": self.formed}


def no_tasks(engine: Any) -> Tasks:
    """These tests deliver no background work, so a task would never begin."""
    tasks = Tasks(Mock(), engine.now, raise_it)
    tasks.abandon()
    return tasks


def groups_of(engine: Other, table: GroupTable) -> Groups:
    def make(row: GroupRow, view: object, whole: bool) -> Group:
        side = Mock(applied=0)
        side.leads.return_value = side.waits.return_value = side.applier.applying = False
        side.checkpoints.look.return_value = True
        side.checkpoints.under_way = False
        return side  # type: ignore[no-any-return]

    groups = Groups(engine, group(engine, table=table), no_tasks(engine), {}, make)  # type: ignore[arg-type]
    groups.versions = Mock()
    groups._announced = Mock(return_value=True)  # type: ignore[method-assign]
    return groups


def fill(table: GroupTable, *names: str) -> None:
    """Makes groups in a table that nobody watches yet, as a checkpoint does."""
    table.change(1, KnownKinds(1, ("ledger",)))
    for name in names:
        assert table.change(2, CreateGroup(name, "ledger", [(1, "01" * 16)], True)).group


def restore(groups: Groups, last: int) -> None:
    """Makes the groups of a checkpoint that ends with instance ``last``."""
    groups.first.restored(last)  # type: ignore[misc]
    groups.make_all()


def test_events_of_a_group_that_is_not_open_yet_are_ignored() -> None:
    engine = Other()
    first = group(engine, table=GroupTable())

    def nothing(row: GroupRow, view: object, whole: bool) -> Group:
        raise AssertionError(row)

    groups = Groups(engine, first, no_tasks(engine), {}, nothing)  # type: ignore[arg-type]
    engine.events = [[(MASTER, 0, STATUS["node_id"], 1, True), (MASTER, 7, 3, 1, False)]]
    groups.drain()
    assert (first.master_id, first.settled) == (STATUS["node_id"], True)


def test_groups_that_are_newer_than_the_checkpoint_stay() -> None:
    """The log had a group that was made after the newest checkpoint of the first group. At the start, the node dropped
    this group for good, with all its values. Simulated campaigns with groups found this."""
    engine, table = Other(), GroupTable()
    groups = groups_of(engine, table)
    fill(table, *"abcdef")
    restore(groups, 5)
    assert engine.dropped == []
    fill(table, "g")
    table.change(3, DropGroup("g"))
    engine.dropped.clear()
    restore(groups, 6)
    assert engine.dropped == [7]


def test_a_node_without_log_makes_its_groups_after_it_has_joined() -> None:
    """The node had a checkpoint with groups, but its log was set aside. It could not start. Simulated campaigns found
    this."""
    engine, table = Other(), GroupTable()
    engine.formed = False
    groups = groups_of(engine, table)
    fill(table, "a")
    groups.drain()
    assert engine.made == []
    engine.formed = True
    groups.drain()
    assert engine.made == [1]


def test_the_events_of_many_groups_are_handled_in_slices() -> None:
    """With 10,000 groups, a busy node handled events for more than 10 s without a break. So the engine took the Python
    side for dead, and this node gave up all masterships."""
    engine, table, at = Other(), GroupTable(), 0
    groups = groups_of(engine, table)
    seen, handled, make = [0], [], groups._make

    def work(id_: int) -> None:
        nonlocal at
        at += 10_000_000
        handled.append(id_)

    def slow(row: GroupRow, *others: Any) -> Group:
        work(row.id)
        side = make(row, *others)
        side.handle.side_effect = lambda events: work(row.id)  # type: ignore[attr-defined]
        return side

    groups._make = slow
    engine.now = lambda: at  # type: ignore[method-assign]
    engine.alive = lambda: seen.append(at)  # type: ignore[method-assign]
    fill(table, *map(str, range(30)))
    restore(groups, 5)
    handled.clear()
    engine.poke = Mock()  # type: ignore[method-assign]
    engine.events = [[(MASTER, id_, 1, 1, True) for id_ in groups._groups], [(MASTER, 1, 1, 1, True)]]
    drains = 0
    while len(handled) <= 30:
        before = len(handled)
        groups.drain()
        drains += 1
        assert 0 < len(handled) - before <= 2
        assert engine.poke.called == (len(handled) < 30)
        engine.poke.reset_mock()
    assert handled == [*groups._groups, 1]
    assert drains == 16
    assert max(after - before for before, after in itertools.pairwise(seen)) <= 10_000_000


def test_a_node_starts_before_its_groups_are_made() -> None:
    """It did not vote until it had made thousands of groups. Now each group is made when it is needed, or later."""
    engine, table, at = Other(), GroupTable(), 0
    fill(table, *"abcdefgh")
    groups = groups_of(engine, table)
    make = groups._make

    def slow(*arguments: Any) -> Group:
        nonlocal at
        at += 10_000_000
        return make(*arguments)

    groups._make = slow
    engine.now = lambda: at  # type: ignore[method-assign]
    groups.first.restored(5)  # type: ignore[misc]
    assert list(groups._groups) == []
    with ThreadPoolExecutor() as pool, pytest.raises(NotAvailable, match="'h' does not run on this node yet"):
        pool.submit(groups.get, "h").result()  # only the applying thread may make a group
    assert groups.get("h") is groups._groups[8]
    table.change(6, DropGroup("a"))
    for made in ([8, 2, 3], [8, 2, 3, 4, 5], [8, 2, 3, 4, 5, 6, 7]):
        groups.drain()
        assert list(groups._groups) == made


def turns(groups: Groups, ticks: int) -> list[int]:
    """Calls tick() several times. Returns how often each group was asked to compare its values meanwhile."""
    sides = list(groups._runtime.groups.values())
    before = [side.compare.call_count for side in sides]  # type: ignore[attr-defined]
    for _ in range(ticks):
        groups.tick()
    return [side.compare.call_count - old for side, old in zip(sides, before, strict=True)]  # type: ignore[attr-defined]


def test_a_tick_costs_idle_groups_nothing() -> None:
    """With 5,000 idle groups, the ticks took 5 % of a processor."""
    engine, table = Other(), GroupTable()
    groups = groups_of(engine, table)
    fill(table, "a", "b")
    restore(groups, 5)
    for side in groups._runtime.groups.values():
        side.compare.return_value = False  # type: ignore[attr-defined]
    turns(groups, 2)
    assert turns(groups, 3) == [0, 0]
    engine.events = [[(MASTER, 2, 1, 1, True)]]
    groups.drain()
    assert turns(groups, 3) == [0, 1]


def test_busy_groups_do_not_keep_others_from_being_compared() -> None:
    """A node compares the values of 50 groups in a second. It began with the same groups each time."""
    engine, table = Other(), GroupTable()
    groups = groups_of(engine, table)
    fill(table, *map(str, range(120)))
    restore(groups, 5)
    assert min(turns(groups, 3)) > 0


def test_timed_checkpoints_of_many_groups_begin_a_few_at_a_time() -> None:
    engine, table = Other(), GroupTable()
    groups = groups_of(engine, table)
    fill(table, *map(str, range(120)))
    restore(groups, 5)
    looks = [side.checkpoints.look for side in groups._runtime.groups.values()]
    groups.tick()
    assert sum(look.call_count for look in looks) == 20  # type: ignore[attr-defined]
    for _ in range(5):
        groups.tick()
    assert {look.call_count for look in looks} == {1}, "all groups get their turn"  # type: ignore[attr-defined]


def test_a_node_that_still_votes_in_a_group_that_moves_away_runs_it() -> None:
    """It may be the master, and then nobody else can change the members of the group."""
    engine, table, own = Other(), GroupTable(), STATUS["node_id"]
    groups = groups_of(engine, table)
    for node in (own, own + 1):
        table.change(1, KnownKinds(node, ("ledger",)))
    row = table.change(2, CreateGroup("a", "ledger", [(own, "01" * 16), (own + 1, "02" * 16)], False)).group
    assert row is not None
    table.change(3, SetHosts(row.id, [own + 1, own + 2]))
    groups._runtime.groups.clear()  # the node restarts
    restore(groups, 5)
    assert list(groups._groups) == [row.id]


def test_a_checkpoint_that_had_to_wait_goes_on() -> None:
    """Nothing continued it in groups that do not hold the log back, so ``checkpoint()`` never ended."""
    engine, table, done = Other(), GroupTable(), Mock()
    groups = groups_of(engine, table)
    groups.first.checkpoints.timed = False  # type: ignore[misc]
    fill(table, "a")
    restore(groups, 5)
    (side,) = groups._runtime.groups.values()
    policy = CheckpointPolicy(1 << 30)
    side.checkpoints = CheckpointManager(
        cast("Any", engine), Mock(), Mock(), Mock(), {}, policy, Mock(), Path(), Alarms(1)
    )
    side.checkpoints.busy = lambda: True
    side.checkpoints.make(done)
    done.assert_not_called()
    side.checkpoints.busy = lambda: False
    groups.tick()
    done.assert_called_once()


def test_masterships_go_to_voters_that_take_them() -> None:
    """This node handed its groups over to a follower for ever, or to a node with priority=0. One group without a master
    stopped this, too."""
    engine, at = Other(), 1
    groups = groups_of(engine, GroupTable())
    voters = [(node, f"{node:02x}" * 16) for node in (1, 3, 4)]
    for node in (1, 3, 4):
        groups.table.change(node, KnownKinds(node, ("ledger",)))
    for name in "abcdefgh":
        groups.table.change(5, CreateGroup(name, "ledger", voters, True))
    without, *sides = cast("Any", groups._runtime.groups.values())
    without.mastership.now = None
    for side in sides:
        side.leads.return_value = True
        side.mastership.now = Master(1, 1)
    status = engine.status()
    engine.status = lambda: {**status, "peers": {2: True, 3: True, 4: True}}  # type: ignore[method-assign]
    engine.now = lambda: at  # type: ignore[method-assign]

    def given() -> list[int]:
        """Returns who was asked to take over groups."""
        for side in sides:
            side.give_to.reset_mock()
        groups.spreading.tick(False)
        return [call.args[0] for side in sides for call in side.give_to.call_args_list]

    assert given() == [3, 3, 3]
    assert given() == [4, 4, 4]
    assert given() == []
    at += 11 * 10**9
    assert given() == [3, 3, 3]


def test_a_refused_change_of_members_does_not_stop_the_others() -> None:
    engine = Other()
    groups = groups_of(engine, GroupTable())
    fill(groups.table, "a", "b")
    for side in (sides := cast("Any", list(groups._runtime.groups.values()))):
        side.leads.return_value = True
        side.members.read.return_value = (Table.decode(table((1, 0))), 5)
        side.change_members.side_effect = ConfigError("these bytes are not a table of members")
    groups._follow({})
    assert [side.change_members.call_count for side in sides] == [1, 1]


def test_a_group_whose_events_wait_follows_the_cluster_later() -> None:
    """This node became the master during a slow method of the state machine. The group kept its old members."""
    engine = Other()
    groups = groups_of(engine, GroupTable())
    fill(groups.table, "a")
    (side,) = cast("Any", groups._runtime.groups.values())
    side.members.read.return_value = (Table.decode(table((1, 0))), 5)
    side.applier.applying = True
    groups._follow({1: None})
    side.change_members.assert_not_called()
    side.applier.applying, side.leads.return_value = False, True
    groups._follow({})
    side.change_members.assert_called_once()


def test_a_lost_request_for_another_host_is_repeated() -> None:
    """If the record with the new host was not chosen, a node that left kept its vote in the group for ever. Simulated
    campaigns with groups found this."""
    engine, at = Other(), 1
    groups = groups_of(engine, GroupTable())
    for node in (1, 2):
        groups.table.change(node, KnownKinds(node, ("ledger",)))
    groups.table.change(3, CreateGroup("a", "ledger", [(1, "01" * 16), (2, "02" * 16)], False))
    groups.table.leaving[2] = 0
    (side,) = cast("Any", groups._runtime.groups.values())
    side.leads.return_value = True
    side.members.read.return_value = (Table.decode(table((1, 0), (2, 0))), 5)
    groups.first.members.read = Mock(return_value=(Table.decode(table((1, 0), (2, 0), (3, 0))), 5))  # type: ignore[method-assign]
    groups.propose = Mock()  # type: ignore[method-assign]
    engine.now = lambda: at  # type: ignore[method-assign]
    groups._follow({})
    at += 3 * 10**9
    groups._follow({})
    assert groups.propose.call_count == 2


def test_a_group_is_made_after_its_voters_were_replaced() -> None:
    """A replacement that began before there were groups ends without them. Two of them left a group without a majority."""
    groups, done = Mock(now=lambda: 0), Mock(done=lambda: False)
    groups.first.closed, groups.first.applied = False, 0
    groups.first_voters.return_value = [(1, "01" * 16), (2, "02" * 16)]
    groups.going.return_value = (2,)
    Creating(groups, done, "a", "ledger", None, 10**9).go()
    groups.propose.assert_not_called()
    groups.going.return_value = ()
    ((call, _), _) = groups.first.retry.call_args
    call.go()
    groups.propose.assert_called_once()
