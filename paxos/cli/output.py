"""Plain tables, and the output of a command that runs a node. A dedicated thread writes that output.

A write to stdout or stderr may block forever, for example if the reader of a pipe or the disk of a log file hangs. Without this
thread, the node would block, too.
"""

import logging
import os
import queue
import select
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

from paxos.cli.run_systemd import with_level
from paxos.errors import printable
from paxos.logger import indented

#: Maximum number of queued messages. Further messages are dropped.
_MOST_MESSAGES: Final = 10_000
#: At process exit, wait at most this many seconds for the output to be read.
_READER_WAIT_SECONDS: Final = 1.0


class Output(logging.Handler):
    """Writes log messages to stderr, and other lines to stdout. No method waits for a reader, except :meth:`end`."""

    def __init__(self) -> None:
        super().__init__()
        self._waiting: queue.Queue[tuple[int, str] | None] = queue.Queue(_MOST_MESSAGES)  # None ends the thread
        self._lost = 0
        threading.Thread(target=self._run, name="paxos-output", daemon=True).start()

    def emit(self, record: logging.LogRecord) -> None:
        """Logs a message."""
        self._put(2, with_level(2, record.levelno, indented(self.format(record))))

    def say(self, line: str) -> None:
        """Writes a line to stdout."""
        self._put(1, with_level(1, logging.INFO, line))

    def end(self) -> None:
        """Waits up to ``_READER_WAIT_SECONDS`` for the queue to drain, and then stops the thread."""
        with self._waiting.all_tasks_done:
            self._waiting.all_tasks_done.wait_for(lambda: not self._waiting.unfinished_tasks, _READER_WAIT_SECONDS)
        with suppress(queue.Full):  # nobody reads, so the thread is blocked anyway
            self._waiting.put_nowait(None)

    def _put(self, stream: int, line: str) -> None:
        try:
            self._waiting.put_nowait((stream, line))
        except queue.Full:
            self._lost += 1

    def _run(self) -> None:
        for stream, line in iter(self._waiting.get, None):
            if self._lost:
                lost, self._lost = self._lost, 0
                _write(2, f"paxos: {lost} messages are missing here, because nothing could be written for some time")
            _write(stream, line)
            self._waiting.task_done()


def _write(stream: int, line: str) -> None:
    data = f"{line}\n".encode(errors="backslashreplace")
    while data:
        try:
            data = data[os.write(stream, data) :]
        except BlockingIOError:  # another process has made a shared terminal non-blocking
            select.select([], [stream], [])
        except OSError:  # the reader has gone, or the disk is full: the node continues without this message
            return


def complain(line: str) -> None:
    """Writes the last message of a process to stderr. Gives up if nobody reads it."""
    poll = select.poll()
    poll.register(2, select.POLLOUT)
    if poll.poll(_READER_WAIT_SECONDS * 1000):
        with suppress(OSError):
            print(printable(line), file=sys.stderr, flush=True)


def columns(rows: Sequence[Sequence[str]]) -> list[str]:
    """Returns the lines of a table. Unlike a ``rich`` table, it truncates no cell, and is fast even with 10,000 rows."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join(map(str.ljust, row, widths, strict=False)).rstrip() for row in rows]


def member_cells(member: dict[str, Any]) -> list[str]:
    """Returns the id, the role, the address and the data directory of a member in the reply of a node."""
    role = member["role"] if member["replaces"] is None else f"{member['role']}, for {member['replaces']}"
    known = member["incarnation"][:8] or "not joined yet"
    return [str(member["node_id"]), role, member["address"] or "as in cluster=", known]
