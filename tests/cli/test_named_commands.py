"""Each command and flag that a message, a help text or a page names exists. Otherwise its advice cannot be followed."""

import re
from collections.abc import Iterator

import click
import pytest

from paxos.cli.app import cli
from sources import TOP

pytestmark = pytest.mark.slow

#: A command ends with its line, its quotes or its sentence, or where the shell begins another one.
NAMED = re.compile(
    r"paxos (?:(?<![\w./-]paxos )|(?<=bin/paxos ))(?<!(?:from|port|INFO) paxos )(?<! of paxos )(?<!-u paxos )"
    r"(?!paxos )([a-z](?:(?![.,:] |paxos )[^`|#;&()\n])*)"
)
#: These words follow the name of the package, in sentences and labels.
PROSE = ("runs ", "needs ", "instead", "simulations", "secret", "authority")
#: The end of a line of the shell that goes on, or of a part of a text in Python.
CONTINUED = re.compile(r'\\+\n|"\n *f?"')


def faults(text: str) -> Iterator[str]:
    for line in NAMED.findall(CONTINUED.sub("", text)):
        if line.startswith(PROSE):
            continue
        command: click.Command | None = cli
        words = line.replace('"', " ").replace("\\n", " ").split()
        while isinstance(command, click.Group) and words and (name := re.match(r"[a-z-]+\b", words.pop(0))):
            if name[0].startswith("-"):
                break
            shell = command.commands.get("shell")  # `paxos sql DATABASE`
            command = command.get_command(click.Context(command), name[0]) or shell
        if isinstance(command, click.Group):
            command = command.commands.get("shell", command)
        flags = set(re.findall(r"(?<= )--?[a-z][a-z-]*", line)) - {"--help"}
        if command is None or flags - {flag for each in command.params for flag in each.opts + each.secondary_opts}:
            yield f"paxos {line}"


def test_each_named_command_and_flag_exists() -> None:
    paths = [*TOP.glob("*.md"), *(path for top in ("paxos", "docs", "examples") for path in (TOP / top).rglob("*"))]
    texts = [path for path in paths if path.suffix in (".py", ".pyx", ".md", ".html", ".yml", ".yaml", ".service")]
    wrong = [f"{path.relative_to(TOP)}: {line}" for path in texts for line in faults(path.read_text())]
    assert not wrong, "\n".join(wrong)


@pytest.mark.parametrize(
    "words", ["nope", "admin nope", "admin --at x", 'status "\n  f"--nope', "sql shop \\\n --nope"]
)
def test_a_wrong_name_is_found(words: str) -> None:
    assert list(faults(f"Use `paxos {words}`."))


def test_each_command_has_an_example_in_its_help() -> None:
    waiting = [click.Context(cli, info_name="paxos")]
    for context in waiting:
        command, path = context.command, context.command_path.removesuffix(" shell")
        assert path in context.get_help().partition("Example")[2], path
        if isinstance(command, click.Group):
            for name in command.list_commands(context):
                waiting.append(click.Context(command.get_command(context, name), context, name))


def test_no_help_cuts_off_a_summary_in_a_terminal_of_80_columns(monkeypatch: pytest.MonkeyPatch) -> None:
    """A list of commands shows the first sentence of each, and click cuts off what does not fit into the line."""
    monkeypatch.setenv("COLUMNS", "80")
    cut, waiting = [], [click.Context(cli, info_name="paxos", **cli.context_settings)]
    for context in waiting:
        if isinstance(group := context.command, click.Group):
            shown = " ".join(context.get_help().partition("\nCommands:\n")[2].split())
            for name in group.list_commands(context):
                waiting.append(click.Context(command := group.get_command(context, name), context, name))
                if f"{name} {command.get_short_help_str(limit=1000)}" not in shown:
                    cut.append(f"{context.command_path} {name}")
    assert not cut, f"shorten the first sentence of the help of {cut}"
