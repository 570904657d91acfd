"""``paxos inspect rehearse``: tries new code on the data of a node or of a backup.

This module chooses the groups and prints the report; :mod:`paxos.offline.rehearsal` does the work. The *first group*
(``first``, name and kind "") is always read, because it lists the other groups. A *kind* says which state machines a group has.
A *typed* group runs a ``Replicated`` class. Any other group runs a *state machine of bytes*, whose log has the commands
themselves.
"""

import json
import shlex
import sys
from collections import Counter
from collections.abc import Generator, Iterator
from contextlib import closing, redirect_stdout, suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

import click

from paxos import PaxosError, UnknownGroup
from paxos.cli.app_option import app_option, revision_option
from paxos.cli.config_option import app_of, options_to_repeat, revision_of, settings
from paxos.cli.files import refusing, showing_progress
from paxos.cli.inspect_sources import ExcerptRequest, group_at, node_options
from paxos.cli.params import json_option
from paxos.errors import group_title, kind_title, listed, printable
from paxos.offline.backups.backup_reader import groups_in_backup
from paxos.offline.rehearsal import Rehearsal, rehearse, rehearse_kind
from paxos.offline.replay import GroupSource, StoredGroup, known_name, machines_of
from paxos.offline.stopped_node import Progress

_STATUS: Final = {"passed": 0, "failed": 1, "not compared": 3}


def _named_groups(
    first: GroupSource, locations: dict[str, Any], names: list[str], progress: Progress
) -> Generator[GroupSource]:
    """Yields the groups in ``names``, read from the same location as ``first``."""
    if locations["backup"] is not None:
        yield from groups_in_backup(locations["backup"], set(names), progress)
    elif isinstance(first, StoredGroup):
        yield from (StoredGroup(first.node, name, progress, first) for name in names)
    else:
        for name in names:
            with group_at(locations, ExcerptRequest("ALL", name), progress) as source:
                yield source


def _rehearse_groups(
    first: GroupSource, locations: dict[str, Any], app: Any, revision: int, wanted: list[str]
) -> list[Rehearsal]:
    reports: list[Rehearsal] = []
    # One bar for all groups, because there may be thousands.
    with closing(
        _named_groups(first, locations, wanted, lambda _, at, of: first.progress("this group", at, of))
    ) as sources:
        for source in sources:
            first.progress("groups", len(reports), len(wanted))
            reports.append(rehearse(source, app or app_of(source.kind, here_first=True), revision))
    return reports


def _rehearse(
    first: GroupSource, locations: dict[str, Any], app: Any, revision: int, kind: str, names: tuple[str, ...]
) -> list[Rehearsal]:
    if not (kind or names):
        return [rehearse(first, app, revision)] if app else _rehearse_as_a_node(first, locations, revision)
    wanted = [known_name(first.kinds, name) for name in dict.fromkeys(names)]
    wanted += [name for name, each in first.kinds.items() if kind and each == kind and name in first.held]
    reports = _rehearse_groups(first, locations, app, revision, wanted)
    if lacking := set(names) - {each.group for each in reports}:
        raise UnknownGroup(f"the backup lacks {group_title(min(lacking))}. Use a backup of a node that holds it")
    if not reports and (on_other_nodes := [name for name, each in first.kinds.items() if each == kind]):
        return _rehearse(first, locations, app, revision, "", (on_other_nodes[0],))  # its error names the nodes to ask
    if not reports and kind in first.classes:
        return [rehearse_kind(kind, first.classes[kind], app or app_of(kind, here_first=True))]
    if not reports:
        known = listed([repr(each) for each in sorted(set(first.kinds.values()))]) or "none"
        raise UnknownGroup(f"there is no group of {kind_title(kind)} here. The kinds of the cluster: {known}")
    return reports


def _rehearse_as_a_node(first: GroupSource, locations: dict[str, Any], revision: int) -> list[Rehearsal]:
    """Rehearses the main state machine, and each typed kind of the settings. Any of them can keep a node from starting."""
    kinds = [kind for kind in first.classes if app_of(kind, required=False, here_first=True)]
    main = app_of("", required=first.is_typed or not kinds, here_first=True)
    reports = [] if main is None else [rehearse(first, main, revision)]
    names = [name for name, kind in first.kinds.items() if kind in kinds and name in first.held]
    reports += _rehearse_groups(first, locations, None, revision, names)
    for kind in sorted({*kinds} - {each.kind for each in reports}):
        reports.append(rehearse_kind(kind, first.classes[kind], app_of(kind, here_first=True)))
    return reports


def _classes(app: Any, kinds: set[str]) -> Iterator[tuple[str, Path]]:
    """Yields the name and the file of each rehearsed class. The name alone would not tell the old code from the new."""
    for kind in kinds:
        with suppress(PaxosError):  # the report already includes this error
            for each in map(type, machines_of(app or app_of(kind, here_first=True)).values()):
                yield (
                    each.__name__,
                    Path(getattr(sys.modules.get(each.__module__), "__file__", None) or each.__module__),
                )


def _refuse_hidden_code(file: Path) -> None:
    """Raises UsageError if ``file``, which holds no new code, shadows a different version in the settings folder."""
    if (folder := settings("state_machine").folder) and file.is_relative_to(Path.cwd()):
        other = folder / file.relative_to(Path.cwd())
        with suppress(OSError):
            if other.read_bytes() != file.read_bytes():
                raise click.UsageError(
                    f"{file} has a schema that the cluster knows, and {other} differs from it. To rehearse the second file, "
                    f"run this command in {folder}. To rehearse the first one, add --app MODULE:CLASS"
                )


def _title(report: Rehearsal) -> str:
    return group_title(report.group) if report.has_group else kind_title(report.kind)


def _lines(text: str) -> Iterator[str]:
    first, *more = text.split("\n")
    yield first
    yield from (f"  {line}" for line in more)  # indented, so that no quoted data pass for a line of the report


def _findings(reports: list[Rehearsal]) -> Iterator[str]:
    problems: dict[str, list[Rehearsal]] = {}
    for report in reports:
        if report.problem is not None:
            problems.setdefault(report.problem, []).append(report)
    for problem, same in problems.items():
        yield from _lines(f"{listed([*map(_title, same)])}: {problem}")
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
            yield "A digest of the state has differed. The cause may lie in earlier instances, or in the restore."
        given = click.get_current_context().params | {"group": group}
        args = options_to_repeat() + [
            arg for key in ("at", "path", "group") if given[key] for arg in (f"--{key}", str(given[key]))
        ]
        yield f"`paxos inspect history {shlex.join(args)} --from {found.first} --to {found.last}` shows the values."
        yield "The cause may also be an installed library or a setting: see `paxos help repair`."


def _comparisons(reports: list[Rehearsal]) -> Iterator[str]:
    replayed, compared = sum(each.replayed for each in reports), sum(each.compared for each in reports)
    yield f"groups: {len(reports):,}; instances with values replayed: {replayed:,}"
    digests = sum(each.digests for each in reports)
    yield f"found equal: the results of {compared:,} instances, and {digests:,} digests of the state"
    if lacking := [each for each in reports if each.problem is None and each.compared < each.replayed]:
        counts = [f"{each.replayed - each.compared:,} in {group_title(each.group)}" for each in lacking]
        yield f"instances not compared, because no checksum covers them: {listed(counts)}"
    if idle := [group_title(each.group) for each in reports if each.problem is None and not each.replayed]:
        yield f"no values to replay after the checkpoints of {listed(idle)}"
    if revisions := {number for each in reports for number in each.other_revisions}:
        yield f"the log has checksums of another revision: --results-revision {max(revisions)} compares them"


def _summary(reports: list[Rehearsal], others: dict[str, int]) -> Iterator[str]:
    """Yields the totals. ``others`` counts the groups that were not rehearsed, by kind."""
    if of_bytes := [each for each in reports if not each.is_typed]:
        yield from _comparisons(of_bytes)
    if fitting := [each for each in reports if each.is_typed and each.problem is None]:
        what = "is new" if any(each.is_new_class for each in fitting) else "is already recorded"
        groups, seconds = sum(each.has_group for each in fitting), sum(each.seconds for each in fitting)
        yield f"the schema {what}; groups that it fits: {groups:,}; their rows and indexes took {seconds:.3f} s"
    titles_by_warning: dict[str, list[str]] = {}
    for report in reports:
        for warning in report.warnings:
            titles_by_warning.setdefault(warning, []).append(_title(report))
    for warning, titles in titles_by_warning.items():
        yield from _lines(f"warning for {listed(titles)}: {warning}")
    if upgrades := [(each.upgrade, each.group) for each in reports if each.upgrade is not None]:
        longest, group = max(upgrades, key=lambda each: each[0].seconds)
        total = f", and {sum(each.seconds for each, _ in upgrades):.3f} s in all {len(upgrades):,} groups"
        yield (
            f"the upgrade from version {longest.old} to {longest.new} takes {longest.seconds:.3f} s in "
            f"{group_title(group)}{total if len(upgrades) > 1 else ''}"
        )
    elif of_bytes and all(each.problem is None for each in reports):
        yield "no upgrade: this code is in force"
    if others:
        kinds = [f"{count:,} of {kind_title(kind)}" if kind else group_title("") for kind, count in others.items()]
        yield f"groups not rehearsed (see --kind and --group): {listed(kinds)}"


@click.command(
    "rehearse",
    epilog="""\b
Examples:
  paxos inspect rehearse -c node.toml
  paxos inspect rehearse --app shop:Shop --at 10.0.0.1:7201 --kind shop
  paxos inspect rehearse --app shop:Shop --backup monday.paxos --group berlin --json | jq '.groups[].problem'
""",
)
@app_option
@click.option("--kind", default="", metavar="KIND", help="Rehearse all groups of this kind that the node holds.")
@click.option("--group", "names", multiple=True, metavar="NAME", help="Rehearse this group. May be repeated.")
@click.option("--backup", metavar="FILE", type=click.Path(dir_okay=False), help="A file of `paxos backup create`.")
@revision_option
@json_option
@node_options
def command(
    app: Any, kind: str, names: tuple[str, ...], results_revision: int | None, as_json: bool, **locations: Any
) -> None:
    """Try new code on the data of a node or of a backup. The node may run or be stopped. The command changes nothing.

    It checks the code as a starting node does. For a Replicated, it also checks the rows, and fills the indexes. For a state
    machine of bytes, it replays the log, and compares the results. It also tries its checkpoints, in a temporary folder.
    Without --kind and --group, it rehearses the main state machine, and with -c also each typed kind.
    At a running node, the user needs the right +backup.
    It looks for the code in the current folder first, and then beside the file of -c.

    \b
    Exit status:
      0  passed: the data fit, or some results were compared and nothing differs
      1  failed: a node would refuse this code, or stop
      2  the data or the code cannot be used
      3  nothing has failed, but no result of a state machine of bytes could be compared, as with each backup
    """
    if kind and names:
        raise click.UsageError("give either --kind or --group")
    # For named groups, an empty range of the first group's log is enough: each excerpt of that group lists the others.
    request = ExcerptRequest("LOG", "", (0, 0)) if kind or names else ExcerptRequest("ALL", "")
    try:
        # The user's code may print, and stdout is reserved for the report.
        with (
            refusing(),
            showing_progress() as progress,
            redirect_stdout(sys.stderr),
            group_at(locations, request, progress) as first,
        ):
            reports = _rehearse(first, locations, app, revision_of(results_revision), kind, names)
            classes = sorted({*_classes(app, {each.kind for each in reports})})
    except PaxosError as error:  # a problem with the data or the node; errors in the user's code are in the reports
        raise click.UsageError(str(error)) from error
    if not app and not any(each.upgrade or each.is_new_class or each.problem for each in reports):
        for _, file in classes:
            _refuse_hidden_code(file)
    code = [f"{name} in {file}" for name, file in classes]
    done = {each.group for each in reports if each.has_group}
    others = Counter(each for name, each in {"": "", **first.kinds}.items() if name not in done)
    conclusion = "passed" if any(each.is_typed or each.compared for each in reports) else "not compared"
    if any(each.problem is not None for each in reports):
        conclusion = "failed"
    if as_json:
        groups = [asdict(each) for each in reports]
        click.echo(json.dumps({"verdict": conclusion, "code": code, "groups": groups, "not_rehearsed": others}))
    else:
        last = (
            "NOT COMPARED: nothing has failed, but no result could be compared"
            if conclusion == "not compared"
            else conclusion.upper()
        )
        if conclusion == "failed" and others and len(reports) == 1 and not (kind or names or reports[0].replayed):
            click.echo(
                "Only the main state machine was rehearsed. If this class belongs to named groups, add --kind KIND."
            )
        if conclusion == "failed" and locations["backup"] and any(each.is_new_class for each in reports):
            click.echo(
                "This is the verdict for a deployment. After a restore, names that are merely missing only warn. For that "
                "verdict, restore the backup, and give one of the new directories as --path."
            )
        for line in (*_findings(reports), *_summary(reports, others), *(f"code: {each}" for each in code), last):
            click.echo(printable(line))
    raise SystemExit(_STATUS[conclusion])
