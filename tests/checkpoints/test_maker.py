"""The size of a state decides whether a mirror makes its checkpoint, wherever the state keeps its bytes."""

from __future__ import annotations

import array
import io
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest

from paxos.checkpoints.maker import SMALL_IN_MEMORY, Maker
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
    for size in (100, SMALL_IN_MEMORY + 1):
        machine = Sum()
        vars(machine)["state"] = SHAPES[shape]("x" * size)
        maker = Maker(Mock(first_kept=lambda: 0), Mock(), Mock(), Mock(by_id={0: machine}), Path(), Sum)
        assert maker.needs_mirror(None) == (size > SMALL_IN_MEMORY)
