"""The simulator, the model checker or a test must find every bug put in on purpose. ``make mutants`` runs all hunts."""

import json
import os
import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from mutation.hunt import CAUGHT, main
from mutation.mutants import FIRST_OF_EACH_RULE, MUTANTS, Mutant
from mutation.mutating import LIKELY_SEEDS, build, extent, find, hunt, record_seed, without_comments
from paxos.errors import ConfigError
from sources import TOP

# The model checker must find these mutants as well: the scope, the maximum number of states until then, and a part of the
# violation.
EXPLORED = {
    "own-vote-before-durable": ("leader", 1_000, "without a durable majority under one ballot"),
    "vote-counted-twice": ("rivals", 100, "without a durable majority under one ballot"),
    "half-is-a-quorum": ("leader", 1_000, "without a durable majority under one ballot"),
    "lowest-ballot-wins": ("return", 200_000, "two values were chosen"),
    "promise-forgets-accepted": ("rivals", 6_000, "two values were chosen"),
    "accept-below-the-promise": ("rivals", 10_000, "two values were chosen"),
    "candidate-does-not-learn-first": ("rivals", 30_000, "two values were chosen"),
    "acceptance-lost-on-restart": ("leader", 20_000, "two values were chosen"),
    "acceptance-implies-no-promise": ("rivals", 200, "before it was durable"),
    "promise-before-durable": ("rivals", 20, "a promise was sent before it was durable"),
    "reply-before-durable": ("rivals", 100, "an acceptance was sent before it was durable"),
    "prepare-before-durable": ("rivals", 20, "a ballot was sent before it was durable"),
    "report-counted-twice": ("rivals", 15_000, "two values were chosen"),
    "notice-without-ballot": ("news", 50_000, "differ from those of another"),
    "unknown-called-refused": ("forward", 2_000, "certainly not executed"),
    "vote-of-another-ballot": ("lives", 20_000, ""),
    "change-in-force-at-once": ("shrink", 2_000, "without a durable majority of promises"),
    "old-voters-choose-above-a-change": ("grow", 1_000, "without a durable majority under one ballot"),
    "new-voters-choose-below-a-change": ("shrink", 10_000, "without a durable majority under one ballot"),
    "elected-by-the-new-voters": ("shrink", 2_000, "without a durable majority of promises"),
    "ballot-not-promised-by-new-voters": ("join", 1_000, "without a durable majority of promises"),
    "new-voters-reports-not-proposed-again": ("replace", 300_000, "two values were chosen"),
    "accepts-above-a-change-without-knowing-all-below": ("join", 1_000, "no majority of them knows"),
    "accepts-where-it-cannot-know-who-votes": ("catch-up", 2_000, "no majority of them knows"),
    "takes-over-beyond-alpha": ("dispute", 1_000, "whose voters are not settled"),
    "two-changes-at-a-time": ("join", 70_000, "without a durable majority of promises"),
    "change-forgotten-on-restart": ("resume", 30_000, "no majority of them knows"),
    "votes-while-catching-up": ("catch-up", 10_000, "without a durable majority under one ballot"),
    "non-member-has-a-say": ("catch-up", 100, "without a durable majority of promises"),
    "promise-kept-for-who-is-given-the-place": ("replace", 2_000, "without a durable majority of promises"),
}


#: The workload "service" must find these mutants as well.
FOUND_BY_THE_SERVICE = (
    "parts-not-in-checkpoints", "time-goes-back", "wanted-voters-forgotten", "force-ignores-groups",
    "failed-node-takes-no-checkpoint", "one-clock-sets-the-time", "hanging-group-holds-the-log",
)  # fmt: skip


def case(mutant: Mutant) -> object:
    marks = [] if mutant in FIRST_OF_EACH_RULE else [pytest.mark.nightly]
    if mutant.file.endswith(".pyx"):
        marks.append(pytest.mark.compiled)
    return pytest.param(mutant.name, marks=marks)


CASES = [case(mutant) for mutant in sorted(MUTANTS, key=lambda mutant: -mutant.seeds)]


@pytest.mark.mutants
@pytest.mark.nightly
@pytest.mark.parametrize("name", ["write-erases-hidden-fields", "old-caller-erases-field", "new-caller-gets-default"])
def test_mutant_is_caught_by_changes_of_rows(name: str, tmp_path: Path) -> None:
    mutant = replace(find(name), hunt="rows", seeds=300)
    status, words = hunt(mutant, build(mutant, tmp_path))
    assert status == CAUGHT, words


@pytest.mark.mutants
@pytest.mark.nightly
@pytest.mark.parametrize("name", FOUND_BY_THE_SERVICE)
def test_mutant_is_caught_by_the_service(name: str, tmp_path: Path) -> None:
    needs_bytes = name == "failed-node-takes-no-checkpoint"  # a typed group does not fail for lack of old code
    mutant = replace(find(name), hunt="files" if needs_bytes else "service", seeds=300)
    status, words = hunt(mutant, build(mutant, tmp_path))
    assert status == CAUGHT, words


@pytest.mark.mutants
@pytest.mark.parametrize("name", CASES)
def test_mutant_is_caught(name: str, tmp_path: Path, record_property: Callable[[str, object], None]) -> None:
    mutant = find(name)
    build(mutant, tmp_path)
    scope, most, violation = EXPLORED.get(name, ("", 0, ""))
    for how in dict.fromkeys([mutant.hunt, f"explore {scope}" if scope else mutant.hunt]):
        status, words = hunt(replace(mutant, hunt=how), tmp_path)
        assert status == CAUGHT, f"{name} ({mutant.rule}): {words}"
        assert "nothing found" not in words
        record_property("caught", words)
        if os.environ.get("PAXOS_RECORD_SEEDS"):
            record_seed(mutant, words)
        if scope and how.startswith("explore"):
            assert int(words.partition(" ")[0].replace(",", "")) <= most
            assert violation in words


@pytest.mark.long
@pytest.mark.parametrize(
    "how", sorted({each.hunt for each in MUTANTS if not each.hunt.startswith(("test", "explore", "search"))})
)
def test_hunters_find_nothing_in_the_real_code_with_the_likely_seeds(how: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """These seeds reach the rare situations that the rules are for. So they stand in for the long campaigns."""
    monkeypatch.setattr("faulthandler.enable", lambda: None)
    likely = json.loads(LIKELY_SEEDS.read_text())
    for seed in sorted({likely.get(mutant.name, 0) for mutant in MUTANTS if mutant.hunt == how}):
        assert main([*how.split(), str(seed), str(seed + 1)]) == 0


def test_the_tests_that_hunt_mutants_exist() -> None:
    """Otherwise only ``make nightly`` would notice that such a test has a new name."""
    named = {each for mutant in MUTANTS for each in re.findall(r"([\w/]+\.py)::(\w+)", mutant.hunt)}
    assert not [(file, name) for file, name in named if f"{name}(" not in (TOP / "tests" / file).read_text()]


def test_every_mutant_fits_the_sources() -> None:
    """This test compiles nothing, so it runs with all other tests.

    It fails as soon as an edit removes a piece of code that a mutant replaces.
    """
    for mutant in MUTANTS:
        for place, old, _ in ((mutant.place, mutant.old, mutant.new), *mutant.more):
            file, _, function = place.partition(":")
            text = without_comments((TOP / "paxos" / file).read_text())
            begin, end = extent(text, function) if function else (0, len(text))
            assert text[begin:end].count(old) == 1, f"{mutant.name}: {place} does not contain exactly once {old!r}"


def test_a_comment_or_a_line_beside_it_does_not_disturb_a_mutant() -> None:
    text = without_comments(
        'cdef int f(int a,\n           int b):  # b\n    """# no comment"""\n\n    # why\n    return a\n\n'
        "def g():\n    return a\n"
    )
    begin, end = extent(text, "f")
    assert text[begin:end] == 'cdef int f(int a,\n           int b):\n    """# no comment"""\n    return a\n'
    assert extent(text, "h") == (0, 0)


def test_every_rule_that_is_built_has_mutants() -> None:
    """Rule 28 has no mutants, but other tests."""
    pages = [TOP / "docs/internals/rules.md", *(TOP / "docs/internals/rules").glob("*.md")]
    rules = set(re.findall(r"^## (\d+)\. ", "".join(page.read_text() for page in pages), re.MULTILINE)) - {"28"}
    labels = {mutant.label for mutant in MUTANTS}
    assert rules <= labels, f"without mutants: {sorted(rules - labels, key=int)}"
    assert labels <= rules | {"liveness", "repair"}
    assert len(MUTANTS) >= 20
    assert len({mutant.name for mutant in MUTANTS}) == len(MUTANTS)


def test_a_mutant_whose_place_is_gone_says_so(tmp_path: Path) -> None:
    gone = Mutant("gone", "1: nothing", "_core.pyx", "this line was never there", "")
    with pytest.raises(ConfigError, match=r"0 places in _core\.pyx fit"):
        build(gone, tmp_path)
    with pytest.raises(ConfigError, match="there is no mutant 'no-such'"):
        find("no-such")


@pytest.mark.parametrize(("likely", "order"), [("2", [2, 0, 1, 3]), ("4", [0, 1, 2, 3])])
def test_a_likely_seed_changes_only_the_order(likely: str, order: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    played: list[int] = []
    monkeypatch.setenv("PAXOS_LIKELY_SEED", likely)
    monkeypatch.setattr("mutation.hunt._log", played.append)
    monkeypatch.setattr("faulthandler.enable", lambda: None)
    assert main(["log", "0", "4"]) == 0
    assert played == order


@pytest.mark.parametrize(
    ("code", "status"),
    [("renamed", 1), ("[].renamed", 1), ("find()", 1), ("None.renamed", CAUGHT), ("[].other", CAUGHT)],
)
def test_a_mutant_with_an_outdated_name_is_not_caught(code: str, status: int, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises((NameError, AttributeError, TypeError)) as raised:
        eval(code)
    monkeypatch.setenv("PAXOS_MUTANT_CODE", "find().renamed")
    monkeypatch.setattr("mutation.hunt._log", lambda seed: str(raised.value))
    monkeypatch.setattr("faulthandler.enable", lambda: None)
    assert main(["log", "0", "1"]) == status


@pytest.mark.mutants
def test_without_the_bug_the_hunters_find_nothing(tmp_path: Path) -> None:
    """Hunts in an unchanged copy of the package. This shows that a hunt finds the bug, and not an effect of copying."""
    same = Mutant("same", "none", "group/tasks/completion.py", "FOREVER_NS = 10**17", "FOREVER_NS = 10**17 ", 6)
    build(same, tmp_path)
    for kind in ("cluster", "log"):
        assert hunt(replace(same, hunt=kind), tmp_path) == (0, "6 seeds: nothing found")
    name = "group/calls/test_reads.py::test_an_answer_to_an_older_question_is_ignored"
    assert hunt(replace(same, hunt=f"test {name}"), tmp_path) == (0, f"{name}: nothing found")
