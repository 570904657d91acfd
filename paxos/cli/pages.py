"""Finds the pages of ``paxos help``. It needs no extra, so an operator can read them wherever the library is installed."""

import ast
import inspect
import itertools
import re
import runpy
import sys
import textwrap
from collections.abc import Iterator, Sequence
from contextlib import suppress
from os.path import normpath
from pathlib import Path
from typing import Final

from paxos import alarm, config

_PACKAGE: Final = Path(__file__).resolve().parent.parent
_DOCS: Final = _PACKAGE / "pages" if (_PACKAGE / "pages").is_dir() else _PACKAGE.parent / "docs"
#: setup.py copies these files from ``docs`` into the folder ``pages`` of a wheel.
_PAGES: Final = (
    "tutorial.md", "how-to/*.md", "explanation/guarantees.md",
    "reference/metrics.md", "reference/options.md", "reference/typed-classes.md",
)  # fmt: skip
_COMMENT: Final = re.compile(r"^<!--.*?-->\n", re.MULTILINE | re.DOTALL)
#: A block that Sphinx fills on the website.
_DIRECTIVE: Final = re.compile(r"^```\{([\w-]+)\} ?(\w*)\n.*?^```", re.MULTILINE | re.DOTALL)
_CODE_OR_LINK: Final = re.compile(
    r"(?s:^```.*?^```)|`[^`\n]*`|(?P<image>!?)\[(?P<text>[^]]+)\]\((?P<target>[^) ]+)\)", re.MULTILINE
)


def paths() -> dict[str, Path]:
    """Returns the files of the pages by their names."""
    return dict(sorted((path.stem, path) for pattern in _PAGES for path in _DOCS.glob(pattern)))


def listing() -> str:
    """Returns a line with the name and the title of each page."""
    titles = {name: path.read_text("utf-8").partition("\n")[0].removeprefix("# ") for name, path in paths().items()}
    return "\n".join(f"paxos help {name:<17} {title}" for name, title in titles.items())


def markdown(name: str) -> str:
    """Returns a page. A terminal cannot follow a link, so the text names the place instead."""
    page = paths()[name]

    def unlinked(found: re.Match[str]) -> str:
        if found["target"] is None or "://" in found["target"]:
            return found[0]
        return f"{'Picture: ' if found['image'] else ''}{found['text']} ({_place(page, found['target'])})"

    text = _CODE_OR_LINK.sub(unlinked, _COMMENT.sub("", page.read_text("utf-8")))
    return _DIRECTIVE.sub(lambda found: "\n".join(_filled(name, found[1], found[2])), text)


def _place(page: Path, target: str) -> str:
    """Returns the command and the section that a link means. Any other file gets its path in the source tree."""
    file, _, anchor = target.partition("#")
    path = Path(normpath(page.parent / file)) if file else page
    name = next((name for name, each in paths().items() if each == path), None)
    if name is None:
        return f"`{normpath('docs' / page.parent.relative_to(_DOCS) / target)}`"
    headings = re.findall(r"^#+ (.+)", path.read_text("utf-8"), re.MULTILINE)
    by_anchor = {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-"): heading for heading in headings}
    section = f', section "{by_anchor.get(anchor, anchor)}"' if anchor else ""
    return f"`paxos help {name}`{section}" if file else f"this page{section}"


def _filled(name: str, directive: str, argument: str) -> Iterator[str]:
    """Yields the lines that replace a directive of Sphinx."""
    if directive == "alarms":
        yield from (f"- `{kind}`: {meaning}. {advice}." for kind, (meaning, advice) in alarm.HELP.items())
    elif directive == "metrics":
        catalog = runpy.run_path(f"{_PACKAGE}/remote/metrics/catalog.py")  # an import would need the extra `metrics`
        yield from (f"- `paxos_{key}` ({catalog['type_of'](key)}): {text}" for key, text in catalog[argument].items())
    elif name == "options":
        yield from _options()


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
