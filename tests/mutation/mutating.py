"""Builds mutants (see ``mutant``) and checks whether they are caught.

A built mutant is a copy of the package with some changed files. Changed Cython files are compiled.
"""

import fcntl
import json
import os
import re
import shutil
import subprocess
import sys
import sysconfig
from functools import cache
from pathlib import Path
from typing import Final

import paxos
from mutation.mutants import MUTANTS, Mutant
from paxos.errors import ConfigError

__all__ = ["build", "find", "hunt", "record_seed"]

PACKAGE: Final = Path(paxos.__file__).resolve().parent
TESTS: Final = Path(__file__).resolve().parent.parent
DIRECTIVES: Final = {
    "boundscheck": True,
    "nonecheck": True,
    "wraparound": False,
    "cdivision": True,
    "initializedcheck": False,
}
#: For each mutant, the seed that has caught it before. An outdated seed costs only time, because all others follow.
LIKELY_SEEDS: Final = TESTS / "mutation/likely_seeds.json"

SUFFIX: Final[str] = sysconfig.get_config_var("EXT_SUFFIX")
COMPILER: Final[list[str]] = (sysconfig.get_config_var("CC") or "cc").split()
INCLUDE: Final = sysconfig.get_paths()["include"]


def find(name: str) -> Mutant:
    """Returns the mutant with that name. Raises ConfigError if there is none."""
    for mutant in MUTANTS:
        if mutant.name == name:
            return mutant
    raise ConfigError(f"there is no mutant {name!r}; make mutants ARGS=--collect-only lists all {len(MUTANTS)}")


def build(mutant: Mutant, folder: Path) -> Path:
    """Makes the mutated package below ``folder``, which must then be on PYTHONPATH. Returns ``folder``.

    Raises ConfigError if the sources do not have the piece that the mutant replaces.
    """
    changed: dict[str, str] = {}
    for place, old, new in ((mutant.place, mutant.old, mutant.new), *mutant.more):
        file, _, function = place.partition(":")
        text = changed.get(file) or without_comments((PACKAGE / file).read_text())
        begin, end = extent(text, function) if function else (0, len(text))
        if begin == end:
            raise ConfigError(f"mutant {mutant.name}: {file} has no function {function}")
        body = text[begin:end]
        if body.count(old) != 1:
            raise ConfigError(f"mutant {mutant.name}: {body.count(old)} places in {place} fit, not 1: {old!r}")
        changed[file] = text[:begin] + body.replace(old, new) + text[end:]
    if mutant.imports:
        file = mutant.file
        first = re.search(r"^(from|cimport|import) ", changed[file], re.MULTILINE)
        assert first is not None
        changed[file] = changed[file][: first.start()] + mutant.imports + changed[file][first.start() :]
    package = folder / "paxos"
    if package.exists():
        shutil.rmtree(package)
    _link(PACKAGE, package)
    for file, text in changed.items():
        source = package / file
        source.unlink()
        source.write_text(text)
        for bytecode in source.parent.glob(f"__pycache__/{source.stem}.*"):
            bytecode.unlink()
        if source.suffix == ".pyx":
            _compile(source)
    return folder


# Matches a comment or a string. Strings must match too, because a string may contain a "#".
_COMMENT: Final = re.compile(
    r'''(?P<comment>[ \t]*\#[^\n]*)|(?P<quote>"""|\'{3}|"|\')(?:\\.|(?!(?P=quote)).)*?(?P=quote)''', re.DOTALL
)


@cache
def without_comments(text: str) -> str:
    """Removes comments and empty lines from Python or Cython.

    So a mutant does not depend on the comments near its piece of code.
    """
    text = _COMMENT.sub(lambda found: "" if found["comment"] is not None else found[0], text)
    return re.sub(r"\n(?:[ \t]*\n)+", "\n", text)


def extent(text: str, function: str) -> tuple[int, int]:
    """Returns where a function begins and ends in a text without comments, or (0, 0) if there is no such function."""
    head = re.search(rf"^([ ]*)(?:cdef|cpdef|async def|def)\b[^\n=(]*\b{function}[(\[]", text, re.MULTILINE)
    if head is None:
        return 0, 0
    # The signature may take several lines. The body begins after the line that ends with a colon.
    at = text.index(":\n", head.end()) + 2
    inner = re.compile(rf"(?:{head[1]} +[^\n]*\n|\n)*")
    body = inner.match(text, at)
    assert body is not None
    return head.start(), body.end()


def _link(origin: Path, package: Path) -> None:
    """Makes links to all files of the package. A changed file replaces its link.

    Without the bytecode files, each hunt would compile the whole package again.
    """
    for path in sorted(origin.rglob("*")):
        if path.is_file() and path.suffix != ".c":
            target = package / path.relative_to(origin)
            target.parent.mkdir(parents=True, exist_ok=True)
            target.symlink_to(path)


def _compile(source: Path) -> None:
    """Compiles a module without optimisation, because this is faster and compiling takes most of the time."""
    library = source.with_name(source.stem + SUFFIX)
    for old in source.parent.glob(f"{source.stem}.*so"):
        old.unlink()
    _translate(source)
    flags = ["-std=gnu23", "-O0", "-w", "-shared", "-fPIC", "-pthread", f"-I{INCLUDE}"]
    step = [*COMPILER, *flags, str(source.with_suffix(".c")), "-o", str(library), "-lssl", "-lcrypto"]
    run = subprocess.run(step, cwd=source.parent.parent, capture_output=True, text=True, check=False)
    if run.returncode != 0:
        raise ConfigError(f"the mutant does not compile: {' '.join(step[:4])} …\n{run.stderr}")


def _translate(source: Path) -> None:
    """Translates a module to C in this process, and not in a new one.

    So Cython loads its own files only once. For a single module, this takes most of the time.
    """
    from Cython.Compiler.Main import CompilationOptions, compile

    options = CompilationOptions(language_level=3, compiler_directives=dict(DIRECTIVES))
    result = compile(str(source), options)
    if result.num_errors:
        raise ConfigError(
            f"the mutant does not compile: Cython found {result.num_errors} errors (above) in {source.name}"
        )


def hunt(mutant: Mutant, folder: Path) -> tuple[int, str]:
    """Looks for the bug of a mutant that was built in ``folder``. Returns the exit status of ``mutation.hunt`` and its line
    of output."""
    words = [sys.executable, "-m", "mutation.hunt", *mutant.hunt.split(), "0", str(mutant.seeds)]
    path = os.pathsep.join(map(str, (folder, TESTS, TESTS / "support")))
    with LIKELY_SEEDS.open() as file:
        fcntl.flock(file, fcntl.LOCK_SH)
        likely = json.load(file).get(mutant.name, 0)
    code = "\n".join([mutant.imports, mutant.new, *(new for _, _, new in mutant.more)])
    environment = {**os.environ, "PYTHONPATH": path, "PAXOS_LIKELY_SEED": str(likely), "PAXOS_MUTANT_CODE": code}
    run = subprocess.run(words, env=environment, cwd=folder, capture_output=True, text=True, check=False)
    return run.returncode, run.stdout.strip() or run.stderr


def record_seed(mutant: Mutant, outcome: str) -> None:
    """Stores the seed in the output of a hunt, if it has one. Several processes may call this at the same time."""
    if found := re.search(r"\(seed (\d+)\)$", outcome):
        with LIKELY_SEEDS.open("r+") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            seeds = json.load(file) | {mutant.name: int(found[1])}
            file.seek(0)
            file.write(json.dumps({name: seed for name, seed in sorted(seeds.items()) if seed}, indent=1) + "\n")
            file.truncate()
