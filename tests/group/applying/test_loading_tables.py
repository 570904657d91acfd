"""Large tables are verified and loaded on another thread. The calls of their group wait meanwhile, and other groups go on."""

import asyncio
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import paxos
from nodes import DEADLINE, Cluster, flip, run, until
from paxos.group.checkpoints.checkpoint_store import CheckpointStore
from paxos.testing import SimCluster
from paxos.typed.tables.stored import read_state

pytestmark = pytest.mark.slow


class Shop(paxos.Replicated):
    rows: paxos.Table[int, bytes]

    @paxos.command
    def add(self, row: bytes = b"x") -> int:
        self.rows[len(self.rows)] = row
        return len(self.rows)

    @paxos.query
    def count(self) -> int:
        return len(self.rows)


class Gate:
    """Holds up the loading of tables on a worker thread. ``on_loop`` counts how often the event loop has read a checkpoint."""

    def __init__(self) -> None:
        self.reached, self.open, self.on_loop = threading.Event(), threading.Event(), 0

    def read_state(self, more: Any) -> Any:
        self.on_loop += threading.current_thread() is threading.main_thread()
        if threading.current_thread().name == "paxos-state-machine":
            self.reached.set()
            assert self.open.wait(DEADLINE)
        return read_state(more)


@pytest.fixture
def gate(monkeypatch: pytest.MonkeyPatch) -> Iterator[Gate]:
    def verify(store: CheckpointStore, manifest: Any, progress: Any = None, without: Any = ()) -> None:
        made.on_loop += threading.current_thread() is threading.main_thread() and 0 not in without
        real(store, manifest, progress, without)

    made, real = Gate(), CheckpointStore.verify_data
    monkeypatch.setattr("paxos.group.applying.own_thread.SMALL_TABLES_BYTES", 0)
    monkeypatch.setattr("paxos.group.checkpoints.retention.READ_AT_ONCE_BYTES", 0)
    monkeypatch.setattr("paxos.typed.tables.applied_state.read_state", made.read_state)
    monkeypatch.setattr(CheckpointStore, "verify_data", verify)
    yield made
    made.open.set()


async def stop_with_a_row(c: Cluster) -> None:
    await c.nodes[1].create_group("a", kind="shop")
    await c.nodes[1].group("a").execute(Shop.add(), timeout=DEADLINE)
    await c.nodes[1].group("a").admin.checkpoint()
    await c.nodes[1].execute(Shop.add(), timeout=DEADLINE)
    await c.nodes[1].admin.checkpoint()
    await c.stop()


ALONE: dict[str, Any] = {"machine": Shop, "count": 1, "kinds": {"shop": Shop}, "mirror": False}


def test_calls_wait_for_the_tables_and_other_groups_go_on(tmp_path: Path, gate: Gate) -> None:
    async def story(c: Cluster) -> None:
        await stop_with_a_row(c)
        gate.on_loop = 0
        await c.start()
        await until(gate.reached.is_set, "the load begins")
        shop = c.nodes[1].group("a")
        cancelled, stale, read = (
            shop.read(Shop.count(), consistency=each, timeout=DEADLINE) for each in ("stale", "stale", "linearizable")
        )
        write = asyncio.create_task(shop.execute(Shop.add(), timeout=DEADLINE))
        cancelled.cancel()
        assert await c.nodes[1].execute(Shop.add(), timeout=DEADLINE) == 2
        with pytest.raises(paxos.NotAvailable):
            await shop.read(Shop.count(), timeout=0.01)
        assert not any(call.done() for call in (stale, read, write))
        gate.open.set()
        assert {await stale, await read} <= {1, 2}
        assert (await write, gate.on_loop) == (2, 0)

    run(tmp_path, story, **ALONE)


def test_a_close_during_the_load_ends_the_calls_and_loses_nothing(
    tmp_path: Path, gate: Gate, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story(c: Cluster) -> None:
        await stop_with_a_row(c)
        await c.start()
        await until(gate.reached.is_set, "the load begins")
        monkeypatch.setattr("paxos.node.closing.SETTLE_SECONDS", 0)
        read = c.nodes[1].group("a").read(Shop.count(), timeout=DEADLINE)
        reading = c.nodes[1]._runtime.groups.get("a").checkpoints.store.reading
        closing = asyncio.create_task(c.stop())
        await until(lambda: reading.ended, "the close breaks off the load")
        gate.open.set()
        await closing
        with pytest.raises(paxos.NodeClosed):
            await read
        await c.start()
        assert await c.nodes[1].group("a").read(Shop.count(), timeout=DEADLINE) == 1

    run(tmp_path, story, **ALONE)


def test_no_row_is_loaded_from_a_checkpoint_whose_corruption_is_found_late(tmp_path: Path, gate: Gate) -> None:
    async def story(c: Cluster) -> None:
        await stop_with_a_row(c)
        gate.open.set()
        for file in tmp_path.rglob("g*-0.data"):
            flip(file, file.stat().st_size - 1)
        await c.start()
        with pytest.raises(paxos.NotAvailable, match="restore a backup"):
            await c.nodes[1].group("a").read(Shop.count(), consistency="stale", timeout=DEADLINE)
        assert not gate.reached.is_set()

    run(tmp_path, story, **ALONE)


@pytest.mark.long
def test_a_fetched_checkpoint_replaces_the_tables_on_another_thread(tmp_path: Path, gate: Gate) -> None:
    async def story(c: Cluster) -> None:
        away, leader = await c.other_than_leader(), c.nodes[await c.wait_leader()]
        count = await c.nodes[away].execute(Shop.add(), timeout=DEADLINE)
        await c.stop(away)
        missed = (await leader.status()).chosen
        while any([(await node.status()).first_instance <= missed for node in c.nodes.values()]):
            count = await leader.execute(Shop.add(bytes(30_000)), timeout=DEADLINE)
        await c.start(away)
        await until(gate.reached.is_set, "the load begins")
        stale = c.nodes[away].read(Shop.count(), consistency="stale", timeout=DEADLINE)
        await leader.execute(Shop.add(), timeout=DEADLINE)
        assert not stale.done()
        gate.open.set()
        assert await stale > 1
        assert await c.nodes[away].read(Shop.count(), timeout=DEADLINE) == count + 1

    run(tmp_path, story, machine=Shop, mirror=False)


def test_a_simulation_with_large_tables_is_deterministic(gate: Gate) -> None:
    async def main(cluster: SimCluster) -> int:
        await cluster.node(1).create_group("a", kind="shop")
        await cluster.node(2).group("a").execute(Shop.add())
        await cluster.node(2).group("a").admin.checkpoint()
        await cluster.crash(2)
        node = await cluster.start(2)
        assert await node.group("a").execute(Shop.add()) == 2
        await cluster.settle()
        return cluster.hash

    def simulated() -> int:
        with SimCluster(Shop, kinds={"shop": Shop}, seed=1) as cluster:
            return cluster.run(main(cluster))

    assert simulated() == simulated()
