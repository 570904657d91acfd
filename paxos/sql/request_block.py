"""Blocks whose transactions share one linearizable read of each database (rule 68)."""

from __future__ import annotations

import contextlib
import math
import os
import threading
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Final

from paxos.sql.session import Location

#: By address and group: the oldest state that a block may read.
Reached = dict[tuple[str, str], Location]


class _Block:
    def __init__(self) -> None:
        self.reached: Reached = {}
        #: 0 after the block has ended. A forked child would never see the end, so it counts as outside the block.
        self.process = os.getpid()
        self.lock = threading.RLock()
        #: By group: the position of its latest commit.
        self.written: dict[str, float] = {}


_blocks: Final[ContextVar[tuple[_Block, ...]]] = ContextVar("paxos-sql-blocks", default=())


@contextlib.contextmanager
def request() -> Iterator[None]:
    """A block in which connections with ``reads="request"`` ask the leader only once for each database.

    They see all commits that have returned before the block began, and those of the block itself. They may miss what others
    commit meanwhile. So begin the block after the request has arrived. A nested block asks anew.

    The block is a context variable. Tasks and ``asyncio.to_thread`` inherit it, until it ends. Other threads and
    forked children are outside.
    """
    block = _Block()
    token = _blocks.set((*[outer for outer in _blocks.get() if outer.process], block))
    try:
        yield
    finally:
        block.process = 0
        _blocks.reset(token)


def reached() -> Reached | None:
    """Returns the states of the present block, if there is one. Each commit replaces the returned object."""
    blocks = _blocks.get()
    return blocks[-1].reached if blocks and blocks[-1].process == os.getpid() else None


def note_commit(address: str, group: str, location: Location | None) -> None:
    """Makes the blocks see a commit. They must ask again at other nodes, and also at this one if the outcome is None."""
    for block in [block for block in _blocks.get() if block.process == os.getpid()]:
        with block.lock:
            states = {key: each for key, each in block.reached.copy().items() if key[1] != group}
            position = math.inf if location is None else location.position
            if position >= block.written.get(group, 0):  # threads may come in another order than their commits
                block.written[group] = position
                if location is not None:
                    states[address, group] = location
            block.reached = states
