"""Spreads the keys over several Paxos groups: which group has a key, and how a batch of commands reaches all of them.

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
from typing import TYPE_CHECKING, Final, Protocol, cast

from paxos import NodeClosed, PaxosError, Refused

from . import values as v
from .replies import ErrorReply
from .transactions import Transaction

if TYPE_CHECKING:
    from paxos import Node, NodeGroup

    from .lanes import Lane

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


class Caller(Protocol):
    """Has submitted a batch, and gets its outcomes."""

    def complete(self, outcomes: Sequence[object], /) -> None: ...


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


async def key_groups(node: Node, count: int) -> Sequence[NodeGroup]:
    """Returns the groups that have the keys, in the order of their slots. Makes them if the cluster is new.

    ``count``: the number of groups for a new cluster. If the cluster has another number, this number counts, and 1 means
    the node itself. This function waits until this node knows all groups.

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
            known = {row.name for row in node.groups()}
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


async def wait_for_masters(groups: Sequence[NodeGroup], timeout: float) -> None:
    """Waits until all groups have a master, but at most ``timeout`` seconds."""
    found = await asyncio.gather(*(group.wait_ready(timeout) for group in groups), return_exceptions=True)
    if missing := sum(1 for error in found if error is not None):
        logger.warning("%d of %d groups of keys have no master yet", missing, len(groups))


class Parts:
    """A batch of commands for several groups. Each group gets its part as one batch, and all groups work at the same
    time.

    ``caller.complete`` gets the outcomes of all commands together, in the order of the commands.
    """

    def __init__(self, lanes: Sequence[Lane], caller: Caller, commands: Sequence[bytes]) -> None:
        self._caller = caller
        self._commands = commands
        self._outcomes: list[list[object]] = [[] for _ in commands]
        parts: dict[int, _Part] = {}
        count = len(lanes)
        for place, command in enumerate(commands):
            if command[1] in v.ALL_KEYS:
                share = _share(command, count)
                for number in range(count):
                    parts.setdefault(number, _Part(self)).add(place, share)
            else:
                number = group_of(slot_of(v.first_key(command)), count)
                if number not in parts:
                    parts[number] = _Part(self)
                parts[number].add(place, command)
        self._missing = len(parts)
        for number, part in parts.items():
            part.submit(lanes[number])

    def take(self, places: Sequence[int], outcomes: Sequence[object]) -> None:
        """Receives the outcomes of one group."""
        for place, outcome in zip(places, outcomes, strict=True):
            self._outcomes[place].append(outcome)
        self._missing -= 1
        if not self._missing:
            self._caller.complete(
                [_together(command, found) for command, found in zip(self._commands, self._outcomes, strict=True)]
            )


class _Part:
    """The commands of a batch for one group."""

    def __init__(self, whole: Parts) -> None:
        self._whole = whole
        self._places: list[int] = []
        self._commands: list[bytes] = []
        self._transaction: Transaction | None = None

    def add(self, place: int, command: bytes) -> None:
        self._places.append(place)
        self._commands.append(command)

    def submit(self, lane: Lane) -> None:
        size = sum(map(len, self._commands))
        self._transaction = lane.submit(self, self._commands, size)

    def complete(self, outcomes: Sequence[object]) -> None:
        if self._transaction is not None:
            outcomes = self._transaction.replies(outcomes[0])
        self._whole.take(self._places, outcomes)


def _share(command: bytes, count: int) -> bytes:
    """Returns what each of ``count`` groups gets of a command for all keys. Each may use an equal part of the memory."""
    if command[1] != v.OP_MAXMEMORY:
        return command
    limit, fixed = v.decode_maxmemory(command)
    return v.encode_maxmemory(-(-limit // count), fixed)


def _together(command: bytes, found: Sequence[object]) -> object:
    """Returns the outcome of a command, from the outcomes of all groups that have executed it."""
    if len(found) == 1:
        return found[0]
    errors = [outcome for outcome in found if isinstance(outcome, PaxosError | ErrorReply)]
    if not errors and command[1] == v.OP_DBSIZE:
        return sum(cast("Sequence[int]", found))
    if not errors and command[1] == v.OP_KEYS:
        return [key for keys in cast("Sequence[list[bytes]]", found) for key in keys]
    if not errors:
        return found[0]
    if command[1] in v.READ_ONLY or (len(errors) == len(found) and all(isinstance(error, Refused) for error in errors)):
        return errors[0]
    return ErrorReply(f"UNKNOWN perhaps only some groups have executed this command, so repeat it: {errors[0]}")
