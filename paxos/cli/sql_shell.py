"""``paxos sql shell``: runs statements on a replicated SQLite database, and prints their rows."""

import asyncio
import codecs
import contextlib
import csv
import io
import itertools
import math
import re
import signal
import sqlite3
import sys
from collections.abc import Iterable, Iterator, Sequence
from types import SimpleNamespace
from typing import Any, Final

import click
import msgspec
from rich import box
from rich.console import Console
from rich.table import Column, Table
from rich.text import Text

import paxos.sql
from paxos.cli.line_history import line_history
from paxos.cli.target import RequestFailed, Target, at_option
from paxos.errors import printable
from paxos.offline.exports.csv_cells import FORMULA

#: A table is printed in parts of this many rows, so that a large result needs little memory.
_TABLE_ROWS: Final = 1000
#: Number of SQLite virtual machine steps between two checks for Ctrl-C.
_STEPS_PER_CHECK: Final = 10_000
_FORMATS: Final = "table", "csv", "json"
#: JSON has no literal for infinity.
_INFINITIES: Final[dict[object, object]] = {math.inf: msgspec.Raw(b"9e999"), -math.inf: msgspec.Raw(b"-9e999")}
_HELP: Final = """\
.tables          the names of the tables and views
.indexes [NAME]  the names of all indexes, or of those of one table
.schema [NAME]   the statements that make all tables, or one table
.dump            the statements that make the database with all its rows
.mode FORMAT     print rows as table, csv or json
.help            this text
.quit            end the shell; so do .exit and Ctrl-D"""

timeout_option = click.option("--timeout", type=click.FloatRange(0, 86400), default=30.0, show_default=True,
                              help="Seconds to wait for another writer.")  # fmt: skip
reads_option = click.option("--reads", type=click.Choice(["linearizable", "lease", "stale"]), default="linearizable",
                            show_default=True,
                            help="linearizable: reads see all commits that have returned. lease: the same, if the clocks "
                            "are right. stale: they see the data of this node, which may be old, and need no "
                            "majority.")  # fmt: skip


@contextlib.contextmanager
def connected(at: Target, database: str, **options: Any) -> Iterator[sqlite3.Connection]:
    """Yields a connection in autocommit mode. SQLite errors in the block are re-raised as RequestFailed."""
    at.run(lambda _: asyncio.sleep(0))  # fail at once if the node is down; only programs should wait for it
    try:
        with contextlib.closing(
            paxos.sql.connect(at.address, database, isolation_level=None, **at.keywords(), **options)
        ) as db:
            yield db
    except sqlite3.Error as error:
        at.explain_refused_credentials(error)
        raise RequestFailed(str(error)) from error
    except (KeyboardInterrupt, SystemExit) as error:
        for note in getattr(error, "__notes__", ())[:1]:  # the note reports the outcome of an interrupted commit
            click.echo(note, err=True)
        raise


@contextlib.contextmanager
def interruptible(db: sqlite3.Connection) -> Iterator[None]:
    """Lets Ctrl-C end a statement with KeyboardInterrupt. A commit that has begun goes on, so that its outcome is known."""
    before = signal.signal(signal.SIGINT, lambda number, frame: db.interrupt())
    db.set_progress_handler(lambda: None, _STEPS_PER_CHECK)  # signal handlers run only while Python code executes
    try:
        yield
    except sqlite3.OperationalError as error:
        if getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_INTERRUPT:
            raise KeyboardInterrupt from error
        raise
    finally:
        db.set_progress_handler(None, 0)
        signal.signal(signal.SIGINT, before)


def _shown(text: str) -> str:
    """The data must not be able to send commands to a terminal."""
    return re.sub(r"[^\n\t]+", lambda found: printable(found[0]), text)


def _write(text: str) -> None:
    sys.stdout.write(_shown(text) if sys.stdout.isatty() else text)


def _cell(value: object) -> Text:
    if value is None:
        return Text("NULL", style="dim")
    if isinstance(value, int | float):
        return Text(str(value), justify="right")
    return Text(_shown(f"x'{value.hex()}'" if isinstance(value, bytes) else str(value)))


def _print_table(names: Sequence[str], cursor: sqlite3.Cursor) -> None:
    console = Console(width=None if sys.stdout.isatty() else 1 << 30)
    rows = cursor.fetchmany(_TABLE_ROWS)
    while True:
        table = Table(*(Column(_cell(name), overflow="fold") for name in names), box=box.SQUARE)
        for row in rows:
            table.add_row(*map(_cell, row))
        console.print(table)
        if not (rows := cursor.fetchmany(_TABLE_ROWS)):
            return


def _print_csv(rows: Iterable[Sequence[object]], exact: bool) -> None:
    output: Any = SimpleNamespace(write=_write)
    plain = csv.writer(output, lineterminator="\n")
    quoting = csv.writer(output, lineterminator="\n", quoting=csv.QUOTE_STRINGS)  # tells an empty text from NULL
    guarded = 0
    for row in rows:
        cells = [rf"\x{value.hex()}" if isinstance(value, bytes) else value for value in row]
        for at, cell in enumerate(() if exact else cells):
            if isinstance(cell, str) and FORMULA.match(cell):
                cells[at], guarded = f"'{cell}", guarded + 1
        (quoting if "" in cells else plain).writerow(cells)
    if guarded:
        click.echo(f"cells that got a leading ' so that no spreadsheet runs them: {guarded:,}. See --exact", err=True)


def _print_json(names: Sequence[str], cursor: sqlite3.Cursor) -> None:
    # A reader would keep only the last of two equal names.
    names = [f"{name}:{at}" if name in names[at:] else name for at, name in enumerate(names, 1)]
    _write("[")
    for number, row in enumerate(cursor):
        values = [value.hex() if isinstance(value, bytes) else _INFINITIES.get(value, value) for value in row]
        line = msgspec.json.format(msgspec.json.encode(dict(zip(names, values, strict=True))), indent=0).decode()
        _write(f",\n{line}" if number else line)
    _write("]\n")


class Shell:
    """Collects lines, and runs each statement as soon as it is complete. Its methods raise ``sqlite3.Error``."""

    def __init__(self, db: sqlite3.Connection, format_: str, exact: bool) -> None:
        db.text_factory = lambda data: data.decode(errors="backslashreplace")
        self._db, self._format, self._exact = db, format_, exact
        self._begun = ""  # the incomplete statement collected so far
        self._ended = False

    def run_lines(self, lines: Iterable[str]) -> None:
        """Runs a script. Its last statement needs no semicolon."""
        for line in lines:
            self._take(line)
        rest, self._begun = self._begun, ""
        if rest:
            self._execute(rest)

    def interact(self, name: str) -> None:
        """Runs the interactive prompt. Prints errors instead of raising them."""
        click.echo('End each statement with a semicolon. ".help" lists the other commands.')
        while not self._ended:
            prompt = f"{name}*> " if self._db.in_transaction else f"{name}> "
            try:
                self._take(input("...> ".rjust(len(prompt)) if self._begun else prompt) + "\n")
            except EOFError:
                click.echo()
                return
            except (KeyboardInterrupt, sqlite3.Error, UnicodeError) as error:
                self._begun = ""
                said = "\ninterrupted" if isinstance(error, KeyboardInterrupt) else f"error: {error}"
                click.echo(_shown(said), err=True)

    def _take(self, line: str) -> None:
        if self._ended or (not self._begun and line.lstrip().startswith("--")):
            return
        if not self._begun and line.lstrip().startswith("."):
            self._dot(line.strip().removesuffix(";").split())
            return
        *parts, rest = line.split(";")
        for part in parts:
            self._begun += part + ";"
            if sqlite3.complete_statement(self._begun.replace("\0", " ")):  # mask NUL here; `execute` will reject it
                statement, self._begun = self._begun, ""
                self._execute(statement)
        if self._begun or (rest.strip() and not rest.lstrip().startswith("--")):
            self._begun += rest

    def _execute(self, statement: str) -> None:
        with interruptible(self._db), contextlib.closing(self._db.execute(statement)) as cursor:
            names = [column[0] for column in cursor.description or ()]
            if names and self._format == "csv":
                _print_csv(itertools.chain([names], cursor), self._exact)
            elif names:
                (_print_json if self._format == "json" else _print_table)(names, cursor)
        sys.stdout.flush()

    def _dot(self, words: list[str]) -> None:
        match words:
            case [".quit" | ".exit"]:
                self._ended = True
            case [".help"]:
                click.echo(_HELP)
            case [".mode", name] if name in _FORMATS:
                self._format = name
            case [".tables"]:
                self._show_schema("name", "type in ('table', 'view') order by name")
            case [".indexes", *table] if len(table) < 2:
                self._show_schema("name", "type = 'index' order by name", *table)
            case [".schema", *table] if len(table) < 2:
                self._show_schema("sql || ';'", "sql is not null order by rowid", *table)
            case [".dump"]:
                self._db.execute("savepoint dump")  # read all tables from one snapshot
                try:
                    with interruptible(self._db):
                        for line in self._db.iterdump():
                            _write(f"{line}\n")
                finally:
                    if self._db.in_transaction:
                        self._db.execute("release dump")
            case _:
                raise sqlite3.ProgrammingError(f"{' '.join(words)!r} is not a command: .help lists the commands")

    def _show_schema(self, column: str, condition: str, table: str | None = None) -> None:
        own = "name not glob 'sqlite_*' and tbl_name = coalesce(?, tbl_name) collate nocase"
        for (line,) in self._db.execute(f"select {column} from sqlite_master where {own} and {condition}", [table]):
            _write(f"{line}\n")
        sys.stdout.flush()


@click.command(
    "shell",
    epilog="""\b
Examples:
  paxos sql shop -c node.toml
  paxos sql shop "select * from orders" --format csv -c node.toml > orders.csv
  paxos sql shop .tables ".schema orders" -c node.toml
  paxos sql shop -c node.toml < changes.sql
""",
)
@click.argument("database")
@click.argument("statements", metavar="[SQL]...", nargs=-1)
@at_option
@click.option("--format", "format_", type=click.Choice(_FORMATS), default="table", show_default=True,
              help="How rows are printed. Blobs are hexadecimal, in csv after \\x. There, NULL is an empty field.")  # fmt: skip
@click.option(
    "--exact", is_flag=True, help="In csv, put no ' before a text such as =1+1. A spreadsheet may then run it."
)
@reads_option
@timeout_option
def command(
    database: str, statements: Sequence[str], at: Target, format_: str, exact: bool, reads: str, timeout: float
) -> None:
    """Run SQL on a database: the arguments, or else stdin. At a terminal, this is an interactive shell.

    Each statement outside BEGIN and COMMIT is a transaction of its own. The arguments and stdin stop at the first error. Ctrl-C
    ends the running statement. ".help" lists the commands that begin with a dot.

    Run the command on the machine of the node: as its user, or with --at and a socket of its option share.

    \b
    Exit status:
      0  all statements have run, or the interactive shell has ended
      1  the database cannot be used, a statement has failed, or the last transaction has no COMMIT
    """
    with connected(at, database, reads=reads, timeout=timeout) as db:
        shell = Shell(db, format_, exact)
        if not statements and sys.stdin.isatty():
            with line_history("sql_history"):
                shell.interact(database)
        else:
            try:
                # Do not translate line endings: inside a SQL string, they are data.
                for text in statements:
                    shell.run_lines(io.StringIO(text, "\n"))
                if not statements:
                    shell.run_lines(codecs.iterdecode(sys.stdin.buffer, "utf-8-sig"))
            except UnicodeError as error:
                raise RequestFailed(f"the statements and the output must be text in UTF-8: {error}") from error
        if db.in_transaction:
            raise RequestFailed("the last transaction has no COMMIT, so it was rolled back")
