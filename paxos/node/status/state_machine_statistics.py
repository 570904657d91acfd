"""Asks state machines for their own statistics and warnings."""

import logging
from collections.abc import Collection, Mapping
from typing import Final
from weakref import WeakKeyDictionary

from paxos.group.group_runtime import GroupRuntime
from paxos.machine.statemachine import StateMachine, unwrapped
from paxos.node.maintenance import Maintenance

#: Seconds between two calls of ``local_status`` in an idle group, whose files may change even without new values.
_IDLE_SECONDS: Final = 10
#: In ``_Report.warned``, this stands for an exception from ``local_status``. The other entries are ids of state machines.
_RAISED_ID: Final = -1


class _Report:
    """The latest reports of the state machines of one group."""

    def __init__(self) -> None:
        self.statistics: dict[str, float] = {}
        self.warned: set[int] = set()

    def renew(self, group: GroupRuntime) -> None:
        if group.state.serves:
            try:
                self._ask(group)
            except Exception as error:
                group.alarms.renew("callback-failed")
                if _RAISED_ID not in self.warned:
                    self.warned.add(_RAISED_ID)
                    group.alarms.sound(
                        "callback-failed", "local_status raised %r. The node continues", error,
                        level=logging.ERROR, error=error,
                    )  # fmt: skip

    def _ask(self, group: GroupRuntime) -> None:
        statistics: dict[str, float] = {}
        for id_, machine in group.applier.machines.machines.items():
            own, text = machine.local_status()
            for name, value in own.items():
                statistics[str(name)] = statistics.get(str(name), 0.0) + float(value)
            if text is None:
                self.warned.discard(id_)
                if self.warned <= {_RAISED_ID}:
                    group.alarms.end("state-warning")
            elif id_ not in self.warned:
                self.warned.add(id_)
                group.alarms.sound("state-warning", "%s", text, level=logging.WARNING)
        self.statistics = statistics


def _has_report(group: GroupRuntime) -> bool:
    classes = [type(unwrapped(each)) for each in group.applier.machines.machines.values()]
    return any([cls.local_status is not StateMachine.local_status for cls in classes])


class Reports:
    """Calls ``local_status`` in the groups of a node."""

    def __init__(self, maintenance: Maintenance) -> None:
        self._maintenance = maintenance
        self._reports: WeakKeyDictionary[GroupRuntime, _Report | None] = WeakKeyDictionary()
        self._reporting: set[int] = set()  # the ids of the groups that have a report
        self._checks = 0

    def check(self, changed: Collection[int]) -> None:
        """Call this once a second, with the ids of the groups that have applied values."""
        self._checks += 1
        self._maintenance.add(self._renew, changed)
        if not self._checks % _IDLE_SECONDS:
            self._maintenance.add(self._renew, sorted(self._reporting))
            self._reporting.clear()

    def _renew(self, group: GroupRuntime) -> None:
        if group not in self._reports:
            self._reports[group] = _Report() if _has_report(group) else None
        if (report := self._reports[group]) is not None:
            self._reporting.add(group.id)
            report.renew(group)

    def statistics(self, group: GroupRuntime) -> Mapping[str, float]:
        """Returns the last statistics of a group. Any thread may call this."""
        report = self._reports.get(group)
        return {} if report is None else report.statistics
