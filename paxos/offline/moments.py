"""A moment in the history of a group: an instance or a time, as in ``--before``.

The tools use this module to cut a history at a moment, or to list a range of it. ``wall`` is always a timestamp from the log:
the leader's time in ns since 1970, or 0 if an instance has none.
"""

from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, datetime, timedelta
from os import PathLike
from typing import Final

from paxos.errors import ConfigError, StorageError, group_title
from paxos.group.checkpoints.snapshot import position_of
from paxos.group.system.agreed import wall_of
from paxos.group.system.answers import Runs
from paxos.machine.context import epoch_at
from paxos.offline.replay import GroupSource

#: An instance, or a time with a zone. A time stands for the first instance whose timestamp is at or after that time.
#: That timestamp is ignored if a later instance falls below the time again: the clocks were ahead, and ``reset_time`` was called.
Moment = int | datetime
#: A timestamp within this many ns of the given time is never ignored: the user probably copied it from the history.
PRECISION_NS: Final = 10**6
#: Gets the first and the last of some missing instances, and the time of the next instance in ns, or 0.
Gap = Callable[[int, int, int], object]

_1970: Final = datetime.fromtimestamp(0, UTC)


class TooEarly(StorageError):
    """A node, a backup or an archive does not reach back to a moment."""


def wall_at(time: datetime) -> int:
    """Returns a time in ns since 1970. The result is at least 1, because 0 means no timestamp. A float would not be exact."""
    return max((time - _1970) // timedelta(microseconds=1) * 1000, 1)


def time_text(wall: int) -> str:
    """Formats a time given in ns. Rounds down, so the state before an instance's printed time excludes that instance."""
    return (_1970 + timedelta(microseconds=wall // 1000)).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def position_text(end: int, wall: int) -> str:
    """Describes the state after the instances below ``end``. ``wall`` is the last timestamp in these instances."""
    return (f"as of {time_text(wall)}, " if wall else "") + (f"after instance {end - 1}" if end else "as it was made")


def has_reached(moment: Moment, instance: int, wall: int) -> bool:
    """Returns whether an instance with this wall time is at a moment, or after it."""
    return instance >= moment if isinstance(moment, int) else wall >= wall_at(moment)


def between(
    instances: Iterable[tuple[int, Runs]], since: Moment, before: Moment, source: GroupSource, gap: Gap
) -> Iterator[tuple[int, float | None, Runs]]:
    """Yields the instances from one moment up to another, with their times in seconds."""
    expected = since if isinstance(since, int) else 0  # a higher next instance means a gap
    begun = False
    end = before if isinstance(before, int) else source.end
    for instance, runs in instances:
        if instance >= end:
            break
        wall = wall_of(runs)
        begun = begun or has_reached(since, instance, wall)
        if instance > expected and (begun or not wall):
            gap(expected, instance - 1, wall)
        if has_reached(before, instance, wall):
            return
        expected = max(expected, instance + 1)
        if begun:
            yield instance, wall // 1000 / 1e6 or None, runs  # never rounded up, because users give it to --before
    if expected < min(end, source.end):  # a tombstone may have lowered the end of the source
        gap(expected, min(end, source.end) - 1, 0)


def require_past(moment: Moment | None, location: object = "") -> None:
    """Raises ConfigError for a future time. The state before it would still contain the mistake that the user wants to undo."""
    is_real = isinstance(location, str | PathLike)  # a simulated archive has its own clock
    if is_real and isinstance(moment, datetime) and wall_at(moment) > (now := wall_at(datetime.now(UTC))):
        raise ConfigError(
            f"{moment.isoformat()} is in the future: this machine has the time {time_text(now)}. Check the date and the zone, "
            "or name an instance. For the newest state, name no moment"
        )


def require_group(source: GroupSource, time: datetime) -> None:
    """Raises TooEarly if the group was created or restored after ``time``. Another group may have had its name at that time."""
    if source.row is not None and source.row.epoch > epoch_at(wall_at(time)):
        raise TooEarly(f"{group_title(source.name)} was made or restored after this moment")


def require_values(source: GroupSource, since: Moment) -> None:
    """Raises TooEarly unless a source certainly has all instances from a moment on."""
    if (earliest := source.earliest()) is None:
        raise _gone(source)
    first = earliest[0] if source.is_typed else source.first  # a write set cannot be read without its state
    if has_reached(since, first - 1, earliest[1]):
        raise _gone(source)


def cut(source: GroupSource, before: Moment) -> None:
    """Truncates a source at a moment. Keeps all skips, because the record of a skip may come after the moment.

    :raises TooEarly: the checkpoints and the log do not reach back so far.
    :raises ConfigError: the group has not reached this instance.
    """
    start = wall = 0
    for each in source.checkpoints:
        time = 0 if isinstance(before, int) else position_of(source.store, each)[1]
        if not has_reached(before, each.instance - 1, time):
            start, wall = each.instance, time
            break
    if start < min(source.first, source.end) and not (start and start == before):
        raise _gone(source)
    end = before if isinstance(before, int) else _end_at(source, start, wall, wall_at(before))
    if end > (known := max(source.end, start)):
        raise ConfigError(f"the last instance of {group_title(source.name)} here is {known - 1}, so {end} is too high")
    source.limit(start, end)


def _end_at(source: GroupSource, end: int, last: int, limit: int) -> int:
    """Returns the instance for the time ``limit``, searching from ``end`` on. ``last`` is the last timestamp before ``end``."""
    reached = None  # the first instance at or after `limit`, unless a later timestamp has gone back below it
    for instance, runs in source.instances(end):
        if instance != end:
            break
        if (wall := wall_of(runs)) >= limit:
            if not last:  # an empty state would mislead, because a dropped group may have had this name at that time
                raise TooEarly(f"{group_title(source.name)} begins only with instance {end}, at {time_text(wall)}")
            if wall < limit + PRECISION_NS:
                return end
            reached = reached or end
        elif wall:
            reached = None
        end, last = end + 1, wall or last
    if reached:
        return reached
    if end < source.end:
        raise TooEarly(f"the node has deleted instance {end} from its log meanwhile")
    return end


def _gone(source: GroupSource) -> TooEarly:
    text = f"the values of {group_title(source.name)} for this moment are gone"
    if (earliest := source.earliest()) is not None:
        text += f". The earliest state here is {position_text(*earliest)}: --before {earliest[0]}"
    return TooEarly(f"{text}. Another node, an older backup or an archive may reach further back")
