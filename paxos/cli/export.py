"""``paxos export``: writes the tables of a group to a file that other programs can read."""

import sys
from contextlib import nullcontext
from pathlib import Path
from typing import Any, Final

import click

from paxos.cli.files import exit_on_sigterm, showing_progress
from paxos.cli.inspect_sources import archive_options, group_before, node_options
from paxos.cli.params import before_option
from paxos.errors import group_title
from paxos.offline import new_file
from paxos.offline.exports.export import export_of
from paxos.offline.moments import Moment
from paxos.offline.stopped_node import silent

_SQLITE_SUFFIXES: Final = ".sqlite", ".sqlite3", ".db"


@click.command(
    "export",
    epilog="""\b
Examples:
  paxos export shop.sqlite -c node.toml
  paxos export shop.jsonl --at 10.0.0.1:7201 --group europe
  paxos export orders.jsonl --table orders --before "90m ago" -c node.toml
  paxos export - --backup monday.paxos | gzip > monday.jsonl.gz
""",
)
@click.argument("file", type=click.Path(dir_okay=False, allow_dash=True))
@click.option("--table", "only", metavar="NAME", multiple=True,
              help="Only the table or the attribute with this stored name. You may repeat this.")  # fmt: skip
@click.option("--group", metavar="NAME", default="", help="A named group.  [default: the main state machine]")
@before_option
@archive_options
@node_options
def command(file: str, only: tuple[str, ...], group: str, before: Moment | None, **locations: Any) -> None:
    """Write the tables and attributes of a group to a new FILE.

    All rows are from one moment. FILE ends with .jsonl for JSON Lines, or with .sqlite, .sqlite3 or .db for SQLite. It appears
    only when it is complete, and only its owner can read it. With -, JSON Lines go to stdout.

    The command needs none of your code and little memory, but space in $TMPDIR for about three times the state. At a running
    node, the user needs the right +backup. See `paxos help your-data`.
    """
    if file != "-" and not file.endswith((".jsonl", *_SQLITE_SUFFIXES)):
        raise click.UsageError(f"the name {file} does not say the format. Let it end with .jsonl or .sqlite")
    with (
        exit_on_sigterm(),
        nullcontext(sys.stdout.buffer) if file == "-" else new_file(Path(file)) as output,
        nullcontext(silent) if output.isatty() else showing_progress() as progress,
        group_before(locations, group, before, progress, latest=before is None) as source,
        export_of(source, only) as export,
    ):
        if file.endswith(_SQLITE_SUFFIXES):
            export.write_sqlite(output)
        else:
            export.write_lines(output)
        output.flush()
    header = export.header
    counts = [count for machine in header.machines.values() for count in machine.tables.values()]
    click.echo(
        f"exported {group_title(group)} as of {header.time}, after instance {header.instance - 1} "
        f"(tables: {len(counts)}, rows: {sum(counts):,})",
        err=True,
    )
    if export.rows_with_copies:
        click.echo(
            f"rows that hold one object twice, where the export has two copies: {export.rows_with_copies:,}", err=True
        )
