"""Compiles the targets, and the modules that they call, with sanitizers and with the counters that guide libFuzzer.

The C files of the library are those of ``make build``. So the fuzzer tests the code of a release.
"""

import hashlib
import os
import subprocess
import sys
import sysconfig
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from Cython.Build import cythonize
from rich.progress import track

HERE = Path(__file__).resolve().parent
TOP = HERE.parent.parent
WORK = TOP / "build/fuzz"
CLANG = "clang-22"

# AddressSanitizer does not see an index that leaves its array but stays inside the struct; array-bounds does.
FLAGS = [
    *("-std=gnu23", "-O1", "-gline-tables-only", "-w", "-fPIC", "-fwrapv", "-DNDEBUG", "-fvisibility=hidden"),
    *("-fsanitize=address,array-bounds,shift-exponent,integer-divide-by-zero", "-fno-sanitize-recover=all"),
    *("-include", str(HERE / "checked_crc.h"), f"-I{sysconfig.get_path('include')}"),
]
COUNTERS = [
    "-fsanitize-coverage=inline-8bit-counters,pc-table,trace-cmp",
    f"-fsanitize-coverage-allowlist={HERE}/counted.txt",
]
LOOPBACK = ["-DPY_SSIZE_T_CLEAN", "-include", str(HERE / "loopback.h")]


def build(harness: str, patterns: tuple[str, ...], mutated: Path | None) -> dict[str, str]:
    """Returns the compiled file of each module: of the harness, and of the ``patterns`` below ``paxos/``.

    The C files below ``mutated`` replace those of the release.
    """
    (extension,) = cythonize(
        f"tests/fuzz/{harness}.pyx",
        include_path=[".", "tests"],
        build_dir=str(WORK),
        compiler_directives={"cdivision": True},
        quiet=True,
    )
    jobs = {f"fuzz.{harness}": (Path(extension.sources[0]), FLAGS)}
    for pattern in patterns:
        for source in TOP.glob(f"paxos/{pattern}.pyx"):
            file = source.relative_to(TOP).with_suffix(".c")
            folder = mutated if mutated and (mutated / file).exists() else TOP / "build/cython-release"
            jobs[".".join(file.with_suffix("").parts)] = (
                folder / file,
                FLAGS + COUNTERS + (LOOPBACK if source.parent.name == "network" else []),
            )
    built = {name: _kept(*job) for name, job in jobs.items()}
    if missing := [name for name in jobs if not built[name].exists()]:
        with ThreadPoolExecutor(int(os.environ.get("PAXOS_BUILD_JOBS") or 2)) as pool:
            done = pool.map(lambda name: _compile(*jobs[name], built[name]), missing)
            list(track(done, "compiling", len(missing), transient=True, disable=not sys.stdout.isatty()))
    return {name: str(file) for name, file in built.items()}


def _kept(source: Path, flags: list[str]) -> Path:
    """Names a compiled module after all that it is made from."""
    made_of = [file.read_bytes() for file in (source, *sorted(HERE.glob("*.h")), HERE / "counted.txt")]
    return WORK / f"{source.stem}.{hashlib.sha256(b''.join(made_of) + repr(flags).encode()).hexdigest()[:16]}.so"


def _compile(source: Path, flags: list[str], library: Path) -> None:
    unfinished = library.with_suffix(".part")
    compiled = library.with_suffix(".o")
    subprocess.run([CLANG, *flags, "-c", source, "-o", compiled], check=True)
    # The linker gets no sanitizer flags, because the runtime comes from atheris. Clang's own may not be installed.
    subprocess.run([CLANG, "-shared", compiled, "-o", unfinished], check=True)
    compiled.unlink()
    unfinished.replace(library)
