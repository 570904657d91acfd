"""A small typed state gets a checkpoint when its node closes, so the next start replays no value."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import paxos
from failing import Failing
from hosts import host_of, set_host
from marks import proofs
from nodes import DEADLINE, book
from paxos.node.checkpoints import last_checkpoints
from paxos.offline.replay import StoredGroup
from paxos.offline.stopped_node import StoppedNode


class Till(paxos.Replicated):
    total: int = 0
    due: float | None = None

    def __init__(self, outside: Callable[[int], int] = int) -> None:
        set_host(self, outside)

    @paxos.command
    def add(self, amount: int) -> None:
        self.total += host_of(self)(amount)

    @paxos.command
    def tick(self) -> None:
        self.due = self.paxos.steady + 0.003

    @paxos.query
    def get(self) -> int:
        return self.total

    def wake_at(self) -> float | None:
        return self.due

    def wake(self) -> None:
        self.tick()


class ThreadTill(Till):
    own_thread = True


def play(story: Callable[[Failing], Awaitable[None]], code: Any = Till, nodes: int = 1, **options: Any) -> None:
    with Failing(code, nodes=nodes, first=nodes, **options) as c:
        c.run(story(c))


def side(c: Failing, node: int = 1, name: str = "") -> Any:
    groups = c.cluster.replicas[node - 1].groups
    return groups.get(name) if name else groups.first


async def reopen(c: Failing, node: int = 1) -> list[int]:
    """Closes a node and starts it. Returns its checkpoints, oldest first."""
    await c.node(node).close()
    await c.start(node)
    return sorted(each.instance for each in side(c, node).checkpoints.store.list())


@pytest.mark.parametrize("seed", [0, *proofs(*range(1, 10))])
@pytest.mark.parametrize(("name", "code"), [("", Till), ("a", Till), ("a", ThreadTill)])
@pytest.mark.parametrize("nodes", [1, 3])
def test_the_newest_checkpoint_has_the_calls_that_were_under_way(nodes: int, name: str, code: Any, seed: int) -> None:
    async def write(group: Any, pause: float) -> None:
        await asyncio.sleep(pause)
        with contextlib.suppress(paxos.NodeClosed):  # no outcome is unknown
            while True:
                await group.execute(code.add(1))
                done.append(1)

    async def story(c: Failing) -> None:
        ids = range(1, nodes + 1)
        await c.node(1).create_group("a", kind="shop")
        await c.at(1, name).execute(code.add(0))
        await c.sleep(1)
        writers = asyncio.gather(*[write(c.at(id_, name), n / 3000) for id_ in ids for n in range(4)])
        await c.sleep(0.05)
        await asyncio.gather(writers, *[node.close() for node in c.nodes])
        for id_ in ids:
            await c.start(id_)
        assert [await c.at(id_, name).read(code.get(), timeout=20) for id_ in ids] == [len(done)] * nodes
        groups = [side(c, id_, name) for id_ in ids]
        history = c.cluster.histories[groups[0].id, 0]
        assert not any(values for values, _ in history[max(each.checkpoints.newest for each in groups) :])

    done: list[int] = []
    play(story, code, nodes, seed=seed)


def test_the_log_of_a_busy_node_with_threads_ends_at_its_checkpoint(tmp_path: Path) -> None:
    def write() -> None:
        with contextlib.suppress(paxos.NodeClosed):
            while True:
                node.execute(Till.add(1), timeout=DEADLINE)
                busy.release()

    busy = threading.Semaphore(0)
    with (
        ThreadPoolExecutor() as pool,
        paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), state_machine=Till) as node,
    ):
        node.execute(Till.tick(), timeout=DEADLINE)
        writers = [pool.submit(write) for _ in range(4)]
        assert all(busy.acquire(timeout=DEADLINE) for _ in range(50))
    assert not any(each.exception() for each in writers)
    with StoppedNode(tmp_path) as stopped:
        stored = StoredGroup(stopped)
        assert (stored.first, [each.instance for each in stored.checkpoints]) == (0, [stored.end])


@pytest.mark.parametrize("regular", [0, 2])
def test_restarts_push_out_neither_checkpoints_nor_the_log(regular: int) -> None:
    async def story(c: Failing) -> None:
        async def checkpoint() -> int:
            await c.node(1).execute(Till.add(1))
            return await c.node(1).admin.checkpoint()

        made = [await checkpoint() for _ in range(regular)]
        for turn in range(6):
            await c.node(1).execute(Till.add(1))
            await c.sleep(turn)
            there = await reopen(c)
        assert there[:-2] == made
        await c.sleep(1)
        assert (await c.node(1).status()).first_instance == max(made, default=0)
        made += [await checkpoint()]
        assert set(made[-2:]) <= set(await reopen(c))
        made += [await checkpoint()]
        assert await reopen(c) == made[-2:]

    play(story, nodes=3)


def test_a_checkpoint_at_which_the_log_begins_stays() -> None:
    async def story(c: Failing) -> None:
        await c.node(1).execute(Till.add(1))
        (base,) = await reopen(c)
        side(c).engine.trim_log_below(base)
        for _ in range(4):
            await c.node(1).execute(Till.add(1))
            there = await reopen(c)
        assert there[:-2] == [base]

    play(story)


def test_a_state_that_differs_is_compared_after_its_restart() -> None:
    def doubling() -> Till:
        return Till(lambda amount: 2 * amount)

    async def story(c: Failing) -> None:
        await c.install(3, doubling)
        await c.node(3).execute(Till.add(1))
        await asyncio.gather(*[node.close() for node in c.nodes])
        assert not c.alarms
        for node in (1, 2, 3):
            await c.install(node, Till)
        await c.sleep(8)
        assert [(alarm.node_id, alarm.kind) for alarm in c.alarms] == [(3, "diverged")]

    play(story, nodes=3)


@pytest.mark.parametrize("why", ["more than", "No space", "has failed", "not checked"])
def test_the_close_says_why_it_makes_no_checkpoint(
    why: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def story(c: Failing) -> None:
        await c.node(1).execute(Till.add(1))
        if why == "more than":
            monkeypatch.setattr(last_checkpoints, "SMALL_STATE_BYTES", 10)
        elif why == "No space":
            c.cluster.world.disk(0, full=True)
        elif why == "has failed":
            side(c).state.fail(paxos.StateMachineFailed("a bug"), "a bug")
        else:
            monkeypatch.setattr(type(side(c).applier), "unproven", lambda self: True)
        with caplog.at_level(logging.INFO, "paxos"):
            await asyncio.wait_for(c.node(1).close(), last_checkpoints.SETTLE_SECONDS + 1)
        monkeypatch.undo()
        c.cluster.world.disk(0, full=False)
        await c.start(1)
        assert (await c.node(1).read(Till.get()), side(c).checkpoints.newest) == (1, 0)

    play(story)
    assert [why in line for line in caplog.messages if "without a new checkpoint" in line] == [True]


def test_a_snapshot_that_hangs_does_not_hold_up_the_close(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    closed = threading.Event()
    monkeypatch.setattr(last_checkpoints, "WRITE_SECONDS", 0.05)
    with paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), state_machine=Till) as node:
        node.execute(Till.add(1), timeout=DEADLINE)
        monkeypatch.setattr(Till, "snapshot", lambda self, writer: closed.wait())
    closed.set()
    for thread in [each for each in threading.enumerate() if each.name == "paxos-close"]:
        thread.join(DEADLINE)
    assert "the time for the checkpoints has ended" in caplog.text
    assert not list(tmp_path.glob("checkpoints/*.manifest"))


class Notes(paxos.Replicated):
    rows: paxos.Table[int, bytes]

    @paxos.command
    def add(self, size: int) -> None:
        self.rows[len(self.rows)] = bytes(size)


@pytest.mark.parametrize("name", ["", "a"])
def test_only_the_time_limits_the_rows_of_tables(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(c: Failing) -> None:
        await c.node(1).create_group("a", kind="shop")
        for size in small, 1:  # the second close finds a large checkpoint
            await c.at(1, name).execute(Notes.add(size))
            before = side(c, 1, name).checkpoints.newest
            await reopen(c)
            await c.sleep(1)
            assert side(c, 1, name).checkpoints.newest > before

    monkeypatch.setattr(last_checkpoints, "SMALL_STATE_BYTES", small := 20_000)
    play(story, Notes)
