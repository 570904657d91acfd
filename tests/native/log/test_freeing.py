"""The data of an old checkpoint is freed in steps, but never under a reader."""

import asyncio
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest import mock

import pytest

from nodes import cluster
from paxos.group.checkpoints.files import erase
from paxos.native.log._segments import LogStore
from paxos.native.log.freeing import STEP_BYTES

DATA = b"d" * 3 * STEP_BYTES
Old = tuple[Path, Callable[[], object]]


@pytest.fixture
def old(tmp_path: Path) -> Iterator[Old]:
    """The data file of a checkpoint, and a function that removes the checkpoint."""
    with LogStore(tmp_path, 1, segment_size=1 << 16) as store:
        files = store.files().part("g1-")
        with files.create(f"{7:016x}-0.data") as file:
            file.append(DATA)
        (path,) = tmp_path.rglob("*.data")
        yield path, lambda: erase(files, 7)
        assert not path.exists()


@pytest.mark.linux_calls
def test_a_large_file_is_shortened_in_steps(old: Old) -> None:
    with mock.patch("os.ftruncate", wraps=os.ftruncate) as truncate:
        old[1]()
    assert [call.args[1] for call in truncate.call_args_list] == [2 * STEP_BYTES, STEP_BYTES]
    open_file = os.path.realpath(f"/proc/self/fd/{truncate.call_args.args[0]}")
    assert old[0].name not in open_file, "an open file would keep the rest of its space"


def test_a_reader_gets_all_bytes(old: Old) -> None:
    path, remove = old
    with path.open("rb") as reader:
        remove()
        assert len(reader.read()) == len(DATA)


def test_a_hard_link_keeps_all_bytes(old: Old, tmp_path: Path) -> None:
    path, remove = old
    os.link(path, tmp_path / "copy")
    remove()
    assert (tmp_path / "copy").stat().st_size == len(DATA)


@pytest.mark.linux_calls
def test_a_closing_node_frees_the_rest_at_once(tmp_path: Path) -> None:
    """A leader hands over only after its background work has ended."""

    async def main() -> None:
        async with cluster(tmp_path, 1) as nodes:
            files = nodes[1]._engine.group(0).files()
            with files.create("large") as file:
                file.append(DATA)
            with mock.patch("os.ftruncate", side_effect=lambda *_: nodes[1]._runtime.stop()) as truncate:
                files.remove_in_steps("large")
            assert truncate.call_count == 1

    asyncio.run(main())
