"""The process of one target. ``fuzz.__main__`` writes the script that starts it.

Arguments: harness, target, the settings as JSON, the path of the script, and the arguments of libFuzzer.
"""

import ctypes
import gc
import importlib.util
import json
import os
import signal
import sys
from importlib.machinery import ModuleSpec
from pathlib import Path

TOP = Path(__file__).parents[2]


class Instrumented:
    """Makes ``import`` load the modules with sanitizers, and not those of the release."""

    def __init__(self, files: dict[str, str]) -> None:
        self._files = files

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        return importlib.util.spec_from_file_location(name, self._files[name]) if name in self._files else None


def fuzz_python(harness: str, name: str, counted: list[str], large: bool, words: list[str]) -> None:
    """Runs a target that is written in Python. atheris counts the branches of the Python modules ``counted``."""
    import atheris

    modules = {".".join(file.relative_to(TOP).with_suffix("").parts) for file in TOP.glob("paxos/**/*.py")}
    # `include` takes only whole packages, and atheris needs a minute for this one.
    with atheris.instrument_imports(include=["paxos"], exclude=modules.difference(counted)):
        target = importlib.import_module(f"fuzz.{harness}").TARGETS[name]
        for module in counted:
            importlib.import_module(module)
    from fuzz import _memory, costs  # not earlier, because it imports the library

    checked = costs.with_cost_check(target, _memory, large)

    def run(data: bytes) -> None:
        if hasattr(target, "prepare"):
            target.prepare()
        checked(data)

    gc.freeze()  # a collection of all modules would count as the time of one input
    atheris.Setup(words, run)
    atheris.Fuzz()


def main(harness: str, name: str, settings: str, *words: str) -> None:
    del os.environ["LD_PRELOAD"]  # libFuzzer starts other programs, which need no sanitizer
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # libFuzzer handles only signals that have no handler
    files, counted, large = json.loads(settings)
    sys.meta_path.insert(0, Instrumented(files))
    if not harness.startswith("_"):
        fuzz_python(harness, name, counted, large, list(words))
    else:  # the target is the address of a C function, which libFuzzer calls directly
        target = importlib.import_module(f"fuzz.{harness}").TARGETS[name]
        argc = ctypes.c_int(len(words))
        argv = ctypes.pointer((ctypes.c_char_p * (len(words) + 1))(*map(os.fsencode, words)))
        sys.exit(
            ctypes.PyDLL(None).LLVMFuzzerRunDriver(ctypes.byref(argc), ctypes.byref(argv), ctypes.c_void_p(target))
        )


if __name__ == "__main__":
    main(*sys.argv[1:])
