"""Lets a client distinguish a slow network from a hung node. TCP cannot: the kernel acknowledges data for a hung process too.

A sign of life is a reply that is only a number. 0 says that a request is arriving, or that a write attempt advances. Any other
number names an attempt that has stalled. Without that sign, the replies to other calls would keep the client waiting.
"""

import asyncio
import math
from collections.abc import Callable
from functools import partial
from typing import Final

from msgspec import Struct

from paxos.group.group_runtime import GroupRuntime
from paxos.group.tasks.completion import Completion
from paxos.node.node_runtime import NodeRuntime

#: Seconds between two signs of life.
SIGN_EVERY_SECONDS: Final = 0.25
_MIXED_BATCH_SECONDS: Final = 2.0  # a mixed batch comes with the timeout 0, and has stalled after this many seconds


class _Attempt(Struct, gc=False):
    number: bytes
    timeout: float
    more: float  # seconds by which the attempt may exceed `timeout` while it makes progress
    advanced_at: float
    group: GroupRuntime | None = None
    applied: int = -1  # the last instance of the group at the last check


class LifeSigns:
    """Sends signs of life on one connection. ``send`` is called with the number of each sign, on any thread."""

    def __init__(self, loop: asyncio.AbstractEventLoop, node: NodeRuntime, send: Callable[[bytes], None]) -> None:
        self._loop, self._node, self._send = loop, node, send
        self._attempts: dict[Completion, _Attempt] = {}  # `_tick` is scheduled while this is not empty
        self._next_at = math.inf  # no signs before HELLO: clients such as redis-cli would mistake one for a reply
        self._received: int | None = None  # the bytes from other nodes at the last check

    def greeted(self) -> None:
        """Call this at HELLO, which shows that the client understands signs."""
        self._next_at = 0.0

    def arriving(self) -> None:
        """Call this when a part of a request has arrived."""
        if (now := self._loop.time()) >= self._next_at:
            self._next_at = now + SIGN_EVERY_SECONDS
            self._send(b"0")

    def watch(self, reply: Completion, number: bytes, timeout: float, more: float) -> None:
        """Call this when an attempt has arrived."""
        if not self._attempts:
            self._received = None
            self._loop.call_later(SIGN_EVERY_SECONDS, self._tick)
        self._attempts[reply] = _Attempt(number, timeout or _MIXED_BATCH_SECONDS, more, self._loop.time())

    def begin(self, reply: Completion, group: GroupRuntime) -> float:
        """Records the group of an attempt, on any thread. Returns the seconds by which the attempt may exceed its timeout."""
        if (attempt := self._attempts.get(reply)) is None:
            return 0.0
        attempt.group, attempt.applied = group, group.applier.applied
        return attempt.more

    def close(self) -> None:
        """Stops polling the attempts when the connection ends, because ``done`` would then take them off the user's budget."""
        self._attempts = {}
        self._send = lambda number: None  # ends the cycle of references

    def _tick(self) -> None:
        now = self._loop.time()
        self._attempts = {reply: attempt for reply, attempt in self._attempts.items() if not reply.done()}
        for reply, attempt in list(self._attempts.items()):
            if now > attempt.advanced_at + attempt.timeout + SIGN_EVERY_SECONDS:  # a refusal at the limit goes first
                self._send(self._attempts.pop(reply).number)
        if self._attempts:
            self._loop.call_later(SIGN_EVERY_SECONDS, self._tick)
            self._node.tasks.background.soon(partial(self._send_sign_if_advanced, list(self._attempts.values()), now))

    def _send_sign_if_advanced(self, attempts: list[_Attempt], now: float) -> None:
        """Runs on the applying thread, and needs a reply from the native thread. So no sign is sent if either thread hangs."""
        if self._node.first.closed:
            return
        status = self._node.first.engine.status()
        before, self._received = self._received, status.bytes_received
        has_received = before not in (None, status.bytes_received)
        reached = {status.node_id, *[id_ for id_, connected in status.peers.items() if connected]}
        for attempt in attempts:
            if (group := attempt.group) and group.leadership.leader_id in reached:
                # Under load, a group may always be applying. And a single node receives nothing.
                if group.applier.applied > attempt.applied or (has_received and not group.applier.applying):
                    attempt.advanced_at = now
                attempt.applied = group.applier.applied
        if any(attempt.advanced_at == now for attempt in attempts):
            self._send(b"0")
