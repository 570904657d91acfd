"""The processor time and the memory of some processes. Windows are short, so the ticks of ``Cluster.usage`` are too coarse."""

import asyncio
import contextlib
import ctypes
import os
import re
import resource
import time
from collections.abc import Iterable
from pathlib import Path

import psutil

from ..clusters import REST_SHARE

#: Followers may apply a write 20 ms after its caller has the result.
SETTLE_SECONDS = 0.025
#: Seconds between two looks at the memory of a program that will end.
SAMPLE_SECONDS = 0.02

_libc = ctypes.CDLL(None)


def _seconds_of(process: psutil.Process) -> float:
    """Includes the children that have ended."""
    if code := _libc.clock_getcpuclockid(process.pid, ctypes.byref(clock := ctypes.c_int())):
        raise OSError(code, f"the process {process.pid} has no clock: {os.strerror(code)}")
    return time.clock_gettime(clock.value) + sum(process.cpu_times()[2:4])


def _peak_bytes(pid: int) -> int:
    found = re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
    return 1024 * int(found[1]) if found else 0  # a process that has just ended has no memory


class Meter:
    """Measures the processes of a system from ``start`` to ``stop``, and the programs that this process runs meanwhile."""

    def __init__(self, pids: Iterable[int]) -> None:
        self._processes, self._bytes = [*map(psutil.Process, pids)], 0

    def _seconds(self) -> float:
        ended = resource.getrusage(resource.RUSAGE_CHILDREN)
        return ended.ru_utime + ended.ru_stime + sum(map(_seconds_of, self._processes))

    async def settle(self) -> float:
        """Waits for the work that outlasts a call, such as that of followers. Returns the processor seconds."""
        after = self._seconds()
        while True:
            await asyncio.sleep(SETTLE_SECONDS)
            before, after = after, self._seconds()
            if after - before < REST_SHARE * SETTLE_SECONDS:
                return after

    def start(self) -> None:
        for process in self._processes:
            Path(f"/proc/{process.pid}/clear_refs").write_text("5")  # the peak begins anew
        self._bytes = sum(_peak_bytes(each.pid) for each in self._processes)
        self._began = self._seconds()

    def add(self, pid: int) -> None:
        """Adds a server that has started since ``start``."""
        self._processes.append(psutil.Process(pid))

    async def watch(self, program: asyncio.subprocess.Process) -> None:
        """Waits for the end of a program, and counts its peak."""
        peak, ended = 0, asyncio.ensure_future(program.wait())
        while not ended.done():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                peak = max(peak, _peak_bytes(program.pid))
            await asyncio.wait([ended], timeout=SAMPLE_SECONDS)
        self._bytes -= peak

    async def stop(self) -> tuple[float, int]:
        """Returns the processor seconds, and the bytes by which the peaks of the processes exceed their memory at the start."""
        seconds = await self.settle() - self._began
        return seconds, sum(_peak_bytes(each.pid) for each in self._processes) - self._bytes
