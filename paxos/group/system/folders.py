"""The folders in which state machines keep their files; see :meth:`paxos.StateMachine.open_files`.

state/<machine>/              a state machine of the first group
group-<id>/state/<machine>/   a state machine of a named group
.../<machine>.restoring       says that a restore has not ended, so the state is not valid; also for a state with ``last_applied``
.../<machine>.ahead           says that the state beside it has values that the log lacks, so that no restore deletes it
.../<machine>.lease           publishes the lease of this node to other processes that read the folder (rule 69)
.../<machine>.room            exists for a moment, to find out whether a full disk has space again
set-aside/<number>/           a folder that the node no longer trusts, as state/, with the reason in why.txt
.../<number>/replaced         says that a repair has built all of that state again, so the next repair may delete it
"""

import contextlib
import errno
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from paxos.native.log.freeing import remove_tree
from paxos.syscalls import clock_name, sync_path

STATE: Final = "state"
SET_ASIDE: Final = "set-aside"
#: A full disk has space again when a file of this many bytes fits.
PROBE_BYTES: Final = 8 << 20
_NO_LEASE: Final = bytes(24)  # the beginning of a lease file, all zeros while this node has no lease


def lacks_descriptors(error: BaseException | None) -> bool:
    """Returns whether an error, or its cause, says that too many files are open."""
    errors = error, error and error.__cause__
    return any([isinstance(each, OSError) and each.errno in (errno.EMFILE, errno.ENFILE) for each in errors])


def is_full_disk(error: BaseException | None) -> bool:
    """Returns whether an error of a state machine, or its cause, says that the disk is full, or descriptors ran out."""
    return lacks_descriptors(error) or any(
        [
            (isinstance(each, OSError) and each.errno in (errno.ENOSPC, errno.EDQUOT))
            or getattr(each, "sqlite_errorname", None) in ("SQLITE_FULL", "SQLITE_IOERR_SHMSIZE")
            for each in (error, error and error.__cause__)
        ]
    )


class Folders:
    """The folders below the data directory ``root``. Each change is durable when its method returns.

    Any thread may call the methods, but only while the state machine of the folder has closed its files. Large files
    are freed in steps, unless ``hurried()``.
    """

    def __init__(self, root: Path, hurried: Callable[[], bool] = bool) -> None:
        self.root = root
        self._hurried = hurried
        #: A progress counter that increases while a large folder is being emptied.
        self.steps = 0

    def _count_step(self) -> bool:
        """The callback of ``remove_tree``. Counts progress, and returns whether to delete at full speed."""
        self.steps += 1
        return self._hurried()

    def of(self, group: int, machine: int) -> Path:
        """Returns the folder of a state machine."""
        return (self.root / f"group-{group}" if group else self.root) / STATE / str(machine)

    def prepare(self, folder: Path) -> None:
        """Makes sure that a folder exists. Removes the leftovers of an interrupted restore."""
        if self.is_restoring(folder):
            remove_tree(folder, lambda: True)  # delete at full speed, because other groups wait for this group to start
            self.empty(folder)
        self._make(folder)

    def empty(self, folder: Path) -> None:
        """Deletes the content of a folder. A crash leaves all of it, or nothing."""
        self.begin_restore(folder)
        self.end_restore(folder)

    def begin_restore(self, folder: Path) -> None:
        """Empties a folder. Until ``end_restore``, a restart discards its content."""
        self.note_restoring(folder, True)
        remove_tree(folder, self._count_step)
        self._make(folder)

    def end_restore(self, folder: Path) -> None:
        """Makes the content of a folder durable, and marks the restore as complete."""
        for parent, _, names in os.walk(folder, topdown=False):
            for name in names:
                if (path := Path(parent, name)).is_file():
                    sync_path(path)
            sync_path(Path(parent))
        self.note_restoring(folder, False)

    def is_restoring(self, folder: Path) -> bool:
        """Returns whether a restore has begun, and has not ended."""
        return _flag(folder).exists()

    def note_restoring(self, folder: Path, restoring: bool) -> None:
        """Notes that a restore begins or has ended. The folder itself need not exist."""
        if restoring:
            self._make(folder.parent)
            _flag(folder).touch(0o600)
        else:
            _flag(folder).unlink()
        sync_path(folder.parent)

    def is_ahead(self, folder: Path) -> bool:
        """Returns whether the state in a folder is flagged as having values that the log lacks; see ``note_ahead``."""
        return _flag(folder, "ahead").exists()

    def note_ahead(self, folder: Path, ahead: bool) -> None:
        """Notes whether the state in a folder has values that the log lacks, as after a loss of the log. Files may be open."""
        if ahead:
            _flag(folder, "ahead").touch(0o600)
        else:
            _flag(folder, "ahead").unlink(missing_ok=True)
        sync_path(folder.parent)

    def share_lease(self, folder: Path, share: Callable[[int], None]) -> Path:
        """Makes the file for the lease, and returns it. ``share`` gets its descriptor."""
        _flag(folder, "lease").touch(0o600)
        with _flag(folder, "lease").open("r+b") as file:
            file.write(_NO_LEASE + clock_name())
            file.flush()
            share(file.fileno())
        return _flag(folder, "lease")

    def revoke_lease(self, folder: Path) -> None:
        """Revokes the lease that an earlier process has published, even for readers that still have the file open."""
        with contextlib.suppress(FileNotFoundError):
            with _flag(folder, "lease").open("r+b") as file:
                file.write(_NO_LEASE[: os.fstat(file.fileno()).st_size])  # a full disk may have left it empty
            _flag(folder, "lease").unlink()

    def has_space(self, folder: Path) -> bool:
        """Returns whether the folder's disk has space. Writes a probe, since free space ignores quotas. The files may be open."""
        probe = folder.with_name(f"{folder.name}.room")  # the suffix stays, since a crash may leave such a file
        try:
            try:
                probe.write_bytes(bytes(PROBE_BYTES))
            finally:
                probe.unlink(missing_ok=True)
        except OSError as error:
            return not is_full_disk(error)  # the state machine will hit any other error itself, and report it
        return True

    def set_aside(self, folder: Path, why: str) -> Path:
        """Moves a folder away, and leaves an empty one. Returns the new path."""
        target = self._new_folder()
        (target / "why.txt").write_text(f"{folder.relative_to(self.root)}: {why}\n", "utf-8", "replace")
        sync_path(target / "why.txt")
        sync_path(target.parent)
        folder.rename(target / "state")
        sync_path(target)
        self._make(folder)
        return target

    def note_replaced(self, target: Path) -> None:
        """Notes that a state that was set aside is not the last copy. If this note is lost, the state is merely kept."""
        with suppress(OSError):
            (target / "replaced").touch(0o600)

    def remove_replaced(self, folder: Path) -> None:
        """Deletes the earlier states of a folder that ``note_replaced`` has marked."""
        for aside in [note.parent for note in self.root.glob(f"{SET_ASIDE}/*/replaced")]:
            with suppress(FileNotFoundError):  # an operator or another group is deleting it
                if (aside / "why.txt").read_text("utf-8", "replace").startswith(f"{folder.relative_to(self.root)}: "):
                    remove_tree(aside / "state", self._count_step)  # first, so that the marker file survives a crash
                    remove_tree(aside, self._count_step)

    def _new_folder(self) -> Path:
        top = self.root / SET_ASIDE
        self._make(top)
        number = max([int(each) for each in os.listdir(top) if each.isdecimal()], default=0)
        while True:  # retry, because the thread of another group may claim the same number
            number += 1
            try:
                (target := top / f"{number:03d}").mkdir(0o700)
                return target
            except FileExistsError:
                continue

    def _make(self, folder: Path) -> None:
        if not folder.is_dir():
            self._make(folder.parent)
            folder.mkdir(0o700, exist_ok=True)
            sync_path(folder.parent)


def _flag(folder: Path, what: str = "restoring") -> Path:
    return folder.with_name(f"{folder.name}.{what}")
