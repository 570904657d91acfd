"""Each test is in one tier and in one part, and the quick tier has what it promises."""

import os
import re
import shlex
import subprocess
import sys
import zlib
from pathlib import Path

import pytest

from ci import slow_tests
from ci.tiers import SLOW_TESTS, is_quick, read_slow_tests, split
from mutation.sampling import Passed
from sources import TOP

TESTS = """
import pytest
def test_new(): pass
def test_slow(): pass
@pytest.mark.parametrize("case", ['"a]', "b", pytest.param("c", marks=pytest.mark.long)])
def test_some(case): pass
"""
QUICK, SLOW = ["test_new", 'test_some["a]]'], ["test_slow", "test_some[b]"]


def chosen(folder: Path, options: str, tests: str = TESTS) -> list[str]:
    (folder / "tests").mkdir(exist_ok=True)
    (folder / "pytest.ini").write_text("[pytest]\nmarkers = long")
    (folder / "tests/test_a.py").write_text(tests)
    quick, slow = ({f"tests/test_a.py::{name}" for name in names} for names in (QUICK[1:], [*SLOW, "test_deleted"]))
    (folder / SLOW_TESTS).write_text(slow_tests.listing(quick, slow))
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


def test_a_function_with_renamed_cases_is_quick(tmp_path: Path) -> None:
    names = chosen(tmp_path, "tests --tier=quick", TESTS.replace('"a]', "d"))
    assert names == ["test_new", "test_some[b]", "test_some[d]"]


def test_each_test_is_in_one_part(tmp_path: Path) -> None:
    both = chosen(tmp_path, "tests --part=1/2") + chosen(tmp_path, "tests --part=2/2")
    assert sorted(both) == sorted([*QUICK, *SLOW, "test_some[c]"])


@pytest.mark.parametrize("name", slow_tests.KEPT)
def test_the_promised_tests_are_quick(name: str) -> None:
    file, function, _ = split(name)
    assert f"def {function}(" in (TOP / file).read_text()
    assert is_quick(name, read_slow_tests(TOP))


def test_the_time_goes_to_cheap_tests_and_to_new_lines(monkeypatch: pytest.MonkeyPatch) -> None:
    def test(seconds: float, *lines: int) -> Passed:
        probes = zlib.compress(bytes(line in lines for line in range(20))).hex()
        return Passed(seconds=3 * seconds, processor_seconds=seconds, probes=probes)

    quick = {
        "tests/a.py::cheapest": test(1, 0, 1, 2),
        "tests/a.py::cheap[1]": test(2),
        "tests/a.py::most_lines": test(10, 3, 4, 5, 6),
        "tests/a.py::other_lines": test(10, 6, 7, 8),
        "tests/a.py::kept": test(10),
        "tests/lone/a.py::only": test(10),
        "tests/native/a.py::first": test(9),
        "tests/native/a.py::second": test(10),
    }
    slow = {
        "tests/a.py::cheap[2]": test(2.5),
        "tests/a.py::known_lines": test(10, 0, 1, 2),
        "tests/a.py::same_lines": test(10, 3, 4, 5),
        "tests/a.py::dear": test(65.5, *range(9, 20)),
    }
    monkeypatch.setattr(slow_tests, "QUICK_SHARE", 63 / 150)
    monkeypatch.setattr(slow_tests, "KEPT", ("tests/a.py::kept",))
    assert slow_tests.choose(quick | slow) == set(quick)
