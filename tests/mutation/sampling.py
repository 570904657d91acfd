"""Draws a sample of generated mutants, runs the related tests of `make test-all` on each, and lists the survivors.

The tool records once which tests reach each line, and runs only those of the changed line: first the quick ones, then the slow
ones. A mutant is caught if a test fails with it, passes without it, and fails with it again.
"""

import argparse
import contextlib
import hashlib
import json
import marshal
import math
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import zlib
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from importlib.util import MAGIC_NUMBER, cache_from_source
from itertools import accumulate, islice
from pathlib import Path
from typing import Final, TypedDict

from mutation.mutations import PROBE_BYTES, Mutation, mutations, with_probes
from mutation.sampling_plugin import PLAN, RESULTS

TOP: Final = Path(__file__).resolve().parents[2]
_PLUGINS: Final = "mutation.sampling_plugin", "xdist", "timeout", "hypothesispytest", "paxos.testing.plugin"
_HANG_SECONDS: Final = 30  # seconds beyond its usual time after which a test hangs, and is not just slow
_UNCHECKED: Final = (1).to_bytes(12, "little")  # Python does not compare such bytecode with its source (PEP 552)
_FIRST_TESTS: Final = 12  # so many tests run before the files of the others are even loaded
_SPARE_SECONDS: Final = 60  # seconds for pytest to start and to end


class Passed(TypedDict):
    """The time and the tier of a test, and the bytes of `with_probes` after it, compressed and in hex."""

    seconds: float
    slow: bool
    probes: str


@contextlib.contextmanager
def copied(project: Path, changed: dict[str, str]) -> Iterator[Path]:
    """Makes a copy with some changed files. It has the tests, because they start processes on the package beside them."""
    with tempfile.TemporaryDirectory(prefix="mut") as folder:
        copy, ignore = Path(folder, "p"), shutil.ignore_patterns(".git", ".venv*", ".*_cache", "build", "wheelhouse")
        # No hard links: each new one changes the time of a file, and mirrors in other copies take that for a deployment.
        shutil.copytree(project, copy, ignore=ignore)
        for name, text in changed.items():
            (copy / name).write_text(text)
        yield copy


def run(project: Path, files: Iterable[str], limits: dict[str, float]) -> dict[str, Passed | None]:
    """Runs the tests in ``limits`` until one fails, or else all tests of ``files``. None stands for a failure."""
    (project / PLAN).write_text(json.dumps(limits))
    (project / RESULTS).write_text("")
    words = [sys.executable, "-m", "pytest", "--tb=no", f"--basetemp={project.parent}/t", "--disable-plugin-autoload"]
    words += [f"-p{plugin}" for plugin in _PLUGINS]
    words += ["--tier=all", f"--maxfail={int(bool(limits))}", *files]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, [project, project / "tests"]))}
    quiet = subprocess.DEVNULL
    with subprocess.Popen(words, cwd=project, env=environment, stdout=quiet, stderr=quiet, process_group=0) as child:
        try:
            with contextlib.suppress(subprocess.TimeoutExpired):
                child.wait(_SPARE_SECONDS + 2 * max(limits.values()) + sum(limits.values()) / 10 if limits else None)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(child.pid, signal.SIGKILL)
    if not limits and child.returncode not in (0, 1, 5):  # passed, failed, no tests
        raise SystemExit(f"pytest has ended with status {child.returncode}. `make test-all` shows the reason")
    return dict(map(json.loads, (project / RESULTS).read_text().splitlines()))


def sources_of(project: Path) -> dict[str, str]:
    return {str(path.relative_to(project)): path.read_text() for path in sorted(project.glob("paxos/**/*.py"))}


def offsets(sources: dict[str, str]) -> dict[str, int]:
    """Where the probes of each source begin."""
    return dict(zip(sources, accumulate((text.count("\n") + 1 for text in sources.values()), initial=0), strict=False))


def record(project: Path, sources: dict[str, str], workers: int) -> dict[str, Passed]:
    """Returns what each test reaches. The answer for a file of tests is stored until that file or a source changes."""
    folder = TOP / "build/reached" / hashlib.sha256(json.dumps(sources).encode()).hexdigest()
    folder.mkdir(parents=True, exist_ok=True)
    files = [str(path.relative_to(project)) for path in sorted(project.glob("tests/**/test_*.py"))]
    stored = {
        file: folder / hashlib.sha256(file.encode() + (project / file).read_bytes()).hexdigest() for file in files
    }
    if missing := [file for file in files if not stored[file].exists()]:
        print(f"recording what {len(missing)} files of tests reach; all take longer than `make test-all`", flush=True)
        with copied(project, {}) as copy:
            # Only the bytecode gets the probes, because the library and some tests read the sources.
            for name, offset in offsets(sources).items():
                code = compile(with_probes(sources[name], offset), copy / name, "exec", dont_inherit=True)
                bytecode = Path(cache_from_source(str(copy / name)))
                bytecode.parent.mkdir(exist_ok=True)
                bytecode.write_bytes(MAGIC_NUMBER + _UNCHECKED + marshal.dumps(code))
            # To rewrite assertions, pytest would compile the package's own plugin again, without the probes.
            results = run(copy, [f"-n{workers}", "--dist=loadfile", "--assert=plain", *missing], {})
        for file in missing:
            stored[file].write_text(json.dumps({name: each for name, each in results.items() if name.startswith(file)}))
    results = {name: each for path in stored.values() for name, each in json.loads(path.read_text()).items()}
    if failed := [name for name, passed in results.items() if not passed]:
        print(f"left out, because they fail without a mutant: {failed}", flush=True)
    return {name: passed for name, passed in results.items() if passed}


def related(mutation: Mutation, offset: int, tests: dict[str, Passed]) -> list[str]:
    """The tests that reach a mutation.

    Quick ones come first, those that take a new path through the code near it, and those that are named like its file.
    """
    paths: Counter[bytes] = Counter()
    words = [word.removesuffix("s") for word in re.findall("[a-z]{2,}", mutation.file)[1:-1]]
    costs, at = {}, offset + mutation.old.lineno
    needed = offset + max(mutation.lines, default=PROBE_BYTES) + 30
    for name in sorted(tests, key=lambda name: tests[name]["seconds"]):
        probes = zlib.decompressobj().decompress(bytes.fromhex(tests[name]["probes"]), needed)
        if any(probes[offset + line] for line in mutation.lines) if mutation.lines else 1 in probes:
            paths[path := probes[max(at - 30, 0) : at + 30]] += 1
            costs[name] = (
                (tests[name]["seconds"] + 0.05) * paths[path] ** 0.5 / 4 ** sum(word in name for word in words)
            )
    return sorted(costs, key=costs.__getitem__)


def first_failure(project: Path, names: Sequence[str], tests: dict[str, Passed], patience: float = 5) -> str | None:
    files = sorted({name.partition("::")[0] for name in names})
    results = run(project, files, {name: patience + 5 * tests[name]["seconds"] for name in names})
    if not results:  # an import has failed
        return names[0]
    return next((name for name, passed in results.items() if not passed), None)


def try_mutant(
    project: Path, mutation: Mutation, offset: int, tests: dict[str, Passed], seconds: float
) -> tuple[bool, str]:
    """Returns whether a mutant is caught, and by which test or why not.

    A busy machine can fail a test, too. So the test must then pass without the mutant, and fail with it again.
    """
    reaching, spent = related(mutation, offset, tests), 0.0
    names = [name for name in reaching if (spent := spent + tests[name]["seconds"]) <= seconds]
    summary = f"{len(names)} of the {len(reaching)} tests that reach it have run"
    changed = {mutation.file: mutation.apply((project / mutation.file).read_text())}
    with copied(project, changed) as mutant, copied(project, {}) as original:
        for left in (names[:_FIRST_TESTS], names[_FIRST_TESTS:]):
            while left and (name := first_failure(mutant, left, tests)):
                if not first_failure(original, [name], tests) and first_failure(mutant, [name], tests, _HANG_SECONDS):
                    return True, name
                del left[: left.index(name) + 1]
    return False, summary


def main() -> None:
    parser = argparse.ArgumentParser(usage='make mutant-sample ARGS="OPTIONS"', description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the same seed and sources give the same sample")
    parser.add_argument("--count", type=int, default=150, help="mutants in the sample")
    parser.add_argument("--only", default="", metavar="REGEX", help="draws from the mutants whose description matches")
    parser.add_argument("--seconds", type=float, default=math.inf, help="limits the tests of each tier for a mutant")
    parser.add_argument("--workers", type=int, default=4)
    options = parser.parse_args()
    with copied(TOP, {}) as project, ThreadPoolExecutor(options.workers) as pool:
        sources = sources_of(project)
        tests = record(project, sources, options.workers)
        found = [each for source in sources.items() for each in mutations(*source)]
        random.Random(options.seed).shuffle(found)
        sample = list(islice((each for each in found if re.search(options.only, str(each))), options.count))
        print(f"the sample has {len(sample)} of {len(found)} mutants", flush=True)

        tiers = {
            "quick": {name: test for name, test in tests.items() if not test["slow"]},
            "slow": {name: test for name, test in tests.items() if test["slow"]},
        }

        def report(mutation: Mutation) -> str | None:
            """Returns the first tier that catches a mutant."""
            reasons = []
            for tier, its_tests in tiers.items():
                caught, reason = try_mutant(
                    project, mutation, offsets(sources)[mutation.file], its_tests, options.seconds
                )
                reasons.append(f"{tier}: {reason}")
                if caught:
                    break
            print(f"{'caught  ' if caught else 'SURVIVED'} {mutation}  [{'; '.join(reasons)}]", flush=True)
            return tier if caught else None

        counts = Counter(pool.map(report, sample))
        print(f"{len(sample) - counts[None]} of {len(sample)} mutants are caught, {counts['quick']} by `make test`")


if __name__ == "__main__":
    main()
