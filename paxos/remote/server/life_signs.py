"""Lets a client distinguish a slow network from a hung node. TCP cannot: the kernel acknowledges data for a hung process too.

A sign of life is a reply that is only a number. 0 says that a request is arriving, or that a write attempt advances. Any other
number names an attempt that has stalled. Without that sign, the replies to other calls would keep the client waiting.
"""

import asyncio
import math
from collections.abc import Callable
from functools import partial
from typing import Final

from paxos.node.node_runtime import NodeRuntime
from paxos.remote.server._dispatch import ServedCall

#: Seconds between two signs of life.
SIGN_EVERY_SECONDS: Final = 0.25
_MIXED_BATCH_SECONDS: Final = 2.0  # a mixed batch has the timeout 0, and has stalled after this many seconds


class LifeSigns:
    """Sends signs of life on one connection. ``send`` is called with the number of each sign, on any thread."""

    def __init__(self, loop: asyncio.AbstractEventLoop, node: NodeRuntime, send: Callable[[bytes], None]) -> None:
        self._loop, self._node, self._send = loop, node, send
        #: The calls with an extension, by their numbers. `_tick` is scheduled while this is not empty.
        self.attempts: dict[bytes, ServedCall] = {}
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

    def start(self) -> None:
        """Call this before the first attempt is added."""
        self._received = None
        self._loop.call_later(SIGN_EVERY_SECONDS, self._tick)

    def close(self) -> None:
        """Stops polling the attempts when the connection ends, because ``done`` would then take them off the user's budget."""
        self.attempts = {}
        self._send = lambda number: None  # ends the cycle of references

    def _tick(self) -> None:
        now = self._loop.time()
        attempts, self.attempts = [attempt for attempt in self.attempts.values() if not attempt.done()], {}
        for attempt in attempts:
            # A refusal at the limit goes first.
            if now > attempt.advanced_at + (attempt.header.timeout or _MIXED_BATCH_SECONDS) + SIGN_EVERY_SECONDS:
                self._send(attempt.number)
            else:
                self.attempts[attempt.number] = attempt
        if self.attempts:
            self._loop.call_later(SIGN_EVERY_SECONDS, self._tick)
            self._node.tasks.background.soon(partial(self._send_sign_if_advanced, [*self.attempts.values()], now))

    def _send_sign_if_advanced(self, attempts: list[ServedCall], now: float) -> None:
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
