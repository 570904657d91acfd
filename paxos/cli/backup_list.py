"""``paxos backup list``, and the parts of ``paxos inspect verify`` for archives and trial restores.

An *archive* is the continuous backup for point-in-time recovery. Valid checksums do not show that it is up to date. So
``verify_archive`` also asks the configured node for the chosen watermark of each group, and waits for the archive to reach it.
For a group that only other nodes hold, it relies on the archive lag that those nodes report.
"""

import json
import math
import sys
import tempfile
import time
from collections.abc import Container, Iterator, Sequence
from contextlib import redirect_stdout, suppress
from dataclasses import asdict
from datetime import timedelta
from functools import partial
from pathlib import Path

import click

from paxos import ConfigError, PaxosError, UnknownGroup
from paxos.cli.config_option import app_of, config_options, revision_of, setting, settings
from paxos.cli.files import exit_on_sigterm, refusing, showing_progress
from paxos.cli.params import json_option
from paxos.cli.target import STEP_SECONDS, NotRunning, Operator, RequestFailed, Target, own_node
from paxos.errors import group_title, listed
from paxos.offline import id_of, restore
from paxos.offline.backups.archive_catalog import ArchiveInfo, archive_ids, choose_cluster, has_cluster, list_archive
from paxos.offline.moments import time_text
from paxos.offline.rehearsal import Rehearsal, replayed
from paxos.offline.replay import StoredGroup
from paxos.offline.stopped_node import StoppedNode

#: Seconds allowed for a chosen value to reach the archive, and for a node to include that value in its reported archive lag.
ARRIVAL_SECONDS, NOTICE_SECONDS = 10.0, 2.0


@click.command("list", epilog="\b\nExamples:\n  paxos backup list -c node.toml\n  paxos backup list s3://backups/shop")
@click.argument("archive", required=False)
@config_options
@json_option
def list_(archive: str | None, as_json: bool) -> None:
    """Show what an ARCHIVE can restore: clusters, groups and moments.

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
        copy = " as a COPY" if cluster.copy else ""
        click.echo(f"cluster {cluster.cluster_id}, made {time_text(cluster.made)}{copy}")
        for group in cluster.groups:
            periods = [*map(str, group.periods)]
            if not group.current:
                periods.append("newer writes, which cannot be restored yet")
            dropped = ", dropped" if group.dropped else ""
            click.echo(f"  {group_title(group.name)}{dropped}: " + "\n    after a GAP: ".join(periods))
        for text in cluster.corruption:
            click.echo(f"  CORRUPT: {text}")
        if cluster.unreadable:
            click.echo(f"  UNREADABLE: {cluster.unreadable}")


def verify_archive(archive: str, cluster_id: str | None, trial: bool, as_json: bool) -> None:
    """Verifies an archive. Raises PaxosError if an object is corrupt, or if a group's newest state cannot be restored."""
    with refusing(), showing_progress() as progress:
        running, doubt = _compare_with_node(archive, cluster_id)
        if trial:  # a trial needs a single cluster, so check that before hours of reading
            cluster_id = choose_cluster(archive, cluster_id or running)
        found = list_archive(archive, cluster_id=cluster_id, verify=True, progress=progress)
    print_archive(found, as_json)
    if any(each.corruption for each in found):
        raise PaxosError("the archive is corrupt. Make a single backup now: paxos backup create")
    if old := [group_title(group.name) for each in found for group in each.groups if not group.current]:
        raise PaxosError(f"the archive cannot restore the newest state of {listed(old)}. `paxos status` says why")
    if unread := [each.cluster_id for each in found if each.unreadable]:
        raise PaxosError(
            f"this release cannot verify the format of cluster {listed(unread)}. Name another one with --cluster-id"
        )
    click.echo("all objects verify", err=True)
    for each in found:
        conclusion = (
            "the archive has all that the node knew as chosen"
            if each.cluster_id == running and not doubt
            else _age(each)
        )
        click.echo(f"cluster {each.cluster_id}: {conclusion}", err=True)
    if trial:  # run the trial even if the cluster is down: the operator may soon need a real restore
        try_restore([archive], cluster_id)
    if doubt:
        raise PaxosError(doubt)


def _age(cluster: ArchiveInfo) -> str:
    newest = max((period.last_time for group in cluster.groups for period in group.periods), default=0)
    age = timedelta(seconds=max(time.time_ns() - newest, 0) // 10**9)
    return (f"the newest write is {age} old" if newest else "no writes") + ". Only its nodes know of later writes"


def _compare_with_node(archive: str, cluster_id: str | None) -> tuple[str | None, str]:
    """Returns the cluster id of the configured node, and the reason why the archive may lack writes ("" if there is none)."""
    running = None
    try:
        if not (settings().path or settings().options.get("serve")):
            raise NotRunning("give -c FILE with the settings of one")
        running = id_of((node := own_node()).run(Operator.cluster_token))
        if not running or cluster_id not in (None, running):
            return None, ""
        lacking = listed([*map(group_title, _groups_behind_in_archive(archive, node, running))])
    except (RequestFailed, ConfigError, click.UsageError) as error:
        if running or not isinstance(error, NotRunning):
            return running, f"the archive may lack writes, because the node cannot say what is chosen: {error}"
        click.echo(f"the archive is not compared with a node: {str(error).partition('. ')[0]}", err=True)
        return None, ""
    doubt = f"after {ARRIVAL_SECONDS:g} s, the archive is not known to have all writes of {lacking}. `paxos status` says why"
    return running, doubt if lacking else ""


def _groups_behind_in_archive(archive: str, node: Target, cluster_id: str) -> list[str]:
    """Returns the names of the groups whose chosen values do not reach the archive in time."""
    chosen, begun = node.run(_chosen_watermarks), time.monotonic()
    while True:
        is_last = time.monotonic() - begun >= ARRIVAL_SECONDS
        if has_cluster(archive, cluster_id):
            needed = node.run(partial(_with_watermarks_of_other_nodes, begun, archive_ids(archive, cluster_id), chosen))
            (found,) = list_archive(archive, cluster_id=cluster_id)
            ends = {each.id: each.periods[-1].last for each in found.groups if each.periods}
            names_by_id = {0: ""} | {each.id: each.name for each in node.run(Operator.groups)}
            lacking = [name for id_, name in names_by_id.items() if ends.get(id_, 0) < needed.get(id_, 0)]
            if is_last or not lacking:
                return lacking
        elif is_last:
            raise PaxosError(
                f"the archive has nothing of the running cluster {cluster_id}. If that cluster should use it, "
                "`paxos status` says why. To check another cluster, give --cluster-id"
            )
        time.sleep(ARRIVAL_SECONDS / 20)


async def _chosen_watermarks(client: Operator) -> dict[int, float]:
    """Returns the chosen watermarks by group id. The value is infinite if only other nodes know it."""
    await client.ask("CATCHUP")  # a partitioned node may be as stale as the archive
    status = await client.status()
    chosen: dict[int, float] = {0: status.chosen}
    for each in await client.groups():
        chosen[each.id], group = math.inf, client.group(each.name)
        if each.instance is not None and status.node_id in {*each.voters} - {*each.leaving}:
            with suppress(UnknownGroup):  # the group has just been dropped
                await group.wait_ready(STEP_SECONDS)  # this group may lack a majority, although the first group has one
                chosen[each.id] = (await group.status()).chosen
    return chosen


async def _with_watermarks_of_other_nodes(
    begun: float, own_archive_ids: Container[int], chosen: dict[int, float], client: Operator
) -> dict[int, float]:
    """Returns ``chosen``, with the end that the archive must reach in place of each unknown (infinite) watermark.

    A watermark stays infinite until the group's nodes report that all writes before ``begun`` are in this archive.
    """
    if not (elsewhere := [each for each in await client.groups() if chosen.get(each.id) == math.inf]):
        return chosen
    waited = time.monotonic() - begun - NOTICE_SECONDS
    members = (await client.ask("OVERVIEW", every_group=False))["members"]
    lags = {each["node_id"]: each["archive_lag"] for each in members if each["archive_id"] in own_archive_ids}
    ends = dict(await client.ask("ARCHIVED"))  # an old copy of the archive has the same id, but ends earlier
    return chosen | {
        each.id: ends.get(each.id) or 1
        for each in elsewhere
        if max((lags[node] for node in each.voters + each.joining if node in lags), default=math.inf) <= waited
    }


def try_restore(locations: Sequence[str], cluster_id: str | None) -> None:
    """Restores the newest state to a temporary folder, and builds each group. No node starts."""
    with exit_on_sigterm(), tempfile.TemporaryDirectory(prefix="paxos-trial-") as folder:
        with showing_progress() as progress:
            made = restore(
                *locations, to=Path(folder, "new"), nodes=[1], copy=True, cluster_id=cluster_id, progress=progress
            )
        build_states(Path(made.directories[1]), "restore")


def build_states(directory: Path, what: str) -> None:
    """Replays each group of a stopped node, and compares its checksums. Only state machines of bytes come from the settings."""
    with (
        exit_on_sigterm(),
        redirect_stdout(sys.stderr),  # the user's code may print
        showing_progress() as progress,
        StoppedNode(directory) as node,
    ):
        first = StoredGroup(node, "", progress)
        if first.is_typed or not first.kinds or settings("state_machine").state_machine:
            _build_state(first, what)
        for name in first.kinds:
            if name in first.held:
                _build_state(StoredGroup(node, name, progress, first), what)


def _build_state(source: StoredGroup, what: str) -> None:
    title, report = group_title(source.name), Rehearsal(source.name)
    if (app := source.without_code() if source.is_typed else app_of(source.kind, required=False)) is None:
        raise ConfigError(f"the trial needs the code of {title}: give -c FILE with its class")
    try:
        with replayed(source, app, revision_of(None), None, report):
            evidence = " ".join(_evidence(report))
    except PaxosError as error:
        raise PaxosError(f"the trial {what} of {title} has failed: {error}") from error
    click.echo(f"{title}: the trial {what} has succeeded: nothing is wrong. {evidence}", err=True)


def _evidence(report: Rehearsal) -> Iterator[str]:
    """Yields what a trial has compared, and why it could not compare the other instances."""
    counts = f"Checksums confirm {report.compared:,} of {report.replayed:,} replayed instances."
    yield counts if report.replayed else "The log has no values to replay."
    if older := report.replayed - report.compared - report.newest:
        advice = "That is normal after a skipped value, and with check_results=False"
        if report.other_revisions:
            advice = f"Set results_revision={report.other_revisions[-1]}, as the nodes did"
        yield f"{older:,} have no checksum to compare. {advice}."
    if report.newest:
        yield f"The last {report.newest:,} have no checksum. That is normal for new values, and with check_results=False."
