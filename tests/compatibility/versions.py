"""The recorded formats, and the versions in which this build talks to other nodes and to clients."""

import re
import tarfile
from pathlib import Path

from paxos.group.backups import backup_format
from paxos.native.engine import formats
from paxos.remote.rpc import replies
from sources import TOP


def numbers_of(folder: Path) -> tuple[int, ...]:
    """The name of a folder has the version of its backups, and the format of its cluster."""
    return tuple(map(int, folder.name.split("-")))


#: The folder of each format, the oldest first.
FORMATS = sorted(Path(__file__).with_name("formats").glob("*-*"), key=numbers_of)
#: The folder for the newest format that this build writes.
PRESENT = FORMATS[0].with_name(f"{backup_format.VERSION}-{formats.NEWEST_FORMAT}")
#: Nodes of these formats and nodes of this build can share a cluster.
ROLLING = [folder for folder in FORMATS if numbers_of(folder) >= (12, 5)]


def spoken() -> dict[str, list[int]]:
    """The oldest and the newest version of each protocol."""
    wire = dict(re.findall(r"WIRE_(OLDEST|VERSION) = (\d+)", (TOP / "paxos/native/protocol/_types.pxd").read_text()))
    return {
        "frames": [int(wire["OLDEST"]), int(wire["VERSION"])],
        "cluster": [formats.OLDEST_FORMAT, formats.NEWEST_FORMAT],
        "clients": [replies.VERSION, replies.VERSION],
    }


def unpack(file: Path, folder: Path) -> None:
    with tarfile.open(file) as packed:
        packed.extractall(folder, filter="tar")


def content(folder: Path) -> dict[Path, bytes | None]:
    return {path: path.read_bytes() if path.is_file() else None for path in folder.rglob("*")}
