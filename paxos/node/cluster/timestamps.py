"""Tells the engine the wall clock and the version for its timestamps, and proposes a batch if an idle group needs a timestamp.

Every node does this for all its groups, so a new leader stamps its first batch without waiting for Python (rule 37).

State machines read no clock. The leader puts a *timestamp* into its batches, so all replicas see the same times: the *agreed
time*, which follows the wall clocks, and the *steady time*, which never advances faster than real time. A timestamp also brings
a new *version* of a state machine's rules into force. An idle group needs one for such a version, and when a timer is due.
"""

import itertools
import logging
import weakref
from collections.abc import Callable, Iterable, Mapping
from typing import Final, NamedTuple, Protocol

from paxos.errors import how_to_name
from paxos.group.group_runtime import GroupRuntime
from paxos.group.leader_calls import propose_timestamp
from paxos.group.members.leadership import Leader
from paxos.group.tasks.runner import Tasks
from paxos.machine.inspection import UNVERSIONED

#: The shortest wait for a timer, in seconds. It limits the rate of instances if a state machine's timer is always due.
MIN_WAIT_SECONDS: Final = 0.01
#: Seconds until a node rechecks whether a due timestamp was chosen.
CHECK_AGAIN_SECONDS: Final = 0.25
#: The longest wait for a timer, in seconds. A longer wait is split into several.
MAX_WAIT_SECONDS: Final = 3600
#: The time since the last timestamp is known only in memory, so a restart loses it. Therefore a leader writes a
#: timestamp after SAVE_SHARE of a timer's delay has passed: at least SAVE_AFTER_SECONDS, and at most ``MAX_WAIT_SECONDS``.
SAVE_SHARE, SAVE_AFTER_SECONDS = 1 / 20, 60
#: A close writes no timestamp if at most this many ns are at stake: until a timer is due, or else since the last write set.
DUE_SOON_NS: Final = 10**9
#: Seconds between the instances that bring a new version to idle groups.
SPACING_SECONDS: Final = 0.002
#: The engine gets a new offset once the wall clock has drifted by this many ns against the steady clock.
DRIFT_NS: Final = 10**6
#: If the wall clock of a majority jumps by this many ns, the timers at dates are planned anew.
JUMP_NS: Final = 10**9
#: In each second, a node asks at most so many groups for time that it has missed. More could keep an overloaded node late.
ASKED_GROUPS_AT_ONCE: Final = 10
#: An agreed time that is this many seconds ahead of the wall clocks raises an alarm.
FAR_AHEAD_SECONDS: Final = 60
#: The steady time advances by this share of the measured time; see native/engine/_timeline.pyx.
STEADY_SHARE: Final = 0.999
#: The arguments of the engine's ``set_timestamps`` with which each group begins.
NO_VERSION: Final = (0, False)


class _Seen(NamedTuple):
    """The newest steady time of a group with a timer. This node has noticed it at ``at`` (ns), under this ``leader``."""

    steady: int
    at: int
    leader: Leader | None


class RuleVersions(Protocol):
    """The versions of the rules; see :class:`paxos.node.cluster.versions.Versions`."""

    bootstrapped: bool

    def wanted(self, kind: str) -> int: ...


class Timestamps:
    """The timestamps of all ``running`` groups of a node. Use it on the applying thread, except where a method says otherwise.

    ``wall()`` reads the wall clock in ns.
    """

    def __init__(
        self,
        first: GroupRuntime,
        running: Mapping[int, GroupRuntime],
        tasks: Tasks,
        versions: RuleVersions,
        wall: Callable[[], int],
    ) -> None:
        self._engine = first.engine.node
        self._tasks = tasks
        self._versions = versions
        self._running = running
        self._wall = wall
        self._wall_offset: int | None = None  # the last offset passed to the engine
        self._majority_offset = 0  # that of the majority's wall clock, at the last check
        # These have the ids of groups as keys.
        self._engine_settings: dict[int, tuple[int, bool]] = {}  # the last arguments passed to `set_timestamps`
        self._timers: dict[int, int] = {}  # the time in ns at which the timestamp is checked again
        self._seen: dict[int, _Seen] = {}
        #: The steady time is at most this number plus the clock of the node. group/calls/_batches.pyx uses and sets it, too.
        self.bounds: dict[int, int] = {}
        #: The groups whose state machines have ``wake_at``.
        self.with_timers: dict[int, GroupRuntime] = {}
        self._ahead: dict[int, None] = {}  # the groups whose agreed time has raised the alarm
        self._late: dict[int, None] = {}  # the groups that wait to ask for the time that this node has missed

    def forget(self, group: GroupRuntime) -> None:
        """Call this when a group is closed."""
        for table in (self._engine_settings, self._timers, self._seen, self.bounds, self.with_timers, self._ahead):
            table.pop(group.id, None)

    # -- the wall clock

    def check_clocks(self, changed: Iterable[int]) -> None:
        """Tells the engine the wall clock. Raises an alarm for each ``changed`` group whose agreed time is far ahead.

        Call this before the engine starts, and then once a second.
        """
        wall = self._wall()
        offset = wall - self._tasks.now()  # in this order, a pause cannot make the wall clock seem later
        if self._wall_offset is None or abs(offset - self._wall_offset) > DRIFT_NS:
            self._wall_offset = offset
            self._engine.set_wall_clock(offset)
        before, self._majority_offset = self._majority_offset, self._engine.majority_wall_offset()
        if before and self._majority_offset - before > JUMP_NS:
            for timed in self.with_timers.values():
                if timed.agreed.due is not None and not timed.agreed.runs_timers:
                    propose_timestamp(timed)
        for id_ in changed:
            if (group := self._running.get(id_)) is None:
                continue
            if group.leader_work.misses_time:
                self._late[id_] = None
            # An old stamp does not raise the alarm, and neither does the clock of this node alone.
            ahead = (group.agreed.times.time - max(group.agreed.times.wall, wall)) / 1e9
            if ahead <= FAR_AHEAD_SECONDS / 2:
                self._ahead.pop(id_, None)
            elif ahead > FAR_AHEAD_SECONDS and id_ not in self._ahead:
                self._ahead[id_] = None
                option, owner = how_to_name(group.name)
                group.alarms.sound(
                    "time-ahead",
                    "the agreed time is %.0f s ahead of the wall clocks of a majority. Leases, timers and the keys of "
                    "execute are not affected. Dates are, such as the deadlines of Redis keys. Correct the clocks if "
                    "they are still wrong. Then set the time back: paxos admin reset-time%s --at ADDRESS, or "
                    "%s.admin.reset_time() in your own service",
                    ahead, option, owner, level=logging.ERROR,
                )  # fmt: skip
        for id_ in [*itertools.islice(self._late, ASKED_GROUPS_AT_ONCE)]:
            del self._late[id_]
            if id_ in self._running:
                self._running[id_].leader_work.check_time()

    # -- the steady time, as callers need it

    def note_answer(self, group: GroupRuntime, proposed_at: int) -> None:
        """Call this after applying a record that this node proposed at ``proposed_at`` (ns, by its own clock)."""
        self.bounds[group.id] = group.agreed.times.steady - proposed_at

    def steady_bound(self, group: GroupRuntime) -> int | None:
        """Returns an upper bound in ns for the steady time of a group. May be called on any thread.

        None: ``note_answer`` was not called yet. The log alone gives no bound, because its last instance may be old.
        """
        offset = self.bounds.get(group.id)
        return None if offset is None else self._tasks.now() + offset

    # -- versions and timers

    def update_all(self) -> None:
        """Call this after the version of a kind has changed."""
        for number, group in enumerate(self._running.values()):
            self.update(group, MIN_WAIT_SECONDS + number * SPACING_SECONDS)

    def update(self, group: GroupRuntime, least: float = MIN_WAIT_SECONDS) -> None:
        """Call this after the agreed state of a group has changed. A timer waits at least for ``least`` seconds."""
        agreed, bootstrapped = group.agreed, self._versions.bootstrapped
        version = agreed.version_to_announce(self._versions.wanted(group.kind))
        awaits_bootstrap = agreed.known != UNVERSIONED and not bootstrapped
        timestamps = version, awaits_bootstrap
        if timestamps != self._engine_settings.get(group.id, NO_VERSION):
            self._engine_settings[group.id] = timestamps
            group.engine.set_timestamps(*timestamps)
        if agreed.has_timers:
            self.with_timers[group.id] = group
        if agreed.due is None:
            self._seen.pop(group.id, None)
        elif (seen := self._seen.get(group.id)) is None or seen.steady != agreed.times.steady:
            self._seen[group.id] = _Seen(agreed.times.steady, self._tasks.now(), group.leadership.now)
        if (left := self._seconds_until_needed(group)) is not None:
            self._set_timer(group, max(min(left, MAX_WAIT_SECONDS), least))

    def save_time(self, group: GroupRuntime) -> None:
        """Call this when the node begins to close. Logs the elapsed time, which a typed class or a timer could otherwise lose."""
        due, seen = group.agreed.due, self._seen.get(group.id)
        left = None if due is None or seen is None else due - seen.steady - (self._tasks.now() - seen.at)
        if (group.leader_work.unlogged_ns if left is None else left) > DUE_SOON_NS:
            propose_timestamp(group)

    def _seconds_until_needed(self, group: GroupRuntime) -> float | None:
        """Returns the seconds until a group needs a timestamp, or None if it needs none."""
        agreed, seen = group.agreed, self._seen.get(group.id)
        if group.closed or group.error is not None:
            return None
        if agreed.version_to_announce(self._versions.wanted(group.kind)):
            return 0
        if agreed.due is None or seen is None:
            return None
        if group.leads() and group.leadership.now != seen.leader:
            return 0  # a new leader logs the time that it has measured, which a restart would lose
        wait = (agreed.due - seen.steady) / STEADY_SHARE / 1e9
        spread = 1 - group.id * 37 % 256 / 1024  # jitter, so that the groups do not all wake at once
        return (
            min(wait, min(max(wait * SAVE_SHARE, SAVE_AFTER_SECONDS), MAX_WAIT_SECONDS) * spread)
            - (self._tasks.now() - seen.at) / 1e9
        )

    def _set_timer(self, group: GroupRuntime, seconds: float) -> None:
        at = self._tasks.now() + int(seconds * 1e9)
        if at < self._timers.get(group.id, at + 1):
            self._timers[group.id] = at
            alive = weakref.ref(group)  # the timer may outlast a dropped group by an hour
            self._tasks.background.later(seconds, lambda: self._stamp_if_due(alive(), at))

    def _stamp_if_due(self, group: GroupRuntime | None, timer: int) -> None:
        if group is None or group.closed or self._timers.get(group.id) != timer:
            return  # an earlier timer has replaced this one
        del self._timers[group.id]
        left = self._seconds_until_needed(group)
        if left is None:
            return
        if left <= 0:
            propose_timestamp(group)
        self.update(group, group.peers.stretch(CHECK_AGAIN_SECONDS) if left <= 0 else MIN_WAIT_SECONDS)
