"""The option ``--app``, with which a tool gets the code of the user's state machines."""

import inspect
import os
import pkgutil
import sys
from collections.abc import Mapping
from contextlib import redirect_stdout, suppress
from typing import Any

import click

from paxos import StateMachine
from paxos.cli.params import parsed
from paxos.cli.run_settings import RunSettings
from paxos.errors import raised_at

revision_option = click.option(
    "--results-revision", type=click.IntRange(0, 2**32 - 1),
    help="The option results_revision that nodes have with this code.  [default: from the settings, or 0]",
)  # fmt: skip


def load_name(text: str, form: str) -> Any:
    """Imports ``module:name`` from the user's code. Raises ValueError. ``form`` describes the syntax, for the error message."""
    module, _, name = text.partition(":")
    if not module or not name or module.endswith(".py") or "/" in module:
        raise ValueError(f"{text!r} is not {form}")
    if os.getcwd() not in sys.path:  # as under `python -m`
        sys.path.insert(0, os.getcwd())
    try:
        with redirect_stdout(sys.stderr):  # stdout is reserved for the tool's own output
            return pkgutil.resolve_name(text)
    except (Exception, SystemExit) as error:  # the import runs the user's code
        advice = ""
        if isinstance(error, ModuleNotFoundError):
            advice = ". Run this command in the folder and with the packages of your program, or set PYTHONPATH"
        raise ValueError(f"{text} cannot be imported: {raised_at(error)}{advice}") from error


def load_app(text: str) -> Any:
    """Imports ``module:name``, and returns a value for ``state_machine=``. Raises ValueError."""
    found = load_name(text, "MODULE:CLASS, for example shop.state:Shop for the file shop/state.py")
    for each in found.values() if isinstance(found, Mapping) else [found]:
        if not callable(each) or (isinstance(each, type) and not issubclass(each, StateMachine)):
            raise ValueError(f"{text} is not a state machine: name what the nodes get as state_machine=, or in kinds=")
        try:
            with suppress(ValueError):  # a compiled class may have no signature
                inspect.signature(each, follow_wrapped=False).bind()
        except TypeError as error:
            raise ValueError(f"{text}: {error}. Name a function without arguments that makes the object") from None
    return found


def load_apps(settings: RunSettings, here_first: bool = False) -> dict[str, Any]:
    """Imports the user's code, and returns the arguments ``state_machine`` and ``kinds``. Raises ValueError.

    With ``here_first``, code in the current folder shadows the deployed code in the settings folder.
    """
    if settings.folder is not None:
        sys.path[:0] = [os.getcwd(), str(settings.folder)] if here_first else [str(settings.folder), os.getcwd()]
    kinds = {kind: load_app(name) for kind, name in settings.kinds.items()}
    return {"state_machine": load_app(settings.state_machine) if settings.state_machine else None, "kinds": kinds}


def _load(ctx: click.Context, param: click.Parameter, text: str | None) -> object:
    ctx.meta["app"] = text  # saved so that suggested commands can include the same --app
    return parsed(load_app)(ctx, param, text)


app_option = click.option(
    "--app", metavar="MODULE:CLASS", callback=_load,
    help="The state machine of the group: a class, a function that makes one, or a dict of them by id.  [default: from the "
    "settings]",
)  # fmt: skip
