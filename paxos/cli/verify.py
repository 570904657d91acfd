"""``paxos verify``: checks every byte of a stopped node's data directory, or of a backup."""

from __future__ import annotations

import json
from dataclasses import asdict
from pathlib import Path

import click

from paxos.cli.backup import print_backup
from paxos.cli.files import refusing, showing_progress
from paxos.cli.params import json_option
from paxos.offline import Finding, Report, verify, verify_backup


def run(directory: Path, as_json: bool) -> bool:
    """Checks the directory and prints the results. Returns True if nothing is damaged."""
    with refusing(), showing_progress() as progress:
        report = verify(directory, progress)
    if as_json:
        click.echo(json.dumps({"good": report.good, "bytes": report.bytes, **asdict(report)}))
    else:
        _print(report)
    return report.good


def _print(report: Report) -> None:
    whose = "a new node" if report.node is None else f"node {report.node}"
    if report.members is not None:
        whose += f" of {report.members}"
    if report.groups:
        whose += f", with {report.groups} groups besides the first one"
    click.echo(f"{report.directory}: {whose}")
    width = max((len(file.path) for file in report.files), default=0)
    for file in report.files:
        click.echo(f"  {file.path:{width}}  {file.state:12}  {file.bytes:>12,} bytes  {file.what}")
    for finding in report.findings:
        _tell(finding)
    counts = f"{report.bytes:,} bytes, {report.records:,} records, {report.all_checkpoints} checkpoints that verify"
    damaged = sum(finding.level == "damage" for finding in report.findings)
    click.echo(f"\n{'good' if report.good else f'DAMAGED in {damaged} places'}: {counts}")


def _tell(finding: Finding) -> None:
    where = finding.path + (f", offset {finding.offset}" if finding.offset is not None else "")
    click.echo(f"\n{finding.level.upper()} {where}: {finding.what}")
    click.echo(f"  at the next start: {finding.meaning}")
    if finding.way_out:
        click.echo(f"  what to do: {finding.way_out}")


@click.command(
    "verify",
    epilog="""\b
Examples:
  paxos verify /var/lib/paxos
  paxos verify /var/lib/paxos --json | jq '.findings[]'
  paxos verify /backup/monday.paxos
""",
)
@click.argument("path", metavar="DIR|FILE", type=click.Path(exists=True, path_type=Path))
@json_option
def command(path: Path, as_json: bool) -> None:
    """Check every byte of a stopped node's data directory, or of a backup. The command changes nothing.

    For each problem the command prints the place, the effect at the next start, and what to do.

    \b
    Exit status:
      0  nothing is damaged; an incomplete last write is no damage
      1  something is damaged
      2  DIR cannot be checked, for example because a node runs on it
    """
    if not path.is_dir():
        with refusing(), showing_progress() as progress:
            info = verify_backup(path, progress)
        print_backup(str(path), info, as_json)
    elif not run(path, as_json):
        raise SystemExit(1)
