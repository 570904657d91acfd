"""``paxos backup restore --as``: brings one group back under a new name, in the running cluster."""

import json
import sys
from collections.abc import Callable, Sequence
from contextlib import redirect_stdout
from dataclasses import asdict
from pathlib import Path
from typing import Any

import click

from paxos import ConfigError
from paxos.cli.app_option import app_option, revision_option
from paxos.cli.config_option import app_of, revision_of
from paxos.cli.files import showing_progress
from paxos.cli.inspect_sources import advising_on_code, group_before
from paxos.cli.params import before_option, parse_nodes, parsed
from paxos.cli.target import Target, at_option
from paxos.errors import group_title, shell_command
from paxos.offline.backups.archive_catalog import is_archive
from paxos.offline.backups.restore_group import restore_group
from paxos.offline.moments import Moment
from paxos.offline.rehearsal import OtherResults


def group_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Adds the options of :func:`bring_back`. Each is None unless the user gives it."""
    for option in (
        revision_option,
        app_option,
        click.option("--voters", metavar="1,2,…", callback=parsed(parse_nodes),
                     help="The nodes of the new group.  [default: those of the old one, if it was pinned]"),
        click.option("--kind", help="The kind of the new group.  [default: that of the old one]"),
        before_option,
        click.option("--as", "new_name", metavar="NAME", help="Bring one group back under this new name."),
        click.option("--group", metavar="NAME",
                     help="The group to bring back, or that of the instance in --before.  [default: the main state machine]"),
    ):  # fmt: skip
        option(command)
    return at_option(command)


def bring_back(
    files: Sequence[str], *, at: Target, group: str | None, new_name: str, before: Moment | None, kind: str | None,
    voters: Sequence[int] | None, app: Any, results_revision: int | None, cluster_id: str | None, as_json: bool,
) -> None:  # fmt: skip
    """Runs the command. Without ``files``, the state comes from the node ``at``."""
    if len(files) > 1 or "-" in files:
        raise click.UsageError("one group comes from one archive, file or directory")
    group, revision = group or "", revision_of(results_revision)
    locations: dict[str, Any] = {"at": None if files else at, "path": None, "backup": None, "cluster_id": cluster_id}
    for file in files:
        locations |= {"path": Path(file)} if Path(file).is_dir() and not is_archive(file) else {"backup": file}
    at.run(lambda client: client.members())  # connect first: `at.run` adds command-line advice to errors
    try:
        with (
            redirect_stdout(sys.stderr),  # the user's code may print
            showing_progress() as progress,
            group_before(locations, group, before, progress) as source,
            advising_on_code(group),
        ):
            factory = app or app_of(kind or source.kind, required=not source.is_typed)
            made = restore_group(
                source, factory, new_name, at=at.address, kind=kind, voters=voters,
                results_revision=revision, **at.keywords(),
            )  # fmt: skip
    except OtherResults as error:
        raise ConfigError(
            f"with this code, {error.what} differ from those at the nodes, so nothing was changed. Use the code that "
            f"the nodes ran. To restore this other state, give --results-revision {revision + 1}"
        ) from error
    except BaseException as error:
        for note in getattr(error, "__notes__", ()):
            click.echo(note, err=True)
        raise
    if as_json:
        click.echo(json.dumps(asdict(made)))
        return
    click.echo(f"The group {new_name!r} has the state of {group_title(group)} before instance {made.instances}.")
    click.echo(f"Its timers, outbox and queues wait for: {shell_command('paxos admin resume', group=new_name)}")
    if made.warning:
        click.echo(f"warning: {made.warning}", err=True)
