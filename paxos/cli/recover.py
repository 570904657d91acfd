"""``paxos recover``: builds a new cluster after a majority of the nodes was lost for good."""

import json
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path

import click

from paxos.cli.config_option import config_options, settings
from paxos.cli.files import advise_on_zones, refusing, showing_progress
from paxos.cli.params import parse_nodes, parsed
from paxos.errors import PaxosError, RecoveryRefused, group_title, listed
from paxos.offline import Found, NewCluster, Recovery, RecoveryReport, make_cluster
from paxos.offline.backups.archive_catalog import Catalog, has_cluster
from paxos.offline.recovery.new_cluster import check_target
from paxos.offline.stopped_node import silent

#: Without ``--json``, the command prints at most this number of instances from each list.
INSTANCES_SHOWN = 20


def _refuse_newer_archive(recovery: Recovery) -> None:
    """Raises RecoveryRefused if the archive in the settings has instances that the new cluster would lack."""
    archive, id_ = settings("archive").options.get("archive"), recovery.report.cluster_id
    if archive is None:
        return
    try:
        if not has_cluster(archive, id_):
            raise RecoveryRefused("the archive has nothing of this cluster. Perhaps it is not mounted")
        catalog = Catalog(archive, id_, silent)
    except PaxosError as error:
        raise RecoveryRefused(
            f"{error}. This archive may have later writes. To go on without it, add --accept-loss"
        ) from error
    kept = {0: recovery.report.kept} | {group: each.report.kept for group, each in recovery.groups.items()}
    # The other groups of the table are dropped, or the report has them as lost.
    living = [group for group in catalog.ids if group in kept or group > recovery.table.newest]
    if ahead := [group_title(catalog.name_of(each)) for each in living if catalog.end_of(each) > kept.get(each, 0)]:
        raise RecoveryRefused(
            f"the archive has later writes of {listed(ahead)} than these directories. Restore it with `paxos backup restore "
            "--replace`, or accept the loss (--accept-loss)"
        )


def _confirm(report: RecoveryReport, nodes: tuple[int, ...], to: Path, copies: bool) -> None:
    if not sys.stdin.isatty():
        raise click.UsageError("stdin is not a terminal, so you cannot confirm: read the report, then add --yes")
    losses = any(one.may_be_lost_from is not None for one in (report, *report.groups))
    what = "The report above says what may be lost. " if losses or report.lost_groups else ""
    if not copies:
        what += "Are the missing nodes gone for good, and will you never start a node of the old cluster again?\n"
    click.confirm(f"\n{what}Make a new cluster of nodes {', '.join(map(str, nodes))} in {to}?", abort=True, err=True)


# -- the report as text


def _lines(report: RecoveryReport) -> Iterator[str]:
    voters = "" if len(report.voters) == len(report.members) else f", {len(report.voters)} of them voters"
    yield (
        f"cluster       id {report.cluster_id}, {len(report.members)} members{voters}, a majority is {report.quorum}"
    )
    for member in report.members:
        role = "" if member.role == "voter" else f"{member.role}; "
        yield f"  node {member.node:<7} {role}{'LOST: ' + member.why if member.lost else 'here, and intact'}"
    for electorate in report.electorates[1:]:
        nodes = ", ".join(map(str, electorate.nodes))
        yield f"  {electorate.when}: nodes {nodes} vote, a majority is {electorate.quorum}"
    yield "logs"
    for source in report.sources:
        # Without a readable record, it is unknown which node the log belongs to.
        whose = f"node {source.node}" if source.node else "unknown node"
        what = f"{source.chosen} instances known to be chosen, {source.accepted} accepted above them"
        extra = f"; checkpoints {', '.join(map(str, source.checkpoints))}" if source.checkpoints else ""
        yield f"  {source.path}: {whose}, {source.state}; {what}{extra}" + (f"\n    {source.why}" if source.why else "")
    for text in report.corrupt_checkpoints:
        yield f"  CORRUPT, not used: {text}"
    yield ""
    begin = "the logs, which begin at instance 0"
    if report.checkpoint_from is not None:
        begin = f"checkpoint {report.checkpoint} in {report.checkpoint_from}, and logs from there on"
    yield f"built from    {begin}"
    yield f"kept          {_range(0, report.certain)}: certain, because they were chosen"
    if report.unknown:
        yield f"kept          {_range(report.certain, report.kept)}: accepted, but perhaps not chosen"
        yield from _instances(report.unknown)
    if report.dropped:
        yield (
            f"NOT KEPT      {len(report.dropped)} instances that were accepted, because instance {report.kept} before "
            "them is missing"
        )
        yield from _instances(report.dropped)
    yield from _losses(report)
    if report.groups or report.lost_groups:
        yield f"groups        {len(report.groups)} more are kept"
        yield from _groups(report)


def _groups(report: RecoveryReport) -> Iterator[str]:
    """Describes the other groups. Groups that may lose something come first."""
    for lost in report.lost_groups:
        yield f"  LOST {f'{lost.name!r}: ' if lost.name else ''}{lost.why}"
    worst = sorted(
        report.groups, key=lambda group: (not (group.certainly_lost or group.moved_to), group.may_be_lost_from is None)
    )
    for group in worst[:INSTANCES_SHOWN]:
        kept = f"{_range(0, group.kept)}" + (f", certain below {group.certain}" if group.certain < group.kept else "")
        yield f"  {group.group!r}: kept {kept}"
        yield from (f"    {line}" for line in _losses(group))
    if len(worst) > INSTANCES_SHOWN:
        yield f"  … and {len(worst) - INSTANCES_SHOWN} more: --json lists all"


def _losses(report: RecoveryReport) -> Iterator[str]:
    if report.moved_to:
        yield f"LOST          all writes since the group has moved to the nodes {report.moved_to}"
    if report.certainly_lost is not None:
        first, end = report.certainly_lost
        yield f"LOST          {_range(first, end)}: were chosen, but their values are in none of these directories"
    alone = next((electorate for electorate in report.electorates if electorate.lost_majority), None)
    if report.may_be_lost_from is None:
        yield "may be lost   nothing that was acknowledged: every majority has a node whose log is here"
    elif alone is None:
        yield f"may be lost   everything from instance {report.kept} on, for example what is newer than the copies"
    else:
        lost = ", ".join(map(str, alone.lost))
        yield (
            f"MAY BE LOST   any instance from {report.certain} on, without an upper bound: nodes {lost} are a majority "
            f"by themselves{' ' + alone.when if alone.when else ''}, so they may have chosen values that no other "
            "node has seen"
        )


def _range(first: int, end: int) -> str:
    if first == end:
        return "no instance"
    return f"instance {first}" if end == first + 1 else f"instances {first} to {end - 1}"


def _instances(found: list[Found]) -> Iterator[str]:
    for one in found[:INSTANCES_SHOWN]:
        nodes = ", ".join(map(str, one.nodes))
        yield (
            f"                {one.instance}: {one.kind} of {one.values} values, {one.bytes} bytes, ballot "
            f"{one.round}.{one.proposer}, "
            f"accepted by {nodes}"
        )
    if len(found) > INSTANCES_SHOWN:
        yield f"                … and {len(found) - INSTANCES_SHOWN} more: --json lists all"


def _made(made: NewCluster, nodes: tuple[int, ...]) -> Iterator[str]:
    yield (f"\nA new cluster was made, id {made.cluster_id}, {made.chosen} instances, chain checksum {made.chain:08x}:")
    for node, path in made.directories.items():
        yield f"  node {node:<7} {path}"
    yield (
        "Move each directory to its machine. Never copy one twice. Start each node with its id and all "
        f"{len(nodes)} addresses.\nKeep the old directories, but never start a node on them. The new nodes would "
        "refuse it, but several old nodes\ncould still serve clients among themselves."
    )


@click.command(
    "recover",
    epilog="""\b
Examples:
  paxos recover /mnt/old2                                                  # only prints a report
  paxos recover /mnt/old2 --new-cluster --to /srv/new -c node.toml         # asks first
  paxos recover /mnt/old2 /mnt/old4 --new-cluster --to /srv/new --nodes 1,2,3 --yes --json
""",
)
@click.argument("directories", metavar="DIR...", nargs=-1, required=True,
                type=click.Path(exists=True, file_okay=False, path_type=Path))  # fmt: skip
@click.option(
    "--new-cluster", is_flag=True, help="Make the new cluster. Without this option the command only prints the report."
)
@click.option("--to", metavar="DIR", type=click.Path(path_type=Path),
              help="A new directory. DIR/ID becomes the data directory of the new node ID.")  # fmt: skip
@click.option("--nodes", metavar="1,2,…", callback=parsed(parse_nodes),
              help="Ids of the new nodes.  [default: those of the old voters]")  # fmt: skip
@click.option("--copies", is_flag=True, help="The directories are copies, such as backups. Also accepts a majority.")
@click.option("--no-quarantine", is_flag=True, help="Do not use the logs in quarantine/ of the directories.")
@click.option("--accept-loss", is_flag=True,
              help="Go on even if chosen values are in no directory, or the archive has later ones.")  # fmt: skip
@config_options
@click.option("--dry-run", is_flag=True, help="Only print the report, even with --new-cluster.")
@click.option("--yes", is_flag=True, help="Do not ask.")
@click.option("--json", "as_json", is_flag=True, help="Print only one JSON object. With --new-cluster it needs --yes.")
def command(
    directories: tuple[Path, ...], new_cluster: bool, to: Path | None, nodes: tuple[int, ...] | None, copies: bool,
    no_quarantine: bool, accept_loss: bool, dry_run: bool, yes: bool, as_json: bool,
) -> None:  # fmt: skip
    """Build a new cluster after a majority was lost for good. Acknowledged writes may be lost.

    DIR is the data directory of a stopped node, or a log in its quarantine/. Give all directories that are left. The
    command does not change them.

    The report says which instances are kept, and which may be lost. With --new-cluster the command also makes the data
    directories of a new cluster, which old nodes cannot join. It refuses if a majority of intact nodes is left:
    start those nodes instead. With --copies it takes copies of any nodes. The new cluster replaces the old one, and sends
    its effects. For a paused cluster to test with, use `paxos backup restore --copy`.
    Give -c with the settings of a node: the command then refuses if their archive has later writes.

    \b
    Exit status:
      0  the report was printed, and the new cluster was made if you asked for it
      1  a new cluster cannot be made, or would be unsafe
      2  DIR cannot be read, for example because a node runs on it
    """
    if new_cluster and to is None:
        raise click.UsageError("--new-cluster needs --to DIR, the parent of the new directories")
    if new_cluster and as_json and not (yes or dry_run):
        raise click.UsageError("--new-cluster with --json needs --yes: look at the report first, without --new-cluster")
    with refusing(), ExitStack() as stack:
        # Close the progress bars before prompting the user. The directories stay locked until the command ends.
        with showing_progress() as progress:
            recovery = stack.enter_context(
                Recovery(directories, quarantined=not no_quarantine, copies=copies, progress=progress)
            )
        report = recovery.report
        nodes = nodes or tuple(report.voters)
        if to is not None:
            check_target(recovery, to, nodes)
        if not as_json:
            for line in _lines(report):
                click.echo(line)
        made: NewCluster | None = None
        if new_cluster and to is not None and not dry_run:
            if not accept_loss:
                _refuse_newer_archive(recovery)
            if not yes:
                _confirm(report, nodes, to, copies)
            with showing_progress() as progress:
                made = make_cluster(recovery, to, nodes, accept_loss=accept_loss, progress=progress)
        if as_json:
            click.echo(json.dumps({**asdict(report), "lost": report.lost, "made": made and asdict(made)}))
        elif made is not None:
            for line in _made(made, nodes):
                click.echo(line)
            advise_on_zones(made.placed)
        else:
            click.echo(
                "\nNothing was changed or made. To make the new cluster, add --new-cluster --to DIR. DIR must be a new "
                "directory"
            )
