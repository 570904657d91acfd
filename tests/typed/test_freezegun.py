"""freezegun replaces the classes of dates and the clocks in a user's tests. See tests/support/frozen_diary.py."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from marks import long_cases
from ports import free_port
from sources import TOP


@pytest.mark.processes
@pytest.mark.parametrize(
    "case", ["import 2001", *long_cases("class 2101", "import 2101", "class 2001", "calls 2001", "calls 2101")]
)
def test_a_node_works_and_stores_plain_dates_while_the_time_is_frozen(case: str, tmp_path: Path) -> None:
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(TOP), os.environ.get("PYTHONPATH", "")])}
    first_step, year = case.split()

    def printed(step: str) -> str:
        command = [sys.executable, "-Werror", TOP / "tests/support/frozen_diary.py", step, year, str(free_port())]
        run = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=120)
        assert run.returncode == 0, run.stderr
        return run.stdout

    assert printed(first_step) == printed("never")
