"""``make test`` must not hide a failure."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.parametrize(
    ("body", "words"),
    [
        ("print(6 * 'x'); assert 1 + 1 == 3", ["-\nxxxxxx\n=", "1 failed, 2 passed"]),
        ("import os; os.kill(os.getpid(), 9)", ["status -9 in test_0.py::test"]),
    ],
    ids=["failure", "crash"],
)
def test_a_bad_test_fails_the_run(tmp_path: Path, body: str, words: list[str]) -> None:
    for number, code in enumerate([body, "print('other')", "pass"]):
        (tmp_path / f"test_{number}.py").write_text(f"def test(): {code}")
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "-pforks", "--forks=2", "--basetemp=t"]
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parent)}
    run = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert (run.returncode, [each for each in words if each not in run.stdout]) == (1, []), run.stdout + run.stderr
