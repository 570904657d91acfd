"""Waits for the thread that prepares spare segments."""

import time

from paxos.native.log._segments import LogStore

DEADLINE = 60.0


def wait_for_spares(log: LogStore) -> None:
    """Returns when the log has two spares: one for the next segment, and one in reserve."""
    deadline = time.monotonic() + DEADLINE
    while log.counters()["spares"] < 2:
        assert time.monotonic() < deadline, "no spare segment was made ready"
        time.sleep(0.005)
