"""Finds the pages of ``paxos help``. It needs no extra, so an operator can read them wherever the library is installed."""

from __future__ import annotations

import ast
import inspect
import itertools
import re
import sys
import textwrap
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from paxos import alarm, config

#: The pages in a checkout. setup.py copies the same ones into the folder ``pages`` of a wheel.
_IN_DOCS: Final = "how-to/*.md", "reference/options.md", "reference/redis-commands.md", "explanation/reads-and-time.md"
_PACKAGE: Final = Path(__file__).resolve().parent.parent
_COMMENT: Final = re.compile(r"^<!--.*?-->\n", re.MULTILINE | re.DOTALL)
#: A block that Sphinx fills on the website.
_DIRECTIVE: Final = re.compile(r"^```\{(alarms|eval-rst)\}\n.*?^```", re.MULTILINE | re.DOTALL)
_CODE_OR_LINK: Final = re.compile(
    r"(?s:^```.*?^```)|`[^`\n]*`|!?\[(?P<text>[^]]+)\]\((?P<target>[^) ]+)\)", re.MULTILINE
)


def paths() -> dict[str, Path]:
    """Returns the files of the pages by their names."""
    found = [*(_PACKAGE / "pages").glob("*.md")] or [
        path for pattern in _IN_DOCS for path in (_PACKAGE.parent / "docs").glob(pattern)
    ]
    return dict(sorted((path.stem, path) for path in found))


def listing() -> str:
    """Returns a line with the name and the title of each page."""
    titles = {name: path.read_text("utf-8").partition("\n")[0].removeprefix("# ") for name, path in paths().items()}
    return "\n".join(f"paxos help {name:<18}{title}" for name, title in titles.items())


def markdown(name: str) -> str:
    """Returns a page. A link to another page becomes the command that shows it."""
    pages = paths()

    def unlinked(found: re.Match[str]) -> str:
        if found["target"] is None or "://" in found["target"]:
            return found[0]
        file = found["target"].partition("#")[0]
        # Other folders have pages with the same names as guides.
        is_page = file.endswith(".md") and any(
            Path("how-to", file).match(each) or file == f"../{each}" for each in _IN_DOCS
        )
        other = Path(file).stem
        return (
            f"{found['text']} (`paxos help {other}`)" if is_page and other in pages and other != name else found["text"]
        )

    text = _CODE_OR_LINK.sub(unlinked, _COMMENT.sub("", pages[name].read_text("utf-8")))
    return _DIRECTIVE.sub(lambda found: "\n".join(_alarms() if found[1] == "alarms" else _options()), text)


def _alarms() -> Iterator[str]:
    for kind, (meaning, advice) in alarm.HELP.items():
        yield f"- `{kind}`: {meaning}. {advice}."


def _options() -> Iterator[str]:
    """Yields the text below each option. Python does not keep these texts, so they come from the source."""
    classes = {each.name: each for each in ast.parse(inspect.getsource(config)).body if isinstance(each, ast.ClassDef)}
    for name, prefix in ("Options", ""), ("Access", "access."), ("Tuning", "tuning."):
        yield f"\n## {name}\n\n{_as_markdown(getattr(config, name).__doc__ or '')}\n"
        for field, below in itertools.pairwise(classes[name].body):
            if isinstance(field, ast.AnnAssign) and isinstance(below, ast.Expr):
                option = ast.unparse(field.target)
                default = getattr(config, name).__dataclass_fields__[option].default
                shown = f" (default: {default!r})" if isinstance(default, int | float | str) else ""
                text = textwrap.indent(_as_markdown(ast.literal_eval(below.value)), "  ").lstrip()
                yield f"- `{prefix}{option}`{shown}: {text}"


def _as_markdown(docstring: str) -> str:
    """Removes the indentation and the roles of Sphinx."""
    return re.sub(r":\w+:`", "`", inspect.cleandoc(docstring))


def _print(text: str) -> None:
    """Writes UTF-8 in every locale, as click does. Leaves nothing in a buffer, so a reader may end at any time."""
    with suppress(BrokenPipeError), open(sys.stdout.fileno(), "wb", closefd=False) as out:
        out.write(text.encode())


def print_plain(arguments: Sequence[str]) -> int:
    """Runs ``paxos help`` without the extra ``cli``. Returns the exit status."""
    if not arguments or arguments[0] in ("-h", "--help"):
        _print(f"{listing()}\n")
    elif len(arguments) == 1 and arguments[0] in paths():
        _print(markdown(arguments[0]))
    else:
        print(
            f"paxos help: there is no page {' '.join(arguments)!r}. These are the pages:\n{listing()}", file=sys.stderr
        )
        return 2
    return 0
