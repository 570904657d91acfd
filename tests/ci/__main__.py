"""The checks of CI. Each step installs what it needs. Only root can install Debian's packages; other users get their names.

.ci/run                 the check of a change (`make check`): about half an hour. It fails after an hour
.ci/run nightly         the long steps (`make nightly`): hours. After an interruption or a failure, it continues
.ci/run list            all steps, with their commands
.ci/run lint mutants-3  these steps. "mutants" stands for all its parts
"""

import argparse
import re
import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from ci import steps
from ci.running import Run, names
from ci.steps import Step

CHECK_SECONDS: Final = 3600
PROGRESS: Final = "build/nightly.txt"


def check(run: Run) -> None:
    for step in steps.FIRST:
        run.step(step)
    with run.beside(steps.BACKGROUND):
        for step in steps.FOREGROUND:
            run.step(step)
    for step in steps.LAST:
        run.step(step)


def nightly(run: Run) -> None:
    """A pass still counts after an edit. Otherwise each repair would begin the hours anew."""
    progress = run.top / PROGRESS
    progress.parent.mkdir(exist_ok=True)
    passed = progress.read_text().split() if progress.exists() else []
    left = [step for step in steps.NIGHTLY if step.name not in passed]
    if passed:
        print(f"{len(left)} of {len(steps.NIGHTLY)} steps are left. To begin anew, delete {PROGRESS}.", flush=True)
    for step in left:
        if run.step(step):
            passed.append(step.name)
            progress.write_text("\n".join(passed))
    if run.failed or run.interrupted:
        print("\n`make nightly` continues with the steps that have not passed.")
    else:
        progress.unlink(missing_ok=True)


def show() -> None:
    for target, its_steps in ("check", steps.CHECK), ("nightly", steps.NIGHTLY):
        for step in its_steps:
            print(f"{target:<9}{step.name:<18}{step.command}")


def named(word: str) -> list[Step]:
    """The steps that a word of the command line stands for. Raises LookupError for an unknown word."""
    if found := [step for step in steps.CHECK + steps.NIGHTLY if word in (step.name, re.sub(r"-\d+$", "", step.name))]:
        return found
    raise LookupError(f"there is no step {word!r}. `.ci/run list` shows all steps")


def main(top: Path, arguments: Sequence[str]) -> int:
    # No package is installed yet, so this command does without click.
    parser = argparse.ArgumentParser(".ci/run", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("words", nargs="*", default=["check"], metavar="STEP", help="see above")
    words = parser.parse_args(arguments).words
    if words == ["list"]:
        show()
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
            chosen = dict.fromkeys(step for word in words for step in named(word))
        except LookupError as error:
            parser.error(str(error))
        print(f"steps: {names(list(chosen))}", flush=True)
        for step in chosen:
            run.step(step)
    status = run.report()
    if words == ["check"] and status == 0:
        print((top / steps.TEST_OUTPUT).read_text(errors="replace").splitlines()[-1])
    return status


if __name__ == "__main__":
    sys.exit(main(steps.TOP, sys.argv[1:]))
