"""The generated scopes: each sequence of two changes of the voters among three nodes."""

import itertools
from dataclasses import replace
from pathlib import Path

import pytest

from model_checking.explore_changes import LOADS, SETS, STORIES, check, main
from mutation.hunt import CAUGHT
from mutation.mutating import build, find, hunt


def test_each_sequence_of_voters_has_a_scope_for_each_load() -> None:
    """Sequences that differ only in the names of the nodes share a scope."""
    renamings = [str.maketrans("123", "".join(order)) for order in itertools.permutations("123")]
    generated = {(story.load, story.voters) for story in STORIES.values()}
    for load, *sets in itertools.product(LOADS, SETS, SETS, SETS):
        if sets[1] not in (sets[0], sets[2]):
            forms = {tuple("".join(sorted(voters.translate(names))) for voters in sets) for names in renamings}
            assert any((load, form) in generated for form in forms), sets


@pytest.mark.parametrize("name", ["writes:2,123,2:rival", "reads:2,1,3:rival", "forwards:23,2,23:alone"])
def test_both_changes_come_into_force(name: str) -> None:
    checked = check(STORIES[name])
    assert (checked.violation, checked.why_not_passed) == (None, None)


@pytest.mark.parametrize(
    ("name", "why"), [("reads:123,12,123:rival", "too large"), ("writes:23,2,1:alone", "do not suffice")]
)
def test_a_scope_that_has_not_passed_is_named(name: str, why: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([name, "writes:2,1,3:rival", "--runs", "20"]) == 0
    named, passed, searched = capsys.readouterr().out.splitlines()
    assert named.startswith(f"{name}: not passed: ")
    assert why in named
    assert passed.startswith("1 of 2 scopes have passed")
    assert "20 runs of the guided search" in searched


#: The number of scopes that pass. If an edit of the core was meant to change it, enter the new one here and in simulation.md.
PASSED = {"writes": 83, "reads": 32, "forwards": 86}


@pytest.mark.long
@pytest.mark.parametrize("load", LOADS)
def test_no_sequence_of_two_changes_breaks_a_rule(load: str) -> None:
    results = {name: check(story) for name, story in STORIES.items() if story.load == load}
    assert not [f"{name}: {each.violation}\n{each.schedule}" for name, each in results.items() if each.violation]
    assert sum(each.why_not_passed is None for each in results.values()) == PASSED[load]


@pytest.mark.mutants
@pytest.mark.nightly
@pytest.mark.parametrize(
    ("name", "load"),
    [
        ("leader-passes-over-voters", "writes"),
        ("chunks-forgotten-with-the-row", "forwards"),
        ("read-confirmed-by-old-voters-alone", "reads"),
        ("read-confirmed-by-who-is-not-in-force", "reads"),
        ("read-confirmed-without-a-vote", "reads"),
        ("read-of-before-confirmed-by-who-votes-now", "reads"),
    ],
)
def test_the_generated_scopes_find_the_mutant(name: str, load: str, tmp_path: Path) -> None:
    mutant = replace(find(name), hunt=f"changes {load}")
    status, words = hunt(mutant, build(mutant, tmp_path))
    assert status == CAUGHT, words
