"""``paxos import``: reads and checks a whole file, compares it with the cluster, and only then writes it in pages."""

from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import click

from paxos import connect_sync
from paxos.cli.app_option import app_option
from paxos.cli.config_option import settings
from paxos.cli.files import exit_on_sigterm, showing_progress
from paxos.cli.group_classes import group_classes
from paxos.cli.output import columns, complain
from paxos.cli.target import RequestFailed, Target, at_option
from paxos.config import DEFAULTS
from paxos.offline.exports.csv_cells import READINGS
from paxos.offline.exports.import_choice import read_export, table_named
from paxos.offline.exports.import_file import FILE_ERRORS, ImportFile
from paxos.offline.exports.import_sender import ImportSender
from paxos.offline.exports.import_table import open_spool


@click.command(
    "import",
    epilog="""\b
Examples:
  paxos import monday.jsonl -c node.toml                     # a whole export
  paxos import monday.sqlite3 users --overwrite -c node.toml # one table of an export
  paxos import users.csv users --key id --dry-run -c node.toml
  paxos import db.sqlite3 users --from-table auth_user --key id --zone utc -c node.toml
""",
)
@click.argument("source", metavar="FILE", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.argument("names", metavar="[NAME]...", nargs=-1)
@click.option("--key", metavar="COLUMN", multiple=True, help="The key, if FILE is no export. Repeat this for a tuple.")
@click.option("--from-table", metavar="TABLE", help="With --key: the table in a SQLite FILE.  [default: NAME]")
@click.option(
    "--skip",
    metavar="NAME",
    multiple=True,
    help="Leave out a column, a recipe, or a name in an export that your code lacks. You may repeat this.",
)
@click.option("--zone", type=click.Choice(["utc", "none"]), help="With --key: the zone of times that name none.")
@click.option("--read-as", type=click.Choice(READINGS), metavar="READING", multiple=True,
              help=f"For ambiguous cells: {', '.join(READINGS)}. You may repeat this.")  # fmt: skip
@click.option("--overwrite", is_flag=True, help="REPLACE rows that have other values, and attributes that you NAME.")
@click.option("--ignore-counters", is_flag=True, help="Add keys although an int attribute is left out.")
@click.option("--dry-run", is_flag=True, help="Only check and count.")
@click.option("--group", metavar="NAME", default="", help="A named group.  [default: the main state machine]")
@app_option
@at_option
def command(
    source: Path, names: Sequence[str], key: Sequence[str], from_table: str | None, overwrite: bool, dry_run: bool,
    skip: Sequence[str], zone: str | None, read_as: Sequence[str], ignore_counters: bool, group: str, app: Any, at: Target,
) -> None:  # fmt: skip
    """Load JSON, CSV or SQLite into tables.

    The cluster must run.

    A file of `paxos export` brings all its tables and attributes, or those that you NAME. Any other FILE goes into the one table
    NAME, and needs --key.

    All rows are checked before any is written. An equal row counts as imported, so you can repeat an interrupted import.
    The command needs space for the rows in $SQLITE_TMPDIR, $TMPDIR or /var/tmp. See `paxos help your-data`.
    """
    if (key or from_table or zone or read_as) and not (key and len(names) == 1):
        raise click.UsageError("a file of another program needs the NAME of one table, and --key")
    if not source.is_file():
        raise click.UsageError(f"{source} is no regular file. Save the data in one first")
    classes = group_classes(at, group, app)
    max_value = settings("max_value").options.get("max_value", DEFAULTS.max_value)
    with exit_on_sigterm(), closing(open_spool()) as spool, showing_progress() as progress:
        file = ImportFile(source, progress, complain, max_value)
        try:
            if key:
                tables = [table_named(names[0], classes, spool, zone)]
                tables[0].add_foreign(file, from_table or tables[0].name, key, skip, read_as)
            else:
                tables = read_export(file, names, skip, classes, spool, complain)
        except FILE_ERRORS as error:
            raise RequestFailed(f"{source}{file.place and ', '}{file.place}: {error}. Nothing was imported") from error
        # An old value of a counter would hand out the keys of newer rows. So --overwrite alone replaces no attribute.
        replaceable = [each for each in tables if overwrite and (names or not each.is_attribute)]
        with connect_sync(at.address, **at.keywords()) as client:
            sender = ImportSender(client.group(group) if group else client, tables, replaceable, progress)
            sender.compare()
            sender.check_counters(complain, only_warn=ignore_counters)
            sender.warn_of_first_values(complain)
            if not dry_run:
                sender.write(complain)
    outcomes = "new", "replaced", "equal"
    rows = [(name, *(f"{each[what]:,}" for what in outcomes)) for name, each in sender.counts.items()]
    click.echo("\n".join(columns([("name", *outcomes), *rows])))
    if dry_run:
        click.echo("this was a dry run, so nothing was imported")
