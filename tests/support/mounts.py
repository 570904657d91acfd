"""Small file systems for real processes: a node started with ``prefix`` has a file system of its own for its data.

It is mounted in a mount namespace, which ends with the process. ``inside`` gives the path to it from outside. This
needs root and ``unshare``.
"""

import functools
import subprocess
from collections.abc import Sequence
from pathlib import Path

MOUNT = 'mount -t tmpfs -o size="$1" tmpfs "$2" && shift 2 && exec "$@"'


def prefix(size: str, directory: Path) -> Sequence[str]:
    """The beginning of a command that mounts an empty file system on this directory. The directory must exist, and
    ``mount`` defines the format of ``size``."""
    return ("unshare", "--mount", "sh", "-c", MOUNT, "sh", size, str(directory))


def inside(process: int, directory: Path) -> Path:
    """The path of a directory as that process sees it."""
    return Path(f"/proc/{process}/root{directory}")


@functools.cache
def missing() -> str | None:
    """The reason why such file systems cannot be made here, or None. Tries it once."""
    try:
        run = subprocess.run([*prefix("1m", Path("/mnt")), "true"], capture_output=True, text=True, check=False)
    except OSError as error:
        return f"no file systems here: {error}"
    return None if run.returncode == 0 else f"no file systems here: {run.stderr.strip()}"
