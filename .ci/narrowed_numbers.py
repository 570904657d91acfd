"""Fails if the native code stores a 64-bit number in a smaller field without saying so.

Instances, positions and most counters have 64 bits. Cython converts numbers silently, so a wrong type would lose the
high bits only after years. The C compiler can report such conversions. A cast such as ``<uint32_t>`` says that the
number is small enough.

Reads the C files of the last build.
"""

import re
import subprocess
import sys
import sysconfig
from pathlib import Path

WIDE = re.compile(r"warning: conversion from .(?:u?int64_t|size_t|(?:long )+unsigned int). .*may change value")


def main() -> int:
    built = Path("build/cython-release/paxos")
    files = [built / "_core.c", *sorted(built.glob("native/*/_*.c"))]
    if len(files) < 2:
        print("there are no C files: run `make build` first", file=sys.stderr)
        return 2
    compiler = (sysconfig.get_config_var("CC") or "cc").split()
    flags = ["-std=gnu23", "-fsyntax-only", "-Wconversion", "-Wno-sign-conversion"]
    command = [*compiler, *flags, f"-I{sysconfig.get_path('include')}"]
    found = 0
    for file in files:
        run = subprocess.run([*command, str(file)], capture_output=True, text=True, check=False)
        if run.returncode != 0:
            print(run.stderr, file=sys.stderr)
            return run.returncode
        lines = run.stderr.splitlines()
        for number, line in enumerate(lines):
            if WIDE.search(line):
                found += 1
                print("\n".join(lines[number : number + 2]), file=sys.stderr)
    print(f"narrowed numbers: {len(files)} modules, {found} conversions")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
