"""The checks of CI. Each step installs what it needs. Only root can install Debian's packages; other users get their names.

  .ci/run                 the check of a change (`make check`): about half an hour, and at most one
  .ci/run nightly         all long steps (`make nightly`): hours. After an interruption or a failure, it continues
  .ci/run list            all steps, and which of them the check would run now
  .ci/run changed         only the long steps whose sources differ from .ci/base
  .ci/run slice           only the slice of the long steps that the content of paxos/ and tests/ chooses
  .ci/run lint mutants-3  these steps. "mutants" stands for all its parts

When a step with sources has passed, its line in .ci/base changes. Commit that file, so that CI need not repeat the step.
"""

import argparse
import re
import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from ci import steps
from ci.choosing import CODE, Passes, commit_of, digest, slice_of
from ci.running import Run, names
from ci.steps import Step

CHECK_SECONDS: Final = 3600
BASE: Final = ".ci/base"
PROGRESS: Final = "build/nightly.txt"


def changed(top: Path) -> list[Step]:
    """The long steps that have not passed on their present sources."""
    base = {name: sources for name, (sources, _) in Passes(top / BASE).read().items()}
    watched = [step for step in steps.LONG if step.sources]
    return [step for step in watched if base.get(step.name) != digest(top, step.sources, step.command)]


def sliced(top: Path) -> list[Step]:
    return slice_of(steps.LONG, digest(top, CODE))


def run_long(run: Run, step: Step) -> bool:
    """Runs a step if there is time for it, and moves its base if it passes."""
    sources, commit = digest(run.top, step.sources, step.command), commit_of(run.top)
    moves = step in changed(run.top)
    passed = run.step(step, optional=True)
    # If somebody has edited the sources meanwhile, nobody knows which of them the step has seen.
    if passed and moves and sources == digest(run.top, step.sources, step.command):
        Passes(run.top / BASE).add(step.name, sources, commit)
        print(f"Commit {BASE}. It has a new line: {step.name} {sources} {commit}", flush=True)
    return passed


def check(run: Run) -> None:
    due, drawn = changed(run.top), sliced(run.top)
    plan = f"steps with changed sources: {names(due) or 'none'}\nto repeat the slice: .ci/run {names(drawn)}"
    print(plan, flush=True)
    for step in steps.FIRST:
        run.step(step)
    with run.beside(steps.BACKGROUND):
        for step in steps.FOREGROUND:
            run.step(step)
    run.step(steps.WHEEL)
    for step in dict.fromkeys(due + drawn):
        run_long(run, step)
    print(f"\n{plan}")


def nightly(run: Run) -> None:
    """A pass still counts after an edit. Otherwise each repair would begin the hours anew."""
    progress = Passes(run.top / PROGRESS)
    left = [step for step in steps.LONG if step.name not in progress.read()]
    if len(left) < len(steps.LONG):
        print(f"{len(left)} of {len(steps.LONG)} steps are left. To begin anew, delete {PROGRESS}.", flush=True)
    for step in left:
        sources, commit = digest(run.top, CODE), commit_of(run.top)
        if run_long(run, step):
            progress.add(step.name, sources, commit)
        if run.interrupted:
            break
    passes = progress.read()
    commits = ", ".join(sorted({commit for _, commit in passes.values()}))
    print(f"\n{len(passes)} of {len(steps.LONG)} steps have passed. Their commits: {commits or 'none'}")
    if run.failed or run.interrupted:
        print("`make nightly` continues with the other steps.")
    else:
        progress.path.unlink(missing_ok=True)


def show(top: Path) -> None:
    reasons = dict.fromkeys(sliced(top), "slice") | dict.fromkeys(changed(top), "changed")
    reasons |= dict.fromkeys(steps.ALWAYS, "always")
    print(f"{'step':<24}{'runs now':<10}{'minutes':>7}  command")
    for step in steps.ALWAYS + steps.LONG:
        print(f"{step.name:<24}{reasons.get(step, ''):<10}{step.seconds / 60:>7.1f}  {step.command}")


def named(top: Path, word: str) -> list[Step]:
    """The steps that a word of the command line stands for. Raises LookupError for an unknown word."""
    if word == "changed":
        return changed(top)
    if word == "slice":
        return sliced(top)
    if found := [step for step in steps.ALWAYS + steps.LONG if word in (step.name, re.sub(r"-\d+$", "", step.name))]:
        return found
    raise LookupError(f"there is no step {word!r}. `.ci/run list` shows all steps")


def main(top: Path, arguments: Sequence[str]) -> int:
    # No package is installed yet, so this command does without click.
    parser = argparse.ArgumentParser(".ci/run", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("words", nargs="*", default=["check"], metavar="STEP", help="see above")
    words = parser.parse_args(arguments).words
    if words == ["list"]:
        show(top)
        return 0
    run = Run(top, CHECK_SECONDS) if words == ["check"] else Run(top)
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, run.interrupt)
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # nohup
        signal.signal(signal.SIGHUP, run.interrupt)
    if words == ["check"]:
        check(run)
    elif words == ["nightly"]:
        nightly(run)
    else:
        try:
            chosen = dict.fromkeys(step for word in words for step in named(top, word))
        except LookupError as error:
            parser.error(str(error))
        print(f"steps: {names(list(chosen)) or 'none'}", flush=True)
        for step in chosen:
            run_long(run, step)
    status = run.report()
    if words == ["check"] and status == 0:
        print((top / steps.TEST_OUTPUT).read_text(errors="replace").splitlines()[-1])
    return status


if __name__ == "__main__":
    sys.exit(main(steps.TOP, sys.argv[1:]))
