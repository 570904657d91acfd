"""``paxos drop``: drops a group, and deletes its data on all nodes."""

from __future__ import annotations

import asyncio
from typing import Final

import click

from paxos.cli.member import GRACE
from paxos.cli.resp_client import request
from paxos.cli.target import Target, at_option
from paxos.errors import group_title

RISK: Final = "nodes of the group that are only cut off may still answer reads, and acknowledge writes that are lost"


@click.command(
    "drop",
    epilog="""\b
Examples:
  paxos drop shop --at unix:/run/app/paxos.sock
  paxos drop shop --force --at unix:/run/app/paxos.sock    # the nodes of the group are gone for good
""",
)
@click.argument("group", metavar="GROUP")
@click.option("--force", is_flag=True,
              help=f"Do without the nodes of the group, because they are gone for good. The risk: {RISK}.")  # fmt: skip
@at_option
@click.option("--timeout", type=click.FloatRange(0.001, 86400), default=30.0, show_default=True,
              help="Seconds after which the command gives up. The drop may still happen.")  # fmt: skip
def command(group: str, force: bool, at: Target, timeout: float) -> None:
    """Drop a group, and DELETE ITS DATA on all nodes.

    Ask any node. The drop needs a majority of the cluster, and a majority of the nodes of the group. After a drop has begun,
    the cluster finishes it by itself, even if this command fails. See docs/how-to/groups.md.
    """
    words = group, *(["FORCE"] if force else []), "TIMEOUT", f"{timeout:g}"
    late = ". The drop may still happen: check with paxos status"
    asyncio.run(request(at, "PAXOS.DROP", *words, timeout=timeout + GRACE, late=late))
    click.echo(f"{group_title(group)} is dropped" + (f" by force. The risk: {RISK}" if force else ""))
