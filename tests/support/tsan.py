"""Builds programs without an interpreter from Cython modules, for ThreadSanitizer, which cannot see Python's locks.

Cython functions of one module call those of another through pointers, which the import of a module fills. Here these
pointers become declarations, and the linker connects the modules. The program must not touch a Python object.
"""

import functools
import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path
from typing import Any

TOP = Path(__file__).resolve().parent.parent.parent
DIRECTIVES = (
    "cdivision=True,boundscheck=True,nonecheck=True,initializedcheck=False,wraparound=False"  # those of a release
)
COMPILER = (sysconfig.get_config_var("CC") or "cc").split()
# Functions that nothing calls are left out by the linker, and with them every reference to Python.
FLAGS = ["-std=gnu23", "-fsanitize=thread", "-O1", "-g", "-w", "-pthread", "-ffunction-sections", "-fdata-sections"]
OPTIONS = {"TSAN_OPTIONS": "halt_on_error=1"}


@functools.cache
def missing() -> str | None:
    """Why ThreadSanitizer cannot be used here; None: it can."""
    with tempfile.TemporaryDirectory() as folder:
        source = Path(folder, "probe.c")
        source.write_text("int main(void) { return 0; }\n")
        try:
            ran = run(link([source], Path(folder, "probe")))
        except AssertionError:
            return "the C compiler has none"
        return None if ran.returncode == 0 else f"it does not run: {ran.stderr.strip()}"


def translate(sources: list[Path], folder: Path) -> list[Path]:
    """Writes a C file for each module into ``folder``, ready to be linked with the others."""
    made = [folder / f"{source.stem}.c" for source in sources]
    options = ["-3", "-X", DIRECTIVES, "-I", str(TOP), "-o", str(folder)]
    _call([sys.executable, "-m", "cython", *options, *map(str, sources)])
    for path in made:
        text = path.read_text()
        # Functions of other modules: each pointer becomes a declaration.
        text = re.sub(r"^static ([^\n;=]*)\(\*(__pyx_f_\w+)\)(\([^\n]*\))( = 0)?;", r"extern \1\2\3;", text, flags=re.M)
        # Functions of this module become visible to others. Inline functions of .pxd files stay as they are.
        text = re.sub(r"^static (?!CYTHON_INLINE)([^\n;=(]*\b__pyx_f_\w+\()", r"\1", text, flags=re.M)
        path.write_text(text)
    return made


def compile_c(source: Path) -> Path:
    """Returns the path of the object file, beside the C file."""
    target = source.with_suffix(".o")
    _call([*COMPILER, *FLAGS, f"-I{sysconfig.get_path('include')}", "-c", str(source), "-o", str(target)])
    return target


def link(objects: list[Path], target: Path) -> Path:
    _call([*COMPILER, *FLAGS, "-Wl,--gc-sections", *map(str, objects), "-o", str(target)])
    return target


def _call(command: list[str]) -> None:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def run(program: Path) -> subprocess.CompletedProcess[str]:
    """Runs a program in its folder until it ends, or until its first race, which it reports on stderr."""
    options: Any = {"capture_output": True, "text": True, "env": OPTIONS, "timeout": 120, "cwd": program.parent}
    ran = subprocess.run([program], check=False, **options)
    # Some kernels spread addresses more widely than the sanitizer can follow.
    if "unexpected memory mapping" in ran.stderr and (setarch := shutil.which("setarch")):
        ran = subprocess.run([setarch, "-R", program], check=False, **options)
    return ran
