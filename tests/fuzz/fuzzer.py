"""The process of one target. ``fuzz.__main__`` writes the script that starts it.

Arguments: harness, target, the compiled modules as JSON, the path of the script, and the arguments of libFuzzer.
"""

from __future__ import annotations

import ctypes
import importlib.util
import json
import os
import signal
import sys
from importlib.machinery import ModuleSpec


class Instrumented:
    """Makes ``import`` load the modules with sanitizers, and not those of the release."""

    def __init__(self, files: dict[str, str]) -> None:
        self._files = files

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        return importlib.util.spec_from_file_location(name, self._files[name]) if name in self._files else None


def main(harness: str, name: str, files: str, *words: str) -> None:
    del os.environ["LD_PRELOAD"]  # libFuzzer starts other programs, which need no sanitizer
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # libFuzzer handles only signals that have no handler
    sys.meta_path.insert(0, Instrumented(json.loads(files)))
    target = importlib.import_module(f"fuzz.{harness}").TARGETS[name]
    if callable(target):
        import atheris

        atheris.Setup(list(words), target)
        atheris.Fuzz()
    else:  # the address of a C function, which libFuzzer calls directly
        argc = ctypes.c_int(len(words))
        argv = ctypes.pointer((ctypes.c_char_p * (len(words) + 1))(*map(os.fsencode, words)))
        sys.exit(
            ctypes.PyDLL(None).LLVMFuzzerRunDriver(ctypes.byref(argc), ctypes.byref(argv), ctypes.c_void_p(target))
        )


if __name__ == "__main__":
    main(*sys.argv[1:])
