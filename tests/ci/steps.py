"""All work of CI: the steps of ``make check``, which are the same for each change, and those of ``make nightly``."""

from dataclasses import dataclass
from pathlib import Path
from typing import Final

TOP: Final = Path(__file__).resolve().parents[2]


@dataclass(frozen=True, slots=True)
class Step:
    name: str
    command: str
    """A line for bash. It installs all that it needs, so each step also runs alone."""


def parts(count: int, name: str, command: str) -> list[Step]:
    """Divides a step, so that an interruption loses little. ``{part}`` in the command becomes the option of pytest."""
    return [Step(f"{name}-{number}", command.format(part=f"--part={number}/{count}")) for number in range(1, count + 1)]


INSTALL: Final = "sh .ci/programs --install"
FAULTS: Final = f"{INSTALL} go ip && make faults"
FUZZ: Final = f"{INSTALL} clang-22 llvm-symbolizer-22 && make fuzz"
LONG_TESTS: Final = f"{INSTALL} go ip && make test-long"
MUTANTS: Final = f"{INSTALL} go ip && make mutants"
PROGRAMS: Final = f"{INSTALL} && make test-programs"
BENCHMARKS: Final = f"{INSTALL} ip && make bench"
TEST_OUTPUT: Final = "build/test.txt"

# -- make check. It must end within 45 minutes on two cores. No step draws new seeds, which could find an older bug.

#: The README's command comes first, in a fresh environment. So it fails if it lacks a step of the installation.
FIRST: Final = [
    Step("test", f"mkdir -p build && make test | tee -i {TEST_OUTPUT}"),
    Step("tools", f"{INSTALL} go ip valgrind && make .venv/.dev"),
]
#: These steps change no file that others read. They run while those in the foreground wait for disks and timers.
BACKGROUND: Final = [
    Step("lint", "make lint"),
    Step("site", "make site"),
    Step("instructions", f"{INSTALL} valgrind && make instructions"),
    Step("hints", "make compiler-hints"),
]
FOREGROUND: Final = [
    Step("slow-tests", f"{INSTALL} ip && make test-all ARGS=--tier=slow"),
    Step("docs", f'{LONG_TESTS} PART="not nightly" TESTS=tests/end_to_end/docs'),
    Step("benchmarks", f"{BENCHMARKS} ARGS=\"--benchmark-disable -m 'not long'\""),
    Step("faults", f'{FAULTS} ARGS="--seconds 180"'),
]
#: These steps need both cores, or they put files into the tree.
LAST: Final = [
    Step("model-check", f'{LONG_TESTS} PART="not nightly" TESTS=tests/model_checking/test_model_checker.py'),
    Step("first-mutants", f'{MUTANTS} PART="not nightly"'),
    Step("known-inputs", f'{FUZZ} ARGS="--runs 0"'),
    Step("newest", f"{INSTALL} python3.15 && make test-newest"),
    Step("wheel", "make wheel && bash wheels/try.sh .venv/bin/python"),
]
CHECK: Final = [*FIRST, *BACKGROUND, *FOREGROUND, *LAST]

# -- make nightly

#: A campaign whose members change, and that fails unless it reaches the rare states.
RARE_STATES: Final = "800 --spares 3 --nodes mixed --minutes 0.15 --rare-states"

NIGHTLY: Final = [
    Step("cross", "make cross-compile"),
    *parts(6, "long-tests", f'{LONG_TESTS} PART="not nightly" ARGS={{part}}'),
    Step("programs", f'{PROGRAMS} PART="not nightly"'),
    *parts(6, "mutants", f"{MUTANTS} ARGS={{part}}"),
    Step("long-benchmarks", f'{BENCHMARKS} ARGS="--benchmark-disable -m long"'),
    *parts(6, "longest-tests", f"{LONG_TESTS} PART=nightly ARGS={{part}}"),
    Step("heavy-programs", f"{PROGRAMS} PART=nightly"),
    Step("pages", "make test-pages"),
    Step("sanitizers", "make sanitizers"),
    Step("long-faults", f'{FAULTS} ARGS="--seconds 900"'),
    Step("zones", f'{FAULTS} ARGS="--zones --seconds 300"'),
    Step("properties", "make test-all ARGS=\"-m 'hypothesis and not long' --hypothesis-profile=paxos-random\""),
    *parts(5, "campaign", 'make simulate ARGS="--seeds new:200"'),
    Step("rare-states", f'make simulate ARGS="--seeds new:{RARE_STATES}"'),
    Step("search", 'make search-schedules ARGS="--seconds 1200 --rare-states"'),
    Step("fuzz", FUZZ),
    Step("fuzz-large", f'{FUZZ} ARGS="--large --seconds 120"'),
]
