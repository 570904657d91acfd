"""All work of CI: the steps that each check runs, and the one list of the long steps."""

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from mutation.mutants import FIRST_OF_EACH_RULE

TOP: Final = Path(__file__).resolve().parents[2]


@dataclass(frozen=True, slots=True)
class Step:
    name: str
    seconds: float
    """The usual time on two slow cores, with the installation. A step that is longer than a slice is never drawn."""
    command: str
    """A line for bash. It installs all that it needs, so each step also runs alone."""
    sources: tuple[str, ...] = ()
    """Patterns of files. The check runs a long step if one of them has changed since the step passed."""
    random: bool = False
    """Whether the step draws new seeds. It may then find an old bug, so it must not decide on a change."""


def parts(count: int, step: Step) -> list[Step]:
    """Divides a step. Its time is that of one part, and ``{part}`` in its command becomes the option of pytest."""
    return [
        replace(step, name=f"{step.name}-{number}", command=step.command.format(part=f"--part={number}/{count}"))
        for number in range(1, count + 1)
    ]


def compiled(*folders: str) -> tuple[str, ...]:
    return tuple(f"{folder}/**/*.{suffix}" for folder in folders for suffix in ("pyx", "pxd"))


def mutated(suffix: str) -> tuple[str, ...]:
    """The files that the first mutants of the rules change, and those that define and hunt mutants."""
    files = {f"paxos/{mutant.file}" for mutant in FIRST_OF_EACH_RULE if mutant.file.endswith(suffix)}
    tools = "tests/mutation/*mutant*.py", "tests/mutation/mutating.py", "tests/mutation/hunt.py"
    return *sorted(files), *CHECKERS, *tools


INSTALL: Final = "sh .ci/programs --install"
FAULTS: Final = f"{INSTALL} go ip && make faults"
FUZZ: Final = f"{INSTALL} clang && make fuzz"
LONG_TESTS: Final = f"{INSTALL} go ip && make test-long"
MUTANTS: Final = f"{INSTALL} go ip && make mutants"
PROGRAMS: Final = f"{INSTALL} && make test-programs"
BENCHMARKS: Final = f"{INSTALL} ip && make bench"
TEST_OUTPUT: Final = "build/test.txt"

# -- the steps of each check

#: The README's command comes first, in a fresh environment. So it fails if it lacks a step of the installation.
FIRST: Final = [
    Step("test", 540, f"mkdir -p build && make test | tee -i {TEST_OUTPUT}"),
    Step("tools", 90, f"{INSTALL} go ip valgrind && make .venv/.dev"),
]
#: These steps use one core, and change no file that others read. They run while those in the foreground wait.
BACKGROUND: Final = [
    Step("lint", 150, "make lint"),
    Step("site", 45, "make site"),
    Step("instructions", 90, f"{INSTALL} valgrind && make instructions"),
]
FOREGROUND: Final = [
    Step("slow-tests", 570, f"{INSTALL} ip && make test-all ARGS=--tier=slow"),
    Step("benchmarks", 60, f"{BENCHMARKS} ARGS=\"--benchmark-disable -m 'not long'\""),
    Step("faults", 220, f'{FAULTS} ARGS="--seconds 180"'),
]
#: It runs alone, because it puts a copy of the sources into the tree for a moment.
WHEEL: Final = Step("wheel", 100, "make wheel && bash wheels/try.sh .venv/bin/python")
ALWAYS: Final = [*FIRST, *BACKGROUND, *FOREGROUND, WHEEL]

# -- the long steps

CYTHON: Final = ("setup.py", *compiled("paxos"))
CORE: Final = ("paxos/_core.pyx", "paxos/_core.pxd", *compiled("paxos/native/protocol"))
CHECKERS: Final = compiled("paxos/testing", "tests/model_checking")
#: The code that depends on the internals of Python.
INTERNALS: Final = (
    *compiled("paxos/machine", "paxos/typed"), "paxos/machine/inspection.py", "paxos/typed/codec/hints.py",
    "paxos/group/tasks/_pending.pyx", "paxos/native/engine/_wakeups.pyx",
    "paxos/sql/connection.py",
)  # fmt: skip
EXPLORED_CORE: Final = "tests/model_checking/test_model_checker.py"
EXPLORED_NODES: Final = "tests/model_checking/test_explore_groups.py"
EXPLORED_WRITE_SETS: Final = "tests/model_checking/test_explore_write_sets.py"
SEARCHED_CORE: Final = "tests/model_checking/test_explore_changes.py", "tests/model_checking/test_search.py"
EXPLORED: Final = EXPLORED_CORE, *SEARCHED_CORE, EXPLORED_NODES, EXPLORED_WRITE_SETS
DOCS: Final = (
    "tests/end_to_end/docs/test_bytes_page.py",
    "tests/end_to_end/docs/test_docs.py",
    "tests/end_to_end/docs/test_examples.py",
    "tests/end_to_end/docs/test_fastapi_page.py",
)
#: Their tests with the marker nightly are short enough for a slice. Others take many minutes each.
MANY_CASES: Final = ("tests/machine", "tests/typed", "tests/node/cluster/test_moved_groups.py")
#: A campaign whose members change, and that fails unless it reaches the rare states.
RARE_STATES: Final = "800 --spares 3 --nodes mixed --minutes 0.15 --rare-states"


def without(*paths: str) -> str:
    return " ".join(f"--ignore={path}" for path in paths)


# fmt: off
#: `make nightly` runs them all. A check runs those whose sources have changed, in this order, and then a slice.
LONG: Final = [
    Step("model-check-core", 130, f'{LONG_TESTS} PART="not nightly" TESTS={EXPLORED_CORE}',
         (*CORE, *compiled("tests/model_checking"), "tests/model_checking/explore.py", EXPLORED_CORE)),
    Step("search-core", 200, f'{LONG_TESTS} PART="not nightly" TESTS="{" ".join(SEARCHED_CORE)}"',
         (*CORE, *CHECKERS, "tests/model_checking/explore.py", "tests/model_checking/explore_changes.py",
          "tests/model_checking/adversary.py", "tests/model_checking/schedules.py", "tests/model_checking/search.py",
          *SEARCHED_CORE)),
    Step("model-check-nodes", 150, f'{LONG_TESTS} PART="not nightly" TESTS={EXPLORED_NODES}',
         (*CORE, *CHECKERS, *compiled("paxos/native/engine", "paxos/native/log"), "paxos/group/checks/*.py",
          "paxos/group/members/*.py", "paxos/group/system/**/*.py", "paxos/group/tasks/*.py",
          "tests/model_checking/bare_nodes.py", "tests/model_checking/explore_*.py", EXPLORED_NODES)),
    Step("model-check-write-sets", 200, f'{LONG_TESTS} PART="not nightly" TESTS={EXPLORED_WRITE_SETS}',
         ("paxos/typed/write_sets/*.py", "paxos/typed/releases/*.py", "paxos/group/system/*.py", "paxos/typed/tentative.py",
          *compiled("paxos/group", "paxos/typed/write_sets", "paxos/typed/tables"), "tests/model_checking/write_set_*.py",
          "tests/model_checking/explore_write_sets.py", EXPLORED_WRITE_SETS)),
    Step("known-inputs", 90, f'{FUZZ} ARGS="--runs 0"', (*CYTHON, "tests/fuzz/*.*", "tests/fuzz/corpus/*")),
    Step("cython-mutants", 150, f'{MUTANTS} PART="compiled and not nightly"', mutated(".pyx")),
    Step("python-mutants", 150, f'{MUTANTS} PART="not compiled and not nightly"', mutated(".py")),
    Step("docs", 120, f'{LONG_TESTS} PART="not nightly" TESTS="{" ".join(DOCS)}"',
         ("README.md", "docs/**/*.md", "examples/**/*.py", *DOCS)),
    Step("cross", 80, "make cross-compile", (*CYTHON, ".ci/cross.py")),
    Step("hints", 100, "make compiler-hints", (*CYTHON, ".ci/performance_hints.py", ".ci/narrowed_numbers.py")),
    Step("newest", 300, "make test-newest", (*INTERNALS, "setup.py", "pyproject.toml", ".ci/newest")),
    *parts(14, Step("long-tests", 160,
                    f'{LONG_TESTS} PART="not nightly" ARGS="{{part}} {without(*EXPLORED, *DOCS)}"')),
    *parts(2, Step("programs", 300, f'{PROGRAMS} PART="not nightly" ARGS={{part}}')),
    *parts(20, Step("mutants", 160, f"{MUTANTS} PART=nightly ARGS={{part}}")),
    *parts(8, Step("longer-tests", 160, f'{LONG_TESTS} PART=nightly TESTS="{" ".join(MANY_CASES)}" ARGS={{part}}')),
    *parts(4, Step("long-benchmarks", 160, f'{BENCHMARKS} ARGS="--benchmark-disable -m long {{part}}"')),
    *parts(4, Step("longest-tests", 900, f'{LONG_TESTS} PART=nightly ARGS="{{part}} {without(*MANY_CASES)}"')),
    Step("heavy-programs", 1200, f"{PROGRAMS} PART=nightly"),
    Step("pages", 900, "make test-pages"),
    Step("lowest", 600, "make test-lowest"),
    Step("sanitizers", 1800, "make sanitizers"),
    Step("long-faults", 960, f'{FAULTS} ARGS="--seconds 900"', random=True),
    Step("zones", 360, f'{FAULTS} ARGS="--zones --seconds 300"', random=True),
    Step("properties", 120, "make test-all ARGS=\"-m 'hypothesis and not long' --hypothesis-profile=paxos-random\"",
         random=True),
    *parts(5, Step("campaign", 900, 'make simulate ARGS="--seeds new:200"', random=True)),
    Step("rare-states", 1500, f'make simulate ARGS="--seeds new:{RARE_STATES}"', random=True),
    Step("search", 1300, 'make search-schedules ARGS="--seconds 1200 --rare-states"', random=True),
    Step("fuzz", 700, FUZZ, random=True),
    Step("fuzz-large", 1000, f'{FUZZ} ARGS="--large --seconds 120"', random=True),
]
# fmt: on
