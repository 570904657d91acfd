"""Decides which long steps a run takes. Only the contents of files count, so a checkout needs no history."""

import hashlib
import subprocess
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from ci.steps import Step

SLICE_SECONDS: Final = 480
CODE: Final = [f"{folder}/**/*.{suffix}" for folder in ("paxos", "tests") for suffix in ("py", "pyx", "pxd")]
HEADER: Final = "# .ci/run writes a line when a step has passed: its name, the digest of its sources, and the commit.\n"


def digest(top: Path, patterns: Iterable[str], text: str = "") -> str:
    """A hash of ``text``, and of the names and contents of all files that match a pattern."""
    whole = hashlib.sha256(text.encode())
    for path in sorted({path for pattern in patterns for path in top.glob(pattern) if path.is_file()}):
        whole.update(bytes(path.relative_to(top)) + hashlib.sha256(path.read_bytes()).digest())
    return whole.hexdigest()[:16]


def slice_of(steps: Sequence[Step], seed: str) -> list[Step]:
    """Draws steps for about ``SLICE_SECONDS``. The speed of the machine plays no part, so CI draws what its author has run."""
    chosen, left = [], SLICE_SECONDS
    for step in sorted(steps, key=lambda step: hashlib.sha256(f"{seed} {step.name}".encode()).digest()):
        if not step.random and step.seconds <= left:
            chosen.append(step)
            left -= step.seconds
    return chosen


def commit_of(top: Path) -> str:
    """The present commit, with "+" if files differ from it. Only people read this."""
    script = "git rev-parse --short=8 HEAD && { git diff --quiet HEAD -- . ':!.ci/base' || echo +; }"
    answer = subprocess.run(["sh", "-c", script], cwd=top, capture_output=True, text=True, check=False)
    return "".join(answer.stdout.split()) or "unknown"


class Passes:
    """A file that says which steps have passed, and on which sources."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def read(self) -> dict[str, tuple[str, str]]:
        """The digest and the commit of each step. A step whose line is corrupt has not passed."""
        lines = self.path.read_text().splitlines() if self.path.exists() else []
        return {words[0]: (words[1], words[2]) for words in map(str.split, lines) if len(words) == 3}

    def add(self, name: str, sources: str, commit: str) -> None:
        passes = self.read() | {name: (sources, commit)}
        self.path.parent.mkdir(exist_ok=True)
        draft = self.path.with_suffix(".new")
        draft.write_text(HEADER + "".join(f"{step} {' '.join(passes[step])}\n" for step in sorted(passes)))
        draft.replace(self.path)
