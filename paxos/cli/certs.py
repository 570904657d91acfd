"""``paxos certs``: makes an authority and the certificates of nodes or clients, or a shared secret."""

import re
from pathlib import Path

import click

from paxos.cli.params import parse_nodes, parsed
from paxos.config import AUTHORITIES, member_id
from paxos.offline.authority import AUTHORITY_KEY, Authority, host_name, make_secret


@click.command(
    "certs",
    epilog="""\b
Examples:
  paxos certs --secret paxos.secret      # then on each node: secret = "paxos.secret"
  paxos certs certs --nodes 1,2,3        # then on node 1:    tls = "certs/node-1"
  paxos certs certs --nodes 4 --host db4.example.com     # one more node, or a renewal
  paxos certs certs --clients app        # then on each node: access.client_ca = "certs/clients/ca.crt"
""",
)
@click.argument("folder", type=click.Path(file_okay=False, path_type=Path), required=False)
@click.option(
    "--nodes", metavar="ID,…", callback=parsed(parse_nodes), help="Ids of the nodes that get a new certificate."
)
@click.option("--clients", metavar="NAME,…", help="Names of the clients that get a new certificate.")
@click.option("--host", "hosts", metavar="NAME", multiple=True,
              help="A name or IP address at which clients reach these nodes. You may repeat this. Other nodes do not "
              "need it.  [default: as before, at first localhost]")  # fmt: skip
@click.option("--name", metavar="NAME", help="Name of the cluster, for a new authority.  [default: cluster]")
@click.option("--days", type=click.IntRange(1, 3650), default=730, show_default=True,
              help="Number of days for which the certificates are valid.")  # fmt: skip
@click.option("--secret", type=click.Path(dir_okay=False, path_type=Path),
              help="Write a shared secret to this new file, and make no certificates.")  # fmt: skip
def command(
    folder: Path | None, nodes: tuple[int, ...] | None, hosts: tuple[str, ...], name: str | None, days: int,
    secret: Path | None, clients: str | None,
) -> None:  # fmt: skip
    """Make certificates or a shared secret, for TLS.

    The first call makes an authority in FOLDER. Later calls use this authority, to add nodes or to renew their certificates.
    Clients get their own authority, in FOLDER/clients, so that no client can act as a node.
    """
    if secret is not None and not (folder or nodes or clients or hosts or name):
        make_secret(secret)
        click.echo(f"{secret}: a new secret. Copy it to all nodes, and name it with secret=")
        return
    if secret is not None or folder is None or not (nodes or (clients and not hosts)):
        raise click.UsageError("give FOLDER with --nodes or --clients, or only --secret FILE. --host needs --nodes")
    holders = clients.split(",") if clients else []
    for text in (name, *holders):
        if text is not None and not re.fullmatch(r"[a-z0-9][a-z0-9.-]{0,62}", text):
            raise click.UsageError(f"the name {text!r}: use up to 63 small letters, digits, dots and hyphens")
    ids, names = [member_id(node) for node in nodes or ()], [host_name(host) for host in hosts]
    authority, valid = _authority(folder, name), f"valid for {days} day{'s' if days > 1 else ''}"
    for node in ids:
        click.echo(f"{authority.issue(node, days, names)}: {valid}. Copy it to node {node}, and name it with tls=")
    if holders:
        of_clients = _authority(folder / "clients", authority.cluster)
        click.echo(f"{folder / 'clients' / AUTHORITIES}: copy it to all nodes, and name it with client_ca")
        for holder in holders:
            made = of_clients.issue_for_client(holder, days, authority)
            click.echo(f"{made}: {valid}. Copy it to the client, and name its files with tls_ca, tls_cert and tls_key")
        if authority.new and not ids:
            click.echo(
                "No node has a certificate from this folder yet. If theirs come from elsewhere, tls_ca is that authority"
            )


def _authority(folder: Path, cluster: str | None) -> Authority:
    authority = Authority(folder, cluster)
    if authority.new:
        click.echo(f"{folder / AUTHORITY_KEY}: the key of a new authority. Keep it safe; no node needs it")
    return authority
