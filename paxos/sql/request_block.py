"""Blocks whose transactions share one linearizable read of each database (rule 68)."""

from __future__ import annotations

import contextlib
import math
import threading
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Final

from paxos.sql.session import Location

__all__ = ["Reached", "note_commit", "reached", "request"]

#: By address and group: the oldest state that a block may read.
Reached = dict[tuple[str, str], Location]


class _Block:
    def __init__(self) -> None:
        self.reached: Reached = {}
        self.ended = False
        self.lock = threading.RLock()
        #: By group: the position of its latest commit.
        self.written: dict[str, float] = {}


_blocks: Final[ContextVar[tuple[_Block, ...]]] = ContextVar("paxos-sql-blocks", default=())


@contextlib.contextmanager
def request() -> Iterator[None]:
    """A block in which connections with ``reads="request"`` ask the leader only once for each database.

    They see all commits that have returned before the block began, and those of the block itself. They may miss what others
    commit meanwhile. So begin the block after the request has arrived. A nested block asks anew.

    The block is a context variable. Tasks and ``asyncio.to_thread`` inherit it, until it ends. Other threads are outside.
    """
    block = _Block()
    token = _blocks.set((*[outer for outer in _blocks.get() if not outer.ended], block))
    try:
        yield
    finally:
        block.ended = True
        _blocks.reset(token)


def reached() -> Reached | None:
    """Returns the states of the present block, if there is one. After each commit, it is another object."""
    blocks = _blocks.get()
    return blocks[-1].reached if blocks and not blocks[-1].ended else None


def note_commit(address: str, group: str, location: Location | None) -> None:
    """Makes the blocks see a commit. They must ask again at other nodes, and also at this one if the outcome is None."""
    for block in _blocks.get():
        with block.lock:
            states = {key: each for key, each in block.reached.copy().items() if key[1] != group}
            position = math.inf if location is None else location.position
            if position >= block.written.get(group, 0):  # threads may come in another order than their commits
                block.written[group] = position
                if location is not None:
                    states[address, group] = location
            block.reached = states
