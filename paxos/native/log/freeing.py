"""Frees the disk space of a large file in steps.

Some file systems discard all blocks of a deleted file at once. For a 1 GB file, this stalls all writes to the disk for half a
second, including log writes.
"""

import contextlib
import os
import shutil
import time
from collections.abc import Callable, Iterator
from typing import Final

from paxos.logger import logger
from paxos.syscalls import is_open_only_here

STEP_BYTES: Final = 4 << 20


@contextlib.contextmanager
def freed_in_steps(directory: int, name: str, hurried: Callable[[], bool]) -> Iterator[None]:
    """Keeps a file open while the ``with`` block deletes it. Then truncates it in steps, unless somebody can still read it.

    As soon as ``hurried`` returns True, the rest is freed at once. After a crash, the file may reappear, partly truncated.
    """
    fd = None
    try:
        # Opening and closing a hard link would release the locks that this process has on the file.
        if (status := os.stat(name, dir_fd=directory)).st_size > STEP_BYTES and status.st_nlink == 1:
            fd = os.open(name, os.O_RDWR | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=directory)
    except OSError as error:
        logger.debug("%s is freed at once: %s", name, error)
    if fd is None:
        yield
        return
    try:
        yield
        try:
            _shorten(fd, hurried)
        except OSError as error:
            logger.debug("%s is freed at once: %s", name, error)
    finally:
        os.close(fd)


def remove_tree(top: str | os.PathLike[str], hurried: Callable[[], bool]) -> None:
    """Removes a folder with all its content, if it exists. Frees large files as :func:`freed_in_steps` does."""
    if not os.path.lexists(top):
        return
    for _, _, names, directory in os.fwalk(top):
        for name in names:
            with freed_in_steps(directory, name, hurried):
                os.unlink(name, dir_fd=directory)
    shutil.rmtree(top)


def _shorten(fd: int, hurried: Callable[[], bool]) -> None:
    status = os.fstat(fd)
    if status.st_nlink:
        return  # an operator may have made a hard link as a copy
    if not is_open_only_here(fd):
        return
    for size in range(status.st_size - STEP_BYTES, 0, -STEP_BYTES):
        if hurried():
            return
        begun = time.monotonic()
        os.ftruncate(fd, size)
        time.sleep(min(time.monotonic() - begun, 0.05))  # the log gets the disk for half of the time
