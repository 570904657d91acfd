"""``paxos checkpoint``: makes checkpoints on a running node."""

from __future__ import annotations

import asyncio
import json
from typing import Any, Final

import click

from paxos.cli.params import json_option
from paxos.cli.resp_client import as_dict, request
from paxos.cli.target import Target, at_option
from paxos.errors import group_title

#: Without ``--json``, the command names at most this number of groups.
SHOWN: Final = 20


@click.command(
    "checkpoint",
    epilog="""\b
Examples:
  paxos checkpoint --at 10.0.0.1:6379
  paxos checkpoint --at unix:/run/app/paxos.sock --group shop --timeout 600 --json
""",
)
@click.option(
    "--group", metavar="NAME", help="Only this group. '' is the first group.  [default: all groups on the node]"
)
@click.option("--timeout", type=click.FloatRange(min=0.1), default=3600.0, show_default=True,
              help="Seconds after which the command gives up.")  # fmt: skip
@at_option
@json_option
def command(at: Target, group: str | None, timeout: float, as_json: bool) -> None:
    """Make a checkpoint of each group on a running node.

    When the command ends, the checkpoints are on disk and were verified. The node then no longer needs the part of the log
    that they cover. If a group fails or its state machine hangs, the other groups still get their checkpoints, and the exit
    status is 1. With --group, the command waits for a state machine that hangs.
    """
    late = ". The node may still be making checkpoints. You may repeat the command"
    words = () if group is None else ("GROUP", group)
    fields, reply = asyncio.run(request(at, "PAXOS.CHECKPOINT", *words, timeout=timeout, late=late))
    node, told = int(fields["paxos_node_id"]), as_dict(reply)
    groups, elsewhere = [as_dict(row) for row in told["groups"]], [name.decode() for name in told["elsewhere"]]
    if as_json:
        click.echo(json.dumps({"node": node, "groups": groups, "elsewhere": elsewhere}))
        return
    for row in groups[:SHOWN]:
        click.echo(f"node {node}: {group_title(row['name'])}: {_outcome(row)}")
    if rest := groups[SHOWN:]:
        new = sum(row["checkpoint"] != row["before"] for row in rest)
        click.echo(f"… and {len(rest)} more groups: {new} have a new checkpoint, and {len(rest) - new} needed none")
    if elsewhere:
        named = ", ".join(map(repr, elsewhere[:SHOWN])) + (", …" if len(elsewhere) > SHOWN else "")
        click.echo(f"no checkpoint of the groups that do not run on node {node} ({len(elsewhere)}): {named}")


def _outcome(row: dict[str, Any]) -> str:
    instances = row["checkpoint"]
    if not instances:
        return "the group has applied nothing yet, so it needs no checkpoint"
    if instances == row["before"]:
        return f"the newest checkpoint already holds all {instances} instances"
    return f"a checkpoint of {instances} instances is on disk, and was read again"
