"""Blocks whose transactions share one linearizable read of each database (rule 68)."""

import contextlib
from collections.abc import Iterator

from paxos.api._request import RequestBlock
from paxos.group.tasks._pending import BLOCK
from paxos.sql.session import Location

#: By address and group: the oldest state that a block may read.
Reached = dict[tuple[str, str], Location]


@contextlib.contextmanager
def request() -> Iterator[None]:
    """A block in which connections with ``reads="request"`` share one question to the leader for each database.

    It has the rules of :func:`paxos.request`, but it affects no other reads. The block sees all commits that returned before it
    began, and its own commits. It may miss what others have committed in the last 100 ms.
    """
    with RequestBlock(for_all=False):
        yield


def reached() -> Reached | None:
    """Returns the oldest states that the current block may read, or None outside a block. Each commit replaces this dict."""
    return None if (block := BLOCK.get()) is None else block.confirmations()


def end_block_reads() -> None:
    """Call this after each commit. One that seemed to fail may have succeeded."""
    if (block := BLOCK.get()) is not None:
        block.end_confirmations()
