"""Large states: a checkpoint does not stop writes, a slow copy is no failure, and a restore does not stop the node."""

import asyncio
import contextlib
import os
import random
import shutil
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

import paxos
from disk_machines import Table
from failing import BUDGET_BYTES, LARGE, Failing, Sum
from nodes import DEADLINE, Cluster, book, merged, run, until
from paxos.cli import main
from paxos.errors import CheckpointFailed
from paxos.group.checkpoints import checkpoint_manager as manager
from paxos.group.checkpoints import progress, retention
from paxos.group.checkpoints.checkpoint_store import CheckpointStore
from paxos.group.checkpoints.manifest import UNCOMPRESSED, Manifest, ManifestEntry
from paxos.group.checkpoints.schedule import CheckpointPolicy, Schedule, StoredSizes
from paxos.group.checkpoints.snapshot import TABLE_FILE
from paxos.node.cluster import dropped_files
from paxos.testing import SimCluster
from paxos.testing.simbackground import hang_while
from process_cluster import wait_until

pytestmark = pytest.mark.slow


class Gate:
    """Holds up the copies of a test, and notes what happens to them."""

    def __init__(self) -> None:
        self.open = threading.Event()
        self.notes: list[str] = []
        self.fails = False
        self.padding = b""


class Pinning(paxos.StateMachine):
    """Counts its values. Its snapshot only pins the count."""

    def __init__(self, gate: Gate) -> None:
        self.gate = gate
        self.count = 0

    def apply(self, instance: int, value: bytes) -> int:
        self.count += 1
        return self.count

    def read(self, query: object) -> int:
        return self.count

    def pin(self, write: Callable[[bytes], object]) -> Callable[[], None]:
        gate, data, pinning = self.gate, b"%8d" % self.count, threading.current_thread()

        def copy() -> None:
            gate.notes.append("begun")
            try:
                assert self.own_thread or threading.current_thread() is not pinning
                while not gate.open.wait(0.01):
                    self.idle(write)
                if gate.fails:
                    raise ValueError("on purpose")
                write(data + gate.padding)
            finally:
                gate.notes.append("released")

        return copy

    def idle(self, write: Callable[[bytes], object]) -> None:
        """Runs again and again while the gate is closed."""

    def snapshot(self, writer: paxos.SnapshotWriter) -> Callable[[], None]:
        return self.pin(writer.write)

    def restore(self, reader: paxos.SnapshotReader) -> None:
        self.gate.notes.append("restored")
        self.count = int(reader.read(8))
        reader.read(len(self.gate.padding))


class OnThread(Pinning):
    own_thread = True


class Endless(Pinning):
    """Writes as long as the gate is closed."""

    def idle(self, write: Callable[[bytes], object]) -> None:
        write(b" ")


class EndlessOnThread(Endless):
    own_thread = True


class Preparing(Pinning):
    def idle(self, write: Callable[[bytes], object]) -> None:
        write(b"")


class Unwilling(Pinning):
    def snapshot(self, writer: paxos.SnapshotWriter) -> Callable[[], None]:
        raise ValueError("on purpose")


def play(tmp_path: Path, story: Callable[[Cluster, Gate], Any], machine: Any, count: int = 1, **options: Any) -> None:
    gate = Gate()

    async def guarded(c: Cluster) -> None:
        try:
            await story(c, gate)
        finally:
            gate.open.set()

    made = {id_: partial(each, gate) for id_, each in machine.items()} if isinstance(machine, dict) else None
    run(tmp_path, guarded, machine=made or partial(machine, gate), count=count, mirror=False, **options)


async def begin(group: paxos.Group, gate: Gate) -> asyncio.Task[int]:
    """Returns a checkpoint whose copy waits at the gate."""
    await group.propose(b"x")
    making = asyncio.create_task(group.admin.checkpoint())
    await until(lambda: gate.notes, "the copy has begun")
    return making


@pytest.mark.parametrize("machine", [Pinning, OnThread])
def test_values_are_applied_while_a_function_writes_the_pinned_state(tmp_path: Path, machine: Any) -> None:
    async def story(c: Cluster, gate: Gate) -> None:
        making = await begin(c.nodes[1], gate)
        assert [await c.nodes[1].propose(b"x") for _ in range(3)] == [2, 3, 4]
        gate.open.set()
        await making
        assert gate.notes == ["begun", "released"]
        await c.stop()
        await c.start()
        assert await c.nodes[1].read(None, timeout=DEADLINE) == 4, "the checkpoint has only the first value"

    play(tmp_path, story, machine)


@pytest.mark.parametrize("writes", [0, 1])
@pytest.mark.parametrize("machine", [Pinning, OnThread])
def test_a_requested_checkpoint_has_all_values_although_another_is_in_progress(
    tmp_path: Path, machine: Any, writes: int
) -> None:
    async def story(c: Cluster, gate: Gate) -> None:
        node = c.nodes[1]
        early = await begin(node, gate)
        for _ in range(writes):
            await node.propose(b"x")
        late = asyncio.gather(node.admin.checkpoint(), node.admin.checkpoint())
        await until(lambda: len(node._calls.group.checkpoints._waiting) == 3, "all calls wait")
        gate.open.set()
        assert await late == [await early + writes] * 2
        assert gate.notes == ["begun", "released"] * (1 + writes), "the calls share their checkpoint"

    play(tmp_path, story, machine, check_results=False)


def test_a_repeated_checkpoint_comes_after_those_of_waiting_groups(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("paxos.node.checkpoints.checkpoint_scheduler.GROUPS_AT_ONCE", 1)
    gates = {"a": Gate(), "b": Gate()}

    async def story(c: Cluster) -> None:
        node = c.nodes[1]
        monkeypatch.setattr(
            node._runtime._scheduler, "oldest_log_user", Mock(return_value=node._calls.group.checkpoints)
        )
        a, b = [await node.create_group(name, kind=name) for name in gates]
        early = await begin(a, gates["a"])
        await asyncio.gather(a.propose(b"x"), b.propose(b"x"))
        late = asyncio.gather(a.admin.checkpoint(), b.admin.checkpoint())
        try:
            await until(lambda: node._runtime._scheduler.waiting, "b waits")
            gates["a"].open.set()
            await until(lambda: gates["b"].notes, "b has its turn")
            assert gates["a"].notes == ["begun", "released"]
        finally:
            for gate in gates.values():
                gate.open.set()
            await asyncio.gather(early, late)

    run(tmp_path, story, kinds={name: partial(Pinning, gate) for name, gate in gates.items()}, count=1, mirror=False)


@pytest.mark.parametrize("machine", [Pinning, {0: Pinning, 1: Unwilling}, {0: Pinning, 1: Pinning}])
def test_each_function_is_called_once_although_the_checkpoint_fails(tmp_path: Path, machine: Any) -> None:
    async def story(c: Cluster, gate: Gate) -> None:
        await c.nodes[1].propose(b"x", machine=0)
        gate.fails = True
        gate.open.set()
        with pytest.raises(ValueError, match="on purpose"):
            await c.nodes[1].admin.checkpoint()
        assert gate.notes == ["begun", "released"] * (2 if machine == {0: Pinning, 1: Pinning} else 1)
        assert not list(tmp_path.glob("1/checkpoints/0*"))

    play(tmp_path, story, machine)


@pytest.mark.parametrize("machine", [Endless, EndlessOnThread, Preparing])
def test_a_close_ends_the_copy(tmp_path: Path, machine: Any) -> None:
    async def story(c: Cluster, gate: Gate) -> None:
        making = await begin(c.nodes[1], gate)
        await c.stop()
        assert gate.notes == ["begun", "released"]
        with pytest.raises(paxos.NodeClosed):
            await making

    play(tmp_path, story, machine)


@pytest.mark.long
def test_a_close_says_what_it_waits_for(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    gate = Gate()

    async def story(c: Cluster) -> None:
        try:
            making = await begin(await c.nodes[1].create_group("shop", kind="pinning"), gate)
            closing = asyncio.create_task(c.stop())
            await until(lambda: "group 'shop': the close of the node waits" in caplog.text, "the node says why")
            assert "the function that snapshot()" in caplog.text
        finally:
            gate.open.set()
        await closing
        with pytest.raises(paxos.NodeClosed):
            await making

    run(tmp_path, story, count=1, kinds={"pinning": partial(Pinning, gate)}, mirror=False)


@pytest.mark.long
def test_a_close_names_the_function_that_it_leaves_behind(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    gate = Gate()
    node = paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), state_machine=partial(Pinning, gate), mirror=False)
    try:
        node.execute(b"x", timeout=DEADLINE)
        node._runtime.first.checkpoint(Future())
        wait_until(lambda: gate.notes, "the copy has begun")
    finally:
        node.close(timeout=0.1)
        gate.open.set()
    assert "the node closes, but the function that snapshot()" in caplog.text


@pytest.mark.long
def test_the_files_of_several_groups_are_closed_at_the_same_time(tmp_path: Path) -> None:
    """A close mostly waits for the disk. It must not do so on the event loop either."""
    both, met = threading.Barrier(2), []

    class Meets(Table):
        def close_files(self) -> None:
            super().close_files()
            both.wait(DEADLINE)
            met.append(threading.current_thread())

    async def story(c: Cluster) -> None:
        for name in ("alice", "bob"):
            await (await c.nodes[1].create_group(name, kind="meets")).execute(b"a")

    run(tmp_path, story, count=1, kinds={"meets": Meets})
    assert len(met) == 2
    assert threading.current_thread() not in met


def test_a_drop_ends_the_copy(tmp_path: Path) -> None:
    gate = Gate()

    async def story(c: Cluster) -> None:
        making = await begin(await c.nodes[1].create_group("shop", kind="endless"), gate)
        await c.nodes[1].drop_group("shop")
        await until(lambda: gate.notes == ["begun", "released"], "the copy has ended")
        with pytest.raises(paxos.PaxosError):
            await making

    run(tmp_path, story, count=1, kinds={"endless": partial(Endless, gate)}, mirror=False)


def test_a_drop_closes_the_files_only_after_the_function(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Rule 61. It deletes them only afterwards, too."""
    gate = Gate()
    monkeypatch.setattr(dropped_files, "DELETE_AFTER_SECONDS", 0.01)

    class Pinned(Table):
        def snapshot(self, writer: paxos.SnapshotWriter) -> Any:
            return Pinning(gate).pin(len)

        def close_files(self) -> None:
            gate.notes.append("closed")
            super().close_files()

    async def story(c: Cluster) -> None:
        try:
            making = await begin(await c.nodes[1].create_group("shop", kind="pinned"), gate)
            (folder,) = tmp_path.rglob("group-*")
            (later := folder.with_name("group-2")).mkdir()
            await c.nodes[1].drop_group("shop")
            with pytest.raises(paxos.PaxosError):
                await making
            await c.nodes[1].create_group("later", kind="plain")
            await c.nodes[1].drop_group("later")
            await until(lambda: not later.exists(), "the files of the other group are deleted")
            assert (folder / "state/0/db").exists()
        finally:
            gate.open.set()
        await until(lambda: not folder.exists(), "the files are deleted")
        assert gate.notes == ["begun", "released", "closed"]

    run(tmp_path, story, count=1, kinds={"pinned": Pinned, "plain": Sum}, mirror=False)


def test_the_rate_limits_what_a_function_writes_and_what_the_node_copies(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    naps: list[float] = []
    monkeypatch.setattr(progress, "time", type("Time", (), {"sleep": naps.append}))

    async def story(c: Cluster, gate: Gate) -> None:
        gate.padding = os.urandom(1 << 20)
        gate.open.set()
        await c.nodes[1].propose(b"x", machine=0)
        await c.nodes[1].admin.checkpoint()
        assert sum(naps) == pytest.approx(32, abs=0.1)

    play(tmp_path, story, {0: Pinning, 1: Pinning}, checkpoint_rate=64 << 10)


def checkpoints_of(node: paxos.Node) -> Any:
    return node._calls.group.checkpoints


@pytest.mark.parametrize("machine", [Endless, Preparing])
def test_what_a_function_writes_counts_as_progress(tmp_path: Path, machine: Any) -> None:
    async def story(c: Cluster, gate: Gate) -> None:
        making, maker = await begin(c.nodes[1], gate), checkpoints_of(c.nodes[1])._maker
        seen = maker.progress()[0]
        await until(lambda: maker.progress()[0] > seen + 2, "the copy makes progress")
        gate.open.set()
        await making

    play(tmp_path, story, machine)


def test_a_copy_counts_as_progress_also_while_it_waits_for_the_rate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story(c: Cluster, gate: Gate) -> None:
        checkpoints, seen = checkpoints_of(c.nodes[1]), []
        nap = lambda seconds: seen.append((checkpoints._maker._copy.steps, checkpoints._maker.taken))  # noqa: E731
        monkeypatch.setattr(progress, "time", Mock(sleep=nap))
        gate.padding = os.urandom(2 << 20)
        gate.open.set()
        await c.nodes[1].propose(b"x")
        await c.nodes[1].admin.backup(tmp_path / "backup")
        assert len({steps for steps, _ in seen}) == len(seen) >= 320, "32 s of copying, and no pause without progress"
        assert seen[-1][1] > 2 << 20

    play(tmp_path, story, Pinning, checkpoint_rate=64 << 10)


def test_the_command_for_backups_hears_of_the_progress(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    at, shown = book(1)[1], []

    @contextlib.contextmanager
    def bars() -> Iterator[Any]:
        yield lambda what, done, total: shown.append(done)

    async def story(c: Cluster, gate: Gate) -> None:
        await c.nodes[1].propose(b"x")
        command = asyncio.create_task(
            asyncio.to_thread(main, ["backup", "create", "--at", at, str(tmp_path / "backup")])
        )
        await until(lambda: len(set(shown)) > 3, "the bar has moved")
        gate.open.set()
        assert await command == 0

    monkeypatch.setattr("paxos.remote.server.backups.PROGRESS_EVERY_SECONDS", 0.01)
    monkeypatch.setattr("paxos.cli.backup.showing_progress", bars)
    monkeypatch.setattr("paxos.cli.backup.exit_on_sigterm", contextlib.nullcontext)  # only the main thread has signals
    play(tmp_path, story, Endless, serve=at)


def test_a_function_that_hangs_is_given_up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(c: Cluster, gate: Gate) -> None:
        making = await begin(c.nodes[1], gate)
        with monkeypatch.context() as patch:
            patch.setattr(manager, "HANG_SECONDS", 0)
            with pytest.raises(CheckpointFailed, match="no progress"):
                await making
        assert await c.nodes[1].propose(b"x") == 2
        gate.open.set()
        await until(lambda: not checkpoints_of(c.nodes[1]).running, "the function has ended")
        assert not list(tmp_path.glob("1/checkpoints/0*"))
        await c.nodes[1].admin.checkpoint()

    monkeypatch.setattr(progress, "MEASURE_EVERY_SECONDS", 0.05)
    play(tmp_path, story, Pinning)


# -- in the simulator


class Stored(Sum):
    """Has a large state, and says that it stores it."""

    size = 2 * BUDGET_BYTES

    def __init__(self) -> None:
        super().__init__()
        self.instance = -1

    def last_applied(self) -> int:
        return self.instance

    def apply_batch(self, instance: int, values: Any) -> Any:
        self.instance = instance
        return super().apply_batch(instance, values)

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        writer.write(b"%100d" % self.total + random.Random(1).randbytes(self.size))

    def restore(self, reader: paxos.SnapshotReader) -> None:
        super().restore(reader)
        reader.read(self.size)
        self.instance = self.paxos.instance


def simulated(story: Callable[[Failing], Any], code: Any, **options: Any) -> None:
    with Failing(code, **merged({"tuning": paxos.Tuning(window=8, direct_io=True)}, options)) as sim:
        sim.run(story(sim))


def side(sim: Failing, node: int, id_: int = 0) -> Any:
    return sim.cluster.replicas[node - 1].side(id_)


async def leave_behind(sim: Failing, name: str = "") -> None:
    """Cuts node 3 off until it needs a checkpoint."""
    sim.partition([3], [1, 2])
    for _ in range(50):
        await sim.at(1, name).execute(LARGE)
    await sim.at(1, name).execute(b"1")
    for node in (1, 2):
        await sim.at(node, name).read(None)
        await sim.at(node, name).admin.checkpoint()
    sim.heal()


def test_a_fetched_checkpoint_waits_for_the_function(monkeypatch: pytest.MonkeyPatch) -> None:
    """Rule 61. The log goes on meanwhile, so the node votes."""

    class Pinned(Sum):
        def snapshot(self, writer: paxos.SnapshotWriter) -> Any:
            return partial(writer.write, b"%d" % self.total)

    async def story(sim: Failing) -> None:
        await sim.node(3).execute(b"1")
        group = side(sim, 3)
        held = hold_workers(group, monkeypatch)
        making = asyncio.create_task(sim.node(3).admin.checkpoint())
        await sim.until(lambda: held)
        await leave_behind(sim)
        await sim.until(lambda: group.checkpoints.installed)
        await sim.node(1).execute(b"1")
        await sim.until(lambda: group.engine.chosen() > side(sim, 1).applied)
        await asyncio.sleep(1)
        assert group.applier.restores == 0
        held.pop()()
        with pytest.raises(CheckpointFailed, match="replaces its state"):
            await making
        assert await sim.total(3, "") == 3
        assert group.applier.restores == 1

    simulated(story, Pinned, mirror=False, tuning=paxos.Tuning(log_hold=0))


def hold_workers(group: Any, monkeypatch: pytest.MonkeyPatch) -> list[Callable[[], object]]:
    """Keeps the next function of a snapshot from running. Returns a list that gets the call which lets it run."""
    held: list[Callable[[], object]] = []
    workers = group.checkpoints._maker._workers

    def hold(*call: Any, run: Any = workers.run) -> None:
        monkeypatch.setattr(workers, "run", run)
        held.append(partial(run, *call))

    monkeypatch.setattr(workers, "run", hold)
    return held


def test_the_checkpoint_for_a_failed_group_waits_for_the_function(monkeypatch: pytest.MonkeyPatch) -> None:
    """Rule 61."""

    class Pinned(Sum):
        fails = False

        def apply(self, instance: int, value: bytes) -> Any:
            return 1 / 0 if self.fails else super().apply(instance, value)

        def snapshot(self, writer: paxos.SnapshotWriter) -> Any:
            return partial(writer.write, b"%d" % self.total)

    async def story(sim: Failing) -> None:
        sim.cluster.may_raise = (ZeroDivisionError,)
        await sim.node(3).execute(b"1")
        group = side(sim, 3)
        held = hold_workers(group, monkeypatch)
        making = asyncio.create_task(sim.node(3).admin.checkpoint())
        await sim.until(lambda: held)
        sim.machine(3).fails = True
        await sim.execute(b"1")
        await sim.until(lambda: group.error)
        sim.machine(3).fails = False
        await sim.node(1).read(None)
        await sim.node(1).admin.checkpoint()
        await sim.until(lambda: group.checkpoints.hangs)  # the fetch has ended, and the own checkpoint was given up
        assert group.applier.restores == 0
        held.pop()()
        with pytest.raises(paxos.PaxosError):
            await making
        await sim.until(lambda: not group.error)
        assert await sim.total(3, "") == 2

    simulated(story, Pinned, mirror=False)


def test_a_repair_waits_for_the_function(monkeypatch: pytest.MonkeyPatch) -> None:
    """Rule 61."""

    class Pinned(Table):
        def snapshot(self, writer: paxos.SnapshotWriter) -> Any:
            super().snapshot(writer)
            return int

    async def story(sim: SimCluster) -> None:
        node = sim.node(1)
        await sim.execute(b"a")
        held = hold_workers(sim.cluster.replicas[0].side(0), monkeypatch)
        making = asyncio.create_task(node.admin.checkpoint())
        await asyncio.sleep(1)
        sim.machine(1).corruption = "insert"
        writing = asyncio.create_task(node.execute(b"b", timeout=60))
        await asyncio.sleep(1)
        assert "close_files" not in sim.machine(1).calls
        held.pop()()
        with pytest.raises(CheckpointFailed, match="replaces its state"):
            await making
        assert await writing == 2

    with SimCluster(Pinned, nodes=1) as sim:
        sim.run(story(sim))


@pytest.mark.parametrize("advances", [True, False])
def test_a_restore_hangs_only_without_progress(advances: bool) -> None:
    slow = [True]

    class Slow(Stored):
        size = 0

        def restore(self, reader: paxos.SnapshotReader) -> None:
            hang_while(lambda: bool(slow))
            super().restore(reader)

    async def story(sim: Failing) -> None:
        await sim.node(3).execute(b"1")
        await leave_behind(sim)
        group = side(sim, 3)
        await sim.until(lambda: group.applier._progress is not None)  # another thread has the state machine
        assert group.state.needs_checkpoint, "another node should lead"
        catch_up = group.fetcher.catch_up = Mock(wraps=group.fetcher.catch_up)
        for _ in range(7):
            await sim.node(1).execute(b"0")
            await asyncio.sleep(3)
            if advances:
                group.checkpoints.store.reading.step()
        assert group.state.hangs != advances
        slow.clear()
        assert await sim.total(3, "") == 2
        assert not (advances and catch_up.called), "the events from the time of the restore cause no second fetch"
        assert ("stuck" in [alarm.kind for alarm in sim.alarms]) != advances

    simulated(story, Slow, tuning=paxos.Tuning(log_hold=0))


def test_the_log_grows_by_the_size_of_a_state_on_disk_before_the_next_checkpoint() -> None:
    async def story(sim: Failing) -> None:
        node, group = sim.node(1), side(sim, 1)
        await node.propose(b"1")
        first = await node.admin.checkpoint()
        begun = group.engine.node.log_written()
        while group.checkpoints.newest == first:
            await node.propose(LARGE)
            await asyncio.sleep(0.1)
        assert Stored.size < group.engine.node.log_written() - begun < Stored.size + BUDGET_BYTES
        assert not sim.alarms

    simulated(story, Stored, nodes=1, first=1)


def test_the_budget_grows_by_the_sum_of_large_states_as_far_as_the_disk_has_room() -> None:
    sizes, node = StoredSizes(), Mock()

    def group(id_: int, stores: bool = True) -> Schedule:
        return Schedule(Mock(id=id_, node=node), CheckpointPolicy(1000), Path(), sizes, stores)

    def checkpoint(size: int) -> Manifest:
        return Manifest(1, 0, bytes(16), b"", (ManifestEntry(0, "", size, size, UNCOMPRESSED, 0, ()),))

    one, two, in_memory = group(1), group(2), group(3, False)
    node.log_capacity.return_value = 10**9
    in_memory.record_newest(checkpoint(5000))
    one.record_newest(checkpoint(200))
    assert one.budget() == 1000
    two.record_newest(checkpoint(200))
    assert in_memory.budget() == 1400
    one.record_newest(checkpoint(5000))
    two.record_newest(None)
    assert one.budget() == 6000
    for room, budget in ((11_000, 3000), (6000, 1000), (1000, 500)):
        node.log_capacity.return_value = room
        assert one.budget() == budget


def test_a_node_with_many_groups_warns_of_its_small_volume_once(caplog: pytest.LogCaptureFixture) -> None:
    sizes, node = StoredSizes(), Mock(log_capacity=lambda: 1000)
    for id_ in range(3):
        assert Schedule(Mock(id=id_, node=node), CheckpointPolicy(1000), Path(), sizes, False).budget() == 500
    assert caplog.text.count("is small for log_budget") == 1


def test_no_log_is_deleted_below_a_checkpoint_that_the_start_has_not_read(monkeypatch: pytest.MonkeyPatch) -> None:
    """Rule 26."""
    verify, waits = retention.Retention.verify_rest, [True]

    async def later(self: retention.Retention, on_corruption: Any) -> None:
        while waits:
            await self._tasks.sleep(0.1)
        await verify(self, on_corruption)

    async def story(sim: Failing) -> None:
        await sim.node(1).create_group("busy", kind="sum")
        await sim.node(1).execute(b"1")
        await asyncio.sleep(5)
        # The restart of a follower adds no instance. So its checkpoint has all that the group needs from the log.
        follower = next(node for node in (2, 3) if not side(sim, node).leads())
        instance = await sim.node(follower).admin.checkpoint()
        await sim.restart(follower)
        await sim.total(follower, "busy")
        group = side(sim, follower)
        making = asyncio.create_task(sim.node(follower).admin.checkpoint())
        for _ in range(50):
            await sim.at(1, "busy").execute(LARGE)
            await asyncio.sleep(0.1)
        assert group.engine.first_instance() < instance == group.checkpoints.newest
        assert not making.done()
        waits.clear()
        await making
        await sim.until(lambda: group.engine.first_instance() >= instance)

    monkeypatch.setattr(retention, "READ_AT_ONCE_BYTES", 0)
    monkeypatch.setattr(retention.Retention, "verify_rest", later)
    simulated(story, Table, tuning=paxos.Tuning(log_hold=1000))


# -- the start of a real node


class Restoring(Table):
    """Its restore waits at a gate."""

    def __init__(self, gate: Gate) -> None:
        super().__init__()
        self.gate = gate

    def restore(self, reader: paxos.SnapshotReader) -> None:
        self.gate.notes.append("restores")
        assert self.gate.open.wait(DEADLINE)
        super().restore(reader)


def with_shop(tmp_path: Path, story: Callable[[Cluster, Gate], Any], **options: Any) -> None:
    """Runs ``story`` after the only node has made two checkpoints of the group "shop", and has closed."""
    gate = Gate()

    async def whole(c: Cluster) -> None:
        shop = await c.nodes[1].create_group("shop", kind="table")
        for value in (b"a", b"b"):
            await shop.propose(value)
            await shop.admin.checkpoint()
        await c.stop()
        try:
            await story(c, gate)
        finally:
            gate.open.set()

    run(tmp_path, whole, count=1, kinds={"table": partial(Restoring, gate)}, check_results=False, **options)


def corrupt_newest(tmp_path: Path) -> None:
    """Changes a byte in the copy of the database."""
    newest = max(tmp_path.glob("1/checkpoints/g*.manifest")).stem
    (file,) = tmp_path.glob(f"1/checkpoints/{newest}-0.data")
    file.write_bytes(file.read_bytes()[:-1] + bytes([file.read_bytes()[-1] ^ 1]))


@pytest.mark.long
def test_a_restore_at_the_start_does_not_stop_the_event_loop(tmp_path: Path) -> None:
    async def story(c: Cluster, gate: Gate) -> None:
        shutil.rmtree(next(tmp_path.glob("1/group-*/state")))
        await c.start()
        await until(lambda: gate.notes, "the restore has begun")
        await c.write(1)
        reading = asyncio.ensure_future(c.nodes[1].group("shop").read(None, timeout=DEADLINE))
        await c.write(1)
        gate.open.set()
        assert await reading == [b"a", b"b"]

    with_shop(tmp_path, story)


def test_a_start_leaves_large_checkpoints_to_the_background(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    heard: list[paxos.Alarm] = []
    verify = CheckpointStore.verify_data

    async def story(c: Cluster, gate: Gate) -> None:
        def slow(store: CheckpointStore, manifest: Manifest, progress: Any = None, without: Any = ()) -> None:
            if not without and all(entry.path != TABLE_FILE for entry in manifest.entries):  # the group "shop"
                assert gate.open.wait(DEADLINE)
            verify(store, manifest, progress, without)

        corrupt_newest(tmp_path)
        monkeypatch.setattr(CheckpointStore, "verify_data", slow)
        await c.start()
        shop = c.nodes[1].group("shop")
        assert await shop.read(None, timeout=DEADLINE) == [b"a", b"b"]
        assert not heard
        gate.open.set()
        await until(lambda: heard, "the corruption is found")
        assert [alarm.cause for alarm in heard] == ["checkpoint-corrupt"]
        assert not gate.notes

    monkeypatch.setattr(retention, "READ_AT_ONCE_BYTES", 0)
    with_shop(tmp_path, story, on_alarm=heard.append)


@pytest.mark.parametrize("has_log", [True, False])
def test_a_checkpoint_that_the_start_has_not_read_is_verified_before_its_restore(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_log: bool
) -> None:
    async def story(c: Cluster, gate: Gate) -> None:
        corrupt_newest(tmp_path)
        shutil.rmtree(next(tmp_path.glob("1/group-*/state")))
        gate.open.set()
        await c.start()
        shop = c.nodes[1].group("shop")
        if has_log:
            assert await shop.read(None, timeout=DEADLINE) == [b"a", b"b"], "the older checkpoint and the log have it"
        else:
            with pytest.raises(paxos.NotAvailable, match="no checkpoint with the earlier instances verifies"):
                await shop.read(None, timeout=DEADLINE)
            assert len(list(tmp_path.glob("1/checkpoints/g*.manifest"))) == 2, "the last copy stays"

    monkeypatch.setattr(retention, "READ_AT_ONCE_BYTES", 0)
    with_shop(tmp_path, story, tuning=paxos.Tuning(log_hold=1000 if has_log else 0))
