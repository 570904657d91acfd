"""Divides the cases of a slow test between ``make test`` and ``make proofs``."""

from __future__ import annotations

import pytest


def proofs(*cases: object) -> list[object]:
    """Returns cases for ``parametrize`` that only ``make proofs`` runs. A tuple holds the values of several parameters."""
    return [pytest.param(*(case if isinstance(case, tuple) else [case]), marks=pytest.mark.proof) for case in cases]
