"""Progress bars, errors about paths, and clean-up for the subcommands that read or write large files."""

import contextlib
import signal
import sys
import threading
from collections.abc import Callable, Iterator

import click

from paxos import ConfigError
from paxos.errors import DirectoryInUse


@contextlib.contextmanager
def refusing() -> Iterator[None]:
    """Turns errors about an unreadable directory into usage errors. So the exit status is 2 for an unreadable
    directory, and 1 for a corrupt one."""
    try:
        yield
    except (ConfigError, DirectoryInUse) as error:
        raise click.UsageError(str(error)) from error
    except BrokenPipeError:  # the process that reads the output has ended, as in `paxos inspect log … | head`
        raise
    except OSError as error:
        raise click.UsageError(f"{error.filename}: {error.strerror}") from error


@contextlib.contextmanager
def showing_progress() -> Iterator[Callable[[str, int, int], None]]:
    """Shows progress on stderr, if stderr is a terminal. Yields a function that updates the bar of a task."""
    if not sys.stderr.isatty():  # a script need not wait for the import of rich
        yield lambda what, done, of: None
        return
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TaskID, TextColumn, TimeRemainingColumn

    console = Console(stderr=True)
    columns = (
        TextColumn("{task.description}", markup=False),
        BarColumn(),
        TextColumn("{task.percentage:>3.0f} %"),
        TimeRemainingColumn(),
    )
    tasks: dict[str, TaskID] = {}
    with Progress(*columns, console=console, transient=True, disable=not console.is_terminal) as progress:

        def update(what: str, done: int, of: int) -> None:
            if what not in tasks:
                tasks[what] = progress.add_task(what)
            progress.update(tasks[what], completed=done, total=of)

        yield update


@contextlib.contextmanager
def exit_on_sigterm() -> Iterator[None]:
    """Turns SIGTERM, and the SIGHUP of a terminal that closes, into an exception, so that unfinished files are removed."""
    if threading.current_thread() is not threading.main_thread():  # only the main thread receives signals
        yield
        return
    numbers = [signal.SIGTERM]
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # respect nohup
        numbers.append(signal.SIGHUP)
    before = {each: signal.signal(each, lambda number, frame: sys.exit(128 + number)) for each in numbers}
    try:
        yield
    finally:
        for each, handler in before.items():
            signal.signal(each, handler)


def advise_on_zones(placed: int) -> None:
    """Prints advice for a new cluster, if it has ``placed`` groups on only some of its nodes."""
    if placed:
        click.echo("Only the new nodes know their zones. When all of them run, use: paxos member rebalance")
