"""The files with values that a failed state machine has not applied."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from nodes import flip
from paxos.alarm import Alarms
from paxos.checkpoints.unapplied import Unapplied
from paxos.log._data_dir import DataDir
from paxos.log._files import Files
from stub_engine import StubEngine

VALUES = [(instance, instance * 7, [(0, [b"a" * instance, b""]), (3, [b"b"])]) for instance in range(4, 9)]


class Engine(StubEngine):
    """Notes which log may be deleted."""

    incarnation = "07" * 16

    def __init__(self) -> None:
        self.covered: list[int] = []
        self.trim_log_below = self.covered.append

    def first_kept(self) -> int:
        return 2

    def chosen(self) -> int:
        return 9

    def deliver_after(self, applied: int) -> None:
        """The test hands over the values itself."""


@pytest.fixture
def files(tmp_path: Path) -> Iterator[Files]:
    with closing(DataDir(str(tmp_path))) as folder:
        yield folder.files()


def kept(engine: Any, files: Files, damage: Callable[[], object] = lambda: None) -> Unapplied:
    """Copies VALUES to a file. Calls ``damage`` before the file is read and checked."""

    def run(work: Callable[[], Any], done: Callable[[Any, BaseException | None], object]) -> None:
        damage()
        try:
            done(work(), None)
        except Exception as error:
            done(None, error)

    unapplied = Unapplied(engine, files, Mock(run=run), Alarms(1))
    unapplied.begin(4)
    for value in VALUES:
        unapplied.take(*value)
    return unapplied


def test_the_next_start_finds_the_values_until_a_checkpoint_has_them(files: Files) -> None:
    engine: Any = Engine()
    kept(engine, files)
    assert engine.covered == [9]
    again = Unapplied(engine, files, Mock(), Alarms(1))
    assert again.open(9) == 4
    assert list(again.values(5)) == VALUES[1:]
    again.covered(9)
    assert again.open(9) == 9
    assert files.names() == []


def test_a_damaged_copy_of_values_does_not_replace_the_log(files: Files) -> None:
    """Rule 26."""
    engine: Any = Engine()
    kept(engine, files, lambda: flip(Path(files.path, "unapplied-0000000000000004.new"), 150))
    assert engine.covered == []


def test_values_of_a_log_that_was_set_aside_are_ignored(files: Files, monkeypatch: pytest.MonkeyPatch) -> None:
    engine: Any = Engine()
    kept(engine, files)
    monkeypatch.setattr(Engine, "incarnation", "08" * 16)
    assert Unapplied(engine, files, Mock(), Alarms(1)).open(9) == 9
