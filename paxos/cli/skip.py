"""``paxos skip``: skips a value that no node can apply."""

from __future__ import annotations

import asyncio

import click

from paxos.cli.resp_client import as_dict, request
from paxos.cli.target import Target, at_option
from paxos.errors import group_title
from paxos.rpc.replies import OPERATOR_TIMEOUT


@click.command(
    "skip",
    epilog="""\b
Examples:
  paxos skip 1003 5 1a2b3c4d --at 10.0.0.1:6379
  paxos skip 17 0 9f8e7d6c --group shop --at unix:/run/app/paxos.sock
""",
)
@click.argument("instance", metavar="INSTANCE", type=click.IntRange(0))
@click.argument("index", metavar="INDEX", type=click.IntRange(0))
@click.argument("checksum", metavar="CHECKSUM")
@click.option("--group", metavar="NAME", help="The group of the value. '' is the first group.  [default: the first "
              "group if the value is there, otherwise the only group that has failed]")  # fmt: skip
@at_option
def command(instance: int, index: int, checksum: str, group: str | None, at: Target) -> None:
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
        "Now restart each node that has raised the alarm value-skipped. `paxos serve` and `paxos sql node` do this by "
        "themselves. These nodes then build their state again, without the value"
    )
