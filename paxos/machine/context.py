"""The instance, the times, the version and the epoch of a group. A state machine reads them from ``self.paxos``."""

from __future__ import annotations

import weakref
from typing import Any, Final

from paxos.machine.inspection import known_versions

__all__ = ["COUNTER_BITS", "Context", "attach", "context_of", "read_without_node"]

#: The numbers of an epoch begin at ``epoch << COUNTER_BITS``. No group gives out so many numbers in a millisecond.
COUNTER_BITS: Final = 22


class Context:
    """The facts about the present instance that all nodes agree on. They are the same in each replay.

    A query sees the facts of the last applied instance. Read them only in the methods of the state machine. Only the node
    changes them. In a unit test without a node, set them yourself: ``seats.paxos.steady = 100.0``.
    """

    __slots__ = ("emitted", "epoch", "instance", "now", "steady", "version")

    instance: int
    """The number of the present instance; -1 before the first one. Several values may share an instance, and a number may come
    again in a later epoch. So use :meth:`next_number` for ids. In ``restore`` it is the last instance of the snapshot."""
    now: float
    """The agreed time, in seconds since 1970. It follows the wall clocks of a majority, so it can jump forward. Use it for
    dates."""
    steady: float
    """The steady time, in seconds since about the creation of the group. Between any two instances it advances no more than
    real time did. It stands still while all nodes are down. Use it for leases, time limits and ``wake_at``."""
    version: int
    """The version of the rules that is in force. In ``restore`` it is the version of the snapshot. Without a node it is the
    newest version that the class knows."""
    epoch: int
    """A number below 2**41 that rises when the group is restored, recovered, or made again after a drop. It follows the wall
    clock in milliseconds, so two restores of one backup differ. The first group of a new cluster has the epoch 0."""
    emitted: list[tuple[str, Any]]
    """For unit tests: the topic and a copy of each event that a state machine without a node has emitted. With a node, the
    subscribers get the events, and this list stays empty."""

    def __init__(self, version: int = 1, epoch: int = 0) -> None:
        self.instance = -1
        self.now = self.steady = 0.0
        self.version = version
        self.epoch = epoch
        self.emitted = []

    def next_number(self, last: int) -> int:
        """Returns the number after ``last``, for a fencing token, an id or a cursor. Keep it as the next ``last``.

        In a new epoch, the result jumps above all numbers of earlier epochs, also above those that a restore has lost. It fits
        a signed 64-bit integer.
        """
        return max(last, self.epoch << COUNTER_BITS) + 1


class _WithoutNode(Context):
    """The context of a state machine that no node has taken."""

    __slots__ = ()


# The contexts by the id of their state machine. A context is no part of the state, so it must not be in ``vars(machine)``:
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
    return _contexts.get(id(machine)) or attach(machine, _WithoutNode(known_versions(type(machine))[1]))


def read_without_node(machine: object) -> bool:
    """Returns whether some code has read the context of a state machine that no node has taken so far."""
    return type(_contexts.get(id(machine))) is _WithoutNode
