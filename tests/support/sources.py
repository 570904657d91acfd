"""The source files as text, for tests that check rules about them."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

TOP = Path(__file__).resolve().parent.parent.parent


def imports(path: Path, text: str) -> Iterator[tuple[int, str]]:
    """(line, absolute module) of all imports of a Python or Cython file, also inside functions and only for types."""
    package = path.relative_to(TOP).parent.parts
    if path.suffix != ".py":
        for number, line in enumerate(text.splitlines(), 1):
            if found := re.match(r"\s*(?:from\s+(\S+)\s+c?import\b|c?import\s+([\w.]+))", line):
                yield number, found[1] or found[2]
        return
    tree = ast.parse(text)
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield node.lineno, alias.name
        elif isinstance(node, ast.ImportFrom):
            base = package[: len(package) - node.level + 1] if node.level else ()
            module = ".".join([*base, *filter(None, [node.module])])
            # "from paxos import testing" names the module after "import".
            for alias in node.names:
                yield node.lineno, f"paxos.{alias.name}" if module == "paxos" and alias.name.islower() else module
