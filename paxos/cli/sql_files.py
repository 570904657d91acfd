"""``paxos sql import`` and ``export``: copy a plain SQLite file into a replicated database, and back."""

import functools
import os
import sqlite3
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any, Final

import click

import paxos.sql
from paxos.cli.app_option import app_option
from paxos.cli.config_option import app_of, revision_of
from paxos.cli.files import exit_on_sigterm, showing_progress
from paxos.cli.inspect_sources import advising_on_code, archive_options, group_before, node_options
from paxos.cli.params import before_option
from paxos.cli.run_settings import SQL
from paxos.cli.sql_shell import connected, interruptible, reads_option, timeout_option
from paxos.cli.target import RequestFailed, Target, at_option
from paxos.offline import new_file
from paxos.offline.moments import Moment, position_text
from paxos.offline.rehearsal import Rehearsal, replayed
from paxos.sql.database import Database, pages_of
from paxos.sql.file import last_writer
from paxos.sql.protocol import PAGE_BYTES
from paxos.syscalls import sync_data

type _Progress = Callable[[str, int, int], None]

#: Pages that are copied between two updates of the progress bar.
_STEP_PAGES: Final = 1024


def _pragma(db: sqlite3.Connection, name: str) -> int:
    return int(db.execute(f"pragma {name}").fetchone()[0])


def _begin_reading(db: sqlite3.Connection) -> int:
    """Starts a read transaction, and returns the page count. Without one, each concurrent write would restart the copy."""
    db.execute("begin")
    db.execute("select count(*) from sqlite_master").fetchall()
    return _pragma(db, "page_count")


def _has_content(db: sqlite3.Connection) -> bool:
    return bool(db.execute("select 1 from sqlite_master limit 1").fetchall())


def _check(source: sqlite3.Connection, file: Path) -> None:
    """Raises ``sqlite3.Error`` if the file is corrupt."""
    for check in ("integrity_check", "quick_check"):
        try:
            (found,) = source.execute(f"pragma {check}(1)").fetchone()
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode & 0xFF != sqlite3.SQLITE_ERROR:
                raise
            # The schema needs a function or a collation that only the file's own application defines.
            click.echo(f"{file}: the {check} is not possible here: {error}", err=True)
        else:
            if found != "ok":
                raise sqlite3.DatabaseError(f"file is corrupt: {found.rpartition('***')[2].strip()}")
            return


@contextmanager
def _source(file: Path, progress: _Progress) -> Iterator[sqlite3.Connection]:
    """Yields a connection that reads a verified snapshot of the file, with the page size of a replicated database."""
    with ExitStack() as stack:
        try:
            name = f"{file.absolute().as_uri()}?mode=ro"
            source = stack.enter_context(closing(sqlite3.connect(name, uri=True, isolation_level=None)))
            if not _has_content(source):
                raise sqlite3.DatabaseError("file has no tables")
            _begin_reading(source)
            progress("checking the file", 0, 1)
            with interruptible(source):
                _check(source, file)
            progress("checking the file", 1, 1)
            if _pragma(source, "page_size") != PAGE_BYTES:
                # /tmp is often in memory. SQLite prefers the same folders for its own temporary files.
                folder = os.environ.get("SQLITE_TMPDIR") or os.environ.get("TMPDIR") or "/var/tmp"
                copy = Path(
                    stack.enter_context(tempfile.TemporaryDirectory(prefix="paxos-import-", dir=folder)), "copy"
                )
                source = stack.enter_context(closing(_converted(source, copy, progress)))
        except sqlite3.Error as error:
            raise RequestFailed(f"{file} cannot be imported, and nothing was changed: {error}") from error
        yield source


def _converted(source: sqlite3.Connection, copy: Path, progress: _Progress) -> sqlite3.Connection:
    progress("changing the size of pages", 0, 1)
    source.execute("rollback")
    source.execute(f"pragma page_size={PAGE_BYTES}")
    with interruptible(source):
        source.execute("vacuum into ?", [str(copy)])  # unlike a plain VACUUM, this keeps all rowids
    progress("changing the size of pages", 1, 1)
    return sqlite3.connect(copy, isolation_level=None)


@click.command(
    "import",
    epilog="""\b
Examples:
  paxos sql import shop db.sqlite3 -c node.toml
  paxos sql import shop monday.sqlite3 --replace -c node.toml
""",
)
@click.argument("database")
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@at_option
@click.option("--replace", is_flag=True, help="DELETE all that the database has now.")
@timeout_option
def import_(database: str, file: Path, at: Target, replace: bool, timeout: float) -> None:
    """Copy a plain SQLite FILE into an empty database.

    The import is one transaction, so the database gets all of the file or nothing. Other writers wait meanwhile. FILE is checked
    first, and never changed. It may have any page size, and a WAL.

    The command needs little memory. It needs space for up to twice the file in $SQLITE_TMPDIR, $TMPDIR or /var/tmp.
    """
    locked = False
    with (
        exit_on_sigterm(),
        showing_progress() as progress,
        connected(at, database, timeout=timeout) as db,
        connected(at, database) as watcher,
    ):

        def refuse_content() -> None:
            if not replace and _has_content(watcher):
                raise RequestFailed(
                    f"the database {database!r} has tables, so nothing was imported. To delete them, add --replace. "
                    "`paxos sql export` saves them first"
                )

        def step(status: int, left: int, pages: int) -> None:
            nonlocal locked
            if status in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED):  # `backup` would retry forever
                raise RequestFailed(f"the database {database!r} is locked by another writer, so nothing was imported")
            if status == sqlite3.SQLITE_OK:
                if not locked:
                    refuse_content()  # somebody may have written before this connection got the lock
                    last_writer().watch_commits(functools.partial(progress, "sending to the nodes"))
                locked = True
                progress("reading the file", pages - left, pages - min(left, _STEP_PAGES))  # omit the step that sends

        refuse_content()
        with _source(file, progress) as source:
            pages = _pragma(source, "page_count")
            earlier = paxos.sql.last_error()
            try:
                # Use at least two steps: the last step commits, and `step` must run its checks before that.
                source.backup(db, pages=max(min(_STEP_PAGES, pages - 1), 1), progress=step)
            except sqlite3.OperationalError as error:  # plain sqlite3 reports only an error code, so look up the cause
                if (reason := paxos.sql.last_error()) is None or reason is earlier:
                    raise
                raise reason from error
    click.echo(f"{file} is imported into the database {database!r}: {pages * PAGE_BYTES:,} bytes")


@click.command(
    "export",
    epilog="""\b
Examples:
  paxos sql export shop monday.sqlite3 -c node.toml
  paxos sql export shop old.sqlite3 --before '90m ago' -c node.toml
  paxos sql export shop old.sqlite3 --backup monday.paxos
""",
)
@click.argument("database")
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@before_option
@archive_options
@app_option
@node_options
@reads_option
def export(database: str, file: Path, before: Moment | None, app: Any, reads: str, **locations: Any) -> None:
    """Copy a database into a new, plain SQLite FILE.

    FILE has the database as it was at one moment, and writers go on meanwhile. FILE appears only after it is complete and on
    disk. Only its owner can read it. An existing file is never overwritten.

    With --before, --backup or --path, the command builds the database from a checkpoint and the log, in $TMPDIR. At a running
    node, the user then needs the right +backup. Only a subclass of Database needs --app.
    """
    for old in (f"{file}-wal", f"{file}-journal"):
        if os.path.exists(old) and os.path.getsize(old):  # ignore an empty file, which an import leaves behind
            raise RequestFailed(f"{old} exists, and SQLite would apply it to the new file: choose another name")
    if before is None and [name for name, location in locations.items() if location is not None] == ["at"]:
        size = _export_live(database, file, locations["at"], reads)
    else:
        size = _export_replayed(database, file, locations, before, app)
    click.echo(f"the database {database!r} is exported to {file}: {size:,} bytes")


def _export_replayed(database: str, file: Path, locations: dict[str, Any], before: Moment | None, app: Any) -> int:
    if file.exists():  # fail early: `new_file` would detect this only after a long replay
        raise RequestFailed(f"{file} exists: choose another name")
    with (
        showing_progress() as progress,
        advising_on_code(database),
        group_before(locations, database, before, progress) as source,
    ):
        app = app or (source.kind != SQL and app_of(source.kind, required=False)) or Database
        with replayed(
            source, app, revision_of(None), None if before is None else source.end, Rehearsal(database)
        ) as copy:
            if not isinstance(machine := next(iter(copy.machines.values())), Database):
                raise RequestFailed(f"the group {database!r} is not a database. `paxos inspect state` prints its state")
            _write_pages(machine, file, progress)
            click.echo(f"this is the database {position_text(copy.next, copy.state.agreed.times.wall)}", err=True)
    return file.stat().st_size


def _write_pages(database: Database, file: Path, progress: _Progress) -> None:
    with new_file(file) as unfinished:
        for pages in pages_of(database):
            unfinished.write(pages)
            if unfinished.tell() % (_STEP_PAGES * PAGE_BYTES) < len(pages):
                sync_data(unfinished.fileno())  # one large sync at the end would delay a node's log writes
                progress("copying", unfinished.tell(), database.stored_bytes())
        unfinished.flush()
        progress("checking the file", 0, 1)
        try:
            with closing(sqlite3.connect(unfinished.name)) as copy, interruptible(copy):
                _check(copy, file)
        except sqlite3.Error as error:
            raise RequestFailed(f"{file} was not made: {error}. Try an earlier moment") from error


def _export_live(database: str, file: Path, at: Target, reads: str) -> int:
    with (
        exit_on_sigterm(),
        showing_progress() as progress,
        connected(at, database, reads=reads) as db,
        new_file(file) as unfinished,
        closing(sqlite3.connect(unfinished.name, isolation_level=None)) as copy,
    ):

        def step(status: int, left: int, pages: int) -> None:
            sync_data(unfinished.fileno())  # one large sync at the end would delay the node's log writes
            progress("copying", pages - left, pages)

        copy.executescript("pragma journal_mode=off; pragma synchronous=off")  # `new_file` syncs or removes the file
        pages = _begin_reading(db)
        db.backup(copy, pages=_STEP_PAGES, progress=step)
    return pages * PAGE_BYTES
