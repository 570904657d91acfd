"""Spreads the keys over several Paxos groups: finds or makes these groups, and says which group has a key.

The key decides the *slot*, a number below 16,384, as in Redis Cluster. Each group has a range of slots. A command with
several keys, and a transaction, must use a single slot. So it needs one group only, also in a cluster with more groups.

The first command that the cluster has ever executed decides how many groups there are. The state machine of the node
itself keeps this number, and refuses commands with keys from then on; see :class:`KvStateMachine`.
"""

from __future__ import annotations

import asyncio
import logging
from binascii import crc_hqx
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final, cast

from paxos import NodeClosed, PaxosError
from paxos.kv import values as v
from paxos.kv.resp import ErrorReply

if TYPE_CHECKING:
    from paxos import Group, Node

logger = logging.getLogger("paxos")

#: The number of slots.
SLOTS: Final = 16384
#: The kind of the groups that have keys; see :meth:`paxos.Node.open`.
KIND: Final = "keys"
#: Seconds until a node tries again to find or make the groups.
_AGAIN: Final = 0.1
#: Seconds between two messages that the groups are not complete yet.
_TELL_EVERY: Final = 5.0

CROSS_SLOT: Final = ErrorReply("CROSSSLOT Keys in request don't hash to the same slot")


def slot_of(key: bytes) -> int:
    """Returns the slot of a key: its CRC16. If the key has a hash tag, as in ``{user1}:name``, only the tag counts."""
    start = key.find(b"{") + 1
    if start and (end := key.find(b"}", start)) > start:
        key = key[start:end]
    return crc_hqx(key, 0) % SLOTS


def group_of(slot: int, count: int) -> int:
    """Returns which of ``count`` groups has a slot, from 0 on."""
    return slot * count // SLOTS


def slots_of(place: int, count: int) -> range:
    """Returns the slots of one of ``count`` groups."""
    return range(-(-place * SLOTS // count), -(-(place + 1) * SLOTS // count))


def one_slot(keys: Iterable[bytes]) -> bool:
    """Returns whether all keys have the same slot."""
    return len(set(map(slot_of, keys))) == 1


async def number_of_groups(node: Node) -> int:
    """Returns the number of groups that have the keys, as far as this node knows. 1: the node itself has them."""
    try:
        return cast("int", await node.read(v.encode_bare(v.OP_GROUPS), consistency="stale")) or 1
    except PaxosError as error:
        logger.debug("the number of groups is not known: %s", error)  # the state machine of this node has failed
        return 1


async def key_groups(node: Node, count: int) -> Sequence[Group]:
    """Returns the groups that have the keys, in the order of their slots. Makes them if the cluster is new.

    ``count``: the number of groups for a new cluster. An existing cluster keeps its number. With the number 1, the
    first group has the keys. This function waits until this node knows all groups.

    :raises NodeClosed: the node was closed.
    """
    loop = asyncio.get_running_loop()
    tell_at = loop.time() + _TELL_EVERY
    while True:
        try:
            # After a restart this node knows the number itself, and needs no majority to serve.
            found = await number_of_groups(node)
            if found == 1:  # or this node does not know the number yet
                found = cast("int", await node.read(v.encode_bare(v.OP_GROUPS), timeout=1))
            if not found:
                found = cast("int", await node.propose(v.encode_groups(count), timeout=1))
            if found == 1:
                return [node]
            known = {row.name for row in await node.groups()}
            groups = []
            for number in range(1, found + 1):  # one after the other, so that their ids have the same order
                name = f"keys-{number}"
                groups.append(node.group(name) if name in known else await node.create_group(name, kind=KIND))
            return groups
        except NodeClosed:
            raise
        except PaxosError as error:
            if loop.time() >= tell_at:
                tell_at = loop.time() + _TELL_EVERY
                logger.warning("this node serves clients after it has found or made the groups of the keys: %s", error)
        await asyncio.sleep(_AGAIN)


async def wait_for_leaders(groups: Sequence[Group], timeout: float) -> None:
    """Waits until all groups have a leader, but at most ``timeout`` seconds."""
    found = await asyncio.gather(*(group.wait_ready(timeout) for group in groups), return_exceptions=True)
    if missing := sum(1 for error in found if error is not None):
        logger.warning("%d of %d groups of keys have no leader yet", missing, len(groups))
