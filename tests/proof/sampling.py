"""Draws a sample of generated mutants, runs the related tests of `make test` on each, and lists the survivors."""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import json
import math
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final, TypedDict

from proof.mutations import Mutation, mutations, with_probes
from proof.sampling_plugin import PLAN, PROBES, RESULTS

TOP: Final = Path(__file__).resolve().parents[2]
#: For each area, its sources below paxos/ and its tests below tests/. None of these tests only reads the sources.
AREAS: Final = {
    "sql": ("sql/**/*.py", "sql/test_*.py"),
    "client": ("client/*.py", "client/test_*.py server/test_*.py events/test_*.py cluster/test_new_handles.py"),
    "events": (
        "group/publisher.py tasks/feeds.py tasks/cursors.py system/event_log.py machine/events.py api/subscription.py "
        "server/publishing.py rpc/channels.py",
        "events/test_*.py server/test_*.py client/test_subscribing.py",
    ),
}
_HANGS: Final = 30  # seconds beyond its usual time after which a test hangs, and is not just slow
_FIRST: Final = 25  # so many tests run before the files of the others are even loaded
_SPARE: Final = 60  # seconds for pytest to start and to end


class Passed(TypedDict):
    """The time of a test, and the lines that it has reached in each source."""

    seconds: float
    lines: dict[str, list[int]]


@contextlib.contextmanager
def copied(project: Path, changed: dict[str, str]) -> Iterator[Path]:
    """Makes a copy with some changed files. It has the tests, because they start processes on the package beside them."""
    with tempfile.TemporaryDirectory(prefix="mut") as folder:
        copy, ignore = Path(folder, "p"), shutil.ignore_patterns(".*", "build", "wheelhouse")
        # Only the first copy is a real one. So you can go on editing, and the others cost little.
        shutil.copytree(project, copy, ignore=ignore, copy_function=shutil.copy2 if project == TOP else os.link)
        for name, text in changed.items():
            (copy / name).unlink()
            (copy / name).write_text(text)
        yield copy


def run(project: Path, files: Iterable[str], limits: dict[str, float]) -> dict[str, Passed | None]:
    """Runs the tests in ``limits`` until one fails, or else all tests of ``files``. None stands for a failure."""
    (project / PLAN).write_text(json.dumps(limits))
    (project / RESULTS).write_text("")
    words = [sys.executable, "-m", "pytest", "-p", "proof.sampling_plugin", "--tb=no", f"--basetemp={project.parent}/t"]
    words += ["-m", "not proof and not mutants and not programs", f"--maxfail={int(bool(limits))}", *files]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, [project, project / "tests"]))}
    quiet = subprocess.DEVNULL
    with subprocess.Popen(words, cwd=project, env=environment, stdout=quiet, stderr=quiet, process_group=0) as child:
        try:
            with contextlib.suppress(subprocess.TimeoutExpired):
                child.wait(_SPARE + 2 * max(limits.values()) + sum(limits.values()) / 10 if limits else None)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(child.pid, signal.SIGKILL)
    return dict(map(json.loads, (project / RESULTS).read_text().splitlines()))


def record(project: Path, sources: dict[str, str], file: str) -> dict[str, Passed]:
    """Returns what the tests of a file reach. The answer is kept until that file or one of the sources changes."""
    key = hashlib.sha256(json.dumps([sources, file, (project / file).read_text()]).encode()).hexdigest()
    kept = TOP / "build/reached" / key
    if kept.exists():
        return json.loads(kept.read_text())
    with copied(project, sources) as copy:
        for name, source in sources.items():
            probes = copy / PROBES / name
            probes.parent.mkdir(parents=True, exist_ok=True)
            probes.write_bytes(bytes(source.count("\n") + 2))
            (copy / name).write_text(with_probes(source, str(probes)))
        results = run(copy, [file], {})
    if not results:
        print(f"no test of {file} has run")
    elif failed := [name for name, passed in results.items() if not passed]:
        print(f"left out, because they fail without a mutant: {failed}")
    else:
        kept.parent.mkdir(parents=True, exist_ok=True)
        kept.write_text(json.dumps(results))
    return {name: passed for name, passed in results.items() if passed}


def related(mutation: Mutation, tests: dict[str, Passed]) -> list[str]:
    """The tests that reach a mutation. Quick ones come first, and those that take a new path through the code near it."""
    paths: Counter[frozenset[int]] = Counter()
    costs = {}
    for name in sorted(tests, key=lambda name: tests[name]["seconds"]):
        lines = tests[name]["lines"].get(mutation.file, [])
        if not mutation.lines or mutation.lines.intersection(lines):
            path = frozenset(line for line in lines if abs(line - mutation.old.lineno) < 30)
            paths[path] += 1
            costs[name] = tests[name]["seconds"] * paths[path] ** 0.5
    return sorted(costs, key=costs.__getitem__)


def first_failure(project: Path, names: Sequence[str], tests: dict[str, Passed], patience: float = 5) -> str | None:
    files = sorted({name.partition("::")[0] for name in names})
    results = run(project, files, {name: patience + 5 * tests[name]["seconds"] for name in names})
    if not results:  # an import has failed
        return names[0]
    return next((name for name, passed in results.items() if not passed), None)


def judge(project: Path, mutation: Mutation, tests: dict[str, Passed], seconds: float) -> tuple[bool, str]:
    """Returns whether a mutant is caught, and by which test or why not.

    A busy machine can fail a test, too. So the test must then pass without the mutant, and fail with it again.
    """
    reaching, spent = related(mutation, tests), 0.0
    names = [name for name in reaching if (spent := spent + tests[name]["seconds"]) <= seconds]
    summary = f"{len(names)} of the {len(reaching)} tests that reach it have run"
    changed = {mutation.file: mutation.apply((project / mutation.file).read_text())}
    with copied(project, changed) as mutant, copied(project, {}) as original:
        for left in (names[:_FIRST], names[_FIRST:]):
            while left and (name := first_failure(mutant, left, tests)):
                if not first_failure(original, [name], tests) and first_failure(mutant, [name], tests, _HANGS):
                    return True, name
                del left[: left.index(name) + 1]
    return False, summary


def sources_of(project: Path, areas: Iterable[str]) -> dict[str, str]:
    paths = [path for area in areas for each in AREAS[area][0].split() for path in project.glob(f"paxos/{each}")]
    return {str(path.relative_to(project)): path.read_text() for path in sorted(paths)}


def record_all(project: Path, areas: Iterable[str], pool: ThreadPoolExecutor) -> dict[str, Passed]:
    files = {
        area: {path for each in AREAS[area][1].split() for path in project.glob(f"tests/{each}")} for area in AREAS
    }
    jobs = []
    for path in sorted({path for area in areas for path in files[area]}):
        sources = sources_of(project, [area for area in AREAS if path in files[area]])
        jobs.append(pool.submit(record, project, sources, str(path.relative_to(project))))
    return {name: passed for job in jobs for name, passed in job.result().items()}


def main() -> None:
    parser = argparse.ArgumentParser(prog="make mutant-sample", description=__doc__)
    parser.add_argument("--areas", nargs="+", choices=list(AREAS), default=list(AREAS))
    parser.add_argument("--seed", type=int, default=0, help="the same seed and sources give the same sample")
    parser.add_argument("--count", type=int, default=40, help="mutants of each area")
    parser.add_argument("--only", default="", metavar="REGEX", help="draws from the mutants whose description matches")
    parser.add_argument("--seconds", type=float, default=math.inf, help="a mutant survives after tests of this length")
    parser.add_argument("--workers", type=int, default=4)
    options = parser.parse_args()
    with copied(TOP, {}) as project, ThreadPoolExecutor(options.workers) as pool:
        sample: list[Mutation] = []
        for area in options.areas:
            found = [each for source in sources_of(project, [area]).items() for each in mutations(*source)]
            random.Random(options.seed).shuffle(found)
            sample += [each for each in found if re.search(options.only, str(each))][: options.count]
            print(f"{area} has {len(found)} mutants", flush=True)
        tests = record_all(project, options.areas, pool)

        def report(mutation: Mutation) -> bool:
            caught, reason = judge(project, mutation, tests, options.seconds)
            print(f"{'caught  ' if caught else 'SURVIVED'} {mutation}  [{reason}]", flush=True)
            return caught

        print(f"{sum(pool.map(report, sample))} of {len(sample)} mutants are caught")


if __name__ == "__main__":
    main()
