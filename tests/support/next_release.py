"""The next release of the library, with the new table and command of ``Counter`` that CONTRIBUTING.md teaches."""

import itertools
import re
import shutil
import sys
import types
from functools import cache
from pathlib import Path
from typing import Any

from sources import TOP

#: The blocks of the page: a test, and four changes of the recipe.
TEST, *_CHANGES = re.findall(r"(?ms)^```python\n(.*?)^```", (TOP / "CONTRIBUTING.md").read_text())
_BEFORE = "    _totals: ", "    @query", "    async def total", "    total = blocking"
_numbers = itertools.count()


def _counter_text() -> str:
    text = (TOP / "paxos/recipes/counter.py").read_text()
    for change, line in zip(_CHANGES, _BEFORE, strict=True):
        assert text.count(line) == 1, line
        text = text.replace(line, change + line)
    return text


def build(folder: Path) -> Path:
    """Makes the package in ``folder``, and returns this folder, for PYTHONPATH."""
    package = shutil.copytree(TOP / "paxos", folder / "paxos")
    (package / "recipes/counter.py").write_text(_counter_text())
    return folder


@cache
def next_counter(*slips: tuple[str, str]) -> Any:
    """Returns the ``Counter`` of the next release, for use beside the present one. Each slip replaces a text in its source."""
    text = _counter_text()
    for right, wrong in slips:
        assert right in text, right
        text = text.replace(right, wrong)
    name = f"paxos.recipes.counter{next(_numbers)}"
    module = sys.modules[name] = types.ModuleType(name)
    exec(text, vars(module))
    return module.Counter
