"""Locks with names. A lock is a lease on the steady time, so it becomes free when its holder dies."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections.abc import AsyncIterator, Iterator
from types import TracebackType
from typing import Final

from paxos import Group, PaxosError, Replicated, SyncGroup, command, query
from paxos.recipes.handle import POLL_PERIOD, TEMPORARY_ERRORS, Handle, Seconds

__all__ = ["AsyncLock", "Lock", "LockLost"]

#: The holder of a lock relies on this share of the lease. The rest is for the clean-up of the holder, and for clocks that differ.
SURE: Final = 0.75
#: The least time in seconds between two searches for leases that have ended.
SWEEP: Final = 0.1

_blocks: dict[object, contextlib.AbstractAsyncContextManager[int]] = {}  # the blocks that run now, by task and lock
_threads: set[object] = set()  # the same, by thread and lock


class LockLost(PaxosError):
    """The lease of a lock could not be renewed in time. Another process may have the lock."""


class Lock(Replicated):
    """A state machine with any number of locks.

    :meth:`on` returns one of them, for asyncio. :meth:`held` is for threads.
    """

    _held: dict[str, tuple[int, float]]  # the token, and the end of the lease
    _token: int
    _sweep: float | None

    def __init__(self) -> None:
        self._held = {}
        self._token = 0
        self._sweep = None

    @command
    def acquire(self, name: str, lease: Seconds) -> int | None:
        """Takes a lock for ``lease`` seconds. Returns a fencing token that is higher than all earlier ones, or None if the
        lock is held."""
        if self.holder(name) is not None:
            return None
        self._token = self.paxos.next_number(self._token)
        self._hold(name, self._token, self.paxos.steady + lease)
        return self._token

    @command
    def renew(self, name: str, token: int, lease: Seconds) -> bool:
        """Keeps a lock for ``lease`` seconds from now. Returns False if the token no longer holds the lock."""
        holds = self.holder(name) == token
        if holds:
            self._hold(name, token, self.paxos.steady + lease)
        return holds

    @command
    def release(self, name: str, token: int) -> bool:
        """Frees a lock. Returns False, and changes nothing, if the token no longer holds the lock."""
        holds = self.holder(name) == token
        if holds:
            del self._held[name]
        return holds

    @query
    def holder(self, name: str) -> int | None:
        """Returns the token that holds a lock, or None if the lock is free."""
        token, until = self._held.get(name, (0, 0.0))
        return token if self.paxos.steady < until else None

    def _hold(self, name: str, token: int, until: float) -> None:
        self._held[name] = token, until
        self._sweep = until if self._sweep is None else min(self._sweep, until)

    def wake_at(self) -> float | None:
        return self._sweep if self._held else None

    def wake(self) -> None:
        self._held = {name: held for name, held in self._held.items() if self.paxos.steady < held[1]}
        self._sweep = (
            max(min(until for _, until in self._held.values()), self.paxos.steady + SWEEP) if self._held else None
        )

    @classmethod
    def on(cls, node: Group, name: str, *, lease: float = 10.0, machine: int | None = None) -> AsyncLock:
        """Returns the lock ``name`` on a group that has a :class:`Lock`. For ``machine``, see :meth:`paxos.Group.execute`.

        :param lease: seconds after the death of a holder until the lock is free.
        """
        return AsyncLock(node, name, lease, machine)

    @classmethod
    @contextlib.contextmanager
    def held(cls, node: SyncGroup, name: str, *, lease: float = 10.0, machine: int | None = None) -> Iterator[int]:
        """Waits for a lock, and holds it: ``with Lock.held(node, "db") as token:``. This is :meth:`on` for threads.

        A thread renews the lease. Nothing can cancel the block, so send the token with each request.

        :raises LockLost: at the end of the block, if the lease may have ended earlier.
        """
        if not isinstance(node, SyncGroup):
            raise TypeError(
                f"held() takes a paxos.SyncNode, a client of connect_sync() or a group of these, not {node!r:.80}"
            )
        if (user := (threading.get_ident(), node, machine, name)) in _threads:
            raise RuntimeError(f"this thread holds the lock {name!r} already, so it would wait for itself")
        while True:
            begun = time.monotonic()
            with contextlib.suppress(*TEMPORARY_ERRORS):  # if the lock was taken nevertheless, its lease ends by itself
                token = node.execute(cls.acquire(name, lease), timeout=lease / 4, machine=machine)
                if token is not None and time.monotonic() < begun + lease / 2:
                    break
                while (
                    node.read(cls.holder(name), consistency="stale", machine=machine)
                    and time.monotonic() < begun + lease
                ):
                    time.sleep(POLL_PERIOD)
            time.sleep(POLL_PERIOD)
        sure = begun + SURE * lease
        ended = threading.Event()

        def renew(token: int) -> None:
            nonlocal sure
            while not ended.wait(lease / 8):
                asked = time.monotonic()
                with contextlib.suppress(PaxosError):  # if no attempt succeeds, the end of the block raises LockLost
                    holds = node.execute(cls.renew(name, token, lease), timeout=lease / 4, machine=machine)
                    sure = asked + SURE * lease if holds else asked

        threading.Thread(target=renew, args=(token,), name="paxos-lock", daemon=True).start()
        _threads.add(user)
        try:
            yield token
        finally:
            _threads.remove(user)
            ended.set()
            kept = time.monotonic() < sure
            with contextlib.suppress(PaxosError):  # if the release fails, the lease ends by itself
                kept = node.execute(cls.release(name, token), timeout=lease / 4, machine=machine)
        if not kept:
            raise _lost(name, token)


def _lost(name: str, token: int) -> LockLost:
    return LockLost(f"the lease of the lock {name!r} (token {token}) could not be renewed in time")


class AsyncLock(Handle):
    """A lock on a node, for asyncio: ``async with lock as token:``. Several tasks may use the same object.

    The statement waits until the lock is free and the cluster has a master. Use ``asyncio.timeout`` to limit this. Waiting
    tasks get the lock in no particular order. While the block runs, the lease is renewed. If this fails, the block is
    cancelled before the lease ends, and the statement raises :exc:`LockLost`.

    A process that stands still cannot cancel anything. So send the token with each request, and let the receiver refuse
    tokens that are lower than one that it has seen.
    """

    def __init__(self, node: Group, name: str, lease: float, machine: int | None) -> None:
        self._acquire = Lock.acquire(name, lease)  # also checks the arguments
        super().__init__(node, machine, lease / 4)
        self._name = name
        self._lease = lease

    def _user(self) -> object:
        return asyncio.current_task(), self._group, self._machine, self._name

    async def __aenter__(self) -> int:
        if self._user() in _blocks:
            raise RuntimeError(f"this task holds the lock {self._name!r} already, so it would wait for itself")
        block = self._block()
        token = await block.__aenter__()
        _blocks[self._user()] = block
        return token

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await _blocks.pop(self._user()).__aexit__(kind, error, trace)

    async def _take(self) -> tuple[int, float]:
        """Waits for the lock. Returns the token, and a time of the event loop before the lease began."""
        loop = asyncio.get_running_loop()
        while True:
            with contextlib.suppress(*TEMPORARY_ERRORS):  # if the lock was taken nevertheless, its lease ends by itself
                asked = loop.time()
                token = await self._execute(self._acquire)
                if token is not None and loop.time() < asked + self._lease / 2:
                    return token, asked
                while await self._read(Lock.holder(self._name), "stale") and loop.time() < asked + self._lease:
                    await asyncio.sleep(POLL_PERIOD)
            await asyncio.sleep(POLL_PERIOD)

    @contextlib.asynccontextmanager
    async def _block(self) -> AsyncIterator[int]:
        token, begun = await self._take()
        limit = asyncio.timeout_at(begun + SURE * self._lease)
        renewing = asyncio.create_task(self._renew(token, limit))
        try:
            async with limit:
                yield token
        except TimeoutError:
            if not limit.expired():
                raise  # the block has its own time limits
            raise _lost(self._name, token) from None
        finally:
            renewing.cancel()
            with contextlib.suppress(PaxosError):  # if the release fails, the lease ends by itself
                await self._execute(Lock.release(self._name, token))

    async def _renew(self, token: int, limit: asyncio.Timeout) -> None:
        """Moves the time limit of a block as long as the lease can be renewed."""
        while True:
            await asyncio.sleep(self._lease / 8)
            asked = asyncio.get_running_loop().time()
            with contextlib.suppress(PaxosError):  # if no attempt succeeds, the limit ends the block
                holds = await self._execute(Lock.renew(self._name, token, self._lease))
                if not limit.expired():
                    limit.reschedule(asked + SURE * self._lease if holds else asked)
