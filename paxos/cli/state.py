"""``paxos state``: prints the state of a group as JSON."""

from __future__ import annotations

import sys
from contextlib import redirect_stdout
from typing import Any

import click

from paxos import ConfigError, StateMachine, StateMachineFailed
from paxos.cli.app_option import app_option, revision_option
from paxos.cli.files import showing_progress
from paxos.cli.sources import NO_END, json_text, opened, source_options
from paxos.errors import group_title
from paxos.kv import KvStateMachine
from paxos.offline import DEEPEST, machines_of, part_of, state_of, to_json
from paxos.offline.rehearsal import OtherResults, Rehearsal, replayed


@click.command(
    "state",
    epilog="""\b
Examples:
  paxos state --app bank:Bank --at unix:/run/bank/paxos.sock
  paxos state --app bank:Bank --at 10.0.0.1:7201 --group europe accounts alice   # only accounts["alice"]
  paxos state --app bank:Bank --data /var/lib/paxos --instance 1002 --depth 1
  paxos state --app bank:Bank --backup monday.paxos
  paxos state --app paxos.kv:KvStateMachine --at 10.0.0.1:6379 keys user:7       # a node of `paxos serve`
""",
)
@click.argument("part", nargs=-1)
@app_option()
@click.option("--instance", type=click.IntRange(0, NO_END - 1),
              help="Print the state after this instance.  [default: the last one]")  # fmt: skip
@click.option("--depth", type=click.IntRange(0, DEEPEST), default=DEEPEST, show_default=True,
              help="Print this many levels, and only count the items below them.")  # fmt: skip
@click.option("--backup", metavar="FILE", type=click.Path(dir_okay=False), help="A file of `paxos backup`.")
@revision_option
@source_options
def command(
    part: tuple[str, ...], app: Any, instance: int | None, depth: int, results_revision: int, group: str, **places: Any
) -> None:
    """Print the state of a group as JSON, or a PART of it: attributes, keys and indexes, one after the other.

    This command builds its own copy of the state, from a checkpoint and the log. It changes nothing. At a running node, the
    user needs the commands BACKUP and INFO. See docs/how-to/inspect.md.
    """
    report = Rehearsal(group)
    try:
        with redirect_stdout(sys.stderr):  # the user's code may print
            shown, next_ = _read(app, results_revision, report, places, instance, part, depth)
    except OtherResults as error:
        raise ConfigError(
            f"with this --app, {error.what} differ from those at the nodes. Give --app the code that the nodes run. If they "
            f"have the option results_revision, or to print this other state, give --results-revision {results_revision + 1}"
        ) from error
    except StateMachineFailed as error:
        raise StateMachineFailed(f"{error}. For the state before a failure, give an earlier --instance") from error
    line = f"{group_title(group)} " + (f"after instance {next_ - 1}" if next_ else "is new")
    if unsure := report.replayed - report.compared:
        line += f", if the nodes run the code of --app (instances whose results no checksum confirms: {unsure:,})"
    click.echo(line, err=True)
    click.echo(json_text(shown, indent=2))


def _read(
    app: Any,
    revision: int,
    report: Rehearsal,
    places: dict[str, Any],
    instance: int | None,
    part: tuple[str, ...],
    depth: int,
) -> tuple[object, int]:
    """Returns the part of the state, and the number of the instances that made it."""
    for machine in machines_of(app).values():
        if type(machine).open_files is not StateMachine.open_files:
            raise ConfigError(
                f"{type(machine).__name__} keeps its state in files, so its attributes are not its state. For a SQL database, "
                "use `paxos sql`. For a class of your own, call one of its queries with paxos.connect()"
            )
    group, end = report.group, None if instance is None else instance + 1
    with showing_progress() as progress, opened(places, group, None, end or NO_END, progress) as source:
        if end is not None and end > (known := max([source.end, *(each.instance for each in source.checkpoints)])):
            raise ConfigError(f"--instance {instance}: the last instance of {group_title(group)} here is {known - 1}")
        with replayed(source, app, revision, end, report) as copy:
            states = {
                id_: each.contents() if isinstance(each, KvStateMachine) else state_of(each)
                for id_, each in copy.machines.items()
            }
            return to_json(part_of(states if len(states) > 1 else next(iter(states.values())), part), depth), copy.next
