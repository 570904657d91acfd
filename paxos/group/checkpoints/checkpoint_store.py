"""The checkpoints (Raft: snapshots) of a group on disk: writing, listing, verifying, reading and removing them.

Checkpoint n is the state of all state machines of the group after the instances 0 … n - 1. Each state machine writes one *stream*
of bytes, and perhaps extra files. Each of these becomes a data file, which may be compressed, and is checksummed in *pieces*.
The *manifest* has an *entry* for each data file, with these checksums. See docs/internals/checkpoint-format.md.

A checkpoint exists only if its manifest exists. The manifest is written after the data files are durable, and is removed before
them. So a crash never leaves half a checkpoint, only files that ``clean`` removes or that a transfer continues.

This module has no policy: ``schedule`` decides when checkpoints are made, and ``retention`` decides which are kept.
"""

import builtins
import io
import struct
from collections.abc import Buffer, Callable, Container, Iterable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import Final

import zstandard
from msgspec.structs import replace

from paxos.errors import CheckpointFailed, CorruptCheckpoint, StorageError
from paxos.group.checkpoints.checkpoint_receiver import CheckpointReceiver as CheckpointReceiver
from paxos.group.checkpoints.files import (
    DATA,
    MANIFEST,
    MANIFEST_PART,
    SYNC_BYTES,
    Name,
    PieceFile,
    StreamReader,
    erase,
    file_name,
    found,
    parse_name,
    read_manifest,
    write_manifest,
)
from paxos.group.checkpoints.manifest import (
    INFLATION_FACTOR,
    INFLATION_SLACK_BYTES,
    PIECE_BYTES,
    UNCOMPRESSED,
    ZSTD,
    ManifestEntry,
)
from paxos.group.checkpoints.manifest import Manifest as Manifest
from paxos.group.checkpoints.progress import CopyMonitor
from paxos.native.log._python_files import Files, OpenFile
from paxos.native.protocol._codec import checksum

SUSPECT: Final = "suspect-"  # prefix for the files of a checkpoint that waits for its replacement
#: A checkpoint takes processor time from the calls. With level 1, that of a table or a database takes half as much as with
#: zstd's default, level 3. Its files were between 15 % smaller and 14 % larger.
ZSTD_LEVEL: Final = 1
WORTH_COMPRESSING_SHARE: Final = 0.9  # a stream is compressed only if its first piece shrinks to 90 % or less
FILLER: Final = struct.pack("<II", 0x184D2A50, PIECE_BYTES) + bytes(PIECE_BYTES)  # a frame that zstd skips


class CheckpointStore:
    """Reads and writes the checkpoints in the directory ``files``. ``DataDir.files()`` returns this directory.

    Several threads may use a store at the same time. Each thread needs its own writer, reader or transfer. The methods
    raise these errors:

    - ``OSError``: the disk reports an error.
    - :class:`~paxos.errors.CorruptCheckpoint`: the data is corrupt. The message names the file and the offset.
    - :class:`~paxos.errors.StorageError`: the operation is not possible now.
    """

    def __init__(self, files: Files) -> None:
        self.files = files
        #: The corrupt manifests that the last ``list()`` has found, each as (instance, problem).
        self.corrupt: list[tuple[int, str]] = []
        #: Tracks all long reads. After ``reading.break_off``, these reads raise CheckpointFailed.
        self.reading = CopyMonitor()
        self._busy: set[int] = set()  # instances of checkpoints that are being written, received or removed
        self._pins: dict[object, range] = {}  # the instances that `pinned` protects, by a unique key

    # -- listing and verifying

    def list(self) -> builtins.list[Manifest]:
        """Returns the usable checkpoints, newest first.

        After this call, ``corrupt`` lists the checkpoints that are corrupt, or that a later version of this library has
        written.
        """
        good: list[Manifest] = []
        corrupt: list[tuple[int, str]] = []
        for instance, there in sorted(found(self.files).items(), reverse=True):
            name = file_name(instance, MANIFEST)
            if instance in self._busy or name not in there.values():
                continue
            try:
                manifest = read_manifest(self.files, name)
                for index in range(len(manifest.entries)):
                    if Name(instance, index, DATA) not in there:
                        raise CorruptCheckpoint(f"{file_name(instance, DATA, index)}, offset 0: the file is missing")
            except FileNotFoundError:
                continue  # another thread has removed this checkpoint meanwhile
            except StorageError as error:
                corrupt.append((instance, str(error)))
            else:
                good.append(manifest)
        self.corrupt = corrupt
        return good

    def resumable(self) -> builtins.list[Manifest]:
        """Returns the manifests of the interrupted transfers that can be continued, newest first."""
        transfers = []
        for instance, there in sorted(found(self.files).items(), reverse=True):
            if instance not in self._busy and (manifest := self._resumable_manifest(instance, there)) is not None:
                transfers.append(manifest)
        return transfers

    def verify(self, manifest: Manifest, progress: Callable[[int, int], object] | None = None) -> None:
        """Reads every byte of a checkpoint. Raises CorruptCheckpoint if a byte is wrong.

        After each piece, this method calls ``progress(done, total)``. Both arguments are numbers of bytes.
        """
        name = file_name(manifest.instance, MANIFEST)
        try:
            same = read_manifest(self.files, name) == manifest
        except FileNotFoundError as error:
            raise CorruptCheckpoint(f"{name}, offset 0: the file is missing") from error
        if not same:
            raise CorruptCheckpoint(f"{name}, offset 0: the manifest differs from the expected one")
        self.verify_data(manifest, progress)

    def verify_data(
        self, manifest: Manifest, progress: Callable[[int, int], object] | None = None, without: Container[int] = ()
    ) -> None:
        """Like :meth:`verify`, for a manifest that :meth:`list` has just read. Skips the state machines in ``without``."""
        done, total = 0, manifest.stored
        for index in [index for index, entry in enumerate(manifest.entries) if entry.machine not in without]:
            with closing(self._piece_file(manifest, index)) as file:
                for piece in file.pieces():
                    self.reading.step()
                    done += len(piece)
                    if progress is not None:
                        progress(done, total)

    # -- reading

    def open_stream(self, manifest: Manifest, machine: int, path: str = "") -> io.BufferedReader:
        """Opens the stream of a state machine for reading. With ``path``, opens this file of the state machine instead.
        The caller must close the returned reader."""
        for index, entry in enumerate(manifest.entries):
            if (entry.machine, entry.path) == (machine, path):
                stream = StreamReader(self._piece_file(manifest, index), self.reading.step)
                return io.BufferedReader(stream, min(entry.raw_size + 1, PIECE_BYTES))
        raise StorageError(f"checkpoint {manifest.instance} has no {path or 'stream'} of state machine {machine}")

    def piece(self, manifest: Manifest, entry: int, index: int) -> bytes:
        """Verifies one piece of a data file, and returns its bytes.

        ``entry`` is the index of the data file in the manifest, and ``index`` is the index of the piece in the file. A
        node that fetches this checkpoint passes the piece to ``CheckpointReceiver.put``.
        """
        if not 0 <= entry < len(manifest.entries) or not 0 <= index < len(manifest.entries[entry].pieces):
            raise StorageError(f"checkpoint {manifest.instance} has no piece {index} of entry {entry}")
        with closing(self._piece_file(manifest, entry)) as file:
            return file.piece(index)

    def piece_unless_removed(self, manifest: Manifest, entry: int, index: int) -> bytes:
        """Like :meth:`piece`, but returns no bytes if the checkpoint has been removed."""
        try:
            return self.piece(manifest, entry, index)
        except CorruptCheckpoint:
            # The manifest of a checkpoint is removed before its data files. So if the manifest is missing, the
            # checkpoint was removed and is not corrupt.
            if file_name(manifest.instance, MANIFEST) not in self.files.names():
                return b""
            raise

    # -- writing

    def begin(
        self, instance: int, chain: int, cluster_token: bytes, membership: bytes, copy: CopyMonitor | None = None
    ) -> CheckpointWriter:
        """Begins a new checkpoint, which ``copy`` tracks. An unfinished checkpoint of the same instance is removed first.

        Raises StorageError if the checkpoint of this instance already exists.
        """
        head = Manifest(instance, chain, cluster_token, membership, ())
        head.encode()  # checks the arguments early
        self._claim(instance)
        try:
            erase(self.files, instance)
        except BaseException:
            self._busy.discard(instance)
            raise
        return CheckpointWriter(self, head, copy or CopyMonitor())

    def receive(self, manifest: Manifest, pieces: Iterable[tuple[int, int, bytes]]) -> None:
        """Stores a whole checkpoint. ``pieces`` yields (entry, piece, bytes)."""
        with self.incoming(manifest) as incoming:
            for piece in pieces:
                incoming.put(*piece)
            incoming.finish()

    def incoming(self, manifest: Manifest) -> CheckpointReceiver:
        """Begins to receive a checkpoint, or continues an unfinished transfer of the same checkpoint.

        An unfinished transfer of another checkpoint with the same instance is removed. Raises CorruptCheckpoint if a file
        has a higher compression ratio than any node produces.
        """
        if (wrong := manifest.inflated()) is not None:
            raise CorruptCheckpoint(f"checkpoint {manifest.instance}: {wrong}")
        manifest.encode()
        self._claim(manifest.instance)
        try:
            return CheckpointReceiver(
                self.files, manifest, lambda: self._busy.discard(manifest.instance), self.reading.step
            )
        except BaseException:
            self._busy.discard(manifest.instance)
            raise

    def verify_or_remove(self, manifest: Manifest, progress: Callable[[int, int], object] | None = None) -> Manifest:
        """Reads a new checkpoint from the disk and verifies it. Returns its manifest. Removes the checkpoint if it is
        corrupt, or if ``progress`` aborts the work. For ``progress``, see :meth:`verify`."""
        try:
            self.verify(manifest, progress)
        except CorruptCheckpoint, OSError, CheckpointFailed:
            self.remove(manifest.instance)
            raise
        return manifest

    # -- removing

    @contextmanager
    def pinned(self, instances: range) -> Iterator[None]:
        """Protects the intact checkpoints of these instances: inside the ``with`` block, ``surplus`` does not return them."""
        pin = object()
        self._pins[pin] = instances
        try:
            yield
        finally:
            del self._pins[pin]

    def surplus(
        self, kept: int, corrupt: Iterable[int], needed: Container[int], unwanted: Container[int] = ()
    ) -> builtins.list[int]:
        """Returns the instances of the checkpoints to remove: the ``corrupt`` ones, and all others except the newest
        ``kept``, the ``needed`` and the pinned ones. The ``unwanted`` ones are never among the ``kept``.
        """
        listed = [each.instance for each in self.list()]
        there = {instance for instance, _ in self.corrupt}.union(listed)
        bad = [instance for instance in corrupt if instance in there]
        good = [instance for instance in listed if instance not in bad]
        newest = [instance for instance in good if instance not in unwanted][:kept]
        old = [instance for instance in good if instance not in newest]
        spared = [needed, *self._pins.copy().values()]
        return bad + [instance for instance in old if not any(instance in some for some in spared)]

    def remove(self, instance: int) -> None:
        """Removes a checkpoint, even if it is corrupt. Its manifest is removed first, and its data files after that."""
        self._require_idle(instance)
        self._busy.add(instance)  # keeps other threads from writing a checkpoint of this instance
        try:
            if not erase(self.files, instance):
                raise StorageError(f"there is no checkpoint {instance}")
        finally:
            self._busy.discard(instance)

    def set_aside(self, instance: int) -> None:
        """Renames a checkpoint's files so that it can be replaced. Deleting them could destroy the last copy (rule 26)."""
        self._require_idle(instance)
        self._busy.add(instance)
        try:
            # Rename the manifest last, because a starting node removes data files without a manifest.
            for text in sorted(found(self.files).get(instance, {}).values(), key=lambda text: MANIFEST in text):
                self.files.rename(text, SUSPECT + text)
                self.files.sync_directory()
        finally:
            self._busy.discard(instance)

    def remove_replaced(self, verified: int) -> None:
        """Removes the files that ``set_aside`` has kept, if the checkpoint of instance ``verified`` replaces them."""
        for text in self.files.names():
            if text.startswith(SUSPECT) and (name := parse_name(text[len(SUSPECT) :])) and name.instance <= verified:
                self.files.remove_in_steps(text)

    def discard(self, instance: int) -> None:
        """Removes an unfinished transfer. Close the transfer first. Raises StorageError if the transfer is complete."""
        self._require_idle(instance)
        if file_name(instance, MANIFEST) in self.files.names():
            raise StorageError(f"checkpoint {instance} is finished, so it is not an unfinished transfer")
        erase(self.files, instance)

    def clean(self, later: Callable[[Callable[[], None]], object] | None = None) -> builtins.list[str]:
        """Removes useless files that remain after a crash, and returns their names.

        Call this method only while no other store writes to this directory. Unfinished checkpoints may be large. So if ``later``
        is given, it is called once for each of them, with a removal function that may run on another thread.
        """
        removed: list[str] = []
        for instance, there in found(self.files).items():
            if instance in self._busy:
                continue
            if Name(instance, None, MANIFEST) in there:
                # The checkpoint is complete, so remove only the temporary files that its transfer left behind.
                for name in [text for name, text in there.items() if name.kind not in (MANIFEST, DATA)]:
                    self.files.remove(name)
                    removed.append(name)
            elif self._resumable_manifest(instance, there) is not None:
                continue
            elif later is None:
                removed += erase(self.files, instance)
            else:
                self._busy.add(instance)
                later(partial(self._erase_claimed, instance))
        if removed:
            self.files.sync_directory()
        return removed

    # -- helpers

    def _resumable_manifest(self, instance: int, there: dict[Name, str]) -> Manifest | None:
        """Returns the manifest of a transfer that can be continued, or None."""
        if Name(instance, None, MANIFEST) in there or Name(instance, None, MANIFEST_PART) not in there:
            return None
        try:
            return read_manifest(self.files, file_name(instance, MANIFEST_PART))
        except FileNotFoundError, StorageError:
            # There are three possible reasons. Another thread has removed the manifest. A later version of this library
            # has written it. Or an earlier process ended while it wrote the manifest, before any piece arrived.
            return None

    def _erase_claimed(self, instance: int) -> None:
        try:
            erase(self.files, instance)
        finally:
            self._busy.discard(instance)

    def _require_idle(self, instance: int) -> None:
        if instance in self._busy:
            raise StorageError(f"checkpoint {instance} is being written, received or removed: try again later")

    def _claim(self, instance: int) -> None:
        self._require_idle(instance)
        if file_name(instance, MANIFEST) in self.files.names():
            raise StorageError(f"checkpoint {instance} exists already")
        self._busy.add(instance)

    def _piece_file(self, manifest: Manifest, index: int) -> PieceFile:
        return PieceFile(self.files, file_name(manifest.instance, DATA, index), manifest.entries[index])


class CheckpointWriter:
    """Writes a new checkpoint. The checkpoint exists only after ``commit()``.

    If the ``with`` block ends without ``commit()``, everything that was written is removed.
    """

    def __init__(self, store: CheckpointStore, head: Manifest, copy: CopyMonitor) -> None:
        self._store = store
        self._copy = copy
        self._head = head
        self._streams: dict[tuple[int, str], StreamWriter] = {}
        self._ended = False

    def stream(self, machine: int, path: str = "") -> StreamWriter:
        """Opens the stream of a state machine, or its extra file ``path``. Close the stream after the last write."""
        self._require_open()
        if (machine, path) in self._streams:
            raise StorageError(
                f"checkpoint {self._head.instance} has {path or 'the stream'} of state machine {machine} already"
            )
        name = file_name(self._head.instance, DATA, len(self._streams))
        stream = StreamWriter(self._copy, self._store.files.create(name), machine, path)
        self._streams[machine, path] = stream
        return stream

    def commit(self) -> Manifest:
        """Completes the checkpoint, and makes it durable. After an ``OSError``, call ``abort()``."""
        self._require_open()
        open_ = [stream for stream in self._streams.values() if stream.entry is None]
        if open_:
            raise StorageError(
                f"checkpoint {self._head.instance}: {open_[0].what} is not closed, or has failed: close() "
                "every stream, or abort()"
            )
        for stream in self._streams.values():
            stream.make_durable()
        entries = tuple(stream.entry for stream in self._streams.values() if stream.entry is not None)
        manifest = replace(self._head, entries=entries)
        write_manifest(self._store.files, manifest)
        self._ended = True
        self._store._busy.discard(manifest.instance)
        return manifest

    def abort(self) -> None:
        """Removes everything that was written. Does nothing after ``commit()`` or an earlier ``abort()``."""
        if self._ended:
            return
        self._ended = True
        try:
            for stream in self._streams.values():
                stream.give_up()
            erase(self._store.files, self._head.instance)
        finally:
            self._store._busy.discard(self._head.instance)

    def __enter__(self) -> CheckpointWriter:
        return self

    def __exit__(self, *exception: object) -> None:
        self.abort()

    def _require_open(self) -> None:
        if self._ended:
            raise StorageError(f"checkpoint {self._head.instance} was committed or aborted already: begin() another")


def _compressor() -> zstandard.ZstdCompressor:
    return zstandard.ZstdCompressor(level=ZSTD_LEVEL, write_checksum=True)


class StreamWriter:
    """Writes one stream or file of a state machine to the checkpoint.

    The end of the ``with`` block closes the stream. If the block ends with an exception, the stream is discarded.
    """

    def __init__(self, copy: CopyMonitor, file: OpenFile, machine: int, path: str) -> None:
        self.machine = machine
        self.path = path
        self.entry: ManifestEntry | None = None  # None until the whole stream is written
        self._copy = copy
        self._file = file
        self._open = True
        self._first: bytearray | None = bytearray()  # buffers the first bytes; None after `_choose_codec`
        self._codec = UNCOMPRESSED
        self._frame: zstandard.ZstdCompressionObj | None = None
        self._pending = bytearray()  # bytes of the next piece, which is not complete yet
        self._pieces: list[int] = []  # the checksum of each piece
        self._raw_size = 0  # bytes before the compression
        self._stored = 0  # bytes in the file
        self._crc = 0
        self._unsynced = 0

    @property
    def what(self) -> str:
        """The name of the stream in error messages."""
        return f"{self.path or 'the stream'} of state machine {self.machine}"

    def write(self, data: Buffer, /) -> int:
        """Writes all of ``data``, and returns its size in bytes."""
        if not self._open:
            raise StorageError(f"{self.what} is closed, or has failed")
        view = memoryview(data).cast("B")
        try:
            if not view:  # an empty write signals that the state machine is still preparing its data
                self._copy.step()
            for start in range(0, len(view), PIECE_BYTES):
                self._take(view[start : start + PIECE_BYTES])
        except BaseException:
            self.give_up()
            raise
        return len(view)

    def close(self) -> None:
        """Completes the stream. Does nothing if the stream is closed already.

        The stream is not synced until the commit, because the thread that applies values must not wait for the disk.
        """
        if not self._open:
            return
        try:
            self._choose_codec()
            if self._frame is not None:
                self._store_bytes(self._frame.flush())
            if self._pending:
                self._write_piece(self._pending)
        except BaseException:
            self.give_up()
            raise
        self._stop_writing()
        self.entry = ManifestEntry(
            self.machine, self.path, self._stored, self._raw_size, self._codec, self._crc, tuple(self._pieces)
        )

    def make_durable(self) -> None:
        """Syncs and closes the file of a complete stream. After an error, the checkpoint cannot be committed any more."""
        entry, self.entry = self.entry, None
        with self._file:
            self._file.sync()
        self.entry = entry

    def give_up(self) -> None:
        """Closes the file. If the stream is unfinished, the checkpoint cannot be committed any more."""
        self._stop_writing()
        self._file.close()

    def _stop_writing(self) -> None:
        self._open = False
        # Free the compressor (over 1 MiB) now, because the checkpoint writer keeps this object until the checkpoint is done.
        self._frame = None
        self._pending = bytearray()

    def __enter__(self) -> StreamWriter:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *rest: object) -> None:
        if error_type is None:
            self.close()
        else:
            self.give_up()

    def _take(self, data: memoryview) -> None:
        self._copy.took(len(data))
        self._raw_size += len(data)
        if self._first is None:
            self._feed(data)
            return
        self._first += data
        if len(self._first) >= PIECE_BYTES:
            self._choose_codec()

    def _choose_codec(self) -> None:
        """Compresses the first piece as a test, and decides whether to compress the stream."""
        first, self._first = self._first, None
        if first is None:
            return
        trial = first[:PIECE_BYTES]
        if trial and len(_compressor().compress(trial)) <= WORTH_COMPRESSING_SHARE * len(trial):
            self._codec = ZSTD
            self._frame = _compressor().compressobj()
        self._feed(first)

    def _feed(self, data: bytearray | memoryview) -> None:
        if self._frame is None:
            self._store_bytes(data)
            return
        self._store_bytes(self._frame.compress(data))
        if self._raw_size > INFLATION_SLACK_BYTES // 2 + INFLATION_FACTOR * (self._stored + len(self._pending)):
            # Other nodes would refuse a file that is compressed so much: see Manifest.inflated().
            self._store_bytes(self._frame.flush() + FILLER)
            self._frame = _compressor().compressobj()

    def _store_bytes(self, data: Buffer) -> None:
        self._pending += data
        while len(self._pending) >= PIECE_BYTES:
            self._write_piece(self._pending[:PIECE_BYTES])
            del self._pending[:PIECE_BYTES]

    def _write_piece(self, data: bytearray) -> None:
        self._pieces.append(checksum(data))
        self._crc = checksum(data, self._crc)
        self._file.append(data)
        self._stored += len(data)
        self._unsynced += len(data)
        if self._unsynced >= SYNC_BYTES:
            self._file.sync()
            self._unsynced = 0
        self._copy.wrote(len(data))
