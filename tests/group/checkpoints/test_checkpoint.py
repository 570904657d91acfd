"""Checkpoints on disk: a read returns what was written, or an error that names the corrupt place."""

import ctypes
import io
import os
import resource
import struct
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest
import zstandard
from hypothesis import given
from hypothesis import strategies as st
from model_checking._memory_disk import MemoryDisk
from msgspec.structs import replace

from checkpoint_parts import CLUSTER_TOKEN, LARGE, MEMBERSHIP, MIB, SMALL, check, kinds, noise, read, words, write
from paxos.errors import CorruptCheckpoint, StorageError
from paxos.group.checkpoints.checkpoint_store import CheckpointStore
from paxos.group.checkpoints.files import PieceFile, StreamReader
from paxos.group.checkpoints.manifest import UNCOMPRESSED, ZSTD, Manifest, ManifestEntry, pieces_of
from paxos.group.checkpoints.progress import CopyMonitor
from paxos.native.log._data_dir import DataDir
from paxos.native.protocol._codec import checksum

pytestmark = pytest.mark.slow


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[DataDir]:
    with closing(DataDir(str(tmp_path / "data"))) as made:
        yield made


@pytest.fixture
def store(folder: DataDir) -> CheckpointStore:
    return CheckpointStore(folder.files())


def where(store: CheckpointStore) -> Path:
    return Path(store.files.path)


def entry_of(data: bytes, *, path: str = "", raw_size: int | None = None, codec: int = UNCOMPRESSED) -> ManifestEntry:
    """The manifest entry of these stored bytes."""
    pieces = tuple(checksum(data[i : i + MIB]) for i in range(0, len(data), MIB))
    return ManifestEntry(1, path, len(data), len(data) if raw_size is None else raw_size, codec, checksum(data), pieces)


def manifest_of(*entries: ManifestEntry) -> Manifest:
    return Manifest(9, 77, CLUSTER_TOKEN, MEMBERSHIP, entries)


# ---- writing and reading ----


@pytest.mark.parametrize("content", [{}, SMALL, LARGE], ids=["nothing", "small", "large"])
def test_a_checkpoint_reads_back_as_it_was_written(
    store: CheckpointStore, content: dict[tuple[int, str], bytes]
) -> None:
    assert store.list() == []
    manifest = write(store, 9, content)
    assert (manifest.instance, len(manifest.entries)) == (9, len(content))
    assert store.list() == [manifest]
    check(store, manifest, content)
    assert kinds(store.files, 9) == sorted([*(f"-{i}.data" for i in range(len(content))), ".manifest"])
    with closing(DataDir(str(where(store).parent))) as again:
        check(CheckpointStore(again.files()), manifest, content)


def test_a_checkpoint_exists_only_after_its_commit(store: CheckpointStore) -> None:
    """Rule 26: the node deletes log only below a checkpoint that is listed."""
    old = write(store, 5, SMALL)
    writer = store.begin(9, 77, CLUSTER_TOKEN, MEMBERSHIP)
    stream = writer.stream(1)
    stream.write(b"state")
    with pytest.raises(StorageError, match=r"stream of state machine 1 is not closed"):
        writer.commit()
    stream.close()
    stream.close()
    for call in (lambda: store.remove(9), lambda: store.begin(9, 77, CLUSTER_TOKEN, b""), lambda: store.discard(9)):
        with pytest.raises(StorageError, match="being written"):
            call()
    assert store.clean() == []
    assert store.list() == [old]
    new = writer.commit()
    assert store.list() == [new, old]
    writer.abort()
    assert store.list() == [new, old]
    with pytest.raises(StorageError, match="exists already"):
        store.begin(9, 77, CLUSTER_TOKEN, b"")
    with pytest.raises(StorageError, match="committed or aborted"):
        writer.stream(2)
    with pytest.raises(StorageError, match="is closed"):
        stream.write(b"more")


def test_an_uncommitted_checkpoint_is_removed(store: CheckpointStore) -> None:
    with store.begin(9, 77, CLUSTER_TOKEN, MEMBERSHIP) as writer, writer.stream(1) as stream:
        stream.write(b"state")
        assert kinds(store.files, 9) == ["-0.data"]
    assert store.files.names() == []
    with (
        pytest.raises(ZeroDivisionError),
        store.begin(9, 77, CLUSTER_TOKEN, MEMBERSHIP) as writer,
        writer.stream(1) as stream,
    ):
        stream.write(bytes(1 // 0))
    assert store.files.names() == []
    with store.begin(9, 77, CLUSTER_TOKEN, MEMBERSHIP) as writer:
        with pytest.raises(KeyError), writer.stream(1) as stream:
            raise KeyError
        with pytest.raises(StorageError, match="has failed"):
            writer.commit()
    assert store.files.names() == []


@pytest.mark.parametrize(
    ("data", "codec"),
    [
        (b"", UNCOMPRESSED),
        (b"x", UNCOMPRESSED),
        (bytes(100), ZSTD),
        (noise(1, 3 * MIB + 7), UNCOMPRESSED),
        (words(100_000), ZSTD),
        (noise(1, MIB) + bytes(3 * MIB), UNCOMPRESSED),  # the first piece decides for the whole stream
        (noise(1, MIB * 92 // 100) + bytes(MIB), UNCOMPRESSED),
        (noise(1, MIB * 80 // 100) + bytes(MIB), ZSTD),
        (bytes(MIB) + noise(1, 2 * MIB), ZSTD),
    ],
)
def test_data_is_compressed_only_if_that_saves_space(store: CheckpointStore, data: bytes, codec: int) -> None:
    with store.begin(9, 77, CLUSTER_TOKEN, MEMBERSHIP) as writer:
        with writer.stream(1) as whole, writer.stream(2) as parts:
            assert whole.write(data) == len(data)
            for start in range(0, len(data), 77_777):
                parts.write(memoryview(data)[start : start + 77_777])
        manifest = writer.commit()
    for entry in manifest.entries:
        assert (entry.codec, entry.raw_size) == (codec, len(data))
        assert len(entry.pieces) == pieces_of(entry.stored)
    if codec == ZSTD:
        assert manifest.entries[0].stored < len(data)
    check(store, manifest, {(1, ""): data, (2, ""): data})


@pytest.mark.parametrize("form", ["plain", "zstd"])
def test_a_stream_can_be_read_in_parts_of_any_size(store: CheckpointStore, form: str) -> None:
    data = noise(1, 2 * MIB + 100) if form == "plain" else words(150_000)
    manifest = write(store, 9, {(1, ""): data})
    for size in (1, 1000, MIB - 1, MIB + 1, 3 * MIB):
        with store.open_stream(manifest, 1) as stream:
            for start in range(0, min(len(data), 40 * size), size):
                assert stream.read(size) == data[start : start + size]
            rest = stream.read()
            assert data.endswith(rest)
            assert len(rest) == max(0, len(data) - 40 * size)
            assert stream.read(5) == stream.read() == stream.read(0) == b""
    with store.open_stream(manifest, 1) as stream:
        room = bytearray(1000)
        assert stream.readinto(room) == 1000
        assert room == data[:1000]
    with pytest.raises(ValueError, match="closed"):
        stream.read(1)
    with store.open_stream(manifest, 1) as stream:
        text = io.TextIOWrapper(stream, "latin-1", newline="")  # type: ignore[type-var]
        with text:
            assert text.read() == data.decode("latin-1")


def test_named_files_are_stored_beside_a_stream(store: CheckpointStore) -> None:
    contents = {"top": words(10), "large": noise(1, MIB + 1), "empty": b""}
    with store.begin(9, 77, CLUSTER_TOKEN, MEMBERSHIP) as writer:
        for path, data in contents.items():
            with writer.stream(4, path) as stream:
                stream.write(data)
        writer.stream(5, "top").close()
        with pytest.raises(StorageError, match="already"):
            writer.stream(5, "top")
        with writer.stream(4) as stream:
            stream.write(b"beside")
        manifest = writer.commit()
    for path, data in (contents | {"": b"beside"}).items():
        with store.open_stream(manifest, 4, path) as file:
            assert file.read() == data
    with pytest.raises(StorageError, match="has no stream of state machine 5"):
        store.open_stream(manifest, 5)


def test_many_streams_need_no_more_memory_than_one(store: CheckpointStore) -> None:
    def used() -> int:
        ctypes.CDLL(None).malloc_trim(0)
        return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize()

    with store.begin(9, 77, CLUSTER_TOKEN, MEMBERSHIP) as writer:
        with writer.stream(100) as stream:
            stream.write(words(20))
        before = used()
        for number in range(100):
            with writer.stream(number) as stream:
                stream.write(words(20))
        assert used() - before < 20 * MIB


def test_writing_keeps_its_rate_and_syncs_as_it_goes(monkeypatch: pytest.MonkeyPatch) -> None:
    data = noise(1, 4 * MIB + MIB // 2)
    for seed in range(4):
        disk = MemoryDisk(seed)
        pauses: list[float] = []
        monkeypatch.setattr("time.sleep", pauses.append)
        store = CheckpointStore(disk.folder().files())
        writer = store.begin(9, 77, CLUSTER_TOKEN, MEMBERSHIP, CopyMonitor(2 * MIB))
        stream = writer.stream(1)
        store.files.sync_directory()
        stream.write(data)
        assert sum(pauses) == pytest.approx(2)
        disk.ended(True)  # unsynced data may be lost, but the first 4 MiB are synced
        with disk.folder().files().open("0000000000000009-0.data") as file:
            assert file.read(0, 4 * MIB) == data[: 4 * MIB]


def test_verify_reports_its_progress(store: CheckpointStore) -> None:
    manifest = write(store, 9, LARGE)
    told: list[tuple[int, int]] = []
    store.verify(manifest, lambda done, of: told.append((done, of)))
    assert [done for done, _ in told] == sorted({done for done, _ in told})
    assert told[-1] == (manifest.stored, manifest.stored)
    assert len(told) == 3


# ---- listing and removing ----


def test_checkpoints_are_listed_newest_first_without_removed_ones(store: CheckpointStore) -> None:
    manifests = {n: write(store, n, SMALL) for n in (5, 300, 7)}
    assert store.list() == [manifests[300], manifests[7], manifests[5]]
    store.remove(5)
    assert kinds(store.files, 5) == []
    with store.open_stream(manifests[7], 2) as stream:
        store.remove(7)
        assert stream.read() == SMALL[2, ""]  # an open stream can be read to its end
    assert store.list() == [manifests[300]]
    for call in (store.remove, lambda n: store.verify(manifests[n])):
        with pytest.raises(StorageError):
            call(7)
    check(store, manifests[300], SMALL)
    with pytest.raises(CorruptCheckpoint, match="differs from the expected one"):
        store.verify(replace(manifests[300], chain=78))


def test_a_late_removal_of_leftovers_cannot_hit_a_new_checkpoint(store: CheckpointStore) -> None:
    store.files.create(f"{9:016x}-0.data").close()
    removals: list[Callable[[], None]] = []
    store.clean(removals.append)
    with pytest.raises(StorageError, match="try again later"):
        write(store, 9, SMALL)
    removals.pop()()
    check(store, write(store, 9, SMALL), SMALL)


def test_clean_removes_only_leftovers_of_a_crash(store: CheckpointStore) -> None:
    manifest = write(store, 5, SMALL)
    with store.incoming(replace(manifest, instance=8)):
        pass
    (where(store) / f"{6:016x}.manifest").write_bytes(b"corrupt")
    (where(store) / f"{6:016x}-0.data").write_bytes(b"its data")
    kept = {*store.files.names(), "foreign", "0000000000000009.data", "000000000000000A-0.data", "9-0.data"}
    left = {
        *(f"{9:016x}{end}" for end in ("-0.data", "-1.part", ".manifest.new")),
        *(f"{10:016x}{end}" for end in ("-0.part", ".manifest.part")),
        *(f"{5:016x}{end}" for end in ("-0.part", ".manifest.part", ".manifest.new")),
    }
    for name in kept.union(left) - set(store.files.names()):
        (where(store) / name).write_bytes(b"left")
    assert set(store.clean()) == left
    assert set(store.files.names()) == kept
    assert store.clean() == []
    check(store, manifest, SMALL)
    assert [m.instance for m in store.resumable()] == [8]
    assert [m.instance for m in store.list()] == [5]
    assert [n for n, _ in store.corrupt] == [6]
    store.remove(6)
    assert kinds(store.files, 6) == []


# ---- corruption ----


def test_every_flipped_byte_is_found(store: CheckpointStore) -> None:
    manifest = write(store, 9, SMALL)
    good = read(store, manifest)
    for name in store.files.names():
        path = where(store) / name
        whole = path.read_bytes()
        for offset in range(len(whole)):
            bad = bytearray(whole)
            bad[offset] ^= 1 << offset % 8
            path.write_bytes(bad)
            if name.endswith(".manifest"):
                assert store.list() == []
                [(instance, why)] = store.corrupt
                assert instance == 9
                assert name in why
                with pytest.raises(CorruptCheckpoint, match=name):
                    Manifest.decode(bytes(bad), name)
            else:
                number = int(name[17 : name.index(".")])
                entry = manifest.entries[number]
                with store.open_stream(manifest, entry.machine, entry.path) as stream, pytest.raises(CorruptCheckpoint):
                    stream.read()
                with pytest.raises(CorruptCheckpoint, match=name):
                    store.piece(manifest, number, 0)
            with pytest.raises(CorruptCheckpoint, match=f"{name}, offset "):
                store.verify(manifest)
        path.write_bytes(whole)
    check(store, manifest, good)


def test_an_error_about_corruption_names_file_and_offset(store: CheckpointStore, tmp_path: Path) -> None:
    manifest = write(store, 9, LARGE)
    path = where(store) / f"{9:016x}-0.data"
    whole = path.read_bytes()
    for bad, offset in (
        (whole[:MIB] + b"?" + whole[MIB + 1 :], MIB),
        (whole[:-1], len(whole) - 1),
        (whole + b"?", len(whole)),
        (None, 0),
    ):
        if bad is None:
            path.unlink()
        else:
            path.write_bytes(bad)
        with pytest.raises(CorruptCheckpoint, match=f"{path.name}, offset {offset}: "):
            store.verify(manifest)
        with pytest.raises(CorruptCheckpoint), store.open_stream(manifest, 1) as stream:
            stream.read()
        with pytest.raises(CorruptCheckpoint):
            store.piece(manifest, 0, 1)
    assert store.list() == []
    assert store.corrupt == [(9, f"{path.name}, offset 0: the file is missing")]
    with pytest.raises(StorageError, match="no piece 2 of entry 0"):
        store.piece(manifest, 0, 2)


def test_the_checksum_of_a_whole_file_is_checked(store: CheckpointStore) -> None:
    manifest = write(store, 9, LARGE)
    first, *rest = manifest.entries
    wrong = replace(manifest, entries=(replace(first, crc=first.crc ^ 1), *rest))
    (where(store) / f"{9:016x}.manifest").write_bytes(wrong.encode())
    for call in (lambda: store.verify(wrong), store.open_stream(wrong, 1).read):
        with pytest.raises(CorruptCheckpoint, match="the checksum of the whole file is wrong"):
            call()


def test_files_of_a_wrong_size_are_corruption(store: CheckpointStore) -> None:
    """A data file is cut short while it is read, and a manifest is larger than any memory."""
    manifest = write(store, 9, LARGE)
    with store.open_stream(manifest, 1) as stream:
        stream.read(10)
        os.truncate(where(store) / f"{9:016x}-0.data", MIB)
        with pytest.raises(CorruptCheckpoint, match=f"offset {MIB}: the file ends before this piece does"):
            stream.read()
    os.truncate(where(store) / f"{9:016x}.manifest", 1 << 40)
    assert store.list() == []
    assert "at most 16777216" in store.corrupt[0][1]


def test_a_failed_read_counts_as_corruption() -> None:
    """The simulated disk fails to read, as for a bad sector."""
    disk = MemoryDisk(1)
    store = CheckpointStore(disk.folder().files())
    manifest = write(store, 9, SMALL)
    disk.fail(read=True)
    assert store.list() == []
    assert "the disk cannot read it" in store.corrupt[0][1]
    with store.open_stream(manifest, 1) as stream:
        disk.fail(read=True)
        with pytest.raises(CorruptCheckpoint, match="cannot read"):
            stream.read()
    check(store, manifest, SMALL)


def test_a_manifest_under_another_name_is_refused(store: CheckpointStore) -> None:
    write(store, 9, {})
    (where(store) / f"{9:016x}.manifest").rename(where(store) / f"{8:016x}.manifest")
    assert store.list() == []
    assert "belongs to checkpoint 9" in store.corrupt[0][1]


def resealed(data: bytes) -> bytes:
    """The data with a correct checksum."""
    return data[:4] + struct.pack("<I", checksum(data[8:])) + data[8:]


def test_an_unknown_manifest_version_is_named_in_the_error(store: CheckpointStore) -> None:
    data = bytearray(manifest_of().encode())
    data[12] = 7
    with pytest.raises(
        StorageError, match="version 7, but this release of paxos knows only the versions 2 to 3"
    ) as caught:
        Manifest.decode(resealed(bytes(data)), "x.manifest")
    assert not isinstance(caught.value, CorruptCheckpoint)
    path = where(store) / f"{9:016x}.manifest"
    path.write_bytes(resealed(bytes(data)))
    assert store.list() == []
    assert "version 7" in store.corrupt[0][1]
    assert store.clean() == []
    path.rename(path.with_suffix(".manifest.part"))
    assert store.resumable() == []


@pytest.mark.parametrize("path", ["/a", "a/b", "..", "a\0b", "a\\b", "a\n", "\udcff", "a" * 33])
def test_unsafe_paths_are_refused(path: str) -> None:
    good = manifest_of(replace(entry_of(b""), path="a"))
    assert Manifest.decode(good.encode()) == good
    with pytest.raises(StorageError, match=r"no valid name|UTF-8"):
        manifest_of(replace(entry_of(b""), path=path)).encode()
    data = good.encode()
    raw = path.encode("utf-8", "surrogateescape")
    at = data.rindex(struct.pack("<IH", 1, 1))
    forged = data[: at + 4] + struct.pack("<H", len(raw)) + data[at + 6 : -1] + raw
    forged = resealed(forged[:8] + struct.pack("<I", len(forged)) + forged[12:])
    with pytest.raises(CorruptCheckpoint, match=r"no valid name|UTF-8"):
        Manifest.decode(forged)


@pytest.mark.parametrize(
    ("entries", "why"),
    [
        ([entry_of(b""), entry_of(b"x")], "twice"),
        ([entry_of(b"", path="a"), entry_of(b"", path="a")], "twice"),
        ([entry_of(b"x", raw_size=2)], "has 2"),
        ([entry_of(b"x", codec=2)], "unknown codec 2"),
        ([replace(entry_of(b"x"), pieces=())], "has 0 pieces"),
        ([replace(entry_of(b"x"), stored=MIB + 1, raw_size=MIB + 1)], "has 1 pieces"),
        *[([replace(entry_of(b""), stored=size)], "does not fit") for size in (-1, 1 << 63)],
    ],
)
def test_inconsistent_manifests_are_refused(entries: list[ManifestEntry], why: str) -> None:
    with pytest.raises(StorageError, match=why):
        manifest_of(*entries).encode()


@pytest.mark.parametrize(("name", "bits"), [("instance", 64), ("chain", 32), ("machine", 32), ("raw_size", 63)])
def test_a_manifest_takes_exactly_the_numbers_that_fit(name: str, bits: int) -> None:
    def having(number: int) -> Manifest:
        entry, change = entry_of(b"", codec=ZSTD), {name: number}
        return manifest_of(replace(entry, **change)) if hasattr(entry, name) else replace(manifest_of(), **change)

    for good, bad in (0, -1), (2**bits - 1, 2**bits):
        assert Manifest.decode(having(good).encode()) == having(good)
        with pytest.raises(StorageError, match="does not fit"):
            having(bad).encode()


def test_a_manifest_above_its_limits_is_refused(store: CheckpointStore) -> None:
    with pytest.raises(StorageError, match="membership has 16385 bytes"):
        store.begin(9, 77, CLUSTER_TOKEN, bytes(16385))
    with pytest.raises(StorageError, match="cluster token does not fit"):
        store.begin(9, 77, CLUSTER_TOKEN[1:], b"")
    store.begin(9, 77, CLUSTER_TOKEN, bytes(16384)).abort()
    huge = ManifestEntry(1, "", 5 << 40, 5 << 40, UNCOMPRESSED, 0, (0,) * (5 << 20))
    with pytest.raises(StorageError, match="would have 2097"):
        manifest_of(huge).encode()


def test_a_manifest_with_wrong_counts_is_corruption() -> None:
    good = manifest_of(entry_of(b"x"), entry_of(b"", path="p" * 32)).encode()
    count = 16 + 8 + 4 + 4
    for at, value, why in (
        (count, 1, "there are bytes after the last entry"),
        (count, 3, "are missing"),
        (count, 1 << 31, "counts are not possible"),
        (count + 4, 2, "counts are not possible"),
        (count - 4, 1 << 31, "2147483648 bytes are missing"),
        (8, 5, "says 5"),
        (12, 1 << 8 | good[12], "offset 13: bytes that must be zero"),
        (12, 1 << 24 | good[12], "offset 13: bytes that must be zero"),
        (56 + 7 + 4, 1 << 24, "offset 70: a byte that must be zero"),
    ):
        with pytest.raises(CorruptCheckpoint, match=why):
            Manifest.decode(resealed(good[:at] + struct.pack("<I", value) + good[at + 4 :]))
    for data in (b"", good[:15], b"?" + good[1:]):
        with pytest.raises(CorruptCheckpoint, match=r"too few for a manifest|not the manifest"):
            Manifest.decode(data)


@given(st.data())
def test_no_bytes_crash_the_manifest_decoder(data: st.DataObject) -> None:
    """Wrong bytes under a correct checksum give another manifest or an error. Memory is never reserved for missing
    bytes."""
    whole = bytearray(
        manifest_of(entry_of(noise(1, 5)), entry_of(words(3), path="p"), entry_of(b"", path="q")).encode()
    )
    for _ in range(data.draw(st.integers(0, 4))):
        at = data.draw(st.integers(8, len(whole) - 1))
        whole[at : at + data.draw(st.integers(0, 9))] = data.draw(st.binary(max_size=9))
    raw = bytes(whole)
    if data.draw(st.booleans()):
        raw = raw[:8] + struct.pack("<I", len(raw)) + raw[12:]
    raw = resealed(raw)
    try:
        manifest = Manifest.decode(raw)
    except StorageError:
        return
    assert manifest.encode() == raw


class Wrong:
    """Reads stored bytes that the writer never wrote, under correct checksums."""

    def __init__(self, folder: DataDir) -> None:
        self.files = folder.files()
        self.number = 0

    def read(self, stored: bytes, raw_size: int) -> bytes:
        self.number += 1
        with self.files.create(f"{self.number}") as file:
            file.append(stored)
        entry = entry_of(stored, raw_size=raw_size, codec=ZSTD)
        with StreamReader(PieceFile(self.files, f"{self.number}", entry)) as stream:
            return stream.read()


def test_compressed_data_must_match_the_manifest(folder: DataDir) -> None:
    wrong = Wrong(folder)
    data = words(1000)
    frame = zstandard.ZstdCompressor(write_checksum=True).compress(data)
    assert wrong.read(frame, len(data)) == data
    bomb = zstandard.ZstdCompressor().compress(bytes(64 * MIB))
    assert len(bomb) < 10000
    wide = zstandard.ZstdCompressor(
        compression_params=zstandard.ZstdCompressionParameters(window_log=27, compression_level=1)
    ).compressobj()
    for stored, raw_size in (
        (frame, len(data) - 1),
        (frame, len(data) + 1),
        (frame[: len(frame) // 2], len(data)),
        (frame + b"?" * 20, len(data)),
        (frame + frame, len(data)),
        (b"", 5),
        (b"?" * 100, 5),
        (bomb, 1000),
        (wide.compress(noise(1, MIB)) + wide.flush(), MIB),
    ):
        with pytest.raises(CorruptCheckpoint):
            wrong.read(stored, raw_size)


def test_a_state_of_zeros_is_compressed_only_so_far_that_others_accept_it(store: CheckpointStore) -> None:
    size = 200 * MIB
    with store.begin(9, 77, CLUSTER_TOKEN, MEMBERSHIP) as writer:
        with writer.stream(1) as stream:
            for _ in range(200):
                stream.write(bytes(MIB))
        manifest = writer.commit()
    assert MIB < manifest.stored < 2 * MIB
    assert manifest.inflated() is None
    left = size
    with store.open_stream(manifest, 1) as source:
        while data := source.read(MIB):
            assert data.count(0) == len(data)
            left -= len(data)
    assert left == 0


def test_a_small_checkpoint_of_another_node_that_grows_to_gigabytes_is_refused(store: CheckpointStore) -> None:
    entry = entry_of(bytes(257_000), raw_size=8_400_000_000, codec=ZSTD)
    with pytest.raises(CorruptCheckpoint, match="from 257000 to 8400000000 bytes"):
        store.incoming(manifest_of(entry))
    assert store.files.names() == []


@given(st.data())
def test_no_compressed_bytes_crash_the_reader(data: st.DataObject) -> None:
    raw_size = words(50) + bytes(50)
    frame = bytearray(zstandard.ZstdCompressor(write_checksum=True).compress(raw_size))
    at = data.draw(st.integers(0, len(frame) - 1))
    frame[at : at + data.draw(st.integers(0, 4))] = data.draw(st.binary(max_size=4))
    with closing(MemoryDisk(1).folder()) as folder:
        try:
            got = Wrong(folder).read(bytes(frame), len(raw_size))
        except CorruptCheckpoint:
            return
    assert got == raw_size


# ---- concurrent operations ----


def test_no_checkpoint_begins_while_the_same_instance_is_being_removed(store: CheckpointStore) -> None:
    """The new files would be removed together with the old ones."""
    write(store, 9, SMALL)
    files, tried = store.files, []

    class Watched:
        def __getattr__(self, name: str) -> object:
            return getattr(files, name)

        def remove(self, name: str) -> None:
            files.remove(name)
            with pytest.raises(StorageError, match="or removed"):
                store.begin(9, 77, CLUSTER_TOKEN, MEMBERSHIP)
            tried.append(name)

        remove_in_steps = remove

    store.files = Watched()  # type: ignore[assignment]
    store.remove(9)
    assert len(tried) == 1 + len(SMALL)
    store.files = files
    check(store, write(store, 9, SMALL), SMALL)


def test_a_checkpoint_that_fails_verification_after_its_commit_is_removed(
    store: CheckpointStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    for error in (CorruptCheckpoint("rotten"), OSError(5, "cannot be read")):
        manifest = write(store, 9, SMALL)
        with monkeypatch.context() as patched:

            def fail(manifest: Manifest, progress: object, error: Exception = error) -> None:
                raise error

            patched.setattr(store, "verify", fail)
            with pytest.raises(type(error)):
                store.verify_or_remove(manifest)
        assert kinds(store.files, 9) == []
    manifest = write(store, 9, SMALL)
    assert store.verify_or_remove(manifest) == manifest
    assert store.list() == [manifest]
