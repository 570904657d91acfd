"""A cache for functions of classes."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import TypeVar, cast

F = TypeVar("F", bound=Callable[..., object])


def cached(function: F) -> F:
    """Like ``functools.cache``, but keeps the signature. Type checkers would otherwise reject classes as unhashable."""
    return cast("F", functools.cache(function))
