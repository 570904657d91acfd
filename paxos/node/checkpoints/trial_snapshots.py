"""Takes trial snapshots of small typed states, so that the programmer soon learns of a value that no checkpoint can hold."""

from __future__ import annotations

import types
from typing import Final
from weakref import WeakKeyDictionary

from paxos.errors import error_text
from paxos.group.group import GroupRuntime
from paxos.machine.replicated import begin_snapshot
from paxos.machine.samples import is_small
from paxos.machine.statemachine import unwrapped

#: The time between two trials of a group is SPACING_FACTOR times the duration of a trial, but at most MAX_PAUSE_NS.
SPACING_FACTOR: Final = 1000
MAX_PAUSE_NS: Final = 10 * 10**9
_NOWHERE: Final = types.SimpleNamespace(write=len)


class TrialSnapshots:
    """Takes a trial snapshot of each group that has new values. Use it on the applying thread only."""

    def __init__(self) -> None:
        # By group: the instance of the last trial, and the earliest time of the next trial.
        self._tried: WeakKeyDictionary[GroupRuntime, tuple[int, int]] = WeakKeyDictionary()
        # By group: why its last trial failed.
        self._failed: WeakKeyDictionary[GroupRuntime, str] = WeakKeyDictionary()

    def step(self, group: GroupRuntime) -> bool:
        """Does one step of upkeep for a group that may have new values."""
        begun = group.engine.now()
        applied, due = self._tried.get(group, (-1, begun))
        if applied != group.applied and begun >= due:
            self._try(group)
            self._tried[group] = group.applied, begun + min(SPACING_FACTOR * (group.engine.now() - begun), MAX_PAUSE_NS)
        return applied != group.applied and begun < due

    def _try(self, group: GroupRuntime) -> None:
        failures = group.checkpoints.failures
        if not group.state.serves or failures.last not in (None, self._failed.get(group)):
            return  # a real checkpoint has failed, and only a real one ends that alarm
        machines = [unwrapped(each) for each in group.applier.by_id.values()]
        try:
            small = [machine for machine in machines if is_small(machine)]
            for machine in small:
                begin_snapshot(machine, _NOWHERE)  # skips table rows: their commits already encoded them
        except Exception as error:
            if failures.last is None:
                self._failed[group] = f"a trial has shown that {error_text(error)}"
                failures.add(self._failed[group], error)
        else:
            if small:
                failures.clear()
