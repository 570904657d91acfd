"""The calls of an operator and the recipes work with their default time limits, on far links and on thin ones."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import paxos
from banks import Bank, FeeBank
from marks import long_cases
from paxos.config import DEFAULTS, NodeOptions
from paxos.node.status.overview import take_overview
from paxos.recipes import Effect, Lock, Outbox, run_on_leader, run_outbox
from paxos.testing import Link, SimCluster
from support.failing import POISON, Fussy, knowing

pytestmark = pytest.mark.slow

FAR, THIN = Link(round_trip=0.6, rate=250_000), Link(round_trip=0.04, rate=250_000)


class Shop(Outbox[str]):
    stock: bytes

    def __init__(self) -> None:
        self.stock = b""

    @paxos.command
    def fill(self, size: int) -> None:
        self.stock = self.paxos.random.randbytes(size)

    @paxos.command
    def weigh(self, parcel: bytes) -> int:
        return 100 // len(parcel)

    @paxos.command
    def order(self, what: str) -> None:
        self.add_effect(what)


class Sites(SimCluster):
    """The nodes 1 to 3 bootstrap the cluster, and node 1 leads. Node 4 is down."""

    def __init__(self, machine: type[paxos.StateMachine], link: Link, seed: int = 1) -> None:
        self.link, self.alarms = link, list[paxos.Alarm]()
        tuning = paxos.Tuning(window=DEFAULTS.tuning.window, batch_bytes=1 << 18)
        super().__init__(
            machine, kinds={"shop": Shop}, nodes=4, seed=seed, links=link, tuning=tuning, on_alarm=self.alarms.append,
            max_value=6 << 20 if machine is Depot else 1 << 16, slow_call=DEFAULTS.slow_call,
        )  # fmt: skip

    def _below(self, nodes: int, options: NodeOptions) -> tuple[list[bool], list[int], dict[str, Any]]:
        direct, drifts, below = super()._below(nodes, options)
        return direct, drifts, below | {"first": 3, "may_raise": (Exception,)}

    async def begin(self) -> None:
        await self.crash(4)
        await self.sleep(5)
        if (leader := self.leader()) is not None and leader is not self.node(1):
            await leader.admin.transfer(1)
        await self.sleep(2)

    async def until(self, condition: Callable[[], object], seconds: float = 60) -> None:
        async with asyncio.timeout(seconds):
            while not condition():
                await asyncio.sleep(0.1)

    def voters(self) -> tuple[int, ...]:
        return self.node(2).members().result().voters


class Depot(Shop):
    """Its cluster takes large values."""


async def settings(sites: Sites) -> None:
    admin = sites.node(2).admin
    await admin.set_key_limit(5000)
    await admin.set_key_lifetime(500)
    await admin.set_event_limit(1 << 20)
    await admin.set_quota(1 << 20)
    await admin.reset_time()
    await admin.checkpoint()
    await sites.node(1).admin.set_lease(2)
    take_overview(sites.cluster.replicas[1].runtime, 0)
    await sites.sleep(2)
    overview = take_overview(sites.cluster.replicas[1].runtime, 0)
    assert overview is not None
    assert (overview.problems, sites.alarms) == ([], [])
    await sites.node(1).admin.transfer(3)
    await sites.sleep(1)
    await sites.node(3).admin.resign()


async def usual_calls(sites: Sites) -> None:
    await sites.node(2).execute(Shop.fill(1))
    await sites.node(2).read_many(())
    assert sites.cluster.replicas[1].runtime.slow.recent().calls == ()


async def groups(sites: Sites) -> None:
    shop = await sites.node(2).create_group("shop", kind="shop")
    await shop.execute(Shop.fill(1))
    await sites.node(1).admin.transfer_all()
    await sites.node(1).admin.set_voters("shop", [1, 2])
    await sites.node(1).drop_group("shop")


async def members(sites: Sites) -> None:
    admin = sites.node(2).admin
    await sites.node(2).create_group("shop", kind="shop")
    await admin.add(4, "node4:7101", observer=True)
    await sites.start(4)
    await admin.move(4, "node4:7102")
    await admin.promote(4)
    await sites.until(lambda: sites.voters() == sites.node(2).groups().result()[0].voters == (1, 2, 3, 4))
    await admin.remove(1)


async def replacement(sites: Sites) -> None:
    await sites.node(2).create_group("shop", kind="shop")
    await sites.crash(3)
    await sites.node(2).admin.replace(3, 4, "node4:7101")
    await sites.start(4)
    await sites.until(lambda: sites.voters() == (1, 2, 4), 90)


async def new_node(sites: Sites) -> None:
    size = 6 << 20
    await sites.node(1).execute(Shop.fill(size), timeout=2 * size / sites.link.rate)  # its write set has all bytes
    while not all(node.status().result().first_instance for node in sites.nodes):
        await sites.node(1).execute_many([Shop.weigh(bytes(60_000))] * 9)
        await asyncio.gather(*[node.admin.checkpoint() for node in sites.nodes])
        await sites.sleep(1)
    await sites.node(2).admin.add(4, "node4:7101")
    await sites.start(4)
    await sites.until(lambda: 4 in sites.voters(), size / sites.link.rate + 25)
    assert size < sum(sites.cluster.carried()[node, 4] for node in (1, 2, 3)) < 1.2 * size


async def release(sites: Sites) -> None:
    for node in 1, 2, 3:
        await sites.node(node).execute(Bank.deposit(10))
        await sites.deploy(node, FeeBank)
    await sites.node(3).wait_ready()


async def upgrade(sites: Sites) -> None:
    for node in 1, 2, 3:
        await sites.node(node).execute(b"1")
        await sites.deploy(node, knowing(1, 2))
    assert await sites.node(3).admin.upgrade() == 2


async def failed_call(sites: Sites) -> None:
    with pytest.raises(paxos.CommandFailed):
        await sites.node(2).execute(Shop.weigh(b""))
    call = asyncio.ensure_future(sites.node(2).propose(Shop.weigh(b"12")))
    await sites.node(2).close()
    assert await call == 50


async def skip(sites: Sites) -> None:
    with pytest.raises(paxos.PaxosError):
        await sites.node(2).propose(b"%d" % POISON)
    await sites.sleep(5)
    alarm: Any = next(each for each in sites.alarms if each.kind == "apply-failed")
    await sites.node(2).admin.skip(alarm.instance, alarm.index, alarm.checksum)


async def large_value(sites: Sites) -> None:
    parcel = random.Random(1).randbytes(4 << 20)
    large = asyncio.ensure_future(sites.node(1).execute(Depot.weigh(parcel)))
    while not large.done():
        await sites.node(1).propose(Depot.fill(1))
    await large


async def lock(sites: Sites) -> None:
    async def hold(node: int, **options: Any) -> None:
        async with Lock.on(sites.node(node), "a", **options):
            await sites.sleep(12)

    await hold(2, wait=0)
    await asyncio.gather(*map(hold, (1, 2, 3)))


async def jobs(sites: Sites) -> None:
    done: list[object] = []

    async def job(token: int) -> None:
        done.append("begun")
        await sites.sleep(5)

    async def send(effect: Effect[str]) -> None:
        done.append(effect.item)

    await asyncio.wait_for(run_on_leader(sites.node(1), job), 10)
    worker = asyncio.create_task(run_outbox(sites.node(2), Shop, send))
    await sites.node(3).execute(Shop.order("tea"))
    await sites.sleep(20)
    worker.cancel()
    assert done == ["begun", "tea"]


Story = Callable[[Sites], Awaitable[None]]
STORIES: dict[Story, type[paxos.StateMachine]] = {
    settings: Shop, groups: Shop, members: Shop, replacement: Shop, new_node: Shop, release: Bank, failed_call: Shop,
    skip: Fussy, large_value: Depot, lock: Lock, jobs: Shop, usual_calls: Shop, upgrade: knowing(1),
}  # fmt: skip
LONG = (groups, members, new_node)


@pytest.mark.parametrize("link", [FAR, pytest.param(THIN, marks=pytest.mark.long)], ids=["far", "thin"])
@pytest.mark.parametrize("story", [*(story for story in STORIES if story not in LONG), *long_cases(*LONG)])
def test_no_call_needs_a_lan(story: Story, link: Link) -> None:
    async def run() -> None:
        await sites.begin()
        await story(sites)

    with Sites(STORIES[story], link) as sites:
        sites.run(run())
