"""CI does not run ``make proof KIND=fuzz ARGS=--planted``. This test keeps its bugs up to date."""

from __future__ import annotations

import pytest

from fuzz.targets import TARGETS
from proof.mutating import PACKAGE, extent, without_comments


@pytest.mark.parametrize("name", TARGETS)
def test_the_planted_bug_of_a_target_fits_the_sources(name: str) -> None:
    place, old, _ = TARGETS[name].bug
    file, function = place.split(":")
    text = without_comments((PACKAGE / file).read_text())
    assert text[slice(*extent(text, function))].count(old) == 1
    assert all(any(PACKAGE.glob(f"{pattern}.pyx")) for pattern in TARGETS[name].modules), "a module was renamed"
