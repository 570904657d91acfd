"""The file of a backup: how it is written, and what a restore does with a corrupt or hostile one."""

import errno
import io
import itertools
import os
import stat
from pathlib import Path
from typing import Any

import msgspec
import pytest

import paxos
from backups import bodies, framed
from nodes import Journal, book
from paxos.errors import CorruptBackup, RecoveryRefused
from paxos.group.backups.backup_file import save_backup
from paxos.group.backups.backup_format import MAGIC, BackupReader, GroupHead
from paxos.group.system.records import SYSTEM_ID
from paxos.native.protocol._codec import checksum
from paxos.offline import restore, verify_backup
from paxos.offline.backups.backup_reader import groups_in_backup
from paxos.offline.log_records import membership_bytes

GOOD = framed(bodies())


def test_each_wrong_byte_and_each_cut_is_refused_with_its_place() -> None:
    assert verify_backup(io.BytesIO(GOOD)) == paxos.BackupInfo("00" * 8, 1, 0.0, len(GOOD), {"": 5}, {})
    starts = [0, *itertools.accumulate([8 + len(body) for body in bodies()], initial=len(MAGIC))]
    for at in range(len(GOOD)):
        record = max(start for start in starts if start <= at)
        for wrong in (GOOD[:at] + bytes([GOOD[at] ^ 1]) + GOOD[at + 1 :], GOOD[:at]):
            with pytest.raises(CorruptBackup, match=rf"^the backup, offset {record}\b"):
                verify_backup(io.BytesIO(wrong))


def changed(index: int, old: bytes, new: bytes, **given: Any) -> bytes:
    """A backup with a changed record, but with right checksums of records and manifest."""
    records = bodies(**given)
    body = records[index].replace(old, new)
    records[index] = body[:4] + checksum(body[8:]).to_bytes(4, "little") + body[8:] if index == 2 else body
    return framed(records)


@pytest.mark.parametrize(("number", "why"), [(0, ""), (1, "\x1b"), (2**31, "")])
def test_the_head_of_a_later_group_is_checked(number: int, why: str) -> None:
    def missing(number: int, why: str) -> object:
        first, *middle, end = bodies()
        head = msgspec.json.encode(GroupHead(number, "a", "missing", why))
        data = framed([first.replace(b'"groups":0', b'"groups":1'), *middle, head, end])
        return BackupReader(io.BytesIO(data).read, "").verify().missing

    assert missing(1, "late") == missing(2**31 - 1, "late") == {"a": "late"}
    with pytest.raises(CorruptBackup, match="is not valid"):
        missing(number, why)


TABLE = (
    b'\4{"next_id":1,"left":-1,"kinds":{},"leaving":{},"versions":{},"joining":{},"rows":[],"dropping":[],"dropped_epoch":0,'
    b'"removed":[],"replicas":0,"sites":{}}'
)
IN_TABLE: dict[str, Any] = {"machine": SYSTEM_ID, "path": "groups"}
HOSTILE = {
    "announces 4294967295 bytes": MAGIC + b"\xff" * 8,
    "bytes after the last record": GOOD + GOOD,
    "format version 9.*Use the older release": changed(0, b'"version":12', b'"version":9'),
    "format version 13.*Use the newer release": changed(0, b'"version":12', b'"version":13'),
    "<= 65536": changed(0, b'"groups":0', b'"groups":99999999'),
    "group 0 is not valid": changed(1, b"saved", b"dropped"),
    ">= 0 - at `..groups": changed(0, b'"groups":0', b'"groups":-1'),
    "group 1 is not valid": changed(1, b'"id":0', b'"id":1'),
    "not the last record": changed(4, b"end", b"and"),
    "announces 10 bytes, but it can have at most 9": changed(3, b"state", b"states"),
    "checksum of the snapshot": changed(2, checksum(b"the state").to_bytes(4, "little") + b"\1", b"????\1"),
    "another cluster": changed(0, b"0000", b"1111"),
    "has no valid name": changed(2, b"aa_aa_", b"../../", path="aa_aa_x"),
    "no valid name": changed(2, b"aetc_", b"/etc/", path="aetc_x"),
    "file 'a_b' of state machine 0.: this piece": changed(3, b"state", b"other", path="a_b"),
    "instance = 0 ": framed(bodies(instance=0)),
    "instance = 18446744073709551615": framed(bodies(instance=2**64 - 1)),
    "leadership = ": framed(bodies(members=membership_bytes(1, {1: (1, 1)}, leadership=2**64 - 1, settled=0))),
    "members are not valid": framed(bodies(members=b"short")),
    "table of groups is not valid: Rec": framed(bodies(TABLE[:1] + b'{"deep":' + b"[" * 500_000, **IN_TABLE)),
    "table of groups is not valid: Validation": framed(bodies(TABLE.replace(b":1", b":1.5"), **IN_TABLE)),
    "number of groups is wrong": framed(bodies(TABLE.replace(b":1", b":9999999999"), **IN_TABLE)),
}


@pytest.mark.parametrize("why", HOSTILE)
def test_a_hostile_backup_is_refused_and_leaves_nothing(tmp_path: Path, why: str) -> None:
    with pytest.raises(paxos.StorageError, match=why):
        restore(io.BytesIO(HOSTILE[why]), to=tmp_path / "new", nodes=[1], copy=False)
    assert not list(tmp_path.iterdir())
    with pytest.raises(paxos.StorageError, match=why):
        verify_backup(io.BytesIO(HOSTILE[why]))


def test_a_forged_system_state_raises_a_typed_error() -> None:
    with pytest.raises(paxos.StorageError, match="checkpoint 5 has a system state that this release cannot read"):
        next(groups_in_backup(io.BytesIO(framed(bodies(machine=SYSTEM_ID))), [""]))


def test_a_restore_touches_no_data_and_mixes_no_clusters(tmp_path: Path) -> None:
    (tmp_path / "data").write_text("mine")
    with pytest.raises(paxos.ConfigError, match="exists already"):
        restore(io.BytesIO(GOOD), to=tmp_path, nodes=[1], copy=False)
    with pytest.raises(RecoveryRefused, match="one cluster only"):
        restore(
            io.BytesIO(GOOD),
            io.BytesIO(framed(bodies(cluster_token=b"x" * 16))),
            to=tmp_path / "new",
            nodes=[1],
            copy=False,
        )
    assert [path.read_text() for path in tmp_path.iterdir()] == ["mine"]


@pytest.mark.parametrize("killed", [False, True])
def test_an_interrupted_restore_leaves_nothing_that_starts(tmp_path: Path, killed: bool) -> None:
    def interrupt(what: str, done: int, total: int) -> None:
        if what == "copying the checkpoint":
            raise KeyboardInterrupt

    with pytest.MonkeyPatch.context() as patch:
        if killed:
            patch.setattr("paxos.offline.recovery.new_cluster._remove", lambda folder: None)
        with pytest.raises(KeyboardInterrupt):
            restore(io.BytesIO(GOOD), to=tmp_path / "new", nodes=[1], copy=False, progress=interrupt)
    assert os.listdir(tmp_path) == ["new.unfinished"] * killed
    if killed:
        with pytest.raises(paxos.StorageError):
            paxos.SyncNode.open(tmp_path / "new.unfinished/1", node_id=1, cluster=book(1), state_machine=Journal)
    restore(io.BytesIO(GOOD), to=tmp_path / "new", nodes=[1], copy=False)
    assert (os.listdir(tmp_path), os.listdir(tmp_path / "new")) == (["new"], ["1"])
    assert stat.S_IMODE((tmp_path / "new/1").stat().st_mode) == 0o700


def test_a_restore_does_not_write_into_a_data_directory(tmp_path: Path) -> None:
    restore(io.BytesIO(GOOD), to=tmp_path / "old", nodes=[1], copy=False)
    with pytest.raises(paxos.ConfigError, match="overlap"):
        restore(io.BytesIO(GOOD), to=tmp_path / "old/1/log/new", nodes=[1], copy=False)


def test_the_file_is_private_and_gets_its_name_after_it_is_durable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "backup"
    steps: list[object] = []
    monkeypatch.setattr(os, "fsync", lambda handle: steps.append((os.fstat(handle).st_size, file.exists())))
    monkeypatch.setattr("paxos.group.backups.backup_file.sync_directory", lambda path: steps.append(os.listdir(path)))
    save_backup(io.BytesIO(GOOD).read, file)
    assert steps == [(len(GOOD), False), ["backup"]]
    assert (file.read_bytes(), stat.S_IMODE(file.stat().st_mode)) == (GOOD, 0o600)


@pytest.mark.parametrize("links", [True, False])
def test_no_file_is_overwritten_and_no_corrupt_backup_is_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, links: bool
) -> None:
    def refuse(*paths: object) -> None:
        raise OSError(errno.EPERM, "no hard links")

    if not links:
        monkeypatch.setattr(os, "link", refuse)
    file = tmp_path / "backup"
    with pytest.raises(CorruptBackup):
        save_backup(io.BytesIO(GOOD[:-1]).read, file)
    with pytest.raises(paxos.ConfigError, match="exists already"):
        save_backup(io.BytesIO(GOOD).read, file, lambda *_: file.write_bytes(b"came meanwhile"))
    with pytest.raises(paxos.ConfigError, match="exists already"):
        save_backup(lambda size: pytest.fail("the backup has begun"), file)
    save_backup(io.BytesIO(GOOD).read, tmp_path / "other")
    assert [path.read_bytes() for path in sorted(tmp_path.iterdir())] == [b"came meanwhile", GOOD]


def test_streams_may_give_and_take_a_few_bytes_at_a_time() -> None:
    source, taken = io.BytesIO(GOOD), io.BytesIO()

    class Narrow(io.RawIOBase):
        def write(self, data: Any) -> int:
            return taken.write(data[:2])

    save_backup(lambda size: source.read(min(size, 5)), Narrow())
    assert taken.getvalue() == GOOD
