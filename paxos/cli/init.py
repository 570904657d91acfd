"""``paxos init``: bootstraps a new cluster."""

import click

import paxos
from paxos.cli.config_option import config_options, setting, settings
from paxos.errors import IF_NO_MEMBER


@click.command(
    "init",
    epilog="""\b
Examples:
  paxos init -c node.toml
  paxos init --set cluster=1=10.0.0.1:7101,2=10.0.0.2:7101,3=10.0.0.3:7101 --set secret=/etc/paxos/secret
""",
)
@config_options
def command() -> None:
    """Bootstrap a new, empty cluster of running nodes.

    Run it once, by hand, with the settings of any node. It needs only cluster, and secret or tls. Never put it into a unit or
    a script that starts nodes: after the disks are lost, it would hide the loss behind an empty cluster.
    """
    cluster, given = setting("cluster", "--set cluster=ID=HOST:PORT,..."), settings("tls", "secret", "join")
    if given.options.get("join"):
        raise paxos.ChangeRefused(
            f"a node with the setting join bootstraps no cluster, but waits to join one. {IF_NO_MEMBER}"
        )
    made = paxos.init(
        cluster, node_id=given.node_id or None, tls=given.options.get("tls"), secret=given.options.get("secret")
    )
    click.echo(f"the new, empty cluster {made} is bootstrapped")
