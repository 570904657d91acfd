"""A switch of threads between any two lines of Python code harms no call of a node.

Each run opens a node, calls it on many threads or tasks, and closes it. In each run, all threads pause before another
line.
"""

import asyncio
import itertools
import shutil
import threading
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import CodeType
from typing import Any

import pytest

import paxos
from delays import Delay, lines_of
from nodes import DEADLINE, Journal, book

PACKAGE = Path(paxos.__file__).parent
SOON = 5.0  # after close() has returned, all other calls must end within this many seconds
#: The functions whose calls could most easily miss the end of a node.
MISSING = {"SyncNode._each", "Tasks.start"}
MODULES = [
    [
        "api/sync.py",
        "api/waiting.py",
        "node/calls/local_group.py",
        "alarm.py",
        "group/tasks/background.py",
        "group/tasks/completion.py",
        "group/members/leadership.py",
    ],
    ["group/group_runtime.py", "group/system/machines.py", "group/tasks/subscriptions.py", "node/calls/attempts.py"],
    [
        "group/life_cycle/group_state.py",
        "group/applying/applier.py",
        "group/life_cycle/failure_handler.py",
        "group/calls/proposals.py",
        "node/node_runtime.py",
        "group/tasks/runner.py",
    ],
    ["group/calls/reads.py", "group/members/membership_changes.py", "group/checks/skip_vote.py"],
    [
        "group/checkpoints/checkpoint_manager.py",
        "group/applying/group_recovery.py",
        "group/applying/fetcher.py",
        "group/checkpoints/maker.py",
        "group/checkpoints/checkpoint_store.py",
        "group/checkpoints/snapshot.py",
    ],
]
OPTIONS: dict[str, Any] = {
    "node_id": 1,
    "mirror": False,
    "max_wait": 0,  # on a busy machine, a paused thread would make the node refuse writes
    "tuning": paxos.Tuning(batch_values=2, heartbeat=0.01, segment_bytes=5 << 18),
    "election_timeout": 0.05,
    "max_value": 1 << 20,
}


class Words(Journal):
    def read(self, query: bytes) -> bool:
        return query in self.values

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        writer.write(b" ".join(self.values))

    def restore(self, reader: paxos.SnapshotReader) -> None:
        """No run restores a checkpoint."""


class Callers:
    """Threads that call a node until it is closed."""

    def __init__(self, node: paxos.SyncNode, address: str) -> None:
        self.node = node
        self.address = address
        self.closing = False
        self.places: dict[bytes, int] = {}  # the result of each value that was certainly applied
        self.problems: list[str] = []
        self.threads: list[threading.Thread] = []
        self._ended: list[threading.Event] = []  # for each kind of call that ends: whether one has ended
        self._numbers = itertools.count()

    def start(self, *more: Callable[[int], object]) -> None:
        """Starts a thread for each kind of call."""
        node = self.node
        calls: list[Callable[[int], object]] = [
            self.propose, self.propose_many, self.use_key,
            lambda _: node.admin.checkpoint(),
            lambda _: node.wait_ready(DEADLINE),
            lambda number: node.admin.set_lease(0.01 * (1 + number % 2), DEADLINE),
            lambda _: node.admin.move(1, self.address, timeout=DEADLINE),
        ]  # fmt: skip
        self._ended = [threading.Event() for _ in calls]
        calls += [lambda _: list(node.leaders()), lambda _: list(node.admin.memberships()), *more]
        begun = [
            threading.Thread(target=self._repeat, args=(call, ended), daemon=True)
            for call, ended in itertools.zip_longest(calls, self._ended, fillvalue=threading.Event())
        ]
        self.threads += begun
        for thread in begun:
            thread.start()

    def _repeat(self, call: Callable[[int], object], ended: threading.Event) -> None:
        while True:
            try:
                call(next(self._numbers))
                ended.set()
                self.node.read(b"", consistency="stale", timeout=DEADLINE)  # ends this thread after the end of the node
            except paxos.NodeClosed:
                return
            except BaseException as error:
                if not self.closing or not isinstance(error, paxos.PaxosError):
                    self.problems.append(repr(error))
                    return

    def served(self) -> bool:
        """Waits until each kind of call has ended once. Returns False if one of them takes too long."""
        return all(ended.wait(DEADLINE) for ended in self._ended)

    def propose(self, number: int) -> None:
        value = b"one-%d" % number
        self.places[value] = self.node.propose(value, timeout=DEADLINE)
        if not self.node.read(value, timeout=DEADLINE):
            self.problems.append(f"a read does not show {value!r}, which was applied")

    def propose_many(self, number: int) -> None:
        values = [b"many-%d-%d" % (number, i) for i in range(5)]
        self.places.update(zip(values, self.node.propose_many(values, timeout=DEADLINE), strict=True))

    def use_key(self, number: int) -> None:
        self.node.execute(b"key-%d" % number, key=str(number), timeout=DEADLINE)
        self.node.abandon(str(number), timeout=DEADLINE)


def play(path: Path, delay: Delay) -> list[str]:
    """Opens a node, uses it on many threads, and closes it on two. Returns what went wrong."""
    machines: list[Words] = []
    alarms: list[paxos.Alarm] = []

    def make() -> Words:
        machines.append(Words())
        return machines[-1]

    delay.begin(0.005)
    cluster = book(1)
    node = paxos.SyncNode.open(path, cluster=cluster, state_machine=make, on_alarm=alarms.append, **OPTIONS)
    callers = Callers(node, cluster[1])

    def close() -> None:
        node.close()
        if left := [thread.name for thread in threading.enumerate() if thread.name.startswith("paxos-")]:
            callers.problems.append(f"close() returned before the end of {left}")
        delay.end()

    try:
        node.wait_ready(DEADLINE)
        delay.begin(0.05)  # long enough for the engine to choose a value meanwhile
        callers.start()
        callers.propose(-1)
        if not callers.served():
            return [*callers.problems, "a call does not end although the node runs"]
        leaders = node.leaders()
        next(leaders)
        # From now on, a thread pauses until the node is closed, if the end of the node does not depend on this thread.
        delay.begin(0.05)
        callers.closing = True
        callers.start(lambda _: list(leaders))
        closers = [threading.Thread(target=close) for _ in range(2)]
        for thread in closers:
            thread.start()
        for thread in closers:
            thread.join(DEADLINE)
        for thread in callers.threads:
            thread.join(SOON)
            if thread.is_alive():
                return [*callers.problems, "a call does not end although the node is closed"]
    finally:
        node.close()
    values = machines[0].values
    if len(set(values)) < len(values) or any(values[place] != value for value, place in callers.places.items()):
        callers.problems.append("a value was applied twice, or has the result of another one")
    return callers.problems + [alarm.text for alarm in alarms]


async def use(path: Path, delay: Delay) -> list[str]:
    """Like ``play``, but the calls are tasks of one event loop."""
    problems: list[str] = []
    delay.begin(0.005)
    cluster = book(1)
    node = await paxos.Node.open(
        path, cluster=cluster, state_machine=Words, on_alarm=lambda alarm: problems.append(alarm.text), **OPTIONS
    )
    closing = False

    async def follow(items: Any) -> None:
        async for _ in items:
            pass

    async def repeat(call: Callable[[], Awaitable[object]]) -> None:
        while True:
            try:
                await call()
                await node.read(b"", consistency="stale")
            except paxos.NodeClosed:
                return
            except paxos.PaxosError as error:
                if not closing:
                    problems.append(repr(error))
                    return

    async def give_up() -> None:
        future = node.propose(b"cancelled")
        await asyncio.sleep(0)
        future.cancel()

    calls: list[Callable[[], Awaitable[object]]] = [
        give_up, node.admin.checkpoint, node.wait_ready,
        lambda: node.propose(b"one", timeout=DEADLINE),
        lambda: node.propose_many([b"many"] * 5, timeout=DEADLINE),
        lambda: node.admin.move(1, cluster[1], timeout=DEADLINE),
        lambda: node.admin.set_lease(0.01, DEADLINE),
        lambda: follow(node.leaders()),
        lambda: follow(node.admin.memberships()),
    ]  # fmt: skip
    try:
        await node.wait_ready(DEADLINE)
        delay.begin(0.005)
        tasks = [asyncio.create_task(repeat(call)) for call in calls]
        if await node.propose(b"first", timeout=DEADLINE) is None or not await node.read(b"first", timeout=DEADLINE):
            problems.append("a read does not show a value that was applied")
        delay.begin(0.02)
        closing = True
        tasks += [asyncio.create_task(repeat(call)) for call in calls]
        await asyncio.gather(node.close(), node.close())
        delay.end()
        done, left = await asyncio.wait(tasks, timeout=SOON)
        problems += ["a call does not end although the node is closed" for _ in left]
        problems += [repr(task.exception()) for task in done if task.exception() is not None]
    finally:
        await node.close()
    return problems


def check(path: Path, wanted: Callable[[CodeType], bool], play: Callable[[Path, Delay], list[str]] = play) -> None:
    lines = lines_of(wanted, lambda: play(path / "first", Delay()))
    assert lines
    for file, number in lines:
        delay = Delay((file, number))
        with delay.on():
            problems = play(path / "node", delay)
        assert not problems, f"with a pause before line {number} of {file}"
        shutil.rmtree(path / "node")


@pytest.mark.long
def test_a_thread_switch_during_close_leaves_no_call_behind(tmp_path: Path) -> None:
    check(tmp_path, lambda code: code.co_qualname in MISSING)


@pytest.mark.long
@pytest.mark.nightly
@pytest.mark.parametrize("modules", MODULES, ids=lambda modules: modules[0])
def test_a_thread_switch_at_any_line_harms_no_call(modules: list[str], tmp_path: Path) -> None:
    files = {str(PACKAGE / module) for module in modules}
    check(tmp_path, lambda code: code.co_filename in files)


@pytest.mark.long
@pytest.mark.nightly
def test_a_thread_switch_at_any_line_harms_no_task(tmp_path: Path) -> None:
    modules = (
        "api/node.py",
        "api/group.py",
        "node/calls/local_group.py",
        "group/group_runtime.py",
        "group/tasks/background.py",
        "group/tasks/completion.py",
        "group/calls/reads.py",
    )
    files = {str(PACKAGE / module) for module in modules}
    check(tmp_path, lambda code: code.co_filename in files, lambda path, delay: asyncio.run(use(path, delay)))
