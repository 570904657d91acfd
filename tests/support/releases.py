"""Several releases of a typed class in one module."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from paxos.typed.releases.frozen import EARLIER_CLASSES

C = TypeVar("C", bound=type)


def follows(*earlier: type) -> Callable[[C], C]:
    """Lets classes count as the frozen copies of a class, the oldest first. ``SimCluster.deploy`` needs no such mark."""

    def mark(kind: C) -> C:
        EARLIER_CLASSES[kind] = earlier
        return kind

    return mark


def named(name: str) -> Callable[[C], C]:
    """Gives a class the name that it has in its own release. The cluster knows a class by this name."""

    def mark(kind: C) -> C:
        kind.__qualname__ = f"{kind.__qualname__}.<locals>.{name}"
        return kind

    return mark
