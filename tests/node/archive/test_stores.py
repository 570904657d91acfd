"""URLs, folders and keys, and real nodes with an archive in a folder."""

import asyncio
import errno
import os
import shutil
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from archives import Notes, notes_in
from nodes import Cluster, archived
from paxos.config import ArchiveUrl
from paxos.errors import ConfigError, CorruptBackup, StorageError
from paxos.group.backups import backup_file
from paxos.group.backups.backup_format import Framer
from paxos.node.archive import archive_format
from paxos.node.archive.archive_format import GONE, Archive, ArchiveIndex, ClusterArchive, Date, Notice, Run, Volume
from paxos.node.archive.pruning import prune
from paxos.node.archive.stores import FolderStore
from paxos.offline import restore
from paxos.offline.backups.archive_catalog import list_archive

ID = "0123456789abcdef"


def files(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def with_key(folder: Path, digit: str = "1") -> str:
    (folder / f"key{digit}").write_text(digit * 64 + "\n")
    return f"{folder}/archive?key={folder}/key{digit}"


def opened(url: str | Path) -> ClusterArchive:
    return ClusterArchive(Archive.at(url), ID)


@pytest.mark.parametrize(
    ("url", "parts"),
    [
        (Path("a/b"), ("a/b", 7, None)),
        ("file:///a?days=.0001", ("/a", 0.0001, None)),
        ("s3://my.bucket-1/a/b?key=/k&days=30", ("s3://my.bucket-1/a/b", 30, "/k")),
        ("s3://b?credentials=a.env&key=k", ("s3://b", 7, "k", "a.env")),
        ("gs://b", ("gs://b", 7, None)),
        ("az://c/?key=k", ("az://c/", 7, "k")),
    ],
)
def test_a_url_names_the_place_the_days_and_the_key(url: str, parts: tuple) -> None:
    assert ArchiveUrl.parse(url) == ArchiveUrl(*parts) == ArchiveUrl.parse(ArchiveUrl(*parts).with_paths(str))


@pytest.mark.parametrize(
    "url",
    ["", 7, "?days=1", "s3://", Path("s3://b"), "file://host/a", "a?days=0", "a?days=nan", "a?key=", "a?key=5ec\n",
     "a?credentials=f", "s3://b?credentials=", "s3://b/a\r", "s3://b?credentials=https://me:5ec@b",
     "s3://me:5ec@b/a", "az://c?sig=5ec", "https://5ec@host/b", "s3+https://me:5ec@b/a", " s3://me:5ec@b/a"],
)  # fmt: skip
def test_a_wrong_url_is_refused_and_not_shown(url: object) -> None:
    with pytest.raises(ConfigError) as raised:
        ArchiveUrl.parse(url)
    assert "5ec" not in str(raised.value)


def test_a_missing_package_names_the_extra(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in "obstore", "cryptography.exceptions":
        monkeypatch.setitem(sys.modules, module, None)
    opened(tmp_path).put("a", 1)
    for url in "s3://b", with_key(tmp_path):
        with pytest.raises(ConfigError, match="the extra `archive`"):
            Archive.at(url)


def test_a_folder_is_private_and_never_overwrites(tmp_path: Path) -> None:
    store, mask = FolderStore(tmp_path / "archive"), os.umask(0)
    try:
        store.put("a/b/c", b"first")
        store.put("a/b/c", b"second")
    finally:
        os.umask(mask)
    assert [path.stat().st_mode & 0o777 for path in sorted(tmp_path.rglob("*"))] == [0o700, 0o700, 0o700, 0o600]
    assert (store.get("a/b/c", 99), store.get("a/b/c", 2), store.get("a/d", 99)) == (b"first", b"fi", None)
    (tmp_path / "archive/a/b/.0002.x7k2m9qa.unfinished").write_text("a killed node has left this")
    store.delete(["a/b/c", "a/d/e"])
    assert store.names("a") == store.names("missing") == []


def test_a_folder_does_not_make_its_parent_which_may_be_a_missing_volume(tmp_path: Path) -> None:
    with pytest.raises(StorageError, match="volume/archive: No such file"):
        FolderStore(tmp_path / "volume/archive").put("a", b"")


def test_a_folder_leaves_room_and_no_half_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def no_room(handle: int) -> None:
        raise OSError(errno.ENOSPC, "No space left")

    store = FolderStore(tmp_path)
    volume = SimpleNamespace(f_frsize=2, f_blocks=200, f_bavail=55, f_files=0, f_favail=0)
    monkeypatch.setattr(os, "statvfs", lambda path: volume)
    store.put("fits", bytes(10))
    with pytest.raises(StorageError, match="is full"):
        store.put("large", bytes(11))
    monkeypatch.setattr(backup_file, "sync_all", no_room)
    with pytest.raises(StorageError, match="No space left"):
        store.put("late", b"1")
    assert store.names("") == ["fits"]


def test_a_folder_leaves_inodes_but_can_still_be_pruned(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    volume = SimpleNamespace(f_frsize=4096, f_blocks=400, f_bavail=400, f_files=400, f_favail=100)
    monkeypatch.setattr(os, "statvfs", lambda path: volume)
    with pytest.raises(StorageError, match="leaves 100 inodes"):
        opened(tmp_path).put("values/a/0001", 1)
    assert not os.listdir(tmp_path)
    opened(tmp_path).put("expired/0001", Notice())
    volume.f_favail = 50
    with pytest.raises(StorageError, match="is full"):
        opened(tmp_path).put("expired/0002", Notice())


def test_pruning_leaves_foreign_files(tmp_path: Path) -> None:
    archive, runs = opened(tmp_path), [Run(0, 0, 1, 0, 0, 0, 0, b"")]
    name, head = Volume(1, Date()).add(runs, ArchiveIndex())
    archive.put(name, head, runs)
    archive.put("expired/0000", Notice(floors={0: GONE}))
    for folder in [tmp_path, *filter(Path.is_dir, tmp_path.rglob("*"))]:
        (folder / "0001.txt").write_text("mine")
    before = files(tmp_path)
    assert not prune(archive, lambda: Date(10**9, 10**9), 1, lambda group: False)
    assert before.keys() - files(tmp_path).keys() == {tmp_path / ID / name}
    assert Archive.at(tmp_path).clusters() == [ID]


def test_a_key_file_must_exist_and_have_a_key(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="cannot be read"):
        Archive.at(f"{tmp_path}?key={tmp_path}/missing")
    with pytest.raises(ConfigError, match="64 hexadecimal digits"):
        Archive.at(with_key(tmp_path, "z"))


def test_no_object_can_stand_in_for_another(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def swapped(archive: ClusterArchive, name: str) -> int:
        archive.put(name, 1, 2)
        assert archive.body(name, int) == 2
        shutil.copy(tmp_path / "archive" / ID / name, tmp_path / "archive" / ID / "other")
        return archive.body("other", int)

    plain, encrypted = opened(tmp_path / "archive"), opened(with_key(tmp_path))
    with pytest.raises(CorruptBackup, match="checksum"):
        swapped(plain, "a")
    monkeypatch.setattr(archive_format, "Framer", lambda context: Framer(b""))  # an attacker can correct the checksums
    assert swapped(plain, "b") == 2
    with pytest.raises(StorageError, match="not encrypted"):
        encrypted.body("b", int)
    with pytest.raises(CorruptBackup, match="somebody has changed it"):
        swapped(encrypted, "c")


@pytest.mark.parametrize("encrypted", [False, True])
def test_a_restored_cluster_shares_the_folder_of_the_old_one(tmp_path: Path, encrypted: bool) -> None:
    url = with_key(tmp_path) if encrypted else f"{tmp_path}/archive"
    noise = os.urandom(30_000)  # compression leaves it as it is

    async def add(name: str, item: int) -> None:
        async with Cluster(tmp_path / name, Notes, 1, archive=url) as cluster:
            await cluster.nodes[1].execute(Notes.add(item, noise))
            await archived(cluster.nodes[1])

    asyncio.run(add("old", 1))
    old = files(tmp_path / "archive")
    assert any(noise[1000:1016] in data for data in old.values()) != encrypted
    assert notes_in(url) == [1]
    if encrypted:
        for wrong, message in (with_key(tmp_path, "2"), "another key"), (tmp_path / "archive", r"add \?key=FILE"):
            with pytest.raises(StorageError, match=message):
                restore(wrong, to=tmp_path / "new", nodes=[1], copy=False)
    restore(url, to=tmp_path / "new", nodes=[1], copy=False)
    asyncio.run(add("new", 2))
    first, second = list_archive(url, verify=True)
    assert not first.corruption + second.corruption
    assert old in [files(tmp_path / "archive" / each.cluster_id) for each in (first, second)]
    with pytest.raises(ConfigError, match="--cluster-id"):
        notes_in(url)


def test_the_archive_must_be_outside_the_data_directory(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="would be lost with the data directory"):
        asyncio.run(Cluster(tmp_path, Notes, 1, archive=tmp_path / "1/archive").start())
