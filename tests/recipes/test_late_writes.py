"""The plain writes of a job or of a lock's holder that are still in flight when the next one begins (rules 52 and 97)."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

import pytest

import paxos
from paxos.group.calls.admission_queue import Priority
from paxos.group.tasks.runner import Future
from paxos.node.calls.attempts import NodeWrite
from paxos.node.calls.execute import Sender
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

    @paxos.command(raises=LockLost)
    def add_as_holder(self, token: int, line: str) -> None:
        if self.holder("door") != token:
            raise LockLost(line)
        self.add(line)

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
@pytest.mark.parametrize("patience", [None, 0.2], ids=["in the block", "during the release"])
def test_the_write_of_a_lost_lock_is_not_repeated(write: Write, patience: float | None) -> None:
    async def main() -> None:
        await write(sim.node(1), "warm")
        own, other, _ = sorted(NODES, key=lambda each: sim.node(each) is not sim.leader())
        with pytest.raises(LockLost if patience is None else TimeoutError):  # noqa: PT012
            async with Lock.on(sim.node(own), "door"), asyncio.timeout(patience):
                cut_off(sim, own)
                await write(sim.node(own), "old")
        async with Lock.on(sim.node(other), "door"):
            await write(sim.node(other), "new")
            sim.heal()
            await asyncio.sleep(5)
        assert await sim.node(own).read(Diary.text()) == "warm new"

    with SimCluster(Diary, seed=1, tuning=TUNING) as sim:
        sim.run(main())


def test_a_task_that_outlives_its_block_keeps_the_order_of_its_writes() -> None:
    """The lock was released, so the end of its last lease is no loss."""

    async def work(own: int) -> None:
        await asyncio.sleep(15)
        cut_off(sim, own)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(sim.node(own).execute(Diary.add("old")), 0.2)
        asyncio.get_running_loop().call_later(8, sim.heal)
        await sim.node(own).execute(Diary.add("new"))

    async def main() -> None:
        await sim.node(1).execute(Diary.add("warm"))
        own = next(each for each in NODES if sim.node(each) is sim.leader())
        async with Lock.on(sim.node(own), "door"):
            task = asyncio.create_task(work(own))
        await task
        assert await sim.node(own).read(Diary.text()) == "warm old new"

    with SimCluster(Diary, seed=1, tuning=TUNING) as sim:
        sim.run(main())


def delay_old_writes(seconds: float, monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets each write of "old" need ``seconds`` to reach the log, while all other calls pass."""
    propose = NodeWrite.propose

    def slowly(write: NodeWrite, chunk: list[bytes], calls: Sequence[bytes] = ()) -> Any:
        if not any([b"old" in each for each in calls]):
            return propose(write, chunk, calls)
        answer, proposals = Future[Any](), write.group.proposals
        send = partial(proposals.submit_batch, answer, chunk, 5, write.machine, calls, Priority.BEGUN, bool)
        asyncio.get_running_loop().call_later(seconds, send)
        return answer

    monkeypatch.setattr(NodeWrite, "propose", slowly)
    monkeypatch.setattr(Sender, "attempt_list", lambda *_: False)  # the compiled first attempt would pass by `slowly`


async def strand(caller: Any, seconds: float, monkeypatch: pytest.MonkeyPatch) -> None:
    """Leaves a cancelled write in flight."""
    delay_old_writes(seconds, monkeypatch)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(caller.execute_many([Diary.add("old")]), 0.1)


@pytest.mark.parametrize("seconds", [1, 20], ids=["soon", "after two leases"])
def test_a_lock_passes_on_only_after_the_cancelled_writes_of_its_holder(
    seconds: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with Lock.on(sim.node(1), "door"):
            await strand(sim.node(1), seconds, monkeypatch)
        async with Lock.on(sim.node(2), "door", wait=seconds + 1):
            assert await sim.node(2).read(Diary.text()) == "old"

    with SimCluster(Diary, seed=1, tuning=TUNING) as sim:
        sim.run(main())


@pytest.mark.parametrize("end", ["lost", "released"])
@pytest.mark.parametrize(("checks", "text"), [(True, "first new"), (False, "first new old")], ids=["token", "no token"])
def test_a_command_that_compares_its_token_never_runs_under_the_next_holder(
    checks: bool, text: str, end: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The case without a token shows that the write really comes late."""

    async def main() -> None:
        own, other = (node for node in sim.nodes if node is not sim.leader())
        delay_old_writes(15, monkeypatch)
        with pytest.raises(LockLost) if end == "lost" else contextlib.nullcontext():
            async with Lock.on(own, "door") as token:
                await own.execute(Diary.add_as_holder(token, "first"))
                old = Diary.add_as_holder(token, "old") if checks else Diary.add("old")
                late = asyncio.create_task(own.execute_many([old]))
                await asyncio.sleep(0.1)
                if end == "lost":
                    cut_off(sim, (await own.status()).node_id)
                    await asyncio.Event().wait()
        async with Lock.on(other, "door") as token:
            await other.execute(Diary.add_as_holder(token, "new"))
            sim.heal()
            with pytest.raises(paxos.PartialOutcome) if checks else contextlib.nullcontext():
                await late
            assert await other.read(Diary.text()) == text

    with SimCluster(Diary, seed=1, tuning=TUNING) as sim:
        sim.run(main())


def test_a_failed_job_comes_back_only_after_the_cancelled_writes_of_its_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        await Queue.on(sim.node(1), "work").put(1)
        with contextlib.suppress(KeyError):
            async with Queue.on(sim.node(1), "work").job():
                await strand(sim.node(1), 5, monkeypatch)
                raise KeyError
        async with Queue.on(sim.node(2), "work").job():
            assert await sim.node(2).read(Diary.text()) == "old"

    with SimCluster(Diary, seed=1, tuning=TUNING) as sim:
        sim.run(main())
