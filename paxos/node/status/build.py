"""The *build* of a node names the code that it runs. It decides nothing: only the status and the metrics show it."""

import hashlib
import inspect
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from paxos.group.checkpoints.same_code import replaced_since_start

#: A hash is as long as a short commit id.
HASH_CHARS: Final = 12
#: An upgrade of the library or of Python must not change the build.
_NOT_THE_USERS: Final = {"paxos", *sys.stdlib_module_names}


def short_hash(parts: Iterable[bytes]) -> str:
    """Returns a hash that does not depend on the order of the parts."""
    hashes = sorted(hashlib.sha256(part).digest() for part in parts)
    return hashlib.sha256(b"".join(hashes)).hexdigest()[:HASH_CHARS]


def hash_of_sources(classes: Iterable[type]) -> str | None:
    """Returns a hash of the user's files that define these classes and their bases. None: the build is unknown."""
    bases = {base for cls in classes for base in cls.__mro__ if base.__module__.split(".")[0] not in _NOT_THE_USERS}
    sources = {_source_of(base) for base in bases}
    if not sources or None in sources:
        return None
    return short_hash(filter(None, sources))


def _source_of(cls: type) -> bytes | None:
    """Returns the contents of the file that defines a class, or None if they are unknown."""
    try:
        if (file := inspect.getsourcefile(cls)) is None:
            return None
        source = Path(file).read_bytes()
        # After a deployment, the file has code that this process does not run. Its hash would hide an outdated node.
        return None if replaced_since_start(Path(file)) else source
    except OSError, TypeError:  # the class has no file
        return None
