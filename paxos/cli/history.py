"""``paxos history``: prints the commands that the log of a group still has."""

from __future__ import annotations

import sys
from contextlib import nullcontext, redirect_stdout
from datetime import UTC, datetime
from typing import Any, Final

import click

from paxos import StateMachine
from paxos.cli.app_option import app_option
from paxos.cli.files import showing_progress
from paxos.cli.sources import NO_END, json_text, opened, source_options
from paxos.errors import listed
from paxos.kv import KvStateMachine
from paxos.kv.values import MalformedValue, described
from paxos.offline import Entry, history, to_json

#: Without ``--json``, a line has at most this many characters of a command.
SHOWN: Final = 300


def _describe(machine: StateMachine, value: bytes) -> tuple[str, dict[str, object]] | None:
    try:
        return described(value) if isinstance(machine, KvStateMachine) else None
    except MalformedValue:
        return None


def _call(entry: Entry) -> str:
    if entry.arguments is None:
        return json_text(to_json(entry.value))
    arguments = ", ".join(f"{name}={json_text(to_json(value))}" for name, value in entry.arguments.items())
    return f"{entry.command}({arguments})"


def _line(entry: Entry, call: str, as_json: bool) -> str:
    time = None if entry.time is None else datetime.fromtimestamp(entry.time, UTC).isoformat(timespec="milliseconds")
    if as_json:
        fields = {name: to_json(getattr(entry, name)) for name in Entry.__slots__ if name != "value"}
        return json_text(fields | {"time": time, "hex": entry.value.hex() if entry.arguments is None else None})
    machine = f"machine {entry.machine}: " if entry.machine else ""
    shown = call if len(call) <= SHOWN else f"{call[:SHOWN]}… ({len(entry.value):,} bytes)"
    notes = "".join(f"  [{note}]" for note in entry.notes)
    return f"{entry.instance}.{entry.index}  {time.replace('+00:00', 'Z') if time else '-'}  {machine}{shown}{notes}"


def _gap(first: int, last: int) -> None:
    click.echo(f"the log no longer has the instances {first} to {last}", err=True)


@click.command(
    "history",
    epilog="""\b
Examples:
  paxos history --app bank:Bank --at unix:/run/bank/paxos.sock
  paxos history --app bank:Bank --at 10.0.0.1:7201 --group europe --command transfer --text alice
  paxos history --app bank:Bank --data /var/lib/paxos --from 1003 --to 1003 --json
  paxos history --app paxos.kv:KvStateMachine --at 10.0.0.1:6379 --command set   # a node of `paxos serve`
""",
)
@app_option(required=False)
@click.option("--command", "names", metavar="NAME", multiple=True,
              help="Only commands with this name, such as pay or Shop.pay, in any case. You may repeat this.")  # fmt: skip
@click.option("--text", default="", help="Only commands that contain this text, as they are printed.")
@click.option("--from", "first", type=click.IntRange(0, NO_END - 1), default=0, help="The first instance.")
@click.option("--to", "last", type=click.IntRange(0, NO_END - 1), help="The last instance.")
@click.option("--limit", type=click.IntRange(min=1), help="Stop after this many commands.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object in each line, with whole arguments.")
@source_options
def command(
    app: Any, names: tuple[str, ...], text: str, first: int, last: int | None, limit: int | None, as_json: bool,
    group: str, **indexes: Any,
) -> None:  # fmt: skip
    """Print the commands that the log of a group still has, oldest first.

    Each line has the instance and the place in it, the time, and the command. Without --app, only arguments of built-in types
    are decoded. A command may have raised an exception, or may have been refused: the log does not say so. This command changes
    nothing. At a running node, the user needs the commands BACKUP and INFO. See docs/how-to/inspect.md.
    """
    if last is not None and first > last:
        raise click.UsageError(f"--from {first} is above --to {last}")
    end, count = NO_END if last is None else last + 1, 0
    wanted = {name.rpartition(".")[2].lower() for name in names}  # the line of a slow call and the metrics say Shop.pay
    seen: set[str | None] = set()
    # A bar would be torn by lines on the same terminal.
    bar = nullcontext(lambda what, done, of: None) if sys.stdout.isatty() else showing_progress()
    out, undecoded = sys.stdout, False  # the user's code may print, and the bar replaces sys.stdout
    with redirect_stdout(sys.stderr), bar as progress, opened(indexes, group, first, end, progress) as source:
        for entry in history(source, first, end, app, _describe, _gap):
            seen.add(entry.command)
            if wanted and (entry.command or "").lower() not in wanted:
                continue
            undecoded |= entry.command is not None and entry.arguments is None
            if text in (call := _call(entry)):
                click.echo(_line(entry, call, as_json), out)
                if (count := count + 1) == limit:
                    break
    if not count:
        others = listed(sorted(json_text(name) for name in seen if name))
        click.echo("found no such command" + (f". These instances have {others}" if others else ""), err=True)
    if app is None and None in seen:
        click.echo(
            "each value is shown whole. If it is a command of `paxos serve`, give --app paxos.kv:KvStateMachine",
            err=True,
        )
    if app is None and undecoded and text:
        click.echo("--text may have missed commands whose arguments need --app", err=True)
