"""``paxos upgrade``: puts the newest rules and the newest format in force."""

from __future__ import annotations

import asyncio

import click

from paxos.cli.resp_client import as_dict, request
from paxos.cli.target import Target, at_option
from paxos.errors import kind_title
from paxos.rpc.replies import OPERATOR_TIMEOUT


@click.command(
    "upgrade",
    epilog="""\b
Examples:
  paxos upgrade --at unix:/run/app/paxos.sock
  paxos upgrade --group shop --at unix:/run/app/paxos.sock
""",
)
@click.option("--group", metavar="NAME", help="Only the kind of this group, and so ALL groups of this kind. '' is the "
              "first group.  [default: all kinds]")  # fmt: skip
@at_option
def command(group: str | None, at: Target) -> None:
    """Put new rules and formats in force, after all nodes have the new code.

    All groups of a kind share one version of the rules, and the whole cluster has one format. Afterwards no node can go back
    to the old code. If some members still have it, the command names them. See docs/how-to/change-your-code.md.
    """
    words = () if group is None else ("GROUP", group)
    timeout = 2 * OPERATOR_TIMEOUT + 10  # the node first catches up, and then upgrades
    _, reply = asyncio.run(request(at, "PAXOS.UPGRADE", *words, timeout=timeout, late=". You may repeat the command"))
    told = as_dict(reply)
    kinds = [as_dict(row) for row in told["kinds"]]
    for row in kinds:
        groups = f" ({row['groups']} group{'' if row['groups'] == 1 else 's'})" if row["kind"] else ""
        change = _change(row["before"], row["version"])
        click.echo(f"{kind_title(row['kind'])}{groups}: version {row['version']} of the rules{change}")
    click.echo(f"the cluster: format {told['format']}{_change(told['format_before'], told['format'])}")
    if any(row["kind"] and row["groups"] and row["before"] != row["version"] for row in kinds):
        click.echo(
            "All groups of a kind follow its version, each with its next instance. A group needs a leader for this"
        )


def _change(before: int, now: int) -> str:
    return ", as before" if before == now else f" (before: {before})"
