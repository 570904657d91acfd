"""Gives an unchanged program a replicated database wherever it opens a certain file (rule 71).

``sqlite3.connect`` gets other arguments for that path. All other ways to the path find a *placeholder*: a file that SQLite can
neither read nor write, and whose error says why.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import shlex
import sqlite3
import tempfile
from pathlib import Path
from typing import Any, Final
from urllib.parse import parse_qsl, quote, unquote_to_bytes, urlsplit

import paxos
from paxos.errors import ConfigError, UnknownGroup
from paxos.sql._vfs import register
from paxos.sql.connection import ARGUMENTS, Connection, connect, mixed, uri
from paxos.sql.errors import Unavailable
from paxos.sql.file import File
from paxos.sql.startup.sitecustomize import FOLDER, VARIABLE, install

__all__ = ["redirect", "translate"]

#: SQLite quotes this name of a table in its error, in each driver and each language.
_NOTE: Final = (
    "this file stands for a replicated database. Only sqlite3.connect reaches it, in a Python that has the package cypaxos "
    "and runs under `paxos sql exec`, without -I, -E or -S. `paxos sql export` makes a real file"
)
_PLACEHOLDER_BYTES: Final = 512
_WRITE_VERSION: Final = 18  # the place in the header. SQLite writes no file that has more than 2 there

_parsed: Final = functools.cache(json.loads)


def redirect(path: str | os.PathLike[str], address: str, group: str, *, create: bool = False, **options: Any) -> None:
    """Makes ``sqlite3.connect`` return a connection to a replicated database wherever it is given this path.

    That holds until the process ends, in all its threads, and in the Python programs that it starts. Call this function before
    you import the modules that use the file. It leaves a small placeholder at the path, so that any other way there fails.

    ``address``, ``group`` and the options are those of :func:`uri`. With ``create``, a missing database is made.

    :raises ConfigError: the path has a file of its own, or its folder takes no placeholder. Nothing was changed.
    :raises Unavailable: no node answers at the address, or the database does not exist.
    """
    path = os.path.realpath(os.fsdecode(path))
    # The program may change its directory.
    address = f"unix:{os.path.abspath(address[5:])}" if address.startswith("unix:") else address
    options |= {key: os.path.abspath(file) for key, file in options.items() if key.startswith("tls_") and file}
    parameters = uri(address, group, **options).partition("?")[2]
    _refuse_real_file(path, group)
    try:
        connect(address, group, **options).close()
    except Unavailable as error:
        if not (create and isinstance(error.__cause__, UnknownGroup)):
            raise
        login = {key: value for key, value in options.items() if key not in ("reads", "lock_timeout")}
        with paxos.connect_sync(address, **login) as client:
            client.create_group(group, kind="sql")
    if not _is_placeholder(path):
        _put_placeholder(path, group)
    files = {path: f"file:{quote(os.fsencode(path))}?{parameters}&group={quote(group, safe='')}"}
    install(json.dumps(files))
    os.environ[VARIABLE] = json.dumps(json.loads(os.environ.get(VARIABLE, "{}")) | files)
    others = [each for each in os.environ.get("PYTHONPATH", "").split(os.pathsep) if each != FOLDER]
    os.environ["PYTHONPATH"] = os.pathsep.join([FOLDER, *others]) if any(others) else FOLDER


def _is_placeholder(path: str) -> bool:
    if not os.path.isfile(path) or os.path.getsize(path) != _PLACEHOLDER_BYTES:
        return False
    data = Path(path).read_bytes()
    return data[_WRITE_VERSION] > 2 and b"stands for a replicated database" in data


def _refuse_real_file(path: str, group: str) -> None:
    if os.path.isdir(path):
        raise ConfigError(f"{path} is a folder: name the SQLite file that the program opens")
    if os.path.lexists(path) and not _is_placeholder(path):
        if not os.path.getsize(path):
            raise ConfigError(f"{path} exists, and the database {group!r} would hide it. It is empty, so move it away")
        raise ConfigError(
            f"{path} exists, and the database {group!r} would hide it. Stop the programs that use the file, and copy its data "
            f"with `paxos sql import {shlex.join([group, path])}`. Then move it away, with any -wal or -journal beside it"
        )
    for beside in (f"{path}-wal", f"{path}-journal"):
        if os.path.lexists(beside) and os.path.getsize(beside):
            raise ConfigError(
                f"{beside} may have the last commits of the file that was there. Move it beside that file"
            )


def _put_placeholder(path: str, group: str) -> None:
    try:
        os.makedirs(folder := os.path.dirname(path), exist_ok=True)
        with tempfile.TemporaryDirectory(prefix=".paxos-", dir=folder) as scratch:
            with contextlib.closing(sqlite3.connect(draft := os.path.join(scratch, "draft"))) as db, db:
                db.executescript(f"PRAGMA page_size={_PLACEHOLDER_BYTES}; PRAGMA writable_schema=ON")
                db.execute("INSERT INTO sqlite_master VALUES ('table', ?, '', 0, 'no SQL')", [_NOTE])
            with open(draft, "r+b", 0) as file:
                os.pwrite(file.fileno(), b"\xff", _WRITE_VERSION)
                os.fsync(file.fileno())  # after a loss of power, SQLite would take an empty file for a database
            with contextlib.suppress(FileExistsError):
                os.link(draft, path)  # unlike a rename, it replaces nothing
    except (OSError, sqlite3.Error) as error:
        raise ConfigError(f"cannot put a placeholder at {path}: {error}. Let this user write in that folder") from error
    _refuse_real_file(path, group)  # another process may have come first


def translate(
    files: str, arguments: tuple[Any, ...], keywords: dict[str, Any]
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Returns the arguments that ``sqlite3.connect`` gets in place of these. ``files`` has the URI for each path, as JSON."""
    given = dict(zip(ARGUMENTS, arguments, strict=False))
    if len(given) < len(arguments) or given.keys() & keywords.keys():
        return arguments, keywords  # sqlite3 reports the mistake
    given |= keywords
    path, query = _file_of(given.get("database"))
    if (name := _parsed(files).get(path)) is None:
        return arguments, keywords
    if not _is_placeholder(path):
        raise Unavailable(
            f"{path} stands for a replicated database, but something has deleted or replaced this file. That has not "
            "changed the database. `paxos sql import --replace` copies a file into it. Move such a file away, and start again"
        )
    register(File)
    read_only = query.get("mode") == "ro" or query.get("immutable", "0").lower() not in ("0", "false", "no", "off")
    factory = mixed(given.get("factory", Connection), Connection)
    del given["database"]
    return (name + "&mode=ro" * read_only,), given | {"uri": True, "factory": factory}


def _file_of(database: object) -> tuple[str, dict[str, str]]:
    """Returns the real path that SQLite would open, or an empty one, and the parameters of the URI."""
    if not isinstance(database, str | bytes | os.PathLike):
        return "", {}
    name, query = os.fsdecode(database), {}
    if name.startswith("file:"):  # many builds of SQLite read this as a URI even without uri=True
        parts = urlsplit(name)
        name, query = os.fsdecode(unquote_to_bytes(os.fsencode(parts.path))), dict(parse_qsl(parts.query))
    if (
        name in ("", ":memory:")
        or "\0" in name
        or query.get("mode") == "memory"
        or query.get("vfs") in ("memdb", "paxos")
    ):
        return "", query
    return os.path.realpath(name), query
