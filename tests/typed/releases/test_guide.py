"""The releases of change-your-code.md on a cluster, while callers of the earlier release go on (rule 85)."""

import asyncio
import itertools
import re
from functools import partial
from typing import Any

import pytest

from fences import parse
from paxos.offline.backups.restore_group import GroupRestore
from paxos.testing import SimCluster
from simulation.brought_back import call, newest_checkpoint
from sources import TOP
from tests.support.two_releases import module

pytestmark = pytest.mark.slow

PAGE = "docs/how-to/change-your-code.md"
BLOCKS = [each.code for each in parse((TOP / PAGE).read_text(), PAGE) if "def place(" in each.code]
FIRST, BOTH_UNITS, RENAMED, REMOVED, BOTH_KEYS = BLOCKS


def release(text: str, *edits: tuple[str, str]) -> dict[str, Any]:
    for old, new in edits:
        assert old in text
        text = text.replace(old, new)
    return module(text)


def filled(text: str) -> str:
    """Returns the next release, which relies on the backfills of this one."""
    return re.sub(r"@paxos\.backfill.*\n    def (\w+).*\n(?: {8}.*\n)+", r"\1 = paxos.filled()\n", text)


class Service:
    """A cluster, and a caller that orders for 5 euros all the time."""

    def __init__(self, cluster: SimCluster, caller: Any) -> None:
        self.cluster, self.caller, self.placed, self._is_done = cluster, caller, 0, False
        self._task = asyncio.ensure_future(self._call())

    async def _call(self) -> None:
        client = await self.cluster.connect()
        for number in itertools.takewhile(lambda _: not self._is_done, itertools.count()):
            order = await client.execute(self.caller.place(number, "ada", 5), timeout=60)
            assert (getattr(order, "cents", None) or 100 * order.price) == 500
            self.placed += 1
        await client.close()

    async def some_calls(self) -> None:
        goal = self.placed + 3
        while self.placed < goal and not self._task.done():
            await self.cluster.sleep(0.01)

    async def deploy(self, cls: Any) -> None:
        for node in 1, 2, 3:
            await self.some_calls()
            await (await self.cluster.deploy(node, cls)).wait_ready(timeout=60)
        await self.some_calls()

    async def end(self) -> Any:
        """Returns the final state."""
        self._is_done = True
        await self._task
        await self.cluster.node(1).execute(self.caller.place(0, "ada", 5))
        return self.cluster.machine(1)


@pytest.mark.parametrize("callers_first", [False, True])
@pytest.mark.parametrize("text", [RENAMED, REMOVED], ids=["rename", "removal"])
def test_callers_may_come_before_or_after_the_nodes(text: str, callers_first: bool) -> None:
    old, code = release(FIRST)["Shop"], release(text)
    new = code.get("Store") or code["Shop"]

    async def story() -> None:
        service = Service(cluster, new if callers_first else old)
        await service.deploy(new)
        await service.deploy(old)
        rows = (await service.end()).orders.values()
        assert [(each.customer, each.price) for each in rows] == [("ada", 5)] * service.placed

    with SimCluster(old) as cluster:
        cluster.run(story())


def test_a_new_unit_takes_three_releases() -> None:
    fields = '    price: int\n    note: str = ""\n    cents: int | None = None\n'
    old, first = release(FIRST)["Shop"], release(BOTH_UNITS)
    narrower = '    price: int = 0\n    note: str = ""\n    cents: int = field(kw_only=True)\n'
    second = release(filled(BOTH_UNITS), (fields, narrower))
    third = release(
        filled(BOTH_UNITS), (fields, '    cents: int\n    note: str = ""\n'), (" euros, ", " "),
        ("@dataclass", '@paxos.retired("price")\n@dataclass'), ("fill_cents = paxos.filled()", ""),
    )  # fmt: skip

    async def story() -> None:
        service = Service(cluster, old)
        await service.deploy(first["Shop"])
        service.caller = first["Shop"]
        await cluster.sleep(2)
        await service.deploy(second["Shop"])
        service.caller = second["Shop"]
        await service.deploy(third["Shop"])
        await service.deploy(second["Shop"])
        shop = await service.end()
        assert [each.cents for each in shop.orders.values()] == [500] * service.placed
        assert shop.orders[1].price == 5

    with SimCluster(old) as cluster:
        cluster.run(story())


def test_a_new_type_of_key_gets_a_new_table() -> None:
    old, new = release(FIRST)["Shop"], release(BOTH_UNITS + BOTH_KEYS)

    async def story() -> None:
        service = Service(cluster, old)
        await service.deploy(new["Shop"])
        await service.deploy(old)
        await service.deploy(new["Shop"])
        await cluster.sleep(2)
        await service.deploy(release(BOTH_UNITS + filled(BOTH_KEYS))["Shop"])
        shop = await service.end()
        assert dict(shop.orders_by_code) == {f"A-{number}": each for number, each in shop.orders.items()}

    with SimCluster(old) as cluster:
        cluster.run(story())


def test_a_restored_group_asks_for_the_release_that_fills_its_new_table() -> None:
    old, first = release(FIRST)["Shop"], release(BOTH_UNITS + BOTH_KEYS)
    last = release(
        BOTH_UNITS + BOTH_KEYS.partition("    @paxos.backfill")[0].replace("class Shop", '@paxos.retired("orders")\nclass Shop'),
        ("    orders: paxos.Table[int, Order]\n    orders_by", "    orders_by"), ("None = None", "None = 7"),
    )["Shop"]  # fmt: skip

    async def story() -> None:
        await cluster.execute(old.place(1, "ada", 5))
        await cluster.node(1).admin.checkpoint()
        with newest_checkpoint(cluster, 1, "") as source:
            for cls in first["Shop"], last:
                await (await cluster.deploy(1, cls)).wait_ready(timeout=60)
            async with await cluster.connect() as client:
                made = await GroupRestore(partial(call, client), source, "back").run(last)
                assert "not show orders, and no command has filled Order.cents, orders_by_code" in str(made.warning)
                assert "Order.cents = 7 here, but the first default of that name was None" in str(made.warning)
        await (await cluster.deploy(1, first["Shop"])).wait_ready(timeout=60)
        await cluster.sleep(2)
        await (await cluster.deploy(1, last)).wait_ready(timeout=60)
        shop = cluster.machine(1, group="back")
        # The last release was the first to bring this group the field, so its default counts, as backup.md says.
        assert (shop.orders_by_code["A-1"].price, shop.orders_by_code["A-1"].cents) == (5, 7)

    with SimCluster(old, nodes=1) as cluster:
        cluster.run(story())
