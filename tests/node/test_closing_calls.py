"""A node that closes lets its calls end."""

import asyncio
import contextlib
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import paxos
from failing import Failing
from marks import long_cases
from nodes import DEADLINE, book

pytestmark = pytest.mark.slow


class Till(paxos.Replicated):
    total: int = 0
    due: float | None = None

    @paxos.command
    def add(self, amount: int) -> None:
        self.total += amount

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


def play(story: Callable[[Failing], Awaitable[None]], code: Any = Till, nodes: int = 1, **options: Any) -> None:
    with Failing(code, nodes=nodes, first=nodes, **options) as c:
        c.run(story(c))


@pytest.mark.parametrize("seed", [0, *long_cases(*range(1, 10))])
@pytest.mark.parametrize(("name", "code"), [("", Till), ("a", Till)])
@pytest.mark.parametrize("nodes", [1, 3])
def test_the_calls_that_were_in_flight_get_their_outcomes(nodes: int, name: str, code: Any, seed: int) -> None:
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

    done: list[int] = []
    play(story, code, nodes, seed=seed)


def test_a_busy_node_with_threads_leaves_no_outcome_unknown(tmp_path: Path) -> None:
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
