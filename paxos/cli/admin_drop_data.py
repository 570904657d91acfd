"""``paxos admin drop-data``: counts the values that no class uses any more, asks, and deletes them (rule 90)."""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

import click

from paxos import ConfigError, UnusedData
from paxos.cli.inspect_sources import node_options
from paxos.cli.output import columns
from paxos.cli.target import Operator, Target
from paxos.errors import DirectoryInUse, group_title, listed, printable
from paxos.offline.drop_data import count_data, order_drops
from paxos.offline.stopped_node import StoppedNode

#: The seconds within which the leader of each group must answer.
TIMEOUT_SECONDS: Final = 30.0


@click.command(
    "drop-data",
    epilog="""\b
Examples:
  paxos admin drop-data -c node.toml
  paxos admin drop-data Order.note shop:coupons --yes --at unix:/run/app/paxos.sock
  paxos admin drop-data Order.price --path data    # a lone node that no longer starts
""",
)
@click.argument("names", metavar="[NAME]...", nargs=-1)
@click.option("--yes", is_flag=True, help="Do not ask. This needs a NAME.")
@node_options
def command(names: tuple[str, ...], yes: bool, at: Target | None, path: Path | None) -> None:
    """DELETE the stored values that no member's schema uses.

    The command shows the counts in all groups, and asks. Without a NAME, it offers all that no member's schema has. Writes go on
    meanwhile. Once the drop is recorded, the cluster finishes it by itself. A stopped lone node may also drop a NAME of its last
    schema, and does so at its next start. See `paxos help change-your-code`.

    A backup from before the drop keeps the values. So a cluster never takes a dropped name again. A lone node does.
    """
    if yes and not names:
        raise click.UsageError("--yes needs the names to drop. The command without --yes lists them")
    if at is not None and path is None:
        _at_running_node(at, names, yes)
    elif at is None and path is not None:
        try:
            with StoppedNode(path) as node:
                _at_stopped_node(node, names, yes)
        except DirectoryInUse as error:
            raise ConfigError(f"a node is running on {path}: stop it, or ask it with --at ADDRESS") from error
    else:
        raise click.UsageError("give exactly one of --at, --path")


def _confirmed(found: list[UnusedData], names: Sequence[str], yes: bool) -> list[bytes]:
    """Shows the counts, and returns the tickets of the names that the operator wants to drop."""
    offered = [each.name for each in found]
    if unknown := [name for name in names if name not in offered]:
        raise ConfigError(
            f"nothing was dropped: the schema of a member still has {listed(unknown)}, or no such name is stored. The names "
            f"that you can drop: {listed(offered or ['none'])}"
        )
    if not (chosen := [each for each in found if each.name in names or not names]):
        click.echo("the schemas of the members have all stored names, so there is nothing to drop")
        return []
    rows = [(printable(each.name), f"{each.values:,}", f"{each.groups:,}") for each in chosen]
    click.echo("\n".join(columns([("name", "values", "groups"), *rows])))
    if not yes:
        click.confirm("Delete these values? No earlier release will find them again", abort=True, err=True)
    return [each.ticket for each in chosen]


def _at_running_node(at: Target, names: Sequence[str], yes: bool) -> None:
    async def show_progress(client: Operator) -> None:
        shown = None
        while left := await client.ask("TABLESLEFT", TIMEOUT_SECONDS):
            if left != shown:
                click.echo(f"tables left: {sum(left.values()):,}, in {listed([*map(group_title, left)])}")
            shown = left

    at.run(show_progress)  # an earlier command may have been interrupted
    if tickets := _confirmed(at.run(lambda client: client.admin.unused_data(timeout=TIMEOUT_SECONDS)), names, yes):
        at.run(lambda client: client.ask("DROPDATA", TIMEOUT_SECONDS, tickets=tickets), late=". Repeat the command")
        click.echo("the drop is recorded. The cluster finishes it even if this command ends now")
        at.run(show_progress)
        click.echo("the values are deleted, and the names are free. The next release needs no @paxos.retired for them")
        click.echo(
            "older backups keep the values. After a restore, start their release, repeat the drop, and then deploy"
        )


def _at_stopped_node(node: StoppedNode, names: Sequence[str], yes: bool) -> None:
    if tickets := _confirmed(count_data(node, also_used=bool(names)), names, yes):
        order_drops(node, tickets)
        click.echo("the node deletes these values at its next start, with whichever code it has then")
