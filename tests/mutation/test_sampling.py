"""The generator of mutants, and its verdicts."""

import zlib
from pathlib import Path
from unittest.mock import Mock

import pytest

from mutation import sampling
from mutation.mutations import PROBE_BYTES, mutations, with_probes

pytestmark = pytest.mark.slow

SOURCE = """LIMIT = 3
def f(ä, seen: list[0]):
    "A text."
    if ä < LIMIT:
        seen.append(-ä)
"""


def test_each_mutation_changes_one_place_and_knows_the_lines_that_reach_it() -> None:
    def changed(text: str) -> str:
        (line,) = set(text.splitlines()) - set(SOURCE.splitlines())
        return line.strip()

    assert {changed(each.apply(SOURCE)): each.lines for each in mutations("f.py", SOURCE)} == {
        "LIMIT = (4)": {4},
        "if (True):": {4},
        "if (False):": {4},
        "if (ä <= LIMIT):": {4},
        "pass": {5},
        "seen.append((ä))": {5},
    }


def test_probes_note_the_lines_that_have_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("builtins._reached", probes := bytearray(PROBE_BYTES), raising=False)
    exec(compile(with_probes(SOURCE + "f(3, [])", 1), "f.py", "exec"), {})
    assert [*probes[:7]] == [0, 0, 0, 0, 0, 1, 0]


@pytest.mark.parametrize(
    ("line", "failures", "caught"),
    [
        (4, ["t", None, "t"], True),
        (4, ["t", None, None], False),
        (4, ["t", "t"], False),
        (4, [None], False),
        (5, [], False),
    ],
    ids=["caught", "by chance", "also without the mutant", "passes", "not reached"],
)
def test_only_a_failure_that_comes_and_goes_with_the_mutant_counts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, line: int, failures: list[str | None], caught: bool
) -> None:
    (tmp_path / "f.py").write_text(SOURCE)
    monkeypatch.setattr(sampling, "first_failure", Mock(side_effect=failures))
    tests = {"t": {"seconds": 1, "probes": zlib.compress(bytes(at == 2 + line for at in range(9))).hex()}}
    assert sampling.try_mutant(tmp_path, next(mutations("f.py", SOURCE)), 2, tests, 9)[0] == caught
