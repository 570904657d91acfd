"""The errors of this library. All are subclasses of :class:`PaxosError`.

The type of an error tells whether the proposal was executed:

- :class:`Refused` and its subclasses: the proposal was not executed, and never will be.
- :class:`Applied` and its subclasses: the proposal was executed, but the caller gets no result.
- :class:`CommandFailed`: the command ran, and was undone.
- :class:`OutcomeUnknown` and its subclasses: the proposal may have been executed, or may be executed later.
"""

import shlex
import sys
import threading
import traceback
from collections.abc import Sequence
from typing import Self

__all__ = [
    "AccessDenied",
    "Applied",
    "ChangeRefused",
    "CommandFailed",
    "ConfigError",
    "CorruptState",
    "DiskFull",
    "Diverged",
    "DuplicateKey",
    "EventsLost",
    "Fenced",
    "InvalidValue",
    "KeyReused",
    "NodeClosed",
    "NotAvailable",
    "OutcomeUnknown",
    "Overloaded",
    "PartialOutcome",
    "PaxosError",
    "Refused",
    "ResultNotKept",
    "RowChanged",
    "SchemaDiffers",
    "StateMachineFailed",
    "StorageError",
    "UnknownGroup",
    "UnknownVersion",
    "VersionRefused",
]

WHY_LITTLE_SPACE = "most of a volume is reserved for the log and for full copies: checkpoints and large changes"


def error_parts(error: BaseException) -> tuple[object, ...]:
    """Implements ``__reduce__`` for exceptions. The default calls ``__init__(*args)``, which may not match the signature."""
    return _without_init, (type(error), error.args), vars(error)


def _without_init(error_type: type[BaseException], args: tuple[object, ...]) -> BaseException:
    return error_type.__new__(error_type, *args)


class PaxosError(Exception):
    """The base class of all errors of this library. They can be pickled and copied."""

    __reduce__ = error_parts


class Refused(PaxosError):
    """The proposal was certainly not executed, and never will be. You may propose it again."""


class NotAvailable(Refused):
    """The node could not complete the request in time. For example, there was no leader, or no majority could be
    reached.

    A proposal that ends with this error was not executed.
    """


class Overloaded(Refused):
    """Too many proposals or reads are waiting. Try again later, or send fewer.

    ``expected_wait`` is the expected waiting time of the proposal in seconds, if that time was too long for its
    timeout, or for the option ``max_wait``. Otherwise ``expected_wait`` is None.
    """

    def __init__(self, message: str = "", expected_wait: float | None = None) -> None:
        super().__init__(message)
        self.expected_wait = expected_wait


class DiskFull(Refused):
    """The disk of this node, or the disks of a majority, have no space for new log records.

    After you have freed disk space, the nodes continue by themselves. If only the disk of this node is full, propose at
    another node.

    A group whose checkpoints fail gets this error after it has used up its share of the disk. The message lists the remedies.
    """


class InvalidValue(Refused):
    """The value is larger than ``max_value``, an argument of a command is bad, or ``validate`` has refused the value. The
    exception of ``validate`` is in ``__cause__``."""


class DuplicateKey(InvalidValue):
    """A command was undone, because two rows would have had the same key in a unique :class:`Index`.

    Every command declares this exception. So it raises no alarm, and a call with the same idempotency key gets it again.
    """

    def __init__(self, message: str, index: str = "", key: object = None) -> None:
        super().__init__(message)
        #: The name of the index, such as ``"by_invoice"``.
        self.index = index
        #: The key in that index.
        self.key = key


class RowChanged(Refused):
    """:meth:`Tables.change` has changed nothing, because a row is not as the change expects it. Read the row again."""


class NodeClosed(Refused):
    """The node has been closed."""


class AccessDenied(Refused):
    """The node does not accept the user name and the password of this client, or the user lacks the right for the call."""


#: The advice for a cluster that cannot repair itself. The log, the alarms and the status all use this text.
IF_MAJORITY_LOST = (
    "If the cluster stays down because at least half of the voters have lost their log for good, or have set it aside, stop all "
    "nodes, and give all data directories to `paxos recover`. If none is left, restore a backup; see `paxos help backup`"
)
#: The advice for a node that waits to join.
IF_NO_MEMBER = (
    "If no member is left, use `paxos backup restore`. For a new cluster, restart without join, and run `paxos init`"
)


def no_cluster_advice(knows_cluster: bool) -> str:
    """Returns the advice of a node that belongs to no cluster, for its log, its status and its errors."""
    if knows_cluster:
        return (
            "Its cluster exists. If another process has its id, stop this one. Otherwise start the members. If they run, restart "
            "this node with the address of one in join=. If none of them has a sound log, see `paxos help repair`"
        )
    return (
        "A new cluster waits for all its nodes. Then run `paxos init` once, unless it has auto_init. If there was data, do not "
        "run init: start the nodes that have it, and name one in join=. Only if none is left, use `paxos backup restore`"
    )


#: This phrase appears in the error that a removed node gets when it asks to join again.
WAS_REMOVED = "was removed from the cluster"


class ChangeRefused(Refused):
    """A change of the members or of the groups was refused, because it is impossible or would harm the cluster. The message
    says what to do."""


class UnknownGroup(Refused, LookupError):
    """There is no group with this name, or the group of this handle was dropped."""


class Fenced(Refused):
    """The proposal was not executed, and never will be, because ``abandon()`` has settled its key, or the value was skipped.

    To have the value executed, execute it under another key. The job of ``run_on_leader`` also gets this error, if it writes
    after its node has lost the leadership.
    """


class KeyReused(Refused):
    """``execute`` got a key that was used for another value. This call has executed nothing, but the earlier one may have."""


class VersionRefused(Refused):
    """The class of a node does not fit a call, or a row that the call uses. Or the classes of this process are incompatible with
    an event or a query result. Or some members block an ``upgrade``. The message says what to do."""


class OutcomeUnknown(PaxosError):
    """The proposal may have been executed, or may be executed later. Repeat it only with the same ``key``."""


class StateMachineFailed(OutcomeUnknown):
    """The state machine raised an exception in ``apply``, so this node has stopped applying values.

    The value was chosen, or may be chosen later. This node cannot return the result of the value, but it continues to
    vote. The exception is in ``__cause__`` and in the log messages of this node.
    """


class Applied(PaxosError):
    """The proposal was executed, but the caller gets no result. Do not propose it again.

    For example, the result cannot be encoded, or this process does not know its class. The message says why.
    """


class ResultNotKept(Applied):
    """The proposal was executed once, but the cluster no longer has its result. Possible reasons:

    - The result for a key had more than 4096 bytes.
    - The result was not plain data.
    - The result was evicted in favour of other results, or a purge has dropped it.
    - The state machine has ``last_applied``, and was restarted after it had executed the proposal.
    """


class CommandFailed(PaxosError):
    """A command ran, and was undone, because it raised an exception that it does not declare.

    A copy of the exception is in ``__cause__``. The command has changed nothing, and the group goes on.
    The leader's alarm ``command-failed`` has the traceback.
    A command that exceeds its time limit, or changes more than 64 MiB, fails in the same way.
    """


class EventsLost(PaxosError):
    """A subscriber cannot get all its events: it fell too far behind, or its cursor is from another epoch.

    Read the state again with ``with_cursor=True``, and subscribe after the cursor of that read.
    """


class PartialOutcome(PaxosError):
    """``execute_many`` or ``propose_many`` has no result for some of its values.

    ``outcomes`` has one item for each value, in order. An item is the result of ``apply``, or the error for this value:
    a :class:`Refused`, an :class:`Applied`, a :class:`CommandFailed`, an :class:`OutcomeUnknown`, or an exception that its
    command declares. The first error is also the ``__cause__``, so a traceback shows it.
    """

    def __init__(self, message: str, outcomes: list[object]) -> None:
        super().__init__(message)
        self.outcomes = outcomes
        self.__cause__ = next((each for each in outcomes if isinstance(each, BaseException)), None)


class ConfigError(PaxosError, ValueError):
    """An option, an argument or a combination of them is not usable. The message names the problem, and says what to
    do."""


class UnknownVersion(ConfigError):
    """The code of this node does not know the version of the rules that its data needs, so the node applies nothing."""


class SchemaDiffers(UnknownVersion):
    """The schema of a release does not fit the recorded schemas, or the stored data. The message names the differences and the
    remedy."""


class Diverged(PaxosError):
    """The values, results or state of this node differ from those of other nodes, or from an earlier execution. So this node
    has stopped applying values. The message names the instances."""


class StorageError(PaxosError):
    """A data directory or a backup cannot be used: for example, it is corrupt, in use, or belongs to another node. The message
    names the file, and says what to do."""


class CorruptState(StorageError):
    """A state machine with ``open_files`` raises this error if it finds its own stored state corrupt.

    The error never becomes a result. The node raises an alarm, sets the folder aside, and builds the state again from a
    checkpoint and the log. Do not raise it for a full disk or a failed read, because a new state would not help then.

    The node rebuilds the state even if the state machine catches the error, for example with ``except Exception``.
    """

    def __new__(cls, *args: object, **named: object) -> Self:
        _made.corruption[:] = [args]  # store only the args: the error's traceback would keep cursors and files open
        return super().__new__(cls, *args, **named)


class _Made(threading.local):
    """The arguments of the last CorruptState that this thread has created. So the node finds one that was caught."""

    def __init__(self) -> None:
        self.corruption: list[tuple[object, ...]] = []


_made = _Made()


def caught_corruption() -> CorruptState | None:
    """Returns a copy of the last CorruptState that this thread has made since the last call, or None."""
    if not _made.corruption:
        return None
    error = CorruptState(*_made.corruption[0])
    _made.corruption.clear()
    return error


# The following classes are internal. Callers catch their public base classes.


class NotHere(NotAvailable):
    """Other nodes serve the group. A client then looks for them."""

    #: The end of the text, for callers in the process of the node. It would not help a client or the command line.
    ADVICE = ". A client of paxos.connect() finds them by itself, except for SQL and for calls that concern one node"


class ValueTooLarge(InvalidValue):
    """The value is larger than the option ``max_value`` allows."""


class CorruptLog(StorageError):
    """The log is corrupt: data that was durable has a wrong checksum or is missing. Nothing was changed on the disk."""


class CorruptCheckpoint(StorageError):
    """A checkpoint is corrupt, or another node has sent a corrupt part of a checkpoint. The message names the file and
    the offset."""


class CorruptBackup(StorageError):
    """A backup is corrupt or incomplete. The message names the offset, and the data that is stored there."""


class DirectoryInUse(StorageError):
    """Another process uses the data directory."""


class WrongDirectory(StorageError):
    """The data directory belongs to another node."""


class RecoveryRefused(StorageError):
    """It is impossible or unsafe to make a new cluster from these directories or backups. Nothing was changed.

    The message says why, and what to do.
    """


class CheckpointFailed(PaxosError):
    """A checkpoint could not be made, for the reason in the message. The node continues, and keeps its log."""


def error_repr(error: BaseException) -> str:
    """Returns ``repr(error)`` for an exception of the user's code, whose ``__repr__`` may raise an exception, too."""
    try:
        return repr(error)
    except Exception as second:
        return f"{type(error).__name__}(<repr() has raised {type(second).__name__}>)"


def error_text(error: BaseException) -> str:
    """Like :func:`error_repr`, for ``str(error)``."""
    try:
        return str(error)
    except Exception as second:
        return f"<str() has raised {type(second).__name__}>"


def group_title(name: str) -> str:
    """Returns the phrase for a group in a message. Most users have only the first group, and know nothing of groups."""
    return f"group {name!r}" if name else "the main state machine"


def printable(line: str) -> str:
    """Escapes the control characters of a text. They could forge lines of the log, or command the terminal that shows it."""
    return line if line.isprintable() else "".join([each if each.isprintable() else repr(each)[1:-1] for each in line])


def shell_command(command: str, *operands: object, **options: object) -> str:
    """Returns a command line for advice, in which each value stays one word. It leaves out an option that is None.

    >>> shell_command("paxos admin drop", "acme #2")
    "paxos admin drop 'acme #2'"
    """
    plain = [*map(str, operands)]
    named = [
        f"--{name.replace('_', '-')} {shlex.quote(str(value))}" for name, value in options.items() if value is not None
    ]
    if any(each.startswith("-") for each in plain):
        return " ".join([command, *named, "--", *map(shlex.quote, plain)])
    return " ".join([command, *map(shlex.quote, plain), *named])


def how_to_name(group: str) -> tuple[str, str]:
    """Returns two ways to refer to a group in advice: the command-line option, and the Python expression."""
    return (shell_command("", group=group), f"node.group({group!r})") if group else ("", "node")


def kind_title(kind: str) -> str:
    """Returns the phrase for a kind of groups in a message. The kind of the first group is empty."""
    return f"kind {kind!r}" if kind else group_title("")


def listed(texts: Sequence[str], separator: str = ", ") -> str:
    """Joins texts for a message. After ten texts it adds "and N more", because a long list would bury the advice."""
    more = [f"and {len(texts) - 10} more"] if len(texts) > 10 else []
    return separator.join([*texts[:10], *more])


def raised_at(error: BaseException) -> str:
    """Formats an exception of the user's code, with its last location in that code. The tools print no traceback."""
    text = "\n".join([error_repr(error), *getattr(error, "__notes__", ())])
    for frame, line in reversed(list(traceback.walk_tb(error.__traceback__))):
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package != "paxos" and package not in sys.stdlib_module_names:
            return f"{text} at {frame.f_code.co_filename}:{line}"
    return text
