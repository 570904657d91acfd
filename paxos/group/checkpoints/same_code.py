"""Proves that a mirror runs the code of its node (rule 38).

A mirror is a new interpreter, so it imports the files that are on the disk now. After a deployment these files may differ from
the node's code, and the checkpoint would have a state that no node ever had.
"""

import operator
import os
import sys
from collections.abc import Iterable, Iterator

from msgspec import Struct

from paxos.machine.build import BEGUN

_seen: dict[str, tuple[int, int]] = {}
_modules: list[object] = []  # the modules at the latest call of `loaded_code`


def _files(modules: Iterable[object]) -> Iterator[str]:
    for module in modules:
        file = getattr(module, "__dict__", {}).get("__file__")
        if isinstance(file, str):
            yield os.path.abspath(getattr(module.__dict__.get("__loader__"), "archive", file))


def _identity(file: str) -> tuple[int, int]:
    """Returns the inode and the ctime of a file. Unlike the mtime, the ctime cannot be set by a program."""
    try:
        found = os.stat(file)
    except OSError:
        return 0, 0
    return found.st_ino, found.st_ctime_ns


class CodeFiles(Struct, frozen=True):
    """The files from which the process of a node has imported its modules."""

    begun: int
    files: dict[str, tuple[int, int]]

    def replaced(self) -> str | None:
        """In the node: returns a file that has changed since the node was opened, or None."""
        return next((file for file, identity in self.files.items() if _identity(file) != identity), None)

    def changed(self) -> str | None:
        """In a mirror: returns an imported file that may differ from what the node has imported, or None."""
        for file in _files(list(sys.modules.values())):
            now = _identity(file)
            # Compare the identity, too: a symbolic link may now point to another release, whose files predate the node.
            if now[1] > self.begun or self.files.get(file, now) != now:
                return file
        return None


def loaded_code() -> CodeFiles:
    """Returns the code of this process. Call this when a node opens."""
    # A large program has thousands of modules. Checking them all takes milliseconds, so later nodes reuse the result.
    modules = list(sys.modules.values())
    if len(modules) != len(_modules) or not all(map(operator.is_, modules, _modules, strict=False)):
        for file in _files(modules):
            if file not in _seen:
                _seen[file] = _identity(file)
        _modules[:] = modules
    return CodeFiles(BEGUN, dict(_seen))
