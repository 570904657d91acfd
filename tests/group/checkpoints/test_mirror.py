"""Checkpoints that a copy of the state machine makes in a child process, and checkpoints that the node makes itself."""

import asyncio
import functools
import math
import os
import random
import re
import signal
import subprocess
import sys
import textwrap
import threading
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any, cast
from unittest.mock import Mock

import pytest

import mirror_machines as machines
import paxos
from descriptors import no_free_descriptors, use_up
from marks import long_cases
from nodes import Cluster, cluster, until
from paxos.errors import CheckpointFailed, ConfigError, StorageError
from paxos.group.checkpoints import chosen, mirror
from paxos.group.checkpoints.checkpoint_store import CheckpointStore, Manifest
from paxos.group.checkpoints.mirror import Mirror, MirrorJob, why_no_mirror
from paxos.group.checkpoints.snapshot import Cut, Writing, has_checkpoints, restore_machines
from paxos.group.system.group_table import GroupTable
from paxos.group.system.machines import Machines
from paxos.group.system.records import SYSTEM_ID
from paxos.group.system.skip_list import SkipList
from paxos.machine.statemachine import make_machines
from paxos.native.engine.formats import NEWEST_FORMAT
from paxos.native.log._data_dir import DataDir, segment_number
from paxos.native.log._log_tail import LogReader
from paxos.syscalls import PORTABLE
from ports import free_port

pytestmark = pytest.mark.slow

DEADLINE = 60.0


def job_of(node: paxos.Node, path: Path, factory: Any, **options: Any) -> MirrorJob:
    """A job for everything that the node has applied so far."""
    status = node._engine.group(0).status()  # type: ignore[attr-defined]
    applied, chain = node._calls.group.applied + 1, node._calls.group.applier.chain
    cut = Cut(applied, chain, bytes.fromhex(status.cluster_token), b"members")
    return MirrorJob(str(path), status.node_id, status.incarnation, cut, factory, **options)


def make_checkpoint(job: MirrorJob) -> Manifest:
    return Mirror(job).run()


def make_inline(machines: Any, store: CheckpointStore, cut: Cut) -> Manifest:
    with Writing(store, cut) as writing:
        writing.take(machines)
        return writing.commit()


def machine_of(node: paxos.Node, id_: int = 0) -> Any:
    return node._calls.group.proposals.machines[id_]


class Checkpoints:
    """The checkpoints in a data directory."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.folder = DataDir(path)
        self.store = CheckpointStore(self.folder.files())

    def __enter__(self) -> Checkpoints:
        return self

    def __exit__(self, *exception: object) -> None:
        self.folder.close()

    def restored(self, manifest: Manifest, factory: Any) -> Any:
        made = make_machines(factory)
        there = any(entry.machine == SYSTEM_ID for entry in manifest.entries)  # a node made the checkpoint
        machines = Machines(made, {}, SkipList(), table=GroupTable()).machines if there else made
        restore_machines(self.store, manifest, machines)
        return made


BEFORE: set[int] = set()
"""Child processes that other tests have left, for example the server of a pool."""


@pytest.fixture(autouse=True)
def _only_its_own() -> None:
    BEFORE.clear()
    BEFORE.update(children())


def children() -> list[int]:
    while True:
        found = []
        try:
            for task in Path("/proc/self/task").iterdir():
                found += [int(pid) for pid in (task / "children").read_text().split()]
        except FileNotFoundError, ProcessLookupError:
            continue  # a thread has ended meanwhile, and its children belong to another one
        break
    return [pid for pid in found if pid not in BEFORE]


def descriptors() -> Counter[str]:
    """The open files of this process, but not those of logs: new segments are made at any time."""
    links = [f"/proc/self/fd/{fd}" for fd in os.listdir("/proc/self/fd")]
    return Counter(name for link in links if os.path.lexists(link) and "/log/" not in (name := os.readlink(link)))


def nothing_left(path: Path, *instances: int) -> None:
    """No child process, no temporary file, and only these checkpoints."""
    assert children() == []
    others = {"members", f"founded-{NEWEST_FORMAT}"}  # the last known members and the first format are kept there, too
    names = sorted(set(os.listdir(path / "checkpoints")) - others)
    assert {name for name in names if name.endswith(".manifest")} == {f"{i:016x}.manifest" for i in instances}
    assert {name[:16] for name in names} == {f"{i:016x}" for i in instances}


async def written(nodes: dict[int, paxos.Node], count: int, size: int = 100, machine: int = 0) -> None:
    dice = random.Random(count)
    for i in range(count):
        await nodes[1 + i % len(nodes)].propose(dice.randbytes(size), timeout=DEADLINE, machine=machine)


async def level(nodes: dict[int, paxos.Node]) -> None:
    await until(
        lambda: len({(n.status().result().applied, n.status().result().chosen) for n in nodes.values()}) == 1,
        "all nodes have caught up",
    )


def run(story: Any) -> None:
    asyncio.run(story)


@pytest.mark.parametrize("part", [slice(2, 3), *long_cases(slice(2))], ids=["one node", "the others"])
def test_a_mirror_makes_a_checkpoint_of_the_nodes_state(tmp_path: Path, part: slice) -> None:
    """On every node, while new values are chosen. The second checkpoint starts from the first."""

    async def story() -> None:
        async with cluster(tmp_path, machine=machines.Journal) as nodes:
            await written(nodes, 50)
            await level(nodes)
            before = descriptors()
            for i, node in list(nodes.items())[part]:
                path = tmp_path / str(i)
                first = job_of(node, path, machines.Journal)
                values = list(machine_of(node).values)
                writing = asyncio.create_task(written(nodes, 30))
                manifest = await asyncio.to_thread(make_checkpoint, first)
                await writing
                assert (manifest.instance, manifest.chain, manifest.cluster_token, manifest.membership) == (
                    first.cut.instance, first.cut.chain, first.cut.cluster_token, b"members"
                )  # fmt: skip
                with Checkpoints(path) as checkpoints:
                    assert checkpoints.store.list() == [manifest]
                    assert {entry.machine for entry in manifest.entries} == {0, SYSTEM_ID}
                    copy = checkpoints.restored(manifest, machines.Journal)[0]
                    assert copy.values == values
                    assert copy.applied_before == first.cut.instance
                await level(nodes)
                second = job_of(node, path, machines.Journal)
                manifest = await asyncio.to_thread(make_checkpoint, second)
                with Checkpoints(path) as checkpoints:
                    copy = checkpoints.restored(manifest, machines.Journal)[0]
                    assert copy.values == machine_of(node).values
                    # Only new values were applied.
                    assert copy.applied_before == second.cut.instance - first.cut.instance
                nothing_left(path, first.cut.instance, second.cut.instance)
            assert not descriptors() - before

    run(story())


@pytest.mark.long
def test_a_large_group_has_one_mirror_at_a_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without a mirror, a checkpoint of a large group would stop all groups of the node."""
    monkeypatch.setattr("paxos.group.checkpoints.maker.SMALL_IN_MEMORY_BYTES", 0)
    monkeypatch.setattr("paxos.group.checkpoints.checkpoint_manager.STALL_SECONDS", math.inf)  # also on a slow machine
    jobs: list[int] = []
    running: list[int] = []

    class Noted(Mirror):
        def __init__(self, job: MirrorJob) -> None:
            assert not running
            running.append(job.group)
            jobs.append(job.group)
            super().__init__(job)

        def run(self) -> Manifest:
            try:
                return super().run()
            finally:
                running.clear()

    monkeypatch.setattr("paxos.group.checkpoints.maker.Mirror", Noted)

    async def story() -> None:
        kinds: Any = {"journal": machines.Journal}
        async with cluster(tmp_path, 1, machine=machines.Journal, kinds=kinds) as nodes:
            groups = [await nodes[1].create_group(name, kind="journal") for name in ("a", "b")]
            for number in range(20):
                await asyncio.gather(*(group.propose(b"%d" % number) for group in groups), nodes[1].propose(b"other"))
            made = await asyncio.gather(*(group.admin.checkpoint() for group in (*groups, nodes[1])))
            assert jobs == [1, 2, 0], "each group has waited for the mirror"
            own = nodes[1]._runtime.groups.get("a").checkpoints.store.list()
            assert [each.instance for each in own] == made[:1], "the node can delete the checkpoint later"
            folder = DataDir(tmp_path / "1")
            for id_ in (1, 2):
                store = CheckpointStore(folder.files().part(f"g{id_}-"))
                (manifest,) = store.list()
                assert manifest.instance == made[id_ - 1]
                copy: Any = Machines({0: machines.Journal()}, {}, SkipList()).machines
                restore_machines(store, manifest, copy)
                assert copy[0].values == [b"%d" % number for number in range(20)]
            folder.close()
            await groups[1].propose(b"more")
            monkeypatch.setattr("paxos.group.checkpoints.maker.SMALL_IN_MEMORY_BYTES", 1 << 20)
            await groups[1].propose_many([b""] * 2000)
            await groups[1].admin.checkpoint()
            assert jobs == [1, 2, 0], "its state is small, although it had many values"
            await groups[1].propose_many([bytes([n]) * 60_000 for n in range(20)])
            await groups[1].admin.checkpoint()
            assert jobs == [1, 2, 0, 2], "its last checkpoint was small, but a few values have made it large"

    run(story())


@pytest.mark.long
@pytest.mark.usefixtures("large_states")
def test_a_mirror_that_has_stalled_continues_although_its_log_is_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node has copied the values of the group meanwhile, and another group has had its own mirror."""
    monkeypatch.setattr("paxos.group.checkpoints.checkpoint_manager.STALL_SECONDS", 0.5)
    monkeypatch.setattr("paxos.group.checkpoints.checkpoint_manager.HANG_SECONDS", 10 * DEADLINE)
    os.mkfifo(pipe := tmp_path / "pipe")
    kinds: Any = {"paused": functools.partial(machines.Paused, str(pipe), os.getpid()), "journal": machines.Journal}
    values = [bytes([number]) * 60_000 for number in range(6)]

    async def story() -> None:
        async with Cluster(tmp_path, count=1, kinds=kinds) as c:
            slow, other = [await c.nodes[1].create_group(kind, kind=kind, timeout=DEADLINE) for kind in kinds]
            for value in values[:-1]:
                await slow.propose(value, timeout=DEADLINE)
            old = [path for path in (tmp_path / "1" / "log").iterdir() if segment_number(path.name) is not None]
            made = asyncio.ensure_future(slow.admin.checkpoint())
            writer = await asyncio.to_thread(pipe.open, "wb")
            with writer:
                pipe.unlink()
                await slow.propose(values[-1], timeout=DEADLINE)
                for _ in range(20):
                    await other.propose(values[0], timeout=DEADLINE)
                await until(
                    lambda: slow.status().result().first_instance and not any(map(Path.exists, old)),
                    "deleted",
                    3 * DEADLINE,
                )
                assert (await other.status()).checkpoint
                assert not made.done()
            assert 0 < await made < (await slow.status()).first_instance
        async with Cluster(tmp_path, count=1, kinds=kinds) as c:
            await c.nodes[1].group("paused").execute(b"last", timeout=DEADLINE)
            assert cast("Any", c.nodes[1].group("paused")._calls.group.applier.by_id[0]).values == [*values, b"last"]

    run(story())


@pytest.mark.usefixtures("large_states")
def test_a_mirror_reads_the_values_that_were_copied_out_of_the_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise each new attempt of a large group with a failing ``snapshot`` would stop all groups of the node."""

    async def story() -> None:
        kinds: Any = {"journal": machines.Journal}
        async with cluster(
            tmp_path, 1, machine=machines.Journal, kinds=kinds, tuning=paxos.Tuning(log_hold=0)
        ) as nodes:
            group = await nodes[1].create_group("a", kind="journal")
            await group.propose(b"copied")
            checkpoints = nodes[1]._runtime.groups.get("a").checkpoints
            checkpoints._schedule.pause(3600)
            checkpoints.unapplied.start_copy(0)
            await until(lambda: group.status().result().first_instance, "the log has given up the value")
            await group.propose(b"logged")
            monkeypatch.delattr("paxos.group.checkpoints.maker.Maker._make_in_process")
            monkeypatch.setattr(Mirror, "run", lambda self: mirror._make_checkpoint(self._job))
            monkeypatch.setattr(chosen, "LogReader", reader := Mock(wraps=LogReader))
            first_instance = (await group.status()).first_instance
            await group.admin.checkpoint()
            assert reader.call_args.kwargs["first"] == first_instance, (
                "the segment with earlier values may go at any time"
            )
            copy: Any = Machines({0: machines.Journal()}, {}, SkipList()).machines
            restore_machines(checkpoints.store, checkpoints.store.list()[0], copy)
            assert copy[0].values == [b"copied", b"logged"]
            assert not checkpoints.unapplied.size

    run(story())


def test_a_mirror_continues_after_a_segment_of_other_groups_was_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    parts, oldest = chosen._parts, [1]

    def interrupted(log: LogReader, end: int) -> Any:
        for part in parts(log, end):
            yield part
            if oldest[0] == 1:
                oldest[0] = 2
                raise StorageError("the segment was deleted")

    monkeypatch.setattr(chosen, "_parts", interrupted)
    monkeypatch.setattr(chosen, "_oldest_segment", lambda job: oldest[0])

    async def story() -> None:
        async with cluster(tmp_path, 1, machine=machines.Journal) as nodes:
            await written(nodes, 5)
            job = job_of(nodes[1], tmp_path / "1", machines.Journal)
            state: Any = mirror._replayed(job, nodes[1]._calls.group.checkpoints.store.files)
            assert state.machines[0].values == machine_of(nodes[1]).values

    run(story())


def test_a_mirror_ignores_the_values_of_other_groups(tmp_path: Path) -> None:
    async def story() -> None:
        kinds: Any = {"journal": machines.Journal}
        async with cluster(tmp_path, 1, machine=machines.Journal, kinds=kinds) as nodes:
            group = await nodes[1].create_group("other", kind="journal")
            for number in range(20):
                await asyncio.gather(group.propose(b"other"), nodes[1].propose(b"%d" % number))
            job = job_of(nodes[1], tmp_path / "1", machines.Journal)
            manifest = await asyncio.to_thread(make_checkpoint, job)
            with Checkpoints(tmp_path / "1") as checkpoints:
                copy = checkpoints.restored(manifest, machines.Journal)[0]
                assert copy.values == machine_of(nodes[1]).values == [b"%d" % number for number in range(20)]
                with checkpoints.store.open_stream(manifest, SYSTEM_ID, "groups") as stream:
                    assert b'"other"' in stream.read()

    run(story())


@pytest.mark.long
@pytest.mark.usefixtures("large_states")
def test_a_checkpoint_needs_no_free_descriptors(tmp_path: Path) -> None:
    """The program that the node runs in has used them up, for example for its clients."""

    async def story() -> None:
        async with cluster(tmp_path, 1, machine=machines.Journal) as nodes:
            await written(nodes, 50)
            job = job_of(nodes[1], tmp_path / "1", machines.Journal)
            with no_free_descriptors() as taken:
                manifest = await asyncio.to_thread(make_checkpoint, job)
                use_up(taken)
                await written(nodes, 1)
                assert await nodes[1].admin.checkpoint() > manifest.instance

    run(story())


@pytest.mark.long
def test_a_checkpoint_holds_several_state_machines(tmp_path: Path) -> None:
    factory = {
        0: machines.Journal,
        7: functools.partial(machines.make, b"tag"),
        9: machines.Journal,
        10: machines.Journal,
    }

    async def story() -> None:
        async with cluster(tmp_path, 1, machine=factory) as nodes:
            for id_ in (0, 7, 9, 0, 9):
                await written(nodes, 5, machine=id_)
            path = tmp_path / "1"
            for _ in range(2):
                manifest = await asyncio.to_thread(make_checkpoint, job_of(nodes[1], path, factory))
                with Checkpoints(path) as checkpoints:
                    copies = checkpoints.restored(manifest, factory)
                assert {id_: copy.values for id_, copy in copies.items()} == {
                    id_: machine_of(nodes[1], id_).values for id_ in factory
                }
                assert copies[7].tag == b"tag"
                assert len(copies[9].values) == 10
                assert copies[10].values == []
                await written(nodes, 1)

    run(story())


@pytest.mark.long
def test_a_mirror_starts_from_the_newest_checkpoint_that_verifies(tmp_path: Path) -> None:
    """Corrupt checkpoints are skipped, and so are those of another cluster or above the wanted instance. Without a
    usable one the mirror starts at the beginning of the log."""

    async def story() -> None:
        async with cluster(tmp_path, 1, machine=machines.Journal) as nodes:
            path = tmp_path / "1"
            made = []
            for _ in range(4):
                await written(nodes, 10, 2000)
                made.append(job_of(nodes[1], path, machines.Journal))
            old, corrupt, foreign, last = made
            await asyncio.to_thread(make_checkpoint, old)
            await asyncio.to_thread(make_checkpoint, corrupt)
            file = path / "checkpoints" / f"{corrupt.cut.instance:016x}-0.data"
            data = bytearray(file.read_bytes())
            data[len(data) // 2] ^= 1
            file.write_bytes(data)
            with Checkpoints(path) as checkpoints:
                make_inline(
                    {0: machines.Journal(b"foreign")}, checkpoints.store,
                    Cut(foreign.cut.instance, foreign.cut.chain, bytes(16), b""),
                )  # fmt: skip
                make_inline(
                    {0: machines.Journal(b"above")}, checkpoints.store,
                    Cut(last.cut.instance + 1, 0, last.cut.cluster_token, b""),
                )  # fmt: skip
            manifest = await asyncio.to_thread(make_checkpoint, last)
            with Checkpoints(path) as checkpoints:
                copy = checkpoints.restored(manifest, machines.Journal)[0]
            assert copy.values == machine_of(nodes[1]).values
            assert copy.applied_before == last.cut.instance - old.cut.instance

    run(story())


@pytest.mark.parametrize(
    ("factory", "message"),
    [
        (machines.Poisoned, "ValueError: that was the poison"),
        *long_cases(
            ({1: machines.Journal}, "has values for state machine 0"),
            (machines.Durable, "has already applied the instances up to 3.*in the node's own process"),
            (machines.Bare, "Bare cannot be put into a checkpoint"),
            (machines.Half, r"Half has snapshot\(\) but no restore\(\)"),
            (functools.partial(machines.Killed, os.getpid()), "SIGKILL"),
        ),
    ],
)
def test_an_error_in_the_child_process_is_reported(tmp_path: Path, factory: Any, message: str) -> None:
    async def story() -> None:
        async with cluster(tmp_path, 1, machine=machines.Journal) as nodes:
            await written(nodes, 5)
            await nodes[1].propose(b"poison")
            before = descriptors()
            job = job_of(nodes[1], tmp_path / "1", factory)
            with pytest.raises(CheckpointFailed, match=message) as caught:
                await asyncio.to_thread(make_checkpoint, job)
            assert f"instance {job.cut.instance}" in str(caught.value)
            assert "SIGKILL" in message or "Traceback" in caught.value.__notes__[0]
            nothing_left(tmp_path / "1")
            assert not descriptors() - before
            # The next checkpoint works.
            job = job_of(nodes[1], tmp_path / "1", machines.Journal)
            await asyncio.to_thread(make_checkpoint, job)
            nothing_left(tmp_path / "1", job.cut.instance)
            with pytest.raises(CheckpointFailed, match="exists already"):
                await asyncio.to_thread(make_checkpoint, job)
            nothing_left(tmp_path / "1", job.cut.instance)

    run(story())


def test_a_wrong_chain_checksum_prevents_the_checkpoint(tmp_path: Path) -> None:
    async def story() -> None:
        async with cluster(tmp_path, 1, machine=machines.Journal) as nodes:
            await written(nodes, 5)
            right = job_of(nodes[1], tmp_path / "1", machines.Journal)
            await written(nodes, 5)
            cut = Cut(right.cut.instance, right.cut.chain ^ 1, right.cut.cluster_token, b"")
            wrong = MirrorJob(right.directory, right.node_id, right.incarnation, cut, machines.Journal)
            with pytest.raises(CheckpointFailed, match="chain checksum at instance"):
                await asyncio.to_thread(make_checkpoint, wrong)
            nothing_left(tmp_path / "1")

    run(story())


async def appeared(file: Path) -> tuple[int, int]:
    """The process id and the niceness that a Stuck state machine has written to a file."""
    await until(file.exists, "the child is at work")
    pid, nice = file.read_text().split()
    return int(pid), int(nice)


def gone(pid: int) -> bool:
    """Whether a process has ended. A process that only waits to be reaped counts as ended."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except FileNotFoundError:
        return True


@pytest.mark.parametrize("where", ["apply", "snapshot"])
def test_cancelling_ends_the_child_process_and_leaves_nothing(
    tmp_path: Path, where: str, monkeypatch: pytest.MonkeyPatch, mirror_niceness: int
) -> None:
    """The child ends at once, at any moment of its work. A mirror that is cancelled before it runs starts no child."""
    monkeypatch.setattr("paxos.group.checkpoints.mirror.NICE_LEVEL", mirror_niceness)
    file = tmp_path / "stuck"
    factory = {5: machines.Journal, 0: functools.partial(machines.Stuck, str(file), os.getpid(), where)}

    async def story() -> None:
        async with cluster(tmp_path, 1, machine=machines.Journal) as nodes:
            await written(nodes, 5)
            before = descriptors()
            mirror = Mirror(job_of(nodes[1], tmp_path / "1", factory))
            running = asyncio.create_task(asyncio.to_thread(mirror.run))
            try:
                pid, nice = await appeared(file)
                assert nice == min(19, os.nice(0) + 10)
                adjusted = Path(f"/proc/{pid}/oom_score_adj").read_text()
                assert PORTABLE or adjusted == "1000\n", "without memory, the kernel ends the child, not the node"
                assert pid in children()
                if where == "snapshot":
                    assert os.listdir(tmp_path / "1" / "checkpoints")
            finally:
                mirror.cancel()
            with pytest.raises(CheckpointFailed, match="cancelled"):
                await asyncio.wait_for(running, DEADLINE)
            assert gone(pid)
            nothing_left(tmp_path / "1")
            assert not descriptors() - before
            mirror = Mirror(job_of(nodes[1], tmp_path / "1", factory))
            mirror.cancel()
            with pytest.raises(CheckpointFailed, match="cancelled"):
                mirror.run()
            nothing_left(tmp_path / "1")

    run(story())


def script(tmp_path: Path, text: str) -> Path:
    file = tmp_path / "service.py"
    file.write_text(textwrap.dedent(text))
    return file


def environment() -> dict[str, str]:
    return {
        **os.environ,
        "PYTHONPATH": os.pathsep.join([os.environ["PYTHONPATH"], *sys.path, str(Path(__file__).parent)]),
    }


SERVICE = """
    import asyncio, functools, os, sys, time
    from pathlib import Path
    import paxos
    import mirror_machines as machines
    from test_mirror import job_of, make_checkpoint

    class Mine(machines.Journal):
        pass

    async def main(factory, port):
        cluster = {{1: f"127.0.0.1:{{port}}"}}
        async with await paxos.Node.open("data", node_id=1, cluster=cluster, state_machine=factory) as node:
            for i in range(5):
                await node.propose(b"%d" % i, timeout=30)
            try:
                manifest = await asyncio.to_thread(make_checkpoint, job_of(node, Path("data"), factory))
                print("made", manifest.instance, flush=True)
            except paxos.errors.CheckpointFailed as error:
                print("failed", error, flush=True)

    {guard}asyncio.run(main({factory}, {port}))
"""


def serve(tmp_path: Path, guard: str, factory: str) -> str:
    file = script(tmp_path, SERVICE.format(guard=guard, factory=factory, port=free_port()))
    done = subprocess.run(
        [sys.executable, file],
        cwd=tmp_path,
        env=environment(),
        capture_output=True,
        text=True,
        timeout=DEADLINE,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


GUARD = 'if __name__ == "__main__": '


@pytest.mark.long
def test_a_mirror_prints_nothing_again(tmp_path: Path) -> None:
    loud = """machines.Journal):
        def apply_batch(self, instance, values):
            print("printed" * len(values))
            return values"""
    text = SERVICE.format(guard=GUARD, factory="Mine", port=free_port()).replace("machines.Journal):", loud)
    command = [sys.executable, str(script(tmp_path, text))]
    said = subprocess.check_output(command, cwd=tmp_path, env=environment(), stderr=subprocess.STDOUT, timeout=DEADLINE)
    assert [said.count(each) for each in (b"made ", b"printed")] == [1, 5], said


@pytest.mark.long
def test_a_state_machine_defined_in_a_script_can_be_mirrored(tmp_path: Path) -> None:
    assert serve(tmp_path, GUARD, "Mine").startswith("made ")
    assert (tmp_path / "data" / "checkpoints").exists()


@pytest.mark.long
def test_a_script_without_a_main_guard_gets_a_clear_error(tmp_path: Path) -> None:
    """The error says what to do. A state machine from another module gives no error, because the script is not imported
    then."""
    said = serve(tmp_path, "", "Mine")
    assert said.startswith("failed ")
    assert GUARD.strip(" :") in said
    assert "this import has opened a node" in said
    assert serve(tmp_path, "", "machines.Journal").startswith("made ")


@pytest.mark.long
def test_a_script_that_ends_or_hangs_on_import_fails_the_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    import types

    main = types.ModuleType("__main__")
    file = tmp_path / "main.py"
    main.__file__ = str(file)
    exec("import mirror_machines\nclass Mine(mirror_machines.Journal): pass", main.__dict__)
    monkeypatch.setitem(sys.modules, "__main__", main)
    cut = Cut(1, 0, bytes(16), b"")
    for text, message in [
        ("import sys; sys.exit(7)", "status 7.*if __name__"),
        ("import os; os._exit(7)", "status 7.*If the script.*if __name__"),
        ("x = 1", "AttributeError"),
        ("import time; time.sleep(3600)", "within 1 s.*if __name__"),
    ]:
        if "sleep" in text:  # on a busy machine, the other scripts may need longer
            monkeypatch.setattr("paxos.group.checkpoints.mirror.IMPORT_SECONDS", 1.0)
        file.write_text(text)
        with pytest.raises(CheckpointFailed, match=message):
            make_checkpoint(MirrorJob(str(tmp_path / "data"), 1, "0" * 32, cut, main.__dict__["Mine"]))
        nothing_left(tmp_path / "data")


@pytest.mark.long
def test_the_child_dies_with_its_parent(tmp_path: Path) -> None:
    """This also holds if the parent is killed while the child is busy."""
    factory = 'functools.partial(machines.Stuck, "stuck", os.getpid())'
    file = script(tmp_path, SERVICE.format(guard=GUARD, factory=factory, port=free_port()))
    with subprocess.Popen([sys.executable, file], cwd=tmp_path, env=environment()) as parent:
        try:

            async def story() -> None:
                pid, _ = await appeared(tmp_path / "stuck")
                assert not gone(pid)
                parent.send_signal(signal.SIGKILL)
                await until(lambda: gone(pid), "the child has died")

            run(story())
        finally:
            parent.kill()


def test_a_mirror_writes_no_faster_than_its_rate(tmp_path: Path) -> None:
    async def story() -> None:
        async with cluster(tmp_path, 1, machine=machines.Journal) as nodes:
            await written(nodes, 8, 1 << 16)
            begin = time.monotonic()
            await asyncio.to_thread(make_checkpoint, job_of(nodes[1], tmp_path / "1", machines.Journal, rate=1 << 20))
            assert time.monotonic() - begin > 0.4  # 512 KiB

    run(story())


def test_factories_that_cannot_be_mirrored_are_refused() -> None:
    def local() -> machines.Journal:
        return machines.Journal()

    good: list[Any] = [
        machines.Journal,
        machines.make,
        functools.partial(machines.make, b"x"),
        functools.partial(functools.partial(machines.make), tag=b"x"),
        {0: machines.Journal, 1: functools.partial(machines.Journal, b"y")},
        paxos.StateMachine,
    ]
    for factory in good:
        assert why_no_mirror(factory) is None
    bad: list[tuple[Any, str]] = [
        (local, "neither a class nor a function at the top of a module"),
        (lambda: machines.Journal(), "neither a class nor a function"),
        (machines.Journal(b"bound").snapshot, "snapshot is not"),
        (functools.partial(machines.Journal, threading.Lock()), "cannot be sent to another process"),
        (functools.partial(local), "neither a class nor a function"),
        ({0: machines.Journal, 5: local}, r"neither a class nor a function.*state machine 5"),
    ]
    for factory, message in bad:
        assert re.search(message, why_no_mirror(factory) or "")


def test_a_main_module_without_a_file_cannot_be_mirrored(monkeypatch: pytest.MonkeyPatch) -> None:
    import types

    main = types.ModuleType("__main__")
    exec("import mirror_machines\nclass Mine(mirror_machines.Journal): pass", main.__dict__)
    monkeypatch.setitem(sys.modules, "__main__", main)
    why = why_no_mirror(main.__dict__["Mine"])
    assert why is not None
    assert "has no file" in why


def test_a_mirror_gives_up_if_the_log_does_not_grow(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def story() -> None:
        async with cluster(tmp_path, 1, machine=machines.Journal) as nodes:
            await written(nodes, 5)
            job = job_of(nodes[1], tmp_path / "1", machines.Journal)
            monkeypatch.setattr(chosen, "LOG_WAIT_SECONDS", 0.2)
            with (
                LogReader(
                    job.directory, 1, job.incarnation, first=0, chain=0, end=job.cut.instance + 5, end_chain=0
                ) as log,
                pytest.raises(StorageError, match=r"no complete write at segment 1, offset .* its disk hangs"),
            ):
                list(chosen._parts(log, job.cut.instance + 5))

    run(story())


# ---- in the node's own process ----


@pytest.fixture
def checkpoints(tmp_path: Path) -> Any:
    with Checkpoints(tmp_path) as found:
        yield found


CUT = Cut(5, 77, bytes(range(16)), b"members")


def test_a_node_can_make_a_checkpoint_in_its_own_process(checkpoints: Checkpoints, tmp_path: Path) -> None:
    made: dict[int, Any] = {0: machines.Journal(b"t"), 3: machines.Journal()}
    made[0].values = [b"a", b""]
    made[3].values = [b"x" * 100, b"y"]
    manifest = make_inline(made, checkpoints.store, CUT)
    assert checkpoints.store.list() == [manifest]
    assert (manifest.instance, manifest.chain, manifest.cluster_token, manifest.membership) == (
        5,
        77,
        CUT.cluster_token,
        b"members",
    )
    copies = checkpoints.restored(manifest, {0: machines.Journal, 3: machines.Journal})
    assert {id_: copy.values for id_, copy in copies.items()} == {0: [b"a", b""], 3: [b"x" * 100, b"y"]}
    nothing_left(tmp_path, 5)


def test_state_machines_may_change_between_take_and_commit(checkpoints: Checkpoints, tmp_path: Path) -> None:
    made: dict[int, Any] = {0: machines.Journal(), 3: machines.Journal()}
    for machine in made.values():
        machine.values = [b"before"]
    with Writing(checkpoints.store, CUT) as writing:
        writing.take(made)
        for machine in made.values():
            machine.values = [b"after", b"it"]
        manifest = writing.commit()
    copies = checkpoints.restored(manifest, {0: machines.Journal, 3: machines.Journal})
    assert [copy.values for copy in copies.values()] == [[b"before"], [b"before"]]
    nothing_left(tmp_path, 5)


def failing(error: type[Exception]) -> Callable[[Any], None]:
    def fail(_: Any) -> None:
        raise error("on purpose")

    return fail


def test_a_failed_inline_checkpoint_leaves_nothing(
    checkpoints: Checkpoints, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    good, bad = machines.Journal(), machines.Journal()
    good.values = [b"x"]
    monkeypatch.setattr(bad, "snapshot", failing(RuntimeError))
    with pytest.raises(RuntimeError, match="on purpose"):
        make_inline({0: good, 1: bad}, checkpoints.store, CUT)
    nothing_left(tmp_path)
    manifest = make_inline({0: good}, checkpoints.store, CUT)
    assert checkpoints.restored(manifest, machines.Journal)[0].values == [b"x"]


def test_a_checkpoint_of_other_state_machines_is_refused(checkpoints: Checkpoints, tmp_path: Path) -> None:
    made: dict[int, Any] = {0: machines.Journal(), 3: machines.Journal()}
    made[3].values = [b"x"]
    manifest = make_inline(made, checkpoints.store, CUT)
    for factory, message in [
        (machines.Journal, "state machine 3, which this node does not have"),
        ({0: machines.Journal, 3: machines.Journal, 4: machines.Journal}, "no state of Journal"),
        ({0: machines.Bare, 3: machines.Journal}, r"no restore\(\)"),
        ({0: machines.Half, 3: machines.Journal}, "define both"),
    ]:
        with pytest.raises(ConfigError, match=message):
            checkpoints.restored(manifest, factory)


def test_checkpoints_need_snapshot_and_restore_in_every_state_machine() -> None:
    assert has_checkpoints({0: machines.Journal(), 1: machines.Journal()})
    assert not has_checkpoints({0: machines.Journal(), 1: machines.Bare()})
    with pytest.raises(ConfigError, match="define both"):
        has_checkpoints({0: machines.Bare(), 1: machines.Half()})
    with pytest.raises(ConfigError, match="empty mapping"):
        make_machines({})
    with pytest.raises(ConfigError, match="made a bytes"):
        make_machines(bytes)  # type: ignore[arg-type]
