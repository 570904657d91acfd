"""The history of the lines that a user types into a shell."""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import click

_HISTORY_LINES: Final = 1000


def private_history(name: str) -> Path:
    """Returns a file that only this user can read, because the lines may have passwords and rows. Raises OSError."""
    path = Path(os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state"), "paxos", name)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.parent.chmod(0o700)  # IPython replaces a corrupt file by one with the usual mode
    path.touch(0o600)
    path.chmod(0o600)
    return path


@contextlib.contextmanager
def line_history(name: str) -> Iterator[None]:
    """Enables line editing for ``input``, and saves the history in a file that only this user can read."""
    with contextlib.ExitStack() as stack:
        try:
            import readline  # some builds of Python lack it

            path = private_history(name)
            if path.stat().st_size:
                readline.read_history_file(path)
            readline.set_history_length(_HISTORY_LINES)
            stack.callback(readline.write_history_file, path)
        except (ImportError, OSError) as error:
            click.echo(f"This shell keeps no history: {error}", err=True)
        yield
