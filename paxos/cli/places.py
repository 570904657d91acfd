"""The places at which ``paxos inspect`` reads a group: a running node, a data directory, or a backup."""

from __future__ import annotations

import io
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

import click

from paxos import ConfigError
from paxos.cli.config_option import data_directory, settings
from paxos.cli.files import exit_on_sigterm
from paxos.cli.target import NotRunning, at_option
from paxos.errors import DamagedCheckpoint, DirectoryInUse
from paxos.offline import GroupSource, StoppedNode, StoredGroup, fetched_group, group_in_backup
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
                yield stack.enter_context(fetched_group(io.BufferedReader(stream), group, progress))
            else:
                yield stack.enter_context(group_in_backup(places["backup"], group, progress))
    except DirectoryInUse as error:
        raise ConfigError(f"a node is running on {path}: ask that node, with --at ADDRESS") from error
    except DamagedCheckpoint as error:
        raise ConfigError(f"a checkpoint is damaged, so use another node or a backup: {error}") from error
