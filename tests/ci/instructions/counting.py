"""Runs loads.py under callgrind, and turns the profiles into instructions per value."""

import platform
import re
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterator
from importlib.metadata import version
from os import environ
from pathlib import Path
from typing import Any

import click

from ci.instructions.loads import CALLS_BY_CALLERS, RUNS

HERE = Path(__file__).resolve().parent
COMPILER = (environ.get("CC") or sysconfig.get_config_var("CC") or "cc").split()
#: The load and the side that each row counts. On the native side only some modules count, because the simulator runs there.
ROWS = {
    "core step": ("propose", "native", ("paxos._core", "paxos.native.protocol.")),
    "engine and log": ("propose", "native", ("paxos.native.engine.", "paxos.native.log.")),
    "submit and settle": ("propose", "leader", ()),
    "apply": ("propose", "follower", ()),
    "execute: send and settle": ("execute", "leader", ()),
    "execute: apply": ("execute", "follower", ()),
    "with a key: send and settle": ("keyed", "leader", ()),
    "with a key: apply": ("keyed", "follower", ()),
    "typed read": ("read", "leader", ()),
    "client's execute: client": ("client execute", "client", ()),
    "client's execute: node": ("client execute", "leader", ()),
    "client's read: client": ("client read", "client", ()),
    "client's read: node": ("client read", "leader", ()),
    "20 fields, 3 indexes": ("indexed", "leader", ()),
    "20 fields, pydantic": ("pydantic", "leader", ()),
}

#: Runs a script after it has used some memory for names, and some version numbers of classes.
MOVED = """import runpy, sys
kept = ["n" * (size % 40 + 2) for size in range(10_007)], [hasattr(type("", (), {})(), "n") for _ in range(37)]
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")"""


class NotCompared(click.ClickException):
    """The check cannot tell whether a count has risen."""

    exit_code = 2


def output(*command: str | Path, **options: Any) -> str:
    """Runs a program, and returns what it has printed."""
    try:
        run = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    except FileNotFoundError as error:
        raise NotCompared(f"{command[0]} is missing. On Debian and Ubuntu: apt-get install {command[0]}") from error
    if run.returncode != 0:
        raise NotCompared(f"{' '.join(map(str, command))} ended with status {run.returncode}:\n{run.stderr}")
    return run.stdout.strip()


def tools() -> dict[str, str]:
    """Describes what changes the counts although the sources stay the same."""
    optimized = re.findall(
        r"--enable-optimizations|--enable-shared|--with-lto", sysconfig.get_config_var("CONFIG_ARGS")
    )
    flags = re.findall(r"(?<!\S)-[OfmDU][^\s/]*", f"{sysconfig.get_config_var('CFLAGS')} {environ.get('CFLAGS', '')}")
    # The C library and the checksum choose their code by these features. Valgrind hides newer ones.
    features = {"avx2", "sse4_2", "crc32"} & set(Path("/proc/cpuinfo").read_text().split())
    return {
        "C library": " ".join(platform.libc_ver()),
        "Cython": version("Cython"),
        "Python": " ".join([platform.python_version(), platform.python_compiler(), *optimized]),
        "compiler": " ".join([output(*COMPILER, "--version").splitlines()[0], *flags]),
        "processor": " ".join([platform.machine(), *sorted(features)]),
        "valgrind": output("valgrind", "--version"),
    }


def module_of(library: str, symbol: str) -> str | None:
    """Returns the module of a compiled function. Returns None if it is not of this package."""
    module = re.search(r".*/(paxos/(?:\w+/)*_\w+)\.[\w-]+\.so$", library)
    if module is None or symbol.startswith("__Pyx_"):  # a helper of Cython counts for its caller
        return None
    return module[1].replace("/", ".")


def costs(profile: str) -> Iterator[tuple[str, int]]:
    """Yields instructions of the package's compiled modules, including their calls of Python and of the C library."""
    now: dict[str, str] = {}
    module = None
    for line in profile.splitlines():
        if line[:1].isdigit():
            callee = now.pop("cob", now["ob"])
            is_call = now.pop("calls", None) is not None
            if module and not (is_call and module_of(callee, now["cfn"])):
                yield module, sum(map(int, line.split()[1:]))
        else:
            key, _, value = line.partition("=")
            now[key] = value
            if key == "fn":
                module = module_of(now["ob"], value)


def count(tree: Path, *, moved: bool = False) -> dict[str, float]:
    """Counts the package in ``tree``, which must be built. With ``moved``, its objects get other addresses."""
    # Variables such as PYTHONMALLOC and PYTHONASYNCIODEBUG must not reach the program.
    environment = {name: environ[name] for name in ("PATH", "LD_LIBRARY_PATH") if name in environ}
    environment |= {"PYTHONHASHSEED": "0", "PYTHONPATH": str(tree)}
    # Valgrind counts each byte of `rep movsb` as an instruction. Long copies would hide all other work.
    environment["GLIBC_TUNABLES"] = ":".join(f"glibc.cpu.x86_rep_{op}_threshold={1 << 30}" for op in ("movsb", "stosb"))
    program = [sys.executable, "-P", *(["-c", MOVED] if moved else []), HERE / "loads.py"]
    output(*program, env=environment)  # this writes the bytecode files, because compiling under callgrind is slow
    with tempfile.TemporaryDirectory() as folder:
        library = f"{folder}/requests.so"
        flags = ["-std=gnu23", "-shared", "-fPIC", f"-I{sysconfig.get_path('include')}"]
        output(*COMPILER, *flags, HERE / "requests.c", "-o", library)
        output(
            "valgrind", "--quiet", "--tool=callgrind", "--instr-atstart=no", "--collect-atstart=no", "--compress-strings=no",
            "--compress-pos=no", f"--callgrind-out-file={folder}/profile", *program, library, env=environment,
        )  # fmt: skip
        texts = [file.read_text() for file in Path(folder).glob("profile.*")]
    profiles = {re.search(r"Client Request: (.+)", text)[1]: text for text in texts}
    rows = {}
    for part, (load, side, modules) in ROWS.items():
        for run in [run for run in RUNS if (run.load, run.side) == (load, side)]:
            name, profile = f"{part}, {run.callers} in flight", profiles[str(run)]
            compiled = sum(number for module, number in costs(profile) if module.startswith(modules or ""))
            if not compiled:
                raise NotCompared(f"{name}: no function of the package was counted. Adapt {HERE / 'loads.py'}")
            total = compiled if modules else int(re.search(r"^totals: (\d+)", profile, re.MULTILINE)[1])
            rows[name] = round(total / CALLS_BY_CALLERS[run.callers], 1)
    return rows
