"""Reads chosen values by their instances, for programs. ``paxos inspect history`` prints the same values."""

import io
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from paxos.api.admin import open_values
from paxos.api.group import FirstGroup, SyncFirstGroup
from paxos.config import BEYOND_ALL_INSTANCES
from paxos.errors import ConfigError, NotAvailable, StorageError, group_title
from paxos.offline.backups.archive_catalog import is_archive
from paxos.offline.backups.archive_reader import group_in_archive
from paxos.offline.backups.backup_reader import fetched_group
from paxos.offline.history import ONLY_THE_BEGINNING, HistoryEntry, history
from paxos.offline.replay import GroupSource, StoredGroup
from paxos.offline.stopped_node import StoppedNode

type _Source = FirstGroup | SyncFirstGroup | str | os.PathLike[str]


def chosen_values(
    source: FirstGroup | SyncFirstGroup | str | os.PathLike[str],
    start: int,
    stop: int | None = None,
    *,
    group: str = "",
) -> list[HistoryEntry]:
    """Returns the values of the instances ``start`` to ``stop - 1``, oldest first. An instance has any number of values.

    Each entry has the fields ``instance``, ``machine``, ``value`` and ``notes``. Its other fields may change in any release.

    The log does not say what a value has done. After a change of the leader, it may have a value of ``execute`` twice, although
    the nodes have applied it once. If both copies are in the range, the second has a note.

    The function reads the log from the disk, and blocks. Any thread may call it. With asyncio, use :func:`asyncio.to_thread`.

    :param source: a node, a client with the right ``+backup``, the data directory of a stopped node, or an archive.
    :param stop: None means all instances that the source knows to be chosen.
    :param group: the name of a group. The default is the first group.
    :raises StorageError: some of the values are gone, because a checkpoint has replaced them. Or the log is corrupt.
    :raises NotAvailable: the source does not know all of the instances yet, or its node does not hold the group.
    :raises ConfigError: the group has typed classes.
    :raises UnknownGroup: there is no such group.
    """
    end = BEYOND_ALL_INSTANCES if stop is None else stop
    if not (isinstance(start, int) and isinstance(end, int) and 0 <= start <= end):
        raise ConfigError(f"start={start!r} and stop={stop!r} must be instances, with 0 <= start <= stop")
    title = group_title(group)

    def gone(first: int, last: int, wall: int) -> None:
        if last >= start:
            raise StorageError(
                f"the instances {max(first, start)} to {last} of {title} are gone. Begin at {last + 1}, or read an archive"
            )

    # The first parts of a large value may come before `start`. If a value is torn, read again from instance 0.
    for first in start, 0:
        with _opened(source, group, first, end) as log:
            if log.is_typed:
                raise ConfigError(
                    f"{title} has a typed class, so its log has changed rows and no calls. `paxos inspect history --json` "
                    "prints them. To follow the changes in a program, emit events"
                )
            if stop is not None and stop > log.end:
                raise NotAvailable(f"stop={stop}, but the source knows only the instances below {log.end} of {title}")
            found = [each for each in history(log, first, end, None, lambda *_: None, gone) if each.instance >= start]
        torn = [each for each in found if ONLY_THE_BEGINNING in each.notes]
        if not torn:
            return found
    raise StorageError(
        f"instance {torn[0].instance} of {title} has a large value whose parts are missing. Leave that instance out"
    )


@contextmanager
def _opened(source: _Source, group: str, first: int, end: int) -> Iterator[GroupSource]:
    if isinstance(source, FirstGroup | SyncFirstGroup):
        with (
            io.BufferedReader(open_values(source.admin, group, first, end)) as stream,
            fetched_group(stream, group) as log,
        ):
            yield log
    elif not isinstance(source, str | os.PathLike):
        raise ConfigError(f"source is a {type(source).__name__}. Give a node, a client or a path, and group=NAME")
    elif is_archive(source):
        with group_in_archive(os.fspath(source), group, end, since=first) as log:
            yield log
    else:
        with StoppedNode(Path(source)) as node:
            yield StoredGroup(node, group)
