"""Limits the processor time of processes, as the quota of a container does. It needs no privileges."""

import contextlib
import os
import signal
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

#: Seconds between two looks at a process. It can also save up so much processor time.
TICK_SECONDS = 0.005


def processor_time(pid: int) -> float:
    return time.clock_gettime(~pid << 3 | 2)  # what clock_getcpuclockid() returns on Linux


@contextlib.contextmanager
def limited(pids: Sequence[int], cores: float) -> Iterator[None]:
    """Stops each process while it has used more than its share."""
    ended = threading.Event()

    def enforce() -> None:
        allowed, then = {pid: processor_time(pid) for pid in pids}, time.monotonic()
        while not ended.wait(TICK_SECONDS):
            now = time.monotonic()
            for pid in pids:
                used = processor_time(pid)
                allowed[pid] = min(allowed[pid] + cores * (now - then), used + TICK_SECONDS)
                os.kill(pid, signal.SIGSTOP if used > allowed[pid] else signal.SIGCONT)
            then = now
        for pid in pids:
            os.kill(pid, signal.SIGCONT)

    with ThreadPoolExecutor(1) as pool:
        enforcing = pool.submit(enforce)
        try:
            yield
        finally:
            ended.set()
            enforcing.result()
