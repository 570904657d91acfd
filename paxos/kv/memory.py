"""Finds out how much memory this node has, and proposes a memory limit for the data.

Each node must hold all data, so the smallest node decides. Each node proposes the part of its memory that the data may
take. The state machine keeps the smallest proposal, until an operator chooses a limit.
"""

import logging
from typing import TYPE_CHECKING, Final, cast

from paxos.kv.values import OP_MEMORY, encode_bare, encode_maxmemory
from paxos.syscalls import available_memory

if TYPE_CHECKING:
    from paxos import Group

logger = logging.getLogger("paxos")

#: The data may take a quarter of the memory. The process that makes checkpoints holds a second copy of the data. A node
#: that fetches a checkpoint holds the old and the new data for a moment.
MEMORY_DIVISOR: Final = 4


async def lower_memory_limit(group: Group) -> None:
    """Lowers the memory limit of the key-value group if the current limit is too high for this node's memory."""
    limit = available_memory() // MEMORY_DIVISOR
    _, now, fixed, *_ = cast("list[int]", await group.read(encode_bare(OP_MEMORY)))
    if not fixed and (limit < now or not now):
        await group.propose(encode_maxmemory(limit, fixed=False))
        logger.info("the memory limit for the data is at most %d bytes (CONFIG SET maxmemory changes it)", limit)
