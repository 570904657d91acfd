"""A client finds the class of an event, although its process has loaded the script twice."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from sources import TOP

SCRIPT = """
import multiprocessing
import paxos
from paxos.machine.events import loaded_class

class Seats(paxos.Replicated):
    pass

def work():
    import service  # as uvicorn does
    print(loaded_class([("__main__", "Seats")]) is service.Seats)

if __name__ == "__main__":
    assert loaded_class([("__main__", "Seats")]) is Seats
    worker = multiprocessing.get_context("spawn").Process(target=work)
    worker.start()
    worker.join()
    work()
"""


@pytest.mark.processes
def test_a_script_that_is_imported_again_gives_the_imported_classes(tmp_path: Path) -> None:
    (tmp_path / "service.py").write_text(SCRIPT)
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([os.environ.get("PYTHONPATH") or str(TOP), str(TOP)])}
    run = subprocess.run(
        [sys.executable, "service.py"], cwd=tmp_path, env=environment, capture_output=True, text=True, check=True
    )
    assert run.stdout.split() == ["True", "True"], run.stderr
