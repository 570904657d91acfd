"""Finds or builds the programs of the systems. Most functions return a command and its version."""

import importlib.metadata
import shutil
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
TOP = HERE.parent.parent
BUILD = TOP / "build" / "peers"

Program = tuple[list[str], str]


class Missing(Exception):
    """A system cannot run on this machine. The message says what it needs."""


def output(*command: str, cwd: Path = TOP) -> str:
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, check=False)
    if done.returncode:
        raise Missing(f"`{' '.join(command)}` failed:\n{done.stderr[-2000:].strip()}")
    return done.stdout.strip()


def go(name: str, module: str) -> Program:
    if not shutil.which("go"):
        raise Missing("the program go is not on PATH. Install Go 1.27 or later.")
    output("go", "build", "-buildvcs=false", "-o", str(BUILD / name), f"./{name}", cwd=HERE / "go")
    return [str(BUILD / name)], output("go", "list", "-m", "-f", "{{.Version}}", module, cwd=HERE / "go")


def packaged(name: str, package: str, *folders: Path, in_conda: str = "") -> str:
    """Returns the path of a program, which may also be in ``folders``. Gets it from conda-forge, if this machine lacks it."""
    for folder in (BUILD / package / "bin", None, *folders):
        if found := shutil.which(name, path=folder):
            return found
    conda = shutil.which("micromamba") or shutil.which("conda")
    if not conda:
        raise Missing(f"{name} is not on PATH. Debian/Ubuntu: sudo apt-get install {package}")
    output(
        conda,
        "create",
        "-qy",
        "-p",
        str(BUILD / package),
        "--override-channels",
        "-c",
        "conda-forge",
        in_conda or package,
    )
    return str(BUILD / package / "bin" / name)


def postgresql() -> Program:
    server = packaged("postgres", "postgresql", *sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True))
    return [str(Path(server).resolve())], output(server, "--version").split()[2]


def redis_program(name: str) -> str:
    return packaged(name, "redis-server")


def redis() -> Program:
    redis_program("redis-benchmark")
    server = redis_program("redis-server")
    return [server], output(server, "--version").partition("v=")[2].split()[0]


def sqlite_program() -> str:
    return packaged("sqlite3", "sqlite3", in_conda="sqlite")


def pysyncobj() -> Program:
    return [sys.executable, "-P", str(HERE / "pysyncobj_node.py")], importlib.metadata.version("pysyncobj")


def _python(checkout: Path, code: str) -> Program:
    """Runs ``code`` with the library of ``checkout``."""
    if not any(checkout.glob("paxos/_core.*.so")):
        raise Missing(f"{checkout} is not a built checkout of the library. Run `make build` there.")
    known = shutil.which("git") and (checkout / ".git").exists()
    version = output("git", "describe", "--always", "--dirty", cwd=checkout) if known else "unknown"
    return [sys.executable, "-P", "-c", f"import runpy, sys; sys.path.insert(0, {str(checkout)!r}); {code}"], version


def library(checkout: Path) -> Program:
    """The load generator always comes from this checkout, so that only the libraries differ."""
    generator = f"import paxos.cli; paxos.cli.__path__.insert(0, {str(TOP / 'paxos/cli')!r})"
    return _python(checkout, f"{generator}; runpy.run_module('paxos.cli.bench_worker', run_name='__main__')")


def harness(checkout: Path, module: str = "harness.worker") -> Program:
    """The nodes of the benchmarks, which can also call ``execute``. Or another module, which can import ``harness``."""
    return _python(
        checkout, f"sys.path.append({str(HERE.parent)!r}); runpy.run_module({module!r}, run_name='__main__')"
    )


def distance() -> list[str]:
    BUILD.mkdir(parents=True, exist_ok=True)
    source, program = HERE.parent / "harness/distance.c", BUILD / "distance"
    output("cc", "-std=gnu23", "-O2", "-Wall", "-Wextra", "-Werror", "-o", str(program), str(source))
    return [str(program)]


def service(checkout: Path, uvloop: bool) -> Program:
    redis_program("redis-benchmark")
    hide = "" if uvloop else "sys.modules['uvloop'] = None; "
    return _python(checkout, f"{hide}runpy.run_module('paxos', run_name='__main__')")
