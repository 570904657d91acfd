"""The driver ``sqlite+paxos`` of SQLAlchemy: its dialect for SQLite, with replicated connections and whole transactions.

``sqlite3`` begins a transaction only at the first write. Another writer could change what was read before it. So the connections
of this module begin *early*, at the first statement. Until the first write, pragmas still work as they do outside (rule 72).
"""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import Any, Final

from sqlalchemy import URL
from sqlalchemy.dialects.sqlite.aiosqlite import SQLiteDialect_aiosqlite
from sqlalchemy.dialects.sqlite.pysqlite import SQLiteDialect_pysqlite
from sqlalchemy.exc import ArgumentError

from paxos.sql.connection import Connection, Cursor, mixed, uri
from paxos.sql.errors import Unavailable

#: By the isolation level of SQLAlchemy: that of ``sqlite3``, which is the word after BEGIN.
_LEVELS: Final = {"SERIALIZABLE": "", "READ UNCOMMITTED": "", "IMMEDIATE": "IMMEDIATE", "AUTOCOMMIT": None}
#: The parameters of a URL that belong to ``sqlite3.connect``.
_OF_SQLITE3: Final = {"timeout": float, "detect_types": int, "cached_statements": int}
_FIRST_WORD: Final = re.compile(r"(?:[\s;]|--[^\n]*|/\*.*?\*/)*+(\w*)", re.DOTALL)
#: These statements work only outside a transaction, or differently there.
_OUTSIDE: Final = frozenset({"pragma", "begin", "attach", "detach"})
_NEVER_BEGIN: Final = _OUTSIDE | {"vacuum", "commit", "end", "rollback"}
#: From these statements on, a plain file has a transaction, too.
_ALWAYS_BEGIN: Final = frozenset({"insert", "update", "delete", "replace", "savepoint", "begin"})
#: These pragmas read data that a program writes back.
_READS_HEADER: Final = re.compile(r"pragma\s+(\w+\.)?(user_version|application_id)[\s;]*$", re.IGNORECASE)
#: Tells a connection that a transaction of SQLAlchemy begins. Only a statement passes through the adapters for asyncio.
_ANNOUNCEMENT: Final = "-- a transaction begins"
_READING: Final = 1  # the highest lock of SQLite for a transaction that has not written


def _savepoint_of(sql: str) -> str:
    return sql.rstrip("; \t\n").split()[-1].strip("\"'`[]").lower()


class _Cursor(Cursor):
    connection: _Connection

    def execute(self, sql: str, parameters: Any = (), /) -> Any:
        return self.connection.run_statement(sql, partial(super().execute, sql, parameters))

    def executemany(self, sql: str, parameters: Any, /) -> Any:
        return self.connection.run_statement(sql, partial(super().executemany, sql, parameters))


class _Connection(Connection):
    #: Whether the open transaction is one that a plain file would not have begun yet.
    _early = False
    #: False in a handler of the event ``connect``, whose temporary tables must not be rolled back later.
    _announced = False
    #: The savepoint whose release would end the transaction of a plain file.
    _outermost = ""

    def commit(self) -> None:
        super().commit()
        self._announced = False

    def rollback(self) -> None:
        super().rollback()
        self._announced = False

    def cursor(self, factory: Any = _Cursor) -> Any:
        return super().cursor(mixed(factory, _Cursor))

    def execute(self, sql: str, parameters: Any = (), /) -> Any:
        return self.cursor().execute(sql, parameters)

    def executemany(self, sql: str, parameters: Any, /) -> Any:
        return self.cursor().executemany(sql, parameters)

    def run_statement(self, sql: str, statement: Callable[[], object]) -> object:
        if sql == _ANNOUNCEMENT:
            self._announced = getattr(self, "autocommit", None) is not True
            return statement()
        word = match[1].lower() if isinstance(sql, str) and (match := _FIRST_WORD.match(sql)) else ""
        if not self.in_transaction:
            begins = word not in _NEVER_BEGIN or _READS_HEADER.search(sql) is not None
            self._early, self._outermost = begins and self._announced and self.isolation_level is not None, ""
            if self._early:
                Cursor(self).execute(f"BEGIN {self.isolation_level}")
        early, file = self._early, self._paxos_gate.main
        if word in _ALWAYS_BEGIN:
            self._early = False
        if word == "savepoint" and early:
            self._outermost = _savepoint_of(sql)
        elif word == "release" and _savepoint_of(sql) == self._outermost:
            self._early, self._outermost = True, ""
        if not early or word not in _OUTSIDE or file is None:
            return statement()
        if file.level <= _READING:
            return self._outside(statement)
        result = statement()
        if word == "pragma" and "foreign_keys" in sql.lower():  # SQLite has ignored it without a word
            file.enforce_foreign_keys(self._foreign_keys_after(sql))
        return result

    def _outside(self, statement: Callable[[], object]) -> object:
        """Leaves a transaction that has only read for one statement. An open query keeps its state meanwhile."""
        with closing(Cursor(self).execute("SELECT count(*) FROM main.sqlite_master UNION ALL SELECT 0")):
            Cursor(self).execute("COMMIT")
            try:
                return statement()
            finally:
                if not self.in_transaction:
                    Cursor(self).execute("BEGIN")

    def _foreign_keys_after(self, pragma: str) -> bool:
        """Lets SQLite itself read the value, which has many spellings."""
        (before,) = Cursor(self).execute("PRAGMA foreign_keys").fetchone()
        with closing(sqlite3.connect(":memory:")) as trial:
            trial.execute(f"PRAGMA foreign_keys={before}")
            trial.execute(pragma)
            return bool(trial.execute("PRAGMA foreign_keys").fetchone()[0])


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
        if url.host or url.port or "address" not in options:
            raise ArgumentError(f"{url} must have the form sqlite+paxos:///DATABASE?address=unix:/path/of/the/socket")
        if (level := options.pop("isolation_level", "SERIALIZABLE").upper()) not in _LEVELS:
            raise ArgumentError(f"isolation_level must be one of {', '.join(_LEVELS)}, not {level!r}")
        given = {key: kind(options.pop(key)) for key, kind in _OF_SQLITE3.items() if key in options}
        options.pop("check_same_thread", None)  # many URLs of plain files have it, but a pool passes connections on
        address = options.pop("address")
        name = uri(address, url.database or "", user=url.username or None, password=url.password, **options)
        return [name], {**given, "uri": True, "check_same_thread": False, "isolation_level": _LEVELS[level]}

    def connect(self, *arguments: Any, **keywords: Any) -> Any:
        """``connect_args`` may name a factory, which must not switch the early transactions off."""
        factory = mixed(keywords.get("factory", _Connection), _Connection)
        if not isinstance(factory, type):
            raise ArgumentError(f"the factory must be a subclass of sqlite3.Connection, not {factory!r}")
        return super().connect(*arguments, **{**keywords, "factory": factory, "uri": True})

    def do_begin(self, dbapi_connection: Any) -> None:
        with closing(dbapi_connection.cursor()) as cursor:
            cursor.execute(_ANNOUNCEMENT)

    def get_isolation_level_values(self, dbapi_connection: Any) -> list[str]:
        return list(_LEVELS)

    def get_isolation_level(self, dbapi_connection: Any) -> str:
        word = dbapi_connection.isolation_level
        return "AUTOCOMMIT" if word is None else "SERIALIZABLE" if word in ("", "DEFERRED") else "IMMEDIATE"

    def set_isolation_level(self, dbapi_connection: Any, level: str) -> None:
        dbapi_connection.isolation_level = _LEVELS[level]

    def is_disconnect(self, e: Exception, connection: Any, cursor: Any) -> bool:
        """The pool must make new connections, because the old ones do not move on to a restored database."""
        return isinstance(e, Unavailable) or bool(super().is_disconnect(e, connection, cursor))


class AsyncDialect(Dialect, SQLiteDialect_aiosqlite):
    """For ``create_async_engine``."""

    supports_statement_cache = True
