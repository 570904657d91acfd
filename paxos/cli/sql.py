"""``paxos sql``: the commands for replicated SQLite databases."""

from __future__ import annotations

import json

import click

from paxos.cli import sql_files, sql_shell
from paxos.cli.node_settings import SQL
from paxos.cli.params import json_option
from paxos.cli.target import Target, at_option


class _WithShell(click.Group):
    """Runs the shell unless the first argument names a subcommand."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if args and args[0] not in (*self.commands, *ctx.help_option_names):
            args = ["shell", *args]
        return super().parse_args(ctx, args)


@click.group(
    "sql",
    cls=_WithShell,
    commands=[sql_shell.command, sql_files.import_, sql_files.export],
    epilog="""\b
Examples:
  paxos run --node-id 1 --cluster 1=127.0.0.1:7101 --path app --set databases=shop
  paxos sql import shop db.sqlite3 -c node.toml
  paxos sql shop -c node.toml                        # the same as: paxos sql shell shop ...
  paxos sql shop "select count(*) from orders" -c node.toml
  paxos sql export shop copy.sqlite3 -c node.toml
  paxos sql list -c node.toml
  paxos admin drop shop -c node.toml                       # deletes the database
""",
)
def command() -> None:
    """Use replicated SQLite databases. Without a subcommand, this is the shell.

    A database is a group. So `paxos backup`, `paxos member` and the other commands work for databases, too. See
    docs/how-to/sqlite.md.
    """


@command.command(epilog="\b\nExample:\n  paxos sql create shop -c node.toml")
@click.argument("database")
@at_option
def create(database: str, at: Target) -> None:
    """Make an empty database on all nodes. If the database exists already, the command changes nothing."""
    at.run(lambda client: client.create_group(database, kind=SQL), late=". You may repeat the command")
    click.echo(f"the database {database!r} is ready")


@command.command(epilog="\b\nExample:\n  paxos sql quota shop 500 -c node.toml")
@click.argument("database")
@click.argument("mib", type=click.IntRange(0))
@at_option
def quota(database: str, mib: int, at: Target) -> None:
    """Let a database grow only up to so many MiB. 0 removes the quota."""
    at.run(lambda client: client.group(database).admin.set_quota(mib << 20), late=". You may repeat the command")
    click.echo(f"the database {database!r} has " + (f"a quota of {mib} MiB" if mib else "no quota"))


@command.command("list", epilog="\b\nExample:\n  paxos sql list -c node.toml")
@at_option
@json_option
def list_(at: Target, as_json: bool) -> None:
    """Print the names of the databases that a node knows: its groups of the kind sql.

    `paxos status --all` shows their leaders and voters.
    """
    names = sorted(group.name for group in at.run(lambda client: client.groups()) if group.kind == SQL)
    for line in [json.dumps({"databases": names})] if as_json else names:
        click.echo(line)
