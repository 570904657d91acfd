"""``paxos upgrade``: puts the newest rules and the newest format in force."""

from __future__ import annotations

import asyncio

import click

from paxos.remote.operators import LIMIT

from .resp_client import request
from .target import Target, at_option


@click.command(
    "upgrade",
    epilog="""\b
Example:
  paxos upgrade --at unix:/run/app/paxos.sock
""",
)
@at_option
def command(at: Target) -> None:
    """Put new rules and formats in force, after all nodes have the new code.

    Afterwards no node can go back to the old code. If some members still have it, the command names them. See
    docs/how-to/change-your-code.md.
    """
    before, version = asyncio.run(request(at, "PAXOS.UPGRADE", timeout=LIMIT + 10, late=". You may repeat the command"))
    click.echo(
        f"version {version} of the rules is in force (before: {before['paxos_version']}), with the newest format"
    )
