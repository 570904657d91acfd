"""``paxos certs``: makes an authority and the certificates of nodes, or a shared secret."""

from __future__ import annotations

import re
from pathlib import Path

import click

from paxos.cli.params import parse_nodes, parsed
from paxos.config import member_id
from paxos.offline.authority import AUTHORITY_KEY, Authority, host_name, make_secret


@click.command(
    "certs",
    epilog="""\b
Examples:
  paxos certs --secret paxos.secret      # then on each node: secret = "paxos.secret"
  paxos certs certs --nodes 1,2,3        # then on node 1:    tls = "certs/node-1"
  paxos certs certs --nodes 4 --host db4.example.com     # one more node, or a renewal
""",
)
@click.argument("folder", type=click.Path(file_okay=False, path_type=Path), required=False)
@click.option(
    "--nodes", metavar="ID,…", callback=parsed(parse_nodes), help="Ids of the nodes that get a new certificate."
)
@click.option("--host", "hosts", metavar="NAME", multiple=True,
              help="A name or IP address at which clients reach these nodes. You may repeat this. Other nodes do not "
              "need it.  [default: as before, at first localhost]")  # fmt: skip
@click.option("--name", metavar="NAME", help="Name of the cluster, for a new authority.  [default: cluster]")
@click.option("--days", type=click.IntRange(1, 3650), default=730, show_default=True,
              help="Number of days for which the certificates of the nodes are valid.")  # fmt: skip
@click.option("--secret", type=click.Path(dir_okay=False, path_type=Path),
              help="Write a shared secret to this new file, and make no certificates.")  # fmt: skip
def command(
    folder: Path | None, nodes: tuple[int, ...] | None, hosts: tuple[str, ...], name: str | None, days: int,
    secret: Path | None,
) -> None:  # fmt: skip
    """Make certificates or a shared secret, for TLS between the nodes.

    The first call makes an authority in FOLDER. Later calls use this authority, to add nodes or to renew their certificates.
    """
    if secret is not None and not (folder or nodes or hosts or name):
        make_secret(secret)
        click.echo(f"{secret}: a new secret. Copy it to all nodes, and name it with secret=")
        return
    if secret is not None or folder is None or not nodes:
        raise click.UsageError("give either FOLDER and --nodes, or only --secret FILE")
    if name is not None and not re.fullmatch(r"[a-z0-9][a-z0-9.-]{0,62}", name):
        raise click.BadParameter(f"{name!r}: use up to 63 small letters, digits, dots and hyphens", param_hint="--name")
    ids, names = [member_id(node) for node in nodes], [host_name(host) for host in hosts]
    authority = Authority(folder, name)
    if authority.new:
        click.echo(f"{folder / AUTHORITY_KEY}: the key of a new authority. Keep it safe; no node needs it")
    for node in ids:
        made = authority.issue(node, days, names)
        click.echo(
            f"{made}: valid for {days} day{'s' if days > 1 else ''}. Copy it to node {node}, and name it with tls="
        )
