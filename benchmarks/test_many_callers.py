"""The cost of a batch in a large table of callers."""

import itertools
import os
import statistics
import time
from collections.abc import Iterator

import pytest

import paxos
from harness.report import Report
from paxos.group.system import caller_table as callers
from paxos.group.system.machines import Machines
from paxos.group.system.records import SYSTEM_ID, Calls, Stamp
from paxos.group.system.skip_list import SkipList

MS = 10**6
TURN = 1000


class Echo(paxos.StateMachine):
    def apply(self, instance: int, value: bytes) -> bytes:
        return value


def turns(count: int) -> Iterator[float]:
    """Yields the processor time of a batch, again and again. One caller arrives in each ms, and stays for ``count`` ms."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(callers, "RESULT_BUDGET_BYTES", 100 * count)
        machines = Machines({0: Echo()}, {0: -1}, SkipList())
    for first in itertools.count(0, TURN):
        instances = {}
        for at in range(first, first + TURN):
            record = Calls(
                0, 0, 0, callers.client_name(b"app", False, os.urandom(16)), 0, 0, (at + count) * MS, bytes(100)
            )
            instances[at] = [(SYSTEM_ID, [record.encode()]), (SYSTEM_ID, [Stamp(clock=1, reading=at * MS).encode()])]
        begun = time.process_time()
        for at, runs in instances.items():
            machines.apply(at, runs)
        if first >= count:
            assert len(machines.system.callers) == pytest.approx(count, rel=0.05), "the steady time is a little slow"
            yield (time.process_time() - begun) / TURN


@pytest.mark.long
def test_many_callers(report: Report, tiny: bool) -> None:
    """Each batch adds a caller, forgets one, and drops the results of another. This is only the work of applying."""
    both = zip(turns(1000), turns(2000 if tiny else 100_000), strict=True)
    few, many = zip(*itertools.islice(both, 1 if tiny else 30), strict=True)
    report.times("callers", many, {"against 1,000 callers": statistics.mean(many) / statistics.mean(few)})
