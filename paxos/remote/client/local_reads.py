"""Lets a client run queries itself, on the rows that a node of its machine shares (rules 95 and 100).

_local_reads.pyx runs each read. This module keeps the readers.

A *reader* has a seat in one group, and objects of the user's classes that show its versions. One read at a time takes a reader.
No read waits for a new one: it goes to a node, and after some such reads the link's loop adds a reader in the background.
Once a second, that loop also closes the readers that are idle or over, and reports the counts of the reads.
"""

import asyncio
import math
import os
import socket
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field
from time import sleep
from typing import Final

import msgspec

from paxos.errors import AccessDenied, PaxosError
from paxos.group.tasks.completion import NOBODY
from paxos.group.tasks.loop_thread import on_daemon_thread
from paxos.logger import logger
from paxos.remote.client._local_reads import LocalReader, LocalReadPath
from paxos.remote.client.admin_calls import ask
from paxos.remote.client.handles import TargetGroup
from paxos.remote.client.link import ClientLink
from paxos.remote.client.seats import attach, is_near
from paxos.remote.rpc.rpcs import RPCS
from paxos.syscalls import has_greenlets
from paxos.typed._call_limit import CallClock
from paxos.typed.local_classes import GroupDescription
from paxos.typed.local_modules import differing_module
from paxos.typed.replicated import Replicated
from paxos.typed.tables._versions import RowSeat

#: A group gets another reader after so many reads have found none. The first one makes the node copy the rows.
BUSY_READS: Final = 16
#: Of a client. Each has three descriptors.
MOST_READER_COUNT: Final = 64
TICK_SECONDS: Final = 1.0
#: A reader that no read has used for so long is closed. This is also the longest pause after a refusal.
IDLE_SECONDS: Final = 60.0
_ASK_SECONDS: Final = 30.0  # for a seat, or for a report

type _Attached = tuple[RowSeat, int, socket.socket, GroupDescription, dict[int, type[Replicated]]]


@dataclass(slots=True, eq=False)
class MappedGroup:
    """The readers of one name. They all show one group of one cluster."""

    name: str
    #: Replaced, and never changed, because other threads read it.
    readers: list[LocalReader] = field(default_factory=list)
    reason: str = "not_mapped"  # why there is no further reader
    misses: int = 0  # the reads that have found no reader
    retry_at: float = 0.0
    pause: float = TICK_SECONDS
    idle_seconds: float = 0.0


class _Timer(threading.Thread):
    """The timer for the time limit. It needs a thread, because the query may block the link's loop."""

    def __init__(self, due: tuple[float, Callable[[], object]]) -> None:
        super().__init__(name="paxos-time-limit", daemon=True)
        self.due = [due]

    def run(self) -> None:
        while self.due:
            seconds, call = self.due.pop(0)
            sleep(seconds)
            call()


def _later(seconds: float, call: Callable[[], object]) -> None:
    if isinstance(thread := threading.current_thread(), _Timer):  # a new thread for each tick would cost many reads
        thread.due.append((seconds, call))
    else:
        with suppress(RuntimeError):  # Python is ending
            _Timer((seconds, call)).start()


def _discard(attaching: Future[_Attached]) -> None:
    if attaching.exception() is None:
        seat, board, line, *_ = attaching.result()
        seat.close()
        line.close()
        os.close(board)


class LocalReads(LocalReadPath):
    """The local reads of one link. The public methods run on the threads of the callers, and the others in the link's loop."""

    def __init__(self, link: ClientLink, is_blocking: bool) -> None:
        self.link, self.loop, self.clock = link, None if is_blocking else link.loop, CallClock(_later)
        self.groups, self.counts = {}, {}
        self._dial_at: dict[str, float] = {}  # by address: the earliest time to look for a node there again
        self._attaching = 0  # readers that are being made

    def _soon(self, call: Callable[[], object]) -> None:
        with suppress(RuntimeError):  # another thread has closed the loop
            self.link.loop.call_soon_threadsafe(call)

    def without_reader(self, name: str) -> str:
        """Notes a read that has found no free reader, and returns the reason."""
        group: MappedGroup = self.groups.get(name) or self.groups.setdefault(name, MappedGroup(name))
        group.misses, group.idle_seconds = group.misses + 1, 0
        if group.misses >= BUSY_READS and self.link.loop.time() >= group.retry_at:
            group.retry_at = math.inf
            self._soon(lambda: self.link.router.spawn(group, self._add_reader(group)))
        return "not_mapped" if group.readers else group.reason

    def begin_ticks(self) -> None:
        self.is_ticking = True
        self._soon(lambda: self.link.closed or self.link.later(TICK_SECONDS, self._tick))

    def sockets(self) -> list[socket.socket]:
        return [reader.socket for group in list(self.groups.values()) for reader in group.readers]

    async def _add_reader(self, group: MappedGroup) -> None:
        count, is_full = len(group.readers), len(self.sockets()) + self._attaching >= MOST_READER_COUNT
        self._attaching += 1
        try:
            group.reason = "not_mapped" if is_full else await self._attach(group)
        finally:
            self._attaching -= 1
            group.pause = 0 if len(group.readers) > count else min(max(2 * group.pause, TICK_SECONDS), IDLE_SECONDS)
            group.misses, group.retry_at = 0, self.link.loop.time() + group.pause

    async def _attach(self, group: MappedGroup) -> str:
        """Tries the given addresses. Returns the reason for the reads that will find no reader."""
        reason, identity = "not_shared", self.link.cluster_identity
        for address in () if has_greenlets() else self.link.dialer.addresses:  # no timer could interrupt a greenlet
            if not is_near(address, offer := await self._offer_at(address)):
                continue
            try:
                seat, board, line, node, classes = await self._attached(address, offer, group.name)
                reader = LocalReader(self, seat, board, line, node, classes)
            except (PaxosError, OSError) as error:
                logger.debug("a client cannot map the rows at %s: %s", address, error)
                reason = "no_right" if isinstance(error, AccessDenied) else reason
                continue
            if not classes or node.cluster_token != identity.cluster_token or group.name not in self.groups:
                reader.retire()
                reason = reason if classes else "other_build"
                continue
            same = [each for each in group.readers if (each.id, each.moves) == (reader.id, reader.moves)]
            self._keep(group, [*same, reader])
            return "not_mapped"
        return reason

    async def _offer_at(self, address: str) -> str:
        """Returns the offer of the node at an address, or "". An old one must not count: anybody could have its socket now."""
        dialer, now = self.link.dialer, self.link.loop.time()
        offers: dict[str, str] = dialer.cluster_identity.offers
        if not any(each.is_usable and each.address == address for each in dialer.connections):
            if now < self._dial_at.get(address, 0):
                return ""
            self._dial_at[address] = now + TICK_SECONDS
            if (connection := await dialer.reach(address)) is None:
                return ""
            connection.retire()
            self._dial_at[address] = 0 if is_near(address, offers.get(address, "")) else now + IDLE_SECONDS
        return offers.get(address, "")

    async def _attached(self, address: str, offer: str, name: str) -> _Attached:
        def run() -> _Attached:
            seat, data, board, line = attach(address, offer, self.link.dialer.credentials, name, 0, _ASK_SECONDS)
            node = msgspec.json.decode(data, type=GroupDescription)
            if module := differing_module(node.modules):  # this reads files, so it must not block the loop
                logger.info("a node runs the queries of this client, which may have another version of %s", module)
            return seat, board, line, node, {} if module else node.own_classes()

        attaching = on_daemon_thread("paxos-attach", run)
        try:
            return await asyncio.wrap_future(attaching)
        except asyncio.CancelledError:  # the link has ended
            attaching.add_done_callback(_discard)
            raise

    def _keep(self, group: MappedGroup, kept: list[LocalReader]) -> None:
        ended, group.readers = [each for each in group.readers if each not in kept], kept
        for reader in ended:
            reader.retire()

    def _tick(self) -> None:
        """The link also calls this when it ends."""
        link = self.link
        for group in list(self.groups.values()):
            live = [each for each in group.readers if each.moves == link.cluster_identity.moves and not link.closed]
            self._keep(group, [each for each in live if each.is_of_use(TICK_SECONDS, IDLE_SECONDS)])
            group.idle_seconds += TICK_SECONDS
            if not group.readers and group.idle_seconds >= IDLE_SECONDS:
                del self.groups[group.name]
        self.is_ticking = False
        counts, self.counts = self.counts, {}
        if counts and not link.closed:
            ask(link, NOBODY, TargetGroup(), "LOCALREADS", _ASK_SECONDS, RPCS["LOCALREADS"].encode({"counts": counts}))
        if self.groups and not (self.is_ticking or link.closed):
            self.is_ticking = True
            link.later(TICK_SECONDS, self._tick)  # at once, so that the end of the link cannot miss a reader
