"""Fetches a backup from a node; see :mod:`paxos.remote.server.backups`."""

import math
from collections.abc import Callable
from concurrent import futures
from typing import Any

from paxos.errors import NotAvailable, OutcomeUnknown, PaxosError
from paxos.group.backups.part_stream import PartStream
from paxos.group.tasks.completion import NOBODY, Completion, ThreadFuture, complete
from paxos.remote.client._session import Call
from paxos.remote.client.failures import Kind
from paxos.remote.client.handles import Arg, TargetGroup
from paxos.remote.client.link import ClientLink
from paxos.remote.rpc.replies import listed


class FetchedBackup(PartStream):
    """The bytes of a backup at a client; see :meth:`paxos.Admin.open_backup`.

    The backup has a connection of its own. So it delays no calls, and stays at its node when the client switches to another
    one. ``post`` is :meth:`ClientLink.post` for any thread. ``close`` may be called on any thread, and ends a waiting read.

    ``args`` are for the first call. A read fails after ``stall`` seconds without a reply. ``progress`` tracks checkpoints.
    """

    def __init__(
        self,
        post: Callable[..., None],
        refuse_own_thread: Callable[[], None],
        args: tuple[str, ...],
        timeout: float,
        stall: float | None = None,
        progress: Callable[[int, int], object] | None = None,
    ) -> None:
        super().__init__(refuse_own_thread)
        self._post, self._timeout = post, timeout
        self._args, self._stall, self._progress = args, stall, progress
        self._is_excerpt = args[0] != "BEGIN"
        self._own: list[ClientLink] = []  # the link of this backup, after the first read
        self._first: Call | None = None

    def _fetch(self) -> bytes:
        while not isinstance(reply := self._reply(), bytes):
            written, total = listed(reply, 2, PaxosError)
            if self._progress is not None:
                self._progress(written, total)
        return reply

    def _reply(self) -> bytes | list[int]:
        part: ThreadFuture[bytes | list[int]] = ThreadFuture()
        args, self._args = self._args, ("NEXT",)
        self._post(self._ask, part, args)
        waiting: list[futures.Future[Any]] = [part, self._stop]
        if not futures.wait(waiting, self._stall, futures.FIRST_COMPLETED).done:
            raise PaxosError(f"the node has made no progress within {self._stall:g} s")
        self._check_open()
        try:
            return part.result()
        except (NotAvailable, OutcomeUnknown) as error:
            if self._is_excerpt:
                raise
            raise PaxosError(f"the backup is incomplete, so begin another one: {error}") from error

    def _ask(self, link: ClientLink, part: Completion, args: tuple[str, ...]) -> None:
        self._check_open()
        if not self._own:
            self._own.append(link.separate_link())
        # Only the first call may go to another node. `hold` is infinite, because a checkpoint may take very long.
        on, kind = (None, Kind.READ) if self._first is None else (self._first.session, Kind.PINNED)
        words: tuple[Arg, ...] = self._timeout, *args
        call = Call(part, TargetGroup(), "BACKUP", self._timeout, words, kind, hold=math.inf, on=on)
        self._first = self._first or call
        self._own[0].begin(call)

    def close(self) -> None:
        """Ends the backup. The node may then remove the checkpoint that was being read."""
        complete(self._stop, None)
        if not self.closed and self._args == ("NEXT",) and not self._process.forked:
            self._post(_end_all, NOBODY, self._own)
        super().close()


def _end_all(link: ClientLink, done: Completion, links: list[ClientLink]) -> None:
    for each in links:
        each.end()
