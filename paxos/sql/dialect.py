"""The SQLAlchemy driver ``sqlite+paxos``: the SQLite dialect, with replicated connections and transactions that cover reads."""

import sqlite3
from contextlib import closing, suppress
from typing import Any, Final

from sqlalchemy import URL
from sqlalchemy.dialects.sqlite.aiosqlite import SQLiteDialect_aiosqlite
from sqlalchemy.dialects.sqlite.pysqlite import SQLiteDialect_pysqlite
from sqlalchemy.exc import ArgumentError

from paxos.sql.connection import mixed, uri
from paxos.sql.early_begin import ANNOUNCEMENT, EarlyConnection
from paxos.sql.errors import Unavailable

#: Maps each isolation level of SQLAlchemy to the level of ``sqlite3``, which is the word after BEGIN.
_LEVELS: Final = {"SERIALIZABLE": "", "READ UNCOMMITTED": "", "IMMEDIATE": "IMMEDIATE", "AUTOCOMMIT": None}
#: The parameters of a URL that belong to ``sqlite3.connect``.
_OF_SQLITE3: Final = {"timeout": float, "detect_types": int, "cached_statements": int}


class Dialect(SQLiteDialect_pysqlite):
    """For ``create_engine``."""

    driver = "paxos"
    supports_statement_cache = True

    @classmethod
    def get_async_dialect_cls(cls, url: URL) -> type[Dialect]:
        return AsyncDialect

    @classmethod
    def _is_url_file_db(cls, url: URL) -> bool:
        return True  # use the pool for files even for the first group, whose name is empty

    def create_connect_args(self, url: URL) -> tuple[list[str], dict[str, Any]]:
        options = dict(url.query)
        if url.host or url.port or "address" not in options:
            raise ArgumentError("the URL must have the form sqlite+paxos:///DATABASE?address=unix:/path/of/the/socket")
        if (level := options.pop("isolation_level", "SERIALIZABLE").upper()) not in _LEVELS:
            raise ArgumentError(f"isolation_level must be one of {', '.join(_LEVELS)}, not {level!r}")
        given = {key: cls(options.pop(key)) for key, cls in _OF_SQLITE3.items() if key in options}
        options.pop("check_same_thread", None)  # common in URLs, but a pool moves connections between threads
        address = options.pop("address")
        name = uri(address, url.database or "", user=url.username or None, password=url.password, **options)
        return [name], {**given, "uri": True, "check_same_thread": False, "isolation_level": _LEVELS[level]}

    def connect(self, *arguments: Any, **keywords: Any) -> Any:
        """Mixes ``EarlyConnection`` into any factory from ``connect_args``, so that transactions still begin early."""
        factory = mixed(keywords.get("factory", EarlyConnection), EarlyConnection)
        if not isinstance(factory, type):
            raise ArgumentError(f"the factory must be a subclass of sqlite3.Connection, not {factory!r}")
        return super().connect(*arguments, **{**keywords, "factory": factory, "uri": True})

    def do_begin(self, dbapi_connection: Any) -> None:
        with closing(dbapi_connection.cursor()) as cursor:
            cursor.execute(ANNOUNCEMENT)

    def do_commit(self, dbapi_connection: Any) -> None:
        """SQLite keeps a transaction whose commit it refuses, with the write lock. SQLAlchemy would never roll it back."""
        try:
            dbapi_connection.commit()
        except sqlite3.Error:
            with suppress(sqlite3.Error):  # the caller needs the outcome of the commit
                dbapi_connection.rollback()
            raise

    def get_isolation_level_values(self, dbapi_connection: Any) -> list[str]:
        return list(_LEVELS)

    def get_isolation_level(self, dbapi_connection: Any) -> str:
        word = dbapi_connection.isolation_level
        if word == "" and getattr(self.get_driver_connection(dbapi_connection), "paxos_read_uncommitted", False):
            return "READ UNCOMMITTED"
        return "AUTOCOMMIT" if word is None else "SERIALIZABLE" if word in ("", "DEFERRED") else "IMMEDIATE"

    def set_isolation_level(self, dbapi_connection: Any, level: str) -> None:
        dbapi_connection.isolation_level = _LEVELS[level]
        # READ UNCOMMITTED has no effect, as in plain SQLite without a shared cache. Store it, because a program reads it back.
        self.get_driver_connection(dbapi_connection).paxos_read_uncommitted = level == "READ UNCOMMITTED"

    def is_disconnect(self, e: Exception, connection: Any, cursor: Any) -> bool:
        """Makes the pool reconnect after :exc:`Unavailable`, because an old connection cannot use a restored database."""
        return isinstance(e, Unavailable) or bool(super().is_disconnect(e, connection, cursor))


class AsyncDialect(Dialect, SQLiteDialect_aiosqlite):
    """For ``create_async_engine``."""

    supports_statement_cache = True
