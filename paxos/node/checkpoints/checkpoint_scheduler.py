"""Decides when the groups of a node make their checkpoints: a few at a time, so that the node can do other work.

A group asks ``may_begin``. If the answer is no, it joins ``waiting``, and ``start_waiting`` later gives it its turn. A *mirror*
is a child process that makes a checkpoint from a second copy of the state. It takes much memory, so it has its own limit.

All groups share one log, and a segment can be deleted only when no group needs it. So while the log is long, a *pass* visits all
groups, and begins the checkpoints that are due. Other checkpoints are begun by a timer, or to shorten the replay at a restart.
"""

import itertools
from collections import deque
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from paxos.group.checkpoints.checkpoint_manager import CheckpointManager
from paxos.group.group_runtime import GroupRuntime
from paxos.native.engine._node_engine import NodeEngine
from paxos.node.maintenance import Maintenance

#: Checkpoints are due if the replay time that they would save exceeds their total cost by this many ns.
REPLAY_NS: Final = 3_000_000_000
#: The largest number of groups that make a checkpoint at the same time.
GROUPS_AT_ONCE: Final = 4
#: The largest number of mirrors at a time. Another mirror begins only if all running ones have stalled.
MOST_MIRRORS: Final = 3
#: A group whose state machine is busy on its own thread keeps its turn for the mirror for this many ns.
SLOT_HELD_NS: Final = 3_000_000_000
#: The ns between two passes that look for groups that pin old log segments. Passes run only while the log is long.
PASS_EVERY_NS: Final = 200_000_000
#: The largest number of groups that one call checks.
GROUPS_PER_CHECK: Final = 64
#: Seconds between two checks for states on disk that have shrunk.
SHRINK_CHECK_SECONDS: Final = 10


class _MirrorReservation(NamedTuple):
    """The group with this id gets the next mirror, if it asks before the time ``until`` (ns)."""

    group: int
    until: int


def _replace_if_state_shrank(group: GroupRuntime) -> None:
    group.checkpoints.replace_if_state_shrank()


def _start_if_due(group: GroupRuntime) -> None:
    group.checkpoints.start_if_due()


def _shorten_replay(group: GroupRuntime) -> None:
    if group.checkpoints.replay_ns_saved() and group.checkpoints.may_make():
        group.checkpoints.make(lambda manifest, error: None)


class CheckpointScheduler:
    """Gives the ``running`` groups their turns to make checkpoints. Use it on the applying thread only."""

    def __init__(self, engine: NodeEngine, running: Mapping[int, GroupRuntime], maintenance: Maintenance) -> None:
        self._engine = engine
        self._running = running
        self._maintenance = maintenance
        self._busy: list[GroupRuntime] = []  # groups that make a checkpoint
        self._mirrored: dict[int, GroupRuntime] = {}  # by id: the groups that make a checkpoint with a mirror
        self._reservation: _MirrorReservation | None = None
        self._unchecked: deque[int] = deque()  # the groups that the present pass has not checked yet
        self._seconds = 0
        self._pass_at = 0  # the earliest time of the next pass
        #: The ids of the groups whose checkpoint waits until others are made, and whether it needs a mirror. The
        #: group that has waited longest comes first.
        self.waiting: dict[int, bool] = {}
        self._savings: dict[int, float] = {}  # by group; see `CheckpointManager.replay_ns_saved`

    def oldest_log_user(self) -> CheckpointManager:
        """Returns the checkpoint manager of the group that needs the oldest part of the log."""
        return self._running.get(self._engine.oldest_log_user() or 0, self._running[0]).checkpoints

    def start_if_due(self) -> None:
        """Begins the checkpoints that cannot wait for ``start_timed``. Call this often while values arrive."""
        oldest = self.oldest_log_user()
        oldest.start_if_due()
        if (
            not self._unchecked
            and self._engine.oldest_log_user() is not None
            and self._engine.now() >= self._pass_at
            and self._engine.log_used() * 2 >= oldest.budget()
        ):
            # The engine reports only the oldest user of the log. Handling one group at a time is far too slow, so check them all.
            self._unchecked.extend(self._running)
            self.start_waiting()

    def start_timed(self, changed: Collection[int]) -> None:
        """Queues the checkpoints that may be due although the log is short. Call this every second."""
        self._seconds += 1
        self._forget_finished()  # or the state of a dropped group would stay in memory
        if not self._seconds % SHRINK_CHECK_SECONDS:
            self._maintenance.add(
                _replace_if_state_shrank, [id_ for id_, group in self._running.items() if group.applier.marked]
            )
        if self._running[0].checkpoints.has_timed_policy:  # all groups have the same policy
            unsaved = [id_ for id_, group in self._running.items() if group.checkpoints.newest <= group.applied]
            # The maintenance budget must not delay timed checkpoints.
            self._maintenance.add(_start_if_due, unsaved, urgent=True)
        self._maintenance.add(self._note_saving, changed)
        if sum(self._savings.values()) >= REPLAY_NS:  # a starting node replays all groups, even those that are idle now
            self._maintenance.add(_shorten_replay, self._savings, urgent=True)
            self._maintenance.add(self._note_saving, self._savings)
            self._savings = {}

    def _note_saving(self, group: GroupRuntime) -> bool:
        """Records the replay time that a checkpoint would save. Returns whether the group must be checked again later."""
        self._savings.pop(group.id, None)
        if (saving := group.checkpoints.replay_ns_saved()) and group.checkpoints.may_make():
            self._savings[group.id] = saving
        return saving > 0 and group.id not in self._savings  # check again later: the running checkpoint may fail

    def _forget_finished(self) -> None:
        self._busy = [group for group in self._busy if group.checkpoints.running and not group.closed]
        self._mirrored = {
            key: group for key, group in self._mirrored.items() if group in self._busy and not group.checkpoints.hangs
        }

    def _crowded(self) -> bool:
        """Whether the limit on concurrent checkpoints is reached.

        If one of these checkpoints hangs, the others would probably hang, too. So the limit does not apply then.
        """
        self._forget_finished()
        return len(self._busy) >= GROUPS_AT_ONCE and not any([group.checkpoints.hangs for group in self._busy])

    def _mirror_is_taken(self, id_: int | None = None) -> bool:
        """Whether a group must wait for a mirror. ``id_`` is the id of this group. None: any group in ``waiting``.

        A mirror takes much memory, so only one works at a time. A mirror that makes no progress holds up no other group.
        """
        if (
            self._reservation is not None
            and self._reservation.group != id_
            and self._engine.now() < self._reservation.until
        ):
            return True
        self._forget_finished()
        # A checkpoint that `stalls` is only slow and may still succeed. One that `hangs` is no longer in `_mirrored`.
        stalled = [group.checkpoints.stalls for group in self._mirrored.values()]
        return len(stalled) >= MOST_MIRRORS or not all(stalled)

    def may_begin(self, id_: int, mirror: bool) -> bool:
        """Returns whether a group may make a checkpoint now. If not, ``start_waiting`` begins the checkpoint later."""
        group = self._running[id_]
        taken = self._mirror_is_taken(id_)
        if self._reservation is not None and self._reservation.group == id_:
            self._reservation = None
        if (mirror and taken) or (self._crowded() and group.checkpoints is not self.oldest_log_user()):
            self.waiting[id_] = mirror
            return False
        self.waiting.pop(id_, None)
        self._busy.append(group)
        if mirror:
            self._mirrored[id_] = group
        else:
            self._mirrored.pop(id_, None)
        return True

    def start_waiting(self) -> None:
        """Begins queued checkpoints. Then continues the search for groups that pin old log segments."""
        if not (self.waiting or self._unchecked):
            return
        for id_ in self._ready(GROUPS_AT_ONCE):
            if self._crowded():
                return
            # An earlier group may just have taken the mirror. This group must keep its place, or it could wait for ever.
            if not (self.waiting.get(id_) and self._mirror_is_taken()):
                self._grant_slot(id_)
        begun = 0
        for _ in range(min(len(self._unchecked), GROUPS_PER_CHECK)):
            if self._crowded() or begun == GROUPS_AT_ONCE:
                break
            group = self._running.get(self._unchecked.popleft())
            begun += group is not None and group.checkpoints.start_if_due()
            # A pass over thousands of groups takes time even if it finds nothing. So the pause grows with their number.
            self._pass_at = self._engine.now() + PASS_EVERY_NS * (1 + len(self._running) // 1000)
        if (self._unchecked or self._ready(1)) and not self._crowded():
            self._engine.group(0).poke()

    def _grant_slot(self, id_: int) -> None:
        mirror = self.waiting.pop(id_, False)
        if (group := self._running.get(id_)) is None:
            return
        if mirror and group.applier.applying:  # the group begins its checkpoint when the method has returned
            self._reservation = _MirrorReservation(id_, self._engine.now() + SLOT_HELD_NS)
        group.checkpoints.start_postponed()

    def _ready(self, most: int) -> list[int]:
        """Returns the first waiting groups, without those that must wait for the running mirror."""
        taken = self._mirror_is_taken()
        return list(itertools.islice((id_ for id_, mirror in self.waiting.items() if not (mirror and taken)), most))
