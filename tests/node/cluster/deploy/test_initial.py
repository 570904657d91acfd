"""The arguments of ``__init__`` change no acknowledged effect (rule 38)."""

from __future__ import annotations

import contextlib
import os
import queue
import shutil
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import paxos
from nodes import DEADLINE, book
from paxos.group.checkpoints import maker
from paxos.group.system.deploy.initial import initial_checksums, other_initial
from paxos.machine.deploy.schema import schema_of
from paxos.machine.replicated import state_in
from paxos.node.cluster.deploy import deployment
from paxos.offline.deploy.accept_code import accept_code
from paxos.offline.rehearsal import rehearse
from paxos.offline.replay import StoredGroup
from paxos.offline.stopped_node import StoppedNode
from paxos.testing import SimCluster
from releases import follows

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


class ThreadStore(Store):
    own_thread = True


@follows(Store)
class Taxed(Orders):
    tax: int = 10

    def __init__(self, fee: int = 0, tax: int = 0) -> None:
        self.fee, self.tax = fee, tax


class Edited(Orders):
    def __init__(self, fee: int) -> None:
        self.fee = fee + 1


class Stores(SimCluster):
    """The store is the first group, or the group "a" of a kind. Each node has one of the ``codes``."""

    def __init__(self, kind: str, *codes: Any) -> None:
        self.kind, self.codes = kind, codes
        first, kinds = (None, {kind: codes[0]}) if kind else (codes[0], None)
        super().__init__(first, kinds=kinds, nodes=len(codes), check_results=False)
        self.cluster.may_raise += (paxos.SchemaDiffers,)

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

    async def refuses(self, node: int, name: str) -> None:
        with pytest.raises(paxos.PaxosError, match=f"values of self.{name} from the arguments") as caught:
            await self.owed(node)
        assert str(SECRET) not in str(caught.value)


@both_kinds
@pytest.mark.parametrize(("code", "nodes"), [(Store, 1), (ThreadStore, 3)])
def test_other_arguments_are_refused_after_a_kill(kind: str, code: Any, nodes: int) -> None:
    async def story() -> None:
        await sim.begin()
        await sim.at(1).propose(Orders.order(100), timeout=30)
        for node in ids:
            await sim.crash(node, power=True)
        for node in ids:
            await sim.restart(node, partial(code, fee=SECRET))
        for node in ids:
            await sim.refuses(node, "fee")
        for node in ids:
            await sim.restart(node, code)
        assert await sim.owed(1) == 100

    ids = range(1, nodes + 1)
    with Stores(kind, *[code] * nodes) as sim:
        sim.run(story())


@both_kinds
@pytest.mark.parametrize("odd", [1, 2, 3])
def test_the_majority_decides_and_a_checkpoint_helps_the_other_node(kind: str, odd: int) -> None:
    async def story() -> None:
        await sim.begin()
        await sim.at(odd % 3 + 1).execute(Orders.order(100), timeout=30)
        await sim.refuses(odd, "fee")
        await sim.at(odd % 3 + 1).admin.checkpoint()
        await sim.sleep(30)
        assert await sim.owed(odd) == 102

    with Stores(kind, *[partial(Store, SECRET if node == odd else 2, f"node {node}") for node in (1, 2, 3)]) as sim:
        sim.run(story())


@both_kinds
def test_without_a_majority_nothing_is_acknowledged_until_the_arguments_agree(kind: str) -> None:
    async def story() -> None:
        await sim.begin()
        with pytest.raises(paxos.PaxosError):
            await sim.at(1).execute(Orders.order(100), key="k")
        for node in (1, 2, 3):
            await sim.refuses(node, "fee")
        for node in (1, 2, 3):
            await sim.restart(node, partial(Store, 7))
            await sim.sleep(5)
        await sim.at(3).execute(Orders.order(100), key="k", timeout=30)
        assert await sim.owed(2) == 107

    with Stores(kind, *[partial(Store, fee) for fee in (1, 2, 3)]) as sim:
        sim.run(story())


def test_after_a_checkpoint_other_arguments_reach_only_new_groups() -> None:
    async def story() -> None:
        await sim.begin()
        await sim.node(1).create_group("unused", kind="store")
        await sim.at(1).execute(Orders.order(100))
        await sim.node(1).close()
        await sim.restart(1, partial(Store, 5))
        for name, total in {"a": 204, "unused": 105, "new": 105}.items():
            group = await sim.node(1).create_group(name, kind="store")
            await group.execute(Orders.order(100))
            assert await group.read(Orders.owed()) == total

    with Stores("store", partial(Store, 2)) as sim:
        sim.run(story())


@both_kinds
def test_an_upgrade_takes_nothing_from_the_arguments(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def story() -> None:
        await sim.begin()
        await sim.at(1).execute(Orders.order(100))
        await sim.restart(1, partial(Taxed, SECRET, 10))
        await sim.refuses(1, "fee")  # the frozen copy gets the arguments, too
        await sim.restart(1, partial(Taxed, 2, 77))
        assert await sim.owed(1) == 102
        await sim.at(1).admin.checkpoint()
        await sim.node(1).admin.upgrade()
        await sim.at(1).execute(Orders.order(100))
        await sim.restart(1, partial(Taxed, 5, SECRET))
        assert await sim.owed(1) == 214

    monkeypatch.setattr(deployment, "CHECKPOINTS_PER_SECOND", 0)
    with Stores(kind, partial(Store, 2)) as sim:
        sim.run(story())


@contextlib.contextmanager
def opened(path: Path, code: Any, kind: str, **options: Any) -> Iterator[Any]:
    options |= {"kinds": {kind: code}} if kind else {"state_machine": code}
    with paxos.SyncNode.open(path, node_id=1, cluster=book(1), **options) as node:
        yield node.create_group("a", kind=kind, timeout=DEADLINE) if kind else node


@pytest.fixture
def killed(tmp_path: Path, kind: str) -> Path:
    with opened(tmp_path / "node", partial(Store, 2), kind) as store:
        store.execute(Orders.order(100), timeout=DEADLINE)
        return shutil.copytree(tmp_path / "node", tmp_path / "killed")


@both_kinds
def test_a_tool_refuses_other_arguments(tmp_path: Path, kind: str) -> None:
    with opened(tmp_path, partial(Store, 2), kind, check_results=False) as store:
        store.execute(Orders.order(100), timeout=DEADLINE)
    with StoppedNode(tmp_path) as node:
        source = StoredGroup(node, kind and "a")
        assert "self.fee" in str(rehearse(source, partial(Store, 5)).problem)
        assert not rehearse(source, partial(Taxed, 2, 10)).problem


@both_kinds
def test_accepted_code_may_begin_with_another_state(killed: Path, kind: str) -> None:
    accept_code(killed)
    with opened(killed, partial(Edited, 2), kind) as store:
        assert store.read(Orders.owed(), timeout=DEADLINE) == 103


@both_kinds
def test_a_higher_revision_accepts_other_arguments(killed: Path, kind: str) -> None:
    with opened(killed, partial(Store, 5), kind, results_revision=1) as store:
        assert store.read(Orders.owed(), timeout=DEADLINE) == 105


def store_of_this_process() -> Store:
    return Store(os.getpid())


@pytest.mark.proof
def test_a_mirror_refuses_other_arguments(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(maker, "SMALL_IN_MEMORY_BYTES", 0)
    alarms: queue.Queue[paxos.Alarm] = queue.Queue()
    with opened(tmp_path, store_of_this_process, "", on_alarm=alarms.put, check_results=False) as store:
        store.execute(Orders.order(100), timeout=DEADLINE)
        store.admin.checkpoint()
        assert "self.fee" in alarms.get(timeout=DEADLINE).text


def test_a_renamed_attribute_is_compared() -> None:
    @paxos.stored_as(fee="charge")
    class Renamed(Store):
        fee: int = 0

    one, other = (tuple(initial_checksums(0, each, schema_of(state_in(each)))) for each in (Renamed(1), Renamed(2)))
    assert "values of self.fee from" in other_initial(one, other)
