"""``paxos upgrade``: puts the newest rules and the newest format in force."""

from __future__ import annotations

import click

from .resp_client import request
from .target import Target

#: Seconds to wait for the answer. The node ends the request earlier.
LIMIT = 40.0


async def run(at: Target) -> None:
    """Upgrades the cluster, and prints the version. Raises :class:`paxos.cli.resp_client.RequestFailed`."""
    before, version = await request(at, "PAXOS.UPGRADE", timeout=LIMIT, late=". You may repeat the command")
    click.echo(
        f"version {version} of the rules is in force (before: {before['paxos_version']}), with the newest format"
    )
