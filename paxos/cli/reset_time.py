"""``paxos reset-time``: sets the agreed time of a group back to the wall clocks."""

from __future__ import annotations

import asyncio

import click

from paxos.cli.resp_client import request
from paxos.cli.target import Target, at_option
from paxos.errors import group_title
from paxos.rpc.replies import OPERATOR_TIMEOUT


@click.command(
    "reset-time",
    epilog="""\b
Examples:
  paxos reset-time --at 10.0.0.1:6379
  paxos reset-time --group shop --at unix:/run/app/paxos.sock
""",
)
@click.option("--group", metavar="NAME", default="", help="The group that has the alarm.  [default: the first group]")
@at_option
def command(group: str, at: Target) -> None:
    """Set the agreed time of a group back, after the alarm time-ahead.

    Correct the clocks of all nodes first. Then run this command for each group that has the alarm, at one node of this group.
    The agreed time goes back to the wall clocks of a majority. Leases, timers and keys stay as they are. See
    docs/how-to/time.md.
    """
    late = ". You may repeat the command"
    asyncio.run(request(at, "PAXOS.RESETTIME", "GROUP", group, timeout=OPERATOR_TIMEOUT + 10, late=late))
    click.echo(f"{group_title(group)}: the agreed time is set to the wall clocks of a majority")
