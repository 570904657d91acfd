"""The node catches SIGBUS for its own mapped file. Any other SIGBUS still ends the process, and counts as a death."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from paxos.native.engine._running import CallSlots

PROGRAM = """
import mmap, os, pathlib, resource, signal, sys, tempfile
from paxos.group.applying.deaths import mapped_slots
from paxos.native.engine._running import VALUE, CallSlots, RunningCall

def fault():
    file = tempfile.TemporaryFile()
    file.truncate(1)
    memory = mmap.mmap(file.fileno(), 1)
    file.truncate(0)
    memory[0] = 1

def kill():
    os.kill(os.getpid(), signal.SIGBUS)

resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
folder = pathlib.Path(sys.argv[1])
with mapped_slots(folder) as of_a_closed_node:
    CallSlots(of_a_closed_node).close()
running = RunningCall()
running.attach(CallSlots(mapped_slots(folder)), 3, b"", False, 1)
running.run(5, lambda: (running.begin(VALUE), globals()[sys.argv[2]]()))
"""


@pytest.mark.parametrize("cause", ["fault", "kill"])
def test_another_bus_error_reaches_the_earlier_handler(cause: str, tmp_path: Path) -> None:
    command = [sys.executable, "-X", "faulthandler", "-c", PROGRAM, tmp_path, cause]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (ended.returncode, "Bus error" in ended.stderr) == (-signal.SIGBUS, True)
    ((_, group, call),) = CallSlots(bytearray((tmp_path / "running-calls").read_bytes())).calls()
    assert (group, call[0]) == (3, 5)
