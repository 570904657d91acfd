"""What a node tells its state machines. A state machine reads it as ``self.paxos``."""

from __future__ import annotations

import weakref

from paxos.machine.inspection import known_versions

__all__ = ["Context", "attach", "context_of"]


class Context:
    """The facts about the present instance that all nodes agree on. They are the same in each replay.

    A query sees the facts of the last applied instance. Read them only in the methods of the state machine. Only the node
    changes them. In a unit test without a node, set them yourself: ``seats.paxos.now = 100.0``.
    """

    __slots__ = ("now", "version")

    now: float
    """The agreed time, in seconds since 1970."""
    version: int
    """The version of the rules that is in force. In ``restore`` it is the version of the snapshot. Without a node it is the
    newest version that the class knows."""

    def __init__(self, version: int = 1) -> None:
        self.now = 0.0
        self.version = version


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
    return _contexts.get(id(machine)) or attach(machine, Context(known_versions(type(machine))[1]))
