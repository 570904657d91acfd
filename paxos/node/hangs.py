"""Names the group whose code blocks the applying thread.

The engine notices that Python is stuck, and gives up its leaderships. But only Python knows which code runs. If that code holds
the GIL, this module cannot run, and the native thread names the call: see ``native/engine/_running.pyx``.
"""

import sys
import threading
import traceback
from collections.abc import Callable
from functools import partial
from types import FrameType
from typing import Final

from paxos.group.group_runtime import GroupRuntime
from paxos.group.tasks.background import Background
from paxos.native.engine._node_engine import NodeEngine
from paxos.native.engine._running import CallSlots
from paxos.node.cluster.groups import Groups

#: The regular work of a healthy node may pause for this many seconds.
USUAL_PAUSE_SECONDS: Final = 1.5
#: Seconds between two checks while the regular work is late.
CHECK_AGAIN_SECONDS: Final = 0.5


class Hangs:
    """Raises the alarm ``stuck`` from another thread, once for each group that blocks the applying thread."""

    def __init__(
        self, engine: NodeEngine, groups: Groups, background: Background, stuck_limit: float, slots: CallSlots
    ) -> None:
        self.slots = slots
        self._engine = engine
        self._groups = groups
        self._background = background
        self._limit = stuck_limit
        self._round = 0  # counts the calls of `note_progress`
        self._end_watch: Callable[[], object] = lambda: None

    def note_progress(self) -> None:
        """Call this once a second, on the applying thread."""
        self._round += 1
        self._end_watch()
        check = partial(self._check, self._round, threading.get_ident(), [])
        self._end_watch = self._background.watch(self._limit + USUAL_PAUSE_SECONDS, check)

    def _check(self, round_: int, thread: int, named: list[GroupRuntime | None]) -> None:
        """Runs while the applying thread is late. ``named`` has the culprits so far; None is code outside all groups."""
        frame = sys._current_frames().get(thread)
        if round_ != self._round or frame is None or self._groups.first.closed:
            return
        self.slots.note_free_gil()
        _, applying_is_stuck = self._engine.stuck()
        if applying_is_stuck:  # otherwise the whole process may have been paused, or the thread is only very busy
            group = self._group_in(frame)
            if not named or group not in (None, *named):
                named.append(group)
                self._sound(group, frame)
        self._background.watch(CHECK_AGAIN_SECONDS, partial(self._check, round_, thread, named))

    def _sound(self, group: GroupRuntime | None, frame: FrameType) -> None:
        if group is None:
            culprit, advice = "code of this program", "Move slow work to another thread"
        elif timer := group.applier.running.timer:
            culprit = f"the timer of {timer}"
            advice = "If it never does, kill this process. A leader that has died twice in a timer pauses it"
        else:
            culprit = "the state machine" if group.name else "the main state machine"
            advice = "Correct the state machine. One of bytes may set own_thread = True, and then holds up only its own group"
        (self._groups.first if group is None else group).alarms.sound(
            "stuck",
            "%s has blocked the thread that applies values for more than %g s (stuck_limit), in %s, line %d. This node has "
            "given up all its leaderships, except that of a typed group that runs its timer, or a command within its "
            "time_limit. It serves no group until that code returns. %s",
            culprit, self._limit, frame.f_code.co_filename, frame.f_lineno, advice,
        )  # fmt: skip

    def _group_in(self, frame: FrameType) -> GroupRuntime | None:
        """Returns the group of the state machine whose method runs in ``frame``, or in one of its callers."""
        groups = self._groups.snapshot().values()
        for each in groups:
            if each.leader_work.is_in_call:
                return each
        owners = {id(machine): group for group in groups for machine in group.applier.by_id.values()}
        for caller, _ in traceback.walk_stack(frame):
            if caller.f_code.co_varnames[:1] == ("self",) and (group := owners.get(id(caller.f_locals.get("self")))):
                return group
        # A compiled method has no frame.
        return next((group for group in groups if group.applier.applying and group.applier.apply_batch), None)
