"""Runs programs on other interpreters, whose results must be those of this one.

``PAXOS_OTHER_PYTHONS`` names interpreters that have this package and the extra ``test``, with colons between them.
``make test-newest`` sets it. Without it, the other interpreter is this one, with another hash seed.
"""

import os
import subprocess
import sys
from pathlib import Path

SUPPORT = Path(__file__).resolve().parent
OTHERS = (os.environ.get("PAXOS_OTHER_PYTHONS") or sys.executable).split(os.pathsep)


def command_for(python: str, program: str, *arguments: str) -> list[str]:
    """With ``-P`` the interpreter does not import the package from the current directory, which has another build."""
    return [python, "-P", "-c", program, *arguments]


def environment_for(python: str) -> dict[str, str]:
    paths = sys.path if python == sys.executable else [str(SUPPORT), str(SUPPORT / "small_logs")]
    return os.environ | {"PYTHONHASHSEED": "random", "PYTHONPATH": os.pathsep.join(paths)}


def output_of(python: str, program: str, *arguments: str, stdin: str = "") -> str:
    command = command_for(python, program, *arguments)
    return subprocess.check_output(command, input=stdin, env=environment_for(python), text=True)
