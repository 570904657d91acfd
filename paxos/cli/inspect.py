"""``paxos inspect``: shows and checks the data of a node, and changes nothing.

This module has ``state``, ``history`` and ``verify``. The log of a *typed* group, which runs a ``Replicated`` class, has *write
sets*: the rows that each call has changed. They can be replayed without the user's code. The log of any other group has the
commands themselves, as bytes. A *moment* is an instance or a time.
"""

import json
import re
import sys
from collections.abc import Iterator
from contextlib import nullcontext, redirect_stdout
from dataclasses import asdict, replace
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import click
import msgspec

from paxos import ConfigError, StateMachine, StateMachineFailed
from paxos.cli import inspect_log, inspect_rehearse
from paxos.cli.app_option import app_option, revision_option
from paxos.cli.backup import print_backup
from paxos.cli.backup_list import build_states, try_restore, verify_archive
from paxos.cli.config_option import app_of, config_options, data_directory, revision_of, setting
from paxos.cli.files import refusing, showing_progress
from paxos.cli.inspect_sources import (
    advising_on_code,
    archive_options,
    cluster_id_option,
    group_before,
    node_options,
)
from paxos.cli.params import Commands, before_option, json_option, parse_moment, parsed
from paxos.config import BEYOND_ALL_INSTANCES
from paxos.errors import group_title, listed
from paxos.kv import KvStateMachine
from paxos.kv.values import MalformedValue, described
from paxos.offline import Finding, Report, verify, verify_backup
from paxos.offline.backups.archive_catalog import is_archive
from paxos.offline.history import HistoryEntry, history
from paxos.offline.json_data import MOST_LEVELS, part_of, state_of, to_json
from paxos.offline.moments import Moment, position_text, time_text
from paxos.offline.rehearsal import OtherResults, Rehearsal, replayed
from paxos.offline.replay import GroupSource, machines_of
from paxos.offline.write_set_history import RowChange, logged_calls

#: Without ``--json``, a line has at most this many characters of a command.
CHARS_SHOWN: Final = 300


@click.group("inspect", cls=Commands, commands=[inspect_log.command, inspect_rehearse.command])
def command() -> None:
    """Show and check the data of a node or of a backup. These commands change nothing."""


_group_option = click.option(
    "--group", metavar="NAME", default="", help="A named group.  [default: the main state machine]"
)


def _json_text(data: object, indent: int | None = None) -> str:
    return _printable(json.dumps(data, indent=indent, ensure_ascii=False))


def _printable(text: str) -> str:
    """Escapes control characters, which a terminal would interpret."""
    return re.sub(r"[^\n -~]", lambda found: found[0] if found[0].isprintable() else json.dumps(found[0])[1:-1], text)


# -- state


@command.command(
    "state",
    epilog="""\b
Examples:
  paxos inspect state -c node.toml
  paxos inspect state --app bank:Bank --at 10.0.0.1:7201 --group europe accounts alice   # only accounts["alice"]
  paxos inspect state --app bank:Bank --path /var/lib/paxos --before 1003 --depth 1
  paxos inspect state --app bank:Bank --backup monday.paxos
  paxos inspect state -c node.toml --group redis keys user:7
""",
)
@click.argument("part", nargs=-1)
@app_option
@before_option
@click.option("--depth", type=click.IntRange(0, MOST_LEVELS), default=MOST_LEVELS, show_default=True,
              help="Print this many levels, and only count the items below them.")  # fmt: skip
@click.option("--rows", type=click.IntRange(min=0), help="Print only this many rows of each table.")
@archive_options
@revision_option
@_group_option
@node_options
def state(
    part: tuple[str, ...],
    app: Any,
    before: Moment | None,
    depth: int,
    rows: int | None,
    results_revision: int | None,
    group: str,
    **locations: Any,
) -> None:
    """Print the state of a group as JSON, or a PART of it. PART names attributes, keys and indexes, one after the other.

    This command builds its own copy of the state, from a checkpoint and the log. It changes nothing. At a running node, the
    user needs the right +backup. See `paxos help your-data`.
    """
    report, results_revision = Rehearsal(group), revision_of(results_revision)
    try:
        with redirect_stdout(sys.stderr):  # the user's code may print
            shown, position, is_typed = _read(app, results_revision, report, locations, before, part, depth, rows)
    except OtherResults as error:
        raise ConfigError(
            f"with this code, {error.what} differ from those at the nodes. Use the code that the nodes run. If they "
            f"have the option results_revision, or to print this other state, give --results-revision {results_revision + 1}"
        ) from error
    except StateMachineFailed as error:
        raise StateMachineFailed(f"{error}. For the state before a failure, give its instance to --before") from error
    line = f"{group_title(group)} {position}"
    if not is_typed and (unsure := report.replayed - report.compared):
        line += f", if the nodes run this code (instances whose results no checksum confirms: {unsure:,})"
    click.echo(f"{line}. {report.problem}" if report.problem else line, err=True)
    click.echo(_json_text(shown, indent=2))


def _refuse_files(app: Any) -> None:
    for machine in machines_of(app).values():
        if type(machine).open_files is not StateMachine.open_files:
            raise ConfigError(
                f"{type(machine).__name__} keeps its state in files, so its attributes are not its state. For a SQL database, "
                "use `paxos sql` or `paxos sql export`. For a class of your own, call one of its queries with paxos.connect()"
            )


def _read(
    app: Any,
    revision: int,
    report: Rehearsal,
    locations: dict[str, Any],
    before: Moment | None,
    part: tuple[str, ...],
    depth: int,
    rows: int | None,
) -> tuple[object, str, bool]:
    """Returns the requested part of the state, a text with its instance and time, and whether it is typed."""
    if app is not None:
        _refuse_files(app)  # fail early, before fetching a large state
    group = report.group
    with (
        showing_progress() as progress,
        advising_on_code(group),
        group_before(locations, group, before, progress) as source,
    ):
        if app is None:
            _refuse_files(app := app_of(source.kind))
        factory = source.without_code() if source.is_typed else app
        with replayed(source, factory, revision, None if before is None else source.end, report) as copy:
            machines = machines_of(app) if source.is_typed else copy.machines
            if source.is_typed:
                source.check_machines(machines)
                copy.show_in(machines)
            elif not copy.state.agreed.has_begun:  # typed code, and no value has shown whether it fits
                raise ConfigError(
                    f"{group_title(group)} has no recorded class: it takes bytes, or awaits its first class. Check --app "
                    "and --group, or try again after the first write"
                )
            states = {
                id_: each.contents() if isinstance(each, KvStateMachine) else state_of(each)
                for id_, each in machines.items()
            }
            position = position_text(copy.next, copy.state.agreed.times.wall)
            whole = states if len(states) > 1 else next(iter(states.values()))
            return to_json(part_of(whole, part), depth, rows), position, source.is_typed


# -- history


def _describe(machine: StateMachine, value: bytes) -> tuple[str, dict[str, object]] | None:
    try:
        return described(value) if isinstance(machine, KvStateMachine) else None
    except MalformedValue:
        return None


def _call_text(entry: HistoryEntry) -> str:
    if entry.arguments is None:
        return _json_text(to_json(entry.value))
    arguments = ", ".join(f"{name}={_json_text(to_json(value))}" for name, value in entry.arguments.items())
    return f"{entry.command}({arguments})"


class _Line(NamedTuple):
    """One line of the history. ``--text`` searches ``text``, and ``--json`` prints ``fields`` in its place."""

    instance: int
    position: int
    time: float | None
    machine: int
    command: str | None
    text: str
    fields: dict[str, object]
    size: str
    notes: list[str]

    def shown(self, as_json: bool) -> str:
        time = None if self.time is None else datetime.fromtimestamp(self.time, UTC).isoformat(timespec="milliseconds")
        if as_json:
            place = {"instance": self.instance, "index": self.position, "time": time, "machine": self.machine}
            return _json_text(place | {"command": self.command} | self.fields)
        machine = f"machine {self.machine}: " if self.machine else ""
        text = self.text if len(self.text) <= CHARS_SHOWN else f"{self.text[:CHARS_SHOWN]}… ({self.size})"
        notes = "".join(f"  [{note}]" for note in self.notes)
        return (
            f"{self.instance}.{self.position}  {time.replace('+00:00', 'Z') if time else '-'}  {machine}{text}{notes}"
        )


def _lines_of_values(source: GroupSource, since: Moment, before: Moment, app: Any) -> Iterator[_Line]:
    for each in map(_as_sql, history(source, since, before, app, _describe, _print_gap)):
        fields = {"checksum": each.checksum, "arguments": to_json(each.arguments), "notes": each.notes}
        fields["hex"] = each.value.hex() if each.arguments is None else None
        place = each.instance, each.index, each.time, each.machine
        yield _Line(*place, each.command, _call_text(each), fields, f"{len(each.value):,} bytes", each.notes)


def _lines_of_write_sets(source: GroupSource, since: Moment, before: Moment, *, whole: bool) -> Iterator[_Line]:
    """Without ``whole``, it formats only enough to fill each line, because a write set may have many megabytes."""
    shown = partial(to_json, length=None if whole else 4 * CHARS_SHOWN)  # a character has up to 4 bytes
    for instance, index, time, call in logged_calls(source, since, before, _print_gap):
        result, size = shown(call.result), f"changes: {len(call.changes):,}"
        first = call.changes if whole else call.changes[:CHARS_SHOWN]
        changes = [each._replace(key=shown(each.key), row=shown(each.row)) for each in first]
        outcome = call.error or f"-> {_json_text(result)}"
        title = call.command if call.user is None else f"{call.command} by {call.user}"
        text = _printable("; ".join([f"{title} {outcome}", *map(_change_text, changes)]).replace("\n", " "))
        fields = {"result": result, "error": call.error, "changes": [each._asdict() for each in changes]}
        if call.user is not None:
            fields["user"] = call.user
        yield _Line(instance, index, time, call.machine, call.command, text, fields, size, [])


def _change_text(change: RowChange) -> str:
    if change.kind == "clear":
        return f"{change.table}.clear()"
    target = f"{change.table}[{_json_text(change.key)}]" if change.table else change.key
    return f"del {target}" if change.kind == "delete" else f"{target} = {_json_text(change.row)}"


def _print_gap(first: int, last: int, wall: int) -> None:
    more = f". It goes on at {time_text(wall)}" if wall else ""
    click.echo(f"the log no longer has the instances {first} to {last}{more}", err=True)


def _exclusive_end(first: Moment, last: Moment | None) -> Moment | None:
    """Returns the exclusive end for ``--to``: the next instance, or the next millisecond (the precision of the output)."""
    if type(first) is type(last) and first > last:  # type: ignore[operator]
        raise click.UsageError(f"--from {first} is above --to {last}")
    return last + 1 if isinstance(last, int) else last and last + timedelta(milliseconds=1)


def _as_sql(entry: HistoryEntry) -> HistoryEntry:
    """Decodes a value of a database. In place of its pages, a write shows a summary of its statements, and its size."""
    if entry.command is not None:
        return entry
    from paxos.sql.protocol import MALFORMED, Write, read_value, summary_of  # lazy: a typed class needs no SQLite

    try:
        call = read_value(entry.value)
    except MALFORMED:
        return entry
    if not isinstance(call, Write):
        return replace(entry, command=call.method, arguments=msgspec.structs.asdict(call))
    shown: dict[str, object] = {} if call.size is None else {"statements": summary_of(call.packed)}
    shown |= {"pages_changed": int.from_bytes(call.packed[:4], "little"), "pages_after": call.size, "owner": call.owner}
    notes = [*entry.notes, "its transaction goes on"] if call.size is None else [*entry.notes]
    return replace(entry, command=call.method, arguments=shown, notes=notes)


@command.command(
    "history",
    epilog="""\b
Examples:
  paxos inspect history -c node.toml
  paxos inspect history --at 10.0.0.1:7201 --group europe --command transfer --text alice
  paxos inspect history --path /var/lib/paxos --from 1003 --to 1003 --json
  paxos inspect history -c node.toml --group redis --command set
  paxos inspect history -c node.toml --group shop --text 'DELETE orders' --from '2h ago'   # in a database
""",
)
@app_option
@click.option("--command", "names", metavar="NAME", multiple=True,
              help="Only commands with this name, such as pay or Shop.pay, in any case. You may repeat this.")  # fmt: skip
@click.option("--text", default="", help="Only commands that contain this text as printed, in any case.")
@click.option("--from", "first", metavar="MOMENT", callback=parsed(parse_moment),
              help="The first instance, or a time such as 2026-12-27T09:14:03Z or '90m ago'.")  # fmt: skip
@click.option("--to", "last", metavar="MOMENT", callback=parsed(parse_moment), help="The last instance, or a time.")
@click.option("--limit", type=click.IntRange(min=1), help="Stop after this many commands.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object in each line, with whole rows and values.")
@archive_options
@_group_option
@node_options
def history_(
    app: Any, names: tuple[str, ...], text: str, first: Moment | None, last: Moment | None, limit: int | None,
    as_json: bool, group: str, **locations: Any,
) -> None:  # fmt: skip
    """Print the commands in the log of a group, oldest first.

    Each line has the instance and the position in it, the time, and the command. For a typed class, its outcome and the rows that
    it has changed follow. That needs no --app. For bytes, the log has only the value, and not its result. This command changes
    nothing. At a running node, the user needs the right +backup. See `paxos help your-data`.
    """
    first = first or 0
    count = unknown = 0  # the printed lines, and the SQL writes in which --text cannot search all statements
    end = _exclusive_end(first, last)
    # Also accept "Shop.pay", because slow-call warnings and metrics name commands in this form.
    wanted = {name.rpartition(".")[2].lower() for name in names}
    seen: set[str | None] = set()
    # Output on the same terminal would garble a progress bar.
    bar = nullcontext(lambda what, done, of: None) if sys.stdout.isatty() else showing_progress()
    out = sys.stdout  # save the real stdout: the redirect below and the progress bar both replace it
    with (
        redirect_stdout(sys.stderr),
        bar as progress,
        advising_on_code(group),
        group_before(locations, group, end, progress, since=first) as source,
    ):
        if source.is_typed:
            lines = _lines_of_write_sets(source, first, end or BEYOND_ALL_INSTANCES, whole=as_json or bool(text))
        else:
            app = app or app_of(source.kind, required=False)
            lines = _lines_of_values(source, first, end or BEYOND_ALL_INSTANCES, app)
        for line in lines:
            seen.add(line.command)
            if wanted and (line.command or "").lower() not in wanted:
                continue
            if text.lower() in line.text.lower():
                click.echo(line.shown(as_json), out)
                if (count := count + 1) == limit:
                    break
            elif line.text.startswith("write(statements=[") and '"unknown"]' in line.text:
                unknown += 1
    if unknown:
        click.echo(f"--text may have missed commits with unknown statements: {unknown:,}. See --text unknown", err=True)
    if not count:
        others = listed(sorted(_json_text(name) for name in seen if name))
        click.echo("found no such command" + (f". These instances have {others}" if others else ""), err=True)
    if app is None and None in seen:
        click.echo(
            "each value is shown whole. If it is a Redis command, give --app paxos.kv:KvStateMachine",
            err=True,
        )


# -- verify


def _print(report: Report) -> None:
    whose = f"node {report.node}" if report.node else "a new node" if report.good else "an unknown node"
    if report.members is not None:
        whose += f" of {report.members}"
    if report.groups:
        whose += f", with {report.groups} groups besides the first one"
    click.echo(f"{report.directory}: {whose}")
    width = max((len(file.path) for file in report.files), default=0)
    for file in report.files:
        click.echo(f"  {file.path:{width}}  {file.state:12}  {file.bytes:>12,} bytes  {file.what}")
    for finding in report.findings:
        _print_finding(finding)
    counts = f"{report.bytes:,} bytes, {report.records:,} records, {report.all_checkpoints} checkpoints that verify"
    corrupt = sum(finding.level == "corruption" for finding in report.findings)
    click.echo(f"\n{'good' if report.good else f'CORRUPT in {corrupt} places'}: {counts}")


def _print_finding(finding: Finding) -> None:
    where = finding.path + (f", offset {finding.offset}" if finding.offset is not None else "")
    click.echo(f"\n{finding.level.upper()} {where}: {finding.what}")
    click.echo(f"  at the next start: {finding.meaning}")
    if finding.way_out:
        click.echo(f"  what to do: {finding.way_out}")


@command.command(
    "verify",
    epilog="""\b
Examples:
  paxos inspect verify -c node.toml
  paxos inspect verify /var/lib/paxos --json | jq '.findings[]'
  paxos inspect verify /backup/monday.paxos
  paxos inspect verify --trial -c node.toml
""",
)
@click.argument("locations", metavar="[DIR | ARCHIVE | FILE...]", nargs=-1)
@click.option(
    "--trial", is_flag=True, help="Also build each state, and compare its checksums. This needs space in $TMPDIR."
)
@cluster_id_option
@config_options
@json_option
def verify_(locations: tuple[str, ...], trial: bool, cluster_id: str | None, as_json: bool) -> None:
    """Check every byte of a stopped node, a backup or an archive.

    The default is the data directory in the settings, or with --trial their archive. The command changes nothing.
    For each problem the command prints the location, the effect at the next start, and what to do. With --trial, it also
    checks that several partial backups have all groups between them. Only the trial of a state machine of bytes needs your code.

    \b
    Exit status:
      0  nothing is corrupt; an incomplete last write is not corruption
      1  something is corrupt, or after 10 s an archive still lacks writes of the node in the settings
      2  DIR cannot be checked, for example because a node runs on it
    """
    if len(locations) > 1:
        if not trial:
            raise click.UsageError("several backups are checked together: give --trial")
        try_restore(locations, cluster_id)
        return
    (location,) = locations or [
        setting("archive", "ARCHIVE or FILE") if trial or cluster_id else str(data_directory(None))
    ]
    if is_archive(location):
        verify_archive(location, cluster_id, trial, as_json)
        return
    if not (path := Path(location)).exists():
        raise click.UsageError(f"{location} does not exist")
    if not path.is_dir():
        with refusing(), showing_progress() as progress:
            info = verify_backup(path, progress)
        print_backup(location, info, as_json)
        if trial:
            try_restore([location], None)
        return
    with refusing(), showing_progress() as progress:
        report = verify(path, progress)
    if as_json:
        click.echo(json.dumps({"good": report.good, "bytes": report.bytes, **asdict(report)}))
    else:
        _print(report)
    if not report.good:
        raise SystemExit(1)
    if trial:
        build_states(path, "replay")
