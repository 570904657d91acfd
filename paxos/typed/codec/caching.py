"""A cache for functions of classes."""

import functools
from collections.abc import Callable
from typing import cast


def cached[F: Callable[..., object]](function: F) -> F:
    """Like ``functools.cache``, but keeps the signature. Type checkers would otherwise reject classes as unhashable."""
    return cast("F", functools.cache(function))
