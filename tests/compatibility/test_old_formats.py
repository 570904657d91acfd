"""Tests the two writes with which a node leaves an old format, and rare spellings. The recorded files have neither."""

import errno
import io
import itertools
import json
import shutil
import struct
import zlib
from contextlib import suppress
from pathlib import Path

import pytest
from model_checking._memory_disk import MemoryDisk

import paxos
from commands import complaint, printed
from compatibility.versions import FORMATS, unpack
from nodes import DEADLINE, book
from paxos import old_formats
from paxos.group.backups.backup_format import FRAME, Framer
from paxos.group.system import records
from paxos.group.system.recorded_schemas import RecordedSchema, RecordedSchemas, read_schemas, write_schemas
from paxos.native.log._segments import LogStore
from paxos.native.protocol._codec import checksum
from paxos.node import joining
from paxos.offline import restore
from paxos.recipes import Dict
from paxos.typed import outcomes
from paxos.typed.codec.class_codec import ClassCodec
from simulated_disk import ACCEPT

VALUES = [bytes([number]) * 10_000 for number in range(8)]
TOKEN = "ab" * 16


def opened(disk: MemoryDisk) -> LogStore:
    return LogStore(disk.folder(), 1, segment_size=1 << 16)


def values_in(log: LogStore) -> list[bytes]:
    return [bytes(body) for _, kind, _, _, body in log.replay if kind == ACCEPT]


def segments(disk: MemoryDisk) -> dict[int, bytes]:
    (folder := disk.folder()).open()
    found = {number: bytes(folder.view(f"{number:016x}.seg")) for number in folder.segments()}
    folder.close()
    return found


def versions(disk: MemoryDisk) -> list[int]:
    return [data[8] for data in segments(disk).values()]


def old_log(seed: int, *, spare: bool) -> MemoryDisk:
    """The segments of format 10 differ only in their version."""
    log = opened(disk := MemoryDisk(seed))
    for instance, value in enumerate(VALUES):
        log.append(ACCEPT, 0, instance, value)
        log.flush()
    if spare:
        log.make_spare()
    log.close()
    for number, data in segments(disk).items():
        covered = bytes([10]) + data[9:4096]
        for offset, byte in enumerate(struct.pack("<I", checksum(covered)) + covered[:1], 4):
            for bit in range(8):
                if (byte ^ data[offset]) >> bit & 1:
                    assert disk.flip(number, offset, bit)
    disk.ended(False)
    assert versions(disk) == [10, 10]
    return disk


def check_that_the_log_goes_on(disk: MemoryDisk) -> None:
    log = opened(disk)
    assert values_in(log) == VALUES
    log.append(ACCEPT, 0, len(VALUES), b"newer")
    log.flush()
    log.close()
    disk.ended(True)
    assert versions(disk) == [10, 10, 12]
    assert [b"newer" in data for data in segments(disk).values()] == [False, False, True]
    log = opened(disk)
    assert values_in(log) == [*VALUES, b"newer"]
    log.close()


@pytest.mark.parametrize("spare", [True, False])
@pytest.mark.parametrize("power", [True, False])
@pytest.mark.parametrize("seed", range(3))
def test_a_crash_at_each_step_of_the_first_start_loses_nothing(seed: int, power: bool, spare: bool) -> None:
    for call in itertools.count():
        disk = old_log(1000 * seed + call, spare=spare)
        disk.die(call)
        with suppress(paxos.StorageError):
            opened(disk).close()
        finished = not disk.dead
        disk.ended(power)
        disk.die(-1)
        check_that_the_log_goes_on(disk)
        if finished:
            break
    assert call >= 5


def test_a_full_disk_changes_no_segment() -> None:
    for free in itertools.count(0, 4096):
        disk = old_log(free, spare=False)
        before = segments(disk)
        disk.fill(True, free)
        try:
            opened(disk).close()
        except paxos.StorageError as error:
            assert "free some space" in str(error)  # noqa: PT017
            assert segments(disk) == before
        else:
            break
        finally:
            disk.ended(False)
            disk.fill(False)
            check_that_the_log_goes_on(disk)
    assert free > 0


def test_the_spare_of_a_log_is_enough_on_a_full_disk() -> None:
    disk = old_log(1, spare=True)
    disk.fill(True)
    check_that_the_log_goes_on(disk)


@pytest.mark.parametrize("fault", ["kill", "power", "full"])
def test_the_file_of_the_schemas_is_replaced_in_one_step(fault: str) -> None:
    old = {"classes": RecordedSchemas(1, schemas={"a": RecordedSchema(1, "first")})}
    new = {"classes": RecordedSchemas(2, schemas={"b": RecordedSchema(2, "second")})}
    data = bytes.fromhex(TOKEN) + b'{"classes":{"revision":1,"classes":{"a":[1,"first"]}}}'
    for step in itertools.count():
        files = (disk := MemoryDisk(step)).folder().files()
        with files.create("classes") as file:
            file.append(struct.pack("<I", checksum(data)) + data)
            file.sync()
        files.sync_directory()
        disk.fill(True, 4096 * step) if fault == "full" else disk.die(step)
        try:
            write_schemas(files, TOKEN, new)
        except OSError as error:
            assert error.errno in (errno.EIO, errno.ENOSPC)  # noqa: PT017
        else:
            break
        disk.ended(fault == "power")
        assert read_schemas(disk.folder().files(), TOKEN) in ([old] if fault == "full" else [old, new])
    assert step > 0
    assert (read_schemas(files, TOKEN), files.names()) == (new, ["schemas"])


def test_the_old_file_joined_keeps_its_addresses_and_its_cluster(tmp_path: Path) -> None:
    (tmp_path / "joined").write_text(json.dumps({"signature": TOKEN, "addresses": {"1": "127.0.0.1:7101"}}))
    assert joining.joined_addresses(tmp_path) == {1: ("127.0.0.1", 7101)}
    assert joining._read_joined(tmp_path).cluster_token == TOKEN


@pytest.mark.parametrize("what", ["Backup", "Checkpoint", "Log", "State"])
def test_a_stored_outcome_has_the_old_name_of_an_error(what: str) -> None:
    cls, codec = getattr(paxos.errors, f"Corrupt{what}"), ClassCodec((), {})
    outcome = outcomes.failed(cls("text"), codec).replace(b"Corrupt", b"Damaged")
    assert outcomes.for_people(outcome, codec) == (None, f"raised Corrupt{what}: text")
    with pytest.raises(paxos.CommandFailed) as caught:
        outcomes.decoded(outcome, "the command", [codec], ())
    assert type(caught.value.__cause__) is cls


@pytest.mark.parametrize("text", [b'{"type":"AddClass"}', b'{"type":"Knows","classes":1}', b'{"type":"New",', b"[]"])
def test_a_record_that_no_format_has_stays_unknown(text: bytes) -> None:
    with pytest.raises(paxos.UnknownVersion):
        records.decode(records.RARE + text)


def test_a_watch_goes_on_after_an_old_cursor_among_the_present_values(tmp_path: Path) -> None:
    with paxos.SyncNode.open(tmp_path, node_id=1, cluster=book(1), state_machine=Dict) as node:
        entries = Dict.on(node, timeout=DEADLINE)
        for key in "ab":
            entries.set(key, 1)
        with entries.watch() as watch:
            start, newest, _, key, _ = watch.get(DEADLINE).cursor.split(".")
        old = f"{start}.{newest}.{key}"
        with entries.watch(after=f"{old}.{zlib.crc32(old.encode()):08x}") as watch:
            assert [(each.kind, each.key) for each in (watch.get(DEADLINE), watch.get(DEADLINE))] == [
                ("present", "b"),
                ("loaded", ""),
            ]
        with pytest.raises(paxos.ConfigError, match="not a cursor"):
            entries.watch(after=f"{old}.00000000")


def test_an_old_system_state_has_a_limit_of_size() -> None:
    with pytest.raises(ValueError, match="the limit is 5"):
        old_formats.system_state(15, io.BytesIO(struct.pack("<I", 6) + b'{"":1}').read, 5)


@pytest.mark.parametrize(("version", "cell", "read"), [(1, "dGVh", b"tea"), (2, "dGVh", "dGVh")])
def test_an_edited_cell_of_an_old_export_wins_over_its_exact_value(version: int, cell: str, read: object) -> None:
    exact = {"data": {"$type": "Blob", "$value": "b2xk"}}
    cells, _ = old_formats.exported_row(version, {"key": 1, "data": cell}, exact, ["key"], ["data"])
    assert cells["data"] == read


def make_older(cluster: Path) -> None:
    """Gives the heads of all objects the version 9."""
    for file in [each for each in cluster.rglob("*") if each.is_file()]:
        data = file.read_bytes()
        begin, head = data[:8] + bytes([9]) + data[9:10], data[18 : 18 + FRAME.unpack_from(data, 10)[0]]
        file.write_bytes(begin + Framer(begin + str(file.relative_to(cluster.parent)).encode()).frame(head) + head)


def test_a_still_older_cluster_hides_no_other_one_in_an_archive(tmp_path: Path) -> None:
    for folder in FORMATS:
        unpack(folder / "archive.tar.xz", tmp_path)
    older, *others = sorted((archive := tmp_path / "archive").iterdir())
    make_older(older)
    first, *rest = json.loads(printed(0, "backup", "list", archive, "--json"))["clusters"]
    assert (first["cluster_id"], first["groups"], "version 9" in first["unreadable"]) == (older.name, [], True)
    assert [(each["cluster_id"], bool(each["groups"])) for each in rest] == [(each.name, True) for each in others]
    assert "UNREADABLE" in printed(0, "backup", "list", archive)
    printed(1, "inspect", "verify", archive)
    printed(0, "inspect", "verify", archive, "--cluster-id", others[0].name)
    with pytest.raises(paxos.StorageError, match=r"version 9.*Use the older release"):
        restore(archive, cluster_id=older.name, to=tmp_path / "new", nodes=[7], copy=True)
    assert not (tmp_path / "new").exists()
    for each in others:
        shutil.rmtree(each)
    assert "version 9" in complaint(1, "backup", "list", archive)
