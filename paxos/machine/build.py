"""The *build* of a node names the code that it runs. A client runs queries itself only if it has the same code."""

import hashlib
import inspect
import sys
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from paxos.syscalls import process_start

#: A hash is as long as a short commit id.
HASH_CHARS: Final = 12
#: An upgrade of the library or of Python must not change the build.
NOT_THE_USERS: Final = {"paxos", *sys.stdlib_module_names}


def _process_start() -> int:
    """Returns the time in ns since the epoch at which this process has begun."""
    try:
        return process_start()
    except OSError:
        return time.time_ns()  # fall back to the time at which this module is imported


BEGUN: Final = _process_start()  # a forked process keeps the time of its parent, which may have imported the code


def contents_of(file: Path) -> bytes | None:
    """Returns None if the file cannot be read, or if it or a symbolic link on its path has changed since this process began."""
    try:
        contents = file.read_bytes()
        links = [path.lstat() for path in (file, *file.parents) if path.is_symlink()]
        # After a deployment, the file has code that this process does not run. Its hash would hide an outdated node.
        return None if any(found.st_ctime_ns > BEGUN for found in (file.stat(), *links)) else contents
    except OSError:
        return None


def of_user(cls: type) -> bool:
    return cls.__module__.split(".")[0] not in NOT_THE_USERS


def short_hash(parts: Iterable[bytes]) -> str:
    """Returns a hash that does not depend on the order of the parts."""
    hashes = sorted(hashlib.sha256(part).digest() for part in parts)
    return hashlib.sha256(b"".join(hashes)).hexdigest()[:HASH_CHARS]


def hash_of_sources(classes: Iterable[type]) -> str | None:
    """Returns a hash of the user's files that define these classes and their bases. None: the build is unknown."""
    bases = {base for cls in classes for base in cls.__mro__ if of_user(base)}
    sources = {_source_of(base) for base in bases}
    if not sources or None in sources:
        return None
    return short_hash(filter(None, sources))


def _source_of(cls: type) -> bytes | None:
    """Returns the contents of the file that defines a class, or None if they are unknown."""
    try:
        return None if (file := inspect.getsourcefile(cls)) is None else contents_of(Path(file))
    except OSError, TypeError:  # the class has no file
        return None
