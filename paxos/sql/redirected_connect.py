"""Turns the arguments of ``sqlite3.connect`` for a redirected path into those for its database."""

from __future__ import annotations

import functools
import json
import os
from typing import Any, Final
from urllib.parse import parse_qsl, unquote_to_bytes, urlsplit

from paxos.sql._vfs import register
from paxos.sql.connection import ARGUMENTS, Connection, mixed
from paxos.sql.errors import Unavailable
from paxos.sql.file import File
from paxos.sql.placeholder import is_placeholder

__all__ = ["translate"]

_parsed: Final = functools.cache(json.loads)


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
    if not is_placeholder(path):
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
