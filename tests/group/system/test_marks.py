"""State on disk is bound to its history (rule 56), a restart loses nothing (rule 57), and corruption is repaired (rule 58)."""

import asyncio
import contextlib
import errno
import io
import random
import shutil
import sqlite3
from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import DEFAULT, Mock

import msgspec
import pytest

import paxos
from disk_machines import Notes, Table, ThreadNotes, ThreadTable
from failing import Sum
from marks import long_cases
from nodes import DEADLINE, book
from paxos.errors import CorruptCheckpoint
from paxos.group.checkpoints import maker, retention
from paxos.group.system import marked_machines as marks
from paxos.group.system.folders import Folders
from paxos.native.protocol._codec import checksum
from paxos.offline import verify
from paxos.testing import SimCluster, cluster
from process_cluster import wait_until
from simulation.wrongwriter import substitute
from support.alarm_causes import causes

pytestmark = pytest.mark.slow

WAIT = 60.0


def simulate(story: Callable[[SimCluster], Coroutine[Any, Any, None]], machine: Any = None, **options: Any) -> None:
    with SimCluster(machine, limit=600, **options) as sim:
        sim.run(story(sim))


async def until(sim: SimCluster, condition: Callable[[], object]) -> None:
    end = sim.now + WAIT
    while not condition():
        assert sim.now < end, "the condition was not met in time"
        await sim.sleep(0.05)


def alarms(sim: SimCluster, node: int) -> dict[str, int]:
    return causes(sim.node(node))


def root(sim: SimCluster, node: int) -> Path:
    return sim.cluster.replicas[node - 1].folder.path


def set_aside(sim: SimCluster, node: int) -> list[str]:
    """Returns the reasons of the states that a node has set aside."""
    return [(each.parent / "why.txt").read_text() for each in sorted(root(sim, node).glob("set-aside/*/state"))]


def side(sim: SimCluster, node: int, name: str = "") -> Any:
    groups = sim.cluster.replicas[node - 1].groups
    return groups.get(name) if name else groups.first


async def same_system_states(sim: SimCluster, name: str = "") -> None:
    await sim.sleep(4)  # an idle group records its checksums
    await sim.settle()
    states = set()
    for node in range(1, len(sim.nodes) + 1):
        side(sim, node, name).applier.machines.system.snapshot(state := io.BytesIO())
        states.add(state.getvalue())
    assert len(states) == 1


def stored(folder: Path) -> dict[int, marks.Mark]:
    with contextlib.closing(sqlite3.connect(folder / "db")) as db:
        return {at: msgspec.msgpack.decode(data[4:], type=marks.Mark) for at, data in db.execute("select * from marks")}


def forge(folder: Path, **fields: Any) -> None:
    """Changes the newest mark, and gives the state a row that no node has written."""
    instance, mark = max(stored(folder).items())
    data = msgspec.msgpack.encode(msgspec.structs.replace(mark, **fields))
    with contextlib.closing(sqlite3.connect(folder / "db")) as db, db:
        head = checksum(data).to_bytes(4, "little") if fields else bytes(4)
        db.execute("replace into marks values (?, ?)", (instance, head + data))
        db.execute("insert into rows values (x'00')")


class InMemory(Sum):
    def apply(self, instance: int, value: bytes) -> int:
        self.emit("memory", b"%d" % self.total)
        return super().apply(instance, value)


class Digested(Table):
    def digest(self) -> object:
        return self.select()


# -- the folder


def test_each_group_has_a_folder_that_goes_with_it() -> None:
    async def story(sim: SimCluster) -> None:
        node = sim.node(1)
        for name in ("alice", "bob"):
            await (await node.create_group(name, kind="table", timeout=WAIT)).execute(name.encode(), timeout=WAIT)
        alice, bob = (sim.machine(1, group=name) for name in ("alice", "bob"))
        await node.drop_group("alice", timeout=WAIT)
        await until(sim, lambda: not alice.directory.parent.parent.exists())
        assert (alice.calls[0], alice.calls[-1]) == ("open_files", "close_files")
        assert await (await node.create_group("alice", kind="table", timeout=WAIT)).read(None, timeout=WAIT) == []

        await node.admin.set_voters("bob", [2, 3], timeout=WAIT)
        await until(sim, lambda: not bob.directory.exists())
        await node.admin.set_voters("bob", [1, 2, 3], timeout=WAIT)
        assert await node.group("bob").read(None, timeout=WAIT) == [b"bob"]
        assert not set_aside(sim, 1)

    simulate(story, kinds={"table": Table})


def test_a_restore_that_was_broken_off_is_no_state() -> None:
    class Torn(Table):
        breaks = True

        def restore(self, reader: paxos.SnapshotReader) -> None:
            super().restore(reader)  # now the folder has the marks of the checkpoint
            if Torn.breaks:
                self.db.execute("delete from rows")
                self.db.commit()
                raise OSError("the disk has failed")

    async def story(sim: SimCluster) -> None:
        await sim.execute(b"a")
        await sim.node(1).admin.checkpoint()
        await sim.crash(1)
        shutil.rmtree(root(sim, 1) / "state")
        with pytest.raises(paxos.StorageError, match="node 1 did not start within"):
            await asyncio.wait_for(sim.start(1, timeout=0.01), 1)
        Torn.breaks = False
        assert await (await sim.start(1)).read(None, timeout=WAIT) == [b"a"]

    simulate(story, Torn, nodes=1, check_results=False)


class WithoutMarks(paxos.StateMachine):
    """Stands for a state that the state machine stores in a place of its own."""

    def __init__(self) -> None:
        self.last, self.odd = -1, False

    def last_applied(self) -> int:
        return self.last

    def apply_batch(self, instance: int, values: Any) -> list[object]:
        self.last = instance
        return [self.odd] * len(values)

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        writer.write(b"%d" % self.last)

    def restore(self, reader: paxos.SnapshotReader) -> None:
        self.last = int(reader.read(20))


@pytest.mark.parametrize("machine", [Table, WithoutMarks])
def test_an_empty_stored_state_gets_no_mirror(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, machine: Any) -> None:
    monkeypatch.setattr(maker, "SMALL_IN_MEMORY_BYTES", 0)
    monkeypatch.setattr(maker, "Mirror", None)
    with paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), state_machine=machine) as node:
        node.execute(b"x", timeout=DEADLINE)
        assert node.admin.checkpoint() > 0
    assert not list(tmp_path.glob("state/0/db-wal")), "the node has closed the files"


def test_mistakes_are_refused_at_once() -> None:
    class Half(paxos.StateMachine):
        apply, open_files = Table.apply, Table.open_files

    class Both(Table):
        last_applied = WithoutMarks.last_applied

    for cls, words in (Half, r"has open_files\(\) but no close_files"), (Both, "Remove last_applied"):
        with pytest.raises(paxos.ConfigError, match=words):
            cls()._paxos_check()


class Forgets(Table):
    def marks(self) -> Any:
        return []


class KeepsOne(Table):
    def commit_instance(self, instance: int, mark: bytes, oldest: int) -> None:
        super().commit_instance(instance, mark, instance)


class GivesText(Table):
    def marks(self) -> Any:
        return [(str(instance), mark) for instance, mark in super().marks()]


class OneThread(Table):
    def open_files(self, directory: Path) -> None:
        super().open_files(directory)
        self.db.close()
        self.db = sqlite3.connect(directory / "db")


@pytest.mark.parametrize(
    ("machine", "words"),
    [
        (Forgets, "does not return the mark"),
        (OneThread, "check_same_thread=False"),
        *long_cases((KeepsOne, "does not return the mark"), (GivesText, "pairs of an int and bytes")),
    ],
)
def test_wrong_marks_do_not_wait_for_a_restart(machine: Any, words: str) -> None:
    async def story(sim: SimCluster) -> None:
        sim.cluster.may_raise = (paxos.ConfigError,)
        group = await sim.node(1).create_group("g", kind="wrong", timeout=WAIT)
        with contextlib.suppress(paxos.StateMachineFailed, paxos.NotAvailable):
            await group.execute(b"a", timeout=WAIT)
        assert words in str(side(sim, 1, "g").error)

    simulate(story, kinds={"wrong": machine}, nodes=1)


def test_marks_may_be_buffers_in_any_order(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Loose(Table):
        def marks(self) -> Any:
            return [(instance, memoryview(mark)) for instance, mark in super().marks()][::-1]

    monkeypatch.setattr(marks, "MARK_SNAPSHOT_AFTER_BYTES", 4000)
    for row in (1, 2, 3):
        with paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), state_machine=Loose) as node:
            assert node.execute(b"a", timeout=DEADLINE) == row
    assert not (tmp_path / "set-aside").exists()


# -- a state is bound to its history


@pytest.mark.parametrize(
    ("fields", "why"),
    [
        ({"chain": 1}, "are not those in the log"),
        ({"incarnation": bytes(16)}, "another log"),
        *long_cases(
            ({"cluster_token": b"x" * 16}, "another cluster"), ({"group": 7}, "group with id 7"), ({}, "wrong checksum")
        ),
    ],
)
def test_a_state_with_a_wrong_mark_is_set_aside(fields: dict[str, Any], why: str) -> None:
    async def story(sim: SimCluster) -> None:
        await sim.execute(b"a")
        await sim.settle()
        await sim.crash(3)
        forge(root(sim, 3) / "state/0", **fields)
        node = await sim.start(3)
        assert b"\0" not in await node.read(None, consistency="stale", timeout=WAIT)
        assert await node.read(None, timeout=WAIT) == [b"a"]
        assert alarms(sim, 3) == {"state-set-aside": 1}
        assert [why in each for each in set_aside(sim, 3)] == [True]

    simulate(story, Table)


def test_a_checkpoint_shows_a_wrong_chain() -> None:
    async def story(sim: SimCluster) -> None:
        await sim.execute(b"a")
        await sim.node(1).admin.checkpoint()
        await sim.crash(1)
        forge(root(sim, 1) / "state/0", chain=1)
        assert await (await sim.start(1)).read(None, timeout=WAIT) == [b"a"]

    simulate(story, Table, nodes=1, check_results=False)


def test_a_state_ahead_of_its_log_serves_nothing() -> None:
    async def story(sim: SimCluster) -> None:
        await sim.execute(b"a")
        await sim.settle()
        old = sim.cluster.world.snapshot(2)
        await sim.execute(b"b")
        await sim.settle()
        await sim.crash(3)
        sim.cluster.world.disable_checker()
        sim.cluster.world.restore(2, old)
        sim.partition([1, 2], [3])
        node = await sim.start(3)
        with pytest.raises(paxos.NotAvailable):
            await node.read(None, consistency="stale", timeout=5)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(node.admin.checkpoint(), 5)

    simulate(story, Table)


def test_a_state_ahead_of_the_cluster_is_never_deleted(tmp_path: Path) -> None:
    options: Any = {"node_id": 1, "cluster": book(1), "state_machine": Table}
    new, old = tmp_path / "new", tmp_path / "old"
    with paxos.SyncNode.open(new, **options) as node:
        node.execute(b"a", timeout=DEADLINE)
    shutil.copytree(new, old, ignore=shutil.ignore_patterns("state"))
    with paxos.SyncNode.open(new, **options) as node:
        for _ in range(3):
            node.execute(b"b", timeout=DEADLINE)
    shutil.copytree(new / "state", old / "state")
    with paxos.SyncNode.open(old, **options) as node, pytest.raises(paxos.NotAvailable, match="may be the last copy"):
        node.read(None, timeout=DEADLINE)
    with paxos.SyncNode.open(old, **options):
        assert "the cluster is only at" in (old / "set-aside/001/why.txt").read_text()


async def outrun(sim: SimCluster, name: str = "", *, instance: int = 10) -> None:
    """Writes until the logs of the nodes 1 and 2 no longer have an ``instance`` that node 3 lacks."""
    for node in (sim.node(1), sim.node(2)):
        group = node.group(name) if name else node
        while (await group.status()).first_instance <= instance:
            await group.execute_many([b"x" * 60_000] * 5, timeout=WAIT)
            await group.admin.checkpoint()


class Brief(Table):
    def apply(self, instance: int, value: bytes) -> object:
        return self.insert(value[:10])


class ThreadBrief(Brief):
    own_thread = True


@pytest.mark.parametrize(
    ("machine", "name", "restarts"), long_cases((Brief, "", False), (Brief, "", True), (ThreadBrief, "g", False))
)
def test_a_checkpoint_does_not_delete_a_state_ahead_of_its_log(machine: Any, name: str, restarts: bool) -> None:
    """All disks have lost an acknowledged write. Only the state of node 3 has it."""

    async def story(sim: SimCluster) -> None:
        world = sim.cluster.world
        group = await sim.node(1).create_group(name, kind="brief", timeout=WAIT) if name else sim.node(1)
        await group.execute(b"a", timeout=WAIT)
        await sim.settle()
        old = [world.snapshot(index) for index in range(3)]
        await group.execute(b"last copy", timeout=WAIT)
        await sim.settle()
        world.disable_checker()
        sim.cluster.compare = lambda *_: None  # type: ignore[method-assign]
        for node in (1, 2, 3):
            folder = sim.machine(node, group=name).directory
            await sim.crash(node)
            world.restore(node - 1, old[node - 1])
            if node != 3:
                shutil.rmtree(folder)
        for each in [await sim.start(1), await sim.start(2)]:
            await each.read(None, timeout=WAIT)
        await outrun(sim, name)
        await sim.start(3)
        if restarts:  # the log goes on after the checkpoint, but only the next start restores it
            side(sim, 3).applier.state.fail(error := OSError("stopped"), "stopped")
            sim.cluster.may_raise = (type(error),)
            await until(sim, lambda: side(sim, 3).engine.first_instance() > 10)
            assert not set_aside(sim, 3)
            await sim.deploy(3)
        await sim.node(3).read(None, timeout=WAIT)
        group = sim.node(3).group(name) if name else sim.node(3)
        assert b"last copy" not in await group.read(None, timeout=WAIT)
        assert alarms(sim, 3) == {"state-set-aside": 1}
        with contextlib.closing(sqlite3.connect(root(sim, 3) / "set-aside/001/state/db")) as db:
            assert (b"last copy",) in db.execute("select value from rows").fetchall()
        assert not list(root(sim, 3).rglob("*.ahead"))

    simulate(story, machine, kinds={"brief": machine}, check_results=False)


@pytest.mark.long
def test_a_node_that_only_lags_keeps_no_copy() -> None:
    """After a kill, the log has the last applied value, but does not say that it was chosen."""

    async def story(sim: SimCluster) -> None:
        await sim.execute(b"a")
        await until(sim, lambda: sim.machine(3).select())
        await sim.crash(3)
        await outrun(sim)
        node = await sim.start(3)
        assert side(sim, 3).applier.marked.replay_target >= side(sim, 3).engine.chosen()
        assert (await node.read(None, timeout=WAIT))[0] == b"a"
        assert "restore" in sim.machine(3).calls
        assert not alarms(sim, 3)

    simulate(story, Brief, check_results=False)


class Fickle(Table):
    odd = False

    def apply(self, instance: int, value: bytes) -> object:
        self.insert(value + b"?" * self.odd)
        return self.odd


async def differ(sim: SimCluster) -> None:
    """Gives node 3 other results than the other nodes."""
    sim.cluster.may_raise = (paxos.Diverged,)
    sim.cluster.compare = lambda *_: None  # type: ignore[method-assign]
    sim.machine(3).odd = True
    await sim.node(1).execute(b"a", timeout=WAIT)
    await until(sim, lambda: "diverged" in alarms(sim, 3))


def test_a_state_that_was_found_to_differ_is_built_again() -> None:
    async def story(sim: SimCluster) -> None:
        await differ(sim)
        for _ in range(2):
            assert await (await sim.deploy(3)).read(None, timeout=WAIT) == [b"a"]
            assert len(set_aside(sim, 3)) == 1

    simulate(story, Fickle)


def test_a_state_without_marks_that_was_found_to_differ_does_not_go_on() -> None:
    disks = {"last": -1}

    def kept() -> WithoutMarks:
        machine = WithoutMarks()
        machine.last = disks["last"]
        return machine

    async def story(sim: SimCluster) -> None:
        await differ(sim)
        disks["last"] = sim.machine(3).last
        await sim.crash(3)
        for _ in range(2):
            assert not (replica := sim.cluster.replicas[2]).start()
            assert "has stored a state that may be wrong" in str(replica.error)
        disks["last"] = -1
        await (await sim.start(3)).execute(b"b", timeout=WAIT)
        disks["last"] = sim.machine(3).last
        await (await sim.deploy(3)).execute(b"c", timeout=WAIT)

    simulate(story, kept)


@pytest.mark.long
def test_a_node_with_a_wrong_value_heals_its_state_too() -> None:
    async def story(sim: SimCluster) -> None:
        sim.cluster.may_raise = (paxos.Diverged,)
        sim.cluster.compare = lambda *_: None  # type: ignore[method-assign]
        for value in (b"value 1", b"value 2", b"value 3"):
            await sim.node(1).propose(value, timeout=WAIT)
        await sim.settle()
        world = sim.cluster.world
        instance = min(at for at, mark in stored(sim.machine(3).directory).items() if mark.results)
        head, files, rest = world.snapshot(2)
        await sim.crash(3)
        ((name, segment),) = [(name, bytearray(data)) for name, data in files if name.endswith(".seg")]
        assert substitute(segment, instance, b"9")
        world.disable_checker()
        world.restore(2, (head, [*(dict(files) | {name: bytes(segment)}).items()], rest))
        await sim.start(3)
        await until(sim, lambda: "diverged" in alarms(sim, 3))
        assert sim.machine(3).select()[0] == b"value 9"
        await sim.sleep(1)
        assert await (await sim.deploy(3)).read(None, timeout=WAIT) == [b"value 1", b"value 2", b"value 3"]
        assert {"log-set-aside", "state-set-aside"} <= alarms(sim, 3).keys()

    simulate(story, Table)


@pytest.mark.long
@pytest.mark.usefixtures("silent_witnesses")
def test_a_state_with_a_skipped_value_is_built_again() -> None:
    class Poisoned(Table):
        def apply(self, instance: int, value: bytes) -> object:
            return super().apply(instance, value) if value != b"poison" else 1 / 0

    async def story(sim: SimCluster) -> None:
        sim.cluster.may_raise = (ZeroDivisionError, paxos.Diverged, paxos.StateMachineFailed)
        sim.cluster.compare = lambda *_: None  # type: ignore[method-assign]
        await (await sim.deploy(3, Table)).execute_many([b"a", b"poison"], timeout=WAIT)
        await until(sim, lambda: all(side(sim, node).error for node in (1, 2)))
        await sim.node(1).admin.skip(*side(sim, 1).applier.machines.failed)
        await until(sim, lambda: all("value-skipped" in alarms(sim, node) for node in (1, 2, 3)))
        for node in (1, 2, 3):
            await sim.deploy(node)
        assert [await node.read(None, timeout=WAIT) for node in sim.nodes] == [[b"a"]] * 3
        assert [len(set_aside(sim, node)) for node in (1, 2, 3)] == [0, 0, 1]

    simulate(story, Poisoned)


# -- a restart loses nothing


@pytest.mark.parametrize(
    ("machine", "name", "base"),
    [
        (Notes, "", "log"),
        (ThreadNotes, "g", "mark"),
        *long_cases(
            (Notes, "", "mark"), (Notes, "g", "checkpoint"), (ThreadNotes, "", "checkpoint"), (Notes, "g", "too large")
        ),
    ],
)
def test_results_and_events_survive_a_restart(
    monkeypatch: pytest.MonkeyPatch, machine: Any, name: str, base: str
) -> None:
    monkeypatch.setattr(cluster, "MARK_SNAPSHOT_AFTER_BYTES", [4000 if base in ("mark", "too large") else 1 << 30])
    monkeypatch.setattr(marks, "LARGEST_MARK_SNAPSHOT_BYTES", 100 if base == "too large" else 1 << 20)

    async def story(sim: SimCluster) -> None:
        await sim.node(1).create_group("g", kind="notes", timeout=WAIT)

        def at(node: int) -> paxos.Group:
            return sim.node(node).group(name) if name else sim.node(node)

        _, cursor = await at(1).read(None, with_cursor=True, timeout=WAIT)
        for number in range(12):
            await at(1).execute(b"%d" % number, key=str(number), timeout=WAIT)
            if number == 5 and base in ("checkpoint", "too large"):
                await at(3).admin.checkpoint()
        await at(1).execute(b"ping", timeout=WAIT)
        await until(sim, lambda: b"pong" in sim.machine(3, group=name).select())
        folder = sim.machine(3, group=name).directory
        await sim.crash(3)
        assert (min(stored(folder)) > 0) == (base in ("mark", "too large"))
        await sim.start(3)
        await sim.settle()
        assert [await at(3).execute(b"%d" % n, key=str(n), timeout=WAIT) for n in range(12)] == [*range(1, 13)]
        async with at(3).events(after=cursor) as events:
            assert [(await events.get(WAIT)).value.decode() for _ in range(14)] == [
                *map(str, range(12)),
                "ping",
                "pong",
            ]
        assert not {"insert", "restore"} & set(sim.machine(3, group=name).calls)
        await same_system_states(sim, name)
        assert not alarms(sim, 3)

    simulate(story, machine, kinds={"notes": machine})


@pytest.mark.parametrize("machine", long_cases(Notes, ThreadNotes))
def test_a_fetched_checkpoint_replaces_an_older_state(machine: Any) -> None:
    async def story(sim: SimCluster) -> None:
        await sim.execute(b"old")
        await sim.settle()
        await sim.crash(3)
        await sim.node(1).execute(b"missed", key="k", timeout=WAIT)
        for node in (sim.node(1), sim.node(2)):
            while not (await node.status()).first_instance:
                await node.execute_many([b"x" * 60_000] * 5, timeout=WAIT)
                await node.admin.checkpoint()
        for fetches in (True, False):
            node = await sim.deploy(3)
            assert await node.execute(b"missed", key="k", timeout=WAIT) == 2
            assert ("restore" in sim.machine(3).calls) == fetches
            assert not alarms(sim, 3)
        await same_system_states(sim)

    simulate(story, machine)


def test_a_state_behind_the_last_checkpoint_needs_only_the_log() -> None:
    async def story(sim: SimCluster) -> None:
        await sim.execute(b"a")
        sim.machine(1).commit_instance = Mock()  # so the restart loses the next value
        side(sim, 1).checkpoints.retention.keep_log_for_archive(0)  # as an archive does
        await sim.execute(b"b")
        await sim.node(1).admin.checkpoint()
        await sim.node(1).close()
        assert await (await sim.start(1)).read(None) == [b"a", b"b"]
        assert "restore" not in sim.machine(1).calls

    simulate(story, Table, nodes=1, check_results=False)


@pytest.mark.long
def test_the_checksum_of_an_orderly_close_covers_the_last_event(tmp_path: Path) -> None:
    for row in (1, 2):
        with paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), state_machine=Notes) as node:
            assert node.execute(b"a", timeout=DEADLINE) == row


def test_a_replay_does_not_compare_old_digests_with_a_newer_state() -> None:
    async def story(sim: SimCluster) -> None:
        for value in (b"a", b"b"):
            await sim.execute(value)
            await sim.sleep(4)  # an idle group records its checksums
        await sim.execute(b"c")
        await sim.crash(1)
        await sim.start(1)
        assert await sim.node(1).read(None, timeout=WAIT) == [b"a", b"b", b"c"]
        assert not set_aside(sim, 1)

    simulate(story, Digested, nodes=1, seed=2)


def test_the_checksums_of_results_survive_a_restart() -> None:
    class Varied(Table):
        def apply(self, instance: int, value: bytes) -> object:
            return {b"none": None, b"list": [1, "a"], b"long": bytes(5000), b"set": {1}}[value]

    async def story(sim: SimCluster) -> None:
        for value in (b"none", b"list", b"long", b"set"):
            await sim.node(1).execute(value, key=value, timeout=WAIT)
        before = side(sim, 1).applier.machines.results.tally.total
        node = await sim.deploy(1)
        await node.read(None, timeout=WAIT)
        tally = side(sim, 1).applier.machines.results.tally
        assert (tally.known, tally.total) == (True, before)
        assert [await node.execute(value, key=value) for value in (b"none", b"list")] == [None, [1, "a"]]
        for value in (b"long", b"set"):
            with pytest.raises(paxos.ResultNotKept):
                await node.execute(value, key=value)

    simulate(story, Varied, nodes=1)


@pytest.mark.parametrize("seed", [0, *long_cases(1, 2, 3, 4, 5)])
def test_several_state_machines_lose_different_instances(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    monkeypatch.setattr(cluster, "MARK_SNAPSHOT_AFTER_BYTES", [4000])

    async def story(sim: SimCluster) -> None:
        node = sim.node(1)
        for turn in range(3):
            for _ in range(3):
                await asyncio.gather(
                    node.execute(b"ping", machine=0, timeout=WAIT),
                    node.execute(b"1", machine=1, timeout=WAIT),
                    node.execute(b"ping", machine=2, timeout=WAIT),
                )
            if turn:
                await sim.node(3).admin.checkpoint()
                await node.execute(b"1", machine=1, timeout=WAIT)
            await sim.crash(3, power=True)
            await sim.start(3)
            await sim.settle()
        assert not alarms(sim, 3)
        sim.machine(3, 2).corruption = "insert"
        await sim.node(3).execute(b"x", machine=2, timeout=WAIT)
        await same_system_states(sim)
        assert sim.machine(3, 1).total == 11

    simulate(story, {0: Notes, 1: InMemory, 2: Notes}, seed=seed)


class NewNotes(Notes):
    versions = 1, 2

    def apply(self, instance: int, value: bytes) -> object:
        return super().apply(instance, value.upper() if self.paxos.version == 2 else value)


def test_restarts_and_repairs_keep_the_version_of_each_value() -> None:
    async def story(sim: SimCluster) -> None:
        await sim.execute(b"a")
        node = await sim.deploy(1, NewNotes)
        assert await node.execute(b"b", timeout=WAIT) == 2
        assert await node.admin.upgrade(timeout=WAIT) == 2
        for row, corruption in enumerate(("", "", "commit_instance"), 3):
            sim.machine(1).corruption = corruption
            assert await sim.node(1).execute(b"c", timeout=WAIT) == row
            assert side(sim, 1).applier.machines.system.events.end == row
            await (await sim.deploy(1)).wait_ready(WAIT)
        assert await sim.node(1).read(None, timeout=WAIT) == [b"a", b"b", b"C", b"C", b"C"]

    simulate(story, Notes, nodes=1)


# -- a corrupt state


@pytest.mark.parametrize(
    ("machine", "method", "nodes", "checkpoint"),
    [
        (Notes, "insert", 1, False),
        (ThreadNotes, "commit_instance", 1, True),
        (Notes, "select", 1, True),
        *long_cases(
            (ThreadNotes, "snapshot", 1, False),
            (Notes, "commit_instance", 3, True),
            (ThreadNotes, "select", 3, False),
        ),
    ],
)
def test_a_corrupt_state_is_built_again(machine: Any, method: str, nodes: int, checkpoint: bool) -> None:
    async def story(sim: SimCluster) -> None:
        node, client = sim.node(1), await sim.connect(1)
        await node.execute(b"a", key="a", timeout=WAIT)
        if checkpoint:
            await node.admin.checkpoint()
        await node.create_group("dropped", kind="notes", timeout=WAIT)
        other = await node.create_group("other", kind="notes", timeout=WAIT)
        await node.drop_group("dropped", timeout=WAIT)
        async with node.events() as events:
            await node.execute(b"b", timeout=WAIT)
            sim.machine(1).corruption = method
            if method == "select":
                with contextlib.suppress(paxos.NotAvailable):  # a client may ask again by itself
                    await client.read(b"", timeout=WAIT)
                assert await node.read(None, consistency="stale", timeout=WAIT) == [b"a", b"b"]
            elif method == "snapshot":
                with pytest.raises(paxos.PaxosError):
                    await node.admin.checkpoint()
            assert await node.execute(b"c", timeout=WAIT) == 3
            await node.execute(b"d", timeout=WAIT)
            assert [(await events.get(WAIT)).value.decode() for _ in range(3)] == ["b", "c", "d"]
        assert await node.execute(b"a", key="a", timeout=WAIT) == 1
        assert await other.execute(b"x", timeout=WAIT) == 1
        assert await (await node.create_group("new", kind="notes", timeout=WAIT)).execute(b"x") == 1
        assert alarms(sim, 1) == {"state-set-aside": 1}
        await same_system_states(sim)

    simulate(story, machine, kinds={"notes": machine}, nodes=nodes)


@pytest.mark.parametrize(
    ("machine", "name", "times"), [(Table, "", 1), *long_cases((ThreadTable, "g", 2), (Table, "g", 3), (Table, "", 9))]
)
def test_corruption_during_the_restore_of_a_fetched_checkpoint(machine: Any, name: str, times: int) -> None:
    class Unlucky(machine):  # type: ignore[misc]
        left = 0

        def restore(self, reader: paxos.SnapshotReader) -> None:
            super().restore(reader)
            if self.left:
                self.left -= 1
                self.insert(b"garbage")
                raise paxos.CorruptState("the disk has lost a write")

    async def story(sim: SimCluster) -> None:
        await sim.node(1).create_group("g", kind="unlucky", timeout=WAIT)
        await sim.settle()
        *others, late = [node.group(name) if name else node for node in sim.nodes]
        sim.partition([1, 2], [3])
        await sim.sleep(3)
        await sim.node(1).create_group("missed", kind="unlucky", timeout=WAIT)
        for node in others:
            while (await node.status()).first_instance <= (await late.status()).chosen:
                await node.execute_many([bytes(60_000)] * 5, timeout=WAIT)
                await node.admin.checkpoint()
        sim.machine(3, group=name).left = times
        sim.heal()
        if times > marks.MOST_REPAIRS:
            sim.cluster.may_raise = (paxos.CorruptState,)
            await until(sim, lambda: "state-corrupt" in alarms(sim, 3))
            late = await sim.deploy(3)
        assert await late.read(None, timeout=WAIT) == await others[0].read(None, timeout=WAIT)
        assert len(set_aside(sim, 3)) == 1
        assert await sim.node(3).group("missed").execute(b"a", timeout=WAIT) == 1
        assert not side(sim, 3, name).applier.machines.system.torn
        await same_system_states(sim, name)

    simulate(story, Unlucky, kinds={"unlucky": Unlucky})


def test_a_full_disk_only_delays_the_restore_of_a_failed_group() -> None:
    """Rule 17. A read error breaks off the first restore, and a full disk the second."""
    errors = [OSError(errno.ENOSPC, "full"), CorruptCheckpoint("the disk cannot read it")]

    class Unlucky(Table):
        def restore(self, reader: paxos.SnapshotReader) -> None:
            super().restore(reader)
            if errors:
                self.insert(b"garbage")
                raise errors.pop()

    async def story(sim: SimCluster) -> None:
        await sim.settle()
        *others, late = sim.nodes
        sim.partition([1, 2], [3])
        await sim.sleep(3)
        await outrun(sim, instance=(await late.status()).chosen)
        sim.cluster.may_raise = (CorruptCheckpoint,)
        sim.heal()
        await until(sim, lambda: not errors and not side(sim, 3).state.stopped)
        assert await late.read(None, timeout=WAIT) == await others[0].read(None, timeout=WAIT)
        await same_system_states(sim)

    simulate(story, Unlucky)


@pytest.mark.parametrize("name", ["", "g"])
def test_a_failed_group_votes_while_it_has_no_room_for_a_restore(name: str) -> None:
    """Rule 17. It falls behind the logs of the others again and again, and its checkpoints must not pile up."""
    errors, full = [CorruptCheckpoint("the disk cannot read it")], [True]

    class Unlucky(Table):
        def restore(self, reader: paxos.SnapshotReader) -> None:
            super().restore(reader)
            if full:
                raise errors.pop() if errors else OSError(errno.ENOSPC, "full")

    async def story(sim: SimCluster) -> None:
        if name:
            await sim.node(1).create_group(name, kind="unlucky", timeout=WAIT)
        await sim.settle()
        first, _, late = [node.group(name) if name else node for node in sim.nodes]
        failed = side(sim, 3, name)
        sim.cluster.tolerate(CorruptCheckpoint)
        for _ in range(3):
            sim.partition([1, 2], [3])
            await sim.sleep(3)
            await outrun(sim, name, instance=failed.engine.chosen())
            sim.heal()
            await until(sim, lambda: failed.engine.chosen() == side(sim, 1, name).engine.chosen())
        await until(sim, lambda: len(failed.checkpoints.store.list()) <= sim.cluster.policy.kept)
        await sim.crash(2)
        await first.execute(b"with the vote of node 3", timeout=WAIT)
        full.clear()
        await sim.start(
            2
        )  # after a fault of its disk, node 3 needs its checkpoint from another node, which may be this one
        await until(sim, lambda: not failed.state.stopped)
        assert await late.read(None, timeout=WAIT) == await first.read(None, timeout=WAIT)

    simulate(story, Table if name else Unlucky, kinds={"unlucky": Unlucky})


def test_corruption_ends_the_replay_of_unapplied_values() -> None:
    async def story(sim: SimCluster) -> None:
        sim.cluster.may_raise = (TypeError,)
        group = await sim.node(1).create_group("g", kind="table")
        (state := sim.machine(1, group="g")).snapshot = None
        assert [await group.execute(b"x") for _ in range(3)] == [1, 2, 3]
        while side(sim, 1, "g").engine.first_instance() < 3:
            await asyncio.gather(sim.execute(bytes(60_000)), sim.sleep(1))
        errors = [paxos.CorruptState("a bad page")] * 2 + [DEFAULT] * 4  # the second one hits the repair
        state.insert = Mock(wraps=state.insert, side_effect=errors)
        await group.execute(b"y")
        assert await group.read(None) == [b"x"] * 3 + [b"y"]

    tuning = paxos.Tuning(segment_bytes=1 << 16)
    simulate(story, WithoutMarks, kinds={"table": Table}, nodes=1, log_budget=1 << 20, tuning=tuning)


def test_the_fast_path_leaves_whole_marks_and_repairs_to_the_general_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster, "MARK_SNAPSHOT_AFTER_BYTES", [10 * marks.INSTANCE_COST_BYTES])

    async def story(sim: SimCluster) -> None:
        node, general = sim.node(1), []
        await node.execute(b"first", timeout=WAIT)
        apply = marks.MarkedMachines.apply_marked
        monkeypatch.setattr(marks.MarkedMachines, "apply_marked", lambda *all_: general.append(1) or apply(*all_))
        for _ in range(40):
            await node.propose(b"a", timeout=WAIT)
        assert len(general) < 10
        assert len(stored(sim.machine(1).directory)) < 20
        for count in 44, 47:  # only one of two instances in a row can get the system state
            sim.machine(1).corruption = "commit_instance"
            calls = [node.propose(b"b", timeout=WAIT), node.execute(b"c", timeout=WAIT)]
            calls.append(node.propose(b"d", timeout=WAIT))
            assert sorted([await call for call in calls]) == [count - 2, count - 1, count]
            await node.read(None, timeout=WAIT)

    simulate(story, Notes, nodes=1, check_results=False)


@pytest.mark.parametrize("machine", [Table, *long_cases(ThreadTable)])
def test_repairs_have_an_end(machine: Any) -> None:
    class Hopeless(machine):  # type: ignore[misc]
        def apply(self, instance: int, value: bytes) -> object:
            raise paxos.CorruptState("always")

    async def story(sim: SimCluster) -> None:
        sim.cluster.may_raise = (paxos.CorruptState,)
        node = sim.node(1)
        group = await node.create_group("g", kind="hopeless", timeout=WAIT)
        with pytest.raises(paxos.StateMachineFailed, match="built again 3 times"):
            await group.execute(b"a", timeout=WAIT)
        assert alarms(sim, 1) == {"state-set-aside": 1, "state-corrupt": 1}
        assert sim.machine(1, group="g").calls.count("open_files") == 4

    simulate(story, kinds={"hopeless": Hopeless}, nodes=1)


@pytest.mark.parametrize(("at_start", "times"), [(False, 2), (True, 2), (False, 9)])
def test_corruption_in_a_new_folder_costs_only_another_attempt(at_start: bool, times: int) -> None:
    """Rule 58. The disk loses the first write to the folder that replaces a corrupt one."""
    errors: list[Exception] = []

    class Unlucky(Table):
        def open_files(self, directory: Path) -> None:
            assert not (directory / "torn").exists()
            super().open_files(directory)
            if errors:
                (directory / "torn").touch()
                raise errors.pop()

    async def story(sim: SimCluster) -> None:
        await sim.node(1).execute(b"a", timeout=WAIT)
        errors.extend([paxos.CorruptState("no head")] * times)
        if at_start:
            await sim.deploy(1)
        else:
            sim.machine(1).corruption = "commit_instance"
        if times > marks.MOST_REPAIRS:
            sim.cluster.may_raise = (paxos.CorruptState,)
            with pytest.raises(paxos.StateMachineFailed, match="no head"):
                await sim.node(1).execute(b"b", timeout=WAIT)
        else:
            assert await sim.node(1).execute(b"b", timeout=WAIT) == 2
        assert len(set_aside(sim, 1)) == 1

    simulate(story, Unlucky, nodes=1)


class Careless(Table):
    def apply(self, instance: int, value: bytes) -> object:
        with contextlib.suppress(Exception):
            return self.insert(value)
        return "failed"

    def read(self, query: object) -> object:
        with contextlib.suppress(Exception):
            return self.select()
        return "failed"


class Later:
    """A sequence that computes its items only when somebody takes them, in a generator."""

    def __init__(self, compute: Callable[[Any], object], items: Any) -> None:
        self.compute, self.items = compute, items

    def __len__(self) -> int:
        return len(self.items)

    def __getitem__(self, index: int) -> object:
        return self.compute(self.items[index])

    def __iter__(self) -> Any:
        return (self.compute(each) for each in self.items)


class Lazy(Careless):
    def apply_batch(self, instance: int, values: Any) -> Any:
        return Later(partial(self.apply, instance), values)

    def read_batch(self, queries: Any) -> Any:
        return Later(self.read, queries)


@pytest.mark.parametrize("machine", [Careless, *long_cases(Lazy)])
@pytest.mark.parametrize(("method", "key"), [("insert", None), ("insert", "takes the general path"), ("select", None)])
def test_corruption_that_the_state_machine_catches_is_no_result(machine: Any, method: str, key: str | None) -> None:
    async def story(sim: SimCluster) -> None:
        sim.cluster.compare = lambda *_: None  # type: ignore[method-assign]
        await sim.execute(b"a")
        sim.machine(1).corruption = method
        assert await sim.node(1).execute(b"b", key=key, timeout=WAIT) == 2
        with contextlib.suppress(paxos.NotAvailable):
            assert await sim.node(1).read(None, timeout=WAIT) == [b"a", b"b"]
        assert await sim.node(1).read(None, timeout=WAIT) == [b"a", b"b"]
        assert len(set_aside(sim, 1)) == 1

    simulate(story, machine, nodes=1)


@pytest.mark.long
def test_corruption_that_a_lazy_answer_catches_is_no_answer(tmp_path: Path) -> None:
    machine = Lazy()
    with paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), state_machine=lambda: machine) as node:
        node.execute(b"a", timeout=DEADLINE)
        machine.corruption = "select"
        with pytest.raises(paxos.NotAvailable, match="is corrupt"):
            node.read(None, timeout=DEADLINE)


@pytest.mark.long
def test_a_checkpoint_that_the_start_finds_corrupt_is_replaced() -> None:
    """The state needs no checkpoint for its start. But it needs one for its next repair."""

    async def story(sim: SimCluster) -> None:
        await sim.execute(b"a")
        await sim.node(1).admin.checkpoint()
        await sim.settle()
        world = sim.cluster.world
        head, files, rest = world.snapshot(0)
        await sim.crash(1)
        world.disable_checker()
        world.restore(
            0, (head, [(name, bytes(len(data)) if name.endswith(".data") else data) for name, data in files], rest)
        )
        await sim.start(1)
        assert "checkpoint-corrupt" in alarms(sim, 1)
        await until(sim, lambda: side(sim, 1).checkpoints.newest)

    simulate(story, Table, nodes=1, check_results=False)


def test_a_digest_may_find_the_corruption() -> None:
    async def story(sim: SimCluster) -> None:
        await sim.execute(b"a")
        sim.machine(1).corruption = "select"
        await until(sim, lambda: set_aside(sim, 1))

    simulate(story, Digested, nodes=1)


def test_a_failed_commit_stops_the_group_and_loses_nothing() -> None:
    class Failing(Table):
        def called(self, method: str) -> None:
            if self.corruption == method:
                raise OSError(errno.EIO, "the disk has failed")

    async def story(sim: SimCluster) -> None:
        sim.cluster.may_raise = (OSError,)
        await sim.execute(b"a")
        sim.machine(1).corruption = "commit_instance"
        with pytest.raises(paxos.StateMachineFailed):
            await sim.node(1).execute(b"b")
        await sim.node(1).create_group("g", kind="table", timeout=WAIT)
        assert await (await sim.deploy(1)).read(None, timeout=WAIT) == [b"a", b"b"]
        assert not set_aside(sim, 1)

    simulate(story, Failing, kinds={"table": Table}, nodes=1)


@pytest.mark.parametrize(
    ("machine", "method", "nodes", "checkpoint", "mark_snapshot_after"),
    [
        (Notes, "commit_instance", 1, False, 1),
        *long_cases(
            (ThreadNotes, "insert", 1, True, 1 << 20),
            (Notes, "commit_instance", 3, True, 1 << 20),
            (ThreadNotes, "commit_instance", 3, False, 1 << 20),
            (Notes, "open_files", 1, True, 1),
        ),
    ],
)
def test_a_state_goes_on_when_a_full_disk_has_room(
    monkeypatch: pytest.MonkeyPatch, machine: Any, method: str, nodes: int, checkpoint: bool, mark_snapshot_after: int
) -> None:
    monkeypatch.setattr(cluster, "MARK_SNAPSHOT_AFTER_BYTES", [mark_snapshot_after])
    full: set[tuple[Path, str]] = set()
    room: list[bool] = []
    monkeypatch.setattr(Folders, "has_space", lambda *_: bool(room))

    def watching(restore: Callable[..., None], real: Any, sizes: list[int]) -> Callable[..., None]:
        def watched(table: Any, reader: object, instance: int = -1) -> None:
            restore(table, reader, instance)
            if table is real:
                sizes.append(len(table.rows))

        return watched

    class Full(machine):  # type: ignore[misc]
        def called(self, method: str) -> None:
            self.calls.append(method)
            if (self.directory, method) in full:
                raise OSError(errno.ENOSPC, "No space left on device")

    async def story(sim: SimCluster) -> None:
        sim.cluster.may_raise = (OSError,)
        node, last = sim.node(1), sim.node(nodes)
        await node.execute(b"a", key="a", timeout=WAIT)
        if checkpoint:
            await node.admin.checkpoint()
        await node.execute(b"b", key="b", timeout=WAIT)
        state = sim.machine(1)
        full.update({(state.directory, method), (state.directory, "commit_instance")})
        with contextlib.suppress(paxos.StateMachineFailed):
            await last.execute(b"c", timeout=WAIT)
        await until(sim, lambda: side(sim, 1).error)
        await last.create_group("meanwhile", kind="notes", timeout=WAIT)
        await sim.sleep(3)
        table, sizes = side(sim, 1).applier.machines.system.table, []
        monkeypatch.setattr(type(table), "restore", watching(type(table).restore, table, sizes))
        before = len(table.rows)
        assert alarms(sim, 1) == {"disk-full": 1}
        room.append(True)
        await until(sim, lambda: alarms(sim, 1)["disk-full"] > 1)  # the room is too small
        state.calls.clear()
        full.clear()
        await until(sim, lambda: "open_files" in state.calls and side(sim, 1).error is None)
        assert await node.read(None, consistency="stale", timeout=WAIT) == [b"a", b"b", b"c"]
        assert sizes == [before], "the table of groups never goes back"
        assert state.calls.count("insert") == 1, "the state is neither restored nor built again"
        assert "restore" not in state.calls
        assert await node.execute(b"b", key="b", timeout=WAIT) == 2
        assert await node.execute(b"d", timeout=WAIT) == 4
        assert await node.group("meanwhile").execute(b"x", timeout=WAIT) == 1
        assert list(alarms(sim, 1)) == ["disk-full"]
        assert not set_aside(sim, 1)
        await same_system_states(sim)

    simulate(story, Full, kinds={"notes": machine}, nodes=nodes)


@pytest.mark.parametrize(
    ("code", "cause"), [(errno.ENOSPC, "the disk is full"), (errno.EMFILE, "too many files are open")]
)
def test_the_alarm_names_what_a_state_lacks(monkeypatch: pytest.MonkeyPatch, code: int, cause: str) -> None:
    monkeypatch.setattr(Folders, "has_space", lambda *_: False)

    class Lacking(Notes):
        def apply(self, instance: int, value: bytes) -> None:
            raise OSError(code, "no room")

    async def story(sim: SimCluster) -> None:
        sim.cluster.may_raise = (OSError,)
        with contextlib.suppress(paxos.StateMachineFailed):
            await sim.node(1).execute(b"a", timeout=WAIT)
        assert side(sim, 1).alarms.raised[-1].text.startswith(cause)
        assert alarms(sim, 1) == {"disk-full": 1}

    simulate(story, Lacking, nodes=1)


@pytest.mark.parametrize("case", ["new", "restarted", "outrun"])
def test_a_group_that_starts_on_a_full_disk_waits_for_room(monkeypatch: pytest.MonkeyPatch, case: str) -> None:
    full: set[Path] = set()
    monkeypatch.setattr(Folders, "has_space", lambda *_: not full)

    class Full(Brief):
        def open_files(self, directory: Path) -> None:
            super().open_files(directory)
            if full.intersection(directory.parents):
                raise OSError(errno.ENOSPC, "No space left on device")

    async def story(sim: SimCluster) -> None:
        sim.cluster.may_raise = (OSError,)
        if case == "new":
            full.update(root(sim, node) for node in (1, 2, 3))
            await sim.node(1).create_group("dropped", kind="full", timeout=WAIT)
            await sim.node(1).drop_group("dropped", timeout=WAIT)
            full.intersection_update({root(sim, 3)})
        group = await sim.node(1).create_group("g", kind="full", timeout=WAIT)
        await group.execute(b"a", timeout=WAIT)
        if case != "new":
            await sim.settle()
            full.add(root(sim, 3))
            await sim.crash(3)
            if case == "outrun":
                await outrun(sim, "g")
            await sim.start(3)
        await group.execute(b"b", timeout=WAIT)
        await sim.sleep(3)
        assert list(alarms(sim, 3)) == ["disk-full"]
        if case == "outrun":
            await until(sim, lambda: side(sim, 3, "g").engine.first_instance() > 10)
            # The answer comes after the restore.
            monkeypatch.setattr(marks.MarkedMachines, "on_log_chain", lambda *_: None)
        full.clear()
        await until(sim, lambda: side(sim, 3, "g").error is None)
        await sim.node(3).group("g").execute(b"c", timeout=WAIT)
        assert await sim.node(3).group("g").read(None, timeout=WAIT) == await group.read(None, timeout=WAIT)
        assert len(set_aside(sim, 3)) == (case == "outrun"), "a state that no log has confirmed may be a last copy"
        await same_system_states(sim, "g")

    simulate(story, kinds={"full": Full})


@pytest.mark.parametrize("case", ["restarted", "alone", "saved", "outrun"])
def test_a_first_group_that_starts_on_a_full_disk_waits_for_room(monkeypatch: pytest.MonkeyPatch, case: str) -> None:
    full: set[Path] = set()
    monkeypatch.setattr(Folders, "has_space", lambda *_: not full)
    last = 1 if case == "alone" else 3

    class Full(Brief):
        def open_files(self, directory: Path) -> None:
            super().open_files(directory)
            if full.intersection(directory.parents):
                raise OSError(errno.ENOSPC, "No space left on device")

    async def story(sim: SimCluster) -> None:
        sim.cluster.may_raise = (OSError,)
        await (await sim.node(1).create_group("g", kind="table", timeout=WAIT)).execute(b"g", timeout=WAIT)
        await sim.execute(b"a")
        await sim.settle()
        if case == "saved":
            await outrun(sim)
            await sim.settle()
            await sim.node(3).admin.checkpoint()
        full.add(root(sim, last))
        await sim.crash(last)
        if case == "outrun":
            await outrun(sim)
        await sim.start(last)
        await sim.sleep(3)
        if case != "alone":
            await sim.node(1).create_group("new", kind="table", timeout=WAIT)
        assert list(alarms(sim, last)) == ["disk-full"]
        with pytest.raises(paxos.NotAvailable, match="No space"):  # UnknownGroup would be a lie
            await sim.node(last).group("g").read(None)
        full.clear()
        await until(sim, lambda: side(sim, last).error is None)
        await sim.node(last).execute(b"b", timeout=WAIT)
        assert await sim.node(last).read(None, timeout=WAIT) == await sim.node(1).read(None, timeout=WAIT)
        assert await sim.node(last).group("g").read(None, timeout=WAIT) == [b"g"]
        assert case == "alone" or await sim.node(last).group("new").read(None, timeout=WAIT) == []
        assert len(set_aside(sim, last)) == (case == "outrun")
        await same_system_states(sim)

    simulate(story, Full, nodes=last, kinds={"table": Table})


@pytest.mark.long
def test_a_cluster_that_is_bootstrapped_on_a_full_disk_gets_its_schema(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(Folders, "prepare", refuse)
    monkeypatch.setattr(Folders, "has_space", lambda *_: False)
    with paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), state_machine=Notes) as node:
        wait_until(lambda: node.status().chosen, "the failed node leads")
        monkeypatch.undo()
        wait_until(lambda: node.status().state_machine_error is None, "the node has found room")
        assert node.execute(b"a", timeout=DEADLINE) == 1


def test_the_checkpoints_of_a_state_that_has_shrunk_give_their_room_back(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "WORTH_FREEING_BYTES", 20_000)

    class Shrinks(Table):
        size = 0
        copies = 0

        def apply(self, instance: int, value: bytes) -> object:
            self.size = int(value)
            return None

        def stored_bytes(self) -> int:
            return self.size // 10  # a snapshot may be larger than the state

        def snapshot(self, writer: paxos.SnapshotWriter) -> None:
            self.copies += 1
            if self.corruption:
                raise OSError("the disk has failed")
            writer.write(random.Random(0).randbytes(self.size))

    async def story(sim: SimCluster) -> None:
        def large() -> list[bool]:
            return [each.stored > 50_000 for each in side(sim, 1).checkpoints.store.list()]

        sim.cluster.may_raise = (OSError,)
        for size in b"100000", b"90000":
            await sim.execute(size)
            await sim.node(1).admin.checkpoint()
        await sim.execute(b"60000")
        await sim.sleep(25)
        assert sim.machine(1).copies == 2, "a small change is not worth a checkpoint"
        sim.machine(1).corruption = "no room"
        await sim.execute(b"1000")
        await until(sim, lambda: sim.machine(1).copies == 3)
        await sim.sleep(25)
        assert large() == [True, True], "nothing has replaced them"
        old = side(sim, 1).checkpoints.retention
        sim.machine(1).corruption = ""
        await until(sim, lambda: sim.machine(1).copies == 4)
        await until(sim, lambda: large() == [False, True] and not old._removals)
        for _ in range(2):
            old.remove_oversized()
        assert old._removals == 1, "removals do not pile up behind a slow disk"
        await until(sim, lambda: large() == [False])

    simulate(story, Shrinks, nodes=1, check_results=False)


def test_a_first_group_that_fails_during_its_repair_does_not_deny_a_new_group() -> None:
    """The repair replays into a scratch table of groups. So the real table stays behind, and the node must know that."""
    errors = [paxos.CorruptState("a page is wrong"), RuntimeError("the rebuilt state fails, too")]

    class Unlucky(Table):
        def apply(self, instance: int, value: bytes) -> Any:
            if value == b"unlucky" and errors and self.directory.is_relative_to(root(sim, 1)):
                raise errors.pop(0)
            return super().apply(instance, value)

    async def story() -> None:
        await sim.node(2).execute(b"unlucky", timeout=WAIT)
        await until(sim, lambda: "apply-failed" in alarms(sim, 1))
        await sim.node(2).create_group("new", kind="table", voters=[2, 3], timeout=WAIT)
        with pytest.raises(paxos.NotAvailable, match="must ask the first group"):
            await sim.node(1).group("new").read(None, timeout=1)

    with SimCluster(Unlucky, kinds={"table": Table}, faults="none", limit=600) as sim:
        sim.cluster.may_raise = (RuntimeError,)
        sim.run(story())


def test_a_repair_goes_on_when_a_full_disk_has_room() -> None:
    class Full(Table):
        full = False

        def restore(self, reader: paxos.SnapshotReader) -> None:
            super().restore(reader)
            if self.full:
                self.db.execute("pragma max_page_count = 1")
                self.db.execute("insert into rows values (zeroblob(99999))")

    async def story(sim: SimCluster) -> None:
        sim.cluster.may_raise = (sqlite3.OperationalError,)
        await sim.execute(b"a")
        await sim.node(1).admin.checkpoint()
        sim.machine(1).corruption, sim.machine(1).full = "insert", True
        with pytest.raises(paxos.StateMachineFailed, match="full"):
            await sim.node(1).execute(b"b", timeout=WAIT)
        sim.machine(1).full = False
        await until(sim, lambda: side(sim, 1).error is None)
        assert await sim.node(1).read(None, timeout=WAIT) == [b"a", b"b"]
        assert len(set_aside(sim, 1)) == 1

    simulate(story, Full, nodes=1)


def test_a_real_node_repairs_a_file_that_is_no_database(tmp_path: Path) -> None:
    options: Any = {"node_id": 1, "cluster": book(1), "state_machine": Table}
    with paxos.SyncNode.open(tmp_path, **options) as node:
        node.execute(b"a", timeout=DEADLINE)
        node.admin.checkpoint()
        node.execute(b"b", timeout=DEADLINE)
    (tmp_path / "state/0/db").write_bytes(b"garbage" * 1000)
    with paxos.SyncNode.open(tmp_path, **options) as node:
        assert node.read(None, timeout=DEADLINE) == [b"a", b"b"]
    assert (tmp_path / "set-aside/001/state/db").read_bytes() == b"garbage" * 1000
    assert "a stored state that was set aside" in str(verify(tmp_path))


def test_a_failed_repair_names_the_file(monkeypatch: pytest.MonkeyPatch) -> None:
    class Corrupt(Table):
        def apply(self, instance: int, value: bytes) -> Any:
            raise paxos.CorruptState("always")

    def refuse(*_: object) -> None:
        raise PermissionError(13, "Permission denied", "data/set-aside")

    async def story(sim: SimCluster) -> None:
        sim.cluster.may_raise = (paxos.CorruptState,)
        group = await sim.node(1).create_group("g", kind="corrupt", timeout=WAIT)
        monkeypatch.setattr("paxos.group.system.marked_machines.MarkedMachines.empty_folders", refuse)
        with pytest.raises(paxos.StateMachineFailed, match="data/set-aside"):
            await group.execute(b"a", timeout=WAIT)

    simulate(story, kinds={"corrupt": Corrupt}, nodes=1)
