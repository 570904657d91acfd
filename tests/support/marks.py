"""Divides the cases of a slow test between ``make test-all`` and the long steps of CI."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from paxos.testing.settings import current


def long_cases(*cases: object) -> list[object]:
    """Returns cases for ``parametrize`` that only ``make test-long`` runs.

    A tuple holds the values of several parameters.
    """
    return [pytest.param(*(case if isinstance(case, tuple) else [case]), marks=pytest.mark.long) for case in cases]


def nightly(*cases: object) -> list[object]:
    """Like ``long_cases``, for cases that take more than 20 seconds. ``make nightly`` runs them."""
    marks = [pytest.mark.long, pytest.mark.nightly]
    return [pytest.param(*(case if isinstance(case, tuple) else [case]), marks=marks) for case in cases]


def first_seeds(count: int) -> Callable[[Callable[[], None]], Callable[..., None]]:
    """Put it above ``@simulate``. Then ``make test-all`` runs only ``count`` seeds, and ``make test-long`` runs all."""

    def decorate(simulation: Callable[[], None]) -> Callable[..., None]:
        @pytest.mark.parametrize("seeds", [count, *long_cases(None)], ids=["first", "all"])
        def test(seeds: int | None) -> None:
            token = current.set(replace(current.get(), seeds=current.get().seeds or seeds))
            try:
                simulation()
            finally:
                current.reset(token)

        return test

    return decorate
