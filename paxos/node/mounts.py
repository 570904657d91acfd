"""Checks the volume and the location of a data directory."""

import glob
import os
import re
from typing import Final, NamedTuple

from paxos.errors import ConfigError, StorageError
from paxos.syscalls import mounted

#: File systems that lose their files, each with a text that says when.
_FLEETING: Final = {
    "overlay": "belongs to a container, and is deleted with it. Mount a volume",
    "ramfs": "is in memory, and is lost when this machine stops. Use a disk",
    "tmpfs": "is in memory, and is lost when this machine stops. Use a disk",
}
#: File systems whose files are on another machine, or are managed by another program.
_REMOTE: Final = re.compile(r"nfs\d?|cifs|smb3|ceph|lustre|9p|virtiofs|vboxsf|smbfs|afpfs|webdav|macfuse|fuse.*")


class FileSystem(NamedTuple):
    """The file system that holds a path."""

    kind: str
    loss: str | None  #: when it loses its files, and what to do; None if it keeps them
    remote: bool
    point: str


def check_mount(mount: str, directory: str | os.PathLike[str]) -> None:
    """Checks the option ``require_mount`` before a node touches its data directory.

    :raises StorageError: nothing is mounted at ``mount``.
    :raises ConfigError: the data directory is not on this volume.
    """
    point, data = os.path.realpath(mount), os.path.realpath(directory)
    if os.path.commonpath([point, data]) != point:
        raise ConfigError(
            f"option require_mount={mount!r}: the data directory {data} is not below this mount point. Name the mount "
            "point of the volume that holds the data directory"
        )
    os.path.exists(os.path.join(point, "."))  # an automounter mounts the volume at the first access
    if point not in _mount_points():
        raise StorageError(
            f"option require_mount={mount!r}: nothing is mounted there, so the data of this node is missing. The node "
            "was not started, and nothing was written. Mount the volume, then start the node again"
        )


def has_log(directory: str | os.PathLike[str]) -> bool:
    """Returns whether a folder is a data directory."""
    return bool(glob.glob("log/*.seg", root_dir=directory))


def misplaced(directory: str | os.PathLike[str]) -> str | None:
    """Returns the refusal for an empty node whose directory has a data directory just above or below it."""
    top = os.path.realpath(directory)
    for other in filter(has_log, [os.path.dirname(top), *sorted(glob.glob(f"{glob.escape(top)}/*"))]):
        return (
            f"{top} has no data of a cluster, but {other} is a data directory. If that has the data of this node, name it as "
            "the path. Otherwise choose a path that is neither just above nor just below it"
        )
    return None


def file_system(path: str | os.PathLike[str]) -> FileSystem:
    """Returns the file system that holds a path."""
    data = os.path.realpath(path)
    kinds = _mount_points()
    point = max((point for point in kinds if os.path.commonpath([point, data]) == point), key=len, default="")
    kind = kinds.get(point, "an unknown file system")
    return FileSystem(kind, _FLEETING.get(kind), bool(_REMOTE.fullmatch(kind)), point)


def _mount_points() -> dict[str, str]:
    """Returns the kinds of all mounted file systems by mount point. ``os.path.ismount`` would miss some bind mounts."""
    # Skip autofs entries, which exist even before the volume is mounted.
    return {point: kind for point, kind in mounted() if kind != "autofs"}
