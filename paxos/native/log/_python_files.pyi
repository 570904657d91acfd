"""Access to the files of one directory from Python. Checkpoints use it, on real and on simulated disks."""

from collections.abc import Buffer
from typing import Final, final

__test__: dict[str, str]

LOG_ENDINGS: Final[tuple[str, ...]]
"""File names with these endings are reserved for the log."""

@final
class Files:
    """The files of one directory. ``DataDir.files()`` makes this object, and ``DataDir.close()`` closes it.

    A file name has at most 47 ASCII characters. It contains no slash and has none of the endings in
    :data:`LOG_ENDINGS`. All methods raise ``OSError`` with errno and path. All methods release the GIL during disk
    calls. Several threads may use a Files object at the same time.
    """

    path: str
    def part(self, prefix: str) -> Files:
        """Returns the files whose names begin with ``prefix``, which ends with its first "-". Their names are given
        without this beginning.

        The directory is listed only once for all parts. So call ``relist`` after another object or process has changed
        their files.
        The returned object need not be closed, and uses no descriptor of its own.
        """
    def relist(self) -> None:
        """Lists the directory again before the next answer of ``names`` of a part."""
    def names(self) -> list[str]:
        """Returns the names of all files, except names with an ending in :data:`LOG_ENDINGS`."""
    def create(self, name: str) -> OpenFile:
        """Creates and opens a new file. Raises ``FileExistsError`` if the file exists.

        The file survives a crash only after both the file and the directory were synced.
        """
    def open(self, name: str, *, write: bool = False) -> OpenFile:
        """Opens an existing file for reading and, with ``write``, for writing."""
    def rename(self, old: str, new: str) -> None:
        """Renames a file. If a file with the name ``new`` exists, it is replaced."""
    hurried: bool
    """If this is True for the whole directory, :meth:`remove_in_steps` frees files at once, also in calls in progress."""
    def hurry(self) -> None:
        """Sets ``hurried``. May be called on any thread."""
    def remove_in_steps(self, name: str) -> None:
        """Like :meth:`remove`, but does not hold up the disk. After a crash, a part of the file may be back."""
    def remove(self, name: str) -> None: ...
    def sync_directory(self) -> None:
        """Makes the results of all earlier ``create()``, ``rename()`` and ``remove()`` calls durable."""
    def close(self) -> None:
        """Closes the directory and all its open files.

        If another thread is in the middle of a disk call, this call still finishes, and its file is closed afterwards.
        """

@final
class OpenFile:
    """An open file. Only one thread at a time may use it. But any thread may call ``close()`` at any time."""

    name: str
    @property
    def size(self) -> int: ...
    def append(self, data: Buffer) -> None:
        """Writes at the end of the file. If a call fails, the next call overwrites the bytes of the failed one."""
    def write(self, offset: int, data: Buffer) -> None:
        """Writes all bytes at ``offset``. If the file ends before ``offset``, zeros fill the gap."""
    def read(self, offset: int, size: int) -> bytes:
        """Reads exactly ``size`` bytes. Raises ``OSError`` with EBADMSG if the file ends earlier."""
    def sync(self) -> None:
        """Makes all writes durable. If this call fails, all data since the last successful call may be lost."""
    def close(self) -> None:
        """Closes the file. May be called again. Writes that were not synced are not durable."""
    def __enter__(self) -> OpenFile: ...
    def __exit__(self, *exception: object) -> None: ...
