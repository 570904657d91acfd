"""The next release of the library, with the new and the changed command of ``Counter`` that CONTRIBUTING.md teaches."""

from __future__ import annotations

import itertools
import re
import shutil
import sys
import types
from functools import cache
from pathlib import Path
from typing import Any

from paxos import Replicated
from sources import TOP

#: The next version of the recipes, and the name of its new command. The page calls them 2 and ``_paxos_reset``.
NEXT = Replicated._paxos_versions[-1] + 1
RESET = f"_paxos_reset_{NEXT}"
_PAGE = (TOP / "CONTRIBUTING.md").read_text().replace("_paxos_reset", RESET)
_PAGE = re.sub(r"(since\(|version >= )2", rf"\g<1>{NEXT}", _PAGE).replace("= (1, 2)", f"= {(*range(1, NEXT + 1),)}")
#: The blocks of the page: a test, the line with the versions, and four changes of the recipe.
TEST, VERSIONS, *_CHANGES = re.findall(r"(?ms)^```python\n(.*?)^```", _PAGE)
_BEFORE = "    @query", "    async def total", "    total = blocking", "        if abs(total)"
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
    replicated = package / "typed/replicated.py"
    text, count = re.subn(r"(?m)^    _paxos_versions = .*\n", VERSIONS, replicated.read_text())
    assert count == 1
    replicated.write_text(text)
    return folder


@cache
def next_counter(*slips: tuple[str, str]) -> Any:
    """Returns the ``Counter`` of the next release, for use beside the present one. Each slip replaces a text in its source."""
    text = _counter_text().replace("    _totals: ", VERSIONS + "    _totals: ")
    for right, wrong in slips:
        assert right in text, right
        text = text.replace(right, wrong)
    name = f"paxos.recipes.counter{next(_numbers)}"
    module = sys.modules[name] = types.ModuleType(name)
    exec(text, vars(module))
    return module.Counter
