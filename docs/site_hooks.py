"""Hooks that tell Sphinx about this project: the navigation, the public names, and the tables of options, metrics and alarms."""

import builtins
import dataclasses
import importlib
import inspect
import pkgutil
import re
import shutil
import sys
from pathlib import Path
from typing import Any

from docutils import nodes
from sphinx import addnodes
from sphinx.application import Sphinx
from sphinx.environment import BuildEnvironment
from sphinx.pycode import ModuleAnalyzer
from sphinx.util import logging
from sphinx.util.docutils import SphinxDirective
from sphinx.util.inspect import stringify_signature

import paxos
from paxos.alarm import HELP
from paxos.cli import pages
from paxos.config import BOUNDS, DEFAULTS
from paxos.remote.metrics import catalog
from paxos.typed.methods import Declaration

TOP = Path(__file__).resolve().parent.parent
logger = logging.getLogger(__name__)

#: The modules that have a reference. The first one wins if two have the same name.
MODULES = [
    paxos,
    *(importlib.import_module(f"paxos.{name}") for name in ("recipes", "sql", "testing", "metrics", "offline")),
]
PUBLIC = {f"{module.__name__}.{name}": getattr(module, name) for module in MODULES for name in module.__all__}
CLASSES = {value: name for name, value in reversed(PUBLIC.items()) if inspect.isclass(value)}


# -- pages


def navigation() -> dict[str, list[str]]:
    """Returns the entries of the side bar, by caption. Sphinx reports each page that is not among them.

    They come from the last table of the README, whose first column has the captions.
    """
    rows = re.findall(r"^\| (\w+) \| (\[.+) \|$", (TOP / "README.md").read_text(), re.MULTILINE)
    parts = {
        caption: [f"{title.replace('`', '')} <{page}>" for title, page in re.findall(r"\[(.+?)\]\((.+?)\.md\)", links)]
        for caption, links in rows
    }
    return parts | {
        "Rules": [f"docs/internals/rules/{path.stem}" for path in sorted(TOP.glob("docs/internals/rules/*.md"))]
    }


def add_navigation(app: Sphinx, page: str, source: list[str]) -> None:
    if page == app.config.root_doc:
        for caption, entries in navigation().items():
            options = [":hidden:", f":caption: {caption}"]
            source[0] += "\n".join(["\n```{toctree}", *options, "", *entries, "```\n"])


def add_anchors(app: Sphinx, tree: nodes.document) -> None:
    """Lets Markdown link to what the directives have made, as in ``api.md#paxos.Node`` or ``command-line.md#paxos-sql``."""
    page = app.env.docname
    if page.startswith("docs/reference/"):
        slugs = app.env.metadata[page].setdefault("myst_slugs", {})
        for node in tree.findall(lambda node: isinstance(node, nodes.section | addnodes.desc_signature)):
            for anchor in node["ids"]:
                slugs.setdefault(anchor, (node.line, anchor, anchor))


def name_commands(app: Sphinx, tree: nodes.document) -> None:
    """Makes the heading of a subcommand "paxos member add", where sphinx-click writes "add"."""
    if app.env.docname == "docs/reference/command-line":
        for section in tree.findall(nodes.section):
            if section["names"] and section["names"][0].startswith("paxos "):
                section[0][:] = [nodes.Text(section["names"][0])]


def add_index(app: Sphinx, error: Exception | None) -> None:
    """Web servers look for index.html."""
    if error is None and app.builder.name == "html":
        shutil.copy(app.outdir / "README.html", app.outdir / "index.html")


class Metrics(SphinxDirective):
    """Shows a table of :mod:`paxos.remote.metrics.catalog`. The argument is its name."""

    required_arguments = 1

    def run(self) -> list[nodes.Node]:
        table = getattr(catalog, self.arguments[0])
        items = [f"`paxos_{name}` ({catalog.type_of(name)})\n: {text}\n" for name, text in table.items()]
        return self.parse_text_to_nodes("\n".join(items))


HELP_COMMAND = re.compile(r"`+paxos help ([a-z-]+)`+")


def page_of(command: re.Match[str]) -> str:
    return f"/{pages.paths()[command[1]].relative_to(TOP).with_suffix('')}"


class Alarms(SphinxDirective):
    """Shows the table of alarms. A page that the advice names becomes a link."""

    def run(self) -> list[nodes.Node]:
        rows = [f"| `{kind}` | {meaning} | {advice} |" for kind, (meaning, advice) in HELP.items()]
        table = "\n".join(["| kind | meaning | what to do |", "| --- | --- | --- |", *rows])
        return self.parse_text_to_nodes(HELP_COMMAND.sub(lambda found: f"{{doc}}`{page_of(found)}`", table))


# -- docstrings


def range_of(option: str) -> str:
    """Returns the bounds and the unit of an option. Large numbers of bytes get a binary prefix."""
    bounds = BOUNDS[option]

    def shown(number: float) -> str:
        for shift, unit in ((50, "PiB"), (40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")):
            if bounds.unit.startswith("bytes") and number >= 1 << shift:
                return f"{number / (1 << shift):g} {unit}"
        return "1 byte" if bounds.unit == "bytes" and number == 1 else f"{number:,}"

    unit = bounds.unit.removeprefix("bytes")
    return f"{'0, or ' if bounds.or_zero else ''}{shown(bounds.least)} to {shown(bounds.most)} {unit.strip()}".strip()


def comment_of(name: str) -> list[str]:
    """Returns the text at the definition of a constant or an alias. autodoc only searches the module that exports it."""
    package, _, short = name.rpartition(".")
    for home, module in sorted(sys.modules.items()):
        if home.startswith(f"{package}.") and short in vars(module) and module.__file__.endswith(".py"):
            text = ModuleAnalyzer.for_module(home).find_attr_docs().get(("", short))
            if text and getattr(module, short) is PUBLIC[name]:
                return list(text)
    return []


def link_pages(lines: list[str]) -> None:
    lines[:] = [re.sub(r"(?<![`/])\b(docs/[\w/-]+)\.md\b", r":doc:`/\1`", line) for line in lines]
    lines[:] = [HELP_COMMAND.sub(lambda found: f":doc:`{page_of(found)}`", line) for line in lines]


def complete_docstring(app: Sphinx, what: str, name: str, value: Any, options: Any, lines: list[str]) -> None:
    if name in PUBLIC and not (inspect.isclass(value) or inspect.isroutine(value)):
        lines[:] = comment_of(name)
    if name in PUBLIC and not any(lines):
        logger.warning("%s has no docstring", name)
    owner, _, short = name.rpartition(".")
    if owner in ("paxos.Options", "paxos.Tuning") and short != "tuning":
        defaults = DEFAULTS if owner == "paxos.Options" else DEFAULTS.tuning
        lines += ["", f"Default: ``{getattr(defaults, short)!r}``."]
        lines += [f"Range: {range_of(short)}.", ""] if short in BOUNDS else [""]
    if name in PUBLIC and inspect.isclass(value) and (bases := shown_bases(value)):
        lines[:0] = [f"*Subclass of* {', '.join(f':class:`{base}`' for base in bases)}.", ""]
    link_pages(lines)


def shown_bases(value: type) -> list[str]:
    """Returns the nearest base classes that users know: the public ones, and the errors of Python."""
    names: list[str] = []
    for base in value.__bases__:
        if base in CLASSES:
            names.append(CLASSES[base])
        elif base.__module__.startswith("paxos"):
            names += shown_bases(base)
        elif issubclass(base, BaseException):
            names.append(f"{base.__module__}.{base.__name__}".removeprefix("builtins."))
    return names


def hide_constructor(app: Sphinx, what: str, name: str, value: Any, *_: Any) -> tuple[str, None] | None:
    """The signature of a dataclass would only repeat its fields."""
    return ("", None) if inspect.isclass(value) and dataclasses.is_dataclass(value) else None


def whole_signature(app: Sphinx, what: str, name: str, value: Any, *_: Any) -> tuple[str, str] | None:
    """On its class, a command or a query takes no ``self``. autodoc would still drop its first parameter."""
    owner, _dot, short = name.rpartition(".")
    if not isinstance(inspect.getattr_static(PUBLIC.get(owner), short, None), Declaration):
        return None
    parameters, _arrow, result = stringify_signature(inspect.signature(value)).rpartition(" -> ")
    return parameters, result


def plain_help(app: Sphinx, context: Any, lines: list[str]) -> None:
    """Shows the preformatted paragraphs of a command's help as code. sphinx-click marks their lines with a bar."""
    text = re.sub(
        r"(?m)(^\| .*\n)+",
        lambda block: ".. code-block:: text\n\n" + re.sub(r"(?m)^\| ", "   ", block[0]),
        "\n".join([*lines, ""]),
    )
    lines[:] = text.split("\n")
    link_pages(lines)


# -- cross-references


def unlink_builtins(app: Sphinx, tree: nodes.document) -> None:
    """Sphinx would take the type ``bytes`` for one of the fields with this name."""
    for node in list(tree.findall(addnodes.pending_xref)):
        if node.get("reftype") == "class" and hasattr(builtins, node["reftarget"]):
            node.replace_self(nodes.inline("", node["reftarget"]) if in_signature(node) else node.children)


def in_signature(node: nodes.Element | None) -> bool:
    return node is not None and (isinstance(node, addnodes.desc_signature) or in_signature(node.parent))


def exists(target: str) -> bool:
    """Whether this is the full name of something in the standard library or in the package."""
    if target.partition(".")[0] not in {"paxos", *sys.stdlib_module_names}:
        target = f"builtins.{target}"
    try:
        pkgutil.resolve_name(target)
    except AttributeError, ImportError, ValueError:
        return False
    return True


def resolve(
    app: Sphinx, env: BuildEnvironment, node: addnodes.pending_xref, text: nodes.Element
) -> nodes.Element | None:
    """Finds public names without their module, and inherited members. Sphinx reports the name if this returns None."""
    if node.get("refdomain") != "py":
        return None
    domain, target = env.domains["py"], node["reftarget"]
    modules = [node.get("py:module"), *(module.__name__ for module in MODULES)]
    for name in [
        target,
        f"{modules[0]}.{node.get('py:class')}.{target}",
        *(f"{module}.{target}" for module in modules),
    ]:
        owner, _, member = name.rpartition(".")
        inherited = [
            f"{CLASSES[base]}.{member}" for base in getattr(PUBLIC.get(owner), "__mro__", ()) if base in CLASSES
        ]
        for found in filter(domain.objects.__contains__, [name, *inherited]):
            return domain.resolve_xref(env, node["refdoc"], app.builder, "obj", found, node, text)
    # What exists, but has no page here, gets no link: the build uses no network. mypy checks the types in signatures.
    return text if in_signature(node) or exists(target) else None


def check_public_names(app: Sphinx, env: BuildEnvironment) -> None:
    for name in sorted(PUBLIC.keys() - env.domains["py"].objects.keys()):
        logger.warning("%s is public, but no page of docs/reference has it", name)
    for cls, name in CLASSES.items():
        if issubclass(cls, paxos.Group | paxos.SyncGroup):
            for member in dir(cls):
                if not member.startswith("_") and f"{name}.{member}" not in env.domains["py"].objects:
                    logger.warning("the reference does not list %s under %s", member, name)


def setup(app: Sphinx) -> None:
    app.add_directive("alarms", Alarms)
    app.add_directive("metrics", Metrics)
    app.connect("source-read", add_navigation)
    app.connect("doctree-read", add_anchors)
    app.connect("doctree-read", name_commands, priority=400)  # before Sphinx collects the headings
    app.connect("doctree-read", unlink_builtins)
    app.connect("autodoc-process-docstring", complete_docstring)
    app.connect("autodoc-process-signature", hide_constructor)
    app.connect("autodoc-process-signature", whole_signature)
    for part in ("description", "options", "epilog"):
        app.connect(f"sphinx-click-process-{part}", plain_help)
    app.connect("missing-reference", resolve)
    app.connect("env-check-consistency", check_public_names)
    app.connect("build-finished", add_index)
