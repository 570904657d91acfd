"""The option ``-c``, which lets a command read its defaults from the settings of ``paxos run``.

A command reads the settings only for values that its own arguments do not supply. The command's function does not get these
options as arguments. They are kept in the ``meta`` of click's context, which also caches the settings and the imported classes.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from paxos import ConfigError
from paxos.cli import run_settings
from paxos.cli.app_option import load_apps


def config_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Adds ``-c``, ``--node-id`` and ``--set``. The command may then call the other functions of this module."""

    def save_in_context(ctx: click.Context, param: click.Parameter, value: object) -> None:
        ctx.meta[str(param.name)] = value

    def add(*names: str, **more: Any) -> None:
        click.option(*names, callback=save_in_context, expose_value=False, **more)(command)

    add("--set", metavar="KEY=VALUE", multiple=True, help="A setting, as for `paxos run`. You may repeat this.")
    add("--node-id", metavar="ID", help="Id of the node, if the settings need it.")
    add("-c", "--config", type=click.Path(exists=True, dir_okay=False, path_type=Path),
        help="The file of `paxos run`. Its variables, such as PAXOS_PATH, count here too.")  # fmt: skip
    return command


def has_config() -> bool:
    """Whether the user passed ``-c`` or ``--set``."""
    meta = click.get_current_context().meta
    return bool(meta["config"] or meta["set"])


def options_to_repeat() -> list[str]:
    """Returns ``--app``, ``-c``, ``--node-id`` and ``--set`` as the user gave them, for use in a suggested command."""
    meta = click.get_current_context().meta
    pairs = [("--app", meta["app"]), ("-c", meta["config"]), ("--node-id", meta["node_id"])]
    pairs += [("--set", each) for each in meta["set"]]
    return [word for flag, value in pairs if value for word in (flag, str(value))]


def settings(*only: str) -> run_settings.RunSettings:
    """Returns the settings from the file, the environment and the flags. Raises UsageError.

    With ``only``, just those keys are parsed, and the rest keep their defaults. So ``{node_id}`` in the rest needs no node id.
    """
    meta = click.get_current_context().meta
    flags = {} if meta["node_id"] is None else {"node_id": meta["node_id"]}
    try:
        if "given" not in meta:  # read the file only once, because it may be a pipe
            meta["given"] = run_settings.read(meta["config"], flags | dict(map(run_settings.split_pair, meta["set"])))
        given = {key: each for key, each in meta["given"].items() if not only or key in (*only, "node_id")}
        return run_settings.parse(meta["config"], given)
    except ConfigError as error:
        raise click.UsageError(str(error)) from None


def setting(key: str, instead: str) -> Any:
    """Returns a setting that the command needs. ``instead`` is the argument that the user could have given in its place."""
    found = settings(key) if key in ("cluster", "archive") else settings()  # these two do not depend on the node id
    if not (found.options.get(key) or getattr(found, "path" if key == "serve" else key, None)):
        raise click.UsageError(
            f"give {instead}, or -c FILE with the settings of the node: the setting {key} is not known"
        )
    return found.options[key] if key == "archive" else getattr(found, key)


def data_directory(given: Path | None) -> Path:
    """Returns the argument DIR, or else the data directory in the settings."""
    if not (path := given or Path(setting("path", "DIR"))).exists():
        raise click.UsageError(f"the data directory {path} of the settings does not exist")
    return path


def app_of(kind: str, required: bool = True, here_first: bool = False) -> Any:
    """Returns the class that ``paxos run`` uses for groups of this kind, or None. The kind of the first group is ``""``."""
    meta = click.get_current_context().meta
    try:
        apps = meta["apps"] = meta.get("apps") or load_apps(settings("state_machine", "kinds"), here_first)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    if kind in (run_settings.SQL, run_settings.REDIS):
        from paxos.cli.run import BUILT_IN_KINDS  # most commands need not load SQLite and the Redis service

        return BUILT_IN_KINDS[kind]
    app = apps["kinds"].get(kind) if kind else apps["state_machine"]
    if app is None and required:
        key = f"kinds.{kind}" if kind else "state_machine. For a named group, add --group NAME"
        raise click.UsageError(f"give --app MODULE:CLASS, or -c FILE with the setting {key}")
    return app


def revision_of(given: int | None) -> int:
    """Returns ``--results-revision``, or else the option in the settings."""
    return settings("results_revision").options.get("results_revision", 0) if given is None else given
