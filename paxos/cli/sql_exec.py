"""``paxos sql exec``: runs an unchanged Python program with replicated databases in place of its SQLite files."""

import os
import signal
import sqlite3
from collections.abc import Sequence

import click

import paxos.sql
from paxos.cli.output import complain
from paxos.cli.sql_shell import reads_option
from paxos.cli.target import RequestFailed, Target, at_option
from paxos.sql.protocol import LEASE_SECONDS


def _databases(pairs: Sequence[str]) -> dict[str, str]:
    """Returns the name of the database for each path."""
    databases: dict[str, str] = {}
    for pair in pairs:
        path, _, database = pair.rpartition("=")
        if not (path and database):
            raise click.UsageError(f"--file {pair} is not PATH=DATABASE")
        path = os.path.expanduser(path)  # no shell expands the ~ in --file=~/a
        if os.path.realpath(path) in map(os.path.realpath, databases) or database in databases.values():
            raise click.UsageError(f"--file {pair} repeats a path or a database: each file needs a database of its own")
        databases[path] = database
    return databases


@click.command(
    "exec",
    context_settings={"allow_interspersed_args": False},
    epilog="""\b
Examples:
  paxos sql exec --file app.db=shop --create -c node.toml -- python app.py
  paxos sql exec --file db.sqlite3=shop --file huey.db=jobs -c node.toml -- gunicorn shop.wsgi
""",
)
@click.argument("words", metavar="-- COMMAND...", nargs=-1, required=True)
@click.option("--file", "pairs", metavar="PATH=DATABASE", multiple=True, required=True,
              help="The program gets DATABASE wherever it opens PATH. You may repeat this.")  # fmt: skip
@click.option("--create", is_flag=True, help="Make the databases that do not exist.")
@at_option
@reads_option
@click.option("--lock-timeout", type=click.FloatRange(*LEASE_SECONDS), default=60.0, show_default=True,
              help="Seconds for which a transaction may keep other processes waiting.")  # fmt: skip
def command(
    words: Sequence[str], pairs: Sequence[str], create: bool, at: Target, reads: str, lock_timeout: float
) -> None:
    """Run an unchanged Python program on replicated databases. They take the place of its SQLite files.

    This also holds for the Python programs that COMMAND starts. Their Python needs the package cypaxos. Other paths stay plain
    files. If PATH exists, import it with `paxos sql import`, and move it away. This command then leaves a placeholder there, so
    that no program can use PATH as a local database.

    COMMAND takes the place of this process. So it gets all signals, and the exit status is its own. 126 or 127 says that it
    could not be started.
    """
    try:
        for path, database in _databases(pairs).items():
            paxos.sql.redirect(
                path, at.address, database, create=create, reads=reads, lock_timeout=lock_timeout, **at.keywords()
            )
    except sqlite3.Error as error:
        at.explain_refused_credentials(error)
        advice = ". So does --create" if isinstance(error.__cause__, paxos.UnknownGroup) else ""
        raise RequestFailed(f"{error}{advice}") from error
    finally:
        paxos.sql.disconnect()
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them, and COMMAND would inherit that
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvp(words[0], list(words))
    except OSError as error:
        complain(f"paxos: cannot run {words[0]}: {error.strerror}")
        raise SystemExit(127 if isinstance(error, FileNotFoundError) else 126) from error
