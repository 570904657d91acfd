"""Turns the arguments of ``sqlite3.connect`` for a redirected path into those for its database."""

from typing import Any

from paxos.sql._vfs import register
from paxos.sql.connection import Connection, mixed
from paxos.sql.errors import Unavailable
from paxos.sql.file import DatabaseFile
from paxos.sql.placeholder import is_placeholder

_FACTORY_INDEX, _URI_INDEX = 5, 7  # positions among the arguments of sqlite3.connect


def translate(
    path: str, query: dict[str, str], name: str, arguments: tuple[Any, ...], keywords: dict[str, Any]
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Returns the rewritten arguments. ``path`` and ``query`` come from the program, and ``name`` is the database's URI."""
    if not is_placeholder(path):
        raise Unavailable(
            f"{path} stands for a replicated database, but something has deleted or replaced this file. That has not "
            "changed the database. `paxos sql import --replace` copies a file into it. Move such a file away, and start again"
        )
    register(DatabaseFile)
    read_only = query.get("mode") == "ro" or query.get("immutable", "0").lower() not in ("0", "false", "no", "off")
    factory = arguments[_FACTORY_INDEX] if len(arguments) > _FACTORY_INDEX else keywords.get("factory", Connection)
    changes = (
        (0, "database", f"{name}&mode=ro" if read_only else name),
        (_FACTORY_INDEX, "factory", mixed(factory, Connection)),
        (_URI_INDEX, "uri", True),
    )
    given, keywords = list(arguments), keywords.copy()
    for position, key, value in changes:
        if position < len(given):
            given[position] = value
        else:
            keywords[key] = value
    return tuple(given), keywords
