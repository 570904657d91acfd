"""The size of a state decides whether a mirror makes its checkpoint, wherever the state keeps its bytes."""

import array
import asyncio
import io
import threading
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

import paxos
from nodes import DEADLINE, book
from paxos.group.checkpoints.maker import SMALL_IN_MEMORY_BYTES, Maker
from paxos.group.checkpoints.snapshot import Writing
from support.failing import Sum

pytestmark = pytest.mark.slow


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
        applied = Mock(by_id={0: machine}, machines=Mock(replication=Mock(pins_snapshots=False)))
        maker = Maker(Mock(first_instance=lambda: 0), Mock(), Mock(), Mock(), applied, Path(), Sum)
        assert maker.needs_mirror(None) == (size > SMALL_IN_MEMORY_BYTES)


# ---- typed classes ----


class Shelf(paxos.Replicated):
    rows: paxos.Table[int, bytes]
    last: bytes = b""

    @paxos.command
    def put(self, size: int) -> None:
        self.rows[len(self.rows)] = self.last = bytes(size)

    @paxos.query
    def sizes(self) -> list[int]:
        return [*map(len, self.rows.values()), len(self.last)]


@pytest.mark.parametrize("factory", [Shelf, lambda: Shelf()], ids=["class", "lambda"])
def test_a_typed_class_needs_no_mirror_and_no_write_waits_for_its_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, factory: Any
) -> None:
    begun, written, put = threading.Event(), threading.Event(), Writing.put

    def slow(writing: Writing, held: Any) -> None:
        begun.set()
        assert written.wait(DEADLINE)
        put(writing, held)

    monkeypatch.setattr(Writing, "put", slow)
    monkeypatch.delattr(Maker, "_make_in_mirror")
    options: Any = {"node_id": 1, "cluster": book(1), "state_machine": factory, "kinds": {"shelf": Shelf}}

    async def story() -> None:
        async with paxos.Node.open(tmp_path, **options) as node:
            await node.create_group("other", kind="shelf")
            await node.execute(Shelf.put(3 << 20), timeout=DEADLINE)
            made = asyncio.ensure_future(node.admin.checkpoint())
            assert await asyncio.to_thread(begun.wait, DEADLINE)
            await node.execute(Shelf.put(100), timeout=DEADLINE)
            written.set()
            await made
        async with paxos.Node.open(tmp_path, **options) as node:
            assert await node.read(Shelf.sizes(), timeout=DEADLINE) == [3 << 20, 100, 100]
            assert await node.group("other").read(Shelf.sizes(), timeout=DEADLINE) == [0]

    asyncio.run(story())
    assert "mirror" not in " ".join(caplog.messages).replace(str(tmp_path), "")
