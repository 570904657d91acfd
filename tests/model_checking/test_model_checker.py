"""The model checker finds no violation in small scopes of the real core, and it finds bugs put in on purpose.

explore.py describes the model.
"""

import os
import re
import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from model_checking.explore import (
    CI,
    FORWARDS,
    LARGE,
    LEARNING,
    NEWS,
    READING,
    REJECTS,
    SCOPES,
    TABLES,
    VOTING,
    Scope,
    explore,
    main,
)
from mutation.mutating import TESTS, build, find

pytestmark = pytest.mark.slow

# For each scope: the numbers of states, of outcomes, and of ballots with a leader. They change if an edit of the core
# changes its behaviour. If the edit was meant to do this, enter the new numbers here. Much smaller numbers mean that
# the search misses states.
SEEN = {
    "rivals": (853_317, 13, 4),
    "return": (4_583_890, 11, 6),
    "three": (4_759_189, 32, 4),
    "voter": (1_570_959, 10, 4),
    "leader": (1_085_279, 13, 4),
    "lives": (1_435_918, 14, 2),
    "twice": (832_979, 6, 4),
    "news": (1_572_057, 10, 4),
    "late": (409_334, 6, 4),
    "refused": (771_680, 10, 4),
    "forward": (540_169, 11, 4),
    "join": (61_657, 29, 4),
    "shrink": (169_786, 24, 4),
    "grow": (58_446, 5, 3),
    "dispute": (141_503, 17, 6),
    "busy": (52_432, 30, 3),
    "remove": (1_172_380, 23, 4),
    "resume": (411_045, 22, 4),
    "replace": (741_002, 8, 4),
    "catch-up": (355_777, 4, 1),
    "newcomer": (250_326, 17, 8),
    "read-deposed": (30_555, 3, 2),
    "read-between": (128_968, 3, 2),
    "read-voter": (290_698, 3, 2),
    "read-lives": (93_149, 7, 3),
    "read-observer": (57_040, 3, 1),
    "read-swap": (39_590, 4, 1),
    "read-shrink": (14_470, 4, 1),
    "read-grow": (82_377, 7, 3),
    "read-replace": (4_891_248, 21, 3),
    "read-rivals": (4_471_020, 6, 4),
    "ask-both": (102_952, 3, 2),
    "ask-lives": (29_674, 3, 2),
    "ask-return": (1_311, 3, 2),
    "ask-stayer": (18_077, 4, 1),
    "ask-swap": (11_020, 4, 1),
    "ask-grow": (45_847, 12, 3),
    "ask-replace": (174_315, 7, 2),
}
# The situations in which a scope must reach an answer without a round. The other scopes must reach no such answer.
SHORTCUTS = {
    "read-between": {"shared"},
    "read-rivals": {"old promise"},
    "ask-both": {"any"},
    "ask-lives": {"restarted", "shared"},
    "ask-return": {"old promise", "repeated"},
    "ask-stayer": {"in a change", "shared"},
    "ask-swap": {"new voter"},
    "ask-grow": {"new voter"},
    "ask-replace": {"new disk", "old promise"},
}
LONG = 100_000
"""Scopes with more states run only in ``make test-long``."""
MARKS = {name: [pytest.mark.long] for name, seen in SEEN.items() if seen[0] > LONG}
MARKS |= {name: [pytest.mark.long, pytest.mark.nightly] for name in ("read-replace", "read-rivals")}


@pytest.mark.parametrize("scope", [pytest.param(scope, marks=MARKS.get(scope.name, []), id=scope.name) for scope in CI])
def test_scope_holds_to_its_end(scope: Scope, record_property: Callable[[str, object], None]) -> None:
    result = explore(scope)
    record_property("seen", str(result))
    assert result.violation is None, "\n".join([result.violation or "", *result.schedule])
    assert result.complete
    assert (result.states, result.outcomes, result.leaders) == SEEN[scope.name]
    # Check that values were chosen, and that membership changes took effect.
    assert result.states > result.chosen > result.states // 2
    assert (result.filled > result.chosen // 20) == any(scope.values)
    assert (result.moved > result.states // 100) == any(scope.changes)
    assert result.covered == (scope.instances if any(scope.reads) else 0), "a read after the last instance is answered"
    assert result.shortcuts.keys() >= SHORTCUTS[scope.name] if scope.name in SHORTCUTS else not result.shortcuts
    if scope.voters == "123":  # with only two voters, both must promise each ballot, so there are no rivals
        assert (result.rivals > 0) == (sum(n > 0 for n in scope.elections) > 1)


SMALL = (
    Scope("value", "", (1, 0, 0), (1, 0, 0)),
    Scope("voter", "", (1, 0, 0), (1, 0, 0), (0, 0, 1), 1),
    Scope("leader", "", (1, 0, 0), (1, 0, 0), (1, 0, 0), 1),
    Scope("rivals", "", (1, 1, 0), instances=1),
    Scope("news", "", (1, 0, 0), (0, 0, 0), (0, 0, 1), 1, carried=VOTING | NEWS),
    Scope("refused", "", (1, 1, 0), instances=1, carried=VOTING | REJECTS),
    Scope("forward", "", (1, 0, 0), (0, 1, 0), expiries=(0, 1, 0), carried=VOTING | FORWARDS),
    Scope("read", "", (1, 1, 0), reads=(1, 0, 1), partitioned="12", carried=READING),
    Scope("move", "", (1, 1, 0), carried=VOTING | LEARNING, instances=3, voters="12", changes=("13", "", ""), alpha=1),
    Scope("told", "", (1, 0, 0), carried=VOTING | TABLES, instances=4, voters="12", changes=("13", "", ""), alpha=2),
    Scope(
        "alone",
        "",
        (1, 0, 1),
        crashes=(0, 0, 1),
        all_crashes=1,
        carried=VOTING | LEARNING,
        instances=5,
        voters="1",
        changes=("13 1", "", ""),
        alpha=1,
    ),
    Scope(
        "lost",
        "",
        (1, 0, 0),
        carried=VOTING | LEARNING,
        instances=3,
        voters="12",
        changes=("12'", "", ""),
        losses=(0, 1, 0),
        alpha=1,
    ),
)


@pytest.mark.long
@pytest.mark.parametrize("scope", SMALL, ids=lambda scope: scope.name)
def test_what_is_left_out_makes_no_difference(scope: Scope) -> None:
    short, plain = explore(scope), explore(replace(scope, plain=True))
    assert short.complete
    assert plain.complete
    assert short.states * 10 < plain.states
    assert (short.choices, short.leaders, short.frames) == (plain.choices, plain.leaders, plain.frames)


@pytest.mark.mutants
def test_command_prints_the_events_that_lead_to_a_violation(tmp_path: Path) -> None:
    folder = build(find("vote-counted-twice"), tmp_path)
    run = subprocess.run(
        [sys.executable, "-m", "model_checking.explore", "rivals"],
        env={**os.environ, "PYTHONPATH": f"{folder}:{TESTS}:{TESTS}/support"},
        cwd=folder,
        capture_output=True,
        text=True,
        check=False,
    )
    assert run.returncode == 1, run.stdout + run.stderr
    seen, violation, *schedule = run.stdout.splitlines()
    assert re.search(r"VIOLATION, [\d,]+ states", seen)
    assert "without a durable majority under one ballot" in violation
    assert all(re.match(r" +\d+\. node [123] ", step) for step in schedule)
    assert schedule


def test_command_lists_all_scopes_and_refuses_others(capsys: pytest.CaptureFixture[str]) -> None:
    assert len(SCOPES) == len(CI) + len(LARGE)
    assert main(["--list"]) == 0
    listed = capsys.readouterr().out
    assert all(f"  {name} " in listed for name in SCOPES)
    with pytest.raises(SystemExit):
        main(["no-such-scope"])
    assert "no such scope: no-such-scope" in capsys.readouterr().err


@pytest.mark.long
def test_command_says_when_it_gave_up(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["again", "--max-states", "1000"]) == 0
    assert "again: not complete, " in capsys.readouterr().out


def test_a_scope_that_is_too_wide_is_refused() -> None:
    with pytest.raises(OverflowError, match="too wide"):
        explore(Scope("wide", "", (0, 0, 0), (70, 0, 0)))
