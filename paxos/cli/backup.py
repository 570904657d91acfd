"""``paxos backup``: fetches a backup from a running node, and makes a new cluster from backups."""

import json
import sys
import time
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import click

from paxos import BackupInfo, PaxosError
from paxos.cli.backup_list import list_
from paxos.cli.backup_restore_group import bring_back, group_options
from paxos.cli.config_option import setting
from paxos.cli.files import advise_on_zones, exit_on_sigterm, refusing, showing_progress
from paxos.cli.inspect_sources import cluster_id_option, running_cluster
from paxos.cli.params import Commands, json_option, parse_cluster, parsed
from paxos.cli.target import Target, at_option
from paxos.errors import group_title, shell_command
from paxos.offline import restore, save_backup
from paxos.offline.backups.archive_catalog import is_archive
from paxos.offline.moments import Moment, time_text

#: Without ``--json``, the commands name at most this number of missing groups.
GROUPS_SHOWN: Final = 20


@click.group("backup", cls=Commands, commands=[list_])
def command() -> None:
    """Go back to an earlier state, or save a cluster to a file.

    The setting `archive` keeps a backup current. `paxos inspect verify` checks it. See `paxos help backup`.
    """


def print_backup(name: str, info: BackupInfo, as_json: bool, err: bool = False) -> None:
    """Prints a summary of a verified backup. ``err``: print to stderr."""
    if as_json:
        click.echo(json.dumps(asdict(info)), err=err)
        if err:  # the JSON names the missing groups, and more lines on stderr would make it unreadable
            return
    else:
        groups = f", {len(info.instances)} groups" if len(info.instances) > 1 else ""
        click.echo(
            f"{name}: a verified{', PARTIAL' if info.missing else ''} backup of {info.bytes:,} bytes{groups}\n"
            f"begun {datetime.fromtimestamp(info.time, UTC):%Y-%m-%d %H:%M:%S} UTC at node {info.node_id} of the cluster "
            f"{info.cluster_id}",
            err=err,
        )
    for group, why in list(info.missing.items())[:GROUPS_SHOWN]:
        click.echo(f"MISSING {group!r}: {why}", err=True)
    if len(info.missing) > GROUPS_SHOWN:
        click.echo(f"… and {len(info.missing) - GROUPS_SHOWN} more: --json lists all", err=True)


@command.command(
    "create",
    epilog="""\b
Examples:
  paxos backup create -c node.toml /backup/monday.paxos
  paxos backup create --at unix:/run/app/paxos.sock - | gpg --encrypt --recipient ops > monday.paxos.gpg
""",
)
@click.argument("file", type=click.Path(dir_okay=False, allow_dash=True))
@at_option
@click.option("--partial", is_flag=True,
              help="Leave out the groups that this node cannot save, such as those that only other nodes hold.")  # fmt: skip
@click.option("--rate", metavar="MB", type=click.FloatRange(min=0.1),
              help="Fetch at most this many megabytes per second, to spare network and disks.  [default: no limit]")  # fmt: skip
@click.option("--timeout", type=click.FloatRange(min=0.1), default=3600.0, show_default=True,
              help="Seconds without progress after which the command gives up.")  # fmt: skip
@json_option
def create(file: str, at: Target, partial: bool, rate: float | None, timeout: float, as_json: bool) -> None:
    """Write a backup of a running cluster to a new FILE. With -, it goes to stdout.

    The backup has every write that was acknowledged before the command began. FILE appears only after it is complete,
    verified and on disk. An existing file is never overwritten. See `paxos help backup`.
    """
    if file == "-" and sys.stdout.isatty():
        raise click.UsageError("stdout is a terminal: name a file, or use a pipe")
    to = sys.stdout.buffer if file == "-" else file
    args = ["BEGIN", "PARTIAL"] if partial else ["BEGIN"]

    def checkpoint(done: int, of: int) -> None:
        progress("the node makes a checkpoint", done, of)

    def read(size: int) -> bytes:
        asked, data = time.monotonic(), stream.read(size)
        checkpoint(1, 1)
        if rate is not None:
            time.sleep(max(asked + len(data) / (rate * 1e6) - time.monotonic(), 0))
        return data

    with (
        exit_on_sigterm(),
        showing_progress() as progress,
        at.fetch(*args, stall=timeout, progress=checkpoint) as stream,
    ):
        checkpoint(0, 1)
        try:
            info = save_backup(read, to, progress)
        except OSError as error:
            raise PaxosError(f"stdout: {error.strerror}. The backup is incomplete") from error
    print_backup("stdout" if file == "-" else file, info, as_json, err=file == "-")


@command.command(
    "restore",
    epilog="""\b
Examples:
  paxos backup restore -c node.toml --replace --to /srv/new
  paxos backup restore s3://backups/shop --copy --before 2026-12-27T09:00Z --cluster 1=127.0.0.1:7101 --to trial
  gpg --decrypt monday.paxos.gpg | paxos backup restore - --copy --cluster 1=127.0.0.1:7101 --to trial
  paxos backup restore -c node.toml --group shop --as shop-old --before "90m ago"
""",
)
@click.argument("files", metavar="[ARCHIVE | FILE...]", nargs=-1)
@cluster_id_option
@click.option("--cluster", metavar="1=HOST:PORT,2=…", callback=parsed(parse_cluster),
              help="Ids and addresses of the new nodes. Only the ids are stored.  [default: from the settings]")  # fmt: skip
@group_options
@click.option("--to", metavar="DIR", type=click.Path(path_type=Path),
              help="A new directory. DIR/ID becomes the data directory of the new node ID.")  # fmt: skip
@click.option("--replace", is_flag=True, help="The old cluster is gone. Its clients move to the new one.")
@click.option("--copy", is_flag=True,
              help="The old cluster lives on. No client moves, and side effects wait for `paxos admin resume`.")  # fmt: skip
@click.option(
    "--accept-loss", is_flag=True, help="Go on even if groups are missing or end at a gap, or newer writes may exist."
)
@json_option
def restore_(
    files: tuple[str, ...], cluster: dict[int, str] | None, to: Path | None, replace: bool, copy: bool, accept_loss: bool,
    group: str | None, before: Moment | None, cluster_id: str | None, as_json: bool, **one_group: Any,
) -> None:  # fmt: skip
    """Make a new cluster from an archive or a backup.

    The default is the archive in the settings. With - a backup comes from stdin.

    Run the command once, and move each new data directory to its machine. Old nodes cannot join the new cluster. Existing
    data is never changed. From several partial backups of one cluster, each group gets its newest state.

    With --as, bring one group back under a new name in the running cluster instead. Its state may also come from the
    directory of a stopped node. By default it comes from the running node, or else from its archive.

    \b
    Exit status:
      0  the new cluster was made
      1  a backup is corrupt, groups or values are missing, newer writes may exist, or the disk is full
      2  FILE cannot be opened, or DIR cannot be used
    """
    if one_group["new_name"] is not None and not (cluster or to or replace or copy or accept_loss):
        bring_back(files, group=group, before=before, cluster_id=cluster_id, as_json=as_json, **one_group)
        return
    if any(value is not None for value in one_group.values()) or (group and not isinstance(before, int)):
        raise click.UsageError("for one group, give --as NAME, and none of the options for a new cluster")
    if to is None:
        raise click.UsageError("give --to DIR for a new cluster, or --group and --as for one group")
    if replace == copy:
        raise click.UsageError("give exactly one of --replace (the old cluster is gone) and --copy (it lives on)")
    if "-" in files and (sys.stdin.isatty() or files.count("-") > 1):
        raise click.UsageError("- stands for one backup in a pipe: use a pipe, or name a file")
    if not cluster:
        cluster = dict(setting("cluster", "--cluster"))
        if copy:  # the original still uses these addresses
            cluster = dict.fromkeys(cluster, "HOST:PORT")
    backups = [sys.stdin.buffer if file == "-" else file for file in files] or [setting("archive", "ARCHIVE or FILE")]
    running = replace and running_cluster()
    if running and is_archive(backups[0]) and before is None and not accept_loss:
        raise PaxosError(
            f"the cluster {running} still runs, and a new one would lack its later writes. Stop all its nodes first, or accept "
            "the loss (--accept-loss)"
        )
    with exit_on_sigterm(), refusing(), showing_progress() as progress:
        made = restore(
            *backups, to=to, nodes=cluster, copy=copy, before=before, group=group or "", cluster_id=cluster_id,
            accept_loss=accept_loss, progress=progress,
        )  # fmt: skip
    if as_json:
        click.echo(json.dumps(asdict(made)))
        return
    click.echo(f"A new cluster was made, id {made.cluster_id}:")
    for node, path in made.directories.items():
        click.echo(f"  node {node} at {cluster[node]}: {path}")
    if made.time:
        click.echo(f"Its last write is from {time_text(made.time)}.")
    for name, end in made.cut_short.items():
        click.echo(f"LOST: the writes of {group_title(name)} after {time_text(end)}", err=True)
    if copy:
        click.echo("It is a copy. Its timers, outbox and queues wait for: paxos admin resume --all")
        click.echo("Give it its own settings, copy.toml, which share no address, socket or path with the original.")
    elif running:
        click.echo(
            f"The cluster {running} STILL RUNS. Stop its nodes first. The new one lacks its later writes.", err=True
        )
    if made.lost_groups:
        click.echo(f"LOST groups: {', '.join(map(repr, made.lost_groups))}", err=True)
    addresses = ",".join(f"{node}={address}" for node, address in cluster.items())
    run = shell_command(
        "paxos run", "copy.toml" if copy else "node.toml", node_id="ID", cluster=addresses, path="DIRECTORY"
    )
    click.echo(
        "Move each directory to its machine. Never copy one twice. Then start your program on it, or:\n"
        f"  {run}\n"
        "On several machines, the nodes need the setting secret or tls. No backup has their files: `paxos certs` makes new ones."
    )
    advise_on_zones(made.placed)
