"""Blocks whose transactions share one linearizable read of each database (rule 68)."""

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
        #: The process id, or 0 after the block ends. A forked child would never see that end, so it is treated as outside.
        self.process = os.getpid()
        self.lock = threading.RLock()
        #: Maps each group to the position of this block's latest commit there.
        self.written: dict[str, float] = {}


_blocks: Final[ContextVar[tuple[_Block, ...]]] = ContextVar("paxos-sql-blocks", default=())


@contextlib.contextmanager
def request() -> Iterator[None]:
    """A block in which connections with ``reads="request"`` ask the leader only once for each database.

    The block sees all commits that returned before it began, and its own commits. It may miss what others commit meanwhile. So
    begin the block after the request has arrived. A nested block asks the leader again.

    The block is a context variable. Tasks and ``asyncio.to_thread`` inherit it, until it ends. Other threads and forked children
    do not inherit it.
    """
    block = _Block()
    token = _blocks.set((*[outer for outer in _blocks.get() if outer.process], block))
    try:
        yield
    finally:
        block.process = 0
        _blocks.reset(token)


def reached() -> Reached | None:
    """Returns the oldest states that the current block may read, or None outside a block. Each commit replaces this dict."""
    blocks = _blocks.get()
    return blocks[-1].reached if blocks and blocks[-1].process == os.getpid() else None


def note_commit(address: str, group: str, location: Location | None) -> None:
    """Records a commit in the open blocks. Invalidates their reads at other nodes, and at this node if ``location`` is None."""
    for block in [block for block in _blocks.get() if block.process == os.getpid()]:
        with block.lock:
            states = {key: each for key, each in block.reached.copy().items() if key[1] != group}
            position = math.inf if location is None else location.position
            if position >= block.written.get(group, 0):  # threads may report their commits out of order
                block.written[group] = position
                if location is not None:
                    states[address, group] = location
            block.reached = states
