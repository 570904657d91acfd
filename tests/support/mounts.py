"""Small file systems for real processes: a node started with ``prefix`` has a file system of its own for its data.

It is mounted in a mount namespace, which ends with the process. ``inside`` gives the path to it from outside. This
needs root and ``unshare``.
"""

import functools
import os
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

MOUNT = 'mount -t tmpfs -o size="$1" tmpfs "$2" && shift 2 && exec "$@"'


def prefix(size: str, directory: Path) -> Sequence[str]:
    """The beginning of a command that mounts an empty file system on this directory. The directory must exist, and
    ``mount`` defines the format of ``size``."""
    return ("unshare", "--mount", "sh", "-c", MOUNT, "sh", size, str(directory))


def inside(process: int, directory: Path) -> Path:
    """The path of a directory as that process sees it."""
    return Path(f"/proc/{process}/root{directory}")


class Volume:
    """A mounted loop device. Commands that begin with ``prefix`` see it at ``path``, and this process at ``inside``."""

    def __init__(self, holder: int, path: Path) -> None:
        self.path, self.inside = path, inside(holder, path)
        self.prefix = "nsenter", f"--mount=/proc/{holder}/ns/mnt"

    def run(self, script: str) -> None:
        """Runs a shell script in the top folder of the volume."""
        subprocess.run([*self.prefix, "sh", "-ec", f'cd "$0"; {script}', self.path], check=True)

    def fill(self) -> None:
        """Takes all space, as another program would. A sync may give some back, so that takes several rounds."""
        for round_, size in enumerate([1 << 20, 1 << 20, 1 << 16, 4096, 4096]):
            with suppress(OSError), (self.inside / f"filler-{round_}").open("wb", buffering=0) as file:
                while file.write(os.urandom(size)):
                    pass
            self.run("sync --file-system .")

    def free(self) -> None:
        self.run("rm filler-*; sync --file-system .")


@contextmanager
def volume(kind: str, folder: Path) -> Iterator[Volume]:
    """Makes a file system of this kind in a file. Its mount and its loop device end with the last process that uses them."""
    image, path = folder / "image", folder / "volume"
    path.mkdir()
    script = 'truncate -s 320M "$1"; "mkfs.$0" -q "$1" >&2; mount -o loop "$1" "$2"; rm "$1"; echo mounted; exec cat'
    command = ["unshare", "--mount", "sh", "-ec", script, kind, image, path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline(), f"this machine cannot mount {kind} from a loop device: see .ci/programs"
        yield Volume(holder.pid, path)


@functools.cache
def missing() -> str | None:
    """The reason why such file systems cannot be made here, or None. Tries it once."""
    try:
        run = subprocess.run([*prefix("1m", Path("/mnt")), "true"], capture_output=True, text=True, check=False)
    except OSError as error:
        return f"no file systems here: {error}"
    return None if run.returncode == 0 else f"no file systems here: {run.stderr.strip()}"
