"""``paxos sql``: the commands for replicated SQLite databases."""

import contextlib
import json
from typing import Any

import click

from paxos.cli import sql_exec, sql_files, sql_shell
from paxos.cli.output import columns
from paxos.cli.params import json_option
from paxos.cli.run_settings import SQL
from paxos.cli.target import Operator, Target, at_option
from paxos.errors import NotAvailable, Refused


class _WithShell(click.Group):
    """Runs the shell unless the first argument names a subcommand."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if args and args[0] not in (*self.commands, *ctx.help_option_names):
            args = ["shell", *args]
        return super().parse_args(ctx, args)


@click.group(
    "sql",
    cls=_WithShell,
    commands=[sql_shell.command, sql_exec.command, sql_files.import_, sql_files.export],
    epilog="""\b
Examples:
  paxos run --node-id 1 --cluster 1=127.0.0.1:7101 --path app --set databases=shop
  paxos sql import shop db.sqlite3 -c node.toml
  paxos sql exec --file db.sqlite3=shop -c node.toml -- python app.py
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
    `paxos help sqlite`.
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
    """Print the databases of a node, with their sizes and quotas.

    A database that does not run on this node has "?" for both. `paxos status --all` shows the leaders and voters.
    """
    databases = at.run(_databases)
    if as_json:
        click.echo(json.dumps({"databases": databases}))
        return
    rows = [
        (each["name"], _mib(each["bytes"]), "none" if each["quota"] == 0 else _mib(each["quota"])) for each in databases
    ]
    click.echo("\n".join(columns([("database", "size", "quota"), *rows])))


async def _databases(client: Operator) -> list[dict[str, Any]]:
    databases = []
    for group in sorted(await client.groups(), key=lambda each: each.name):
        if group.kind == SQL:
            row: dict[str, Any] = {"name": group.name, "bytes": None, "quota": None}
            # A failed group may not have read its state, and its zeros would mislead.
            if group.instance is not None and not group.failed:
                with contextlib.suppress(Refused, NotAvailable):  # the group was just removed, or access is denied
                    status = await client.group(group.name).status()
                    row |= {"bytes": status.stored_bytes, "quota": status.quota}
            databases.append(row)
    return databases


def _mib(size: int | None) -> str:
    return "?" if size is None else f"{size / (1 << 20):,.1f} MiB"
