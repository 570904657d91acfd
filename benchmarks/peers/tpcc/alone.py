"""The mix without replication: plain calls of the class, beside sqlite3 in memory."""

import time

from examples.tpcc import UnknownItem

from .checks import Acknowledged, Audited, check_consistent, check_equal
from .on_sqlite import OnSqlite
from .schema import AFTER_LOAD, AUDIT
from .workload import Workload

#: The systems take turns after so many calls, because the speed of a machine drifts.
TURN_CALLS = 250


class Alone:
    """Both systems get the same calls, and must give the same results."""

    def __init__(self, work: Workload) -> None:
        self.work, self.tables, self.sqlite, self.acknowledged = work, Audited(), OnSqlite(), Acknowledged()
        for table, rows in work.population():
            self.sqlite.load(table, rows)
            self.tables.load(table, rows)
        self.sqlite.db.executescript(AFTER_LOAD)

    def close(self) -> None:
        self.sqlite.db.close()

    def turn(self) -> dict[str, float]:
        """Returns the processor seconds that each system has taken for ``TURN_CALLS`` calls."""
        calls = [self.work.call() for _ in range(TURN_CALLS)]
        seconds, results = {}, {"tables": [], "sqlite3": []}
        for name, system in ("tables", self.tables), ("sqlite3", self.sqlite):
            began = time.thread_time()
            for kind, arguments in calls:
                try:
                    results[name].append(getattr(system, kind)(*arguments))
                except UnknownItem:
                    results[name].append(None)
            seconds[name] = time.thread_time() - began
        for call, ours, theirs in zip(calls, *results.values(), strict=True):
            check_equal(call, ours, theirs)
            self.acknowledged.add(*call, ours)
        return seconds

    def check(self) -> None:
        audits = [self.tables.audit(*district) for district in self.work.districts()]
        check_consistent("the class", audits, self.work, self.acknowledged)
        check_consistent("sqlite3", self.sqlite.do(AUDIT), self.work, self.acknowledged)
