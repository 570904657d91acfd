"""Receives a checkpoint from another node piece by piece. A transfer can be continued after a restart."""

from collections.abc import Callable, Iterator

from paxos.errors import CorruptCheckpoint, StorageError
from paxos.group.checkpoints.files import (
    DATA,
    MANIFEST_NEW,
    MANIFEST_PART,
    PART,
    SYNC_BYTES,
    Name,
    erase,
    file_name,
    found,
    read_manifest,
    unreadable,
    write_manifest,
)
from paxos.group.checkpoints.manifest import PIECE_BYTES, Manifest
from paxos.native.log._python_files import Files, OpenFile
from paxos.native.protocol._codec import checksum


class CheckpointReceiver:
    """Receives the pieces of one checkpoint, and writes them to the disk. To create a receiver, call
    :meth:`paxos.group.checkpoints.checkpoint_store.CheckpointStore.incoming`. That method also continues an unfinished transfer.

    The manifest is durable before the first piece is written. The progress is not recorded, because the checksums show
    which pieces have arrived. So the constructor reads all pieces that an earlier process has received. It calls
    ``step`` for each piece.

    After a failed sync, ``put()`` and ``finish()`` raise StorageError. Close this receiver, and continue the transfer
    with a new one.
    """

    def __init__(self, files: Files, manifest: Manifest, ended: Callable[[], None], step: Callable[[], object]) -> None:
        self._step = step
        self.manifest = manifest
        self._files = files
        self._ended = ended
        self._have = [bytearray(len(entry.pieces)) for entry in manifest.entries]
        self._file: OpenFile | None = None
        self._index = -1  # index of the entry whose file is open
        self._unsynced = 0
        self._over = False  # True after finish(), close() or a failed sync
        self._begin()

    def missing(self) -> Iterator[tuple[int, int]]:
        """Yields (entry, piece) for each missing piece, in order."""
        for index, have in enumerate(self._have):
            for piece in range(len(have)):
                if not have[piece]:
                    yield index, piece

    def put(self, entry: int, piece: int, data: bytes) -> None:
        """Writes a piece. If the piece does not match the manifest, raises CorruptCheckpoint and writes nothing."""
        self._usable()
        name = file_name(self.manifest.instance, PART, entry)
        if not 0 <= entry < len(self._have) or not 0 <= piece < len(self._have[entry]):
            raise CorruptCheckpoint(f"{name}: the checkpoint has no piece {piece} of entry {entry}")
        wanted = self.manifest.entries[entry]
        if len(data) != wanted.piece_size(piece) or checksum(data) != wanted.pieces[piece]:
            raise CorruptCheckpoint(
                f"{name}, offset {piece * PIECE_BYTES}: the {len(data)} bytes that were sent for this piece do not fit the "
                "manifest"
            )
        if not self._have[entry][piece]:
            self._write(entry, piece, data)

    def finish(self) -> Manifest:
        """Completes the checkpoint, and makes it durable. Raises StorageError if pieces are missing."""
        self._usable()
        if (first := next(self.missing(), None)) is not None:
            count = sum(have.count(0) for have in self._have)
            raise StorageError(
                f"checkpoint {self.manifest.instance}: {count} pieces are missing, the first is piece "
                f"{first[1]} of entry {first[0]}: put() each piece that missing() yields"
            )
        self._over = True
        self._leave_file()
        files, instance = self._files, self.manifest.instance
        there = found(files).get(instance, {})
        for index in range(len(self._have)):
            files.rename(file_name(instance, PART, index), file_name(instance, DATA, index))
        if (name := there.get(Name(instance, None, MANIFEST_NEW))) is not None:
            files.remove(name)
        write_manifest(files, self.manifest)
        files.remove(file_name(instance, MANIFEST_PART))
        self._ended()
        return self.manifest

    def close(self) -> None:
        """Closes the files. An unfinished transfer can be continued later. You may call this method more than once."""
        file, self._file = self._file, None
        self._over = True
        self._ended()
        if file is not None:
            file.close()

    def __enter__(self) -> CheckpointReceiver:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def _begin(self) -> None:
        files, instance = self._files, self.manifest.instance
        if self._begun() is None:
            erase(files, instance)
            with files.create(file_name(instance, MANIFEST_PART)) as file:
                file.append(self.manifest.encode())
                file.sync()
            files.sync_directory()
            for index in range(len(self._have)):
                files.create(file_name(instance, PART, index)).close()
            return
        there = found(files)[instance]
        for index in range(len(self._have)):
            part, data = file_name(instance, PART, index), file_name(instance, DATA, index)
            if Name(instance, index, DATA) in there:
                files.rename(data, part)  # an earlier process ended in the middle of finish()
            elif Name(instance, index, PART) not in there:
                files.create(part).close()
            self._rewrite_received(index)

    def _begun(self) -> Manifest | None:
        """Returns the manifest of an unfinished transfer of the same checkpoint, or None."""
        name = file_name(self.manifest.instance, MANIFEST_PART)
        if name not in self._files.names():
            return None
        try:
            before = read_manifest(self._files, name)
        except StorageError:
            return None  # the manifest is incomplete, or another version wrote it
        return before if before == self.manifest else None

    def _usable(self) -> None:
        if self._over:
            raise StorageError(
                f"checkpoint {self.manifest.instance}: this transfer is finished, closed, or failed in a sync: "
                "continue it with incoming(), which keeps the received pieces"
            )

    def _open(self, index: int) -> OpenFile:
        if self._file is not None and self._index == index:
            return self._file
        self._leave_file()
        self._file = self._files.open(file_name(self.manifest.instance, PART, index), write=True)
        self._index = index
        return self._file

    def _leave_file(self) -> None:
        """Syncs and closes the file that is open."""
        if self._file is not None:
            self._sync(self._file)
            self._file.close()
            self._file = None

    def _sync(self, file: OpenFile) -> None:
        try:
            file.sync()
        except OSError:
            self._over = True  # some pieces may not be on the disk now
            raise
        self._unsynced = 0

    def _write(self, index: int, piece: int, data: bytes) -> None:
        file = self._open(index)
        file.write(piece * PIECE_BYTES, data)
        self._unsynced += len(data)
        if self._unsynced >= SYNC_BYTES:
            self._sync(file)
        self._have[index][piece] = 1

    def _rewrite_received(self, index: int) -> None:
        """Checks which pieces of an entry an earlier process has written, and writes them again.

        A sync of that process may have failed. Then the pieces may be in the page cache but not on the disk.
        """
        entry = self.manifest.entries[index]
        file = self._open(index)
        if file.size > entry.stored:  # the file is too long, so this transfer did not write it
            self._leave_file()
            self._files.remove(file.name)
            self._files.create(file.name).close()
            return
        for piece in range(len(entry.pieces)):
            self._step()
            try:
                data = file.read(piece * PIECE_BYTES, entry.piece_size(piece))
            except OSError as error:
                if isinstance(unreadable(file.name, piece * PIECE_BYTES, error), OSError):
                    raise
                continue  # the file is too short, or the disk cannot read it, so the piece is missing
            if checksum(data) == entry.pieces[piece]:
                self._write(index, piece, data)
