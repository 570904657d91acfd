"""The call ``BACKUP``. Its arguments are the seconds within which each group must catch up, and then one of these::

    BEGIN [PARTIAL]      begins a backup, and returns its first bytes
    STATE name end       begins an excerpt of a group instead; see paxos.node.backups.excerpt
    LATEST name
    BEFORE name time
    LOG name first end
    ALL name
    NEXT                 returns the next bytes, and none at the end

While a checkpoint is being written, the result is its size so far and its expected size, instead of data. The client goes
on with ``NEXT``. So its time limit need not cover the whole checkpoint.

The client pulls each part, so a slow client uses little of the node's memory. A backup ends with its connection, or
when the client has stalled.
"""

import asyncio
import math
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from paxos.errors import ConfigError, PaxosError
from paxos.node.backups.backup_stream import BackupStream

#: Bytes in one reply. Other clients wait while the event loop copies them.
PART_BYTES: Final = 1 << 18
#: Each part costs a round trip. So the parts grow up to this size, as long as the client's delay is in the range FAR_SECONDS.
LARGEST_PART_BYTES: Final = 1 << 22
FAR_SECONDS: Final = 0.02, 4.0
#: Seconds after a reply within which the client must ask again. A stalled backup would keep an old checkpoint on the disk.
IDLE_SECONDS: Final = 600.0
#: Seconds between two replies that only show progress.
PROGRESS_EVERY_SECONDS = 1.0


class BackupSender:
    """Runs ``BACKUP`` for one connection, in its event loop. ``begin(partial, timeout)`` returns the stream of a new backup."""

    def __init__(self, begin: Callable[[bool, float], BackupStream]) -> None:
        self._begin = begin
        # A read may wait minutes for a checkpoint, so it does not take one of the shared threads of the event loop.
        self._in_progress: tuple[BackupStream, ThreadPoolExecutor] | None = None
        self._part: asyncio.Future[bytes] | None = None  # the part that the client has not received yet
        self._idle: asyncio.TimerHandle | None = None
        self._size, self._replied_at = PART_BYTES, -math.inf
        self._replying = False
        self._stalled = False
        self._closed = False

    async def run(self, args: Sequence[bytes], timeout: float) -> bytes | list[int]:
        """Returns the result of one call. Raises PaxosError."""
        if self._closed:
            raise PaxosError("the connection has ended")
        if self._replying:
            raise PaxosError("wait for the reply to BACKUP before you send it again")
        if list(args) != [b"NEXT"]:
            self._end()
            self._in_progress = (
                self._open(args, timeout),
                ThreadPoolExecutor(1, "paxos-backup"),
            )
        elif self._stalled:
            raise PaxosError(
                f"the node has ended the backup, because the client asked for no data for {IDLE_SECONDS:g} s. Check the disk or "
                "the program that takes the backup, and begin another one"
            )
        elif self._in_progress is None:
            raise ConfigError("no backup has begun: send BEGIN before NEXT")
        self._stop_timer()
        self._replying = True
        try:
            return await self._next(*self._in_progress)
        finally:
            self._replying = False
            if not self._closed:
                self._idle = asyncio.get_running_loop().call_later(IDLE_SECONDS, lambda: self._end(stalled=True))

    def _open(self, args: Sequence[bytes], timeout: float) -> BackupStream:
        match args:
            case [b"BEGIN"] | [b"BEGIN", b"PARTIAL"]:
                return self._begin(len(args) == 2, timeout)
            case [b"STATE", name, end] if end.isdigit():
                return self._begin(False, timeout).excerpt(name.decode(), None, int(end))
            case [b"LATEST", name]:
                return self._begin(False, timeout).latest(name.decode())
            case [b"BEFORE", name, wall] if wall.isdigit():
                return self._begin(False, timeout).excerpt(name.decode(), None, 1 << 62, int(wall))
            case [b"LOG", name, first, end] if first.isdigit() and end.isdigit():
                return self._begin(False, timeout).excerpt(name.decode(), int(first), int(end))
            case [b"ALL", name]:
                return self._begin(False, timeout).excerpt(name.decode(), None, None)
        raise ConfigError(
            "BACKUP takes BEGIN [PARTIAL], STATE name end, LATEST name, BEFORE name time, LOG name first end, ALL name, or NEXT"
        )

    async def _next(self, stream: BackupStream, thread: ThreadPoolExecutor) -> bytes | list[int]:
        now = asyncio.get_running_loop().time
        if (part := self._part) is None:
            far = FAR_SECONDS[0] < now() - self._replied_at < FAR_SECONDS[1]
            self._size = min(2 * self._size, LARGEST_PART_BYTES) if far else max(self._size // 2, PART_BYTES)
            part = self._part = asyncio.wrap_future(thread.submit(stream.read, self._size))
            part.add_done_callback(asyncio.Future.exception)  # the client may leave before it gets the error
        while not (await asyncio.wait([part], timeout=PROGRESS_EVERY_SECONDS))[0]:
            if (progress := stream.progress()) is not None:
                return list(progress)
        self._part, self._replied_at = None, now()
        try:
            return part.result()
        finally:
            del part  # its error refers to this frame, which would be a cycle of references

    def _stop_timer(self) -> None:
        if self._idle is not None:
            self._idle.cancel()

    def close(self) -> None:
        """Aborts the backup, because the connection has ended."""
        self._closed = True
        self._end()

    def _end(self, stalled: bool = False) -> None:
        self._stalled, self._part = stalled, None
        self._stop_timer()
        if self._in_progress is not None:
            (stream, thread), self._in_progress = self._in_progress, None
            stream.close()
            thread.shutdown(wait=False)
