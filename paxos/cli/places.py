"""The places at which ``paxos inspect`` reads a group: a running node, a data directory, or a backup."""

from __future__ import annotations

import io
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

import click

from paxos import ConfigError, SchemaDiffers, UnknownVersion
from paxos.cli.config_option import data_directory, settings
from paxos.cli.files import exit_on_sigterm
from paxos.cli.params import NO_END
from paxos.cli.target import NotRunning, at_option
from paxos.errors import DamagedCheckpoint, DirectoryInUse
from paxos.offline import GroupSource, StoppedNode, StoredGroup, fetched_group, group_in_backup
from paxos.offline.moments import Moment, cut, wall_at
from paxos.offline.stopped_node import Progress

#: Seconds for one answer. The node may have to read its whole log for it.
_PATIENCE: Final = 600.0

backup_option = click.option(
    "--backup", metavar="FILE", type=click.Path(dir_okay=False), help="A file of `paxos backup create`."
)


def node_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Adds the options ``at`` and ``path``."""
    click.option("--path", metavar="DIR", type=click.Path(exists=True, file_okay=False, path_type=Path),
                 help="The data directory of a stopped node.")(command)  # fmt: skip
    return at_option(command)


@contextmanager
def group_at(places: dict[str, Any], words: list[str], progress: Progress) -> Iterator[GroupSource]:
    """Yields a group at the one place that the user has named. ``places`` has the values of the options, by their names.

    ``words`` ask a running node for an excerpt; see :mod:`paxos.server.backups`. The second one is the name of the group.
    """
    if sum(place is not None for place in places.values()) != 1:
        raise click.UsageError(f"give exactly one of {', '.join(f'--{name}' for name in places)}")
    path, group = places["path"], words[1]
    try:
        with exit_on_sigterm(), ExitStack() as stack:
            if places["at"] is not None:
                try:
                    stream = stack.enter_context(places["at"].fetch(*words, stall=_PATIENCE))
                except NotRunning:
                    if click.get_current_context().params["at"] or not settings().path:
                        raise
                    path = data_directory(None)
                    click.echo(f"no node runs at {places['at'].address}, so this is from {path}", err=True)
            if path is not None:
                yield StoredGroup(stack.enter_context(StoppedNode(path)), group, progress)
            elif places["at"] is not None:
                again = words[0] == "BEFORE"  # the first pass finds the instance of the time
                yield stack.enter_context(fetched_group(io.BufferedReader(stream), group, progress, again=again))
            else:
                yield stack.enter_context(group_in_backup(places["backup"], group, progress))
    except DirectoryInUse as error:
        raise ConfigError(f"a node is running on {path}: ask that node, with --at ADDRESS") from error
    except DamagedCheckpoint as error:
        raise ConfigError(f"a checkpoint is damaged, so use another node or a backup: {error}") from error


@contextmanager
def group_before(
    places: dict[str, Any], group: str, before: Moment | None, progress: Progress, *, since: Moment | None = None
) -> Iterator[GroupSource]:
    """Yields a group that ends at the moment ``before``. For ``places``, see :func:`group_at`.

    With ``since``, it is only good for a history, and may have more instances than those between the two moments.
    """
    with group_at(places, _words(group, before, since), progress) as source:
        if before is not None and since is None:
            cut(source, before)
        yield source


def _words(group: str, before: Moment | None, since: Moment | None) -> list[str]:
    end = str(before if isinstance(before, int) else NO_END)
    if since is not None:
        return ["LOG", group, str(since if isinstance(since, int) else 0), end]
    return (
        ["STATE", group, end] if before is None or isinstance(before, int) else ["BEFORE", group, str(wall_at(before))]
    )


@contextmanager
def advising_on_code(group: str) -> Iterator[None]:
    """Gives the errors about code that does not fit the advice for a tool. Their own advice is for a node."""
    try:
        yield
    except (SchemaDiffers, UnknownVersion) as error:
        hint = "" if group else ". If --app is the class of a named group, add --group NAME"
        raise ConfigError(
            f"{str(error).partition('. ')[0]}. Give --app the code that was in force: run this command in a checkout of "
            f"that time, or get its frozen copy back from your version control{hint}"
        ) from error
