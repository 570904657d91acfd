"""The locations at which ``paxos inspect`` reads a group: a running node, a data directory, a backup, or an archive.

``paxos export``, ``paxos sql export`` and ``paxos backup restore --as`` read groups in the same way. They all get a
:class:`GroupSource`: the checkpoints and the chosen values of one group. A running node sends these as an *excerpt*. An
*archive* is the continuous backup for point-in-time recovery. A *moment* is an instance or a time.

    --path DIR        the directory of a stopped node
    --backup FILE     a backup
    --backup ARCHIVE  an archive (only in group_before)
    --at, or none     a running node
                        -> its data directory, if it is down and the address came from the settings
                        -> the archive in the settings, if the user asks for a past that the node lacks (only in group_before)

``locations`` has these options by name. ``locations["at"]`` is also set if the address came from the settings;
:func:`_has_explicit_address` tells the two cases apart.
"""

import io
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import datetime
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple

import click

from paxos import ConfigError, PaxosError, SchemaDiffers, UnknownVersion
from paxos.cli.config_option import data_directory, has_config, setting, settings
from paxos.cli.files import exit_on_sigterm
from paxos.cli.target import NotRunning, Operator, at_option, own_node
from paxos.config import BEYOND_ALL_INSTANCES, Options
from paxos.errors import CorruptCheckpoint, DirectoryInUse, StorageError, UnknownGroup, group_title
from paxos.node.bootstrap import answering_cluster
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


class ExcerptRequest(NamedTuple):
    """Names the part of a group that a running node should send; see :mod:`paxos.remote.server.backups`."""

    mode: Literal["STATE", "LATEST", "BEFORE", "LOG", "ALL"]
    group: str
    bounds: tuple[int, ...] = ()
    """For STATE, the end instance. For BEFORE, a time in ns. For LOG, the first instance and the end."""


@contextmanager
def group_at(locations: dict[str, Any], request: ExcerptRequest, progress: Progress) -> Iterator[GroupSource]:
    """Yields a group, read from the one location that the user specified.

    Only a running node uses the mode and the bounds of ``request``. A directory or a backup yields all that it has of the group.
    """
    _check_one(locations)
    node, path, group = locations["at"], locations["path"], request.group
    try:
        with exit_on_sigterm(), ExitStack() as stack:
            if node is not None:
                try:
                    fetching = node.fetch(request.mode, group, *map(str, request.bounds), stall=_ANSWER_SECONDS)
                    stream = stack.enter_context(fetching)
                except NotRunning:
                    if _has_explicit_address() or not settings().path:
                        raise
                    path = data_directory(None)
                    click.echo(f"no node runs at {node.address}, so this is from {path}", err=True)
            if path is not None:
                yield StoredGroup(stack.enter_context(StoppedNode(path)), group, progress)
            elif node is not None:
                again = request.mode == "BEFORE"  # two passes are needed: the first maps the time to an instance
                yield stack.enter_context(fetched_group(io.BufferedReader(stream), group, progress, again=again))
            else:
                yield stack.enter_context(group_in_backup(locations["backup"], group, progress))
    except DirectoryInUse as error:
        raise ConfigError(f"a node is running on {path}: ask that node, with --at ADDRESS") from error
    except CorruptCheckpoint as error:
        raise ConfigError(f"a checkpoint is corrupt, so use another node or a backup: {error}") from error


class _GroupAtNode(NamedTuple):
    """A node's facts about a group for which it lacks the requested moment. The archive must agree with them."""

    id: int
    """0 for the first group."""
    end: int
    """The node knows that the instances below this one are chosen."""


@contextmanager
def group_before(
    locations: dict[str, Any], group: str, before: Moment | None, progress: Progress, *, since: Moment | None = None,
    latest: bool = False,
) -> Iterator[GroupSource]:  # fmt: skip
    """Yields the data of a group up to the moment ``before``. ``locations`` may also have a ``cluster_id`` for an archive.

    With ``since``, the result can only be used to list the history. It may include instances outside the requested range.
    With ``latest``, a running node first makes sure that it has all acknowledged writes.
    """
    locations = dict(locations)
    cluster_id = locations.pop("cluster_id", None)
    _check_one(locations)
    at_node = None
    if is_archive(locations.get("backup")):
        archive = locations["backup"]
    elif cluster_id is not None:  # only an archive has several clusters, so the node is not asked
        archive = _configured_archive(locations)
        if archive is None:
            raise click.UsageError("--cluster-id goes with an archive")
    else:  # read the location itself, and fall back to the archive if there is one
        asks_for_past = before is not None or since is not None or _is_group_restore()
        archive = _configured_archive(locations) if asks_for_past else None
        source = None
        with ExitStack() as stack:
            try:
                request = _excerpt_request(group, before, since, latest=latest)
                source = stack.enter_context(group_at(locations, request, progress))
                if archive is not None:
                    _require_full_history(source, before, since)
                if before is not None and since is None:
                    cut(source, before)
            except (TooEarly, UnknownGroup, NotRunning, click.UsageError) as error:  # UsageError: no data directory
                if archive is None and isinstance(error, UnknownGroup) and _configured_archive(locations):
                    raise UnknownGroup(f"{error}. To read a dropped group from the archive, give --before") from error
                if archive is None:
                    raise
                click.echo(f"{str(error).partition('. ')[0]}. So this is from the archive", err=True)
            else:
                yield source
                return
        # The source is closed now, and its files are gone. Only its plain attributes may still be read.
        cluster_id = _cluster_id_of_node(locations, source)
        if source is not None:
            at_node = _GroupAtNode(source.row.id if source.row else 0, source.end)
    with _group_from_archive(str(archive), cluster_id, group, before, since, at_node, progress) as archived:
        yield archived


@contextmanager
def _group_from_archive(
    archive: str, cluster_id: str | None, group: str, before: Moment | None, since: Moment | None,
    at_node: _GroupAtNode | None, progress: Progress,
) -> Iterator[GroupSource]:  # fmt: skip
    """Yields a group from an archive. If the archive ends before the moment, it warns.

    It refuses instead if a state is requested, and the node has later instances that the archive lacks.
    """
    # Several groups may have had this name, each with its own instances. So an instance refers to the group that the node has
    # now. A time refers to the group that had the name then.
    group_id = None
    if at_node is not None and at_node.id != 0 and not isinstance(before, datetime):
        group_id = at_node.id
    with (
        exit_on_sigterm(),
        group_in_archive(
            archive, group, before, since=since, cluster_id=cluster_id, group_id=group_id, progress=progress
        ) as source,
    ):
        if not source.complete:
            text = f"the archive has {group_title(group)} only {position_text(source.end, source.time)}"
            node_has_more = at_node is not None and at_node.id == source.id and at_node.end > source.end
            if since is None and node_has_more:
                raise StorageError(
                    f"{text}, but the node knows later instances. So writes before the moment may be missing. Look at "
                    f"`paxos status`, or take this state with --before {source.end}"
                )
            click.echo(f"{text}. Any later writes are missing", err=True)
        yield source


def _has_explicit_address() -> bool:
    """Whether the user gave ``--at``."""
    return bool(click.get_current_context().params["at"])


def _is_group_restore() -> bool:
    """Whether the command is ``paxos backup restore --as``. It may ask for a dropped group, even without a moment."""
    return bool(click.get_current_context().params.get("new_name"))


def _configured_archive(locations: dict[str, Any]) -> Any:
    """Returns the archive in the settings. Returns None if there is none, or if it may not belong to the location."""
    # With only --at, the target may not be the cluster that this machine's environment variables describe.
    if locations["at"] is None or (_has_explicit_address() and not has_config()):
        return None
    return settings("archive").options.get("archive")


def _require_full_history(source: GroupSource, before: Moment | None, since: Moment | None) -> None:
    """Raises TooEarly if an archive may have more for these moments than ``source`` has."""
    if isinstance(before, datetime):
        require_group(source, before)
    if since:  # 0 means that the user gave no start, so any history that the node still has is enough
        require_values(source, since)


def running_cluster() -> str | None:
    """Returns the cluster id that a node in the settings reports, or None if no such node answers."""
    with suppress(PaxosError, click.UsageError):
        if id_ := id_of(own_node().run(Operator.cluster_token)):
            return id_
    with suppress(PaxosError, click.UsageError):  # the own node may be the only lost one, or have no port for clients
        cluster, given = setting("cluster", "--cluster"), settings("tls", "secret")
        return answering_cluster(cluster, given.node_id or min(cluster), Options(**given.options))
    return None


def _cluster_id_of_node(locations: dict[str, Any], source: GroupSource | None) -> str | None:
    """Returns the cluster id from the node's directory if ``source`` came from there. Otherwise asks the node."""
    if isinstance(source, StoredGroup):
        return id_of(source.cluster_token)
    try:
        return id_of(locations["at"].run(Operator.cluster_token)) or None
    except NotRunning:
        return None


def _excerpt_request(group: str, before: Moment | None, since: Moment | None, *, latest: bool) -> ExcerptRequest:
    if latest:
        return ExcerptRequest("LATEST", group)
    end = before if isinstance(before, int) else BEYOND_ALL_INSTANCES
    if since is not None:  # LOG takes only instances, so a time leaves that side of the range open
        return ExcerptRequest("LOG", group, (since if isinstance(since, int) else 0, end))
    if isinstance(before, datetime):
        return ExcerptRequest("BEFORE", group, (wall_at(before),))
    return ExcerptRequest("STATE", group, (end,))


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
