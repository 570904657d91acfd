"""Alarms report problems that need an operator. The node logs and counts each alarm, and passes it to ``on_alarm``."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from paxos.logs import logger

__all__ = ["Alarm", "Alarms", "Kind", "ends_process", "text_of_peer"]

#: The kinds of alarms. docs/how-to/monitor.md explains each kind and what to do about it.
Kind = Literal[
    "apply-failed",
    "bug",
    "callback-failed",
    "certificate",
    "checkpoint-damaged",
    "checkpoint-failed",
    "checkpoint-foreign",
    "clock-wrong",
    "disk-full",
    "diverged",
    "few-voters",
    "group-failed",
    "heal-failed",
    "insecure",
    "log-damaged",
    "log-lost",
    "log-set-aside",
    "log-too-long",
    "majority-lost",
    "many-keys",
    "mirror-differs",
    "newer-members",
    "old-copy",
    "place-taken",
    "removed",
    "replaced",
    "schema-differs",
    "state-damaged",
    "state-set-aside",
    "state-warning",
    "stuck",
    "time-ahead",
    "unknown-version",
    "value-skipped",
    "value-too-large",
    "values-differ",
]


def ends_process(error: BaseException) -> bool:
    """Returns whether a caught exception must be raised again, so that it ends the process.

    This applies to SystemExit and Ctrl-C on the main thread. On any other thread they would only end this thread. The
    process would continue, but the node would apply no more values.
    """
    return isinstance(error, SystemExit | KeyboardInterrupt) and threading.current_thread() is threading.main_thread()


def text_of_peer(data: bytes) -> str:
    """Decodes a text that another node has sent. All such texts pass through this function.

    Replaces control characters, because they could forge lines of the log, or change the terminal that shows them.
    """
    text = data.decode("utf-8", "replace")
    return text if text.isprintable() else "".join([c if c.isprintable() else "?" for c in text])


@dataclass(frozen=True, slots=True)
class Alarm:
    """A problem that needs an operator."""

    kind: Kind
    """The kind of problem, such as ``log-damaged``. Programs can rely on these names. docs/how-to/monitor.md explains
    them."""
    text: str
    """The message that was logged, without the node. It describes the problem, names the place, and says what to do."""
    node_id: int
    """Id of the node that raised the alarm."""
    instance: int | None = None
    """The affected instance, or None. For a checkpoint, this is the number of instances that the checkpoint holds."""
    path: str | None = None
    """The affected directory, or None."""
    error: BaseException | None = None
    """The exception that caused the alarm, or None."""
    place: int | None = None
    """For ``apply-failed``: the index in its instance of the value that could not be applied. None: not known."""
    checksum: str | None = None
    """For ``apply-failed``: the checksum of this value. None: not known."""
    group: str | None = None
    """The name of the affected group. None: the first group, or the whole node."""


class Alarms:
    """Raises the alarms of one node.

    Use this object on the thread that opens the node. After the node is open, use it only on the thread that applies
    values.

    :param callback: function that is called with each alarm. If it raises an exception, the exception is only logged.
    :param call: function that runs the callback on another thread. It is called as ``call(function, alarm)``. By
        default, the callback runs at once on the current thread.
    """

    def __init__(
        self,
        node_id: int,
        callback: Callable[[Alarm], object] | None = None,
        call: Callable[[Callable[[Alarm], None], Alarm], object] | None = None,
    ) -> None:
        self._node_id = node_id
        self._callback = callback
        self._call = call or (lambda function, alarm: function(alarm))
        self._counts: dict[str, int] = {}
        self._group: str | None = None

    def of_group(self, name: str) -> Alarms:
        """Returns an object that raises the alarms of a group of this node. They name the group."""
        alarms = Alarms(self._node_id, self._callback, self._call)
        alarms._counts = self._counts
        alarms._group = name
        return alarms

    @property
    def counts(self) -> dict[str, int]:
        """Number of alarms since the start, by kind. Kinds without alarms are left out. Any thread may read this."""
        return dict(self._counts)

    def log(self, level: int, text: str, *arguments: object) -> None:
        """Logs a message that is no alarm. The message names the group, as the alarms do."""
        if self._group is not None:
            text, arguments = f"group %r: {text}", (self._group, *arguments)
        logger.log(level, text, *arguments, stacklevel=2, extra={"node_id": self._node_id})

    def sound(
        self,
        kind: Kind,
        text: str,
        *arguments: object,
        level: int = logging.CRITICAL,
        instance: int | None = None,
        path: str | None = None,
        place: int | None = None,
        checksum: str | None = None,
        error: BaseException | None = None,
    ) -> None:
        """Raises an alarm. ``text`` is a format string for ``arguments``, as in :mod:`logging`."""
        if self._group is not None:
            text, arguments = f"group %r: {text}", (self._group, *arguments)
        logger.log(level, text, *arguments, exc_info=error, stacklevel=2, extra={"node_id": self._node_id})
        self._counts[kind] = self._counts.get(kind, 0) + 1
        if self._callback is not None:
            said = text % arguments if arguments else text
            self._call(
                self._tell, Alarm(kind, said, self._node_id, instance, path, error, place, checksum, self._group)
            )

    def run_callback(self, what: str, call: Callable[..., object], *arguments: object) -> None:
        """Calls a function of the program that uses the node. If it raises an exception, raises an alarm."""
        try:
            call(*arguments)
        except BaseException as error:
            if ends_process(error):
                raise
            hint = "" if isinstance(error, Exception) else (
                ". On this thread, this does not end the process. To end it, call os.kill(os.getpid(), signal.SIGTERM)"
            )  # fmt: skip
            self.sound(
                "callback-failed", "%s raised %r. The node continues%s", what, error, hint, level=logging.ERROR,
                error=error,
            )  # fmt: skip

    def _tell(self, alarm: Alarm) -> None:
        assert self._callback is not None
        try:
            self._callback(alarm)
        except BaseException as error:
            if isinstance(error, KeyboardInterrupt) and ends_process(error):
                raise
            logger.exception("on_alarm raised an exception for an alarm of the kind %s", alarm.kind)
