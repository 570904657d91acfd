"""The folders of the option ``share``. Each exposes one database to one Unix group, and nothing else of the node.

PATH.share/<name>/                     the group can only enter it, so no lock on it can hold up a start
PATH.share/<name>/sock                 see :class:`paxos.remote.server.endpoint.ShareGate`
PATH.share/<name>/<machine>/<store>    a hard link, while the store is open. Processes show their presence on its folder
PATH.share/<name>/<machine>.lease      a hard link, too

The folders stay when the node stops, because a container may have mounted them.
"""

import contextlib
import errno
import grp
import os
import stat
import threading
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Final

from paxos.errors import ConfigError
from paxos.group.system.folders import is_full_disk
from paxos.logger import logger
from paxos.syscalls import SOCKET_PATH_BYTES, sync_path

_STORES: Final = f"{'[0-9a-f]' * 16}.db"
_LINKS: Final = "[0-9]*.lease", f"[0-9]*/{_STORES}"


class SharedFolder:
    """The folder for one name. Any thread may call the methods."""

    def __init__(self, path: Path, gid: int) -> None:
        self.path, self.gid, self.socket = path, gid, path / "sock"
        self._lock = threading.Lock()
        self._shown: Path | None = None  # a dropped group may close its files after its successor has opened its own

    def make(self, folder: Path, mode: int) -> None:
        """Creates the folder if it is missing, and sets its Unix group and mode."""
        folder.mkdir(0o700, exist_ok=True)
        os.chown(folder, -1, self.gid)
        folder.chmod(mode)

    def take_over(self, state: Path) -> None:
        """Replaces the closed stores of an earlier user of the node with copies, because only its owner can share a file."""
        for store in state.glob(_STORES):
            if os.geteuid() not in (0, store.stat().st_uid):
                copy = state.with_suffix(".copy")
                try:
                    sync_path(store.copy(copy))
                    copy.replace(store)
                finally:
                    copy.unlink(missing_ok=True)
                sync_path(state)

    def show(self, state: Path, files: Callable[[Path], list[Path]]) -> None:
        """Replaces all links with links to the files of the state machine whose folder is ``state``.

        ``files`` tells the state machine the folder of the links, and returns the files to link.
        """
        with self._lock:
            try:
                _remove_links(self.path)
                self._shown = state
                self.make(inner := self.path / state.name, 0o750)
                for file in files(inner):
                    self._link(file, inner)
            except OSError as error:
                if is_full_disk(error):  # the node opens the files again when there is space
                    raise
                logger.error("programs cannot use %s until this node is started again: %s", self.path, error)

    def show_lease(self, state: Path, lease: Path) -> None:
        """Call this only after the node has locked the file. Otherwise a reader could lock it first."""
        with self._lock, contextlib.suppress(OSError):  # without the link, readers ask the node
            if self._shown == state:
                self._link(lease, self.path)

    def _link(self, file: Path, folder: Path) -> None:
        os.chown(file, -1, self.gid)
        file.chmod(0o640)
        os.link(file, folder / file.name)

    def hide(self, state: Path) -> None:
        """Removes the links, so that they hold no disk space after the node has deleted the files."""
        with self._lock, contextlib.suppress(OSError):  # `show` tries again, and reports the error
            if self._shown == state:
                self._shown = None
                _remove_links(self.path)


def _remove_links(folder: Path) -> None:
    for link in [link for pattern in _LINKS for link in folder.glob(pattern)]:
        link.unlink()


def _top(data: str | os.PathLike[str]) -> Path:
    return Path(f"{os.path.abspath(data)}.share")


def _is_own_folder(path: Path) -> bool:
    return path.is_dir() and not path.is_symlink() and path.stat().st_uid == os.geteuid()


def _was_handed_over(top: Path, data: Path) -> bool:
    """Whether an earlier user owns the folder, and the Unix group of the data may write to it, as after ``fsGroup``."""
    if not top.is_dir(follow_symlinks=False) or _is_own_folder(top):
        return False
    found = top.stat()
    return found.st_mode & (stat.S_IWGRP | stat.S_IWOTH) == stat.S_IWGRP and found.st_gid == data.stat().st_gid


def _remove_leftovers(top: Path, names: Collection[str]) -> None:
    """Removes all links, and the folders that are not in ``names``."""
    for old in [each for each in top.glob("*") if each.is_dir(follow_symlinks=False)]:
        _remove_links(old)
        if old.name not in names:
            (old / "sock").unlink(missing_ok=True)
            for empty in (*old.glob("[0-9]*"), old, *([] if names else [top])):
                with contextlib.suppress(OSError):  # the files of other programs stay
                    empty.rmdir()


def shared_folders(data: str | os.PathLike[str], share: Mapping[str, str | int] | None) -> dict[str, SharedFolder]:
    """Returns the folders by name, without touching any file. Raises ConfigError if ``share`` cannot work on this host."""
    folders = {}
    for name, group in (share or {}).items():
        try:
            gid = int(group) if str(group).isdecimal() else grp.getgrnam(str(group)).gr_gid
        except KeyError:
            raise ConfigError(f"option share: this machine has no group {group!r}. Make it, or give a number") from None
        if os.geteuid() != 0 and gid not in (os.getegid(), *os.getgroups()):
            raise ConfigError(
                f"option share: the user {os.geteuid()} of this node cannot give files to the group {group!r}. Add it to "
                "that group: with usermod -aG, SupplementaryGroups= of systemd, or --group-add of a container"
            )
        folders[name] = folder = SharedFolder(_top(data) / name, gid)
        if len(os.fsencode(folder.socket)) > SOCKET_PATH_BYTES:
            raise ConfigError(
                f"option share: {folder.socket} has more than the {SOCKET_PATH_BYTES} bytes that the path of a socket "
                "may have. Choose a shorter path for the data directory"
            )
    return folders


def prepare_shared(data: str | os.PathLike[str], folders: Mapping[str, SharedFolder]) -> None:
    """Makes the folders, and removes the leftovers of an earlier process. The caller must have locked the data directory."""
    top = _top(data)
    try:
        if _was_handed_over(top, Path(data)):  # only the owner of a folder can set its mode, so make it again
            _remove_leftovers(top, ())
        if folders:
            top.mkdir(exist_ok=True)
        if not _is_own_folder(top):  # another user may have planted links, and the node would expose their targets
            if folders:
                raise ConfigError(f"option share: {top} is a link, or belongs to another user. Move it away")
            return
        _remove_leftovers(top, folders)
        if folders:
            top.chmod(0o711)
            # Two mounts of one file system have the same device, so only a trial shows whether links work.
            (trial := top / ".trial").unlink(missing_ok=True)
            os.link(Path(data, "LOCK"), trial)
            trial.unlink()
        for folder in folders.values():
            folder.make(folder.path, 0o710)
    except OSError as error:
        if error.errno == errno.EXDEV:
            raise ConfigError(
                f"option share: {top} needs hard links into the data directory, but is on another mount. Mount the volume "
                "one folder higher, so that it has both"
            ) from error
        raise ConfigError(f"option share: this node cannot keep the folder {top}: {error}") from error
