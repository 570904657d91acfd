"""The source files as text, for tests that check rules about them."""

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

TOP = Path(__file__).resolve().parent.parent.parent


@cache
def parsed(text: str) -> ast.Module:
    """Parses a text once for all tests. Do not change the result."""
    return ast.parse(text)


def statements(root: ast.AST) -> Iterator[ast.AST]:
    """Like ``ast.walk``, but leaves out expressions, which are nine tenths of a tree."""
    yield root
    for field in ("body", "orelse", "finalbody", "handlers", "cases"):
        for child in getattr(root, field, ()):
            yield from statements(child)


def imports(path: Path, text: str) -> Iterator[tuple[int, str]]:
    """(line, absolute module) of all imports of a Python or Cython file, also inside functions and only for types."""
    package = path.relative_to(TOP).parent.parts
    if path.suffix != ".py":
        for number, line in enumerate(text.splitlines(), 1):
            if found := re.match(r"\s*(?:from\s+(\S+)\s+c?import\b|c?import\s+([\w.]+))", line):
                yield number, found[1] or found[2]
        return
    for node in statements(parsed(text)):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield node.lineno, alias.name
        elif isinstance(node, ast.ImportFrom):
            base = package[: len(package) - node.level + 1] if node.level else ()
            module = ".".join([*base, *filter(None, [node.module])])
            # "from paxos import testing" names the module after "import".
            for alias in node.names:
                yield node.lineno, f"paxos.{alias.name}" if module == "paxos" and alias.name.islower() else module
