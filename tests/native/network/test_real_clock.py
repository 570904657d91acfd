"""The engine's real clock, CLOCK_BOOTTIME. A library moves it forward, as a suspend of the machine does.

This file is also the program that runs under the library (see ``tests/support/shim``).
"""

import ctypes
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from engines import Engines

pytestmark = pytest.mark.processes

SECOND = 10**9
DAY = 86400 * SECOND


class Clock:
    """The clock of this process, and the counters of its waits."""

    def __init__(self) -> None:
        library = ctypes.CDLL(os.environ["LD_PRELOAD"])
        self._ahead = ctypes.c_int64.in_dll(library, "shim_ahead")
        self.waits = ctypes.c_uint64.in_dll(library, "shim_waits")
        self.spins = ctypes.c_uint64.in_dll(library, "shim_spins")

    def jump(self, ns: int) -> None:
        self._ahead.value += ns


def lease(clock: Clock, directory: Path) -> None:
    """A lease ends while the machine sleeps. The machine has slept for days before, so its clocks differ by days."""
    clock.jump(10 * DAY)
    c = Engines(directory, heartbeat_ns=SECOND // 20, election_min_ns=10 * SECOND, election_max_ns=20 * SECOND)
    c.start()
    while not (elected := c.leader()):
        clock.jump(SECOND // 10)  # the election timeout is long, so that the leader below does not step down early
        c.pump(0.005)
    leader = c.running[elected]
    leader.group(0).set_lease(20 * SECOND)
    c.until(lambda: leader.group(0).lease() >= 0)
    c.stop(*(node for node, engine in list(c.running.items()) if engine is not leader))
    assert leader.group(0).lease() >= 0
    clock.jump(20 * SECOND)
    assert leader.group(0).lease() == -1
    c.stop()


def sleep(clock: Clock, directory: Path) -> None:
    """All nodes work as before after a suspend, and idle nodes wake only when a timer is due."""
    c = Engines(directory)
    c.start()
    c.propose(c.wait_leader(), b"before")
    clock.jump(DAY)
    # All timers are due at once, so the leader may change. The first value may fail then, but it must not wait for ever.
    group = c.running[1].group(0)
    seq = group.submit(0, [b"first"], group.now() + DAY)
    c.until(lambda: seq in c.settled(1))
    c.propose(c.wait_leader(), b"after")
    c.wait_level()
    waits, begin = clock.waits.value, time.monotonic()
    while time.monotonic() < begin + 0.5:
        c.pump()
    waits, seconds = clock.waits.value - waits, time.monotonic() - begin
    c.stop()
    assert clock.spins.value == 0, "a timer that is not due has ended a wait"
    assert waits < 300 * seconds, "with 20 heartbeats a second, three nodes need about 100 waits"


def run(program: str, directory: Path, library: Path) -> None:
    added = {"LD_PRELOAD": str(library), "PYTHONPATH": os.pathsep.join(sys.path)}
    command = [sys.executable, __file__, program, str(directory)]
    ran = subprocess.run(command, env=os.environ | added, capture_output=True, text=True, check=False, timeout=60)
    assert ran.returncode == 0, ran.stderr


@pytest.mark.long
def test_a_lease_ends_while_the_machine_sleeps(tmp_path: Path, shim_library: Path) -> None:
    run("lease", tmp_path, shim_library)


@pytest.mark.long
def test_nodes_go_on_after_a_suspend_and_wake_only_for_timers(tmp_path: Path, shim_library: Path) -> None:
    run("sleep", tmp_path, shim_library)


if __name__ == "__main__":
    {"lease": lease, "sleep": sleep}[sys.argv[1]](Clock(), Path(sys.argv[2]))
