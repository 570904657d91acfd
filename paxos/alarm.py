"""Alarms report problems that need an operator. The node logs and counts each alarm, and passes it to ``on_alarm``.

The code raises an alarm with a *cause*, an internal name such as ``log-corrupt``. Users see its *kind*, such as ``data-corrupt``.
The kinds are public, and causes with the same remedy share one.
"""

import inspect
import logging
import signal
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from types import FrameType
from typing import Annotated, Final, Literal, NamedTuple, cast

from msgspec import Meta, Struct

from paxos.errors import WHY_LITTLE_SPACE, error_repr, printable
from paxos.logger import logger

#: The kinds of alarms. ``HELP`` explains each.
Kind = Literal[
    "apply-failed",
    "archive-failed",
    "bug",
    "callback-failed",
    "certificate",
    "checkpoint-failed",
    "clock-wrong",
    "command-failed",
    "data-corrupt",
    "disk-full",
    "diverged",
    "duplicate-node",
    "few-voters",
    "insecure",
    "log-lost",
    "majority-lost",
    "mirror-differs",
    "no-live-member",
    "other-cluster",
    "removed",
    "restart-needed",
    "state-warning",
    "stuck",
    "upgrade-overdue",
    "values-differ",
    "wrong-code",
]

_FEWER_CLIENTS: Final = "Use fewer clients and shorter timeouts. Later calls free the slots whose time is over"
#: The effect of each limit, and the remedy; see :mod:`paxos.node.status.limit_watcher`. The name of a limit is also the cause of
#: its alarm.
LIMITS: Final = {
    "callers": f"the group refuses new clients. {_FEWER_CLIENTS}",
    "database-bytes": f"this node has no space for larger databases, because {WHY_LITTLE_SPACE}. "
    "Enlarge the volume, or delete rows in small transactions, and run VACUUM. Later checkpoints then free more space",
    "groups": "the cluster refuses new groups. Drop those that you do not need",
    "inodes": "the node can make no files. Enlarge the volume, or delete files outside the data directory",
    "keys": "the group refuses new keys of execute(). Raise the limit with admin.set_key_limit(); a key takes 76 bytes "
    "on each node. Later writes free the keys whose lifetime is over",
    "memory-bytes": "commands that add data are refused. Delete keys, or raise the limit with CONFIG SET maxmemory",
    "open-calls": f"each client can have only one batch of calls in flight. {_FEWER_CLIENTS}",
    "quota-bytes": "the database cannot grow. Raise the quota with `paxos sql quota`, or delete rows and run VACUUM",
    "user-groups": "the user with the most groups gets no new one. Let an operator make groups, or drop unused ones",
}

#: Causes with the same remedy share a kind. The node tracks each cause separately, so that one never ends or hides another.
_KIND_OF: Final[dict[str, Kind]] = {
    "group-failed": "apply-failed",
    "state-corrupt": "apply-failed",
    "archive-behind": "archive-failed",
    "archive-forked": "archive-failed",
    "archive-gap": "archive-failed",
    "archive-unpruned": "archive-failed",
    "archive-unrenewed": "archive-failed",
    "tentative-differs": "bug",
    "value-too-large": "bug",  # every log that a node creates can hold a value of the maximum size
    "log-too-long": "checkpoint-failed",
    "time-ahead": "clock-wrong",
    "timer-paused": "command-failed",
    "checkpoint-corrupt": "data-corrupt",
    "heal-failed": "data-corrupt",
    "log-corrupt": "data-corrupt",
    "log-set-aside": "data-corrupt",
    "state-set-aside": "data-corrupt",
    "newer-members": "duplicate-node",
    "replaced": "duplicate-node",
    **dict.fromkeys(LIMITS, "state-warning"),
    "old-copy": "restart-needed",
    "place-taken": "restart-needed",
    "value-skipped": "restart-needed",
    "schema-refused": "wrong-code",
    "rows-do-not-fit": "wrong-code",
    "schema-differs": "wrong-code",
    "unknown-version": "wrong-code",
}


class Help(NamedTuple):
    """The meaning of a kind of alarm, and its advice. The site shows both, and ``paxos status`` shows the advice."""

    meaning: str
    advice: str = "Follow the text of the alarm"


HELP: Final[dict[str, Help]] = {
    "apply-failed": Help(
        "A state machine has raised, or could not be built. The node applies no values of its group, but still votes",
        "Do what the alarm says. Usually, you remove the cause and restart the node; see `paxos help repair`",
    ),
    "archive-failed": Help(
        "The archive cannot be used, lags two minutes, has a gap or another history, or is not renewed in time. Writes go on",
        "Remove the cause. A new location or credentials need a restart. The archive then catches up; see `paxos help backup`",
    ),
    "bug": Help("The library itself has an error", "Report the bug, with the log of the node"),
    "callback-failed": Help(
        "A function that your program has registered has raised. The node continues",
        "Correct the function that has raised the exception",
    ),
    "certificate": Help(
        "A certificate expires soon or has expired, or a new certificate or secret cannot be used",
        "Replace the files that the alarm names; see `paxos help security`",
    ),
    "checkpoint-failed": Help(
        "A checkpoint has failed or hangs, or the log has more than twice `log_budget`. The log keeps growing",
        "Correct the cause. The alarm lasts until a checkpoint succeeds; `paxos admin checkpoint` makes one",
    ),
    "clock-wrong": Help(
        "This clock differs from the majority's by over 5 s, or the agreed time is over a minute ahead",
        "Correct the clocks. If the agreed time is ahead, then run `paxos admin reset-time`",
    ),
    "command-failed": Help(
        "A command, a timer or a hook has failed, and not with a declared exception. The nodes go on",
        "It has changed nothing. Deploy a correction; see `paxos help repair`",
    ),
    "data-corrupt": Help(
        "The log, a checkpoint or a state on disk is corrupt, is an old copy, or differs from the majority's",
        "Check the disk, unless the node was started on an old data directory. Delete nothing; see `paxos help repair`",
    ),
    "disk-full": Help(
        "The disk has no space for the log or a state on disk, or the process has too many open files",
        "Free some space on the volume, but delete nothing in the data directory. "
        "If an alarm names open files, raise their limit instead; see `paxos help repair`",
    ),
    "diverged": Help(
        "Values, results or state differ from other nodes or an earlier execution. The node applies no more values",
        "Follow the text of the alarm; see `paxos help repair`",
    ),
    "duplicate-node": Help(
        "Another process with the same id has replaced this node, or one of two nodes runs on an old copy",
        "Stop the process with the older data directory, and keep that. If it is the other one, restart this one",
    ),
    "few-voters": Help(
        "A group has fewer voters than it wants",
        "Add a node, or change the voters of the group with `paxos member voters`",
    ),
    "insecure": Help(
        "Unauthenticated peers can act as a member, or use `serve=` without a password",
        "Use TLS and passwords, and no auto_init; see `paxos help security`",
    ),
    "log-lost": Help(
        "The earlier log of this node is gone, or was set aside. The node asks to join the cluster again",
        "Unless the disk is new or the log was set aside, look for the old data directory: a volume may not be mounted",
    ),
    "majority-lost": Help(
        "A named group has lost at least half of its voters for good. It can never elect a leader again",
        "Keep all data directories, and choose a way out in `paxos help groups`",
    ),
    "mirror-differs": Help(
        "The child process that makes checkpoints has computed other results or another state",
        "Find the setting that the child process lacks; see `paxos help repair`",
    ),
    "no-live-member": Help(
        "This node finds no leader, and no member that it knows leads it to one. The members may have been replaced",
        "If the members have changed, correct `cluster`, and restart the node with its data; see `paxos help members`",
    ),
    "other-cluster": Help(
        "This node has met a node of another cluster, and has refused its data",
        "Find the node that runs with the data directory of another cluster",
    ),
    "removed": Help("This node was removed from the cluster", "Stop the node"),
    "restart-needed": Help(
        "The data directory is an old copy, another one has taken its place, or the cluster has skipped a value",
        "Restart the node; see `paxos help repair`",
    ),
    "state-warning": Help("A limit is 80 % used, or a state machine reports a problem, such as a long transaction"),
    "stuck": Help(
        "A state machine or other code has not returned for `stuck_limit`",
        "If the code does not return, restart the node, twice if needed; see `paxos help repair`",
    ),
    "upgrade-overdue": Help(
        "This node has known newer rules for an hour, but they are not in force",
        "Finish the deployment, or go back to the old code; see `paxos help bytes`",
    ),
    "values-differ": Help(
        "A message shows that another node has different values",
        "Wait until the wrong node raises the alarm `diverged`",
    ),
    "wrong-code": Help(
        "The code of this node does not fit the cluster or its rows. The node refuses some or all calls, but still votes",
        "Start the node with the right code, or correct the rows; see `paxos help change-your-code`",
    ),
}
#: How many alarms a node remembers, and the maximum length in characters of an alarm's text and of its exception.
_KEPT_ALARMS, _LONGEST_TEXT_CHARS, _LONGEST_ERROR_CHARS = 1000, 2000, 300
#: A limit's alarm starts at _HIGH_PERCENT and ends below _LOW_PERCENT. A single user may use more than _HIGH_PERCENT of keys or
#: callers.
_HIGH_PERCENT, _LOW_PERCENT = 80, 70


def kind_of(cause: str) -> Kind:
    """Returns the kind of the alarms with this cause. Most causes have the name of their kind."""
    return _KIND_OF.get(cause, cast("Kind", cause))


def ends_process(error: BaseException) -> bool:
    """Returns whether a caught exception must be raised again, so that it ends the process.

    This applies to SystemExit and Ctrl-C on the main thread. On any other thread they would only end this thread. The
    process would continue, but the node would apply no more values.
    """
    return isinstance(error, SystemExit | KeyboardInterrupt) and threading.current_thread() is threading.main_thread()


def is_from_signal(error: BaseException) -> bool:
    """Like :func:`ends_process`, but only if Ctrl-C or a signal handler has raised the exception.

    This is for the calls of a typed class. If such a call's own ``sys.exit()`` counted, it would end one leader after the other.
    """
    return ends_process(error) and (isinstance(error, KeyboardInterrupt) or is_from_handler(error))


def is_from_handler(error: BaseException) -> bool:
    """Returns whether a signal handler has raised an exception, of any class."""
    return any(_handles_signal(frame) for frame, _ in traceback.walk_tb(error.__traceback__))


def _handles_signal(frame: FrameType) -> bool:
    if any(frame.f_code is getattr(signal.getsignal(each), "__code__", None) for each in signal.Signals):
        return True
    # A handler may be wrapped, or may have removed itself. But its last argument is the interrupted frame.
    names, rest, _, variables = inspect.getargvalues(frame)
    arguments = (value for name, value in variables.items() if name in names or name == rest)
    last = (each[-1] if type(each) is tuple and each else each for each in arguments)
    return FrameType in map(type, last)


def text_of_peer(data: bytes) -> str:
    """Decodes a text from another node, and escapes its control characters. All such texts pass through this function."""
    return printable(data.decode("utf-8", "replace"))


@dataclass(frozen=True, slots=True)
class Alarm:
    """A problem that needs an operator."""

    kind: Kind
    """The kind of problem, such as ``disk-full``. Programs can rely on these names. ``paxos help monitor`` explains
    them."""
    text: str
    """The message that was logged, without the node id. It describes the problem, names the location, and says what to do."""
    node_id: int
    """Id of the node that raised the alarm."""
    instance: int | None = None
    """The affected instance, or None. For a checkpoint, this is the number of instances that the checkpoint holds."""
    path: str | None = None
    """The affected directory, or None."""
    error: BaseException | None = None
    """The exception that caused the alarm, or None."""
    index: int | None = None
    """For ``apply-failed``: the position of the failed value within its instance. None: not known."""
    checksum: str | None = None
    """For ``apply-failed``: the checksum of the failed value. None: not known."""
    group: str | None = None
    """The name of the affected group. None: the first group, or the whole node."""
    cause: str = field(default="", compare=False)
    """A word that tells the causes of one kind apart. Unlike the kinds, these words may change in any release."""


@dataclass(slots=True)
class LastAlarm:
    """The newest alarm of one cause in one group. It omits the exception, which would keep the group in memory."""

    cause: str
    group: str | None
    group_id: int
    text: str
    #: The time in ns, by the clock of :class:`Alarms`.
    at: int
    #: Whether the component that raised the alarm has called ``Alarms.end``.
    ended: bool = False


class Limit(Struct, frozen=True, gc=False):
    """The current usage of one of the ``LIMITS``."""

    name: str
    group: str  #: empty for the first group, and for the whole node
    used: int
    allowed: Annotated[int, Meta(ge=1)]
    near: bool  #: whether its alarm is active


class Alarms:
    """Raises the alarms of one node.

    Use this object on the thread that opens the node. After the node is open, use it only on the thread that applies
    values.

    :param callback: function that is called with each alarm. If it raises an exception, the exception is only logged.
    :param call: function that runs the callback on another thread. It is called as ``call(function, alarm)``. By
        default, the callback runs at once on the current thread.
    :param now: the clock of the node, in ns.
    """

    def __init__(
        self,
        node_id: int,
        callback: Callable[[Alarm], object] | None = None,
        call: Callable[[Callable[[Alarm], None], Alarm], object] | None = None,
        now: Callable[[], int] = time.monotonic_ns,
    ) -> None:
        self._now = now
        self._raised: dict[tuple[str, str | None], LastAlarm] = {}  # the oldest comes first
        self._node_id = node_id
        self._callback = callback
        self._call = call or (lambda function, alarm: function(alarm))
        self.by_cause: dict[str, int] = {}  # the number of alarms since startup
        self._group: str | None = None
        self._group_id = 0
        self.limits: list[Limit] = []  # the limits of this group; any thread may read the list

    def of_group(self, name: str, id_: int) -> Alarms:
        """Returns an ``Alarms`` object for one group of this node. Its alarms include the group's name."""
        alarms = Alarms(self._node_id, self._callback, self._call, self._now)
        alarms._raised = self._raised
        alarms.by_cause = self.by_cause
        alarms._group, alarms._group_id = name, id_
        return alarms

    @property
    def counts(self) -> dict[str, int]:
        """Number of alarms since startup, by kind. Kinds without alarms are left out. Any thread may read this."""
        counts: Counter[str] = Counter()
        for cause, count in self.by_cause.copy().items():
            counts[kind_of(cause)] += count
        return dict(counts)

    @property
    def raised(self) -> list[LastAlarm]:
        """The newest alarm of each cause and group of the node. Any thread may read this."""
        return list(self._raised.copy().values())

    def lasts(self, cause: str) -> bool:
        """Whether this group has raised such an alarm, and has not ended it. A dropped group with its name does not count."""
        raised = self._raised.get((cause, self._group))
        return raised is not None and raised.group_id == self._group_id and not raised.ended

    def end(self, cause: str) -> None:
        """Notes that the cause of an alarm is gone, for ``paxos status``. Does nothing if there was no such alarm."""
        if (raised := self._raised.get((cause, self._group))) is not None:
            raised.ended = True

    def renew(self, cause: str) -> None:
        """Notes that the cause of an alarm about an event is still there, so that the alarm stays active."""
        if (raised := self._raised.get((cause, self._group))) is not None:
            raised.at = self._now()

    def reword(self, cause: str, text: str) -> None:
        """Replaces the text of an alarm whose advice is out of date, and logs the new text."""
        if (raised := self._raised.get((cause, self._group))) is not None:
            self.log(logging.WARNING, "%s", text)
            raised.text = (text if self._group is None else f"group {self._group!r}: {text}")[:_LONGEST_TEXT_CHARS]

    def note_limits(self, measured: Iterable[tuple[str, int, int]]) -> None:
        """Raises or ends the alarm of each limit, given as (name, used, allowed). ``allowed == 0`` means no limit."""
        before = {limit.name for limit in self.limits if limit.near}
        self.limits = [
            Limit(
                name,
                self._group or "",
                used,
                allowed,
                100 * used >= (_LOW_PERCENT if name in before else _HIGH_PERCENT) * allowed,
            )
            for name, used, allowed in measured
            if allowed
        ]
        near = {limit.name: limit for limit in self.limits if limit.near}
        for name, advice in LIMITS.items():
            if (limit := near.get(name)) is None:
                self.end(name)
            elif name not in before:
                text = f"the use of the limit {name} has reached {limit.used:,} of {limit.allowed:,}. At the limit, {advice}"
                self.sound(name, text, level=logging.WARNING)

    def log(self, level: int, text: str, *arguments: object) -> None:
        """Logs a message that is not an alarm. The message names the group, as the alarms do."""
        if self._group is not None:
            text, arguments = f"group %r: {text}", (self._group, *arguments)
        logger.log(level, text, *arguments, stacklevel=2, extra={"node_id": self._node_id})

    def sound(
        self,
        cause: str,
        text: str,
        *arguments: object,
        level: int = logging.CRITICAL,
        instance: int | None = None,
        path: str | None = None,
        index: int | None = None,
        checksum: str | None = None,
        error: BaseException | None = None,
    ) -> None:
        """Raises an alarm of the kind ``kind_of(cause)``. ``text`` is a format string for ``arguments``, as in :mod:`logging`."""
        if self._group is not None:
            text, arguments = f"group %r: {text}", (self._group, *arguments)
        logger.log(level, text, *arguments, exc_info=error, stacklevel=2, extra={"node_id": self._node_id})
        kind = kind_of(cause)
        self.by_cause[cause] = self.by_cause.get(cause, 0) + 1
        message = text % arguments if arguments else text
        shortened = message[:_LONGEST_TEXT_CHARS]
        if error is not None and (shown := error_repr(error)[:_LONGEST_ERROR_CHARS]) not in shortened:
            # Append the exception, because the status shows no traceback.
            shortened = f"{shortened[: _LONGEST_TEXT_CHARS - _LONGEST_ERROR_CHARS]}. The exception: {shown}"
        self._raised.pop((cause, self._group), None)
        self._raised[cause, self._group] = LastAlarm(cause, self._group, self._group_id, shortened, self._now())
        if len(self._raised) > _KEPT_ALARMS:
            # Evict one alarm: preferably of a named group, then one that has ended, then one of the most frequent cause. So
            # thousands of groups push out neither the alarms of the node, nor the last active alarm of another cause.
            causes = Counter(each.cause for each in self.raised)
            evicted = max(self.raised, key=lambda each: (each.group is not None, each.ended, causes[each.cause]))
            self._raised.pop((evicted.cause, evicted.group), None)
        if self._callback is not None:
            self._call(
                self._run_on_alarm,
                Alarm(kind, message, self._node_id, instance, path, error, index, checksum, self._group, cause),
            )

    def run_callback(self, what: str, call: Callable[..., object], *arguments: object) -> None:
        """Calls a callback of the application. If the callback raises an exception, this method raises an alarm."""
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

    def _run_on_alarm(self, alarm: Alarm) -> None:
        assert self._callback is not None
        try:
            self._callback(alarm)
        except BaseException as error:
            if isinstance(error, KeyboardInterrupt) and ends_process(error):
                raise
            logger.exception("on_alarm raised an exception for an alarm of the kind %s", alarm.kind)
