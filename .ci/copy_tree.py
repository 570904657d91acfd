"""Copies the sources to another tree, in which a second variant is built (see setup.py).

Only changed files are copied, and they keep their times, so that only changed modules are compiled. Files that no
longer exist here are deleted there. Run this from the top of the source tree. The only argument is the other tree.
"""

import filecmp
import shutil
import sys
from pathlib import Path

FOLDERS = ("paxos", "tests", "docs", "examples", "benchmarks", "wheels", ".ci")
FILES = ("setup.py", "pyproject.toml", "conftest.py", "README.md", "CHANGELOG.md", "LICENSE", "NOTICE", "Makefile")


def copy_tree(tree: Path) -> None:
    """Makes the sources in ``tree`` the same as here. Files that were built there stay."""
    for folder in FOLDERS:
        wanted = set()
        for source in Path(folder).rglob("*"):
            if source.parent.name == "__pycache__":  # running tests create and rename files there
                continue
            if source.is_file() and (source.suffix not in (".so", ".c") or source.parent.name == "shim"):
                target = tree / source
                wanted.add(target)
                target.parent.mkdir(parents=True, exist_ok=True)
                if not target.exists() or not filecmp.cmp(source, target, shallow=False):
                    shutil.copy2(source, target)
        for old in (tree / folder).rglob("*"):
            if old.is_file() and old not in wanted and old.suffix not in (".so", ".pyc"):
                old.unlink()
    for name in FILES:
        target = tree / name
        if not target.exists() or not filecmp.cmp(name, target, shallow=False):
            shutil.copy2(name, target)


if __name__ == "__main__":
    copy_tree(Path(sys.argv[1]))
