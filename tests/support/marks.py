"""Divides the cases of a slow test between ``make test``, ``make check`` and ``make nightly``."""

from __future__ import annotations

import pytest


def proofs(*cases: object) -> list[object]:
    """Returns cases for ``parametrize`` that only ``make proofs`` runs. A tuple holds the values of several parameters."""
    return [pytest.param(*(case if isinstance(case, tuple) else [case]), marks=pytest.mark.proof) for case in cases]


def nightly(*cases: object) -> list[object]:
    """Like ``proofs``, for cases that are too long for ``make check``. ``make nightly`` runs them."""
    marks = [pytest.mark.proof, pytest.mark.nightly]
    return [pytest.param(*(case if isinstance(case, tuple) else [case]), marks=marks) for case in cases]
