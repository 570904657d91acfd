"""The driver ``sqlite+paxos`` of SQLAlchemy: its dialect for SQLite, with replicated connections and whole transactions."""

from __future__ import annotations

from contextlib import closing
from typing import Any, Final

from sqlalchemy import URL
from sqlalchemy.dialects.sqlite.aiosqlite import SQLiteDialect_aiosqlite
from sqlalchemy.dialects.sqlite.pysqlite import SQLiteDialect_pysqlite

from paxos.sql.connection import Connection, uri
from paxos.sql.errors import Unavailable

#: By the isolation level of SQLAlchemy: that of ``sqlite3``, which is the word after BEGIN.
_LEVELS: Final = {"SERIALIZABLE": "IMMEDIATE", "DEFERRED": "DEFERRED", "AUTOCOMMIT": None}


class Dialect(SQLiteDialect_pysqlite):
    """For ``create_engine``."""

    driver = "paxos"
    supports_statement_cache = True

    @classmethod
    def get_async_dialect_cls(cls, url: URL) -> type[Dialect]:
        return AsyncDialect

    @classmethod
    def _is_url_file_db(cls, url: URL) -> bool:
        return True  # the first group has an empty name, but needs the same pool

    def create_connect_args(self, url: URL) -> tuple[list[str], dict[str, Any]]:
        options = dict(url.query)
        address, timeout = options.pop("address", None), float(options.pop("timeout", 5))
        name = uri(address, url.database or "", user=url.username or None, password=url.password, **options)
        fixed = {"uri": True, "factory": Connection, "check_same_thread": False, "isolation_level": "IMMEDIATE"}
        return [name], {**fixed, "timeout": timeout}

    def do_begin(self, dbapi_connection: Any) -> None:
        """``sqlite3`` would begin only at the first write. Another writer could then change what was read before it."""
        if dbapi_connection.isolation_level is not None:
            with closing(dbapi_connection.cursor()) as cursor:
                cursor.execute(f"BEGIN {dbapi_connection.isolation_level}")

    def get_isolation_level_values(self, dbapi_connection: Any) -> list[str]:
        return list(_LEVELS)

    def get_isolation_level(self, dbapi_connection: Any) -> str:
        return {word: level for level, word in _LEVELS.items()}.get(dbapi_connection.isolation_level, "DEFERRED")

    def set_isolation_level(self, dbapi_connection: Any, level: str) -> None:
        dbapi_connection.isolation_level = _LEVELS[level]

    def is_disconnect(self, e: Exception, connection: Any, cursor: Any) -> bool:
        """The pool must make new connections, because the old ones do not move on to a restored database."""
        return isinstance(e, Unavailable) or bool(super().is_disconnect(e, connection, cursor))


class AsyncDialect(Dialect, SQLiteDialect_aiosqlite):
    """For ``create_async_engine``."""

    supports_statement_cache = True
