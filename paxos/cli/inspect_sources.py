"""The locations at which ``paxos inspect`` reads a group: a running node, a data directory, a backup, or an archive."""

from __future__ import annotations

import io
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from datetime import datetime
from pathlib import Path
from typing import Any, Final

import click

from paxos import ConfigError, PaxosError, SchemaDiffers, UnknownVersion
from paxos.cli.config_option import data_directory, has_config, settings
from paxos.cli.files import exit_on_sigterm
from paxos.cli.target import NotRunning, Operator, at_option, own_node
from paxos.config import BEYOND_ALL_INSTANCES
from paxos.errors import CorruptCheckpoint, DirectoryInUse, StorageError, UnknownGroup, group_title
from paxos.offline import id_of
from paxos.offline.backups.archive_catalog import is_archive
from paxos.offline.backups.archive_reader import group_in_archive
from paxos.offline.backups.backup_reader import fetched_group, group_in_backup
from paxos.offline.moments import Moment, TooEarly, cut, position_text, require_group, require_values, wall_at
from paxos.offline.replay import GroupSource, StoredGroup
from paxos.offline.stopped_node import Progress, StoppedNode

#: Timeout for one answer, in seconds. It is long because the node may have to read its whole log.
_ANSWER_SECONDS: Final = 600.0

cluster_id_option = click.option("--cluster-id", metavar="ID", help="The cluster, if the archive has several.")


def archive_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Adds the options ``backup`` and ``cluster_id``, for :func:`group_before`."""
    cluster_id_option(command)
    return click.option("--backup", metavar="FILE|ARCHIVE", help="A backup, or the folder or URL of an archive.")(
        command
    )


def _check_one(locations: dict[str, Any]) -> None:
    if sum(location is not None for location in locations.values()) != 1:
        raise click.UsageError(f"give exactly one of {', '.join(f'--{name}' for name in locations)}")


def node_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Adds the options ``at`` and ``path``."""
    click.option("--path", metavar="DIR", type=click.Path(exists=True, file_okay=False, path_type=Path),
                 help="The data directory of a stopped node.")(command)  # fmt: skip
    return at_option(command)


@contextmanager
def group_at(locations: dict[str, Any], args: list[str], progress: Progress) -> Iterator[GroupSource]:
    """Yields a group, read from the one location that the user specified. ``locations`` maps option names to their values.

    ``args`` is the request for an excerpt from a running node; see :mod:`paxos.remote.server.backups`. ``args[1]`` is the group.
    """
    _check_one(locations)
    path, group = locations["path"], args[1]
    try:
        with exit_on_sigterm(), ExitStack() as stack:
            if locations["at"] is not None:
                try:
                    stream = stack.enter_context(locations["at"].fetch(*args, stall=_ANSWER_SECONDS))
                except NotRunning:
                    if click.get_current_context().params["at"] or not settings().path:
                        raise
                    path = data_directory(None)
                    click.echo(f"no node runs at {locations['at'].address}, so this is from {path}", err=True)
            if path is not None:
                yield StoredGroup(stack.enter_context(StoppedNode(path)), group, progress)
            elif locations["at"] is not None:
                again = args[0] == "BEFORE"  # two passes are needed: the first maps the time to an instance
                yield stack.enter_context(fetched_group(io.BufferedReader(stream), group, progress, again=again))
            else:
                yield stack.enter_context(group_in_backup(locations["backup"], group, progress))
    except DirectoryInUse as error:
        raise ConfigError(f"a node is running on {path}: ask that node, with --at ADDRESS") from error
    except CorruptCheckpoint as error:
        raise ConfigError(f"a checkpoint is corrupt, so use another node or a backup: {error}") from error


@contextmanager
def group_before(
    locations: dict[str, Any], group: str, before: Moment | None, progress: Progress, *, since: Moment | None = None,
    latest: bool = False,
) -> Iterator[GroupSource]:  # fmt: skip
    """Yields the data of a group up to the moment ``before``. For ``locations``, see :func:`group_at`.

    ``locations`` may also name an archive in ``backup``, with a ``cluster_id``. The configured archive is used instead of the
    node if the node has no data for that moment, or if ``cluster_id`` is given.

    With ``since``, the result can only be used to list the history. It may include instances outside the requested range.
    With ``latest``, a running node first makes sure that it has all acknowledged writes.
    """
    locations = dict(locations)
    cluster_id, archive, known = locations.pop("cluster_id", None), locations.get("backup"), None
    _check_one(locations)
    if cluster_id is not None and not is_archive(archive):
        if (archive := _archive_of_node(locations)) is None:
            raise click.UsageError("--cluster-id goes with an archive")
    elif not is_archive(archive):
        restores = click.get_current_context().params.get("new_name")  # a restore may ask for a dropped group
        is_past = before is not None or since is not None or restores
        archive = _archive_of_node(locations) if is_past else None
        with ExitStack() as stack:
            try:
                args = ["LATEST", group] if latest else _args(group, before, since)
                known = stack.enter_context(group_at(locations, args, progress))
                _prepare(known, before, since, strict=archive is not None)
            except (TooEarly, UnknownGroup, NotRunning, click.UsageError) as error:  # UsageError: no data directory
                if archive is None and isinstance(error, UnknownGroup) and _archive_of_node(locations):
                    raise UnknownGroup(f"{error}. To read a dropped group from the archive, give --before") from error
                if archive is None:
                    raise
                click.echo(f"{str(error).partition('. ')[0]}. So this is from the archive", err=True)
            else:
                yield known
                return
        cluster_id = _cluster_id(locations, known)
    # Pin the group id: a re-created group with the same name numbers its instances differently.
    id_ = known.row.id if known and known.row and not isinstance(before, datetime) else None
    with (
        exit_on_sigterm(),
        group_in_archive(
            str(archive), group, before, since=since, cluster_id=cluster_id, group_id=id_, progress=progress
        ) as source,
    ):
        if not source.complete:
            text = f"the archive has {group_title(group)} only {position_text(source.end, source.time)}"
            if since is None and known and known.end > source.end and source.id == (known.row.id if known.row else 0):
                raise StorageError(
                    f"{text}, but the node knows later instances. So writes before the moment may be missing. Look at "
                    f"`paxos status`, or take this state with --before {source.end}"
                )
            click.echo(f"{text}. Any later writes are missing", err=True)
        yield source


def _archive_of_node(locations: dict[str, Any]) -> Any:
    # With only --at, the target may not be the cluster that this machine's environment variables describe.
    if locations["at"] is None or (click.get_current_context().params["at"] and not has_config()):
        return None
    return settings("archive").options.get("archive")


def _prepare(source: GroupSource, before: Moment | None, since: Moment | None, *, strict: bool) -> None:
    """Truncates ``source`` at ``before``. Raises TooEarly if it lacks the data or, with ``strict``, an archive may have more."""
    if strict and isinstance(before, datetime):
        require_group(source, before)
    if strict and since:  # without a start moment, any history that the node still has is enough
        require_values(source, since)
    if before is not None and since is None:
        cut(source, before)


def running_cluster() -> str | None:
    """Returns the cluster id that the configured node reports, or None if that node does not answer."""
    try:
        return id_of(own_node().run(Operator.cluster_token)) or None
    except (PaxosError, click.UsageError):
        return None


def _cluster_id(locations: dict[str, Any], known: GroupSource | None) -> str | None:
    if isinstance(known, StoredGroup):
        return id_of(known.cluster_token)
    try:
        return id_of(locations["at"].run(Operator.cluster_token)) or None
    except NotRunning:
        return None


def _args(group: str, before: Moment | None, since: Moment | None) -> list[str]:
    end = str(before if isinstance(before, int) else BEYOND_ALL_INSTANCES)
    if since is not None:
        return ["LOG", group, str(since if isinstance(since, int) else 0), end]
    return (
        ["STATE", group, end] if before is None or isinstance(before, int) else ["BEFORE", group, str(wall_at(before))]
    )


@contextmanager
def advising_on_code(group: str) -> Iterator[None]:
    """Rewrites the advice in errors about mismatched code, because the original advice is for a node, not for a tool."""
    try:
        yield
    except (SchemaDiffers, UnknownVersion) as error:
        hint = "" if group else ". If this class belongs to a named group, add --group NAME"
        raise ConfigError(
            f"{str(error).partition('. ')[0]}. Run this command in a checkout from the time of these data{hint}"
        ) from error
