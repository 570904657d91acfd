"""An operator counts and drops unused data in all groups of a cluster (rule 90)."""

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable
from typing import Any
from unittest import mock

import msgspec
import pytest

import paxos
from dropped_names import NAMES, Retired, Retyped, Shop, SmallOrder
from paxos.testing import SimCluster
from paxos.typed.releases import data_drops
from paxos.typed.releases.data_drops import DropTicket
from paxos.typed.releases.eligibility import Eligibility
from paxos.typed.tables import backfills, dropping
from paxos.typed.tables.stored import write_state
from releases import roll

pytestmark = pytest.mark.slow

ROWS = 40


class Tidy(paxos.Replicated):
    orders: paxos.Table[int, SmallOrder]

    @paxos.command
    def clear(self) -> None:
        self.orders.clear()


@pytest.fixture(autouse=True)
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backfills, "PAGE_ROWS", 1)
    monkeypatch.setattr(dropping, "COUNT_PAGE_BYTES", 1)


class Shops(SimCluster):
    """The first group, and the groups "near" and "far", have the values of ``Shop``. Node 1 lacks "far"."""

    def __init__(self) -> None:
        super().__init__(Shop, kinds={"shop": Shop}, seed=1)

    def play(self, story: Callable[[Shops], Awaitable[None]]) -> None:
        async def run() -> None:
            await self.node(2).create_group("near", kind="shop", timeout=30)
            await self.node(2).create_group("far", kind="shop", voters=[2, 3], timeout=30)
            for group in self.groups():
                await group.execute(Shop.fill(ROWS))
            await story(self)

        with self:
            self.run(run())

    def groups(self) -> list[Any]:
        return [self.node(2), self.node(2).group("near"), self.node(2).group("far")]

    async def roll(self, code: type, *nodes: int) -> None:
        await roll(self, code, kinds={"shop": code}, nodes=nodes)


def secrets(node: paxos.Node, name: str) -> int:
    runtime, pieces = node._runtime, list[bytes]()
    group: Any = runtime.groups.get(name) if name else runtime.first
    write_state(group.applier.machines.system.replication.states[0].pinned(), pieces.extend)
    return b"".join(pieces).count(b"secret")


@pytest.mark.parametrize("remote", [False, True])
def test_all_groups_are_counted_and_swept_and_the_names_stay_unused(remote: bool) -> None:
    async def story(sim: Shops) -> None:
        await sim.roll(Retired, 1, 2)
        assert await sim.node(1).admin.unused_data() == []
        await sim.roll(Retired, 3)
        await sim.sleep(30)  # the groups fall asleep
        admin = (await sim.connect(1) if remote else sim.node(1)).admin
        found = await admin.unused_data()
        assert [each.name for each in found] == NAMES + [f"shop:{name}" for name in NAMES]
        assert [(each.values, each.groups) for each in found] == [
            (ROWS, 1),
            (1, 1),
            (1, 1),
            (2 * ROWS, 2),
            (2, 2),
            (2, 2),
        ]
        await admin.drop_data(found[3:4])
        await admin.drop_data(found[3:4])
        await sim.settle()
        assert [secrets(sim.node(2), name) for name in ("", "near", "far")] == [ROWS + 2, 2, 2]
        await admin.drop_data(await admin.unused_data())
        assert await admin.unused_data() == []
        await sim.roll(Tidy)
        with pytest.raises(paxos.SchemaDiffers, match=r"Order\.note was dropped"):
            await sim.roll(Retyped)

    Shops().play(story)


def test_a_count_may_take_longer_than_the_timeout_and_a_drop_does_not_repeat_it() -> None:
    async def story(sim: Shops) -> None:
        await sim.roll(Retired)
        with mock.patch.object(data_drops, "count_group", wraps=data_drops.count_group) as count:
            with mock.patch.object(data_drops, "PAGE_PAUSE_SECONDS", 4 / ROWS):
                found = await sim.node(1).admin.unused_data(timeout=1)
            await sim.node(1).admin.drop_data(found)
        assert count.call_count == len(sim.groups())

    Shops().play(story)


def test_a_node_that_lags_counts_a_group_that_it_does_not_know_yet() -> None:
    async def story(sim: Shops) -> None:
        await sim.roll(Retired)
        sim.partition([1], [2, 3])
        await sim.sleep(3)
        await sim.node(2).create_group("new", kind="shop", voters=[2, 3], timeout=30)
        with mock.patch.object(data_drops, "AskUnused") as ask, pytest.raises(paxos.NotAvailable):
            await sim.node(1).admin.unused_data(timeout=1)
        assert not ask.called, "the node has asked with an old table of groups"
        sim.heal()
        with mock.patch.object(data_drops, "count_group", wraps=data_drops.count_group) as count:
            await sim.node(1).admin.unused_data(timeout=30)
        assert count.call_count == len(sim.groups()) + 1

    Shops().play(story)


def test_a_count_skips_a_group_that_is_dropped_meanwhile() -> None:
    async def story(sim: Shops) -> None:
        await sim.roll(Retired)
        with mock.patch.object(data_drops, "PAGE_PAUSE_SECONDS", 4 / ROWS):
            counting = asyncio.ensure_future(sim.node(1).admin.unused_data())
            await sim.sleep(6)  # the first group is counted, and "near" is being counted
            await sim.node(2).drop_group("far")
            found = await counting
        assert [each.groups for each in found] == [1] * 6

    Shops().play(story)


def test_writes_go_on_and_other_leaders_finish_the_sweep() -> None:
    async def story(sim: Shops) -> None:
        await sim.roll(Retired)
        found = await sim.node(1).admin.unused_data()
        call, price = asyncio.ensure_future(sim.node(1).admin.drop_data(found[:3])), ROWS - 1
        while secrets(sim.node(2), "") > ROWS - 5:
            price = await sim.node(2).execute(Retired.add(ROWS - 1))
        assert secrets(sim.node(2), "") > 0
        call.cancel()
        for node in 1, 2, 3:
            await sim.crash(node, power=True)
        await asyncio.gather(sim.start(2), sim.start(3))
        await sim.sleep(10)
        assert secrets(sim.node(2), "") == 0
        assert await sim.node(2).execute(Retired.add(ROWS - 1)) == price + 1

    Shops().play(story)


def test_a_deployment_after_the_count_refuses_the_drop() -> None:
    async def story(sim: Shops) -> None:
        await sim.roll(Retired)
        admin = sim.node(1).admin
        found = await admin.unused_data()
        ticket = msgspec.msgpack.decode(found[0].ticket, type=DropTicket)
        for change in {"name": (0, "orders")}, {"cluster_token": "other"}, {"kind": "other", "revision": 0}:
            forged = msgspec.msgpack.encode(msgspec.structs.replace(ticket, **change))
            with pytest.raises(paxos.ChangeRefused):
                await admin.drop_data([dataclasses.replace(found[0], ticket=forged)])
        for wrong in NAMES, [dataclasses.replace(found[0], ticket=b"")]:
            with pytest.raises(paxos.ConfigError, match="unused_data"):
                await admin.drop_data(wrong)
        for code in Shop, Retired:
            await sim.roll(code, 3)
            with pytest.raises(paxos.ChangeRefused, match="Count them again"):
                await admin.drop_data(found)
        assert secrets(sim.node(2), "") == ROWS + 2
        await sim.crash(3)
        await sim.sleep(10)
        with pytest.raises(paxos.NotAvailable, match="no leader answers for group 'far'"):
            await admin.unused_data(timeout=3)

    Shops().play(story)


def test_a_refusal_for_one_kind_drops_nothing_of_another() -> None:
    async def story(sim: Shops) -> None:
        await sim.roll(Retired)
        found = await sim.node(1).admin.unused_data()
        await roll(sim, Retired, kinds={"shop": Shop}, nodes=[3])
        with pytest.raises(paxos.ChangeRefused, match="Count them again"):
            await sim.node(1).admin.drop_data(found)
        await sim.sleep(10)
        assert secrets(sim.node(2), "") == ROWS + 2

    Shops().play(story)


def test_a_drop_that_is_recorded_is_never_called_refused() -> None:
    async def story(sim: Shops) -> None:
        await sim.roll(Retired)
        found = await sim.node(1).admin.unused_data()
        await sim.crash(3)
        await sim.sleep(10)
        with pytest.raises(paxos.OutcomeUnknown, match="no leader answers for group 'far'"):
            await sim.node(1).admin.drop_data(found, timeout=3)
        assert secrets(sim.node(2), "") == 0

    Shops().play(story)


@pytest.mark.parametrize("remote", [False, True])
@pytest.mark.parametrize("delay", [0, 0.001, 0.002, 0.004, 0.008, 0.016])
def test_a_drop_that_is_cut_off_is_refused_only_if_nothing_is_deleted(delay: float, remote: bool) -> None:
    async def story(sim: Shops) -> None:
        await sim.roll(Retired)
        admin = (await sim.connect(1) if remote else sim.node(1)).admin
        drop = asyncio.create_task(admin.drop_data(await admin.unused_data(), timeout=3))
        await sim.sleep(delay)
        sim.partition([1], [2, 3])
        with pytest.raises((paxos.NotAvailable, paxos.OutcomeUnknown)) as raised:
            await drop
        sim.heal()
        await sim.sleep(20)
        assert raised.type is paxos.OutcomeUnknown or secrets(sim.node(2), "") == ROWS + 2

    Shops().play(story)


def test_a_late_group_drops_before_the_name_is_used_again() -> None:
    request = Eligibility._request_schema_step

    async def late_in_near(self: Eligibility, *arguments: Any) -> None:
        if self._host.state.name == "near":
            self._review_after(0.5)
        else:
            await request(self, *arguments)

    async def install(code: type) -> None:
        await sim.deploy(1, code, kinds={"shop": code})
        await sim.sleep(2)

    async def story() -> None:
        await (await sim.node(1).create_group("near", kind="shop")).execute(Shop.fill(ROWS))
        with mock.patch.object(Eligibility, "_request_schema_step", late_in_near):
            await install(Retired)
            admin = sim.node(1).admin
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(admin.drop_data(await admin.unused_data()), 3)
            await install(Shop)
            write = asyncio.ensure_future(sim.node(1).group("near").execute(Shop.fill(1, "new"), timeout=30))
            await sim.sleep(1)
        await write
        await sim.sleep(5)
        assert await sim.node(1).group("near").read(Shop.seen(0)) == (0, "new", 1, "new")
        assert secrets(sim.node(1), "near") == 0

    with SimCluster(Shop, kinds={"shop": Shop}, nodes=1, seed=1) as sim:  # only a lone node takes the name again
        sim.run(story())


def test_a_name_belongs_to_one_state_machine() -> None:
    async def story() -> None:
        for machine in 1, 2:
            await sim.node(1).execute(Shop.fill(3), machine=machine)
        await roll(sim, {1: Shop, 2: Retired})
        found = await sim.node(1).admin.unused_data()
        assert [each.name for each in found] == [f"{name}@2" for name in NAMES]
        await sim.node(1).admin.drop_data(found)
        await roll(sim, {1: Shop, 2: Shop})
        seen = [await sim.node(1).read(Shop.seen(1), machine=machine) for machine in (1, 2)]
        assert seen == [(1, "secret", 1, "secret"), (1, "", 0, "")]

    with SimCluster({1: Shop, 2: Shop}, nodes=1, seed=1) as sim:
        sim.run(story())
