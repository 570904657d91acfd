"""Marks the log of a node as wrong, because it contains values that were not chosen (rule 28).

The marker is the file ``distrust`` in the directory of the checkpoints. It contains the first instance with a wrong value. Every
checkpoint that includes this instance is wrong, too. Each group other than the first has its own marker. If such a group is
wrong, the node's marker only makes the next start quarantine the shared log.

At its next start, the node reads the marker, treats the log as corrupt and moves it to quarantine. The node then returns
as a new incarnation. The marker is removed last. So if a crash interrupts these steps, the next start repeats them.
"""

import re
from collections.abc import Callable
from typing import Final

from paxos.native.log._python_files import Files

MARKER: Final = "distrust"
ASIDE: Final = "distrusted-"
#: A marker with this instance means that no value is wrong, but the node must still stop voting with this log.
NO_WRONG_INSTANCE: Final = 1 << 63


def mark(files: Files, first: int, why: str) -> None:
    """Writes the marker durably. Replaces an existing marker. ``first`` is the first instance with a wrong value."""
    replace(files, MARKER, f"{first}\n{why}\n".encode())


def replace(files: Files, name: str, data: bytes) -> None:
    """Durably replaces the content of a small file. After a crash, the file has its old or its new content."""
    new = f"{name}.new"
    if new in files.names():
        files.remove(new)
    with files.create(new) as file:
        file.append(data)
        file.sync()
    files.rename(new, name)
    files.sync_directory()


def distrusted(files: Files) -> tuple[int, str] | None:
    """Returns the marker as (first wrong instance, reason), or None if there is no marker."""
    if MARKER not in files.names():
        return None
    with files.open(MARKER) as file:
        text = file.read(0, file.size).decode("utf-8", "replace")
    first, _, why = text.partition("\n")
    # If the marker is unreadable, the node trusts no instance.
    return int(first) if first.isascii() and first.isdigit() else 0, why.strip() or "the marker file gives no reason"


def hide_checkpoints(files: Files, prefix: str, is_wrong: Callable[[int], bool]) -> None:
    """Durably adds ``prefix`` to the file names of each checkpoint for whose instance ``is_wrong`` returns True."""
    # A checkpoint without a manifest is ignored. So the manifest is renamed first.
    for name in sorted(files.names(), key=lambda name: not name.endswith(".manifest")):
        if re.match("[0-9a-f]{16}", name) and is_wrong(int(name[:16], 16)):
            files.rename(name, prefix + name)
    files.sync_directory()


def set_aside(files: Files) -> None:
    """Renames the checkpoints that contain a wrong instance, so that no node uses them. Then removes the marker.

    Call this after the log was moved to quarantine. Without a marker, the function does nothing.
    """
    marked = distrusted(files)
    if marked is None:
        return
    for name in files.names():
        if found := re.fullmatch(f"(g[0-9]+-){MARKER}", name):
            set_aside(files.part(found[1]))  # the checkpoints of another group
    hide_checkpoints(files, ASIDE, lambda instance: instance > marked[0])
    files.remove(MARKER)
    files.sync_directory()
