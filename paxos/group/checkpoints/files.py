"""The files of checkpoints: names, manifests and pieces. The readers return only verified bytes.

A checkpoint has a data file for each stream, and a *manifest*, which lists a checksum for each *piece* (1 MiB) of these files. It
exists once its manifest has the final name. The files of an unfinished transfer end in ``part``.
"""

import io
import re
from collections.abc import Buffer, Callable, Iterator
from errno import EBADMSG, EIO
from functools import partial
from typing import Final, NamedTuple

import zstandard

from paxos.errors import CorruptCheckpoint
from paxos.group.checkpoints.manifest import MAX_MANIFEST_BYTES, PIECE_BYTES, UNCOMPRESSED, Manifest, ManifestEntry
from paxos.native.log._python_files import Files, OpenFile
from paxos.native.protocol._codec import checksum

DATA: Final = "data"
PART: Final = "part"
MANIFEST: Final = "manifest"
MANIFEST_NEW: Final = "manifest.new"
MANIFEST_PART: Final = "manifest.part"
#: An empty file with this prefix and a placement says that the node deletes or has deleted the state of a group (rule 80).
FREED: Final = "freed-"
_NAME: Final = re.compile(r"([0-9a-f]{16})(?:-(0|[1-9][0-9]{0,9})\.(data|part)|\.(manifest(?:\.new|\.part)?))")

SYNC_BYTES: Final = 4 << 20
"""Number of bytes between two syncs of a data file. A single large sync at the end would delay the syncs of the log."""

_ZSTD_WINDOW_BYTES: Final = 8 << 20  # memory limit for decompressing a frame; compression level 1 needs 512 KiB


class Name(NamedTuple):
    """The name of a checkpoint's file, split into its parts."""

    instance: int
    number: int | None  # index of the data file in the manifest; None for the manifest itself
    kind: str


def parse_name(name: str) -> Name | None:
    """Splits a file name into its parts. Returns None if the file does not belong to a checkpoint."""
    if (match := _NAME.fullmatch(name)) is None:
        return None
    number = None if match[2] is None else int(match[2])
    return Name(int(match[1], 16), number, match[3] or match[4])


def file_name(instance: int, kind: str, number: int | None = None) -> str:
    """Returns the name of a file that belongs to the checkpoint of ``instance``."""
    return f"{instance:016x}.{kind}" if number is None else f"{instance:016x}-{number}.{kind}"


def found(files: Files) -> dict[int, dict[Name, str]]:
    """Returns the names of all checkpoint files, grouped by the instance of the checkpoint. Includes unfinished
    checkpoints."""
    there: dict[int, dict[Name, str]] = {}
    for text in files.names():
        if (name := parse_name(text)) is not None:
            there.setdefault(name.instance, {})[name] = text
    return there


def freed_at(files: Files) -> int | None:
    """Returns the ``GroupRow.placement`` under which a group has left its node. None: the node has not freed the group."""
    return max(
        [int(match[1]) for name in files.names() if (match := re.fullmatch(FREED + "([0-9]+)", name))], default=None
    )


def erase(files: Files, instance: int) -> list[str]:
    """Removes all files of a checkpoint, finished or not, and returns their names.

    The manifest is removed first, and this removal is synced. After a crash, some data files may remain without a
    manifest. Such data files do no harm. A manifest without its data files would count as corruption.
    """
    mine = found(files).get(instance, {})
    removed = []
    for name, text in mine.items():
        if name.number is None:
            files.remove(text)
            removed.append(text)
    if removed:
        files.sync_directory()
    for name, text in mine.items():
        if name.number is not None:
            files.remove_in_steps(text)
            removed.append(text)
    return removed


def read_manifest(files: Files, name: str) -> Manifest:
    """Reads and verifies a manifest. Does not check the data files."""
    with files.open(name) as file:
        size = file.size
        if size > MAX_MANIFEST_BYTES:
            raise CorruptCheckpoint(f"{name}: {size} bytes; a manifest has at most {MAX_MANIFEST_BYTES}")
        try:
            data = file.read(0, size)
        except OSError as error:
            raise unreadable(name, 0, error) from error
    manifest = Manifest.decode(data, name)
    if (parsed := parse_name(name)) is None or parsed.instance != manifest.instance:
        raise CorruptCheckpoint(f"{name}: the manifest belongs to checkpoint {manifest.instance}")
    return manifest


def write_manifest(files: Files, manifest: Manifest) -> None:
    """Completes a checkpoint by writing its manifest. The checkpoint is durable when this function returns.

    Before this call, the data files must be synced and must have their final names.
    """
    data = manifest.encode()
    name = file_name(manifest.instance, MANIFEST_NEW)
    with files.create(name) as file:
        file.append(data)
        file.sync()
    # Make the names of the data files durable before the manifest gets its final name.
    files.sync_directory()
    files.rename(name, file_name(manifest.instance, MANIFEST))
    files.sync_directory()


def unreadable(name: str, offset: int, error: OSError) -> CorruptCheckpoint | OSError:
    """Returns the error to raise after a failed read: CorruptCheckpoint if the file is corrupt, and otherwise
    ``error``."""
    if error.errno == EBADMSG:
        return CorruptCheckpoint(f"{name}, offset {offset}: the file ends before this piece does")
    if error.errno == EIO:
        return CorruptCheckpoint(f"{name}, offset {offset}: the disk cannot read it")
    return error


class PieceFile:
    """Reads a data file of a checkpoint piece by piece."""

    def __init__(self, files: Files, name: str, entry: ManifestEntry) -> None:
        self.name = name
        self.entry = entry
        try:
            self._file: OpenFile = files.open(name)
        except FileNotFoundError as error:
            raise CorruptCheckpoint(f"{name}, offset 0: the file is missing") from error
        size = self._file.size
        if size != entry.stored:
            self._file.close()
            raise CorruptCheckpoint(
                f"{name}, offset {min(size, entry.stored)}: the file has {size} bytes, and should have {entry.stored}"
            )

    def piece(self, index: int) -> bytes:
        """Returns one piece. Raises CorruptCheckpoint if the piece is corrupt."""
        offset = index * PIECE_BYTES
        try:
            data = self._file.read(offset, self.entry.piece_size(index))
        except OSError as error:
            raise unreadable(self.name, offset, error) from error
        if checksum(data) != self.entry.pieces[index]:
            raise CorruptCheckpoint(
                f"{self.name}, offset {offset}: the checksum of this piece of {len(data)} bytes is wrong"
            )
        return data

    def pieces(self) -> Iterator[bytes]:
        """Verifies and yields each piece. After the last piece, verifies the checksum of the whole file."""
        crc = 0
        for index in range(len(self.entry.pieces)):
            data = self.piece(index)
            crc = checksum(data, crc)
            yield data
        if crc != self.entry.crc:
            raise CorruptCheckpoint(f"{self.name}, offset 0: the checksum of the whole file is wrong")

    def close(self) -> None:
        """Closes the file."""
        self._file.close()


class _Stored(io.RawIOBase):
    """Reads the verified bytes of a data file."""

    def __init__(self, file: PieceFile) -> None:
        self._pieces = file.pieces()
        self._rest = memoryview(b"")
        self.taken = 0

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Buffer, /) -> int:
        if not self._rest:
            self._rest = memoryview(next(self._pieces, b""))
        target = memoryview(buffer)
        size = min(len(target), len(self._rest))
        target[:size], self._rest = self._rest[:size], self._rest[size:]
        self.taken += size
        return size


class StreamReader(io.RawIOBase):
    """Reads the data that a state machine wrote.

    If a piece is corrupt, the read raises CorruptCheckpoint. The data is complete only after a read has returned no
    bytes. Each read calls ``step``.
    """

    def __init__(self, file: PieceFile, step: Callable[[], object] = bool) -> None:
        self._step = step
        self._file = file
        self._stored = _Stored(file)
        self._left = file.entry.raw_size
        self._uncompressed: io.RawIOBase = self._stored
        if file.entry.codec != UNCOMPRESSED:
            codec = zstandard.ZstdDecompressor(max_window_size=_ZSTD_WINDOW_BYTES)
            self._uncompressed = codec.stream_reader(  # type: ignore[assignment]
                self._stored, read_size=PIECE_BYTES, read_across_frames=True
            )

    def readable(self) -> bool:
        """Returns True."""
        return True

    def readinto(self, buffer: Buffer, /) -> int:
        """Puts the next bytes into the buffer, and returns their number. Returns 0 at the end."""
        self._step()
        entry = self._file.entry
        if self._left == 0:
            if self._next(bytearray(1)) or self._stored.taken != entry.stored or self._stored.read(1):
                raise self._corruption_error(
                    f"the file has more than the {entry.raw_size} bytes that the manifest names"
                )
            return 0
        size = self._next(memoryview(buffer)[: self._left])
        if size == 0:
            raise self._corruption_error("the data ends too early")
        self._left -= size
        return size

    def _next(self, target: Buffer) -> int:
        try:
            return self._uncompressed.readinto(target) or 0
        except zstandard.ZstdError as error:
            raise self._corruption_error(f"the data cannot be decompressed ({error})") from error

    def readall(self) -> bytes:
        """Returns all remaining bytes."""
        return b"".join(iter(partial(self.read, PIECE_BYTES), b""))

    def close(self) -> None:
        """Closes the file."""
        self._file.close()
        super().close()

    def _corruption_error(self, why: str) -> CorruptCheckpoint:
        return CorruptCheckpoint(f"{self._file.name}, offset {self._stored.taken}: {why}")
