"""``paxos backup list``, and the parts of ``paxos inspect verify`` for archives and trial restores."""

from __future__ import annotations

import json
import sys
import tempfile
from collections.abc import Sequence
from contextlib import redirect_stdout
from dataclasses import asdict
from functools import partial
from pathlib import Path

import click

from paxos import ConfigError, PaxosError
from paxos.cli.config_option import app_of, config_options, revision_of, setting
from paxos.cli.files import exit_on_sigterm, refusing, showing_progress
from paxos.cli.params import json_option
from paxos.errors import group_title
from paxos.offline import ArchiveInfo, StoppedNode, StoredGroup, list_archive, restore
from paxos.offline.archive_catalog import choose_cluster
from paxos.offline.moments import time_text
from paxos.offline.rehearsal import Rehearsal, replayed


@click.command("list", epilog="\b\nExamples:\n  paxos backup list -c node.toml\n  paxos backup list s3://backups/shop")
@click.argument("archive", required=False)
@config_options
@json_option
def list_(archive: str | None, as_json: bool) -> None:
    """Show the clusters and groups in an ARCHIVE, and the moments that can be restored.

    The times are those of the first and the last write. The command needs no running node, and changes nothing.
    """
    with refusing(), showing_progress() as progress:
        found = list_archive(archive or setting("archive", "ARCHIVE"), progress=progress)
    print_archive(found, as_json)


def print_archive(clusters: Sequence[ArchiveInfo], as_json: bool) -> None:
    if as_json:
        click.echo(json.dumps({"clusters": [asdict(each) for each in clusters]}))
        return
    for cluster in clusters:
        click.echo(f"cluster {cluster.cluster_id}, made {time_text(cluster.made)}" + " as a COPY" * cluster.copy)
        for group in cluster.groups:
            periods = [*map(str, group.periods)] + ["newer writes, which wait for a checkpoint"] * (not group.current)
            click.echo(f"  {group_title(group.name)}: " + "\n    after a GAP: ".join(periods))
        for text in cluster.damage:
            click.echo(f"  DAMAGED: {text}")


def verify_archive(archive: str, cluster_id: str | None, trial: bool, as_json: bool) -> None:
    """Raises PaxosError if an object is damaged, or a newest state cannot be restored."""
    with refusing(), showing_progress() as progress:
        if trial:  # it needs one cluster, so ask for that before hours of reading
            cluster_id = choose_cluster(archive, cluster_id)
        found = list_archive(archive, cluster_id=cluster_id, verify=True, progress=progress)
    print_archive(found, as_json)
    if any(each.damage for each in found):
        raise PaxosError("the archive is damaged. Make a single backup now: paxos backup create")
    if not all(group.current for each in found for group in each.groups):
        raise PaxosError("the archive cannot restore the newest state of each group. `paxos status` says why")
    click.echo("good: all objects verify", err=True)
    if trial:
        try_restore(archive, cluster_id)


def try_restore(place: str, cluster_id: str | None) -> None:
    """Restores the newest state to a temporary folder, and builds each group with the code in the settings. No node starts."""
    with (
        exit_on_sigterm(),
        redirect_stdout(sys.stderr),  # the user's code may print
        showing_progress() as progress,
        tempfile.TemporaryDirectory(prefix="paxos-trial-") as folder,
    ):
        code = partial(app_of, required=False)
        made = restore(
            place, to=Path(folder, "new"), nodes=[1], copy=True, cluster_id=cluster_id, code=code, progress=progress
        )
        with StoppedNode(made.directories[1]) as node:
            first = StoredGroup(node, "", progress)
            for name in [""] * (code("") is not None or "" in first.schemas.bound or not first.kinds) + [*first.kinds]:
                source = StoredGroup(node, name, progress, first) if name else first
                if (app := code(source.kind)) is None:
                    raise ConfigError(f"the trial needs the code of {group_title(name)}: give -c FILE with its class")
                try:
                    with replayed(source, app, revision_of(None), None, Rehearsal(name)) as copy:
                        copy.require_code()
                except PaxosError as error:
                    raise PaxosError(f"the trial restore of {group_title(name)} has failed: {error}") from error
                click.echo(f"{group_title(name)}: the trial restore has succeeded", err=True)
