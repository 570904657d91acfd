"""Large states: a checkpoint does not stop writes, a slow copy is no failure, and a restore does not stop the node."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import paxos
from nodes import DEADLINE, Cluster, run, until
from paxos.checkpoints import progress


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


class OnThread(Pinning):
    own_thread = True


class InFiles(Pinning):
    def snapshot_files(self, directory: Path) -> Callable[[], None]:
        def append(data: bytes) -> None:
            with (directory / "count").open("ab") as file:
                file.write(data)

        return self.pin(append)

    def restore_files(self, directory: Path) -> None:
        self.count = int((directory / "count").read_bytes()[:8])


class Endless(Pinning):
    """Writes as long as the gate is closed."""

    def idle(self, write: Callable[[bytes], object]) -> None:
        write(b" ")


class EndlessOnThread(Endless):
    own_thread = True


class EndlessFiles(Endless, InFiles):
    pass


class Unwilling(Pinning):
    def snapshot(self, writer: paxos.SnapshotWriter) -> Callable[[], None]:
        raise ValueError("on purpose")


class Typed(paxos.Replicated):
    count: int = 0

    @paxos.command
    def add(self) -> int:
        self.count += 1
        return self.count

    def snapshot(self, writer: paxos.SnapshotWriter) -> Callable[[], object]:
        return partial(writer.write, b"%8d" % self.count)

    def restore(self, reader: paxos.SnapshotReader) -> None:
        self.count = int(reader.read(8)) + 100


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


@pytest.mark.parametrize("machine", [Pinning, OnThread, InFiles])
def test_values_are_applied_while_a_function_writes_the_pinned_state(tmp_path: Path, machine: Any) -> None:
    async def story(c: Cluster, gate: Gate) -> None:
        making = await begin(c.nodes[1], gate)
        assert [await c.nodes[1].propose(b"x") for _ in range(3)] == [2, 3, 4]
        gate.open.set()
        await making
        assert gate.notes == ["begun", "released"]
        assert not (tmp_path / "1" / "snapshot").exists()
        await c.stop()
        await c.start()
        assert await c.nodes[1].read(None, timeout=DEADLINE) == 4, "the checkpoint has only the first value"

    play(tmp_path, story, machine)


def test_a_replicated_class_may_return_a_function(tmp_path: Path) -> None:
    async def story(c: Cluster) -> None:
        await c.nodes[1].execute(Typed.add())
        await c.nodes[1].admin.checkpoint()
        await c.stop()
        await c.start()
        assert await c.nodes[1].execute(Typed.add()) == 102

    run(tmp_path, story, machine=Typed, count=1, check_results=False)


@pytest.mark.parametrize("machine", [Pinning, InFiles, {0: Pinning, 1: Unwilling}, {0: Pinning, 1: InFiles}])
def test_each_function_is_called_once_although_the_checkpoint_fails(tmp_path: Path, machine: Any) -> None:
    async def story(c: Cluster, gate: Gate) -> None:
        await c.nodes[1].propose(b"x", machine=0)
        gate.fails = True
        gate.open.set()
        with pytest.raises(ValueError, match="on purpose"):
            await c.nodes[1].admin.checkpoint()
        assert gate.notes == ["begun", "released"] * (2 if machine == {0: Pinning, 1: InFiles} else 1)
        assert not list(tmp_path.glob("1/checkpoints/0*"))
        assert not (tmp_path / "1" / "snapshot").exists()

    play(tmp_path, story, machine)


@pytest.mark.parametrize("machine", [Endless, EndlessOnThread])
def test_a_close_ends_the_copy(tmp_path: Path, machine: Any) -> None:
    async def story(c: Cluster, gate: Gate) -> None:
        making = await begin(c.nodes[1], gate)
        await c.stop()
        assert gate.notes == ["begun", "released"]
        with pytest.raises(paxos.NodeClosed):
            await making

    play(tmp_path, story, machine)


def test_a_drop_ends_the_copy(tmp_path: Path) -> None:
    gate = Gate()

    async def story(c: Cluster) -> None:
        making = await begin(await c.nodes[1].create_group("shop", kind="endless"), gate)
        await c.nodes[1].drop_group("shop")
        await until(lambda: gate.notes == ["begun", "released"], "the copy has ended")
        with pytest.raises(paxos.PaxosError):
            await making

    run(tmp_path, story, count=1, kinds={"endless": partial(Endless, gate)}, mirror=False)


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

    play(tmp_path, story, {0: Pinning, 1: InFiles}, checkpoint_rate=64 << 10)
