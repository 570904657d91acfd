"""The file at a redirected path. SQLite can neither read nor write it, and its error says why (rule 71)."""

import contextlib
import os
import sqlite3
import tempfile
from pathlib import Path
from typing import Final

from paxos.errors import ConfigError, shell_command
from paxos.syscalls import sync_data

#: This text is stored as a table name. So SQLite quotes it in its error, whatever the driver or language.
_NOTE: Final = (
    "this file stands for a replicated database. Only sqlite3.connect reaches it, in a Python under `paxos sql exec`. "
    "Put other wrappers before that command, keep PYTHONPATH, and avoid -I, -E and -S. `paxos sql export` makes a real file"
)
_PLACEHOLDER_BYTES: Final = 512
_WRITE_VERSION_OFFSET: Final = 18  # an offset in the header. SQLite refuses to write a file if this byte is above 2


def is_placeholder(path: str) -> bool:
    if not os.path.isfile(path) or os.path.getsize(path) != _PLACEHOLDER_BYTES:
        return False
    return b"stands for a replicated database" in Path(path).read_bytes()


def refuse_real_file(path: str, group: str) -> None:
    """Raises ConfigError if the database ``group`` would hide data at this path."""
    if os.path.isdir(path):
        raise ConfigError(f"{path} is a folder: name the SQLite file that the program opens")
    if os.path.lexists(path) and not is_placeholder(path):
        if not os.path.getsize(path):
            raise ConfigError(f"{path} exists, and the database {group!r} would hide it. It is empty, so move it away")
        raise ConfigError(
            f"{path} exists, and the database {group!r} would hide it. Stop the programs that use the file, and copy its data "
            f"with `{shell_command('paxos sql import', group, path)}`. Then move it away, with any -wal or -journal beside it"
        )
    for beside in (f"{path}-wal", f"{path}-journal"):
        if os.path.lexists(beside) and os.path.getsize(beside):
            raise ConfigError(
                f"{beside} may have the last commits of the file that was there. Move it beside that file"
            )


def put_placeholder(path: str, group: str) -> None:
    try:
        os.makedirs(folder := os.path.dirname(path), exist_ok=True)
        with tempfile.TemporaryDirectory(prefix=".paxos-", dir=folder) as scratch:
            with contextlib.closing(sqlite3.connect(draft := os.path.join(scratch, "draft"))) as db, db:
                db.executescript(f"PRAGMA page_size={_PLACEHOLDER_BYTES}; PRAGMA writable_schema=ON")
                db.execute("INSERT INTO sqlite_master VALUES ('table', ?, '', 0, 'no SQL')", [_NOTE])
            with open(draft, "r+b", 0) as file:
                os.pwrite(file.fileno(), b"\xff", _WRITE_VERSION_OFFSET)
                os.fchmod(file.fileno(), 0o644)  # programs of other users check it, too
                sync_data(file.fileno())  # after a loss of power, SQLite would mistake an empty file for a database
            with contextlib.suppress(FileExistsError):
                os.link(draft, path)  # unlike rename, link never overwrites a file
    except (OSError, sqlite3.Error) as error:
        raise ConfigError(f"cannot put a placeholder at {path}: {error}. Let this user write in that folder") from error
    refuse_real_file(path, group)  # another process may have created the file first
