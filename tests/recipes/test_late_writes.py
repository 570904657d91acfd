"""The plain writes of a job or of a lock's holder that are still in flight when the next one begins (rules 52 and 97)."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import paxos
from paxos.recipes import Lock, LockLost, Queue, run_on_leader
from paxos.testing import SimCluster

pytestmark = pytest.mark.slow

NODES = 1, 2, 3
TUNING = paxos.Tuning(batch_bytes=1 << 16)


class Diary(Lock, Queue[int]):
    lines: paxos.Table[int, str]

    @paxos.command
    def add(self, line: str) -> None:
        self.lines[len(self.lines)] = line

    @paxos.query
    def text(self) -> str:
        return " ".join(self.lines.values())


async def in_task_group(group: Any, line: str) -> None:
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(group.execute(Diary.add(line)))


type Write = Callable[[Any, str], Awaitable[object]]
WRITES: dict[str, Write] = {
    "execute": lambda group, line: group.execute(Diary.add(line)),
    "key": lambda group, line: group.execute(Diary.add(line), key=line),
    "many": lambda group, line: group.execute_many([Diary.add(line)]),
    "task group": in_task_group,
}
writes = pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)


def cut_off(sim: SimCluster, number: int) -> None:
    sim.partition([number], [each for each in NODES if each != number])


@writes
@pytest.mark.parametrize("name", ["", "named"])
def test_the_write_of_a_stopped_job_is_not_repeated(name: str, write: Write) -> None:
    runs = []

    def group_at(number: int) -> paxos.Group:
        return sim.node(number).group(name) if name else sim.node(number)

    def start(number: int) -> asyncio.Task[None]:
        async def job(token: int) -> None:
            runs.append(number)
            if len(runs) == 1:
                await write(group_at(number), "warm")
                cut_off(sim, number)
                await write(group_at(number), "old")
            elif len(runs) == 2:
                await write(group_at(number), "new")
                sim.heal()
            await asyncio.Event().wait()

        return asyncio.create_task(run_on_leader(group_at(number), job))

    async def main() -> None:
        await sim.node(1).create_group("named", kind="diary")
        tasks = [start(number) for number in NODES]
        await asyncio.sleep(15)
        assert await group_at(1).read(Diary.text()) == "warm new"
        assert all([task.cancel() for task in tasks])
        await asyncio.wait(tasks)

    with SimCluster(Diary, kinds={"diary": Diary}, seed=1, tuning=TUNING) as sim:
        sim.run(main())


@writes
def test_the_write_of_a_lost_lock_is_not_repeated(write: Write) -> None:
    async def main() -> None:
        await write(sim.node(1), "warm")
        own, other, _ = sorted(NODES, key=lambda each: sim.node(each) is not sim.leader())
        with pytest.raises(LockLost):  # noqa: PT012
            async with Lock.on(sim.node(own), "door"):
                cut_off(sim, own)
                await write(sim.node(own), "old")
        async with Lock.on(sim.node(other), "door"):
            await write(sim.node(other), "new")
            sim.heal()
            await asyncio.sleep(5)
        assert await sim.node(own).read(Diary.text()) == "warm new"

    with SimCluster(Diary, seed=1, tuning=TUNING) as sim:
        sim.run(main())
