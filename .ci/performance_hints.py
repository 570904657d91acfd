"""Fails if Cython has a performance hint: an exception check, or a lock of the GIL, on a hot path.

Translates every ``_*.pyx`` below ``paxos`` again, to C files that are thrown away, and reads the output of Cython.
"""

import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

DIRECTIVES = "cdivision=True,boundscheck=True,nonecheck=True,initializedcheck=False,wraparound=False"  # of a release
# "file:hint" texts that are known and accepted, each with its reason. Empty while there are none.
EXPECTED: dict[str, str] = {}


def translate(sources: list[Path]) -> list[str]:
    """Returns what Cython says. It gets many modules, because it takes longer to start than to translate most of them."""
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-m", "cython", "-3", "-X", "show_performance_hints=True"]
        command += ["-X", DIRECTIVES]
        run = subprocess.run([*command, "-o", folder, *map(str, sources)], capture_output=True, text=True, check=False)
        translated = {path.stem for path in Path(folder).glob("*.c")}
    if run.returncode != 0 or translated != {source.stem for source in sources}:
        raise SystemExit(f"Cython has not translated all modules:\n{run.stderr}")
    return run.stderr.splitlines()


def main() -> int:
    sources = sorted(Path("paxos").rglob("_*.pyx"))
    if not sources:
        print("no paxos/_*.pyx here: run from the top of the source tree", file=sys.stderr)
        return 2
    with ThreadPoolExecutor() as pool:
        outputs = pool.map(translate, [sources[::2], sources[1::2]])
    found = [line for output in outputs for line in output if "performance hint" in line.lower()]
    unexpected = [line for line in found if not any(known in line for known in EXPECTED)]
    for line in unexpected:
        print(line, file=sys.stderr)
    print(f"performance hints: {len(sources)} modules, {len(unexpected)} unexpected hints")
    return 1 if unexpected else 0


if __name__ == "__main__":
    sys.exit(main())
