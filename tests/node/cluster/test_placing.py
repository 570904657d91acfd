"""``replicas``, ``zone`` and the rebalancing, in simulated clusters (rule 81)."""

import asyncio
import functools
import io
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any
from unittest.mock import Mock

import pytest

import paxos
import paxos.sql
from paxos.config import NodeOptions
from paxos.group.calls.proposals import Proposals
from paxos.group.members.placement import MOVES_AT_ONCE
from paxos.group.system.group_table import GroupTable
from paxos.group.tasks.completion import NOBODY
from paxos.kv.machine import KvStateMachine
from paxos.node.cluster.kinds import Kinds
from paxos.node.status.overview import take_overview
from paxos.offline.recovery.new_cluster import renewed_groups
from paxos.testing import SimCluster
from user_machines import Account

pytestmark = pytest.mark.slow


class Local(Account):
    _paxos_on_all_nodes = True


class Newer(Account):
    limit: int = 0


KINDS = {"account": Account, "local": Local}


class Zoned(SimCluster):
    """Has one node for each letter, which is its zone. The nodes of ``later`` are down until :meth:`grow`."""

    def __init__(self, first: str, later: str, **options: Any) -> None:
        self.first, self.zones = len(first), dict(enumerate(first + later, 1))
        self.later = [*self.zones][self.first :]
        super().__init__(Account, kinds=KINDS, nodes=len(self.zones), zones=self.zones, seed=1, limit=3600, **options)

    def _below(self, nodes: int, options: NodeOptions) -> tuple[list[bool], list[int], dict[str, Any]]:
        direct, drifts, below = super()._below(nodes, options)
        return direct, drifts, below | {"first": self.first}

    @property
    def admin(self) -> paxos.Admin:
        return self.node(1).admin

    @property
    def table(self) -> GroupTable:
        return self.cluster.replicas[0].runtime.groups.table

    def look_for_failures_every(self, seconds: float) -> None:
        """By default, each iteration of the event loop looks at all groups. With 9,000 copies, that takes most of the time."""
        due = self.now

        def look_if_due() -> None:
            nonlocal due
            if self.now >= due:
                due = self.now + seconds
                self._raise_failure()

        self.loop.on_iteration(look_if_due)

    async def make(self, count: int, prefix: str = "t") -> None:
        create = functools.partial(self.node(1).create_group, kind="account", timeout=60)
        await asyncio.gather(*(create(f"{prefix}{number}") for number in range(count)))

    async def grow(self) -> None:
        for node in self.later:
            await self.start(node)
            await self.admin.add(node, f"node{node}:7101")

    def places(self) -> dict[str, tuple[int, ...]]:
        return {row.name: row.voters for row in self.table.rows.values()}

    def loads(self) -> list[int]:
        count = Counter(node for voters in self.places().values() for node in voters)
        return [count[node] for node in self.zones]

    def spreads(self) -> set[str]:
        return {"".join(sorted(self.zones[node] for node in voters)) for voters in self.places().values()}

    async def warnings(self) -> list[str]:
        take_overview(self.cluster.replicas[0].runtime, 0)
        await asyncio.sleep(0.5)
        overview = take_overview(self.cluster.replicas[0].runtime, 0)
        assert overview is not None
        return [f"{each.text}. {each.advice}" for each in overview.problems if "zone" in each.text]


def zoned(first: str, later: str = "", **options: Any) -> Callable[..., Callable[[], None]]:
    def decorate(story: Callable[[Zoned], Awaitable[None]]) -> Callable[[], None]:
        async def run(sim: Zoned) -> None:
            for node in sim.later:
                await sim.crash(node)
            await sim.node(1).wait_ready()
            await story(sim)

        def test() -> None:
            with Zoned(first, later, **options) as sim:
                sim.run(run(sim))

        return test

    return decorate


@zoned("aabbcc")
async def test_groups_that_are_made_at_once_are_spread(sim: Zoned) -> None:
    await sim.admin.set_replicas(3)
    await sim.make(12)
    assert (sim.spreads(), sim.loads()) == ({"abc"}, [6] * 6)
    assert await sim.admin.rebalance() == await sim.warnings() == []
    hosts = sim.places()["t0"]
    await sim.node(1).drop_group("t0")
    await sim.admin.checkpoint()
    await sim.crash(1)
    await sim.start(1)
    await sim.make(1, "again")
    assert sim.places()["again0"] == hosts


@zoned("aabc")
async def test_a_node_that_lags_uses_the_new_replicas(sim: Zoned) -> None:
    await sim.make(1)
    await sim.crash(4)
    await sim.admin.set_replicas(3)
    await (await sim.start(4)).create_group("late", kind="account")
    await sim.node(1).execute(Account.add(1))
    assert sim.spreads() == {"aabc", "abc"}


@zoned("aabbc")
async def test_a_zone_that_is_down_still_gets_its_copy_of_a_new_group(sim: Zoned) -> None:
    await sim.admin.set_replicas(3)
    await sim.make(1)
    await sim.crash(5)
    await asyncio.sleep(2)
    await sim.make(3)
    assert sim.spreads() == {"abc"}
    with pytest.raises(paxos.ChangeRefused, match="does not reach node 5"):
        await sim.admin.rebalance()


@zoned("abcabc")
async def test_a_vacancy_is_filled_in_its_zone(sim: Zoned) -> None:
    for name, voters in {"one": [1, 2, 6], "two": [1, 2, 3]}.items():
        await sim.node(1).create_group(name, kind="account", voters=voters)
    await sim.admin.remove(6)
    assert sim.places()["one"] == (1, 2, 3)
    assert await sim.admin.rebalance() == []


@pytest.mark.long
@zoned("abc", "cab")
async def test_a_rebalancing_stops_with_its_caller_and_can_be_repeated(sim: Zoned) -> None:
    await sim.admin.set_replicas(3)
    await sim.make(12)
    for name in sim.places():
        await sim.node(1).group(name).execute(Account.add(7))
    await sim.grow()
    await asyncio.sleep(3)
    assert sim.loads() == [12, 12, 12, 0, 0, 0]
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(sim.admin.rebalance(), 0.5)
    await asyncio.sleep(12)
    assert sum(voters != (1, 2, 3) for voters in sim.places().values()) == MOVES_AT_ONCE
    assert await sim.admin.rebalance()
    assert (sim.spreads(), sim.loads()) == ({"abc"}, [6] * 6)
    for name, voters in sim.places().items():
        assert await sim.node(voters[-1]).group(name).execute(Account.add(0)) == 7


@zoned("abc", "a")
async def test_a_rebalancing_waits_for_a_node_that_is_starting(sim: Zoned) -> None:
    await sim.admin.set_replicas(3)
    await sim.make(2)
    await sim.admin.add(4, "node4:7101")
    with pytest.raises(paxos.ChangeRefused, match="does not reach node 4"):
        await sim.admin.rebalance()
    rebalancing = asyncio.ensure_future(sim.admin.rebalance())
    await asyncio.sleep(1)
    await sim.start(4)
    await rebalancing
    assert sim.loads() == [1, 2, 2, 1]


@zoned("abcbca")
async def test_a_group_stays_in_all_zones_between_the_steps_of_a_move(sim: Zoned) -> None:
    await sim.make(1)
    for voters in ([1, 2, 3], [4, 5, 6]):
        move = asyncio.ensure_future(sim.admin.set_voters("t0", voters))
        while not move.done():
            for replica in sim.cluster.replicas:
                if (group := replica.runtime.groups.running.get(1)) is not None:
                    assert {sim.zones[node] for node in group.members.now.voters} in ({*"abc"}, set())
            await asyncio.sleep(0.05)
        await move


@zoned("aabbc")
async def test_pinned_groups_stay_until_they_are_unpinned(sim: Zoned) -> None:
    await sim.make(2)
    await sim.admin.set_voters("t1", None)
    await sim.admin.set_replicas(3)
    await sim.node(1).create_group("db", kind="local")
    await sim.node(1).create_group("mine", kind="account", voters=[1, 2, 3])
    assert await sim.admin.rebalance() == ["t0"]
    assert [*map(len, sim.places().values())] == [3, 5, 5, 3]
    (warning,) = await sim.warnings()
    assert "zone a would stop these groups: 'mine'. They are pinned" in warning
    with pytest.raises(paxos.ConfigError, match="at their own node"):
        await sim.admin.rebalance(unpin=["db"])
    with pytest.raises(paxos.UnknownGroup):
        await sim.admin.rebalance(unpin=["nobody"])
    assert "mine" in await sim.admin.rebalance(unpin=["mine"])
    assert await sim.warnings() == []
    await sim.admin.set_replicas(None)
    assert await sim.admin.rebalance() == ["t0", "mine"]
    assert sim.spreads() == {"aabbc"}


@zoned("abc")
async def test_a_plan_does_not_call_a_group_pinned_that_is_being_dropped(sim: Zoned) -> None:
    await sim.make(1)
    await sim.node(1).create_group("mine", kind="account", voters=[1, 2, 3])
    sim.node(1)._runtime.cluster.drop_group(NOBODY, "t0", 5, id_=1)  # with the id, its record goes out at once
    plan = await sim.admin._ask(sim.admin._node.rpcs.plan_moves, 5, replicas=3, unpin=[])
    assert (plan.moves, plan.pinned) == ([], ["mine"])


@zoned("abc")
async def test_a_rebalancing_without_moves_still_unpins_and_sets_the_replicas(sim: Zoned) -> None:
    await sim.make(1)
    await sim.node(1).create_group("mine", kind="account", voters=[1, 2, 3])
    await sim.admin.set_replicas(3)
    assert await sim.admin.rebalance(unpin=["mine"]) == []
    assert {(row.pinned, row.everywhere) for row in sim.table.rows.values()} == {(False, False)}
    plan = await sim.admin._ask(sim.admin._node.rpcs.plan_moves, 5, replicas=0, unpin=[])
    assert [move.after for move in plan.moves] == [(1, 2, 3)] * 2
    with pytest.raises(paxos.ConfigError, match="the cluster has 3 voters"):
        await sim.admin._ask(sim.admin._node.rpcs.plan_moves, 5, replicas=4, unpin=[])


@zoned("abcd")
async def test_a_rebalancing_undoes_no_choice_of_an_operator(sim: Zoned) -> None:
    await sim.make(MOVES_AT_ONCE + 2)
    await sim.admin.set_replicas(3)
    rebalancing = asyncio.ensure_future(sim.admin.rebalance())
    await asyncio.sleep(0.2)
    pin = sim.admin.set_voters(f"t{MOVES_AT_ONCE + 1}", None)
    await asyncio.gather(pin, sim.node(1).drop_group(f"t{MOVES_AT_ONCE}"))
    with pytest.raises(paxos.ChangeRefused, match=f"'t{MOVES_AT_ONCE + 1}': it was given other voters"):
        await rebalancing


@zoned("abc")
async def test_a_rebalancing_waits_for_the_end_of_a_deployment(sim: Zoned) -> None:
    await sim.make(1)
    await sim.deploy(3, kinds=KINDS | {"account": Newer})
    await asyncio.sleep(2)
    with pytest.raises(paxos.ChangeRefused, match=r"a deployment of .* is in progress"):
        await sim.admin.rebalance()


@zoned("abab")
async def test_a_vacancy_goes_to_the_first_node_that_gets_the_kind(sim: Zoned) -> None:
    """Node 4 has the better zone. But it lacks the kind, so it never gets its vote (rule 83)."""
    sim.cluster.may_raise = (paxos.ConfigError,)
    kinds = KINDS | {"new": Account}
    for node in (1, 2):
        await sim.deploy(node, kinds=kinds)
    await sim.node(1).create_group("shop", kind="new", voters=[1, 2], timeout=30)
    with pytest.raises(paxos.OutcomeUnknown, match="waiting for node 4"):
        await sim.admin.remove(2, timeout=10)
    await sim.deploy(3, kinds=kinds)
    await sim.admin.remove(2, timeout=30)
    assert sim.places() == {"shop": (1, 3)}


@zoned("abc", "c")
async def test_a_node_that_waits_for_its_successor_may_be_named_as_a_voter(sim: Zoned) -> None:
    await sim.make(1)
    await sim.admin.replace(3, 4, "node4:7101")
    assert sim.table.leaving == {3: 4}
    await sim.node(1).create_group("mine", kind="account", voters=[1, 3])
    assert sim.places()["mine"] == (1, 3)


@zoned("aabc", "b")
async def test_the_status_warns_of_a_zone_that_the_first_group_needs(sim: Zoned) -> None:
    (warning,) = await sim.warnings()
    assert "zone a would stop the cluster" in warning
    await sim.grow()
    await asyncio.sleep(3)
    assert await sim.warnings() == []


@zoned("aab")
async def test_wrong_settings_are_refused(sim: Zoned) -> None:
    wrong: Any
    for wrong in (0, -1, 4, True, "3"):
        with pytest.raises(paxos.ConfigError, match="replicas="):
            await sim.admin.set_replicas(wrong)
    for wrong in ("", "two words", 1):
        with pytest.raises(paxos.ConfigError, match="zone="):
            paxos.Options(zone=wrong)
    with pytest.raises(paxos.ConfigError, match="unpin="):
        await sim.admin.rebalance(unpin="shop")
    assert await sim.admin.rebalance() == await sim.warnings() == []


@zoned("abcab")
async def test_a_restore_to_fewer_nodes_keeps_zones_pins_and_replicas(sim: Zoned) -> None:
    await sim.admin.set_replicas(3)
    await sim.node(1).create_group("mine", kind="account", voters=[1, 3, 5])
    await sim.make(4)
    sim.table.snapshot(saved := io.BytesIO())
    (old := GroupTable()).restore(io.BytesIO(saved.getvalue()))
    origin = Mock(table=old, groups=old.rows, first=Mock(end=1000))
    _, table, _ = renewed_groups(origin, {node: (node, node) for node in (1, 2, 3, 4)}, 1, {})
    assert all({2, 3} < {*row.voters} for row in table.rows.values())
    assert ([row.name for row in table.rows.values() if row.pinned], table.replicas) == (["mine"], 3)


@zoned("abcabc")
async def test_a_restore_puts_no_majority_on_one_host(sim: Zoned) -> None:
    def restored(first: int, hosts: str) -> list[tuple[int, ...]]:
        addresses = {node: f"{host}:{node}" for node, host in enumerate(hosts, first)}
        _, table, _ = renewed_groups(origin, {node: (node, node) for node in addresses}, 1, addresses)
        return [row.hosts for row in table.rows.values()]

    await sim.admin.set_replicas(3)
    await sim.node(1).create_group("mine", kind="account", voters=[1, 2, 3])
    await sim.make(5)
    sim.table.snapshot(saved := io.BytesIO())
    (old := GroupTable()).restore(io.BytesIO(saved.getvalue()))
    origin = Mock(table=old, groups=old.rows, first=Mock(end=1000))
    for hosts in "abcabc", "uvwxyz", "xxxxxx":
        assert restored(1, hosts) == [row.hosts for row in old.rows.values()]
    (pinned, *others), renamed = restored(1, "xxyyzz"), restored(11, "xxyyzz")
    assert pinned == (1, 2, 3)
    assert all(len({(node - 1) // 2 for node in voters}) == 3 for voters in others + renamed)
    assert {*Counter(node for voters in renamed for node in voters).values()} == {3}


def test_databases_and_the_redis_service_need_all_nodes() -> None:
    def database() -> paxos.sql.Database:
        return paxos.sql.Database()

    kinds = Kinds(None, {"a": paxos.sql.Database, "b": database, "c": KvStateMachine, "d": Account})
    kinds.learn_all()
    assert [*map(kinds.needs_all_nodes, "abcd")] == [True, True, True, False]


@pytest.mark.long
@pytest.mark.nightly
@pytest.mark.timeout(1200)
@zoned("abc" * 9, "abc", log_budget=64 << 20)
async def test_30_nodes_with_3000_groups(sim: Zoned) -> None:
    sim.look_for_failures_every(0.25)
    await sim.admin.set_replicas(3)
    for batch in range(30):
        await sim.make(100, f"t{batch}-")
    before = sim.places()
    await sim.grow()
    await sim.admin.rebalance()
    copies = sum(len({*voters} - {*before[name]}) for name, voters in sim.places().items())
    print(f"{copies} copies; {min(sim.loads())} to {max(sim.loads())} groups on a node; {sim.now:.0f} s")
    assert sim.spreads() == {"abc"}
    assert max(sim.loads()) <= 1.1 * min(sim.loads())
    assert copies <= 1.2 * 900


def test_a_rebalancing_waits_for_an_overloaded_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    commit, refused = Proposals.commit, set()

    async def refuse_once(self: Proposals, record: bytes, deadline: int) -> Any:
        if (record, deadline) not in refused:
            refused.add((record, deadline))
            raise paxos.Overloaded("try again later")
        return await commit(self, record, deadline)

    async def main() -> None:
        await sim.make(1)
        monkeypatch.setattr(Proposals, "commit", refuse_once)
        await sim.admin.set_replicas(2)
        assert await sim.admin.rebalance() == ["t0"]

    with Zoned("abc", "") as sim:
        sim.run(main())
