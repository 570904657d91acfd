"""``paxos restore``: makes a new cluster from backups."""

from __future__ import annotations

import json
import sys
from dataclasses import asdict
from pathlib import Path

import click

from paxos.cli.files import exit_on_sigterm, refusing, showing_progress
from paxos.cli.params import json_option, parse_cluster, parsed
from paxos.offline import restore


@click.command(
    "restore",
    epilog="""\b
Examples:
  paxos restore monday.paxos --cluster 1=10.0.1.1:7101,2=10.0.1.2:7101,3=10.0.1.3:7101 --to /srv/new
  gpg --decrypt monday.paxos.gpg | paxos restore - --cluster 1=127.0.0.1:7101 --to trial
""",
)
@click.argument("files", metavar="FILE...", nargs=-1, required=True,
                type=click.Path(exists=True, dir_okay=False, allow_dash=True))  # fmt: skip
@click.option("--cluster", metavar="1=HOST:PORT,2=…", callback=parsed(parse_cluster), required=True,
              help="Ids and addresses of the new nodes. Only the ids are stored.")  # fmt: skip
@click.option("--to", metavar="DIR", type=click.Path(path_type=Path), required=True,
              help="A new directory. DIR/ID becomes the data directory of the new node ID.")  # fmt: skip
@click.option(
    "--accept-loss", is_flag=True, help="Make the new cluster even if some groups are in none of the backups."
)
@json_option
def command(files: tuple[str, ...], cluster: dict[int, str], to: Path, accept_loss: bool, as_json: bool) -> None:
    """Make a new cluster from a backup. With - the backup comes from stdin.

    Run the command once, and move each new data directory to its machine. Old nodes cannot join the new cluster. Existing
    data is never changed. From several partial backups of one cluster, each group gets its newest state.

    \b
    Exit status:
      0  the new cluster was made
      1  a backup is damaged, groups are missing, or the disk is full
      2  FILE cannot be opened, or DIR cannot be used
    """
    if "-" in files and (sys.stdin.isatty() or files.count("-") > 1):
        raise click.UsageError("- stands for one backup in a pipe: use a pipe, or name a file")
    backups = [sys.stdin.buffer if file == "-" else file for file in files]
    with exit_on_sigterm(), refusing(), showing_progress() as progress:
        made = restore(*backups, to=to, nodes=list(cluster), accept_loss=accept_loss, progress=progress)
    if as_json:
        click.echo(json.dumps(asdict(made)))
        return
    click.echo(f"A new cluster was made, signature {made.signature}:")
    for node, path in made.directories.items():
        click.echo(f"  node {node} at {cluster[node]}: {path}")
    if made.lost_groups:
        click.echo(f"LOST groups: {', '.join(map(repr, made.lost_groups))}", err=True)
    addresses = ",".join(f"{node}={address}" for node, address in cluster.items())
    click.echo(
        "Move each directory to its machine. Never copy one twice. Then start your program on it, or:\n"
        f"  paxos serve --id ID --cluster {addresses} --data DIRECTORY --resp HOST:PORT\n"
        "For SQLite databases, run `paxos sql node` instead, with --serve in place of --resp.\n"
        "Add --secret FILE or --tls DIR. A backup has no secret and no certificates: `paxos certs` makes new ones."
    )
