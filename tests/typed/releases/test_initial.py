"""The arguments of ``__init__`` change no acknowledged effect (rule 89)."""

from functools import partial
from typing import Any

import pytest

import paxos
from paxos.testing import SimCluster

pytestmark = pytest.mark.slow

both_kinds = pytest.mark.parametrize("kind", ["", "store"])
SECRET = 987654


class Orders(paxos.Replicated):
    fee: int = 0
    total: int = 0

    @paxos.command
    def order(self, price: int) -> None:
        self.total += price + self.fee + getattr(self, "tax", 0)

    @paxos.query
    def owed(self) -> int:
        return self.total


class Store(Orders):
    def __init__(self, fee: int = 0, label: str = "") -> None:
        self.fee = fee


class Taxed(Orders):
    tax: int = 10

    def __init__(self, fee: int = 0, tax: int = 0) -> None:
        self.fee, self.tax = fee, tax


class Stores(SimCluster):
    """The store is the first group, or the group "a" of a kind. Each node has one of the ``codes``."""

    def __init__(self, kind: str, *codes: Any) -> None:
        self.kind, self.codes = kind, codes
        first, kinds = (None, {kind: codes[0]}) if kind else (codes[0], None)
        super().__init__(first, kinds=kinds, nodes=len(codes))

    def _below(self, nodes: int, options: Any) -> Any:
        for node, code in enumerate(self.codes, 1):
            if self.kind:
                self._kinds[node] = {self.kind: code}
            else:
                self._factories[node] = code
        return super()._below(nodes, options)

    async def begin(self) -> None:
        if self.kind:
            await self.node(1).create_group("a", kind=self.kind, timeout=30)

    def at(self, node: int) -> Any:
        return self.node(node).group("a") if self.kind else self.node(node)

    async def restart(self, node: int, code: Any) -> None:
        await (self.deploy(node, kinds={self.kind: code}) if self.kind else self.deploy(node, code))

    async def owed(self, node: int) -> Any:
        return await self.at(node).read(Orders.owed(), timeout=30)


@both_kinds
@pytest.mark.parametrize("nodes", [1, 3])
def test_other_arguments_change_nothing_after_a_kill(kind: str, nodes: int) -> None:
    async def story() -> None:
        await sim.begin()
        await sim.at(1).propose(Orders.order(100), timeout=30)
        for node in ids:
            await sim.crash(node, power=True)
        for node in ids:
            await sim.restart(node, partial(Store, fee=SECRET))
        assert await sim.owed(1) == 100

    ids = range(1, nodes + 1)
    with Stores(kind, *[Store] * nodes) as sim:
        sim.run(story())


@both_kinds
def test_all_nodes_begin_with_the_arguments_of_one_leader(kind: str) -> None:
    async def story() -> None:
        await sim.begin()
        await sim.at(3).execute(Orders.order(100), timeout=30)
        assert {await sim.owed(node) for node in (1, 2, 3)} in ({101}, {102}, {103})

    with Stores(kind, *[partial(Store, fee) for fee in (1, 2, 3)]) as sim:
        sim.run(story())


def test_other_arguments_reach_only_new_groups() -> None:
    async def story() -> None:
        await sim.begin()
        await sim.at(1).execute(Orders.order(100))
        await sim.node(1).close()
        await sim.restart(1, partial(Store, 5))
        for name, total in {"a": 204, "new": 105}.items():
            group = await sim.node(1).create_group(name, kind="store")
            await group.execute(Orders.order(100))
            assert await group.read(Orders.owed()) == total

    with Stores("store", partial(Store, 2)) as sim:
        sim.run(story())


@both_kinds
def test_a_release_takes_nothing_from_the_arguments(kind: str) -> None:
    async def story() -> None:
        await sim.begin()
        await sim.at(1).execute(Orders.order(100))
        await sim.restart(1, partial(Taxed, SECRET, 10))
        assert await sim.owed(1) == 102
        await sim.at(1).admin.checkpoint()
        await sim.at(1).execute(Orders.order(100))
        await sim.restart(1, partial(Taxed, 5, SECRET))
        assert await sim.owed(1) == 214

    with Stores(kind, partial(Store, 2)) as sim:
        sim.run(story())


class Stocked(Orders):
    stock: paxos.Table[int, bytes]

    def __init__(self, size: int) -> None:
        self.stock[0] = bytes(size)


@both_kinds
def test_other_arguments_help_a_first_state_that_was_too_large(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def story() -> None:
        await sim.begin()
        with pytest.raises(paxos.NotAvailable):
            await sim.at(1).execute(Orders.order(1), timeout=1)
        await sim.restart(1, partial(Stocked, 1))
        await sim.at(1).execute(Orders.order(100))
        assert await sim.owed(1) == 100

    monkeypatch.setattr("paxos.typed.tentative.MOST_WRITE_SET_BYTES", 10_000)
    with Stores(kind, partial(Stocked, 20_000)) as sim:
        sim.run(story())
