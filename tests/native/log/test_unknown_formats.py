"""A data directory of an older or a newer format is refused, and nothing in it is changed.

``offline/backups/test_backup_files.py`` has the same test for backups, and ``native/network/test_connections.py`` for other
nodes.
"""

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

import paxos
from leftovers import Leftovers, flip
from nodes import Journal, book
from paxos.native.protocol._codec import checksum
from paxos.offline import Recovery, verify
from paxos.offline.stopped_node import StoppedNode

pytestmark = pytest.mark.slow


def step_version(path: Path, at: int, checked: int | None, step: int, oldest: int) -> None:
    """Steps the version at offset ``at`` out of the known ones, and corrects the checksum of the bytes below ``checked``."""
    data = bytearray(path.read_bytes())
    data[at] = (oldest if step < 0 else data[at]) + step
    data[4:8] = checksum(bytes(data[8:checked])).to_bytes(4, "little")
    path.write_bytes(data)


def content(directory: Path) -> dict[Path, tuple[bytes, int]]:
    paths = (directory, *directory.rglob("*"))
    return {path: (path.read_bytes() if path.is_file() else b"", path.stat().st_mtime_ns) for path in paths}


def open_node(directory: Path) -> None:
    paxos.SyncNode.open(directory, node_id=1, cluster=book(3), state_machine=Journal).close()


def open_log(directory: Path) -> None:
    with StoppedNode(directory) as node:
        node.system()


def recover(directory: Path) -> None:
    with Recovery([directory]):
        pass


@pytest.mark.parametrize("use", [open_node, open_log, verify, recover], ids=lambda use: use.__name__)
@pytest.mark.parametrize(("step", "release"), [(-1, "older"), (1, "newer")])
@pytest.mark.parametrize("left", ["all", "the log", "checkpoints", "checkpoints and a corrupt log"])
def test_a_directory_of_another_format_is_refused_and_unchanged(
    tmp_path: Path, left: str, step: int, release: str, use: Callable[[Path], object]
) -> None:
    old = Leftovers(tmp_path, 3)
    old.choose(3)
    old[1].checkpoint(3)
    old.close()
    directory = tmp_path / "1"
    (segment,), (manifest,) = directory.glob("log/*.seg"), directory.glob("checkpoints/*.manifest")
    step_version(segment, 8, 4096, step, 10)
    step_version(manifest, 12, None, step, 2)
    if left == "the log":
        shutil.rmtree(directory / "checkpoints")
    elif left == "checkpoints":
        segment.unlink()
    elif left != "all":
        flip(segment, 100)
    before = content(directory)
    with pytest.raises(
        paxos.StorageError, match=f"has format version .* Nothing was changed. Use the {release} release"
    ):
        use(directory)
    assert content(directory) == before


def test_a_corrupt_version_is_corruption_and_no_other_format(tmp_path: Path) -> None:
    old = Leftovers(tmp_path, 3)
    old.choose(3)
    old[1].checkpoint(3)
    old.close()
    flip(next(tmp_path.glob("1/log/*.seg")), 8)
    flip(next(tmp_path.glob("1/checkpoints/*.manifest")), 12)
    assert [finding.level for finding in verify(tmp_path / "1").findings].count("corruption") == 2
