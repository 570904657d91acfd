"""The command ``paxos``. It needs the extra ``cypaxos[cli]``, except for ``paxos help``.

Exit status:

- 0: done
- 1: failed, for the reason on stderr
- 2: wrong usage
- 70: an invariant of the protocol is broken
- 74: a write to the log failed
- 75: a call has blocked the node
- 130: interrupted
- 143: terminated
"""

# app                                 finds the subcommand, runs it, and reports its errors
# run, status, backup, ...            one module for each subcommand; run_*, backup_* and so on are its parts
# config_option, app_option, target   the shared options -c, --app and --at
# params, output, files               parsers for values, tables, and progress bars

import gc
import importlib
import sys
from collections.abc import Sequence

__all__ = ["main"]


def _import_command() -> None:
    """Imports the command of this process, and hides its modules from the garbage collector.

    The modules are never freed. Scanning them during the imports and at the exit would take a third of a short command's time.
    """
    gc.disable()
    try:
        from paxos.cli.app import SUBCOMMANDS

        if sys.argv[1:] and sys.argv[1] in SUBCOMMANDS:
            importlib.import_module(f"paxos.cli.{sys.argv[1]}")
        gc.freeze()
        if sys.argv[1:2] == ["run"]:
            from paxos.group.tasks.garbage import freeze_if_slow

            gc.callbacks.append(freeze_if_slow)
    finally:
        gc.enable()


def main(arguments: Sequence[str] | None = None) -> int:
    """Runs the command line with ``arguments`` (default: the arguments of this process). Returns the exit status."""
    try:
        if arguments is None:
            _import_command()
        from paxos.cli.app import run

        return run(arguments)
    except KeyboardInterrupt:  # during the imports
        print("paxos: interrupted", file=sys.stderr)
        return 130
    except ModuleNotFoundError as error:
        if error.name == "psutil":  # no extra installs it, and the error from syscalls.py says what to do
            print(f"paxos: {error}", file=sys.stderr)
            return 1
        if (error.name or "").partition(".")[0] not in ("click", "cryptography", "prometheus_client", "rich"):
            raise
        given = sys.argv[1:] if arguments is None else list(arguments)
        if given[:1] == ["help"]:
            from paxos.cli.pages import print_plain

            return print_plain(given[1:])
        print(f"paxos: the command line needs {error.name}: pip install 'cypaxos[cli]'", file=sys.stderr)
        return 1
