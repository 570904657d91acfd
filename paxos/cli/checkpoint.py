"""``paxos checkpoint``: makes a checkpoint on a running node of the key-value service."""

from __future__ import annotations

import json

import click

from .resp_client import request
from .target import Target


async def run(address: Target, timeout: float, as_json: bool) -> None:
    """Makes the checkpoint and prints the result. Raises :class:`paxos.cli.resp_client.RequestFailed`."""
    late = ". The node may still be making the checkpoint: see paxos_checkpoint in INFO paxos"
    fields, instance = await request(address, "PAXOS.CHECKPOINT", timeout=timeout, late=late)
    node, before = int(fields["paxos_node_id"]), int(fields["paxos_checkpoint"])
    if as_json:
        click.echo(json.dumps({"node": node, "checkpoint": instance, "before": before}))
    elif before == instance:
        click.echo(f"node {node}: the newest checkpoint already holds all {instance} instances")
    else:
        click.echo(f"node {node}: a checkpoint of {instance} instances is on disk, and was read again")
