"""``paxos upgrade``: puts the newest rules and the newest format in force."""

from __future__ import annotations

import click

from .resp_client import request

#: Seconds to wait for the answer. The node ends the request earlier.
LIMIT = 40.0


async def run(at: str | tuple[str, int]) -> None:
    """Upgrades the cluster, and prints the version. Raises :class:`paxos.cli.resp_client.RequestFailed`."""
    version = await request(at, "PAXOS.UPGRADE", timeout=LIMIT, late=". You may repeat the command")
    click.echo(f"the cluster uses the newest format and the newest rules that its members know (version {version})")
