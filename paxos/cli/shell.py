"""``paxos shell``: Python with a connected client and the user's classes."""

import ast
import code
import contextlib
import importlib.util
import os
import sys
import traceback
from collections.abc import Iterable
from types import GeneratorType
from typing import Any, BinaryIO, Final

import click

import paxos
from paxos.cli.app_option import app_option
from paxos.cli.group_classes import group_classes
from paxos.cli.line_history import line_history, private_history
from paxos.cli.shell_rows import text_of
from paxos.cli.target import Target, at_option
from paxos.errors import group_title, printable

_BANNER: Final = """\
client: {group} at {address}
tables: {tables!r}
  tables.page("TABLE")                      # the first rows; see help(tables)
  row = tables.get("TABLE_OR_INDEX", KEY)   # finds a row
  tables.change(row.to_update(FIELD=NEW))   # corrects it in the cluster
  client.execute(CLASS.COMMAND(...))        # client.read runs a query"""


class _ShellCommand(click.Command):
    """Gives ``-c`` both of its usual meanings: the settings, as for the other commands, and code, as for ``python``."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        for place, word in enumerate(args[1:]):
            if args[place] == "-c" and not word.endswith(".toml") and not os.path.exists(word):
                args[place] = "--command"
        return super().parse_args(ctx, args)


def _is_library(cls: type) -> bool:
    return cls.__module__.partition(".")[0] == "paxos"


def _users_names(classes: Iterable[type]) -> dict[str, Any]:
    """Returns the classes, and the public names of the user's modules that define them or their bases."""
    names: dict[str, Any] = {}
    for cls in classes:
        for base in reversed(cls.__mro__):
            if issubclass(base, paxos.Replicated) and not _is_library(base):
                names |= getattr(sys.modules.get(base.__module__), "__dict__", {})
        names[cls.__name__] = cls
    return {name: value for name, value in names.items() if not name.startswith("_")}


def _printable_lines(report: Iterable[str]) -> str:
    """The text of an exception may come from a row."""
    return "\n".join(map(printable, "".join(report).rstrip().split("\n")))


def _print_error() -> None:
    """Prints the present exception without the frames of the library, which would bury its message."""
    report = traceback.TracebackException(*sys.exc_info())
    hidden = os.path.dirname(os.path.dirname(__file__)) + os.sep, "paxos/", code.__file__  # Cython's paths are relative
    report.stack[:] = [frame for frame in report.stack if not frame.filename.startswith(hidden)]
    click.echo(_printable_lines(report.format()), err=True)


class _Console(code.InteractiveConsole):
    def showtraceback(self) -> None:
        _print_error()


def _run(source: str | bytes, file: str, names: dict[str, Any], *, prints_values: bool) -> int:
    """Runs code until its first error, and returns the exit status."""
    try:
        tree = ast.Interactive(ast.parse(source, file).body) if prints_values else ast.parse(source, file)
        exec(compile(tree, file, "single" if prints_values else "exec", dont_inherit=True), names)
    except Exception:
        _print_error()
        return 1
    return 0


def _interact_with_ipython(names: dict[str, Any]) -> None:
    from IPython.terminal.ipapp import TerminalIPythonApp

    def draw(value: object, printer: Any, is_cycle: bool) -> None:
        if isinstance(value, list) and not (value and isinstance(value[0], paxos.Row)):
            draw_list(value, printer, is_cycle)
        else:
            printer.text(text_of(value))

    def show_error(shell: object, cls: type, error: BaseException, *_: object, **__: object) -> None:
        click.echo(_printable_lines(traceback.format_exception_only(error)))

    try:
        history = str(private_history("shell_history.sqlite"))  # all users can read IPython's own file
    except OSError as error:
        click.echo(f"This shell keeps no history: {error}", err=True)
        history = ":memory:"
    app = TerminalIPythonApp.instance(user_ns=names)
    app.initialize(
        [
            "--no-banner",
            "--no-confirm-exit",
            "--InteractiveShell.xmode=Minimal",
            f"--HistoryManager.hist_file={history}",
        ]
    )
    app.shell.set_custom_exc((Exception,), show_error)
    formatter = app.shell.display_formatter.formatters["text/plain"]
    for cls in paxos.Row, paxos.Command, paxos.Query, GeneratorType:
        formatter.for_type(cls, draw)
    draw_list = formatter.for_type(list, draw)
    app.start()


def _interact(names: dict[str, Any]) -> None:
    with contextlib.suppress(ImportError):  # line_history reports it
        import readline
        import rlcompleter

        readline.set_completer(rlcompleter.Completer(names).complete)
        readline.parse_and_bind("bind ^I rl_complete" if "libedit" in str(readline.__doc__) else "tab: complete")
    with line_history("shell_history"):
        _Console(names).interact(banner="", exitmsg="")


@click.command(
    "shell",
    cls=_ShellCommand,
    epilog="""\b
Examples:
  paxos shell -c node.toml
  paxos shell --app blog:Blog --at unix:data.sock --group europe
  paxos shell -c node.toml -c 'tables.get("by_email", "ada@example.org")'
  paxos shell -c node.toml correct_names.py
""",
)
@click.argument("script", type=click.File("rb"), required=False)
@click.option("--command", "lines", metavar="CODE", multiple=True,
              help="Run this code, and print the values of its expressions. You may repeat this. -c CODE is the same, "
              "unless CODE names a file or ends with .toml.")  # fmt: skip
@app_option
@click.option("--group", metavar="NAME", default="", help="A named group.  [default: the main state machine]")
@at_option
def command(script: BinaryIO | None, lines: tuple[str, ...], app: Any, group: str, at: Target) -> int:
    """Read and correct rows, in Python with your classes.

    It runs SCRIPT, -c CODE or stdin. At a terminal, it is an interactive shell: IPython, if that is installed. The code has the
    names of the module of your class, and those below. See `paxos help your-data`.

    \b
      client  runs the commands and queries of the group
      tables  reads and changes its rows
      show    prints rows as a table

    \b
    Exit status:
      0  the code has run, or the interactive shell has ended
      1  the node cannot be used, or the code has raised an exception
    """

    def show(value: object) -> None:
        """Prints a row or a list of rows as a table, and any other value as Python does."""
        if value is not None:
            print(text_of(value))
            names["_"] = value

    if script and lines:
        raise click.UsageError("give either SCRIPT or -c CODE")
    classes = group_classes(at, group, app)
    with paxos.connect_sync(at.address, **at.keywords()) as connection:
        client = connection.group(group) if group else connection
        machine = min(classes, key=lambda id_: _is_library(classes[id_]))
        tables = client.tables(classes[machine], machine=machine)
        names = _users_names(classes.values())
        names.update(__name__="__main__", paxos=paxos, client=client, tables=tables, show=show)
        usual_hook, sys.displayhook = sys.displayhook, show
        try:
            if script:
                names["__file__"] = script.name
                return _run(script.read(), script.name, names, prints_values=False)
            if lines or not sys.stdin.isatty():
                return _run(
                    "\n".join(lines) if lines else sys.stdin.buffer.read(), "<input>", names, prints_values=True
                )
            click.echo(_BANNER.format(group=group_title(group), address=at.address, tables=tables))
            interact = _interact_with_ipython if importlib.util.find_spec("IPython") else _interact
            interact(names)
        except SystemExit as ended:
            if ended.code is None or isinstance(ended.code, int):
                return ended.code or 0
            click.echo(ended.code, err=True)
            return 1
        finally:
            sys.displayhook = usual_hook
    return 0
