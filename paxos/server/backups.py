"""The command ``BACKUP``, with which ``paxos backup create`` and clients fetch a backup::

    BACKUP BEGIN [PARTIAL] [PROGRESS]   begins a backup, and returns its first bytes
    BACKUP NEXT                         returns the next bytes, and none at the end

Operators may also begin with ``BACKUP STATE`` or ``BACKUP LOG``; see :mod:`paxos.server.operators`.

``PROGRESS`` is for Redis clients: see ``run_with_progress``.

A client sends these words in the call BACKUP, after the seconds within which each group must catch up.

The client asks for each part. So a slow client takes no memory of the node. A backup ends with its connection, or
when the client has stalled.
"""

from __future__ import annotations

import asyncio
import io
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final, Protocol, runtime_checkable

from paxos.config import CATCH_UP
from paxos.errors import ConfigError, PaxosError

__all__ = ["BackupSender"]

#: Bytes in one reply. Other clients wait while the event loop copies them.
PART: Final = 1 << 18
#: Seconds after a reply within which the client must ask again. A backup keeps an old checkpoint on the disk.
IDLE: Final = 600.0
#: Seconds between two replies that only show progress.
TELL_EVERY = 1.0


@runtime_checkable
class _Progressing(Protocol):
    """The backup of a node in this process."""

    def progress(self) -> tuple[int, int] | None: ...


class BackupSender:
    """Runs ``BACKUP`` for one connection, in its event loop. ``begin(partial, timeout)`` returns the stream of a new backup."""

    def __init__(self, begin: Callable[[bool, float], io.RawIOBase]) -> None:
        self._begin = begin
        # A read may wait minutes for a checkpoint, so it does not take one of the shared threads of the event loop.
        self._under_way: tuple[io.RawIOBase, ThreadPoolExecutor] | None = None
        self._part: asyncio.Future[bytes] | None = None
        self._idle: asyncio.TimerHandle | None = None
        self._owed: asyncio.Future[bytes] | None = None  # the part whose reply has only shown progress
        self._tells = False  # whether the client wants such replies
        self._stalled = False
        self._closed = False

    def run(
        self, words: Sequence[bytes], timeout: float = CATCH_UP, instead: io.RawIOBase | None = None
    ) -> asyncio.Future[bytes]:
        """Returns the future of the reply. ``words`` follow the name of the command. Raises PaxosError.

        ``BEGIN`` sends the stream ``instead``, if there is one.
        """
        words = [word.upper() for word in words]
        if self._closed:
            raise PaxosError("the connection has ended")
        if self._part is not None and not self._part.done():
            raise PaxosError("wait for the reply to BACKUP before you send it again")
        if words in ([b"BEGIN"], [b"BEGIN", b"PARTIAL"]):
            self._end()
            self._tells &= instead is None
            self._under_way = instead or self._begin(len(words) == 2, timeout), ThreadPoolExecutor(1, "paxos-backup")
        elif self._stalled:
            raise PaxosError(
                f"the node has ended the backup, because the client asked for no data for {IDLE:g} s. Check the disk or "
                "the program that takes the backup, and begin another one"
            )
        elif words != [b"NEXT"] or self._under_way is None:
            raise ConfigError(
                "send BACKUP BEGIN [PARTIAL], and then BACKUP NEXT. The command `paxos backup create` does this"
            )
        stream, thread = self._under_way
        self._part = asyncio.wrap_future(thread.submit(stream.read, PART))
        self._stop_timer()
        self._part.add_done_callback(self._replied)
        return self._part

    async def run_with_progress(self, words: Sequence[bytes]) -> bytes | list[int]:
        """Like ``run``, but ``BEGIN`` may end with ``PROGRESS``.

        While a checkpoint advances, a reply is then the bytes that it has so far, and about how many it will have. The client
        goes on with ``NEXT``. So its time limit need not cover the whole checkpoint.
        """
        words = [word.upper() for word in words]
        if words[:1] == [b"BEGIN"]:
            self._tells = words[-1] == b"PROGRESS"
            words = words[: len(words) - self._tells]
        if not self._tells:
            return await self.run(words)
        part, self._owed = self._owed, None
        if part is None or self._stalled or words != [b"NEXT"]:
            part = self.run(words)
        self._stop_timer()
        while not (await asyncio.wait([part], timeout=TELL_EVERY))[0]:
            stream = self._under_way and self._under_way[0]
            if isinstance(stream, _Progressing) and (progress := stream.progress()) is not None:
                self._owed = part
                return list(progress)
        self._replied(part)
        return part.result()

    def _replied(self, part: asyncio.Future[bytes]) -> None:
        if not part.cancelled():
            part.exception()  # the client may leave before it asks for an owed part
        if part is self._part and self._under_way is not None:
            self._stop_timer()
            self._idle = part.get_loop().call_later(IDLE, lambda: self._end(stalled=True))

    def _stop_timer(self) -> None:
        if self._idle is not None:
            self._idle.cancel()

    def close(self) -> None:
        """Gives up the backup, because the connection has ended."""
        self._closed = True
        self._end()

    def _end(self, stalled: bool = False) -> None:
        self._stalled = stalled
        self._stop_timer()
        if self._under_way is not None:
            (stream, thread), self._under_way = self._under_way, None
            stream.close()
            thread.shutdown(wait=False)
