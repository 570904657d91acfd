"""Backups of running nodes, and the clusters that are restored from them."""

import asyncio
import io
import itertools
import os
import threading
import tracemalloc
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

import paxos
from backups import SMALL
from banks import Bank, FeeBank
from disk_machines import Table
from mirror_machines import Bare, Counted
from nodes import DEADLINE, PATIENT, book, cluster, merged, story, until
from paxos.errors import RecoveryRefused
from paxos.group.checkpoints.checkpoint_store import CheckpointStore
from paxos.node.backups.backup_stream import BackupStream
from paxos.offline import restore, verify_backup
from paxos.offline.backups.backup_reader import group_in_backup
from paxos.testing import SimCluster

pytestmark = pytest.mark.slow


class Listed(Counted):
    def read(self, query: object) -> list[bytes]:
        return list(self.values)


class OwnThread(Listed):
    own_thread = True


class Large(Listed):
    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        for _ in range(16):
            writer.write(os.urandom(1 << 20))


KINDS = {"listed": Listed, "files": Table, "threaded": OwnThread}


@contextmanager
def running(path: Path, count: int = 1, machine: Any = Listed, **options: Any) -> Iterator[list[paxos.SyncNode]]:
    addresses, options = book(count), merged(SMALL, (PATIENT if count > 1 else {}), {"kinds": KINDS}, options)
    with ExitStack() as stack:
        nodes = [
            stack.enter_context(
                paxos.SyncNode.open(path / str(i), node_id=i, cluster=addresses, state_machine=machine, **options)
            )
            for i in addresses
        ]
        yield nodes


def wait(condition: Any, what: str) -> None:
    asyncio.run(until(condition, what))


def state(node: paxos.SyncNode) -> dict[str, list[bytes]]:
    # A program may take its groups as soon as its node is open.
    groups = {"": node} | {row.name: node.group(row.name) for row in node.groups()}
    return {name: group.read(None, timeout=DEADLINE) for name, group in groups.items()}


@pytest.mark.long
def test_a_backup_under_writes_is_restored_with_equal_state(tmp_path: Path) -> None:
    acknowledged: dict[str, int] = {}
    stop = threading.Event()

    def write(name: str, group: paxos.SyncGroup) -> None:
        for number in itertools.takewhile(lambda _: not stop.is_set(), itertools.count()):
            group.execute(b"%d" % number)
            acknowledged[name] = number + 1

    with running(tmp_path / "old", 3) as nodes, ThreadPoolExecutor(4) as pool:
        groups = {kind: nodes[0].create_group(kind, kind=kind, timeout=DEADLINE) for kind in sorted(KINDS)}
        writers = [pool.submit(write, *each) for each in (groups | {"": nodes[0]}).items()]
        try:
            wait(lambda: len(acknowledged) == 4, "all groups have values")
            nodes[0].create_group("empty", kind="listed", timeout=DEADLINE)
            before = dict(acknowledged)
            info = nodes[1].admin.backup(tmp_path / "backup")
        finally:
            stop.set()
        for writer in writers:
            writer.result()
        old, leader = state(nodes[0]), nodes[0].leader()
    assert info == verify_backup(tmp_path / "backup")
    assert restore(tmp_path / "backup", to=tmp_path / "new", nodes=[1, 2], copy=False).cluster_id != info.cluster_id
    with running(tmp_path / "new", 2) as nodes:
        new = state(nodes[1])
        assert new == state(nodes[0]) == {name: values[: len(new[name])] for name, values in old.items()}
        assert all(len(new[name]) >= count for name, count in before.items())
        nodes[0].group("empty").execute(b"goes on")
        wait(lambda: (now := nodes[0].leader()) and now.version > leader.version + 1000, "fencing tokens leap")


def test_keys_time_and_versions_are_restored(tmp_path: Path) -> None:
    def agreed(group: paxos.SyncGroup) -> tuple[int, int]:
        return group._calls.group.agreed.times.time, group._calls.group.agreed.keys.lifetime

    with running(tmp_path / "old", kinds={"listed": Listed, "old": Bank, "new": FeeBank}) as (node,):
        known = []
        for group in (node, node.create_group("a", kind="listed", timeout=DEADLINE)):
            group.admin.set_key_lifetime(777)
            group.execute(b"0", key="makes the group use the time")
            known.append((group.execute(b"1", key="j"), group.execute(b"2", key="k"), agreed(group)))
        assert [node.create_group(kind, kind=kind).execute(Bank.deposit(10)) for kind in ("old", "new")] == [10, 9]
        node.admin.backup(out := io.BytesIO())
    restore(io.BytesIO(out.getvalue()), to=tmp_path / "new", nodes=[1], copy=False)
    with running(tmp_path / "new", kinds={"listed": Listed, "old": FeeBank, "new": FeeBank}) as (node,):
        for group, (one, two, (time, lifetime)) in zip((node, node.group("a")), known, strict=True):
            assert agreed(group)[0] >= time > 0
            assert agreed(group)[1] == lifetime
            assert (group.execute(b"2", key="k"), group.execute(b"1", key="j")) == (two, one)
            assert group.read(None) == [b"0", b"1", b"2"]
        assert [node.group(kind).execute(Bank.deposit(10)) for kind in ("old", "new")] == [19, 18]


def test_a_checkpoint_that_began_before_a_write_is_not_used(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    began, go_on, prove = threading.Event(), threading.Event(), CheckpointStore.verify_or_remove

    def slowly(*arguments: Any) -> Any:
        began.set()
        assert go_on.wait(DEADLINE)
        return prove(*arguments)

    monkeypatch.setattr(CheckpointStore, "verify_or_remove", slowly)
    with running(tmp_path) as (node,), ThreadPoolExecutor(2) as pool:
        node.execute(b"early")
        early = pool.submit(node.admin.checkpoint)
        assert began.wait(DEADLINE)
        node.execute(b"late")
        backup = pool.submit(node.admin.backup, io.BytesIO())
        wait(lambda: len(node._calls.group.checkpoints._waiting) == 2, "the backup waits for the early checkpoint")
        go_on.set()
        assert backup.result(DEADLINE).instances[""] > early.result()


def test_groups_on_other_nodes_are_never_left_out_silently(tmp_path: Path) -> None:
    one, two = tmp_path / "one", tmp_path / "two"
    with running(tmp_path / "old", 2) as nodes:
        for id_, node in enumerate(nodes, 1):
            node.create_group(f"on {id_}", kind="listed", voters=[id_], timeout=DEADLINE).execute(b"%d" % id_)
        with pytest.raises(paxos.PaxosError, match=r"node 1 lacks 1 of 2 groups: 'on 2' is on the nodes \[2\]"):
            nodes[0].admin.backup(one)
        assert nodes[0].admin.backup(one, partial=True).missing == {"on 2": "also back up one of the nodes [2]"}
        with pytest.raises(paxos.UnknownGroup, match="the backup lacks"), group_in_backup(one, "on 2"):
            pass
        nodes[1].execute(b"newer")
        nodes[1].admin.backup(two, partial=True)
        nodes[1].close()
        # Node 1 cannot know whether it has all values.
        with pytest.raises(paxos.PaxosError, match="the main state machine: no majority"):
            nodes[0].admin.backup(io.BytesIO(), partial=True, timeout=0.1)
    with pytest.raises(RecoveryRefused, match="would lack these groups: 'on 2'"):
        restore(one, to=tmp_path / "part", nodes=[1], copy=False)
    assert restore(one, to=tmp_path / "part", nodes=[1], copy=False, accept_loss=True).lost_groups == ("on 2",)
    with running(tmp_path / "part") as (node,):
        assert state(node) == {"": [], "on 1": [b"1"]}
    restore(one, two, one, to=tmp_path / "all", nodes=[1], copy=False)
    with running(tmp_path / "all") as (node,):
        assert state(node) == {"": [b"newer"], "on 1": [b"1"], "on 2": [b"2"]}


@pytest.mark.long
def test_a_backup_from_before_a_move_does_not_fill_in_for_a_missing_one(tmp_path: Path) -> None:
    before, during, there, new = (tmp_path / name for name in ("before", "during", "there", "new"))
    with running(tmp_path / "old", 2) as (one, two):
        one.create_group("far", kind="listed", voters=[1], timeout=DEADLINE).execute(b"old", timeout=DEADLINE)
        one.admin.backup(before)
        with one.admin.open_backup() as whole, one.admin.open_backup(partial=True) as part:
            _, head = whole.read(20), part.read(20)
            for node in one, two:
                node.admin.set_voters("far", [2], timeout=DEADLINE)
            with pytest.raises(paxos.PaxosError, match=r"'far'.* the nodes \[2\]"):
                whole.read()
            during.write_bytes(head + part.read())
        assert [*verify_backup(during).missing] == ["far"]
        two.group("far").execute(b"new", timeout=DEADLINE)
        one.admin.backup(after := tmp_path / "after", partial=True)
        two.admin.backup(there)
    for files in (before, after), (after, before):
        with pytest.raises(RecoveryRefused, match=r"moved.*'far' \(on the nodes \[2\]\)"):
            restore(*files, to=new, nodes=[1], copy=False)
    assert [*restore(before, after, to=tmp_path / "part", nodes=[1], copy=False, accept_loss=True).cut_short] == ["far"]
    restore(before, during, there, after, to=new, nodes=[1], copy=False)
    with running(new) as (node,):
        assert state(node)["far"] == [b"old", b"new"]


def test_a_group_that_is_dropped_meanwhile_is_not_confused_with_its_successor(tmp_path: Path) -> None:
    with running(tmp_path / "old") as (node,), node.admin.open_backup() as stream:
        node.create_group("a", kind="listed", timeout=DEADLINE).execute(b"old")
        head = stream.read(20)
        node.drop_group("a")
        node.create_group("a", kind="files").execute(b"new")
        restore(io.BytesIO(head + stream.read()), to=tmp_path / "new", nodes=[1], copy=False)
    with running(tmp_path / "new") as (node,):
        assert state(node) == {"": []}


def test_a_slow_reader_keeps_only_its_own_checkpoint_until_it_closes(tmp_path: Path) -> None:
    with running(tmp_path, tuning=paxos.Tuning(checkpoints_kept=1)) as (node,):

        def move_on(*kept: int) -> None:
            for _ in range(2):
                node.execute(b"more")
                newest = node.admin.checkpoint()
            store = node._calls.group.checkpoints.store
            wait(lambda: [each.instance for each in store.list()] == [newest, *kept], "the others are removed")

        with node.admin.open_backup() as stream:
            stream.read(20)
            move_on(node._calls.group.checkpoints.newest)
        move_on()


def test_memory_does_not_grow_with_the_state(tmp_path: Path) -> None:
    with running(tmp_path / "old", machine=Large) as (node,):
        tracemalloc.start()
        try:
            assert node.admin.backup(tmp_path / "backup").bytes > 16 << 20
            restore(tmp_path / "backup", to=tmp_path / "new", nodes=[1], copy=False)
            assert tracemalloc.get_traced_memory()[1] < 10 << 20
        finally:
            tracemalloc.stop()


def test_a_corrupt_checkpoint_fails_the_backup_and_raises_an_alarm(tmp_path: Path) -> None:
    alarms: list[paxos.Alarm] = []
    with (
        running(tmp_path, on_alarm=alarms.append, tuning=paxos.Tuning(scrub_rate=0)) as (node,),
        node.admin.open_backup() as stream,
    ):
        stream.read(20)
        next((tmp_path / "1/checkpoints").glob("*-0.data")).write_bytes(b"rotten")
        with pytest.raises(paxos.PaxosError, match="cannot read its checkpoint of the main state machine"):
            stream.read()
        with pytest.raises(paxos.PaxosError, match="has failed"):
            stream.read()
        wait(lambda: "checkpoint-corrupt" in [alarm.cause for alarm in alarms], "the alarm")


def test_a_group_without_snapshots_is_named(tmp_path: Path) -> None:
    with running(tmp_path, kinds={"bare": Bare}) as (node,):
        node.create_group("a", kind="bare", timeout=DEADLINE).execute(b"value")
        with pytest.raises(paxos.PaxosError, match=r"checkpoint of group 'a'.*no snapshot"):
            node.admin.backup(tmp_path / "backup")
    assert os.listdir(tmp_path) == ["1"]


@story
async def test_a_node_for_asyncio_makes_backups(tmp_path: Path) -> None:
    async with cluster(tmp_path, 1, machine=Listed, **SMALL) as nodes:
        assert await nodes[1].admin.backup(tmp_path / "backup") == verify_backup(tmp_path / "backup")
        with nodes[1].admin.open_backup() as stream, pytest.raises(RuntimeError, match="wait for itself"):
            stream.read(1)


@pytest.mark.parametrize("end", [asyncio.CancelledError, paxos.NodeClosed])
@story
async def test_a_waiting_backup_ends_with_its_task_or_its_node(tmp_path: Path, end: type[BaseException]) -> None:
    async with paxos.Node.open(tmp_path / "1", node_id=1, cluster=book(2), state_machine=Listed, **SMALL) as node:
        task = asyncio.create_task(node.admin.backup(tmp_path / "backup", timeout=10 * DEADLINE))
        await until(lambda: node._calls.group.reads._waiting, "the backup waits for a leader")
        task.cancel() if end is asyncio.CancelledError else await node.close()
        await until(task.done, "the backup has ended")
        with pytest.raises(end):
            await task
        assert os.listdir(tmp_path) == ["1"]


def test_a_large_value_in_flight_is_restored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    options: dict[str, Any] = {"max_value": 2 << 20, "tuning": paxos.Tuning(segment_bytes=4 << 20)}
    whole, half, later = (os.urandom(1_200_000) for _ in range(3))
    with running(tmp_path / "old", **options) as (node,):
        group = node.create_group("a", kind="listed", timeout=DEADLINE)
        group.execute(whole, key="whole", timeout=DEADLINE)
        propose, parts_chosen = group._calls.group.proposals.large._propose, threading.Event()

        def never_join(large: Any, index: int | None) -> None:
            parts_chosen.set() if index is None else propose(large, index)

        monkeypatch.setattr(group._calls.group.proposals.large, "_propose", never_join)
        group._calls.group.proposals.large.add(Future(), half, node._runtime.engine.now() + 10**12, 0)
        assert parts_chosen.wait(DEADLINE)
        assert node.admin.backup(tmp_path / "backup").bytes > len(whole) + 1_000_000
    restore(tmp_path / "backup", to=tmp_path / "new", nodes=[1, 2], copy=False)
    with running(tmp_path / "new", 2, **options) as nodes:
        assert state(nodes[1])["a"] == [whole]
        nodes[0].group("a").execute(later, timeout=DEADLINE)
        assert state(nodes[0])["a"] == state(nodes[1])["a"] == [whole, later]


def test_a_partial_backup_that_is_closed_during_a_read_does_not_seem_complete() -> None:
    def wait(futures: list[Future[Any]]) -> None:
        if stream._taking.awaited is groups.get("a"):
            stream.close()
        while not any(each.done() for each in futures):
            sim.run(sim.sleep(0.1))

    with SimCluster(Listed, kinds=KINDS, nodes=1, seed=1) as sim:
        sim.run(sim.node(1).create_group("a", kind="listed"))
        groups = sim.cluster.replicas[0].groups
        with BackupStream(groups, partial=True, wait=wait) as stream, pytest.raises(paxos.PaxosError, match="given up"):
            stream.read(1 << 20)
