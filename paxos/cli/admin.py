"""``paxos admin``: the rare tasks of an operator at a running node."""

from __future__ import annotations

import asyncio
import json
from typing import Any, Final

import click

from paxos.cli.member import GRACE
from paxos.cli.params import Commands, json_option
from paxos.cli.resp_client import as_dict, request
from paxos.cli.target import Target, at_option
from paxos.errors import group_title, kind_title
from paxos.rpc.replies import OPERATOR_TIMEOUT

#: Without ``--json``, the command names at most this number of groups.
SHOWN: Final = 20
RISK: Final = "nodes of the group that are only cut off may still answer reads, and acknowledge writes that are lost"


@click.group("admin", cls=Commands)
def command() -> None:
    """Make checkpoints, upgrade, repair and drop groups, at a running node."""


@command.command(
    "checkpoint",
    epilog="""\b
Examples:
  paxos admin checkpoint --at 10.0.0.1:6379
  paxos admin checkpoint --at unix:/run/app/paxos.sock --group shop --timeout 600 --json
""",
)
@click.option(
    "--group", metavar="NAME", help="Only this group. '' is the first group.  [default: all groups on the node]"
)
@click.option("--timeout", type=click.FloatRange(min=0.1), default=3600.0, show_default=True,
              help="Seconds after which the command gives up.")  # fmt: skip
@at_option
@json_option
def checkpoint(at: Target, group: str | None, timeout: float, as_json: bool) -> None:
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


@command.command(
    "upgrade",
    epilog="""\b
Examples:
  paxos admin upgrade --at unix:/run/app/paxos.sock
  paxos admin upgrade --group shop --at unix:/run/app/paxos.sock
""",
)
@click.option("--group", metavar="NAME", help="Only the kind of this group, and so ALL groups of this kind. '' is the "
              "first group.  [default: all kinds]")  # fmt: skip
@at_option
def upgrade(group: str | None, at: Target) -> None:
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


@command.command(
    "skip",
    epilog="""\b
Examples:
  paxos admin skip 1003 5 1a2b3c4d --at 10.0.0.1:6379
  paxos admin skip 17 0 9f8e7d6c --group shop --at unix:/run/app/paxos.sock
""",
)
@click.argument("instance", metavar="INSTANCE", type=click.IntRange(0))
@click.argument("index", metavar="INDEX", type=click.IntRange(0))
@click.argument("checksum", metavar="CHECKSUM")
@click.option("--group", metavar="NAME", help="The group of the value. '' is the first group.  [default: the first "
              "group if the value is there, otherwise the only group that has failed]")  # fmt: skip
@at_option
def skip(instance: int, index: int, checksum: str, group: str | None, at: Target) -> None:
    """Skip a value that no node can apply.

    The alarm apply-failed names INSTANCE, INDEX, CHECKSUM and the group. Ask a node that has raised this alarm. After a
    restart, the failed nodes build their state again, without the value. See docs/how-to/repair.md.
    """
    late = ". The value may still be skipped: repeat the command"
    words = str(instance), str(index), checksum, *(() if group is None else ("GROUP", group))
    timeout = OPERATOR_TIMEOUT + 10  # the node gives up first
    _, reply = asyncio.run(request(at, "PAXOS.SKIP", *words, timeout=timeout, late=late))
    click.echo(
        f"{group_title(as_dict(reply)['group'])}: the value at index {index} of instance {instance} is skipped\n"
        "Now restart each node that has raised the alarm value-skipped. `paxos run` does this by itself. "
        "These nodes then build their state again, without the value"
    )


@command.command(
    "drop",
    epilog="""\b
Examples:
  paxos admin drop shop --at unix:/run/app/paxos.sock
  paxos admin drop shop --force --at unix:/run/app/paxos.sock    # the nodes of the group are gone for good
""",
)
@click.argument("group", metavar="GROUP")
@click.option("--force", is_flag=True,
              help=f"Do without the nodes of the group, because they are gone for good. The risk: {RISK}.")  # fmt: skip
@at_option
@click.option("--timeout", type=click.FloatRange(0.001, 86400), default=30.0, show_default=True,
              help="Seconds after which the command gives up. The drop may still happen.")  # fmt: skip
def drop(group: str, force: bool, at: Target, timeout: float) -> None:
    """Drop a group, and DELETE ITS DATA on all nodes.

    Ask any node. The drop needs a majority of the cluster, and a majority of the nodes of the group. After a drop has begun,
    the cluster finishes it by itself, even if this command fails. See docs/how-to/groups.md.
    """
    words = group, *(["FORCE"] if force else []), "TIMEOUT", f"{timeout:g}"
    late = ". The drop may still happen: check with paxos status"
    asyncio.run(request(at, "PAXOS.DROP", *words, timeout=timeout + GRACE, late=late))
    click.echo(f"{group_title(group)} is dropped" + (f" by force. The risk: {RISK}" if force else ""))


@command.command(
    "reset-time",
    epilog="""\b
Examples:
  paxos admin reset-time --at 10.0.0.1:6379
  paxos admin reset-time --group shop --at unix:/run/app/paxos.sock
""",
)
@click.option("--group", metavar="NAME", default="", help="The group that has the alarm.  [default: the first group]")
@at_option
def reset_time(group: str, at: Target) -> None:
    """Set the agreed time of a group back, after the alarm time-ahead.

    Correct the clocks of all nodes first. Then run this command for each group that has the alarm, at one node of this group.
    The agreed time goes back to the wall clocks of a majority. Leases, timers and keys stay as they are. See
    docs/how-to/time.md.
    """
    late = ". You may repeat the command"
    asyncio.run(request(at, "PAXOS.RESETTIME", "GROUP", group, timeout=OPERATOR_TIMEOUT + 10, late=late))
    click.echo(f"{group_title(group)}: the agreed time is set to the wall clocks of a majority")
