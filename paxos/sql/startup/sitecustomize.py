"""Python runs this file at its start, if the process has inherited redirected files; see :mod:`paxos.sql.redirection`.

The process may be any Python from 3.7 on, and may never use SQLite. So this file uses only old syntax, and imports the library
lazily.
"""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable

FOLDER = os.path.dirname(os.path.abspath(__file__))
#: This environment variable maps each path to the URI of its database, as JSON.
VARIABLE = "PAXOS_REDIRECTED_FILES"


def _file_of(database: object) -> tuple[str, dict[str, str]]:
    """Returns the real path that SQLite would open ("" if there is none), and the parameters of the URI."""
    from urllib.parse import parse_qsl, unquote_to_bytes, urlsplit

    if not isinstance(database, (str, bytes, os.PathLike)):
        return "", {}
    name, query = os.fsdecode(database), {}
    if name.startswith("file:"):  # many builds of SQLite read this as a URI even without uri=True
        parts = urlsplit(name)
        name, query = os.fsdecode(unquote_to_bytes(os.fsencode(parts.path))), dict(parse_qsl(parts.query))
    in_memory = name in ("", ":memory:") or query.get("mode") == "memory" or query.get("vfs") == "memdb"
    return "" if in_memory or "\0" in name or query.get("vfs") == "paxos" else os.path.realpath(name), query


def _redirecting(original: Callable[..., object], files: str) -> Callable[..., object]:
    @functools.wraps(original)
    def connect(*arguments: object, **keywords: object) -> object:
        import json

        path, query = _file_of(arguments[0] if arguments else keywords.get("database"))
        for file, name in json.loads(files).items():
            if os.path.realpath(file) == path:  # resolve each time, because a symlink in the path may have changed
                try:
                    from paxos.sql.redirected_connect import translate
                except ImportError as error:
                    advice = f"Install the package cypaxos for {sys.executable}"
                    raise ImportError(f"{path} stands for a replicated database. {advice}") from error
                arguments, keywords = translate(path, query, name, arguments, keywords)
                break
        return original(*arguments, **keywords)

    return connect


def install(files: str) -> None:
    """Makes ``sqlite3.connect`` redirect these files. Also patches ``_sqlite3``, in case ``sqlite3`` is imported later."""
    __import__("_sqlite3")
    for module in filter(None, map(sys.modules.get, ("_sqlite3", "sqlite3.dbapi2", "sqlite3"))):
        vars(module)["connect"] = _redirecting(module.connect, files)


def _run_hidden_module() -> None:
    """Runs the ``sitecustomize`` that Python would have found without this one."""
    sys.path[:] = [entry for entry in sys.path if os.path.abspath(entry) != FOLDER]
    own = sys.modules.pop("sitecustomize")
    try:
        __import__("sitecustomize")
    except ImportError as error:
        if error.name != "sitecustomize":
            raise
    finally:
        sys.modules.setdefault("sitecustomize", own)


if __name__ == "sitecustomize":
    try:
        if VARIABLE in os.environ:
            install(os.environ[VARIABLE])
    finally:
        _run_hidden_module()
