"""The source tree of a user, which a test edits and imports again, as a new process would."""

import importlib
import pkgutil
import sys
import textwrap
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest


class Project:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._tops: set[str] = set()

    def write(self, files: Mapping[str, str]) -> None:
        for name, text in files.items():
            (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
            (self.folder / name).write_text(textwrap.dedent(text), encoding="utf-8")
            self._tops |= {each.removesuffix(".py") for each in name.split("/")}

    def edit(self, old: str, new: str) -> None:
        """Replaces a text in all modules."""
        paths = [*self.folder.rglob("*.py")]
        assert [each.write_text(each.read_text().replace(old, new)) for each in paths if old in each.read_text()], old

    def forget(self) -> None:
        for name in [each for each in sys.modules if each.partition(".")[0] in self._tops]:
            del sys.modules[name]
        importlib.invalidate_caches()

    def load(self, name: str = "mart.state:Shop") -> Any:
        self.forget()
        return pkgutil.resolve_name(name)


@contextmanager
def project_in(folder: Path, files: Mapping[str, str]) -> Iterator[Project]:
    (project := Project(folder)).write(files)
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        patch.chdir(folder)
        patch.setattr(sys, "dont_write_bytecode", True)  # Python would miss two edits in one second
        patch.setattr(sys, "meta_path", [*sys.meta_path])
        try:
            yield project
        finally:
            project.forget()
