"""Groups whose state machines run on their own threads: they delay nobody else, and work as any other group."""

import asyncio
import threading
import time
from collections.abc import Callable
from pathlib import Path
from queue import SimpleQueue
from typing import Any
from unittest.mock import Mock

import pytest

import paxos
from handles import submit
from nodes import DEADLINE, SMALL, Cluster, book, run, until
from paxos.group.applying import own_thread
from paxos.group.calls import _reads
from paxos.group.tasks.background import Threads
from paxos.native.engine.engine_events import Chosen
from scripted_engine import Script, chosen, drain
from scripted_engine import group as scripted_group

pytestmark = pytest.mark.slow


class Plain(paxos.StateMachine):
    """Keeps the values, and says how many there are."""

    def __init__(self) -> None:
        self.values: list[bytes] = []

    def apply(self, instance: int, value: bytes) -> int:
        self.values.append(value)
        return len(self.values)

    def read(self, query: object) -> list[bytes]:
        return list(self.values)

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        for value in self.values:
            writer.write(b"%08d" % len(value) + value)

    def restore(self, reader: paxos.SnapshotReader) -> None:
        self.values = []
        while size := reader.read(8):
            self.values.append(reader.read(int(size)))


class Gate:
    """Holds up state machines until the test opens it."""

    def __init__(self) -> None:
        self.reached = threading.Event()
        self.open = threading.Event()

    def pass_(self) -> None:
        self.reached.set()
        assert self.open.wait(DEADLINE), "nobody has opened the gate: the state machine has blocked the test"


def gated(gate: Gate) -> type[Plain]:
    """Returns a kind that stops at the gate for the value b"stop", and for each snapshot."""

    class Slow(Plain):
        own_thread = True

        def apply(self, instance: int, value: bytes) -> int:
            if value == b"stop":
                gate.pass_()
            return super().apply(instance, value)

        def snapshot(self, writer: paxos.SnapshotWriter) -> None:
            gate.pass_()
            super().snapshot(writer)

    return Slow


async def stopped(group: paxos.Group) -> None:
    """Waits until a method of the state machine runs at this node. Use it only for methods that stop at a gate."""
    await until(lambda: group._calls.group.applier.thread is not None, "the state machine stops at the gate")


async def same(cluster: Cluster, name: str) -> list[bytes]:
    """Returns the values of a group, which must be the same on all nodes."""
    found = [await node.group(name).read(None, timeout=DEADLINE) for node in cluster.nodes.values()]
    assert found[0] == found[1] == found[2]
    return found[0]  # type: ignore[no-any-return]


async def make(cluster: Cluster, *names: str) -> list[paxos.Group]:
    return [await cluster.nodes[1].create_group(name, kind=name, timeout=DEADLINE) for name in names]


def test_a_slow_apply_delays_only_its_own_group(tmp_path: Path) -> None:
    gate = Gate()

    async def story(c: Cluster) -> None:
        slow, plain = await make(c, "slow", "plain")
        waiting = slow.propose(b"stop", timeout=DEADLINE)
        await stopped(slow)
        later = slow.propose(b"later", timeout=DEADLINE)
        read = slow.read(None, consistency="stale", timeout=DEADLINE)
        for i in range(20):
            assert await plain.propose(b"x", timeout=DEADLINE) == i + 1
        assert [call.done() for call in (waiting, later, read)] == [False] * 3
        gate.open.set()
        assert (await waiting, await later) == (1, 2)
        assert (await read)[:1] == [b"stop"]
        for node in c.nodes.values():
            assert await node.group("slow").read(None, timeout=DEADLINE) == [b"stop", b"later"]

    run(tmp_path, story, kinds={"slow": gated(gate), "plain": Plain})


def test_a_slow_snapshot_delays_only_its_own_group(tmp_path: Path) -> None:
    gate = Gate()

    async def story(c: Cluster) -> None:
        slow, plain = await make(c, "slow", "plain")
        await slow.propose(b"a", timeout=DEADLINE)
        checkpoint = asyncio.create_task(slow.admin.checkpoint())
        await stopped(slow)
        later = slow.propose(b"b", timeout=DEADLINE)
        assert await plain.propose(b"x", timeout=DEADLINE) == 1
        assert not later.done()
        gate.open.set()
        assert await later == 2
        covered = await checkpoint
        assert (await slow.status()).checkpoint == covered
        await c.stop()
        await c.start()
        await until(lambda: bool(c.nodes[1].groups().result()), "the node knows the groups")
        assert await c.nodes[1].group("slow").read(None, timeout=DEADLINE) == [b"a", b"b"]

    run(tmp_path, story, kinds={"slow": gated(gate), "plain": Plain})


@pytest.mark.long
def test_methods_of_one_group_never_run_at_the_same_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Values, reads and checkpoints of a busy group take turns."""
    monkeypatch.setattr(_reads, "READS_AT_ONCE", 1)  # so that reads often wait for their turn

    class Careful(Plain):
        own_thread = True

        def __init__(self) -> None:
            super().__init__()
            self.lock = threading.Lock()

        def apply(self, instance: int, value: bytes) -> int:
            assert self.lock.acquire(blocking=False)
            try:
                time.sleep(0.001)
                return super().apply(instance, value)
            finally:
                self.lock.release()

        def read(self, query: object) -> list[bytes]:
            assert self.lock.acquire(blocking=False)
            time.sleep(0.0001)
            self.lock.release()
            return super().read(query)

        def snapshot(self, writer: paxos.SnapshotWriter) -> None:
            assert self.lock.acquire(blocking=False)
            time.sleep(0.001)
            self.lock.release()
            super().snapshot(writer)

    async def story(c: Cluster) -> None:
        (group,) = await make(c, "careful")
        values = [group.propose(b"%d" % i, timeout=DEADLINE) for i in range(300)]
        await values[0]
        while not values[-1].done():
            await asyncio.gather(*[group.read(None, consistency="stale", timeout=DEADLINE) for _ in range(5)])
            await group.admin.checkpoint()
            group._calls.group.checkpoints.make(lambda manifest, error: None)  # as if a checkpoint were due just now
        assert sorted([await value for value in values]) == list(range(1, 301))
        assert len(await same(c, "careful")) == 300
        assert [(await node.status()).alarms for node in c.nodes.values()] == [{}] * 3

    run(tmp_path, story, kinds={"careful": Careful}, tuning=paxos.Tuning(batch_values=4))


def test_calls_end_in_time_while_apply_is_slow(tmp_path: Path) -> None:
    gate = Gate()

    async def story(c: Cluster) -> None:
        (slow,) = await make(c, "slow")
        assert await slow.propose(b"a", timeout=DEADLINE) == 1
        first = slow.propose(b"stop", timeout=2)  # enough to reach apply() on a busy machine
        await stopped(slow)
        later = slow.propose(b"later", timeout=0.1)
        read = slow.read(None, timeout=0.1)
        stale = slow.read(None, consistency="stale", timeout=0.1)
        for call in (first, later, read, stale):
            with pytest.raises((paxos.OutcomeUnknown, paxos.NotAvailable)):
                await asyncio.wait_for(call, DEADLINE)
        assert not gate.open.is_set()
        gate.open.set()
        assert await slow.propose(b"last", timeout=DEADLINE) >= 3

    run(tmp_path, story, kinds={"slow": gated(gate)})


@pytest.mark.parametrize(("size", "most"), [(0, 10), (4 * own_thread.EVENT_BYTES, 2)])
def test_small_values_also_pause_the_delivery_to_a_slow_group(
    size: int, most: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Slow(Plain):
        own_thread = True

    monkeypatch.setattr(own_thread, "DEFERRED_BYTES", 10 * own_thread.EVENT_BYTES)
    monkeypatch.setattr(script := Script(), "pause_delivery", pause := Mock(), raising=False)
    group = scripted_group(script, Slow)  # its workers never run, so the first apply() does not return
    for instance in range(most + 2):
        pause.assert_not_called()
        script.events = [[chosen(instance, bytes(size))]]
        drain(group)
    pause.assert_called_once()


@pytest.mark.long
def test_a_slow_group_gets_its_values_when_it_takes_them(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The values of a slow state machine stay in the log, so that they do not fill the memory."""
    monkeypatch.setattr(own_thread, "DEFERRED_BYTES", 50_000)
    gate = Gate()

    async def story(c: Cluster) -> None:
        (slow,) = await make(c, "slow")
        group = slow._calls.group
        calls = [slow.propose(b"stop", timeout=DEADLINE)]
        await stopped(slow)
        for first in range(0, 200, 20):  # in parts, because a loop that wakes late takes all chosen values at once
            calls.extend(slow.propose(b"%05d" % i * 1000, timeout=DEADLINE) for i in range(first, first + 20))
            await until(lambda: slow.status().result().commits >= len(calls), "these values are chosen")
        assert isinstance(group.applier, own_thread.ThreadApplier)
        assert sum(isinstance(event, Chosen) for event in group.applier._deferred) < 150
        gate.open.set()
        assert sorted([await call for call in calls]) == list(range(1, 202))
        assert len(set(await same(c, "slow"))) == 201

    run(tmp_path, story, kinds={"slow": gated(gate)}, tuning=paxos.Tuning(batch_values=1))


def test_a_node_gives_up_a_group_whose_apply_hangs(tmp_path: Path) -> None:
    gate = Gate()
    leading: list[object] = []

    class Hanging(Plain):
        own_thread = True

        def apply(self, instance: int, value: bytes) -> int:
            if value == b"stop" and self in leading:
                gate.pass_()
            return super().apply(instance, value)

    async def story(c: Cluster) -> None:
        await make(c, "hanging")
        await until(lambda: all(node.groups().result() for node in c.nodes.values()), "all nodes have the group")
        groups = {id_: node.group("hanging") for id_, node in c.nodes.items()}
        for group in groups.values():
            await group.wait_ready(DEADLINE)
        stuck = (await until(lambda: groups[1].leader().result(), "the group has a leader")).node_id
        leading.append(groups[stuck]._calls.group.applier.by_id[0])
        call = groups[stuck].propose(b"stop", timeout=DEADLINE)
        await stopped(groups[stuck])
        other = groups[stuck % 3 + 1]

        def moved() -> bool:
            leader = other.leader().result()
            return leader is not None and leader.node_id != stuck

        await until(moved, "another node leads the group")
        assert await other.propose(b"x", timeout=DEADLINE) == 2
        assert "stuck" in (await groups[stuck].status()).alarms
        gate.open.set()
        assert await call == 1
        assert await groups[stuck].read(None, timeout=DEADLINE) == [b"stop", b"x"]

    run(tmp_path, story, kinds={"hanging": Hanging}, stuck_limit=0.2)


@pytest.mark.long
def test_a_group_that_hangs_on_all_nodes_is_dropped_without_force(tmp_path: Path) -> None:
    gate = Gate()

    async def story(c: Cluster) -> None:
        (slow,) = await make(c, "slow")
        call = slow.propose(b"stop", timeout=DEADLINE)
        try:
            groups = [node.group("slow")._calls.group for node in c.nodes.values()]
            await until(lambda: all(group.state.hangs for group in groups), "all nodes give up the leadership")
            await c.nodes[1].drop_group("slow", timeout=DEADLINE / 2)
        finally:
            gate.open.set()
        with pytest.raises(paxos.OutcomeUnknown, match="'slow' has been dropped"):
            await call

    run(tmp_path, story, kinds={"slow": gated(gate)}, stuck_limit=0.2)


def test_a_restore_that_hangs_at_the_start_delays_only_its_own_group(tmp_path: Path) -> None:
    gate = Gate()

    class Slow(Plain):
        own_thread = True

        def restore(self, reader: paxos.SnapshotReader) -> None:
            gate.pass_()
            super().restore(reader)

    async def story(c: Cluster) -> None:
        slow, _ = await make(c, "slow", "plain")
        await slow.propose(b"before", timeout=DEADLINE)
        await slow.admin.checkpoint()
        await c.stop(1)
        try:
            await c.start(1)
            await until(gate.reached.is_set, "the state machine stops at the gate")
            assert await c.nodes[1].group("plain").execute(b"x", timeout=DEADLINE) == 1
            read = c.nodes[1].group("slow").read(None, consistency="stale", timeout=DEADLINE)
        finally:
            gate.open.set()
        assert await read == [b"before"]

    run(tmp_path, story, kinds={"slow": Slow, "plain": Plain})


def test_a_group_can_be_dropped_during_a_slow_apply(tmp_path: Path) -> None:
    gate = Gate()

    async def story(c: Cluster) -> None:
        slow, plain = await make(c, "slow", "plain")
        call = slow.propose(b"stop", timeout=DEADLINE)
        await stopped(slow)
        await c.nodes[1].drop_group("slow", timeout=DEADLINE)
        with pytest.raises(paxos.PaxosError):
            await call
        gate.open.set()
        assert await plain.propose(b"x", timeout=DEADLINE) == 1

    run(tmp_path, story, kinds={"slow": gated(gate), "plain": Plain})


def test_an_error_on_the_own_thread_stops_only_this_group(tmp_path: Path) -> None:
    class Fragile(Plain):
        own_thread = True

        def apply(self, instance: int, value: bytes) -> int:
            raise ValueError("no such account")

    async def story(c: Cluster) -> None:
        fragile, plain = await make(c, "fragile", "plain")
        with pytest.raises(paxos.StateMachineFailed, match="no such account"):
            await fragile.propose(b"x", timeout=DEADLINE)
        with pytest.raises(paxos.NotAvailable, match="no such account"):
            await fragile.propose(b"x", timeout=DEADLINE)
        assert (await c.nodes[1].status()).alarms == {"apply-failed": 1}
        assert await plain.propose(b"x", timeout=DEADLINE) == 1

    run(tmp_path, story, kinds={"fragile": Fragile, "plain": Plain})


def test_work_waits_or_fails_if_no_thread_can_start(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    calls: SimpleQueue[Callable[[], object]] = SimpleQueue()
    outcomes: list[tuple[object, BaseException | None]] = []
    workers = own_thread.WorkerThreads(Mock(soon=calls.put))

    def run(work: Callable[[], object]) -> None:
        workers.run(work, lambda result, error: outcomes.append((result, error)))

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        run(lambda: "never")
    calls.get(timeout=DEADLINE)()
    assert "can't start new thread" in str(outcomes.pop()[1])
    gate = Gate()
    run(gate.pass_)
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        run(lambda: "later")
    gate.open.set()
    for _ in range(2):
        calls.get(timeout=DEADLINE)()
    assert outcomes == [(None, None), ("later", None)]
    workers.close(DEADLINE)


def test_the_closing_thread_does_the_last_work_only_if_no_thread_starts(monkeypatch: pytest.MonkeyPatch) -> None:
    workers, work = own_thread.WorkerThreads(Mock()), Mock()
    monkeypatch.setattr(threading, "Thread", thread := Mock())
    workers.run_all([work], DEADLINE)
    assert not work.called, "work that hangs would hold up the close"
    thread.return_value.start.side_effect = RuntimeError("can't create new thread at interpreter shutdown")
    workers.run_all([work, work], DEADLINE)
    assert work.call_count == 2


def test_methods_that_hang_keep_no_other_method_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(own_thread, "MOST_THREADS", 2)
    monkeypatch.setattr(own_thread, "LONG_SECONDS", 0.01)
    gate, woken, results = Gate(), threading.Event(), list[object]()
    background = Threads(woken.set)
    workers = own_thread.WorkerThreads(background)

    def deliver_until(count: int) -> None:
        while len(results) < count:
            assert woken.wait(DEADLINE / 2), "a method waits for a thread"
            woken.clear()
            background.deliver()

    try:
        for work in [gate.pass_] * 7 + [lambda: "healthy"]:
            workers.run(work, lambda result, error: results.append(error or result))
        deliver_until(1)
        gate.open.set()
        deliver_until(8)
        assert results == ["healthy"] + [None] * 7
        assert len(workers._threads) == 2, "the additional threads end"
    finally:
        gate.open.set()
        workers.close(DEADLINE)
        background.close()


def test_close_waits_only_for_a_while_for_a_slow_apply(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    gate = Gate()
    errors: list[BaseException] = []

    class Calling(gated(gate)):  # type: ignore[misc]
        def apply(self, instance: int, value: bytes) -> int:
            try:
                node.group("calling").admin.checkpoint()
            except RuntimeError as error:
                errors.append(error)
            return super().apply(instance, value)  # type: ignore[no-any-return]

    kinds: dict[str, Any] = {"calling": Calling}
    node = paxos.SyncNode.open(tmp_path / "1", node_id=1, cluster=book(1), kinds=kinds, **SMALL)
    node.wait_ready(DEADLINE)
    call = submit(node.create_group("calling", kind="calling", timeout=DEADLINE), b"stop", timeout=DEADLINE)
    assert gate.reached.wait(DEADLINE)
    node.close(timeout=0.1)
    assert "a method of group 'calling' has not returned" in caplog.text
    assert isinstance(call.exception(0), paxos.OutcomeUnknown)
    assert "its own thread" in str(errors[0])
    gate.open.set()


def test_an_apply_that_returns_while_the_node_closes_is_no_divergence(tmp_path: Path) -> None:
    gate = Gate()
    given: Any = {"node_id": 1, "cluster": book(1), "state_machine": gated(gate), "mirror": False}

    async def main() -> None:
        async with paxos.Node.open(tmp_path / "1", **given) as node:
            await node.execute(b"first", timeout=DEADLINE)
            call = node.propose(b"stop", timeout=DEADLINE)
            await stopped(node)
            node._runtime.refuse_calls()  # the first step of close(), which a SyncNode takes on another thread
            gate.open.set()
            await until(lambda: not node._calls.group.applier.applying, "apply returns")
        with pytest.raises(paxos.OutcomeUnknown):
            await call
        async with paxos.Node.open(tmp_path / "1", **given) as node:
            assert await node.read(None, timeout=DEADLINE) == [b"first", b"stop"]

    asyncio.run(main())


def test_execute_ends_in_time_during_a_slow_apply(tmp_path: Path) -> None:
    gate = Gate()

    async def story(c: Cluster) -> None:
        (slow,) = await make(c, "slow")
        waiting = slow.propose(b"stop", timeout=DEADLINE)
        await stopped(slow)
        with pytest.raises((paxos.NotAvailable, paxos.OutcomeUnknown)):
            await slow.execute(b"x", timeout=0.2)
        gate.open.set()
        assert await waiting == 1

    run(tmp_path, story, count=1, kinds={"slow": gated(gate)})


def test_a_drop_is_in_force_when_it_returns_although_a_snapshot_of_the_first_group_follows(tmp_path: Path) -> None:
    applying, saving = Gate(), Gate()

    class First(gated(saving)):  # type: ignore[misc]
        def apply_batch(self, instance: int, values: list[bytes]) -> list[object]:
            if armed and not armed.groups().result():  # the last record of the drop
                applying.pass_()
            return [None] * len(values)

    async def story(c: Cluster) -> None:
        nonlocal armed
        node = c.nodes[1]
        (plain,) = await make(c, "plain")
        await plain.propose(b"x", timeout=DEADLINE)
        await node.propose(b"x", timeout=DEADLINE)
        armed = node
        drop = asyncio.create_task(node.drop_group("plain", timeout=DEADLINE))
        await until(applying.reached.is_set, "the first group applies the drop")
        checkpoint = asyncio.create_task(node.admin.checkpoint())
        await until(lambda: node._calls.group.applier._callbacks, "the checkpoint waits")  # type: ignore[attr-defined]
        applying.open.set()
        try:
            await drop
            with pytest.raises(paxos.UnknownGroup):
                await plain.propose(b"x", timeout=DEADLINE)
        finally:
            saving.open.set()
            await checkpoint

    armed: paxos.Node | None = None
    run(tmp_path, story, machine=First, count=1, kinds={"plain": Plain}, mirror=False)


def test_calls_of_operators_keep_their_time_limits_during_a_slow_apply(tmp_path: Path) -> None:
    gate = Gate()

    async def story(c: Cluster) -> None:
        node = c.nodes[1]
        waiting = node.propose(b"stop", timeout=DEADLINE)
        await stopped(node)
        try:
            async with asyncio.timeout(DEADLINE / 2):
                await node.wait_ready(DEADLINE)
                with pytest.raises(paxos.ConfigError, match="has not failed"):
                    await node.admin.skip(1, 0, "00000000")
                with pytest.raises(paxos.OutcomeUnknown, match="was not finished within"):
                    await node.admin.add(9, c.address(9), timeout=0.1)
        finally:
            gate.open.set()
            await waiting

    run(tmp_path, story, machine=gated(gate), count=1)
