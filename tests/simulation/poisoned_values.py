"""A part of the workload ``service``: values that no node can apply, and an operator who skips them.

The operator knows only the alarms, and follows docs/how-to/repair.md slowly. Between the steps, the operator pauses and
restarts failed nodes. The service checks that the groups then serve again, and have lost nothing.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, Final
from unittest.mock import patch

from paxos.alarm import Alarm
from paxos.api.group import Group
from paxos.errors import ConfigError, PaxosError, UnknownGroup
from paxos.testing.simcluster import SimCluster
from paxos.typed.tables.applied_state import AppliedState

__all__ = ["POISON", "Poisoned", "SkippingOperator", "poisoning_write_sets"]

#: The request of the value that no node can apply.
POISON: Final = "poisoned request"


class Poisoned(Exception):
    """A bug that makes every node fail at a value or a write set."""


def poisoning_write_sets() -> AbstractContextManager[object]:
    """Makes each node fail after the changes of a poisoned request. No command can cause this, only a bug of the library."""
    apply_changes = AppliedState.apply_changes

    def apply(state: AppliedState, changes: bytes, emit: Any) -> None:
        apply_changes(state, changes, emit)
        if POISON.encode() in changes:
            raise Poisoned

    return patch.object(AppliedState, "apply_changes", apply)


class SkippingOperator:
    """Repairs the groups of ``sim``. Give it all alarms with ``hear``."""

    def __init__(self, sim: SimCluster) -> None:
        self._sim = sim
        self._dice = random.Random(f"skipping operator {sim.seed}")
        self._failures: list[Alarm] = []  # the alarms apply-failed that no skip has answered yet
        self._to_restart: list[int] = []  # the nodes that have raised the alarm restart-needed

    def hear(self, alarm: Alarm) -> None:
        if alarm.cause == "apply-failed" and alarm.index is not None:
            self._failures.append(alarm)
        # Without an index, the disk has failed to read a checkpoint. That alarm asks for a restart, too.
        elif alarm.cause in ("apply-failed", "value-skipped") and alarm.node_id not in self._to_restart:
            self._to_restart.append(alarm.node_id)

    async def run(self, handle: Callable[[int, str], Group], hits: Counter[str]) -> None:
        """Works until it is cancelled. ``handle(node, name)`` returns a group at a node."""
        while True:
            await asyncio.sleep(self._dice.uniform(0.1, 1))
            if self._to_restart:
                self._restart(self._to_restart.pop(0))
            elif self._failures:
                alarm = self._failures.pop(self._dice.randrange(len(self._failures)))
                if self._sim.now < self._sim.seconds and self._dice.random() < 0.4:
                    self._restart(alarm.node_id)  # it fails again, and raises a new alarm
                    hits["failed nodes restarted"] += 1
                else:
                    await self._skip(handle, alarm, hits)

    def _restart(self, node: int) -> None:
        self._sim.faults.reopen(self._sim.cluster.replicas[node - 1])

    async def _skip(self, handle: Callable[[int, str], Group], alarm: Alarm, hits: Counter[str]) -> None:
        assert alarm.instance is not None
        assert alarm.index is not None
        assert alarm.checksum is not None
        try:
            group = handle(alarm.node_id, alarm.group or "")
            await group.admin.skip(alarm.instance, alarm.index, alarm.checksum, timeout=self._dice.choice([0.2, 3]))
        except ConfigError, UnknownGroup:
            hits["old alarms"] += 1  # the node has restarted or recovered, or the group is gone
        except PaxosError:
            self._failures.append(alarm)
            hits["skips repeated"] += 1
        else:
            hits["skips"] += 1
