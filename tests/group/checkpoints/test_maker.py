"""The size of a state decides whether a mirror makes its checkpoint, wherever the state keeps its bytes."""

from __future__ import annotations

import array
import asyncio
import io
import math
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import msgspec
import pytest

import paxos
from paxos.group.checkpoints import maker as maker_module
from paxos.group.checkpoints.maker import SMALL_IN_MEMORY_BYTES, Maker
from paxos.group.checkpoints.snapshot import HeldSnapshots
from ports import free_ports
from support.failing import Sum


@dataclass(slots=True)
class Slotted:
    text: str


class Entry(msgspec.Struct):
    text: str


class UntrackedEntry(msgspec.Struct, gc=False):
    text: str


def in_a_cycle(text: str) -> object:
    cycle: list[object] = [text]
    cycle.append(cycle)
    return cycle


SHAPES: dict[str, Callable[[str], object]] = {
    "value": lambda text: {"key": text},
    "key": lambda text: {text: 0},
    "key of a defaultdict": lambda text: defaultdict(int, {text: 0}),
    "key of an OrderedDict": lambda text: OrderedDict({text: 0}),
    "nested": lambda text: deque([({text},)]),
    "cycle": in_a_cycle,
    "slots": Slotted,
    "struct": Entry,
    "struct without gc": UntrackedEntry,
    "array": lambda text: array.array("B", text.encode()),
    "view": lambda text: memoryview(text.encode()),
    "file": lambda text: io.BytesIO(text.encode()),
}


@pytest.mark.parametrize("shape", SHAPES)
def test_only_a_large_state_needs_a_mirror(shape: str) -> None:
    for size in (100, SMALL_IN_MEMORY_BYTES + 1):
        machine = Sum()
        vars(machine)["state"] = SHAPES[shape]("x" * size)
        maker = Maker(Mock(first_instance=lambda: 0), Mock(), Mock(), Mock(), Mock(by_id={0: machine}), Path(), Sum)
        assert maker.needs_mirror(None) == (size > SMALL_IN_MEMORY_BYTES)


# ---- a copy in memory in place of the mirror ----

TRIES_MEMORY = Maker._tries_memory


class Shelf(paxos.Replicated):
    items: tuple[bytes, ...] = ()

    @paxos.command
    def put(self, key: int, size: int) -> None:
        self.items += (bytes([key]) * size,)

    @paxos.query
    def sizes(self) -> list[int]:
        return [value.count(key) for key, value in enumerate(self.items, 1)]


class OwnThread(Shelf):
    own_thread = True


class OwnSnapshot(paxos.StateMachine):
    """Holds one item, and has the calls of a Shelf."""

    item = b""

    @staticmethod
    def put(key: int, size: int) -> bytes:
        return b"%d" % size

    @staticmethod
    def sizes() -> None:
        return None

    def apply(self, instance: int, value: bytes) -> None:
        self.item = bytes(int(value))

    def read(self, query: object) -> list[int]:
        return [len(self.item)]

    def snapshot(self, writer: paxos.SnapshotWriter) -> None:
        writer.write(self.item)

    def restore(self, reader: paxos.SnapshotReader) -> None:
        self.item = b"".join(iter(lambda: reader.read(1 << 20), b""))


@pytest.fixture
def makers(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Every log counts as long, and no node as alone. The list names each attempt in memory, and each mirror.

    No child process starts.
    """
    found: list[str] = []
    take = HeldSnapshots.take

    def noted(self: HeldSnapshots, machines: Any) -> None:
        found.append("memory")
        take(self, machines)

    def mirror(self: Maker, cut: Any, done: Any, *rest: object) -> None:
        found.append("mirror")
        self._make_here(cut, done)

    def tries_memory(self: Maker, newest: Any) -> bool:
        with patch.object(self, "_engine", Mock(alone=False, node=self._engine.node)):
            return TRIES_MEMORY(self, newest)

    monkeypatch.setattr(Maker, "_tries_memory", tries_memory)
    monkeypatch.setattr(maker_module, "LONG_LOG_BYTES", 0)
    monkeypatch.setattr(maker_module, "LONGEST_SNAPSHOT_SECONDS", math.inf)
    monkeypatch.setattr(HeldSnapshots, "take", noted)
    monkeypatch.setattr(Maker, "_make_in_mirror", mirror)
    return found


def checkpoints(path: Path, sizes: list[int], kind: Any = Shelf, **options: Any) -> None:
    """Makes a checkpoint after each value. Then checks that a restart finds the state, and the table of groups."""
    (port,) = free_ports(1)
    options |= {"node_id": 1, "cluster": {1: f"127.0.0.1:{port}"}, "state_machine": kind, "kinds": {"shelf": Shelf}}

    async def story() -> None:
        async with paxos.Node.open(path, **options) as node:
            await node.create_group("other", kind="shelf")
            for key, size in enumerate(sizes, 1):
                await node.execute(kind.put(key, size))
                node._runtime.first.checkpoint(made := asyncio.get_running_loop().create_future())
                await made
        async with paxos.Node.open(path, **options) as node:
            assert await node.read(kind.sizes()) == sizes
            assert await node.group("other").read(Shelf.sizes()) == []

    asyncio.run(story())


class WithTable(paxos.Replicated):
    rows: paxos.Table[int, bytes]

    @paxos.command
    def put(self, key: int, size: int) -> None:
        self.rows[key] = bytes(size)

    @paxos.query
    def sizes(self) -> list[int]:
        return [*map(len, self.rows.values())]


def test_tables_of_any_size_need_no_mirror(tmp_path: Path, makers: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(maker_module, "LONG_LOG_BYTES", 1 << 30)
    monkeypatch.setattr(maker_module, "MOST_HELD_BYTES", 1 << 20)
    checkpoints(tmp_path, [9 << 20, 100], WithTable)
    assert makers == ["memory", "memory"]


@pytest.mark.parametrize("kind", [Shelf, OwnThread])
def test_a_long_log_needs_no_mirror_if_the_snapshot_is_quick(
    tmp_path: Path, makers: list[str], kind: type[Shelf]
) -> None:
    checkpoints(tmp_path, [3 << 20, 100], kind)
    assert makers == ["memory", "memory"]


@pytest.mark.parametrize(("limit", "value"), [("LONGEST_SNAPSHOT_SECONDS", -1.0), ("MOST_HELD_BYTES", 1 << 20)])
def test_a_slow_or_large_snapshot_is_left_to_the_mirror_and_not_tried_again(
    tmp_path: Path, makers: list[str], monkeypatch: pytest.MonkeyPatch, limit: str, value: float
) -> None:
    monkeypatch.setattr(maker_module, limit, value)
    checkpoints(tmp_path, [3 << 20, 100])
    assert makers == ["memory", "mirror", "mirror"]


@pytest.mark.parametrize("why", ["own snapshot", "rate", "short log", "alone"])
def test_some_snapshots_are_never_taken_into_memory(
    tmp_path: Path, makers: list[str], monkeypatch: pytest.MonkeyPatch, why: str
) -> None:
    if why == "short log":
        monkeypatch.setattr(maker_module, "LONG_LOG_BYTES", 1 << 30)
    if why == "alone":
        monkeypatch.setattr(Maker, "_tries_memory", TRIES_MEMORY)
    checkpoints(
        tmp_path, [3 << 20], OwnSnapshot if why == "own snapshot" else Shelf, checkpoint_rate=(why == "rate") << 30
    )
    assert makers == ["mirror"]
