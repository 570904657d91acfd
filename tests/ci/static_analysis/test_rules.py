"""The safety rules in docs/internals: code and a test cite each of them, and all names on their pages exist."""

import functools
import re
from collections import defaultdict

from sources import TOP

PAGES = [TOP / "docs/internals/rules.md", *sorted((TOP / "docs/internals/rules").glob("*.md"))]
#: "rule 5", "rules 1 and 2", "rules 7, 8 and 10".
CITED = re.compile(r"\brules? (\d+(?:(?:, | and |, and | or | to )\d+)*)", re.IGNORECASE)
#: This file only gives examples of citations.
OTHER = {"tests/ci/static_analysis/test_rules.py"}


@functools.cache
def rules() -> dict[int, str]:
    """The text of each rule, by number."""
    found = {}
    for page in PAGES:
        parts = re.split(r"^## (\d+)\. ", page.read_text(), flags=re.MULTILINE)
        for number, text in zip(parts[1::2], parts[2::2], strict=True):
            assert int(number) not in found, f"two rules have the number {number}"
            found[int(number)] = text
    return dict(sorted(found.items()))


def citations(text: str) -> set[int]:
    """The numbers of the rules that a text cites."""
    joined = " ".join(line.lstrip("# \t").rstrip() for line in text.splitlines() if line.strip("# \t"))
    return {int(number) for found in CITED.finditer(joined) for number in re.findall(r"\d+", found[1])}


@functools.cache
def cited() -> dict[int, set[str]]:
    """For each number, the files that cite it."""
    found: dict[int, set[str]] = defaultdict(set)
    for folder in ("paxos", "tests", "docs", "benchmarks"):
        for path in (TOP / folder).rglob("*"):
            name = path.relative_to(TOP).as_posix()
            if path.suffix in (".py", ".pyx", ".pxd", ".pyi", ".md") and path not in PAGES and name not in OTHER:
                for number in citations(path.read_text()):
                    found[number].add(name)
    return dict(found)


def test_rules_are_numbered_without_gaps() -> None:
    assert list(rules()) == list(range(1, len(rules()) + 1))
    assert len(rules()) >= 28


def test_the_first_page_says_where_each_other_rule_is() -> None:
    for page in PAGES[1:]:
        numbers = re.findall(r"^## (\d+)\. ", page.read_text(), re.MULTILINE)
        assert f"(rules/{page.name}): {', '.join(numbers)}\n" in PAGES[0].read_text()


def test_every_cited_rule_exists() -> None:
    unknown = {number: sorted(files) for number, files in cited().items() if number not in rules()}
    assert not unknown, f"no page has these rules: {unknown}"


def test_every_rule_is_cited_by_code_and_by_a_test() -> None:
    found = cited()
    without = [
        f"rule {number} is cited by no file below {folder}/"
        for number in rules()
        for folder in ("paxos", "tests")
        if not any(name.startswith(f"{folder}/") for name in found.get(number, ()))
    ]
    assert not without, "\n".join(without)


def test_all_names_on_the_page_exist() -> None:
    """Files, functions, tests and mutants. This fails after a rename that forgets the page."""
    from mutation.mutants import MUTANTS

    code = {
        path.relative_to(TOP / "paxos").as_posix(): path
        for path in (TOP / "paxos").rglob("*.p*")
        if path.suffix != ".so"
    }
    sources = "\n".join(path.read_text() for path in code.values() if path.suffix in (".py", ".pyx", ".pxd"))
    words = set(re.findall(r"\w+", sources))
    tests = "\n".join(path.read_text() for path in (TOP / "tests").rglob("test_*.py"))
    mutants = {mutant.name for mutant in MUTANTS}
    missing = []
    for number, text in rules().items():
        for name in re.findall(r"`([^`\s]+)`", text):
            if "::" in name or name.startswith("test_"):
                known = f"def {name.rpartition('::')[2]}(" in tests
            elif re.fullmatch(r"[\w/]+\.(py|pyx|pxd)", name):
                known = name.removeprefix("paxos/") in code
            elif re.fullmatch(r"[a-z]+(-[a-z]+)+", name):
                known = name in mutants
            elif re.fullmatch(r"_?[a-z]\w*_\w+(\(\))?", name):
                known = name.removesuffix("()") in words
            else:
                continue
            if not known:
                missing.append(f"rule {number}: {name}")
    assert not missing, "\n".join(missing)


def test_citations_are_found_in_any_form() -> None:
    assert citations("see rule 3, and\n    # rules 7, 8 and\n    # 10") == {3, 7, 8, 10}
    assert citations("the rules of the road; 5 rules") == set()
