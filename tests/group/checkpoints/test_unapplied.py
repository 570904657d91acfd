"""The files with values that a failed state machine has not applied."""

import random
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest

from nodes import flip
from paxos.alarm import Alarms
from paxos.errors import CorruptCheckpoint
from paxos.group.checkpoints.unapplied import Unapplied
from paxos.native.log._data_dir import DataDir
from paxos.native.log._python_files import Files
from stub_engine import StubEngine

VALUES = [(instance, instance * 7, [(0, [b"a" * instance, b""]), (3, [b"b"])]) for instance in range(4, 9)]


class Engine(StubEngine):
    """Notes which log may be deleted."""

    incarnation = "07" * 16

    def __init__(self) -> None:
        self.covered: list[int] = []
        self.trim_log_below = self.covered.append

    def first_instance(self) -> int:
        return 2

    def chosen(self) -> int:
        return 9

    def deliver_after(self, applied: int) -> None:
        """The test hands over the values itself."""
        self.after = applied


@pytest.fixture
def files(tmp_path: Path) -> Iterator[Files]:
    with closing(DataDir(str(tmp_path))) as folder:
        yield folder.files()


def opened(engine: Any, files: Files, corrupt: Callable[[], object] = lambda: None) -> Unapplied:
    """Returns an object that does its background work at once. Calls ``corrupt`` before a file is read and checked."""

    def run(work: Callable[[], Any], done: Callable[[Any, BaseException | None], object]) -> None:
        corrupt()
        try:
            done(work(), None)
        except Exception as error:
            done(None, error)

    return Unapplied(engine, files, Mock(run=run), Alarms(1), engine.trim_log_below)


def kept(engine: Any, files: Files, corrupt: Callable[[], object] = lambda: None) -> Unapplied:
    """Copies VALUES to a file."""
    unapplied = opened(engine, files, corrupt)
    unapplied.start_copy(4)
    for value in VALUES:
        unapplied.append_delivered(*value)
    return unapplied


def test_values_are_read_in_pieces(files: Files, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("paxos.group.checkpoints.unapplied.PIECE_BYTES", 60)
    unapplied = kept(Engine(), files)
    pieces = [unapplied.read_values(first) for first in (4, 6, 8, 9, 5)]
    assert pieces == [VALUES[:2], VALUES[2:4], VALUES[4:], [], VALUES[1:3]]


def test_a_corrupt_copy_of_values_does_not_replace_the_log(files: Files) -> None:
    """Rule 26."""
    engine: Any = Engine()
    kept(engine, files, lambda: flip(Path(files.path, "unapplied-0000000000000004.new"), 150))
    assert engine.covered == []


def test_a_file_of_another_node_counts_only_after_it_was_verified(files: Files) -> None:
    """Rule 26. The file gets the incarnation of the node that has fetched it."""
    engine: Any = Engine()
    source = kept(engine, files.part("g1-"))
    first, end, size = source.file_with(6) or (0, 0, 0)
    data = source.read(first, 0, size)
    engine.incarnation = "08" * 16
    here = opened(engine, files)

    def receive(sent: bytes) -> int:
        with here.receiving(first, end) as file:
            file.append(sent)
            return here.commit(file, first, end)

    with pytest.raises(CorruptCheckpoint):
        receive(data[:-1] + b"?")
    assert here.open(9) == 9
    receive(data)
    assert here.open(9) == 4
    assert here.read_values(4) == VALUES
    assert opened(engine, files.part("g1-")).open(9) == 9  # these values belong to a log that was set aside


def test_a_file_is_durable_before_its_name_and_both_before_the_log_goes(files: Files) -> None:
    kept(engine := Engine(), files)
    disk = MagicMock(path="", names=list, create=lambda _: disk.file, open=lambda _: files.open(*files.names()))
    engine.trim_log_below = disk.trim
    kept(engine, disk)
    assert [call[0] for call in disk.method_calls][-4:] == ["file.sync", "rename", "sync_directory", "trim"]


def test_no_corruption_of_a_file_goes_unnoticed(files: Files, monkeypatch: pytest.MonkeyPatch) -> None:
    kept(engine := Engine(), files)
    monkeypatch.setattr(Alarms, "sound", sound := Mock())
    whole = (path := Path(files.path, *files.names())).read_bytes()
    for at in range(0, len(whole), 5):
        for corrupt in whole[:at], whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :]:
            sound.reset_mock()
            path.write_bytes(corrupt)
            unapplied = opened(engine, files)
            assert (unapplied.open(9), unapplied.size, sound.call_count) == (9, 0, 1)
            unapplied.add(4, 9, len(whole))  # as if the corruption had come after the start
            found = unapplied.read_values(4)
            assert found == VALUES[: len(found)]
            assert found == VALUES or (unapplied.first_missing(4), unapplied.size, sound.call_count) == (4, 0, 2)


def test_the_files_have_all_values_between_the_checkpoint_and_the_log(files: Files) -> None:
    """Rule 26. Copies, checkpoints and restarts come in any order. A checkpoint may end in the middle of a file."""
    engine: Any = Engine()
    dice, unapplied = random.Random(1), opened(engine, files)
    newest = cut = 0  # the instance of the checkpoint, and the first instance of the log
    engine.first_instance = lambda: cut
    log = [(instance, instance * 7, [(0, [b"%d" % instance])]) for instance in range(400)]
    for event in dice.choices(["copy", "checkpoint", "restart"], [2, 1, 1], k=60):
        if event == "copy" or not cut:
            end = cut + dice.randint(1, 5)
            for wanted in dice.choice([[end], [999, 999, end]]):  # the third call gives up a copy that does not move
                unapplied.start_copy(newest, wanted)
            for value in log[max(0, cut - 1) : end + 1]:
                unapplied.append_delivered(*value)
                if value[0] >= cut:
                    unapplied.start_copy(newest, end)
            assert (engine.covered.pop(), engine.covered, engine.after) == (end, [], cut - 1)
            cut = end
        elif event == "checkpoint":
            newest = dice.randint(newest, cut + 1)
            if newest > cut:
                unapplied.start_copy(cut, 999)  # the checkpoint overtakes this copy
            cut = max(cut, newest)
            unapplied.remove_covered(newest)
        else:
            unapplied = opened(engine, files)
            assert unapplied.open(cut) <= newest
        assert list(unapplied.read_values(newest)) == log[newest:cut]
        assert unapplied.first_missing(newest) == cut
        assert all(unapplied.chain_reader(instance)() == chain for instance, chain, _ in log[newest:cut])
        assert unapplied.size == sum(Path(files.path, name).stat().st_size for name in files.names())
        assert bool(files.names()) == (newest < cut)
