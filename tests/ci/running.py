"""Runs steps, stops them at a deadline or at Ctrl-C, and sums up what has happened."""

import contextlib
import math
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import IO, Final

from ci.steps import Step

GRACE_SECONDS: Final = 30  # for a stopped step to end its clusters, and to remove its mounts
POLL_SECONDS: Final = 0.05
MOST_REASON_LINES: Final = 120
#: With one of these variables, a step would run only some of its tests, and still count as passed.
NARROWING: Final = ("ARGS", "MAKEFLAGS", "PART", "PYTEST_ADDOPTS", "TESTS")


class Run:
    """One run of steps in the tree ``top``. It ends within ``limit_seconds``. A failed step does not stop the others."""

    def __init__(self, top: Path, limit_seconds: float = math.inf) -> None:
        self.top = top
        self.interrupted = False
        self.failed: list[str] = []
        self._refusals: list[str] = []
        self._reasons: list[str] = []
        self._begun = time.monotonic()
        self._deadline = self._begun + limit_seconds - GRACE_SECONDS

    def interrupt(self, *_: object) -> None:
        """A handler for signals."""
        self.interrupted = True

    def step(self, step: Step, *, background: IO[str] | None = None) -> bool:
        """Runs a step, and returns whether it has passed.

        In the ``background``, a step has the lowest priority, and prints into that file.
        """
        begun, output = time.monotonic(), background or sys.stdout
        if self.interrupted:
            return False
        if begun > self._deadline:
            self.failed.append(step.name)
            print(f"\n-- {step.name}: FAILED, because no time is left", file=output, flush=True)
            return False
        print(f"\n== {step.name}: {step.command}", file=output, flush=True)
        with tempfile.NamedTemporaryFile("r") as failed_tests, tempfile.NamedTemporaryFile("r") as not_run:
            # conftest.py writes into the first file. A step that this machine does not allow writes into the second.
            files = {"FAILED_TESTS": failed_tests.name, "NOT_RUN": not_run.name}
            status = self._execute(step.command, files, background)
            reasons, refusals = failed_tests.read().splitlines(), not_run.read().splitlines()
        seconds = time.monotonic() - begun
        if status == 0:
            outcome = "not allowed here" if refusals else "passed"
            self._refusals += refusals
        elif status is None and self.interrupted:
            outcome = "stopped"
        else:
            outcome = "FAILED at the time limit" if status is None else "FAILED"
            self.failed.append(step.name)
            self._reasons += reasons
        print(f"-- {step.name}: {outcome} after {seconds:.0f} s", file=output, flush=True)
        return outcome == "passed"

    @contextlib.contextmanager
    def beside(self, steps: Sequence[Step]) -> Iterator[None]:
        """Runs steps in the background, one after the other. At its end, the block waits for them, and prints their output."""
        with tempfile.TemporaryFile("a+", errors="replace") as output, ThreadPoolExecutor(1) as pool:
            jobs = [pool.submit(self.step, step, background=output) for step in steps]
            yield
            print(f"\nin the background: {names(steps)}", flush=True)
            for job in jobs:
                job.result()
            output.seek(0)
            print(output.read(), end="", flush=True)

    def _execute(self, command: str, variables: dict[str, str], background: IO[str] | None) -> int | None:
        """Returns the exit status of a command, or None if it was stopped."""
        words = ["nice", "-n", "19" if background else "0", "bash", "-o", "pipefail", "-c", command]
        environment = {name: value for name, value in os.environ.items() if name not in NARROWING} | variables
        streams = {"stdin": subprocess.DEVNULL, "stdout": background, "stderr": subprocess.STDOUT}
        with subprocess.Popen(words, cwd=self.top, env=environment, process_group=0, **streams) as process:
            while process.poll() is None:
                if self.interrupted or time.monotonic() > self._deadline:
                    _stop(process)
                    return None
                time.sleep(POLL_SECONDS)
        return process.returncode

    def report(self) -> int:
        """Prints the summary, and returns the exit status."""
        seconds = time.monotonic() - self._begun
        # The full reports of failed tests may be thousands of lines above.
        print("", *self._refusals, *self._reasons[:MOST_REASON_LINES], sep="\n")
        if self.failed:
            print(f"FAILED after {seconds:.0f} s. Repeat the failed steps with: .ci/run {' '.join(self.failed)}")
        if self.interrupted:
            print(f"interrupted after {seconds:.0f} s")
            return 130
        if self.failed:
            return 1
        print(f"{'all other' if self._refusals else 'all'} steps passed in {seconds:.0f} s")
        return 0


def not_run(what: str) -> None:
    """A step calls this if the machine does not allow it. The summary of the run repeats the line."""
    print(line := f"NOT RUN: {what}")
    with open(os.environ.get("NOT_RUN", os.devnull), "a") as summary:
        print(line, file=summary)


def names(steps: Sequence[Step]) -> str:
    return " ".join(step.name for step in steps)


def _stop(process: subprocess.Popen[bytes]) -> None:
    """Ends a process and its children: first as Ctrl-C does, and then by force."""
    os.killpg(process.pid, signal.SIGINT)
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(GRACE_SECONDS)
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
