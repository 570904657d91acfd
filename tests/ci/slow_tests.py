"""Measures all tests of `make test-all`, chooses those of `make test`, and lists the others in tests/slow_tests.toml.

Cheap tests stay. The rest of the time goes to the tests that reach the most new lines of Python for their cost.
"""

import argparse
import heapq
import json
import re
import zlib
from collections import Counter, defaultdict
from typing import Final

from ci.tiers import SLOW_TESTS, split
from mutation.sampling import TOP, Passed, copied, record, sources_of

QUICK_SHARE: Final = 0.18  # of the cost of all tests
#: A function keeps its cheapest cases up to this share of the cost of an average test.
CHEAP_SHARE: Final = 0.25
#: The same for tests/native. The probes do not see the compiled lines that these tests reach.
CHEAP_NATIVE_SHARE: Final = 1.2
#: A test may run a line without checking its effect. So a line keeps this share of its worth for the next test.
REPEAT_SHARE: Final = 0.3
#: These tests stay at any cost.
KEPT: Final = (
    "tests/end_to_end/docs/test_readme.py::test_the_example_prints_what_its_comments_say",
    "tests/native/log/test_power_loss.py::test_acknowledged_writes_survive_a_power_loss[False]",  # kills real nodes
    "tests/mutation/test_mutants.py::test_every_mutant_fits_the_sources",
)
HEADER: Final = """\
# `make test` leaves these tests to `make test-all`, except for the cases in brackets. It runs each test that is not here.
# `make measure-tests` measures the tests, and writes this file.
"""


def costs_of(tests: dict[str, Passed]) -> dict[str, float]:
    """The average test costs 1, on any machine. A test that waits takes no processor, but it does take a worker."""
    wall = sum(test["seconds"] for test in tests.values()) / len(tests)
    processor = sum(test["processor_seconds"] for test in tests.values()) / len(tests)
    return {name: (test["seconds"] / wall + test["processor_seconds"] / processor) / 2 for name, test in tests.items()}


def cheap(costs: dict[str, float]) -> set[str]:
    """The cheap cases of each function, and the cheapest test of each folder."""
    chosen, folders, spent = set(), set(), defaultdict(float)
    for name in sorted(costs, key=costs.__getitem__):
        file, function, _ = split(name)
        folder = file.rpartition("/")[0]
        spent[file, function] += costs[name]
        limit = CHEAP_NATIVE_SHARE if file.startswith("tests/native/") else CHEAP_SHARE
        if spent[file, function] <= limit or folder not in folders:
            chosen.add(name)
            folders.add(folder)
    return chosen


def lines_of(test: Passed) -> list[int]:
    return [found.start() for found in re.finditer(b"\x01", zlib.decompress(bytes.fromhex(test["probes"])))]


def choose(tests: dict[str, Passed]) -> set[str]:
    """The quick tests."""
    costs = costs_of(tests)
    chosen = cheap(costs) | {name for name in tests if name.startswith(KEPT)}
    reached = Counter(line for name in chosen for line in lines_of(tests[name]))
    left = QUICK_SHARE * len(tests) - sum(costs[name] for name in chosen)

    def rank(name: str) -> tuple[float, str]:
        return -sum(REPEAT_SHARE ** reached[line] for line in lines_of(tests[name])) / costs[name], name

    # The worth of a test only falls. So the first one in the heap is the best if its rank is still true.
    heap = sorted(map(rank, tests.keys() - chosen))
    while heap:
        _, name = stored = heapq.heappop(heap)
        if costs[name] > left:
            continue
        if (present := rank(name)) != stored:
            heapq.heappush(heap, present)
            continue
        chosen.add(name)
        reached.update(lines_of(tests[name]))
        left -= costs[name]
    return chosen


def listing(quick: set[str], slow: set[str]) -> str:
    """The text of ``SLOW_TESTS``."""
    cases, functions = defaultdict(list), defaultdict(set)
    for file, function, case in map(split, sorted(quick)):
        cases[file, function].append(case)
    for file, function, _ in map(split, slow):
        functions[file].add(function)
    text = HEADER
    for file in sorted(functions):
        text += f'\n["{file}"]\n'
        text += "".join(f'"{name}" = {json.dumps(cases[file, name])}\n' for name in sorted(functions[file]))
    return text


def main() -> None:
    argparse.ArgumentParser(usage="make measure-tests", description=__doc__).parse_args()
    with copied(TOP, {}) as project:
        tests = record(project, sources_of(project), workers=4)
    quick = choose(tests)
    (TOP / SLOW_TESTS).write_text(listing(quick, tests.keys() - quick))
    by_quick, by_all = (len({line for name in names for line in lines_of(tests[name])}) for names in (quick, tests))
    print(f"{len(quick):,} of {len(tests):,} tests are quick. They reach {by_quick:,} of their {by_all:,} lines.")
    print(f"Commit {SLOW_TESTS}.")


if __name__ == "__main__":
    main()
