"""Two releases of a recipe in one simulated cluster (rule 84). tests/promise/test_next_release.py has real processes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

import pytest

import paxos
from campaign.brought_back import call, newest_checkpoint
from failing import Sum, knowing
from next_release import NEXT, RESET, TEST, next_counter
from paxos.machine.inspection import known_versions
from paxos.node.cluster.deploy import deployment
from paxos.node.cluster.deploy.versions import Versions
from paxos.node.cluster.kinds import Kinds
from paxos.offline.backups.restore_group import GroupRestore
from paxos.recipes import Counter
from paxos.sql import Database
from paxos.testing import SimCluster
from releases import named

NODES = 1, 2, 3
LARGEST = (1 << 63) - 1
Next = next_counter()
both_kinds = pytest.mark.parametrize("kind", ["", "counter"])


class Plain(paxos.Replicated):
    @paxos.command
    def version(self) -> int:
        return self.paxos.version


class Counters:
    """A cluster whose counters are in the first group, or in the group "a" of a kind."""

    def __init__(self, world: SimCluster, kind: str) -> None:
        self.world, self.kind = world, kind

    def at(self, node: int, name: str = "visits") -> Any:
        return Next.on(self.world.node(node).group("a") if self.kind else self.world.node(node), name, timeout=30)

    async def create(self) -> None:
        if self.kind:
            await self.world.node(1).create_group("a", kind=self.kind)

    async def install(self, code: Any, *nodes: int) -> None:
        for node in nodes:
            await (self.world.deploy(node, kinds={self.kind: code}) if self.kind else self.world.deploy(node, code))

    async def totals(self, name: str = "visits") -> set[int]:
        return {await self.at(node, name).total() for node in NODES}

    async def upgrade(self) -> None:
        await self.world.node(1).admin.upgrade(timeout=30)


def play(story: Callable[[Counters], Coroutine[Any, Any, None]], kind: str = "", code: Any = Counter) -> None:
    alarms: list[paxos.Alarm] = []
    with SimCluster(None if kind else code, kinds={kind: code} if kind else None, on_alarm=alarms.append) as world:
        world.run(story(Counters(world, kind)))
    assert alarms == []


def test_the_test_of_the_guide_passes() -> None:
    names = {"Counter": Next}
    exec(TEST.replace("from paxos.recipes import Counter\n", ""), names)
    names["test_a_reset_returns_the_last_total"]()


@both_kinds
def test_new_rules_wait_for_the_upgrade(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deployment, "OVERDUE_NS", 0)  # a release of the library may wait for days

    async def story(counters: Counters) -> None:
        await counters.create()
        await counters.at(1).add(5)
        for node in NODES:
            await counters.install(Next, node)
            why = f"version {NEXT} of the recipes" if node == NODES[-1] else ""  # else the leader may lack the command
            for key in None, "reset":
                with pytest.raises(paxos.VersionRefused, match=f"{why}.*paxos admin upgrade"):
                    await counters.at(node).reset(key=key)
            with pytest.raises(OverflowError):
                await counters.at(node).add(LARGEST)
            assert await counters.totals() == {5}
        await asyncio.sleep(3)
        await counters.upgrade()
        assert await counters.at(2).reset(key="reset") == 5
        assert [await counters.at(3).add(LARGEST) for _ in range(2)] == [LARGEST] * 2
        await counters.install(Next, *NODES)  # the replay passes both versions
        assert await counters.at(1).reset(key="reset") == 5
        assert await counters.totals() == {LARGEST}

    play(story, kind)


@pytest.mark.parametrize("dropped", [False, True])
def test_a_new_group_keeps_the_way_back(dropped: bool) -> None:
    async def story(counters: Counters) -> None:
        await (counters.create() if dropped else asyncio.sleep(3))
        if dropped:
            await counters.world.node(1).drop_group("a")
        await counters.install(Next, *NODES)
        await asyncio.sleep(3)
        await counters.create()
        await counters.at(1).add(5)
        with pytest.raises(paxos.VersionRefused):
            await counters.at(1).reset()
        await counters.install(Counter, *NODES)
        assert await counters.totals() == {5}

    play(story, "counter")


@both_kinds
def test_a_new_cluster_begins_with_the_newest_rules(kind: str) -> None:
    async def story(counters: Counters) -> None:
        await counters.create()
        assert await counters.at(1).reset() == 0

    play(story, kind, Next)


def test_an_upgrade_also_covers_a_kind_without_groups() -> None:
    async def story(counters: Counters) -> None:
        await asyncio.sleep(3)
        await counters.install(Next, *NODES)
        await counters.upgrade()
        await counters.create()
        assert await counters.at(1).reset() == 0

    play(story, "counter")


def test_a_node_that_went_back_holds_the_version_back_before_its_entry_is_chosen(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def story(counters: Counters) -> None:
        await counters.at(1).add(5)
        await counters.install(Next, *NODES)
        await asyncio.sleep(3)
        monkeypatch.setattr(Versions, "_must_report", lambda self: False)
        await counters.install(Counter, 3)
        assert await counters.totals() == {5}
        with pytest.raises(paxos.VersionRefused, match=r"\[3\] have not reported"):
            await counters.upgrade()
        assert await counters.at(3).add(1) == 6

    play(story)


@pytest.mark.parametrize("slip", [(f"    @since({NEXT})\n", ""), (f"@since({NEXT})", "@since(99)")])
def test_a_command_without_a_known_version_is_refused(slip: tuple[str, str]) -> None:
    with pytest.raises(TypeError, match=f"Counter.{RESET} needs @since"):
        next_counter(slip)


def test_a_function_need_not_name_the_versions_of_its_recipes() -> None:
    kinds = Kinds(None, {"counter": lambda: Next()})
    kinds.learn_all()
    assert kinds.versions == {"counter": (1, NEXT)}


def test_a_class_without_a_recipe_knows_the_versions(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its frozen copy may have a recipe. But a class of bytes must not find its own next version in force."""
    monkeypatch.setattr(paxos.Replicated, "_paxos_versions", (1, 2))
    assert (known_versions(Plain), known_versions(Database)) == ((1, 2), (1, 1))


def test_the_previous_release_names_the_library_after_the_upgrade() -> None:
    async def story(world: SimCluster) -> None:
        await Next.on(world.node(1), "visits").add(5)
        await world.node(1).admin.checkpoint()
        with pytest.raises(paxos.UnknownVersion, match=r"library's rules.*Install the release of paxos"):
            await world.deploy(1, Counter)
        assert await Next.on(await world.deploy(1, Next), "visits").total() == 5

    with SimCluster(Next, nodes=1) as world:
        world.cluster.may_raise += (paxos.UnknownVersion,)
        world.run(story(world))


@pytest.mark.parametrize("upgraded", [False, True])
def test_a_new_kind_begins_with_the_version_in_force(upgraded: bool) -> None:
    async def story(world: SimCluster) -> None:
        await Counter.on(world.node(1), "visits").add(1)
        await world.deploy(1, Next)
        if upgraded:
            await world.node(1).admin.upgrade()
        node = await world.deploy(1, kinds={"new": Next})
        visits = Next.on(await node.create_group("a", kind="new"), "visits")
        await visits.add(5)
        if upgraded:
            assert await visits.reset() == 5
        else:
            node = await world.deploy(1, Counter, kinds={"new": Counter})
            assert await Counter.on(node.group("a"), "visits").total() == 5

    with SimCluster(Counter, nodes=1) as world:
        world.run(story(world))


def shops(recipe: Any, *, frozen: bool) -> tuple[Any, Any]:
    """Returns two releases of a user's class, under one release of the library."""

    @named("Shop")
    class Before(recipe):
        @paxos.command
        def price(self) -> int:
            return 1

    @named("Shop")
    class After(recipe):
        @paxos.command
        def price(self) -> int:
            return 2

    return Before, After


def test_a_restart_with_edited_code_keeps_the_way_back() -> None:
    (before, after), (_, after_with_next) = shops(Counter, frozen=False), shops(Next, frozen=False)

    async def story(world: SimCluster) -> None:
        assert await world.node(1).execute(before.price()) == 1
        for code in after_with_next, after:
            await world.node(1).close()
            assert await (await world.deploy(1, code)).execute(code.price()) == 2

    with SimCluster(before, nodes=1) as world:
        world.run(story(world))


def test_the_last_release_of_the_user_can_be_taken_back_after_new_rules() -> None:
    (before, after), (_, after_with_next) = shops(Counter, frozen=True), shops(Next, frozen=True)

    async def story(world: SimCluster) -> None:
        assert await world.node(1).execute(before.price()) == 1
        for code in after, after_with_next:
            await (await world.deploy(1, code)).admin.upgrade()
        await world.node(1).admin.rollback()
        assert await world.node(1).execute(after_with_next.price()) == 1
        assert await after_with_next.on(world.node(1), "visits").reset() == 0

    with SimCluster(before, nodes=1, kinds={"unused": Next}) as world:
        world.run(story(world))


def test_each_kind_of_a_new_cluster_has_the_newest_rules() -> None:
    async def story(world: SimCluster) -> None:
        assert await Next.on(await world.node(1).create_group("a", kind="counter"), "visits").reset() == 0

    with SimCluster(Next, kinds={"counter": Next}) as world:
        world.run(story(world))


def test_the_versions_of_a_class_of_bytes_are_not_those_of_the_recipes() -> None:
    own = knowing(1, 2, 3)

    async def story(world: SimCluster) -> None:
        group = await world.node(1).create_group("a", kind="own")
        await group.execute(b"1")
        assert (await group.status()).version == 3
        node = await world.deploy(1, kinds={"own": own, "old": Next, "new": Next})
        with pytest.raises(paxos.VersionRefused):
            await Next.on(await node.create_group("b", kind="new"), "visits").reset()

    with SimCluster(own, nodes=1, kinds={"own": own, "old": Counter}) as world:
        world.run(story(world))


def test_a_class_of_bytes_has_an_overdue_upgrade_and_no_rollback(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deployment, "OVERDUE_NS", 0)
    (before, after), alarms = shops(paxos.Replicated, frozen=True), list[paxos.Alarm]()

    async def story(world: SimCluster) -> None:
        await world.node(1).create_group("a", kind="bytes")
        await (await world.deploy(1, after)).admin.upgrade()
        alarms.clear()
        await world.deploy(1, kinds={"bytes": knowing(1, 2)})
        await asyncio.sleep(5)
        assert [alarm.cause for alarm in alarms] == ["upgrade-overdue"]
        await world.node(1).admin.upgrade()
        with pytest.raises(paxos.VersionRefused, match="is left to take back"):
            await world.node(1).admin.rollback()

    with SimCluster(before, nodes=1, kinds={"bytes": Sum}, on_alarm=alarms.append) as world:
        world.run(story(world))


def test_a_group_from_before_the_upgrade_is_restored_into_a_later_kind_with_its_code() -> None:
    kinds = {"counter": Next, "later": Next, "other": shops(Next, frozen=False)[0]}

    async def story(world: SimCluster) -> None:
        old = await world.node(1).create_group("old", kind="counter")
        await Counter.on(old, "visits").add(5)
        await old.admin.checkpoint()
        with newest_checkpoint(world, 1, "old") as source:
            node = await world.deploy(1, kinds=kinds)
            await node.admin.upgrade()
            for kind in "later", "other":
                await node.create_group(kind, kind=kind)
            ask = partial(call, await world.connect(1))
            with pytest.raises(paxos.ConfigError, match="no version of the kind 'other' in this cluster has that code"):
                await GroupRestore(ask, source, "new", "other").run(Next, timeout=30)
            await GroupRestore(ask, source, "new", "later").run(Next, timeout=30)
        assert await Next.on(node.group("new"), "visits").reset() == 5

    with SimCluster(nodes=1, kinds={"counter": Counter}) as world:
        world.run(story(world))
