"""Reads a backup part by part, at a node or at a client."""

import io
import threading
from collections.abc import Buffer, Callable
from concurrent.futures import Future

from paxos.errors import NodeClosed, PaxosError
from paxos.group.tasks._forks import ProcessBound


class PartStream(io.RawIOBase):
    """A stream of parts that a subclass fetches. The subclass's ``close`` must complete ``_stop``, and must be idempotent."""

    def __init__(self, refuse_own_thread: Callable[[], None]) -> None:
        self._refuse_own_thread = refuse_own_thread
        self._stop: Future[None] = Future()
        self._rest: memoryview | None = memoryview(b"")  # None after the last part
        self._reading = threading.Lock()
        self._process = ProcessBound()

    def _fetch(self) -> bytes:
        """Returns the next part, or no bytes after the last one."""
        raise NotImplementedError

    def readable(self) -> bool:
        """Returns True."""
        return True

    def readinto(self, buffer: Buffer, /) -> int:
        """Fills the buffer, and returns the number of bytes. Returns a smaller number only at the end."""
        if self._process.forked:
            raise NodeClosed("this backup belongs to the parent process. Begin another one after the fork")
        self._refuse_own_thread()
        target, at = memoryview(buffer).cast("B"), 0
        try:
            with self._reading:
                self._check_open()
                while at < len(target) and self._rest is not None:
                    rest = self._rest or memoryview(self._fetch())
                    size = min(len(target) - at, len(rest))
                    target[at : at + size], self._rest = rest[:size], rest[size:] if rest else None
                    at += size
        except BaseException:
            self.close()
            raise
        if self._stop.done():
            self.close()
        return at

    def _check_open(self) -> None:
        if self._stop.done():  # a backup that has failed must not seem to be complete
            raise PaxosError("this backup was closed, or has failed: begin another one")
