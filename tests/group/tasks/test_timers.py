"""The timer threads of a node and of the recipes."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from process_cluster import DEADLINE
from sources import TOP

OF_A_NODE = """
import os, threading
from paxos.group.tasks.background import Threads

before, poked = os.listdir("/dev/fd"), threading.Event()
threads = Threads(poked.set)
threads.later(0.05, print)
poked.wait()
threads.close()
assert os.listdir("/dev/fd") == before
"""
OF_THE_RECIPES = """
import threading
from paxos.recipes.thread_pool import ThreadPool

fired = threading.Event()
ThreadPool().later(0.05, fired.set)
fired.wait()
"""


@pytest.mark.linux_calls
@pytest.mark.processes
@pytest.mark.parametrize("program", [OF_A_NODE, OF_THE_RECIPES], ids=["node", "recipes"])
def test_a_timer_fires_after_the_wall_clock_has_jumped_back(tmp_path: Path, shim_library: Path, program: str) -> None:
    """The process sees a wall clock an hour ahead of the kernel's, as if that had been set back when each wait began."""
    (clock := tmp_path / "clock").write_bytes((3600 * 10**9).to_bytes(8, sys.byteorder))
    environment = os.environ | {"LD_PRELOAD": str(shim_library), "SHIM_CLOCK": str(clock), "PYTHONPATH": str(TOP)}
    subprocess.run([sys.executable, "-c", program], env=environment, check=True, timeout=DEADLINE)
