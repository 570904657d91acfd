"""The target ``manifests``."""

import struct

from paxos.errors import CorruptCheckpoint, StorageError
from paxos.group.checkpoints.manifest import Manifest
from paxos.native.protocol._codec import checksum


def manifests(data: bytes) -> None:
    """The input is a manifest. If its crc is even, length and crc are repaired."""
    if len(data) >= 12 and data[4] % 2 == 0:
        covered = struct.pack("<I", len(data)) + data[12:]
        data = data[:4] + struct.pack("<I", checksum(covered)) + covered
    try:
        manifest = Manifest.decode(data)
    except CorruptCheckpoint, StorageError:
        return
    assert manifest.encode() == data, "a manifest is written as it was read"
    manifest.inflated()
    for entry in manifest.entries:
        assert sum(map(entry.piece_size, range(len(entry.pieces)))) == entry.stored, "the pieces fill their file"


TARGETS = {"manifests": manifests}
