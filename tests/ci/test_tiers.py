"""Each test is in one tier and in one part, and the quick tier has what it promises."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from sources import TOP

pytestmark = pytest.mark.slow

TESTS = """
import pytest
def test_new(): pass
@pytest.mark.slow
def test_slow(): pass
@pytest.mark.parametrize("case", ["a", pytest.param("b", marks=pytest.mark.slow), pytest.param("c", marks=pytest.mark.long)])
def test_some(case): pass
"""
QUICK, SLOW = ["test_new", "test_some[a]"], ["test_slow", "test_some[b]"]


def chosen(folder: Path, options: str) -> list[str]:
    (folder / "tests").mkdir(exist_ok=True)
    (folder / "pytest.ini").write_text("[pytest]\nmarkers =\n long\n slow")
    (folder / "tests/test_a.py").write_text(TESTS)
    words = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "-pci.tiers", "--collect-only", "-q"]
    environment = os.environ | {"PYTHONPATH": str(TOP / "tests"), "PYTEST_ADDOPTS": ""}
    output = subprocess.check_output([*words, *shlex.split(options)], cwd=folder, env=environment, text=True)
    names = sorted(re.findall(r"::(.*)", output))
    assert ("`make test-all` also runs" in output) == (options == "tests --tier=quick")
    return names


@pytest.mark.parametrize(
    ("options", "names"),
    [
        ("tests --tier=quick", QUICK),
        ("tests --tier=all --tier=slow", SLOW),
        ("tests --tier=all", QUICK + SLOW),
        ("tests/test_a.py --tier=quick", QUICK + SLOW),
        ("tests --tier=quick -k test_slow", ["test_slow"]),
        ("tests --tier=quick --last-failed", QUICK + SLOW),
        ("tests --tier=quick -m 'not mutants'", QUICK + SLOW),
        ("tests --tier=quick -m long", ["test_some[c]"]),
    ],
)
def test_a_tier_hides_no_test_that_is_asked_for(tmp_path: Path, options: str, names: list[str]) -> None:
    assert chosen(tmp_path, options) == sorted(names)


def test_each_test_is_in_one_part(tmp_path: Path) -> None:
    both = chosen(tmp_path, "tests --part=1/2") + chosen(tmp_path, "tests --part=2/2")
    assert sorted(both) == sorted([*QUICK, *SLOW, "test_some[c]"])


def test_the_quick_tier_reaches_each_folder() -> None:
    marks = {path: re.findall(r"(?m)^pytestmark = .*", path.read_text()) for path in TOP.glob("tests/**/test_*.py")}
    short = {path: str(lines) for path, lines in marks.items() if not re.search(r"long|programs", str(lines))}
    assert {path.parent for path in short} == {path.parent for path, lines in short.items() if "slow" not in lines}
