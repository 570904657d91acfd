"""The public function for blocks whose reads share a confirmation (rule 68)."""

import contextlib

from paxos.api._request import RequestBlock


def request() -> contextlib.AbstractContextManager[None]:
    """A block in which the reads of each group share one confirmation by the leader: ``with paxos.request():``.

    A read in the block sees each write that was acknowledged before the block began, and the block's own. It never goes back to
    an older state. But it may miss what others have written in the last 100 ms, so begin the block after the request has arrived.

    A confirmation lasts at most 100 ms, and ends with the block. Any write of the block, also a failed one, ends it for all
    groups. So does each lock, job or event that the block receives, and the start of a nested block. Recipes, and reads with a
    cursor or without queries, never share one. A read by ``"lease"`` uses one, but makes none.

    The block is a context variable. Tasks and ``asyncio.to_thread`` inherit it, until it ends. Other threads and forked children
    do not. It is also a block of :func:`paxos.sql.request`.
    """
    return RequestBlock(True)
