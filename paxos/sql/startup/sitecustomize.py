"""Python runs this file at its start, if the process has inherited redirected files; see :mod:`paxos.sql.redirection`.

The process may be any Python from 3.7 on, and may never use SQLite. So this file has only old syntax, and imports the library late.
"""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable

FOLDER = os.path.dirname(os.path.abspath(__file__))
#: Has the URI of a database for each path, as JSON.
VARIABLE = "PAXOS_REDIRECTED_FILES"


def _redirecting(plain: Callable[..., object], files: str) -> Callable[..., object]:
    @functools.wraps(plain)
    def connect(*arguments: object, **keywords: object) -> object:
        try:
            from paxos.sql.redirected_connect import translate
        except ImportError:  # other files must still work, and a placeholder says what is missing
            return plain(*arguments, **keywords)
        arguments, keywords = translate(files, arguments, keywords)
        return plain(*arguments, **keywords)

    return connect


def install(files: str) -> None:
    """Makes ``sqlite3.connect`` redirect these files. ``sqlite3`` takes its function from ``_sqlite3`` at its import."""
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
