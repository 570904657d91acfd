"""Stores differ in what they do with a range beyond an object's end, and with a folder whose objects are deleted."""

from collections.abc import Sequence
from pathlib import Path

import pytest

from buckets import Proxy
from paxos.errors import StorageError
from paxos.node.archive.archive_format import (
    GONE,
    Archive,
    ArchiveIndex,
    ClusterArchive,
    Date,
    Notice,
    Run,
    Saved,
    Volume,
)
from paxos.node.archive.pruning import prune
from paxos.node.archive.stores import Bucket
from paxos.testing.simarchive import SimStore


@pytest.mark.parametrize("status", [None, 416], ids=["ignores ranges", "refuses ranges"])
def test_a_read_may_ask_for_more_than_an_object_has(tmp_path: Path, status: int | None) -> None:
    with Proxy(None) as proxy:
        proxy.rule = lambda method, headers: status if "range" in headers.split() else None
        (file := tmp_path / "f").write_text("".join(f"{name}={value}\n" for name, value in proxy.environment.items()))
        store, data = Bucket("s3://backups", str(file)), bytes(range(256)) * 10_000
        store.put("a", data)
        for most in 1, 65536, len(data) - 1, len(data), 1 << 29:
            assert store.get("a", most) == data[:most]


class WithFolders(SimStore):
    """A folder stays until it is deleted itself, which works only while it is empty."""

    def __init__(self) -> None:
        super().__init__({})

    def put(self, name: str, data: bytes) -> None:
        self.objects |= {name: data, f"{name.rpartition('/')[0]}/": b""}

    def names(self, folder: str) -> list[str]:
        return [name for name in super().names(folder) if name]

    def delete(self, names: Sequence[str]) -> None:
        if any(map(self.names, names)):
            raise StorageError("the folder is not empty")
        super().delete([name + end for name in names for end in ("", "/")])


def test_pruning_leaves_no_empty_folders() -> None:
    store, undeleted = WithFolders(), list[str]()
    archive = ClusterArchive(Archive(store, 1), "0" * 16, undeleted)
    packs = {}
    for number, what in enumerate(["expired", "left by an older release", "corrupt", "living"]):
        runs = [Run(int(what == "living"), 0, 1, 0, 0, 0, 0, b"")]
        name, head = Volume(number, Date()).add(runs, ArchiveIndex("token"))
        archive.put(name, head, runs)
        packs[what] = f"{archive.id}/{name}"
    del store.objects[packs["left by an older release"]]
    store.objects[packs["corrupt"]] = b"?"
    archive.put(f"parts/{Saved(0, 1, 0, 0, 0, 0, 0, 0, 0).name}/0000", None, b"")
    archive.put("expired/0000", Notice(floors={0: GONE}))

    prune(archive, lambda: Date(10**9, 10**9), 1, lambda group: False)
    assert archive.names("values", ".+") == [packs[what].split("/")[2] for what in ("corrupt", "living")]
    assert (archive.names("parts", ".+"), undeleted) == ([], [])
