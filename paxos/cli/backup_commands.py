"""The options of the commands ``paxos backup`` and ``paxos restore``."""

from __future__ import annotations

import sys
from pathlib import Path

import click

from .params import json_option, parse_cluster, parsed
from .target import Target, at_option

__all__ = ["backup", "restore"]


@click.command(
    epilog="""\b
Examples:
  paxos backup --at 10.0.0.2:6379 /backup/monday.paxos
  paxos backup --at unix:/run/app/paxos.sock - | gpg --encrypt --recipient ops > monday.paxos.gpg
"""
)
@click.argument("file", type=click.Path(dir_okay=False, allow_dash=True))
@at_option
@click.option("--partial", is_flag=True,
              help="Leave out the groups that this node cannot save, such as those that only other nodes hold.")  # fmt: skip
@click.option("--rate", metavar="MB", type=click.FloatRange(min=0.1),
              help="Fetch at most this many megabytes per second, to spare network and disks.  [default: no limit]")  # fmt: skip
@click.option("--timeout", type=click.FloatRange(min=0.1), default=3600.0, show_default=True,
              help="Seconds without data after which the command gives up. A checkpoint must fit into them.")  # fmt: skip
@json_option
def backup(file: str, at: Target, partial: bool, rate: float | None, timeout: float, as_json: bool) -> None:
    """Write a backup of a running cluster to a new FILE, or with - to stdout.

    The backup has every write that was acknowledged before the command began. FILE appears only after it is complete,
    verified and on disk. An existing file is never overwritten. See docs/how-to/backup.md.
    """
    from . import backup as module

    if file == "-" and sys.stdout.isatty():
        raise click.UsageError("stdout is a terminal: name a file, or use a pipe")
    module.back_up(at, file, partial, rate, timeout, as_json)


@click.command(
    epilog="""\b
Examples:
  paxos restore monday.paxos --cluster 1=10.0.1.1:7101,2=10.0.1.2:7101,3=10.0.1.3:7101 --to /srv/new
  gpg --decrypt monday.paxos.gpg | paxos restore - --cluster 1=127.0.0.1:7101 --to trial
"""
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
def restore(files: tuple[str, ...], cluster: dict[int, str], to: Path, accept_loss: bool, as_json: bool) -> None:
    """Make a new cluster from a backup. With - the backup comes from stdin.

    Run the command once, and move each new data directory to its machine. Old nodes cannot join the new cluster. Existing
    data is never changed. From several partial backups of one cluster, each group gets its newest state.

    \b
    Exit status:
      0  the new cluster was made
      1  a backup is damaged, groups are missing, or the disk is full
      2  FILE cannot be opened, or DIR cannot be used
    """
    from . import backup as module

    if "-" in files and (sys.stdin.isatty() or files.count("-") > 1):
        raise click.UsageError("- stands for one backup in a pipe: use a pipe, or name a file")
    module.bring_back(files, cluster, to, accept_loss, as_json)
