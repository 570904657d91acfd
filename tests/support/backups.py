"""Backups that tests put together by hand, and options for nodes that start fast."""

from typing import Any

import msgspec

from paxos import Tuning
from paxos.group.backups.backup_format import END, MAGIC, BackupHead, Framer, GroupHead
from paxos.group.checkpoints.manifest import UNCOMPRESSED, Manifest, ManifestEntry
from paxos.native.protocol._codec import checksum
from paxos.offline.log_records import membership_bytes

SMALL: dict[str, Any] = {
    "tuning": Tuning(segment_bytes=1 << 20, batch_bytes=1 << 16),
    "max_value": 1 << 16,
    "mirror": False,
}
MEMBERS = membership_bytes(1, {1: (1, 1)}, settled=0)


def bodies(
    data: bytes = b"the state", *, machine: int = 0, path: str = "", instance: int = 5, members: bytes = MEMBERS,
    cluster_token: bytes = bytes(16),
) -> list[bytes]:  # fmt: skip
    """The records of a backup with one group: head, group, manifest, piece, end."""
    entry = ManifestEntry(machine, path, len(data), len(data), UNCOMPRESSED, checksum(data), (checksum(data),))
    heads = BackupHead(cluster_token.hex(), 1, 0.0, 0), GroupHead(0, "", "saved")
    return [
        *map(msgspec.json.encode, heads),
        Manifest(instance, 7, cluster_token, members, (entry,)).encode(),
        data,
        END,
    ]


def framed(records: list[bytes]) -> bytes:
    """A backup with these records, and with right checksums."""
    framer = Framer()
    return MAGIC + b"".join([framer.frame(body) + body for body in records])
