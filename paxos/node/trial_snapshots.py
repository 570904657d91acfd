"""Tries the snapshots of small typed states. So the author hears at once of a value that no checkpoint can hold."""

from __future__ import annotations

import itertools
import types
from collections.abc import Mapping
from functools import partial
from typing import Final
from weakref import WeakKeyDictionary, WeakSet

from paxos.errors import error_text
from paxos.group.group import Group
from paxos.machine.replicated import begin_snapshot
from paxos.machine.samples import is_small
from paxos.machine.statemachine import unwrapped

#: The largest number of groups that are tried in one second.
MOST: Final = 10
_NOWHERE: Final = types.SimpleNamespace(write=len)


class TrialSnapshots:
    """Gives each of the ``running`` groups with new values its turn. Use it on the applying thread only."""

    def __init__(self, running: Mapping[int, Group]) -> None:
        self._running = running
        self._waiting: dict[int, None] = {}
        self._due: WeakSet[Group] = WeakSet()  # groups whose trial waits for a method of a state machine
        self._failed: WeakKeyDictionary[Group, str] = WeakKeyDictionary()  # why the last trial of a group has failed

    def check(self, changed: Mapping[int, None]) -> None:
        """Call this once in a second, with the ids of the groups that have applied values."""
        self._waiting |= changed
        for id_ in list(itertools.islice(self._waiting, MOST)):
            del self._waiting[id_]
            if (group := self._running.get(id_)) is not None and group not in self._due:
                self._due.add(group)
                group.applier.when_idle(partial(self._try, group))

    def _try(self, group: Group) -> None:
        self._due.discard(group)
        failures = group.checkpoints.failures
        if not group.state.serves or failures.last not in (None, self._failed.get(group)):
            return  # a real checkpoint has failed, and only a real one ends that alarm
        machines = [unwrapped(each) for each in group.applier.by_id.values()]
        try:
            small = [machine for machine in machines if is_small(machine)]
            for machine in small:
                begin_snapshot(machine, _NOWHERE)  # a commit has encoded each row of a table already
        except Exception as error:
            if failures.last is None:
                self._failed[group] = f"a trial has shown that {error_text(error)}"
                failures.add(self._failed[group], error)
        else:
            if small:
                failures.clear()
