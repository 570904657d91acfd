"""Hunts a mutant. Run this with the mutated package on PYTHONPATH.

    python -m mutation.hunt KIND FIRST END          # plays seeds until one fails
    python -m mutation.hunt explore SCOPE 0 0       # explores a scope
    python -m mutation.hunt changes LOAD 0 0        # explores the generated scopes with this load
    python -m mutation.hunt test FILE::NAME 0 0     # runs one test of the project

KIND is search, cluster, groups, leases, moves, service, files, sql, rows, reads, clients, "events SCENE", idle or log.
``Mutant.hunt`` describes them. One line on stdout has the result.
The exit status is CAUGHT if something was found. The variable PAXOS_LIKELY_SEED names a seed of the
range that is played first. PAXOS_MUTANT_CODE has the code that the mutant has put in.

The simulator ignores the invariants of the core here, unless PAXOS_HUNT_INVARIANTS is set. Otherwise they would stop many mutants
first, and nothing would test the checker.
"""

import faulthandler
import os
import re
import subprocess
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path

__all__ = ["CAUGHT", "main"]

CAUGHT = 10  # Python itself never ends with this status
#: As in the Makefile. A search for plugins would take longer than most of these tests.
_PLUGINS = "xdist", "timeout", "random_order", "hypothesispytest", "paxos.testing.plugin"

#: The errors of a mutant whose replacement no longer fits the code around it. Any test fails then, so this is no catch.
_OUTDATED = re.compile(
    r"name '(\w+)' is not defined|(?<!'NoneType') object has no attribute '(\w+)'|cannot import name '(\w+)'"
    r"|\b(\w+)\(\) (?:got an unexpected keyword|missing \d+ required|takes .{1,20} positional argument)"
)


def _caught(line: str, details: str) -> int:
    """Reports that a hunt has found something, and returns the exit status."""
    names = set(re.findall(r"\w+", os.environ.get("PAXOS_MUTANT_CODE", "")))
    for found in _OUTDATED.finditer(details):
        if names.intersection(found.groups()):  # an error about another name may be the effect of the bug
            print(f"{line}, but only because the mutant is outdated: {found[0].strip()}", flush=True)
            return 1
    print(line, flush=True)
    return CAUGHT


def _cluster(seed: int) -> str | None:
    from simulation.runner import Plan, run

    return run(Plan(nodes=0, seconds=15), seed).violation


def _leases(seed: int) -> str | None:
    """Plays a seed only if it has leases."""
    from simulation.leases import lease_of

    return None if lease_of(seed) is None else _cluster(seed)


def _moves(seed: int) -> str | None:
    from simulation.runner import Plan, run

    return run(Plan(nodes=0, seconds=15, spares=3), seed).violation


def _groups(seed: int) -> str | None:
    from simulation.runner import Plan, run

    return run(Plan(nodes=0, seconds=10, groups=3), seed).violation


def _service(seed: int) -> str | None:
    from simulation.runner import Plan, run

    return run(Plan(nodes=0, seconds=6, groups=None, workload="service"), seed).violation


def _clients(seed: int) -> str | None:
    from simulation.runner import Plan, run

    return run(Plan(seconds=3, groups=None, workload="clients"), seed).violation


def _in_one_group(workload: str, seed: int) -> str | None:
    from simulation.runner import Plan, run

    return run(Plan(seconds=3, groups=1, workload=workload), seed).violation


def _events(scene: str, seed: int) -> str | None:
    """Plays a seed only if it has this scene, and no other one."""
    from simulation.events import scenes_of
    from simulation.runner import Plan, run

    if [each.__name__ for each in scenes_of(seed)] != [scene]:
        return None
    return run(Plan(seconds=3, rate=20, groups=None, workload="events"), seed).violation


def _idle(seed: int) -> str | None:
    from paxos.testing.cluster import Violation
    from simulation.idle_leases import idle

    try:
        idle(300, seed=seed)
    except Violation as violation:
        return str(violation)
    return None


def _search(seed: int) -> str | None:
    from model_checking.search import search

    return search(seed, runs=100_000).violation


def _log(seed: int) -> str | None:
    from simulation.logs import run

    return run(seed).violation


def _generated_scopes(load: str) -> int:
    from model_checking.explore_changes import STORIES, check

    for name, story in STORIES.items():
        if story.load == load and (violation := check(story, runs=0).violation):
            print(f"scope {name}: {violation}", flush=True)
            return CAUGHT
    print(f"scopes with {load}: nothing found", flush=True)
    return 0


def _test(name: str) -> int:
    tests = Path(__file__).resolve().parent.parent
    # The longest tests run too seldom to guard a rule, so they may not catch a mutant.
    options = ["-q", "--exitfirst", "-m", "not nightly", "-p", "no:cacheprovider", "--disable-plugin-autoload"]
    options += [f"-p{plugin}" for plugin in _PLUGINS]
    command = [sys.executable, "-m", "pytest", *options, str(tests / name)]
    run = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    if run.returncode not in (0, 1):  # the test has neither passed nor failed
        print(run.stdout, file=sys.stderr)
        return 1
    if run.returncode:
        broken = re.search(r": the invariant [a-z-]+ is broken", run.stdout)
        return _caught(f"{name}: fails{broken[0] if broken else ''}", run.stdout)
    print(f"{name}: nothing found", flush=True)
    return 0


def main(arguments: Sequence[str]) -> int:
    """Runs the command that the docstring of the module describes."""
    faulthandler.enable()
    kind, *scope, first, end = arguments
    if kind == "explore":
        from model_checking.explore import Result, explore_named

        result = explore_named(scope[0])
        tried = f"{result.states:,} states" if isinstance(result, Result) else f"{result.runs:,} runs"
        print(f"{tried} of scope {scope[0]}: {result.violation or 'nothing found'}", flush=True)
        return CAUGHT if result.violation is not None else 0
    if kind == "changes":
        return _generated_scopes(scope[0])
    if kind == "test":
        return _test(scope[0])
    plays = {
        "cluster": _cluster, "groups": _groups, "idle": _idle, "leases": _leases, "log": _log, "moves": _moves,
        "search": _search, "service": _service, "clients": _clients, "events": lambda seed: _events(scope[0], seed),
        "files": partial(_in_one_group, "files"), "sql": partial(_in_one_group, "sql"), "rows": partial(_in_one_group, "rows"),
        "reads": partial(_in_one_group, "reads"), "purges": partial(_in_one_group, "purges"),
    }  # fmt: skip
    play = plays[kind]
    likely = int(os.environ.get("PAXOS_LIKELY_SEED", first))
    seeds = sorted(range(int(first), int(end)), key=lambda seed: seed != likely)
    for number, seed in enumerate(seeds, 1):
        violation = play(seed)
        if violation is not None:
            return _caught(f"{number} seeds: {violation.splitlines()[0]} (seed {seed})", violation)
    print(f"{int(end) - int(first)} seeds: nothing found", flush=True)
    return 0


if __name__ == "__main__":
    if "PAXOS_HUNT_INVARIANTS" not in os.environ:
        from model_checking._sim_access import ignore_invariants

        ignore_invariants()
    sys.exit(main(sys.argv[1:]))
