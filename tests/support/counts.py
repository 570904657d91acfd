"""Counts the size of the package and of its public surface. ``test_size.py`` has the limits.

Run this file to see the counts; ``-v`` also lists what was counted. It only reads sources.
"""

from __future__ import annotations

import ast
import re
import sys
from collections import Counter, defaultdict
from collections.abc import Iterable
from pathlib import Path

from sources import TOP, parsed, statements

#: Words that once had a meaning of their own here. The glossary has the usual ones.
PRIVATE_WORDS = re.compile(
    "peer_clocks|command_timer|shutdown_checksums|batchers?|home|kept|asking|calling|turns?|stamps|plain"
)
NO_CODE = re.compile(r'''"""[\s\S]*?"""|"(?:\\.|[^"\\\n])*"|'(?:\\.|[^'\\\n])*'|#.*''')
WORD = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")
SOURCES = {".py", ".pyx", ".pxd", ".pyi", ".js", ".css", ".html"}


def listed(name: str, tree: ast.Module) -> list[str]:
    """The strings in the assignment to a name."""
    return [
        constant.value
        for node in tree.body
        if isinstance(node, ast.Assign | ast.AnnAssign)
        and ast.unparse(node.targets[0] if isinstance(node, ast.Assign) else node.target) == name
        for constant in ast.walk(node)
        if isinstance(constant, ast.Constant) and isinstance(constant.value, str)
    ]


def methods(cls: ast.ClassDef) -> set[str]:
    return {node.name for node in cls.body if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)}


def bases(cls: ast.ClassDef) -> set[str]:
    return set(map(ast.unparse, cls.bases))


def duplicate_names(files: Iterable[str]) -> list[str]:
    folders = defaultdict(set)
    for path in map(Path, files):
        if not path.stem.startswith("__"):
            folders[path.stem.lstrip("_")].add(path.parent)
    return [name for name, where in folders.items() if len(where) > 1]


def counts() -> dict[str, Counter[str]]:
    """For each row: the things that count, with their weights."""
    package = TOP / "paxos"
    texts = {str(p.relative_to(package)): p.read_text() for p in sorted(package.rglob("*")) if p.suffix in SOURCES}
    lines = {file: text.count("\n") for file, text in texts.items()}
    code = {file: NO_CODE.sub("", text) for file, text in texts.items() if Path(file).suffix.startswith(".p")}
    words = [word.lower() for text in code.values() for word in WORD.findall(text)]
    trees = {file: parsed(texts[file]) for file in texts if file.endswith(".py") and not file.startswith("testing/")}
    classes = [node for tree in trees.values() for node in statements(tree) if isinstance(node, ast.ClassDef)]
    pages = {str(p.relative_to(TOP)): len(p.read_text().split()) for p in sorted((TOP / "docs").rglob("*.md"))}
    public = listed("__all__", trees["__init__.py"])

    def named(name: str) -> list[ast.ClassDef]:
        return [cls for cls in classes if cls.name == name]

    def fields(name: str) -> list[str]:
        return [ast.unparse(node.target) for cls in named(name) for node in cls.body if isinstance(node, ast.AnnAssign)]

    def is_error(name: str) -> bool:
        return name == "PaxosError" or any(is_error(base) for cls in named(name) for base in bases(cls) - {name})

    futures = [cls.name for cls in classes if "set_result" in methods(cls) and "Protocol" not in bases(cls)]
    compiled = {file: text.count("def set_result(") for file, text in code.items() if file.endswith(".pyx")}
    rows = {
        "lines in the package": lines,
        "lines in testing/": {file: count for file, count in lines.items() if file.startswith("testing/")},
        "lines in cli/": {file: count for file, count in lines.items() if file.startswith("cli/")},
        "tokens of code": {file: len(re.findall(r"\w+|\S", text)) for file, text in code.items()},
        "options": fields("Options"),
        "options, with those for tuning": fields("Options") + fields("Tuning"),
        "public errors": filter(is_error, public),
        "public names": public,
        "methods of StateMachine": [name for cls in named("StateMachine") for name in methods(cls) if name[0] != "_"],
        "top-level commands": listed("SUBCOMMANDS", trees["cli/app.py"]),
        "future-like classes": futures,
        "future-like classes, compiled": {file: count for file, count in compiled.items() if count},
        "duplicate file names": duplicate_names(code),
        "private words in identifiers": filter(PRIVATE_WORDS.fullmatch, words),
        "words in docs": pages,
        "pages in docs": list(pages),
    }
    return {row: Counter(things) for row, things in rows.items()}


if __name__ == "__main__":
    for row, things in counts().items():
        print(f"{things.total():8,}  {row}")
        if "-v" in sys.argv:
            print("   ", ", ".join(f"{thing} {n}" if n > 1 else thing for thing, n in things.most_common(80)))
