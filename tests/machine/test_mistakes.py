"""The scan refuses the usual mistakes, and nothing that works."""

from __future__ import annotations

import importlib
import sys
from pathlib import Path

import pytest

from paxos.machine.mistakes import mistakes_in

PROGRAM = Path(__file__).with_name("mistakes.txt").read_text()


def test_exactly_the_marked_lines_are_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (file := tmp_path / "careless.py").write_text(PROGRAM)
    monkeypatch.syspath_prepend(tmp_path)
    try:
        mistakes = mistakes_in(importlib.import_module("careless").App)
    finally:
        sys.modules.pop("careless", None)
    wrong = []
    for number, line in enumerate(PROGRAM.splitlines(), 1):
        said, advice = (
            " ".join(each for each in mistakes if each.startswith(f"{file}:{number}: ")),
            line.partition("#! ")[2],
        )
        if advice not in said or (said and not advice):
            wrong.append(f"{line.strip()}: {said}")
    assert not wrong, "\n".join(wrong)
