"""Starts other Python processes that load the same copy of this package.

By default, ``python -m`` searches the current folder first. That folder may contain another ``paxos``, such as a
checkout that is not built. A child process inherits stdin, stdout and stderr, so these must be open.
"""

import os
import sys
from multiprocessing.process import ORIGINAL_DIR  # type: ignore[attr-defined]
from typing import Final

#: The first arguments of a command that runs a Python module. Append the name of the module. Pass :func:`environment` to
#: the new process.
RUN_MODULE: Final = (sys.executable, "-P", "-m")


def search_path() -> list[str]:
    """Returns a ``sys.path`` for another process, so that it finds the same modules as this process.

    An empty entry in ``sys.path`` means the current folder. The current folder may have changed since this process
    started. So each empty entry is replaced by the folder in which this process was started.
    """
    return [entry or ORIGINAL_DIR or os.getcwd() for entry in sys.path]


def environment() -> dict[str, str]:
    """Returns the environment of this process, with :func:`search_path` as ``PYTHONPATH``."""
    return {**os.environ, "PYTHONPATH": os.pathsep.join(search_path())}


def open_standard_streams() -> None:
    """Opens /dev/null in place of stdin, stdout and stderr if they are closed.

    Otherwise newly opened files would reuse descriptors 0 to 2, and a message on stderr could overwrite the log.
    """
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= 2:
        os.set_inheritable(descriptor, True)
    os.close(descriptor)
