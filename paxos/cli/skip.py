"""``paxos skip``: skips a value that no node of the key-value service can apply."""

from __future__ import annotations

import click

from .resp_client import request
from .target import Target

#: Seconds to wait for the answer. The node ends the request earlier.
LIMIT = 40.0


async def run(at: Target, instance: int, place: int, checksum: str) -> None:
    """Skips the value, and prints what to do next. Raises :class:`paxos.cli.resp_client.RequestFailed`."""
    late = ". The value may still be skipped: repeat the command"
    await request(at, "PAXOS.SKIP", str(instance), str(place), checksum, timeout=LIMIT, late=late)
    click.echo("the value is skipped. The nodes that have failed at it now build their state again, without a restart")
