"""The instance, the times, the version and the epoch of a group. A state machine reads them from ``self.paxos``."""

import decimal
import itertools
import os
import uuid
import weakref
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from operator import attrgetter
from typing import Any, Final

from paxos.machine.agreed_random import AgreedRandom, rewind
from paxos.machine.inspection import known_versions
from paxos.machine.topics import topic_text

#: The numbers of an epoch begin at ``epoch << COUNTER_BITS``. Epochs are milliseconds, and no group uses 2**22 numbers per ms.
COUNTER_BITS: Final = 22
_FACTS: Final = "emitted", "epoch", "instance", "now", "paused", "quota", "steady", "version"
#: Epochs count milliseconds from 2020 on. This is the start of 2020, in ns since 1970.
_BEGIN_NS: Final = 1_577_836_800 * 10**9
#: A wall clock after the year 2087 is clamped to that year. So a wrong clock still allows 2**36 further epochs.
_LATEST_MS: Final = (1 << (63 - COUNTER_BITS)) - (1 << 36)


class Context:
    """The times and other facts that all nodes of a group agree on.

    A command sees those of its write set. A state machine of bytes sees those of its instance, also in a replay.
    A query sees the facts of the last applied instance, but in a :class:`Replicated` its times are those of the present.
    Read them only in the methods of the state machine. Only the node changes them.
    In a unit test without a node, set them yourself: ``seats.paxos.steady = 100.0``.
    """

    __slots__ = (*_FACTS, "_random")

    instance: int
    """The number of the present instance; -1 before the first one. Several values may share an instance, and a number may recur
    in a later epoch. So it is no id. In ``restore`` it is the last instance of the snapshot.
    In a command it raises AttributeError, because the instance is not known yet."""
    now: float
    """The agreed time, in seconds since 1970. It follows the wall clocks of a majority, so it can jump forward. Use it for
    dates."""
    steady: float
    """The steady time, in seconds since about the creation of the group. Between any two instances it advances no more than
    real time did. It stands still while the group has no leader. Use it for leases, time limits and ``wake_at``."""
    version: int
    """For a state machine of bytes: the version in force, one of its ``versions``. In ``restore`` it is the version of the
    snapshot. Without a node it is the newest version that the class knows. In a :class:`Replicated`, it is always 1."""
    epoch: int
    """A number below 2**41 that rises when the group is restored, recovered, or made again after a drop. It follows the wall
    clock in milliseconds, so two restores of one backup differ. The first group of a new cluster has the epoch 0."""
    paused: bool
    """Whether the group is a copy of an earlier state that must not cause external side effects yet; see :meth:`Admin.resume`."""
    quota: int
    """The operator's limit on the state in bytes, or 0; see :meth:`Admin.set_quota`. The state machine must enforce it."""
    emitted: list[tuple[str, Any]]
    """For unit tests: the topic and a copy of each event that a state machine without a node has emitted. With a node, the
    subscribers get the events, and this list stays empty."""

    def __init__(self, version: int = 1, epoch: int = 0) -> None:
        self.instance = -1
        self.now = self.steady = 0.0
        self.version = version
        self.epoch = epoch
        self.paused = False
        self.quota = 0
        self.emitted = []
        self._random: AgreedRandom | None = None

    @property
    def random(self) -> AgreedRandom:
        """Random numbers. In a :class:`Replicated` they come from the operating system, but a simulation repeats them.

        A state machine of bytes gets the same numbers on all nodes, on all Pythons and in each replay, so these are **not for
        secrets**. Each instance gets new ones. In a query they may repeat, and in ``validate`` a draw raises TypeError.
        Without a node, the numbers of any state machine are derived from ``instance`` and ``epoch``.
        """
        if self._random is None:
            self._random = AgreedRandom(self._seed)
        return self._random

    def uuid4(self) -> uuid.UUID:
        """Returns a new UUID from :attr:`random`. It is unique across commands, groups and clusters."""
        return uuid.UUID(bytes=self.random.randbytes(16), version=4)

    def _seed(self) -> bytes:
        return b"%d %d" % (self.epoch, self.instance)

    def next_number(self, last: int) -> int:
        """Returns the number after ``last``, for a fencing token. Store the result as the next ``last``.

        In a new epoch, the result jumps above all numbers of earlier epochs, including those lost in a restore. It fits
        a signed 64-bit integer, but not a number of JavaScript, so send it as text. For an id, take :meth:`uuid4`.
        """
        return max(last, self.epoch << COUNTER_BITS) + 1


class GroupContext(Context):
    """The context that a node keeps up to date for the state machines of a group."""

    __slots__ = ("_record", "_stamp", "_views", "is_random")

    def share(self, machines: Mapping[int, object], stamp: Callable[[], bytes]) -> None:
        """Gives each state machine its context. ``stamp()`` identifies the last timestamp, and is unique to this group."""
        self._stamp = stamp
        #: Whether typed classes draw from the operating system. Simulated nodes do not.
        self.is_random = False
        self._views = [attach(machine, _View(self, id_) if id_ else self) for id_, machine in machines.items()]

    def draw_from_system(self) -> None:
        self.is_random = True

    def send_events_to(self, record: Callable[[int, bytes, bytes], None]) -> None:
        """Sets the method that gets each event of a state machine of bytes, after the id of that state machine."""
        self._record = weakref.WeakMethod(record)  # otherwise `_contexts` would keep a dropped group in memory

    def rewind(self) -> None:
        """Call this at a restore. The last instance may be applied again, and must then get the same random numbers."""
        for each in self._views:
            if each._random is not None:
                rewind(each._random)

    def _seed(self) -> bytes:
        return b"%d %d %b" % (self.epoch, self.instance, self._stamp())


class _View(Context):
    """A group's context with its own random sequence. A shared sequence would shift when a replay skips a state on disk."""

    __slots__ = ("_group", "_machine")

    def __init__(self, group: GroupContext, machine: int) -> None:
        self._group, self._machine, self._random = group, machine, None

    def _seed(self) -> bytes:
        return b"%b %d" % (self._group._seed(), self._machine)


for _name in _FACTS:
    setattr(_View, _name, property(attrgetter(f"_group.{_name}")))


class QueryContext(_View):
    """The context of a typed class at a node, outside its commands. A group may have no write set for days, so its times run on.

    The method ``present`` returns the steady and the agreed time in ns. ``unique`` differs at each node and each start.
    """

    __slots__ = ("_present", "_seeds")

    def __init__(self, group: GroupContext, present: Callable[[], tuple[int, int]], unique: bytes) -> None:
        super().__init__(group, 0)
        self._present = weakref.WeakMethod(present)  # otherwise `_contexts` would keep a dropped group in memory
        self._seeds = (b"%b %d" % (unique, number) for number in itertools.count())

    @property
    def steady(self) -> float:  # type: ignore[override]
        return self._group.steady if (present := self._present()) is None else present()[0] / 1e9

    @property
    def now(self) -> float:  # type: ignore[override]
        return self._group.now if (present := self._present()) is None else present()[1] / 1e9

    def _seed(self) -> bytes:
        return os.urandom(32) if self._group.is_random else self._group._seed() + next(self._seeds)


def logged_steady(context: Context) -> float:
    """Returns the steady time of a command, or of the last write set in a query. No failover takes that time back."""
    return context._group.steady if isinstance(context, QueryContext) else context.steady


class _OfCommands(Context):
    """A context without an instance, because a write set does not know its instance yet."""

    __slots__ = ()

    @property
    def instance(self) -> int:
        raise AttributeError(
            "a command runs before its instance is known, so it has no self.paxos.instance. For a fencing token, write "
            "`self.last = self.paxos.next_number(self.last)`"
        )

    @instance.setter
    def instance(self, number: int) -> None: ...

    def _seed(self) -> bytes:
        return b"%d" % self.epoch


class WriteSetContext(_OfCommands):
    """The context of the commands that a leader runs."""

    __slots__ = ("_is_random", "write_set_id")

    def __init__(self, applied: Context) -> None:
        super().__init__(epoch=applied.epoch)
        self.paused, self.quota = applied.paused, applied.quota
        self._is_random = isinstance(applied, GroupContext) and applied.is_random
        self.begin(b"", applied.now, applied.steady)

    def begin(self, write_set_id: bytes, now: float, steady: float) -> None:
        """Call this for each write set."""
        self.write_set_id, self.now, self.steady = write_set_id, now, steady

    def _seed(self) -> bytes:
        if self._is_random:  # only the leader runs a command, so no node needs the same numbers
            return os.urandom(32)
        return self.write_set_id


class _WithoutNode(Context):
    """The context of a state machine of bytes that does not belong to a node."""

    __slots__ = ()


# The contexts by the id of their state machine. A context is not part of the state, so it must not be in ``vars(machine)``:
# many snapshots write that dict. A slot would keep a state machine from inheriting from ``dict`` or from a compiled class.
_contexts: dict[int, Context] = {}


def attach(machine: object, context: Context) -> Context:
    """Gives a state machine a context, and returns the context."""
    if id(machine) not in _contexts:
        weakref.finalize(machine, _contexts.pop, id(machine)).atexit = False
    _contexts[id(machine)] = context
    return context


def context_of(machine: object) -> Context:
    """Returns the context of a state machine. A state machine without a node gets a context of its own."""
    if (context := _contexts.get(id(machine))) is not None:
        return context
    context_class = _OfCommands if getattr(machine, "commands_of", None) else _WithoutNode
    return attach(machine, context_class(known_versions(type(machine))[1]))


def record_event(context: Context, topic: bytes, data: bytes) -> None:
    """Gives an event of a state machine of bytes to its group, or to ``emitted`` if it has none."""
    group, machine = (context._group, context._machine) if isinstance(context, _View) else (context, 0)
    if isinstance(group, GroupContext) and (record := group._record()) is not None:
        record(machine, topic, data)
    else:
        context.emitted.append((topic_text(topic), data))


def read_without_node(machine: object) -> bool:
    """Returns whether some code has read the context of a state machine that does not yet belong to a node."""
    return type(_contexts.get(id(machine))) in (_WithoutNode, _OfCommands)


def epoch_at(wall: int) -> int:
    """Returns the lowest epoch that may begin at the wall-clock time ``wall``, which is in ns since 1970."""
    return min(max((wall - _BEGIN_NS) // 10**6, 0), _LATEST_MS)


# -- the decimal context of typed calls: that of the node's opener, or else that of their caller

_DECIMAL_OF_NODE: Final[ContextVar[decimal.Context | None]] = ContextVar("paxos-decimal", default=None)


def copy_decimal_context() -> decimal.Context:
    """Returns a copy of the present decimal context, or of that in :func:`decimal_for_init`."""
    # `getcontext` creates a missing context. All later tasks of the caller would then share that object.
    return (_DECIMAL_OF_NODE.get() or copy_context().run(decimal.getcontext)).copy()


@contextmanager
def decimal_for_init(context: decimal.Context) -> Iterator[None]:
    """Gives the node's context to the ``__init__`` of typed classes. That method runs before its object knows a node."""
    token = _DECIMAL_OF_NODE.set(context)
    try:
        yield
    finally:
        _DECIMAL_OF_NODE.reset(token)
