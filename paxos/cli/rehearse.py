"""``paxos inspect rehearse``: tries new code on the data directory of a stopped node."""

from __future__ import annotations

import json
import shlex
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import redirect_stdout
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

import click

from paxos import StorageError, UnknownGroup
from paxos.cli.app_option import app_option, revision_option
from paxos.cli.config_option import app_of, config_options, data_directory, given_again, revision_of
from paxos.cli.files import exit_on_sigterm, refusing, showing_progress
from paxos.cli.output import printable
from paxos.cli.params import json_option
from paxos.errors import DamagedCheckpoint, group_title, kind_title, listed
from paxos.offline import StoppedNode
from paxos.offline.rehearsal import Rehearsal, rehearse
from paxos.offline.replay import StoredGroup, row_named
from paxos.offline.stopped_node import Progress

_STATUS: Final = {"passed": 0, "failed": 1, "not compared": 3}


def _rehearse(
    node: StoppedNode, app: Any, revision: int, kind: str, names: tuple[str, ...], progress: Progress
) -> tuple[list[Rehearsal], dict[str, int]]:
    """Returns the reports, and the number of the other groups of the cluster by kind."""
    first = StoredGroup(node, progress=progress)
    cluster = first.cluster()
    assert cluster.table is not None
    kinds = {"": ""} | {row.name: row.kind for row in cluster.table.rows.values()}
    if names:
        names = tuple(dict.fromkeys(row_named(cluster, name).name for name in names))
    else:
        held = set(node.groups())
        names = tuple(row.name for row in cluster.table.rows.values() if row.kind == kind and row.id in held)
        if kind and not names:
            known = listed([repr(each) for each in sorted(set(kinds.values())) if each]) or "none"
            raise UnknownGroup(f"{node.path} holds no group of {kind_title(kind)}. The kinds of the cluster: {known}")
    reports = []
    for done, name in enumerate(names or [""]):
        progress("groups", done, len(names) or 1)
        # One bar for all groups, because there may be thousands.
        stored = StoredGroup(node, name, lambda _, at, of: progress("this group", at, of), cluster) if name else first
        reports.append(rehearse(stored, app or app_of(stored.kind), revision))
        del kinds[name]
    return reports, Counter(kinds.values())


def _findings(reports: list[Rehearsal], directory: Path) -> Iterator[str]:
    problems: dict[str, list[Rehearsal]] = {}
    for report in reports:
        if report.problem is not None:
            problems.setdefault(report.problem, []).append(report)
    for problem, same in problems.items():
        yield f"{listed([group_title(each.group) for each in same])}: {problem}"
    if differing := [(each.group, each.difference) for each in reports if each.difference is not None]:
        group, found = differing[0]
        start = "a new object" if found.checkpoint is None else f"checkpoint {found.checkpoint}"
        yield f"The replay of {group_title(group)} began with {start}."
        if found.what == "results":
            yield (
                f"The instances {found.first} to {found.last} share one checksum, so the log cannot say which value differs. "
                f"Replayed instances with values among them: {found.with_values:,}."
            )
        else:
            yield "A sample of the state has differed. The cause may lie in earlier instances, or in the restore."
        words = [*given_again(), "--path", str(directory), *(["--group", group] if group else [])]
        yield f"`paxos inspect history {shlex.join(words)} --from {found.first} --to {found.last}` shows the commands."
        yield "Give new rules a new version: see docs/how-to/change-your-code.md."


def _summary(reports: list[Rehearsal], others: dict[str, int]) -> Iterator[str]:
    replayed, compared = sum(each.replayed for each in reports), sum(each.compared for each in reports)
    yield f"groups: {len(reports):,}; instances with values replayed: {replayed:,}"
    samples = sum(each.samples for each in reports)
    yield f"found equal: the results of {compared:,} instances, and {samples:,} samples of the state"
    if lacking := [each for each in reports if each.problem is None and each.compared < each.replayed]:
        counts = [f"{each.replayed - each.compared:,} in {group_title(each.group)}" for each in lacking]
        yield f"instances not compared, because no checksum covers them: {listed(counts)}"
    if idle := [group_title(each.group) for each in reports if each.problem is None and not each.replayed]:
        yield f"no values to replay after the checkpoints of {listed(idle)}"
    if revisions := {number for each in reports for number in each.other_revisions}:
        yield f"the log has checksums of another revision: --results-revision {max(revisions)} compares them"
    if upgrades := [(each.upgrade, each.group) for each in reports if each.upgrade is not None]:
        longest, group = max(upgrades, key=lambda each: each[0].seconds)
        total = f", and {sum(each.seconds for each, _ in upgrades):.3f} s in all {len(upgrades):,} groups"
        yield (
            f"the conversion from version {longest.old} to {longest.new} takes {longest.seconds:.3f} s in "
            f"{group_title(group)}{total if len(upgrades) > 1 else ''}"
        )
    elif all(each.problem is None for each in reports):
        yield "no conversion: the code has no newer version than the one in force"
    if others:
        kinds = [f"{count:,} of {kind_title(kind)}" if kind else group_title("") for kind, count in others.items()]
        yield f"groups not rehearsed (see --kind and --group): {listed(kinds)}"


@click.command(
    "rehearse",
    epilog="""\b
Examples:
  paxos inspect rehearse copy-of-node1 -c node.toml
  paxos inspect rehearse copy-of-node1 --app shop:Shop --kind shop
  paxos inspect rehearse copy-of-node1 --app shop:Shop --group berlin --json | jq '.groups[].upgrade.seconds'
""",
)
@click.argument(
    "directory", metavar="[DIR]", required=False, type=click.Path(exists=True, file_okay=False, path_type=Path)
)
@config_options
@app_option
@click.option("--kind", default="", metavar="KIND", help="Rehearse all groups of this kind that the node holds.")
@click.option("--group", "names", multiple=True, metavar="NAME", help="Rehearse this group. May be repeated.")
@revision_option
@json_option
def command(
    directory: Path | None, app: Any, kind: str, names: tuple[str, ...], results_revision: int | None, as_json: bool
) -> None:
    """Try new code on the data directory of a stopped node, or on a copy of it. The command changes nothing.

    It checks the schema, replays the log, and compares the results with the checksums of the old code. Then it converts the
    state to the newest version, and measures the time. It also writes and restores checkpoints, in a temporary folder.
    Without --kind and --group, it rehearses the first group.

    \b
    Exit status:
      0  passed: some results were compared, and nothing differs
      1  failed: the schema, a result or the state differs, or the code raises an error
      2  DIR or --app cannot be used
      3  nothing has failed, but no result could be compared
    """
    if kind and names:
        raise click.UsageError("give either --kind or --group")
    directory = data_directory(directory)
    try:
        # The user's code may print, and stdout belongs to the report.
        with (
            refusing(),
            exit_on_sigterm(),
            showing_progress() as progress,
            redirect_stdout(sys.stderr),
            StoppedNode(directory) as node,
        ):
            node.read(progress)
            reports, others = _rehearse(node, app, revision_of(results_revision), kind, names, progress)
    except DamagedCheckpoint as error:
        raise click.UsageError(
            f"a checkpoint in {directory} is damaged, so use the directory of another node: {error}"
        ) from error
    except (StorageError, UnknownGroup) as error:
        raise click.UsageError(str(error)) from error
    verdict = "passed" if any(each.compared for each in reports) else "not compared"
    if any(each.problem is not None for each in reports):
        verdict = "failed"
    if as_json:
        click.echo(
            json.dumps({"verdict": verdict, "groups": [asdict(each) for each in reports], "not_rehearsed": others})
        )
    else:
        last = (
            "NOT COMPARED: no result could be compared, so the rules may have changed"
            if verdict == "not compared"
            else verdict.upper()
        )
        if verdict == "failed" and others and not (kind or names or reports[0].replayed):
            click.echo("Only the first group was rehearsed. If --app is the class of named groups, add --kind KIND.")
        findings = _findings(reports, directory)
        for line in (*findings, *_summary(reports, others), last):
            click.echo(printable(line))
    raise SystemExit(_STATUS[verdict])
