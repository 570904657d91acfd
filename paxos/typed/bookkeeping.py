"""The library's data about each object of a typed class. It is kept outside the object, whose attributes are the state.

A *typed* class has tables and ``@paxos.command`` methods. Its ``commands_of`` is set; for a state machine of bytes, it is None.
An object of such a class has one of three roles:

- Without a node, as in a unit test, it holds its own rows, and its commands change them directly.
- On a node, the ``root`` object shows the rows of an ``AppliedState``. Only chosen *write sets* (the changes that commands have
  made) and restores change these rows.
- The leader runs commands before their write sets are chosen, and readers must not see that. So it uses a second object, which
  :func:`object_beside` makes. :mod:`paxos.typed.tentative` loads the state into it.

Two registries use the ``id()`` of the object as their key. ``bind`` fills ``TRANSACTIONS`` with the object's tables and their
transaction. :func:`prepare` then fills ``BOOKKEEPING``. Both entries are removed when the object is collected.
"""

import weakref
from typing import Any, Final

from paxos.errors import InvalidValue, VersionRefused
from paxos.machine._calls import Query
from paxos.machine.calls import Command, takes_method
from paxos.machine.context import Context, attach
from paxos.machine.statemachine import (
    StateMachine,
)
from paxos.typed import outcomes
from paxos.typed._call_context import CallContexts
from paxos.typed._call_limit import CallClock
from paxos.typed._calls import Answerer
from paxos.typed.codec.errors import Malformed
from paxos.typed.methods import NoCall
from paxos.typed.state import StateSpec, state_of
from paxos.typed.table_calls import add_table_calls
from paxos.typed.tables._transaction import TRANSACTIONS, TableTransaction
from paxos.typed.tables.applied_state import AppliedState
from paxos.typed.tables.binding import bind
from paxos.typed.tables.old_callers import OldCallers
from paxos.typed.tables.stored import held_by


class Bookkeeping:
    """The library's data about one object."""

    __slots__ = ("answerer", "applied", "class_values", "old_callers", "state", "transaction")

    def __init__(self, state: StateSpec, transaction: TableTransaction) -> None:
        self.state, self.transaction, rules = state, transaction, state.rules
        #: Decodes and runs the queries, and encodes their results.
        self.answerer = Answerer(rules.queries, rules.results, _check_query, _unknown_query, transaction, rules.observe)
        #: The class-level attributes at the start. Checkpoints do not store them, so a later assignment is an error.
        self.class_values = state.class_values()
        #: The recorded schemas that lack fields of this class.
        self.old_callers: OldCallers = {}
        #: None: this object has no node.
        self.applied: AppliedState | None = None


BOOKKEEPING: Final[dict[int, Bookkeeping]] = {}  # by the id of the object


def prepare(machine: StateMachine, *, for_node: bool) -> Bookkeeping:
    """Checks and prepares a state machine. Raises TypeError."""
    cls = type(machine)
    bind(machine)  # first, because it makes the entry in TRANSACTIONS
    # Check the attributes, and save them as the values that an undone command goes back to.
    TRANSACTIONS[id(machine)].accept_attributes(machine)
    state = state_of(cls, for_node=for_node)
    if not state.rules.commands.methods:
        raise TypeError(f"{cls.__name__} has no commands: mark the methods that change its state with @paxos.command")
    add_table_calls(cls)
    books = BOOKKEEPING[id(machine)] = Bookkeeping(state, TRANSACTIONS[id(machine)])
    weakref.finalize(machine, BOOKKEEPING.pop, id(machine), None).atexit = False
    return books


def bookkeeping_of(machine: StateMachine) -> Bookkeeping:
    """Returns the data about an object. Prepares the object if nothing has done so yet."""
    return BOOKKEEPING.get(id(machine)) or prepare(machine, for_node=False)


# -- on a node


def limit_calls(root: StateMachine, clock: CallClock) -> None:
    """Puts the ``time_limit`` of a state machine in force. Only a node does so."""
    if (seconds := getattr(root, "time_limit", None)) is not None:
        bookkeeping_of(root).transaction.limit.enforce(clock, seconds)


def use_contexts(root: StateMachine, contexts: CallContexts, hook_failed: Any) -> None:
    """Lets the calls of a typed state machine run in the contexts of its node. Does nothing for a state machine of bytes."""
    if root.commands_of is not None:
        # The reference is weak, because the registry would otherwise keep a dropped group in memory.
        books, method = bookkeeping_of(root), weakref.WeakMethod(hook_failed)
        books.transaction.contexts = contexts
        books.answerer.hook_failed = lambda *arguments: (report := method()) and report(*arguments)


def join_node(root: StateMachine) -> None:
    """Gives a typed state machine an empty applied state. From now on, only write sets and restores change what it shows."""
    if root.commands_of is not None and (books := bookkeeping_of(root)).applied is None:
        books.applied, books.transaction.has_node = AppliedState(), True


def applied_state(machine: StateMachine) -> AppliedState:
    """Returns the applied state of a typed state machine. For an object without a node, that is a copy of its own state."""
    if isinstance(machine, AppliedState):
        return machine
    assert machine.commands_of is not None
    # `held_by` shares its rows with the object, whose later commands would change them.
    return bookkeeping_of(machine).applied or AppliedState(held_by(machine).copy())


def object_beside(root: StateMachine, cls: type, context: Context) -> Any:
    """Returns the object on which the leader runs commands. It shares the time limit and the contexts of ``root``.

    Its tables are empty and its attributes are unset, so the caller must load a state into it.
    """
    machine: StateMachine = object.__new__(cls)  # its __init__ does not run
    bind(machine)
    attach(machine, context)
    transaction = bookkeeping_of(machine).transaction
    transaction.has_node, transaction.limit = True, TRANSACTIONS[id(root)].limit
    transaction.contexts = TRANSACTIONS[id(root)].contexts
    return machine


# -- queries


def _check_query(root: StateMachine, query: object) -> None:
    name = type(root).__name__
    if isinstance(query, Command):
        raise TypeError(f"{query!r} is a command: give it to execute(), not to read()")
    if not isinstance(query, Query):
        raise TypeError(f"{name} answers queries such as {name}.method(...), not a {type(query).__name__}")
    if not takes_method(type(root), query.method):
        raise TypeError(f"{query!r} was asked, but the state machine is a {name}")


def unknown_command(root: StateMachine, error: Malformed) -> bytes:
    """Returns the outcome of a call that the class of the leader does not accept."""
    return outcomes.refused(
        f"does not fit the leader's class {type(root).__name__}: {error}. Nothing was changed. Deploy the caller's release "
        "on the nodes, or give the caller their release"
    )


def _unknown_query(root: StateMachine, error: Malformed) -> Exception:
    if isinstance(error, NoCall):
        return InvalidValue(f"{type(root).__name__} refuses the query: {error}. Nothing was read")
    return VersionRefused(
        f"the query does not fit this node's class {type(root).__name__}: {error}. Deploy the caller's release on the nodes, "
        "or give the caller their release"
    )
