"""The generated scopes: each sequence of two changes of the voters among three nodes."""

from __future__ import annotations

import itertools
from dataclasses import replace
from pathlib import Path

import pytest

from proof.explore_changes import LOADS, SETS, STORIES, check, main
from proof.hunt import CAUGHT
from proof.mutating import build, find, hunt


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
    assert (checked.violation, checked.complete, checked.changes) == (None, True, 2)


def test_a_scope_that_is_too_large_is_named_and_has_not_passed(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["reads:123,12,123:rival", "writes:2,1,2:rival", "--runs", "20"]) == 0
    assert capsys.readouterr().out.splitlines()[0] == (
        "reads:123,12,123:rival: too large; 20 runs of the guided search have found nothing"
    )
    assert main(["reads:123,12,123:rival", "--runs", "20"]) == 0
    assert "0 of 1 scopes have passed, and 1 are too large" in capsys.readouterr().out


#: For each load: the scopes that the explorer exhausts, and how many of them complete both changes. In the others, a node lacks a
#: frame or an election that the scope leaves out. If an edit of the core was meant to change these numbers, enter the new ones.
PASSED = {"writes": (0, 0), "reads": (0, 0), "forwards": (0, 0)}


@pytest.mark.proof
@pytest.mark.parametrize("load", LOADS)
def test_no_sequence_of_two_changes_breaks_a_rule(load: str) -> None:
    results = {name: check(story) for name, story in STORIES.items() if story.load == load}
    assert not [f"{name}: {each.violation}\n{each.schedule}" for name, each in results.items() if each.violation]
    passed = [each for each in results.values() if each.complete]
    assert (len(passed), sum(each.changes == 2 for each in passed)) == PASSED[load]


@pytest.mark.mutants
@pytest.mark.nightly
@pytest.mark.parametrize(
    ("name", "load"), [("leader-passes-over-voters", "writes"), ("chunks-forgotten-with-the-row", "forwards")]
)
def test_the_generated_scopes_find_the_mutant(name: str, load: str, tmp_path: Path) -> None:
    mutant = replace(find(name), hunt=f"changes {load}")
    status, words = hunt(mutant, build(mutant, tmp_path))
    assert status == CAUGHT, words
