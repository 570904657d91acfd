"""Writes the pages of docs/reference that are generated from docstrings: api.md, options.md and command-line.md.

``make docs`` runs it from the top of the source tree.
"""

from __future__ import annotations

import ast
import dataclasses
import inspect
import itertools
import re
import sqlite3
import sys
import typing
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType

import click

import paxos
import paxos.codec.classes
import paxos.metrics
import paxos.recipes
import paxos.sql
from paxos.cli.app import cli
from paxos.config import BOUNDS
from paxos.metrics import catalog

FOLDER = Path("docs/reference")
NOTE = "<!-- Written by `make docs` from the docstrings in the code. Change them there. -->\n"
GROUPS = {
    "Nodes": ["Node", "SyncNode", "Options", "NodeStatus", "Alarm", "BackupInfo"],
    "Groups": ["Group", "SyncGroup", "GroupInfo"],
    "Operators": ["Admin", "SyncAdmin"],
    "Other processes": ["connect", "connect_sync", "Client", "SyncClient"],
    "State machines": [
        "Replicated",
        "command",
        "query",
        "OrderedSet",
        "FrozenOrderedSet",
        "Transient",
        "Command",
        "Query",
        "StateMachine",
        "Context",
        "SnapshotWriter",
        "SnapshotReader",
    ],
    "Reads, members and mastership": ["Consistency", "Master", "Member", "Members"],
    "Events": ["Event", "Subscription", "SyncSubscription"],
    "Keys": ["Outcome"],
}
#: By the name of a class: the public class that shows its methods. The classes for threads only refer to those for asyncio.
EXPLAINED_AT = {
    "Group": paxos.Group,
    "FirstGroup": paxos.Node,
    "SyncGroup": None,
    "SyncFirstGroup": None,
    "SyncAdmin": None,
}


def markdown(docstring: str | None) -> str:
    """Turns a docstring into Markdown. Roles and double backquotes become code; parameters and errors become a list."""
    text = inspect.cleandoc(docstring or "")
    text = re.sub(r":(?:class|func|meth|attr|mod|exc|data):`~?([^`]+)`", r"`\1`", text)
    text = text.replace("``", "`")
    text, *fields = re.split(r"\s*:(?=(?:param|raises) )", text)
    heading = ""
    for field in fields:
        kind, _, rest = field.partition(" ")
        names, _, said = rest.partition(":")
        if kind != heading:
            text += "\n\nParameters:\n" if kind == "param" else "\n\nErrors:\n"
            heading = kind
        names = re.sub(r"(\w+)", r"`\1`", names)
        text += f"\n- {names}: {said.strip()}"
    return text.replace("<", "&lt;") if "`" not in text else text


class Annotation(str):
    """The text of an annotation, which a signature shows without quotes."""

    __repr__ = str.__str__


def signature(name: str, what: Callable[..., object]) -> str:
    """Returns ``name(arguments) -> type`` as in the source, without ``self`` and ``cls``."""
    try:
        found = inspect.signature(what)
    except ValueError:  # a built-in or compiled function
        return name
    parameters = [
        parameter.replace(annotation=Annotation(parameter.annotation))
        if isinstance(parameter.annotation, str)
        else parameter
        for parameter in found.parameters.values()
        if parameter.name not in ("self", "cls")
    ]
    result = found.return_annotation
    found = found.replace(
        parameters=parameters, return_annotation=Annotation(result) if isinstance(result, str) else result
    )
    return name + re.sub(r"(?:typing|collections\.abc|paxos(?:\.\w+)+)\.", "", str(found))


def attributes(owner: type) -> Iterator[tuple[str, str, str]]:
    """Yields name, type and docstring of each field of a class, from the source. Python keeps no docstrings of
    fields."""
    tree = ast.parse(inspect.getsource(owner))
    body = tree.body[0].body if isinstance(tree.body[0], ast.ClassDef) else []
    for field, after in zip(body, [*body[1:], None], strict=True):
        if isinstance(field, ast.AnnAssign) and isinstance(field.target, ast.Name) and field.target.id[0] != "_":
            said = after.value.value if isinstance(after, ast.Expr) and isinstance(after.value, ast.Constant) else ""
            yield field.target.id, ast.unparse(field.annotation), str(said)


def alias_docstring(module: ModuleType, name: str) -> str:
    """Returns the text below the definition of a type alias."""
    for each, after in itertools.pairwise(ast.parse(inspect.getsource(module)).body):
        if isinstance(each, ast.AnnAssign) and ast.unparse(each.target) == name and isinstance(after, ast.Expr):
            return str(ast.literal_eval(after.value))
    raise SystemExit(f"{module.__name__}.{name} has no docstring")


def cell(text: str) -> str:
    """Returns a docstring as a cell of a table: one line, in which ``|`` is escaped, also within code."""
    text = re.sub(r"\s*\n- ", "<br>• ", markdown(text))
    return re.sub(r"\s+", " ", text).replace("|", "\\|")


def fields_table(owner: type) -> str:
    rows = [
        f"| `{name}` | `{kind.replace('|', chr(92) + '|')}` | {cell(said)} |" for name, kind, said in attributes(owner)
    ]
    if not rows:
        return ""
    return "\n| field | type | meaning |\n| --- | --- | --- |\n" + "\n".join(rows) + "\n"


def members(owner: type, package: str) -> dict[str, object]:
    """Returns the members of a class, then those that it inherits. The page explains each method of a group only once."""
    found: dict[str, object] = {}
    for base in owner.__mro__:
        if f"{base.__module__}.".startswith(f"{package}.") and EXPLAINED_AT.get(base.__name__, owner) is owner:
            found = {**found, **{key: member for key, member in vars(base).items() if key not in found}}
    if package == "paxos.sql":  # sqlite3 explains its own methods, and only the node calls those of a database
        return {
            key: found[key] for key in found if owner is paxos.sql.Connection and not hasattr(sqlite3.Connection, key)
        }
    return found


def class_page(name: str, module: ModuleType = paxos) -> str:
    owner = getattr(module, name)
    if inspect.isfunction(owner):
        return f"### `{signature(name, owner)}`\n\n{markdown(owner.__doc__)}\n"
    if owner is paxos.Transient:
        return f"### `{name}[T]`\n\n{markdown(alias_docstring(paxos.codec.classes, name))}\n"
    if not inspect.isclass(owner):  # Consistency, which is a Literal
        values = ", ".join(f'`"{value}"`' for value in typing.get_args(owner))
        return f"### `{name}`\n\nOne of the strings {values}. `Group.read` explains them.\n"
    out = [f"### `{name}`\n", markdown(owner.__doc__) + "\n"]
    if name == "Options":
        out.append("The fields are on a page of their own: [options](options.md).\n")
    elif owner is not paxos.Query:  # it is compiled, so it has no source
        out.append(fields_table(owner))
    for key, member in members(owner, module.__name__).items():
        plain = member.__func__ if isinstance(member, classmethod | staticmethod) else member
        if key.startswith("_") or not (inspect.isfunction(plain) or isinstance(plain, property)):
            continue
        if isinstance(plain, property):
            out.append(f"\n#### `{name}.{key}`\n\n{markdown(plain.__doc__)}\n")
        else:
            head = "async " if inspect.iscoroutinefunction(plain) else ""
            out.append(f"\n#### `{head}{signature(f'{name}.{key}', plain)}`\n\n{markdown(plain.__doc__)}\n")
    return "\n".join(out)


def outcome_of(error: type[Exception]) -> str:
    """Returns what an error says about a write. It is empty for errors that end no write."""
    outcomes = {
        paxos.Refused: "not applied",
        paxos.ConfigError: "not applied",
        paxos.Applied: "applied",
        paxos.OutcomeUnknown: "unknown",
        paxos.PartialOutcome: "one for each value",
    }
    return next((text for base, text in outcomes.items() if issubclass(error, base)), "")


def api() -> str:
    errors = [
        name
        for name in paxos.__all__
        if inspect.isclass(getattr(paxos, name)) and issubclass(getattr(paxos, name), Exception)
    ]
    missing = set(paxos.__all__) - set(errors) - {name for names in GROUPS.values() for name in names}
    if missing:
        raise SystemExit(f"GROUPS does not say where these public names belong: {sorted(missing)}")
    out = [NOTE, "# API\n\nEverything that `import paxos` offers. [Options](options.md) have a page of their own.\n"]
    for title, names in GROUPS.items():
        out.append(f"\n## {title}\n")
        out += [class_page(name) for name in names]
    out.append(
        "\n## Recipes\n\n`import paxos.recipes` offers these. [Recipes](../how-to/recipes.md) shows how to use them.\n"
    )
    out += [class_page(name, paxos.recipes) for name in paxos.recipes.__all__]
    out.append(
        "\n## SQLite\n\n`paxos.sql` offers these. [The page on SQLite](../how-to/sqlite.md) shows how to use them.\n"
    )
    out += [class_page(name, paxos.sql) for name in paxos.sql.__all__]
    out.append(
        "\n## Errors\n\nAll are subclasses of `paxos.PaxosError`.\n\n| error | outcome of a write | when |\n| --- | --- | --- |"
    )
    out += [
        f"| `{name}` | {outcome_of(getattr(paxos, name))} | {cell(getattr(paxos, name).__doc__)} |" for name in errors
    ]
    return "\n".join(out) + "\n"


def range_of(option: str) -> str:
    """Returns the bounds and the unit of an option. Large numbers of bytes get a binary prefix."""
    if (bounds := BOUNDS.get(option)) is None:
        return ""

    def shown(number: float) -> str:
        for shift, unit in ((50, "PiB"), (40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")):
            if bounds.unit.startswith("bytes") and number >= 1 << shift:
                return f"{number / (1 << shift):g} {unit}"
        return "1 byte" if bounds.unit == "bytes" and number == 1 else f"{number:,}"

    unit = bounds.unit.removeprefix("bytes")
    return f"{'0, or ' if bounds.or_zero else ''}{shown(bounds.least)} to {shown(bounds.most)} {unit.strip()}".strip()


def options() -> str:
    defaults = {field.name: field.default for field in dataclasses.fields(paxos.Options)}
    out = [
        NOTE,
        "# Options\n\nKeyword arguments of `Node.open` and `SyncNode.open`. Times are in seconds, sizes in bytes.\n",
        "| option | default | range | meaning |\n| --- | --- | --- | --- |",
    ]
    for name, _, said in attributes(paxos.Options):
        out.append(f"| `{name}` | `{defaults[name]!r}` | {range_of(name)} | {cell(said)} |")
    return "\n".join(out) + "\n"


def metrics() -> str:
    out = [NOTE, "# Metrics\n\n[Metrics and health checks](../how-to/metrics.md) shows how to get them."]
    for title, said, table in (
        ("Of a node", "These have the label `node_id`. They cover all groups of the node.", catalog.OF_NODE),
        ("Of a group", "These also have the label `group`. It is empty for the first group.", catalog.OF_GROUP),
    ):
        out.append(f"\n## {title}\n\n{said}\n\n| name | type | meaning |\n| --- | --- | --- |")
        out += [f"| `paxos_{name}` | {catalog.type_of(name)} | {text} |" for name, text in table.items()]
    out.append("\n## In Python\n\n`import paxos.metrics` offers these.\n")
    out += [class_page(name, paxos.metrics) for name in paxos.metrics.__all__]
    return "\n".join(out) + "\n"


def commands(command: click.Command, name: str) -> Iterator[str]:
    context = click.Context(
        command, info_name=name, max_content_width=110, terminal_width=110, help_option_names=["-h", "--help"]
    )
    level = "#" * min(2 + name.count(" "), 4)
    yield f"{level} `{name}`\n\n```text\n{command.get_help(context).rstrip()}\n```\n"
    if isinstance(command, click.Group):
        for inner in command.list_commands(context):
            found = command.get_command(context, inner)
            assert found is not None
            yield from commands(found, f"{name} {inner}")


def command_line() -> str:
    return "\n".join([NOTE, "# Command line\n\nThe output of each command with `--help`.\n", *commands(cli, "paxos")])


def pages() -> dict[Path, str]:
    """Every page that is generated, with its text."""
    made = {"api.md": api(), "options.md": options(), "command-line.md": command_line(), "metrics.md": metrics()}
    return {FOLDER / name: re.sub(r"\n{3,}", "\n\n", re.sub(r"[ \t]+\n", "\n", text)) for name, text in made.items()}


def main() -> int:
    for path, text in pages().items():
        path.write_text(text)
        print(f"{path}: {len(text.splitlines())} lines")
    return 0


if __name__ == "__main__":
    sys.exit(main())
