"""Django's backend for SQLite, with replicated connections. A test database is a plain one, unless its name says otherwise."""

import sqlite3
import sys
from collections.abc import Sequence
from functools import cached_property
from typing import Any, Final
from urllib.parse import parse_qsl, quote, unquote

from django.core.exceptions import ImproperlyConfigured
from django.db.backends.sqlite3 import base, client, creation
from django.db.utils import DatabaseErrorWrapper

from paxos.sql._vfs import NO_FILE
from paxos.sql.connection import Connection, mixed, with_callbacks
from paxos.sql.errors import MayBeCommitted, NotCommitted, Unavailable

_SCHEME: Final = "file:paxos:"


def _group(name: object) -> str | None:
    """Returns the group in a name from :func:`paxos.sql.uri`, or None for the name of a plain database."""
    path = str(name).partition("?")[0].removesuffix(NO_FILE)
    return unquote(path.removeprefix(_SCHEME)) if path.startswith(_SCHEME) else None


class DatabaseClient(client.DatabaseClient):
    """Lets ``manage.py dbshell`` run ``paxos sql``, because the program ``sqlite3`` cannot open a replicated database."""

    @classmethod
    def settings_to_cmd_args_env(cls, settings_dict: dict[str, Any], parameters: Sequence[str]) -> Any:
        if (group := _group(settings_dict["NAME"])) is None:
            return super().settings_to_cmd_args_env(settings_dict, parameters)
        given = dict(parse_qsl(settings_dict["NAME"].partition("?")[2]))
        if given.get("reads") == "request":  # a shell has no requests
            del given["reads"]
        names = given.keys() & {"reads", "user", "tls_ca", "tls_cert", "tls_key"}
        options = [f"--at={given['address']}", *(f"--{name.replace('_', '-')}={given[name]}" for name in names)]
        environment = {"PAXOS_PASSWORD": settings_dict["PASSWORD"]} if settings_dict["PASSWORD"] else None
        return [sys.executable, "-m", "paxos", "sql", "shell", *options, group, *parameters], environment


class DatabaseCreation(creation.DatabaseCreation):
    """Keeps tests away from the real database."""

    def _create_test_db(self, verbosity: int, autoclobber: bool, keepdb: bool = False) -> Any:
        group = _group(self._get_test_db_name())
        if group is not None and (not keepdb or group == _group(self.connection.settings_dict["NAME"])):
            raise ImproperlyConfigured(
                f"the tests would delete the rows of the replicated database {group!r}. Leave out TEST['NAME'] to test in "
                "memory, or name a database that only tests use, and give --keepdb"
            )
        return super()._create_test_db(verbosity, autoclobber, keepdb)


class ErrorWrapper(DatabaseErrorWrapper):
    """Marks the connection as failed after an error of its node. Ordinary SQL errors do not mark it."""

    def __exit__(self, error_type: Any, error: Any, traceback: Any) -> None:
        if isinstance(error, NotCommitted | MayBeCommitted | Unavailable):
            self.wrapper.failed_connection = self.wrapper.connection
        super().__exit__(error_type, error, traceback)


class DatabaseWrapper(base.DatabaseWrapper):
    """A connection of Django."""

    client_class = DatabaseClient
    creation_class = DatabaseCreation
    failed_connection: Connection | None = None

    @cached_property
    def wrap_database_errors(self) -> ErrorWrapper:
        return ErrorWrapper(self)

    def get_connection_params(self) -> dict[str, Any]:
        arguments: dict[str, Any] = super().get_connection_params()
        if _group(arguments["database"]) is not None:
            arguments["factory"] = mixed(arguments.get("factory", Connection), Connection)
            if password := self.settings_dict["PASSWORD"]:
                arguments["database"] += f"&password={quote(password, safe='')}"
        return arguments

    def get_new_connection(self, conn_params: dict[str, Any]) -> Any:
        db = super().get_new_connection(conn_params)
        if type(db) is Connection:
            with_callbacks.discard(db)  # Django's own functions have no side effects
        return db

    def is_usable(self) -> bool:
        """Checks whether Django must reconnect: only a new connection can use a restored database."""
        if self.errors_occurred and self.connection is self.failed_connection:
            return False  # without a node, a query would block the worker for 20 s
        try:
            self.connection.execute("PRAGMA schema_version").fetchall()
        except sqlite3.Error:
            return False
        return True
