"""The target ``backups``."""

import io
import struct
import tempfile
import zlib
from contextlib import closing, suppress

import paxos
from fuzz.app import CUT, Box, Shop
from paxos.group.backups.backup_format import framed
from paxos.group.checkpoints.manifest import Manifest, ManifestEntry
from paxos.kv import KvStateMachine
from paxos.native.protocol._codec import checksum
from paxos.offline import restore, verify_backup
from paxos.offline.backups.backup_reader import groups_in_backup
from paxos.offline.replay import replica
from paxos.sql import Database

KINDS = {"shop": Shop, "kv": KvStateMachine, "sql": Database}
GROUP = b"\xfeG\xfe"
FILE = struct.Struct("<I6sI")  # state machine, path, and the size before compression or else 0


def sealed(data: bytes) -> bytes:
    """Makes a backup with right checksums. Each group of the input has its head, its instance and members, and its files."""
    head, *groups = data.split(GROUP, 8)
    records = [head]
    for group in groups:
        title, *parts = group.split(CUT, 8)
        records.append(title)
        if not parts:
            continue
        entries, bodies = [], [file[FILE.size :] for file in parts[1:]]
        for file, body in zip(parts[1:], bodies, strict=True):
            machine, path, raw = FILE.unpack_from(file)
            name, crc = path.rstrip(b"\0").decode(), checksum(body)
            entries.append(ManifestEntry(machine, name, len(body), raw or len(body), bool(raw), crc, (crc,)))
        instance = int.from_bytes(parts[0][:8], "little")
        records += [Manifest(instance, 1, bytes(16), parts[0][8:], tuple(entries)).encode(), *bodies]
    return b"".join(framed(records))


def load(backup: bytes) -> None:
    """Restores the state machines of all groups."""
    names = verify_backup(io.BytesIO(backup)).instances
    with closing(groups_in_backup(io.BytesIO(backup), names)) as groups:
        for group in groups:
            with replica(KINDS.get(group.kind, Box), group) as copy:
                copy.restore(group.store, group.checkpoints[0])


def backups(data: bytes) -> None:
    """The input is a backup, or what :func:`sealed` takes."""
    with suppress(struct.error, UnicodeError, paxos.StorageError):
        data = sealed(data) if GROUP in data else data
    with suppress(paxos.PaxosError):
        load(data)
    if zlib.crc32(data) % 8 == 0:  # a new cluster takes long
        with tempfile.TemporaryDirectory() as folder, suppress(paxos.PaxosError):
            restore(io.BytesIO(data), to=f"{folder}/new", nodes=[1], copy=False, accept_loss=True)


TARGETS = {"backups": backups}
