"""Refuses a data directory of a format that this build does not know, before anything in the directory is changed.

Without this check, a node could mistake unknown formats for corruption. It would then move the log to the quarantine, or delete
the checkpoints. All versions of one kind of file keep the magic, the checksum and the version at the same offsets.
"""

import os
from collections.abc import Iterator
from typing import Final, NamedTuple

from paxos.errors import StorageError
from paxos.native.protocol._codec import checksum
from paxos.old_formats import OLDEST_MANIFEST_VERSION, OLDEST_SEGMENT_VERSION

MANIFEST_MAGIC: Final = b"PXCP"
#: The format version of checkpoints, including the system state that they contain.
MANIFEST_VERSION: Final = 3
#: The largest size of a manifest in bytes.
MAX_MANIFEST_BYTES: Final = 16 << 20


class _Kind(NamedTuple):
    """A kind of file. It begins with 4 bytes of magic and a checksum of the bytes from offset 8 up to ``checksum_end``."""

    ending: str
    magic: bytes
    version_at: slice
    checksum_end: int
    oldest: int


_SEGMENT: Final = _Kind(".seg", b"PXS1", slice(8, 12), 4096, OLDEST_SEGMENT_VERSION)
_MANIFEST: Final = _Kind(".manifest", MANIFEST_MAGIC, slice(12, 13), MAX_MANIFEST_BYTES, OLDEST_MANIFEST_VERSION)


def check_version(name: str, version: int, oldest: int, newest: int, error: type[StorageError] = StorageError) -> None:
    """Raises ``error`` for a file of a version that this build does not read."""
    if not oldest <= version <= newest:
        raise error(
            f"{name} has format version {version}, but this release of paxos knows only the versions {oldest} to {newest}. "
            f"Nothing was changed. Use the {'older' if version < oldest else 'newer'} release that wrote it"
        )


def refuse_unknown_formats(directory: str, log: str, segment_version: int) -> None:
    """Raises StorageError if a segment in ``log`` or a checkpoint in the data ``directory`` has an unknown version."""
    checkpoints = os.path.join(directory, "checkpoints")
    for folder, kind, newest in ((log, _SEGMENT, segment_version), (checkpoints, _MANIFEST, MANIFEST_VERSION)):
        for path in _files(folder, kind.ending):
            if (version := _other_version(path, kind, newest)) is not None:
                check_version(path, version, kind.oldest, newest)


def _files(folder: str, ending: str) -> Iterator[str]:
    names = sorted(os.listdir(folder)) if os.path.isdir(folder) else []
    return (os.path.join(folder, name) for name in names if name.endswith(ending))


def _other_version(path: str, kind: _Kind, known: int) -> int | None:
    """Returns the version of a file if it is not ``known``. Returns None for a corrupt file."""
    try:
        with open(path, "rb") as file:
            data = file.read(16)
            version = int.from_bytes(data[kind.version_at], "little")
            if data[:4] != kind.magic or version == known:
                return None
            data += file.read(kind.checksum_end - len(data))
    except OSError:
        return None  # the code that needs the file reports this corruption
    return version if checksum(data[8:]).to_bytes(4, "little") == data[4:8] else None
