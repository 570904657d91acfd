"""A node does not start without the volume of its data directory."""

import asyncio
from pathlib import Path

import pytest

import paxos
from nodes import Journal, book
from paxos.node.mounts import check_mount


def test_a_node_without_its_volume_refuses_to_start(tmp_path: Path) -> None:
    async def main() -> None:
        with pytest.raises(paxos.StorageError, match="nothing is mounted there"):
            await paxos.Node.open(
                tmp_path / "data", node_id=1, cluster=book(1), state_machine=Journal, require_mount=str(tmp_path)
            )

    asyncio.run(main())
    assert not (tmp_path / "data").exists()


def test_a_data_directory_beside_the_volume_is_refused(tmp_path: Path) -> None:
    with pytest.raises(paxos.ConfigError, match="not below this mount point"):
        check_mount("/proc", tmp_path)


def test_a_mounted_volume_is_recognised() -> None:
    check_mount("/proc", "/proc/self")
    check_mount("/", "/tmp")
