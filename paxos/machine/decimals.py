"""The ``decimal`` context that typed calls get: that of the node's opener, or else that of their caller."""

from __future__ import annotations

import decimal
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from typing import Final

_OF_NODE: Final[ContextVar[decimal.Context | None]] = ContextVar("paxos-decimal", default=None)


def copy_decimal_context() -> decimal.Context:
    """Returns a copy of the present context, or of that in :func:`init_with`."""
    # `getcontext` creates a missing context. All later tasks of the caller would then share that object.
    return (_OF_NODE.get() or copy_context().run(decimal.getcontext)).copy()


@contextmanager
def init_with(context: decimal.Context) -> Iterator[None]:
    """Gives the node's context to the ``__init__`` of typed classes. That method runs before its object knows a node."""
    token = _OF_NODE.set(context)
    try:
        yield
    finally:
        _OF_NODE.reset(token)
